//! `collect` and `when_running`: how a new run treats the other runs of its flow that have the same source key.
//!
//! Every event gets a run, which joins its source's ordering lane as usual. The rules then apply at two moments:
//!
//! - When a run arrives, [`resolve`] applies `when_running` to the unfinished runs ahead of it.
//! - When a collecting run heads the lane and could start, [`Collect::decide`] either makes it wait, or fixes its
//!   *batch*: its own event and those of the runs directly behind it, which end without executing.
//!
//! A run's rules are *pending* until it starts. Runs of other flows, and those of timers, only keep their order.

use std::collections::BTreeSet;
use std::time::Duration;

use macro_rules_attribute::apply;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::account::{AccountBinding, AccountStamp};
use super::ids::WorkItemId;
use super::names::RouteName;
use super::time::{CLOCK_TOLERANCE, Timestamp};
use crate::named_enum;

/// Maximum size of the bodies and headers of a batch. A larger event is a batch by itself.
pub const BATCH_BYTES_MAX: u64 = 2 << 20;
const EVENTS_DEFAULT: u32 = 100;
const EVENTS_MAX: u32 = 1_000;
const WAIT_MS_MAX: u64 = 7 * 86_400_000;

/// Gives one run all the events that have gathered for a source key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Collect {
    /// The run starts once no event has arrived for this long. Defaults to `max_wait_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quiet_ms: Option<u64>,
    /// It starts at the latest this long after its first event. At most seven days.
    #[schemars(example = 30_000)]
    pub max_wait_ms: u64,
    /// It starts as soon as it has this many events, and takes no more. Defaults to 100, and is at most 1,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_events: Option<u32>,
}

/// What a new event does while its source key has an unfinished run of the same flow.
#[apply(named_enum!)]
#[derive(Default, JsonSchema)]
pub enum WhenRunning {
    /// Its run starts after that one.
    #[default]
    Wait,
    /// It is skipped.
    Skip,
    /// It cancels that run, and its own starts once that has compensated.
    Replace,
}

/// The rules of one run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SourceRules {
    /// Set if it takes a batch of events.
    pub collect: Option<Collect>,
    /// What it does about earlier runs.
    pub when_running: WhenRunning,
}

/// Why [`SourceRules`] cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("`{key}` {reason}")]
pub struct InvalidRules {
    /// The setting, as a manifest names it.
    pub key: &'static str,
    /// Continues a sentence that begins with `key`.
    pub reason: &'static str,
}

/// An event that a batch could take.
#[derive(Debug, Clone, Copy)]
pub struct Gathered {
    /// When it arrived.
    pub at: Timestamp,
    /// The size of its body and headers.
    pub bytes: u64,
}

/// What a collecting run does at the head of its lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gathering {
    /// It decides again at this time, or when its batch is full.
    Until(Timestamp),
    /// It starts with this many events, including its own.
    Start(usize),
}

/// An unfinished run in a source's lane.
#[derive(Debug, Clone)]
pub struct Contender {
    /// The ID of its chain.
    pub chain: WorkItemId,
    /// The chains from which it descends.
    pub ancestors: Vec<WorkItemId>,
    /// Its connections. The runs of two accounts share a lane if the name `default` has passed between them, or if
    /// the tenant owns them.
    pub accounts: AccountStamp,
    /// Whether it has started, and a connection of its tenant has ended since about the time of its arrival.
    ///
    /// It may depend on that connection although `accounts` lacks it: a binding is stored only by the next commit, and
    /// the connection that a run names for a child is only in the child's stamp.
    pub may_use_ended_connection: bool,
    /// The route or flow with which its chain began.
    pub flow: RouteName,
    /// Its pending rules, or [`SourceRules::NONE`].
    pub rules: SourceRules,
    /// Whether it has just arrived.
    pub is_new: bool,
}

/// How a run gives way to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// It has arrived while the other was unfinished, and never starts.
    Skipped,
    /// The other has replaced it before it started.
    Superseded,
    /// The other has replaced it, and it is cancelled.
    Cancelled,
    /// The other has taken its event into a batch.
    Collected,
}

