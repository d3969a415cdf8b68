//! A clock that reports the current time as an interval with bounded uncertainty.
//!
//! Each shard reads it to decide which messages are due or expired. Between wall clock samples, time is extrapolated
//! from the monotonic clock. A sample that disagrees with the extrapolation is a jump, after which the clock is
//! untrusted until the new time has been stable for [`STABILIZATION`].
//!
//! A large jump is at first [pending](forebay_core::clock). Samples have the trusted time, so this clock jumps only on
//! acceptance. Until then, messages become due by the trusted time, and expire only once they have expired by both
//! times.
//!
//! A due time that a sender has named must have been reached by both times. The shard cannot tell such a message from
//! others, so this is checked by Publish Admission. It postpones a message that is too early.
//!
//! Hosts that share a database sample the database clock, so that they agree on the time. The query's round trip is the
//! sample's uncertainty. A standalone host samples the system clock.
//!
//! After a backward jump, the extrapolation is ahead of the clock until the next sample. Every read therefore checks
//! the system clock for one. The database clock is too costly for that, and is checked by Publish Admission instead.
//!
//! ```text
//!   earliest = sample.earliest + elapsed - divergence
//!   latest   = sample.latest   + elapsed + divergence       divergence = elapsed x DRIFT
//! ```

use std::convert::Infallible;
use std::time::Duration;

use forebay_core::clock::WallTime;
use forebay_core::model::time::{CLOCK_TOLERANCE, Timestamp};
use forebay_platform::env::Env;
use forebay_store::{DatabaseTime, Store};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between samples of the database clock while the store is quiet, which means that no host has changed
/// the database for a few seconds.
const QUIET_SAMPLE_INTERVAL: Duration = Duration::from_secs(4);
/// Age at which a sample is too old to extrapolate from, so that the clock becomes untrusted.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(10);
/// Maximum number of system clock reads when trying to get a narrow enough sample.
const SAMPLE_TRIES_MAX: u32 = 3;
/// Tolerated drift between wall and monotonic time, in parts per million. This is the maximum slew rate on Linux:
/// <https://man7.org/linux/man-pages/man2/adjtimex.2.html> (`ADJ_FREQUENCY`).
const DRIFT_PPM: u128 = 500;
/// Deviation from the predicted interval beyond which a sample counts as a jump.
const DEVIATION_MAX: Duration = Duration::from_millis(5);
/// Samples are also checked against a reference at least this old, to detect small jumps that accumulate.
const REFERENCE_AGE: Duration = Duration::from_secs(60);
/// Time without jumps required before the clock is trusted, both at startup and after a jump.
const STABILIZATION: Duration = Duration::from_millis(500);
/// Interval at which a message is checked again, if it has expired by the time on only one side of a pending jump.
pub(super) const EXPIRY_RECHECK: Duration = Duration::from_secs(1);
const WALL_RESOLUTION: Duration = Duration::from_millis(1);

/// Bounds on the trusted time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Interval {
    pub earliest: Timestamp,
    pub latest: Timestamp,
    /// Monotonic time at which the bounds hold.
    pub at: Duration,
    /// The size of the pending clock jump in milliseconds, or zero.
    pub jump_ms: i64,
}

impl Interval {
    /// Returns the time that has been reached even if a pending jump is right. Messages expire by it.
    pub(super) fn certainly_reached(self) -> Timestamp {
        WallTime::jumped(self.earliest, self.jump_ms).earliest()
    }

    /// Returns the trusted time at which `time` will certainly have been reached.
    pub(super) fn when_reached(self, time: Timestamp) -> Timestamp {
        time + self.earliest.since(self.certainly_reached())
    }

    /// Returns `true` if it may be too late to send a message.
    pub(super) fn may_have_expired(self, expire_at: Option<Timestamp>) -> bool {
        expire_at.is_some_and(|expire_at| expire_at <= WallTime::jumped(self.latest, self.jump_ms).latest())
    }

