//! What the watchdog measures, and how often it may repair.
//!
//! The watchdog is a background task that looks for work which is due, has no recorded reason to wait, and still makes
//! no progress. Such work becomes a *stall* after [`STALL_AFTER`], and is then reported and repaired.
//!
//! The watchdog works in rounds, and counts ages in rounds too. An age therefore grows only while the host is running
//! and the database answers, so neither an outage nor a clock jump looks like a stall.

use std::time::Duration;

use macro_rules_attribute::apply;

use crate::health::{Finding, Severity};
use crate::model::retry::Backoff;
use crate::named_enum;

/// Pause between two rounds.
pub const ROUND_INTERVAL: Duration = Duration::from_secs(2);

/// Age at which overdue work is a stall, which is reported and repaired.
pub const STALL_AFTER: Duration = Duration::from_secs(10);

/// Age at which a stall that only this host can end makes it unready. It has outlasted two repairs by then.
const UNREADY_AFTER: Duration = Duration::from_secs(30);

/// Longest pause between two repairs. The pause is reset after this long without a stall.
const REPAIR_BACKOFF_MAX: Duration = Duration::from_secs(600);

/// A place where due work can be left waiting.
#[apply(named_enum!)]
pub enum Stage {
    /// A schedule's tick has no Event.
    Schedules,
    /// A run is ready or its retry is due, but it is not claimed.
    Runs,
    /// A run's lease has expired, but it is not reclaimed.
    Leases,
    /// A run is waiting, although all its steps have finished.
    Steps,
    // A new message starts in the outbox table. The owner sequences it, which gives it a position in the shard's feed.
    // It then applies the feed to its local index, from which it picks the due messages to send.
    /// A shard has no owner.
    Shards,
    /// Messages are in the outbox, but are not sequenced.
    Outbox,
    /// A shard's index does not follow its feed.
    Feed,
    /// A message or timer is due, but is not sent.
    Messages,
    /// A message is `publishing`, but no attempt is in progress.
    Attempts,
    /// Read connections do not see what the primary has committed.
    Reads,
}

impl Stage {
    /// Returns `true` if a stall is a fault of the host that observes it. All hosts observe the other stages at once.
    ///
    /// Only a local stall may make a host unready. If all hosts became unready together, a load balancer would refuse
    /// webhooks that they could still have stored.
    fn is_local(self) -> bool {
        matches!(self, Self::Outbox | Self::Feed | Self::Messages | Self::Attempts | Self::Reads)
    }

    fn symptom(self) -> &'static str {
        match self {
            Self::Schedules => "a tick is due but has no event",
            Self::Runs => "runs are ready but no host claims them",
            Self::Leases => "leases have expired but no host reclaims their runs",
            Self::Steps => "runs are waiting for steps that have finished",
            Self::Shards => "no host owns the shard",
            Self::Outbox => "new messages do not reach the feed",
            Self::Feed => "the index does not follow the feed",
            Self::Messages => "due messages are not sent, and have no reason to wait",
            Self::Attempts => "messages are `publishing` without an attempt in progress",
            Self::Reads => "reads do not see what the primary has committed",
        }
    }
}

/// Work that is due and has no recorded reason to wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overdue {
    /// Where it waits.
    pub stage: Stage,
    /// What it belongs to, such as `shard 3`.
    pub subject: String,
    /// How long the watchdog has seen it wait.
    pub age: Duration,
}

impl Overdue {
    /// Returns `true` once the work has waited for [`STALL_AFTER`].
    pub fn is_stall(&self) -> bool {
        self.age >= STALL_AFTER
    }