/// A run that gives way. Both runs are given by their indexes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Displacement {
    /// The run.
    pub run: usize,
    /// What becomes of it.
    pub fate: Fate,
    /// The run that it gives way to.
    pub by: usize,
}

impl SourceRules {
    /// The run only waits for its turn.
    pub const NONE: Self = Self { collect: None, when_running: WhenRunning::Wait };

    /// Combines the two settings of a request.
    pub fn new(collect: Option<Collect>, when_running: Option<WhenRunning>) -> Self {
        Self { collect, when_running: when_running.unwrap_or_default() }
    }

    /// Returns the name of a setting that is in use, unless these are [`Self::NONE`].
    pub fn key(self) -> Option<&'static str> {
        match self {
            Self::NONE => None,
            Self { collect: Some(_), .. } => Some("collect"),
            Self { collect: None, .. } => Some("when_running"),
        }
    }

    /// Checks the rules of runs with this source key, or this way of finding one.
    ///
    /// # Errors
    ///
    /// Fails if a value is out of range, or if there are rules but no source key.
    pub fn check<K>(self, source_key: Option<K>) -> Result<Self, InvalidRules> {
        let invalid = |key, reason| Err(InvalidRules { key, reason });
        if let (Some(key), None) = (self.key(), source_key) {
            return invalid(key, "needs a source key, which says what belongs together: add one");
        }
        let Some(Collect { quiet_ms, max_wait_ms, max_events }) = self.collect else { return Ok(self) };
        if !(1..=WAIT_MS_MAX).contains(&max_wait_ms) {
            return invalid("collect.max_wait_ms", "must be from 1 ms to seven days");
        }
        if quiet_ms > Some(max_wait_ms) {
            return invalid("collect.quiet_ms", "must not exceed the maximum wait");
        }
        if max_events.is_some_and(|events| !(1..=EVENTS_MAX).contains(&events)) {
            return invalid("collect.max_events", "must be from 1 to 1,000");
        }
        Ok(self)
    }
}

impl Collect {
    /// Returns the maximum number of events in a batch.
    pub fn events_max(self) -> usize {
        self.max_events.unwrap_or(EVENTS_DEFAULT) as usize
    }

    /// Decides for a run whose own event is `first`, and which could also take those of `rest`, in this order.
    pub fn decide(self, first: Gathered, rest: &[Gathered], now: Timestamp) -> Gathering {
        let latest = rest.iter().map(|event| event.at).fold(first.at, Timestamp::max);
        let quiet_at = latest + Duration::from_millis(self.quiet_ms.unwrap_or(self.max_wait_ms));
        let due_at = quiet_at.min(first.at + Duration::from_millis(self.max_wait_ms));
        let is_full = rest.len() + 1 >= self.events_max();
        // If the clock has been set back since the first event, nothing says how long that has waited.
        if now < due_at && !is_full && first.at <= now + CLOCK_TOLERANCE {
            return Gathering::Until(due_at);
        }
        let mut bytes = first.bytes;
        let fitting = rest.iter().take(self.events_max() - 1).take_while(|event| {
            bytes += event.bytes;
            bytes <= BATCH_BYTES_MAX
        });
        Gathering::Start(1 + fitting.count())
    }
}

impl Fate {
    /// Returns the note of a run that has given way to the run `other`.
    pub fn note(self, other: WorkItemId) -> String {
        match self {
            Self::Skipped => format!("skipped, because {other} had not ended"),
            Self::Superseded | Self::Cancelled => format!("superseded by {other}"),
            Self::Collected => format!("collected by {other}"),
        }
    }
}

impl Contender {
    /// Returns `true` if this run's `when_running` concerns `earlier`.
    ///
    /// It does not concern a run that is still collecting, whose batch this one may join. Nor does it concern an
    /// ancestor, whose cancellation would reach this run too.
    fn competes_with(&self, earlier: &Self, stale: &BTreeSet<AccountBinding>) -> bool {
        let may_join = self.rules.collect.is_some() && earlier.rules.collect.is_some();
        let is_ancestor = self.ancestors.contains(&earlier.chain);
        !may_join && !is_ancestor && self.flow == earlier.flow && !self.is_separated_by_account(earlier, stale)
    }