    /// Returns `true` if a queued message would be eligible but for a pending jump. This serves only to report why it
    /// waits.
    ///
    /// Such a message has been put off briefly, either because it has expired by only one of the two times, or because
    /// the clock shows a time before the one that its sender has named. It is therefore recognized by being eligible
    /// within `EXPIRY_RECHECK`.
    pub(super) fn holds_back(self, eligible_at: Timestamp, expire_at: Option<Timestamp>) -> bool {
        if self.jump_ms != 0 && self.may_have_expired(expire_at) {
            return eligible_at <= self.earliest + EXPIRY_RECHECK;
        }
        // The index cannot tell a message that Publish Admission has postponed from one that is about to become due.
        self.jump_ms < 0 && self.earliest < eligible_at && eligible_at <= self.earliest + EXPIRY_RECHECK
    }
}

/// Reason why the clock is not trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClockUntrusted {
    /// The interval is too wide, or there is no recent sample.
    Uncertain,
    /// The clock started or jumped recently. `until` is the earliest monotonic time at which it can be trusted.
    Stabilizing { until: Duration },
}

/// Source of wall clock samples.
#[derive(Debug, Clone)]
pub(super) enum TimeSource {
    /// The system clock, sampled on demand.
    System,
    /// The database clock, sampled by [`watch_database`]. `None` until the first sample.
    Database(watch::Receiver<Option<Sample>>),
}

/// A single wall clock reading.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample(Interval);

/// A wall clock with jump detection and bounded uncertainty.
pub(super) struct TrustedClock {
    /// The host's own clocks.
    local: Env,
    source: TimeSource,
    width_max: Duration,
    anchor: Option<Anchor>,
    /// Sample behind the last successful read.
    last_trusted: Option<Sample>,
    /// The highest time that any sample has shown.
    peak: Timestamp,
    /// The pending jump as of the latest sample, even one that was too slow to become the anchor.
    jump_ms: i64,
}

/// Basis for extrapolating the current time.
#[derive(Debug, Clone, Copy)]
struct Anchor {
    sample: Sample,
    /// Current long-term reference, followed by the sample that replaces it after [`REFERENCE_AGE`].
    references: [Sample; 2],
    /// The monotonic time at which the stabilization after the start or the latest jump ends.
    stable_from: Duration,
}

/// Samples the database clock until `stop` is cancelled. On failure the previous sample is kept and goes stale.
pub(super) async fn watch_database(store: Store, samples: watch::Sender<Option<Sample>>, stop: CancellationToken) {
    let mut failing = false;
    while !stop.is_cancelled() {
        match store.database_time().await {
            Ok(time) => {
                failing = false;
                let sample = Sample::from_database(time);
                // A quiet store slows down all polling, including this loop. After a jump it must speed up again,
                // because only further samples end the stabilization, and work may have become due.
                if samples.send_replace(Some(sample)).is_none_or(|previous| !sample.is_consistent_with(&previous)) {
                    store.wake_pollers();
                }
            }
            Err(error) => {
                store.wake_pollers();
                if !failing {
                    failing = true;
                    tracing::warn!(%error, "failed to read database clock");
                }
            }
        }
        tokio::select! {
            () = store.pause_between(SAMPLE_INTERVAL, QUIET_SAMPLE_INTERVAL) => {}
            () = stop.cancelled() => {}
        }
    }
}

impl TrustedClock {
    /// Creates a clock that is untrusted while its interval is wider than `width_max`.
    pub(super) fn new(local: Env, source: TimeSource, width_max: Duration) -> Self {
        Self { local, source, width_max, anchor: None, last_trusted: None, peak: Timestamp::from_millis(0), jump_ms: 0 }
    }

    pub(super) fn monotonic(&self) -> Duration {
        self.local.clock.monotonic()
    }