    /// Describes the stall, if it is one.
    pub fn finding(&self) -> Option<Finding> {
        let Self { stage, subject, age } = self;
        let severity = if stage.is_local() && *age >= UNREADY_AFTER { Severity::Critical } else { Severity::Failure };
        let remedy = match stage {
            Stage::Runs | Stage::Leases => "check that a host has executors (`inbound.workers_per_pack`) and is ready",
            _ => "the host reconnects and reconciles by itself; if this lasts, check the log and the database",
        };
        let detail = format!("{subject} has been stalled for {} s: {}", age.as_secs(), stage.symptom());
        self.is_stall().then(|| Finding::new("watchdog", severity, detail).with_remedy(remedy))
    }
}

/// Measures how long work has waited at the same position.
#[derive(Debug)]
pub struct Stopwatch<P> {
    position: Option<P>,
    age: Duration,
}

impl<P> Default for Stopwatch<P> {
    fn default() -> Self {
        Self { position: None, age: Duration::ZERO }
    }
}

impl<P: PartialEq> Stopwatch<P> {
    /// Records one round, and returns the age. `position` is `None` if nothing is overdue, and changes with progress.
    pub fn observe(&mut self, position: Option<P>) -> Duration {
        let is_stuck = position.is_some() && position == self.position;
        self.age = if is_stuck { self.age + ROUND_INTERVAL } else { Duration::ZERO };
        self.position = position;
        self.age
    }

    /// Returns `true` if something was overdue in the last round.
    pub fn is_running(&self) -> bool {
        self.position.is_some()
    }
}

/// Spaces out the repairs of a stall that lasts or keeps returning.
///
/// A repair is costly: it replaces the host's database connections, and may rebuild a shard's index.
#[derive(Debug)]
pub struct RepairBackoff {
    backoff: Backoff,
    remaining: Duration,
    healthy_for: Duration,
}

impl Default for RepairBackoff {
    fn default() -> Self {
        let backoff = Backoff::new(STALL_AFTER, REPAIR_BACKOFF_MAX);
        Self { backoff, remaining: Duration::ZERO, healthy_for: Duration::ZERO }
    }
}

impl RepairBackoff {
    /// Records one round, and returns `true` if it should repair.
    pub fn should_repair(&mut self, is_stalled: bool) -> bool {
        self.remaining = self.remaining.saturating_sub(ROUND_INTERVAL);
        self.healthy_for = if is_stalled { Duration::ZERO } else { self.healthy_for + ROUND_INTERVAL };
        if self.healthy_for >= REPAIR_BACKOFF_MAX {
            self.backoff.reset();
        }
        let is_due = is_stalled && self.remaining.is_zero();
        if is_due {
            self.remaining = self.backoff.next_delay();
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_resets_the_age() {
        let mut stopwatch = Stopwatch::default();
        let ages = [None, None, Some(1), Some(1), Some(1), Some(2), Some(2), None].map(|at| stopwatch.observe(at));
        assert_eq!(ages, [0, 0, 0, 1, 2, 0, 1, 0].map(|rounds| ROUND_INTERVAL * rounds));
    }

    #[test]
    fn repairs_back_off_until_the_host_has_been_healthy() {
        let mut backoff = RepairBackoff::default();
        let mut repairs =
            |rounds, is_stalled| Vec::from_iter((0..rounds).filter(|_| backoff.should_repair(is_stalled)));
        assert_eq!(repairs(1_000, true), [0, 5, 15, 35, 75, 155, 315, 615, 915]);
        assert_eq!(repairs(300, false), [0; 0]);
        assert_eq!(repairs(6, true), [0, 5]);
    }

    #[test]
    fn only_a_lasting_stall_of_this_host_makes_it_unready() {
        let severity = |stage, age| Some(Overdue { stage, subject: String::new(), age }.finding()?.severity);
        assert_eq!(severity(Stage::Feed, STALL_AFTER - ROUND_INTERVAL), None);
        assert_eq!(severity(Stage::Feed, STALL_AFTER), Some(Severity::Failure));
        assert_eq!(severity(Stage::Feed, UNREADY_AFTER), Some(Severity::Critical));
        assert_eq!(severity(Stage::Runs, 100 * UNREADY_AFTER), Some(Severity::Failure));
    }
}