    /// Returns `true` if this run only waits for `earlier`, because that belongs to another account.
    ///
    /// No run is skipped for one that cannot do its work, because that is bound to another account or has a `stale`
    /// binding. A binding that both have does not count, or `skip` would never apply among an old run's children.
    /// Nor is a run skipped for one that [may be unable to](Self::may_use_ended_connection). Only the head of a lane
    /// can have started, so that lets one run wait, for which the later ones are skipped.
    ///
    /// `replace` spares only a run that another connection owns, which ends with that connection unless the new grant
    /// is refused. Nothing would end a run of the tenant.
    fn is_separated_by_account(&self, earlier: &Self, stale: &BTreeSet<AccountBinding>) -> bool {
        match self.rules.when_running {
            WhenRunning::Skip => {
                earlier.may_use_ended_connection
                    || self.accounts.has_other_account_than(&earlier.accounts)
                    || stale.iter().any(|binding| {
                        earlier.accounts.bindings().contains(binding) && !self.accounts.bindings().contains(binding)
                    })
            }
            WhenRunning::Wait | WhenRunning::Replace => self.accounts.has_other_owner_than(&earlier.accounts),
        }
    }
}

/// Returns the bindings in `lane` that some new run with `skip` lacks. No others matter to [`resolve`].
pub fn unshared_bindings(lane: &[Contender]) -> BTreeSet<AccountBinding> {
    let skipping = lane.iter().filter(|run| run.is_new && run.rules.when_running == WhenRunning::Skip);
    let shared = skipping.map(|run| run.accounts.bindings()).reduce(|shared, bindings| &shared & &bindings);
    let Some(shared) = shared else { return BTreeSet::new() };
    lane.iter().flat_map(|run| run.accounts.bindings()).filter(|binding| !shared.contains(binding)).collect()
}

/// Applies the `when_running` of each new run in `lane`, in order.
///
/// `stale` has those of the lane's [`unshared_bindings`] that [are stale](AccountBinding::is_stale).
pub fn resolve(lane: &[Contender], stale: &BTreeSet<AccountBinding>) -> Vec<Displacement> {
    let mut displaced = Vec::new();
    let mut remaining: Vec<usize> = Vec::new();
    for (index, run) in lane.iter().enumerate() {
        match if run.is_new { run.rules.when_running } else { WhenRunning::Wait } {
            WhenRunning::Wait => {}
            WhenRunning::Skip => {
                if let Some(&by) = remaining.iter().find(|earlier| run.competes_with(&lane[**earlier], stale)) {
                    displaced.push(Displacement { run: index, fate: Fate::Skipped, by });
                    continue;
                }
            }
            WhenRunning::Replace => {
                for earlier in remaining.extract_if(.., |earlier| run.competes_with(&lane[*earlier], stale)) {
                    let may_have_started = lane[earlier].rules == SourceRules::NONE;
                    let fate = if may_have_started { Fate::Cancelled } else { Fate::Superseded };
                    displaced.push(Displacement { run: earlier, fate, by: index });
                }
            }
        }
        remaining.push(index);
    }
    displaced
}

#[cfg(test)]
mod tests {
    use super::WhenRunning::{Replace, Skip};
    use super::*;

    const COLLECT: Collect = Collect { quiet_ms: Some(10), max_wait_ms: 25, max_events: Some(4) };

    fn decide(collect: Collect, events: &[(i64, u64)], now: i64) -> Gathering {
        let events =
            Vec::from_iter(events.iter().map(|&(at, bytes)| Gathered { at: Timestamp::from_millis(at), bytes }));
        collect.decide(events[0], &events[1..], Timestamp::from_millis(now))
    }

    fn until(millis: i64) -> Gathering {
        Gathering::Until(Timestamp::from_millis(millis))
    }

