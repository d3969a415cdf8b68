//! Lets a burst reach, within a fraction of a second, a limit that the API has already shown it can take.
//!
//! A trial of a higher limit lasts as long as an answer does, which is too long for a burst to a slow API. A *fast
//! start* doubles the limit by the clock instead. Until an answer arrives, however, an API that serves 500 slow
//! requests at once looks just like one that serves four and queues the rest until they time out, and a write that
//! times out may have to be held. So the clock only goes as far as the API's [`Record`], which a small API never earns.
//!
//! A record misleads if the API has changed, or if the burst calls other paths. [`UNANSWERED_MAX`] bounds that damage,
//! and an API that a fast start has overloaded gets no further one.

use std::time::Duration;

use super::{HARMLESS_LATENCY, OVERLOADS_MIN, SelfWeightedMean, scale};
use crate::model::time::Timestamp;

/// The time between two doublings. It lets an API that refuses at once end the start early.
const DOUBLING_TIME: Duration = Duration::from_millis(50);
/// The highest limit that the clock reaches, unless the whole first wave is answered within [`PROMPT`]. It is the most
/// writes that a fast start sends to an API that hangs.
const UNANSWERED_MAX: u32 = 512;
const PROMPT: Duration = Duration::from_secs(1);
/// A record counts the answers within this time, or within a third of their timeout if that is less. As many requests
/// at once then leave a margin of three, also behind a gateway that gives up after 30 s.
const WINDOW: Duration = Duration::from_secs(10);
const WINDOWS_PER_TIMEOUT: u32 = 3;
/// A latency that has grown by this factor shows a queue at the API.
const QUEUE_FACTOR: u32 = 2;

/// What an API has shown since its last error. Unlike the limit, it outlasts a backlog.
#[derive(Debug, Default)]
pub(super) struct Record {
    /// The most requests that it has answered within one window, or has served at once.
    requests: u32,
    window_end: Timestamp,
    window_answers: u32,
    /// The attempts that start before this time belong to the latest fast start.
    fast_until: Timestamp,
    /// Those of them that were overloads. Only the next fast start resets this, and too many prevent that.
    fast_overloads: u32,
}

impl Record {
    /// Notes that the API has served `limit` requests at once without queueing them.
    pub(super) fn confirm(&mut self, limit: u32) {
        self.requests = self.requests.max(limit);
    }

    pub(super) fn note_answer(&mut self, timeout: Duration, now: Timestamp) {
        if now >= self.window_end {
            self.window_end = now + WINDOW.min(timeout / WINDOWS_PER_TIMEOUT);
            self.window_answers = 0;
        }
        self.window_answers = self.window_answers.saturating_add(1);
        self.requests = self.requests.max(self.window_answers);
    }

    pub(super) fn note_overload(&mut self, started_at: Timestamp) {
        self.fast_overloads += u32::from(started_at < self.fast_until);
    }

    /// Forgets what the API has earned, but not what a fast start has done to it.
    pub(super) fn clear(&mut self) {
        self.requests = 0;
        self.window_answers = 0;
    }
}

/// The growth of a limit by the clock, until a round has judged it.
///
/// The *first wave* is the attempts that filled the initial limit. They are ahead of the others in any queue at the
/// API, so they show how that limit would have fared.
#[derive(Debug)]
pub(super) struct FastStart {
    /// The record when the start began. If it followed the record, a queue at the API would grow with each answer.
    ceiling: u32,
    began_at: Timestamp,
    doubles_at: Timestamp,
    /// The attempts of the first wave that have not been answered promptly.
    unanswered: u32,
    /// Those that were overloads.
    overloads: u32,
    /// The latencies of the first wave: its lowest, and its mean in seconds.
    quickest: Option<Duration>,
    latency: SelfWeightedMean,
    has_later_answer: bool,
}

impl FastStart {
    /// Begins a fast start from `limit`, which has just been filled, if the record allows at least one doubling.
    pub(super) fn new(record: &mut Record, limit: u32, max: u32, now: Timestamp) -> Option<Self> {
        if record.requests < 2 * limit || record.fast_overloads >= OVERLOADS_MIN {
            return None;
        }
        record.fast_overloads = 0;
        Some(Self {
            ceiling: record.requests.min(max),
            began_at: now,
            doubles_at: now + DOUBLING_TIME,
            unanswered: limit,
            overloads: 0,
            quickest: None,
            latency: SelfWeightedMean::default(),
            has_later_answer: false,
        })
    }

    fn limit_max(&self, at: Timestamp) -> u32 {
        // A start stays open while its limit is not filled, and by then the first wave may be hours old.
        let is_answering = self.unanswered == 0 && at <= self.began_at + WINDOW;
        if is_answering { self.ceiling } else { self.ceiling.min(UNANSWERED_MAX) }
    }

    /// Returns when `limit`, which was filled at `full_at`, may be doubled, or `None` if it is as high as it may be.
    pub(super) fn doubles_at(&self, limit: u32, full_at: Timestamp) -> Option<Timestamp> {
        (limit < self.limit_max(full_at)).then_some(self.doubles_at)
    }

    /// Returns the limit that follows `limit`.
    pub(super) fn double(&mut self, record: &mut Record, limit: u32, now: Timestamp) -> u32 {
        self.doubles_at = now + DOUBLING_TIME;
        record.fast_until = now + WINDOW;
        self.limit_max(now).clamp(limit, 2 * limit)
    }

    /// Allows no further doubling.
    pub(super) fn stop(&mut self) {
        self.ceiling = 0;
    }

    pub(super) fn note_answer(&mut self, started_at: Timestamp, now: Timestamp) {
        if started_at > self.began_at {
            self.has_later_answer = true;
            return;
        }
        let latency = now.since(started_at);
        self.unanswered = self.unanswered.saturating_sub(u32::from(latency <= PROMPT));
        self.quickest.get_or_insert(latency);
        self.latency.add(latency.as_secs_f64());
    }

    pub(super) fn note_overload(&mut self, started_at: Timestamp) {
        self.overloads += u32::from(started_at <= self.began_at);
    }

    pub(super) fn is_first_wave_overloaded(&self) -> bool {
        self.overloads >= OVERLOADS_MIN
    }

    /// Returns `true` if the API is evidently still working its way through the first wave, a few at a time.
    pub(super) fn is_stuck(&self, now: Timestamp) -> bool {
        let is_late = |quickest| now.since(self.began_at) > WINDOW.max(QUEUE_FACTOR * quickest);
        !self.has_later_answer && self.quickest.is_some_and(is_late)
    }

    /// Returns how many of `limit` requests the API serves at once, if their latency shows that it queues the others.
    pub(super) fn capacity(&self, limit: u32, latency_seconds: f64) -> Option<u32> {
        let slowdown = latency_seconds / self.latency.get()?.max(HARMLESS_LATENCY.as_secs_f64());
        (slowdown > f64::from(QUEUE_FACTOR)).then(|| scale(limit, slowdown.recip()))
    }
}