    /// Returns bounds on the current time, taking a new sample if one is due or available.
    pub(super) fn read(&mut self) -> Result<Interval, ClockUntrusted> {
        let sample = match &mut self.source {
            TimeSource::System => self.is_sample_due().then(|| self.sample()),
            TimeSource::Database(samples) if samples.has_changed().unwrap_or(false) => *samples.borrow_and_update(),
            TimeSource::Database(_) => None,
        };
        if let Some(sample) = sample {
            self.observe(sample);
        }
        let interval = self.interval(self.monotonic());
        if interval.is_ok() {
            self.last_trusted = self.anchor.map(|anchor| anchor.sample);
        }
        interval
    }

    /// Returns an estimate of the earliest current time, even while the clock is untrusted. It is meant for lane
    /// bookkeeping: never use it to publish.
    ///
    /// While untrusted, extrapolates from the last trusted sample, or from the anchor if none was trusted yet. Never
    /// falls back to a different time source.
    pub(super) fn estimate(&mut self) -> Timestamp {
        match self.read() {
            Ok(interval) => interval.earliest,
            Err(_) => {
                let sample = self.last_trusted.or(self.anchor.map(|anchor| anchor.sample));
                sample.map_or(Timestamp::from_millis(0), |sample| sample.extrapolate(self.monotonic()).earliest)
            }
        }
    }

    /// Like [`Self::estimate`], as an interval without any width but that of a pending jump.
    pub(super) fn estimate_interval(&mut self) -> Interval {
        let now = self.estimate();
        Interval { earliest: now, latest: now, at: self.monotonic(), jump_ms: self.jump_ms }
    }

    /// Follows the database's clock for as long as it is polled, so that a shard that moves here need not wait for
    /// [`STABILIZATION`].
    pub(super) async fn warm_up(&mut self) -> Infallible {
        while let TimeSource::Database(samples) = &mut self.source
            && samples.changed().await.is_ok()
        {
            let sample = *samples.borrow_and_update();
            if let Some(sample) = sample {
                self.observe(sample);
                // The shard is not being served yet, so nothing has been computed from earlier times, and
                // `was_set_back` need not report a jump back from them.
                self.peak = sample.0.earliest;
            }
        }
        std::future::pending().await
    }

    /// Returns `true` if the clock is trusted, without taking a new sample.
    pub(super) fn is_trusted(&self) -> bool {
        self.interval(self.monotonic()).is_ok()
    }

    /// Returns `true` if the clock is far behind a time that it has shown. The shard then restarts its event loop,
    /// whose backoffs would otherwise end much too late.
    pub(super) fn was_set_back(&self) -> bool {
        self.anchor.is_some_and(|anchor| anchor.sample.0.latest + CLOCK_TOLERANCE < self.peak)
    }

    fn is_sample_due(&self) -> bool {
        let now = self.monotonic();
        let Some(Anchor { sample, stable_from, .. }) = self.anchor else { return true };
        // The clock is trusted again only after a sample from the end of the stabilization or later.
        let is_unconfirmed = sample.0.at < stable_from && now >= stable_from;
        let wall = self.local.time();
        let has_moved = wall.trusted < sample.extrapolate(now).earliest || wall.jump_ms() != self.jump_ms;
        is_unconfirmed || has_moved || now.saturating_sub(sample.0.at) >= SAMPLE_INTERVAL
    }

    /// Reads the wall clock between two monotonic readings, whose difference is the sample's uncertainty.
    fn sample(&self) -> Sample {
        let mut tries = 1;
        loop {
            let before = self.monotonic();
            let wall = self.local.time();
            let at = self.monotonic();
            let elapsed = at.saturating_sub(before);
            if elapsed <= self.width_max / 2 || tries == SAMPLE_TRIES_MAX {
                return Sample::between(before, wall, at);
            }
            tries += 1;
        }
    }