    #[test]
    fn batch_starts_when_it_is_quiet_old_or_full() {
        assert_eq!(decide(COLLECT, &[(0, 1)], 9), until(10));
        assert_eq!(decide(COLLECT, &[(0, 1), (9, 1)], 10), until(19));
        assert_eq!(decide(COLLECT, &[(0, 1), (9, 1)], 19), Gathering::Start(2));
        assert_eq!(decide(COLLECT, &[(0, 1), (9, 1), (18, 1)], 19), until(25));
        assert_eq!(decide(COLLECT, &[(0, 1); 4], 0), Gathering::Start(4));
        assert_eq!(decide(Collect { quiet_ms: None, ..COLLECT }, &[(0, 1)], 10), until(25));
        assert_eq!(decide(COLLECT, &[(86_400_000, 1)], 0), Gathering::Start(1), "the clock was set back");
    }

    #[test]
    fn batch_leaves_what_exceeds_its_limits() {
        assert_eq!(decide(COLLECT, &[(0, 1); 9], 0), Gathering::Start(4));
        assert_eq!(decide(COLLECT, &[(0, BATCH_BYTES_MAX / 2); 3], 99), Gathering::Start(2));
        assert_eq!(decide(COLLECT, &[(0, BATCH_BYTES_MAX + 1), (0, 0)], 99), Gathering::Start(1));
    }

    fn run(id: u8, collect: Option<Collect>, when_running: Option<WhenRunning>) -> Contender {
        Contender {
            chain: WorkItemId::from_bytes([id; 16]),
            ancestors: Vec::new(),
            accounts: AccountStamp::default(),
            may_use_ended_connection: false,
            flow: "job".parse().unwrap(),
            rules: SourceRules::new(collect, when_running),
            is_new: when_running.is_some(),
        }
    }

    fn fates(lane: &[Contender]) -> Vec<(usize, Fate, usize)> {
        resolve(lane, &BTreeSet::new()).into_iter().map(|Displacement { run, fate, by }| (run, fate, by)).collect()
    }

    #[test]
    fn new_runs_skip_or_replace_but_join_a_batch() {
        let burst = |collect, when| [run(0, None, None), run(1, collect, Some(when)), run(2, collect, Some(when))];
        assert_eq!(fates(&burst(None, Skip)), [(1, Fate::Skipped, 0), (2, Fate::Skipped, 0)]);
        assert_eq!(fates(&burst(None, Replace)), [(0, Fate::Cancelled, 1), (1, Fate::Superseded, 2)]);
        assert_eq!(fates(&burst(Some(COLLECT), Replace)), [(0, Fate::Cancelled, 1)]);
        assert_eq!(fates(&burst(Some(COLLECT), Skip)[1..]), []);
    }

    #[test]
    fn ancestors_and_other_flows_are_left_alone() {
        for when in [Skip, Replace] {
            let parent = run(0, None, None);
            let other = Contender { flow: "other".parse().unwrap(), ..run(1, None, None) };
            let child = Contender { ancestors: vec![parent.chain], ..run(2, None, Some(when)) };
            assert_eq!(fates(&[parent, other, child]), []);
        }
    }

    #[test]
    fn bad_settings_are_named() {
        let key = |collect| SourceRules::new(Some(collect), None).check(Some("key")).err().map(|error| error.key);
        assert_eq!(key(COLLECT), None);
        assert_eq!(key(Collect { max_wait_ms: 0, ..COLLECT }), Some("collect.max_wait_ms"));
        assert_eq!(key(Collect { max_wait_ms: u64::MAX, ..COLLECT }), Some("collect.max_wait_ms"));
        assert_eq!(key(Collect { quiet_ms: Some(26), ..COLLECT }), Some("collect.quiet_ms"));
        assert_eq!(key(Collect { max_events: Some(0), ..COLLECT }), Some("collect.max_events"));
        assert_eq!(SourceRules::new(None, Some(Skip)).check(None::<&str>).unwrap_err().key, "when_running");
    }
}
