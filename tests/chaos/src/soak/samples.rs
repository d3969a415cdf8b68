//! Decides from the measurements of a soak whether a host leaks or slows down.
//!
//! A soak is divided into [`WINDOWS`] equal windows. The verdict compares the last one with the first one after the
//! warm-up. It uses percentiles of each window, so that a single spike or a sawtooth does not count as growth.

use std::collections::BTreeMap;
use std::fmt;

pub(super) const WINDOWS: usize = 6;
/// In the first two windows of an hour, caches fill and retention makes its first full pass.
const BASELINE: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Measure {
    /// Resident memory that no file backs. The kernel can drop the rest at any time.
    MemoryMib,
    Descriptors,
    Threads,
    Mappings,
    MetricSeries,
    /// From sending a probe's webhook to its `202`.
    AcknowledgementMs,
    /// From sending a probe's webhook, through a flow with one step, to the arrival of its message.
    EndToEndMs,
    OperationsPerSecond,
    CpuPercent,
    ResidentMib,
    DirectoryMib,
    DatabaseMib,
    StoredRuns,
}

/// What the last window may show, in terms of the baseline.
#[derive(Clone, Copy)]
enum Limit {
    AtMost {
        factor: f64,
        plus: f64,
    },
    AtLeast {
        factor: f64,
    },
    /// The value is only reported.
    Unchecked,
}

impl Measure {
    /// Returns the percentiles that describe a window, each with its limit.
    ///
    /// Resources may grow because caches and pools still fill, and the median latency because the hosts share their
    /// cores with the driver. The 99th percentile rests on about 20 samples. Throughput is bounded because clients that
    /// slow down would hide growth.
    fn limits(self) -> &'static [(usize, Limit)] {
        use Limit::*;
        match self {
            Self::MemoryMib | Self::Mappings | Self::MetricSeries => &[(50, AtMost { factor: 1.1, plus: 0.0 })],
            Self::Descriptors | Self::Threads => &[(50, AtMost { factor: 1.1, plus: 4.0 })],
            Self::AcknowledgementMs | Self::EndToEndMs => {
                &[(50, AtMost { factor: 1.25, plus: 1.0 }), (99, AtMost { factor: 2.0, plus: 10.0 })]
            }
            Self::OperationsPerSecond => &[(50, AtLeast { factor: 0.9 })],
            Self::CpuPercent | Self::ResidentMib | Self::DirectoryMib | Self::DatabaseMib | Self::StoredRuns => {
                &[(50, Unchecked)]
            }
        }
    }
}

/// The values of each measure and subject, such as a host, by window.
#[derive(Default)]
pub(super) struct Samples(BTreeMap<(Measure, String), [Vec<f64>; WINDOWS]>);

/// One percentile of one measure and subject.
struct Row {
    name: String,
    limit: Limit,
    windows: [Option<f64>; WINDOWS],
}

impl Samples {
    pub(super) fn add(&mut self, window: usize, measure: Measure, subject: &str, value: f64) {
        self.0.entry((measure, subject.to_owned())).or_default()[window].push(value);
    }

    /// Describes everything that has left its limit, or was not measured.
    pub(super) fn degradations(&self) -> Vec<String> {
        if self.0.is_empty() {
            return vec!["nothing was measured".to_owned()];
        }
        self.rows().filter_map(|row| row.degradation()).collect()
    }

    fn rows(&self) -> impl Iterator<Item = Row> {
        self.0.iter().flat_map(|((measure, subject), windows)| {
            measure.limits().iter().map(move |&(percent, limit)| Row {
                name: format!("{measure:?} p{percent}, {subject}"),
                limit,
                windows: windows.each_ref().map(|values| percentile(values, percent)),
            })
        })
    }
}

impl Row {
    fn degradation(&self) -> Option<String> {
        let name = &self.name;
        let (Some(baseline), Some(last)) = (self.windows[BASELINE], self.windows[WINDOWS - 1]) else {
            return Some(format!("{name} was not measured"));
        };
        let (limit, is_within) = match self.limit {
            Limit::AtMost { factor, plus } => (baseline * factor + plus, last <= baseline * factor + plus),
            Limit::AtLeast { factor } => (baseline * factor, last >= baseline * factor),
            Limit::Unchecked => return None,
        };
        (!is_within).then(|| format!("{name} went from {baseline:.1} to {last:.1}, and the limit is {limit:.1}"))
    }
}

/// Returns the smallest value that `percent` percent of the values do not exceed.
fn percentile(values: &[f64], percent: usize) -> Option<f64> {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    values.get((values.len() * percent).div_ceil(100).checked_sub(1)?).copied()
}

/// A table with a column for each window.
impl fmt::Display for Samples {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:40}", "window")?;
        for window in 0..WINDOWS {
            write!(f, "{:>10}", if window == BASELINE { "baseline".to_owned() } else { (window + 1).to_string() })?;
        }
        for Row { name, windows, .. } in self.rows() {
            write!(f, "\n{name:40}")?;
            for value in windows {
                write!(f, "{:>10}", value.map_or("-".to_owned(), |value| format!("{value:.1}")))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Measure::*;
    use super::*;

    /// Returns the verdict on an hour in which `measure` is `value(second)`.
    fn judge(measure: Measure, value: impl Fn(f64) -> f64) -> Vec<String> {
        let mut samples = Samples::default();
        for second in 0..3_600_u16 {
            samples.add(usize::from(second) / 600, measure, "host 0", value(second.into()));
        }
        samples.degradations()
    }

    #[test]
    fn warm_up_sawtooth_and_spikes_are_not_growth() {
        let memory = |second: f64| {
            let spike = if second > 3_550.0 { 400.0 } else { 0.0 };
            (second / 10.0).min(100.0) + (second % 600.0) / 20.0 + spike
        };
        assert_eq!(judge(MemoryMib, memory), [""; 0]);
        assert_eq!(judge(EndToEndMs, |second| if second > 3_597.0 { 900.0 } else { 5.0 }), [""; 0]);
        assert_eq!(judge(DatabaseMib, |second| second), [""; 0]);
    }

    #[test]
    fn planted_leaks_fail() {
        // At 80 operations per second, this is about 130 bytes for each.
        let leak = judge(MemoryMib, |second| 100.0 + second / 100.0);
        assert_eq!(leak, ["MemoryMib p50, host 0 went from 115.0 to 133.0, and the limit is 126.5"]);
        // One for each rollout.
        for measure in [Descriptors, Threads, Mappings, MetricSeries] {
            assert_eq!(judge(measure, |second| 200.0 + (second / 60.0).floor()).len(), 1, "{measure:?}");
        }
    }

    #[test]
    fn rising_latency_and_falling_throughput_fail() {
        assert_eq!(judge(AcknowledgementMs, |second| 2.0 + second / 600.0).len(), 1);
        let tail = judge(EndToEndMs, |second| if second % 50.0 == 0.0 { second * second / 1e5 } else { 5.0 });
        assert!(matches!(&tail[..], [only] if only.starts_with("EndToEndMs p99")), "{tail:?}");
        assert_eq!(judge(OperationsPerSecond, |second| 80.0 - second / 150.0).len(), 1);
    }

    #[test]
    fn missing_measurements_fail() {
        let mut samples = Samples::default();
        assert_eq!(samples.degradations(), ["nothing was measured"]);
        samples.add(BASELINE, Threads, "host 0", 20.0);
        assert_eq!(samples.degradations(), ["Threads p50, host 0 was not measured"]);
    }
}
