//! The log lines that are stored with a run.
//!
//! Lines are grouped by segment. A [journal replay](super::journal) or a retry can execute the same segment again, so
//! storing a segment replaces its earlier lines.

use std::collections::VecDeque;

use macro_rules_attribute::apply;

use super::time::Timestamp;
use crate::named_enum;

/// Number of a run's latest segments with lines that are retained.
pub const SEGMENTS_MAX: usize = 200;
/// Size of the latest lines that a segment retains.
pub const SEGMENT_BYTES_MAX: usize = 8 * 1_024;
/// Length at which a line is truncated.
pub const LINE_BYTES_MAX: usize = 2 * 1_024;
/// Allowance for the level and the framing of a line.
const LINE_OVERHEAD_BYTES: usize = 16;

/// Severity of a log line.
#[apply(named_enum!)]
pub enum LogLevel {
    /// Very detailed diagnostics.
    Trace,
    /// Diagnostics.
    Debug,
    /// Normal progress.
    Info,
    /// Something unexpected.
    Warn,
    /// A failure.
    Error,
}

/// The latest lines of one segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSegment {
    /// Number of step results that the flow had received. It identifies the segment in every execution of the code.
    pub number: u32,
    /// The flow's clock, which stands still during a segment.
    pub at: Timestamp,
    lines: VecDeque<(LogLevel, String)>,
    bytes: usize,
    dropped: u64,
}

/// The segments that a run has logged since its last commit, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunLog(VecDeque<LogSegment>);

impl LogSegment {
    /// Returns the lines in order. If some were dropped, the first one says so.
    pub fn into_lines(self) -> impl Iterator<Item = (LogLevel, String)> {
        let notice = (self.dropped > 0).then(|| (LogLevel::Warn, format!("({} lines were not stored)", self.dropped)));
        notice.into_iter().chain(self.lines)
    }

    /// Returns the size that counts towards the tenant's quota.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn push(&mut self, level: LogLevel, line: String) {
        self.bytes += line.len() + LINE_OVERHEAD_BYTES;
        self.lines.push_back((level, line));
        while self.bytes > SEGMENT_BYTES_MAX
            && let Some((_, oldest)) = self.lines.pop_front()
        {
            self.bytes -= oldest.len() + LINE_OVERHEAD_BYTES;
            self.dropped += 1;
        }
    }
}

impl RunLog {
    /// Adds a line to the segment `number`, which must not precede the last one.
    pub fn push(&mut self, number: u32, at: Timestamp, level: LogLevel, line: &str) {
        let line = match line.len() {
            ..=LINE_BYTES_MAX => line.to_owned(),
            _ => format!("{}…", &line[..line.floor_char_boundary(LINE_BYTES_MAX - '…'.len_utf8())]),
        };
        self.segment(number, at).push(level, line);
    }

    fn segment(&mut self, number: u32, at: Timestamp) -> &mut LogSegment {
        if self.0.back().is_none_or(|last| last.number != number) {
            // Keep one segment more than `SEGMENTS_MAX`, so that a reader of the log can tell that earlier ones are
            // missing.
            if self.0.len() > SEGMENTS_MAX {
                self.0.pop_front();
            }
            self.0.push_back(LogSegment { number, at, lines: VecDeque::new(), bytes: 0, dropped: 0 });
        }
        self.0.back_mut().expect("a segment was just added")
    }

    /// Returns `true` if there are no lines.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the size of all lines.
    pub fn bytes(&self) -> usize {
        self.0.iter().map(LogSegment::bytes).sum()
    }

    /// Returns the segments in order.
    pub fn into_segments(self) -> impl Iterator<Item = LogSegment> {
        self.0.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Timestamp = Timestamp::from_millis(1);

    #[test]
    fn segment_keeps_its_latest_lines() {
        let mut log = RunLog::default();
        (0..1_000).for_each(|line| log.push(0, AT, LogLevel::Info, &format!("{line:016}")));
        assert_eq!(log.bytes(), SEGMENT_BYTES_MAX);
        let lines = Vec::from_iter(log.into_segments().flat_map(LogSegment::into_lines).map(|(_, line)| line));
        assert_eq!((lines.len(), lines[0].as_str()), (257, "(744 lines were not stored)"));
        assert_eq!(lines[256], "0000000000000999");
    }

    #[test]
    fn lines_and_segments_are_bounded() {
        let mut log = RunLog::default();
        for number in 0..1_000 {
            log.push(number / 2, AT, LogLevel::Info, &"ä".repeat(LINE_BYTES_MAX));
        }
        let segments = Vec::from_iter(log.into_segments());
        assert_eq!((segments.len(), segments[0].number), (SEGMENTS_MAX + 1, 299));
        assert!(segments.iter().all(|segment| segment.lines.len() == 2 && segment.lines[0].1.len() <= LINE_BYTES_MAX));
    }
}