    fn observe(&mut self, sample: Sample) {
        self.jump_ms = sample.0.jump_ms;
        self.peak = self.peak.max(sample.0.earliest);
        let new_anchor = Anchor { sample, references: [sample; 2], stable_from: sample.0.at + STABILIZATION };
        let anchor = match self.anchor {
            None => new_anchor,
            Some(anchor) => {
                let predicted = anchor.sample.extrapolate(sample.0.at);
                if !sample.is_consistent_with(&anchor.sample) || !sample.is_consistent_with(&anchor.references[0]) {
                    let offset_ms = sample.0.earliest.as_millis() - predicted.earliest.as_millis();
                    tracing::warn!(
                        by_ms = offset_ms,
                        "clock jump detected; delivery suspended until the clock is stable"
                    );
                    new_anchor
                } else if sample.width() > self.width_max {
                    // Consistent with the previous sample but less precise, so keep the previous one.
                    return;
                } else if sample.0.at.saturating_sub(anchor.references[1].0.at) >= REFERENCE_AGE {
                    Anchor { sample, references: [anchor.references[1], sample], ..anchor }
                } else {
                    Anchor { sample, ..anchor }
                }
            }
        };
        self.anchor = Some(anchor);
    }

    fn interval(&self, now: Duration) -> Result<Interval, ClockUntrusted> {
        let Some(anchor) = self.anchor else { return Err(ClockUntrusted::Uncertain) };
        if now < anchor.stable_from {
            return Err(ClockUntrusted::Stabilizing { until: anchor.stable_from });
        }
        let interval = anchor.sample.extrapolate(now);
        let is_stale = now.saturating_sub(anchor.sample.0.at) > SAMPLE_AGE_MAX;
        if is_stale || interval.latest.since(interval.earliest) > self.width_max {
            return Err(ClockUntrusted::Uncertain);
        }
        // Stability must be confirmed by a sample taken after the stabilization period.
        if anchor.sample.0.at < anchor.stable_from {
            return Err(ClockUntrusted::Stabilizing { until: now + SAMPLE_INTERVAL });
        }
        Ok(Interval { jump_ms: self.jump_ms, ..interval })
    }
}

impl Sample {
    fn from_database(time: DatabaseTime) -> Self {
        Self::between(time.sent_at, time.now, time.received_at)
    }

    /// Creates a sample from `wall`, which was read between the monotonic times `before` and `at`.
    fn between(before: Duration, wall: WallTime, at: Duration) -> Self {
        let elapsed = at.saturating_sub(before);
        Self(Interval {
            earliest: wall.trusted,
            latest: wall.trusted + WALL_RESOLUTION + elapsed,
            at,
            jump_ms: wall.jump_ms(),
        })
    }

    fn width(&self) -> Duration {
        self.0.latest.since(self.0.earliest)
    }

    /// Returns `true` if this sample is within [`DEVIATION_MAX`] of the interval predicted by `earlier`.
    fn is_consistent_with(&self, earlier: &Sample) -> bool {
        let predicted = earlier.extrapolate(self.0.at);
        self.0.earliest <= predicted.latest + DEVIATION_MAX && self.0.latest >= predicted.earliest - DEVIATION_MAX
    }

    /// Extrapolates to the monotonic time `now`, rounding outwards.
    fn extrapolate(&self, now: Duration) -> Interval {
        let elapsed = now.saturating_sub(self.0.at).as_nanos();
        let divergence = elapsed * DRIFT_PPM / 1_000_000;
        let to_i64 = |millis: u128| i64::try_from(millis).unwrap_or(i64::MAX / 2);
        let earliest = to_i64((elapsed - divergence) / 1_000_000);
        let latest = to_i64((elapsed + divergence).div_ceil(1_000_000));
        Interval {
            earliest: Timestamp::from_millis(self.0.earliest.as_millis().saturating_add(earliest)),
            latest: Timestamp::from_millis(self.0.latest.as_millis().saturating_add(latest)),
            at: now,
            jump_ms: self.0.jump_ms,
        }
    }
}

#[cfg(test)]
mod tests;
