//! Exhaustive model of two hosts, the database and one ordered lane with two messages.
//!
//! The lane's messages must be sent one after another. They belong to a *shard*, which one host owns at a time under a
//! lease, and each acquisition has a new *epoch*. The owner *admits* an attempt by recording it with that epoch, sends
//! it, and records the outcome even if the shard has moved meanwhile. Each host's heartbeat lists the epochs that it
//! still works in, which are *live*. An owner *recovers* the open attempts of other epochs: it ends them with an
//! unknown outcome, so that the message can be sent again.
//!
//! An action is one transaction, or one event of a request. A host may give up the shard, crash, or pause for longer
//! than its lease. The database may be away, or commit without confirming it. The protocol must hold with all of its
//! rules, and break without any one.

use stateright::{Checker, HasDiscoveries, Model, Property};
use strum::VariantArray;

use super::*;

const HOSTS: usize = 2;
const MESSAGES: usize = 2;

const ORDERED: &str = "a message is admitted only when all earlier ones have an outcome";
const OWNED: &str = "only the shard's owner admits";
const SPARED: &str = "an attempt is recovered only if its host has failed";
const NOT_LATE: &str = "a request does not start after its attempt was recovered";
const MATCHED: &str = "an outcome is recorded only for its own attempt";
const LIVE: &str = "the lane is never stuck";

#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
enum Rule {
    /// The database admits an attempt only for the shard's owner, while its lease lasts.
    AdmissionIsFenced,
    /// A new owner admits nothing until its heartbeat has listed its epoch.
    HeartbeatPrecedesAdmission,
    /// An open attempt of an earlier owner blocks the lane, as one of the present owner does.
    OwnerCountsInheritedAttempts,
    /// An epoch stays live while its host has attempts in it, even after the shard has moved.
    HeartbeatListsEpochsWithClaims,
    /// A heartbeat stops listing an epoch that its host has finished with or forgotten.
    HeartbeatDropsOtherEpochs,
    /// A host that has lost the shard without noticing recovers no attempt of a later owner.
    LaterEpochsAreLeftAlone,
    /// Heartbeats that expire during an outage of the database do not make their hosts count as dead.
    OutageIsNoDeath,
    /// Once its heartbeat may have expired, a host sends again only in an epoch whose lease it has renewed. Its other
    /// attempts may have been recovered.
    LapseIsFinalWithoutTheShard,
    /// An outcome must match the attempt's epoch as well as its number, because a refunded number is used again.
    OutcomeNamesItsEpoch,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Message {
    attempt: u8,
    /// The epoch of the attempt that has no outcome.
    open: Option<ShardEpoch>,
    is_published: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Stage {
    Admitted,
    Sent,
    Answered,
    /// The attempt was throttled or not sent. It does not count towards the message's limit on attempts, so the next
    /// one gets its number.
    Refunded,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Claim {
    message: usize,
    attempt: u8,
    epoch: ShardEpoch,
    stage: Stage,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Host {
    /// The epoch in which it believes to own the shard.
    session: Option<ShardEpoch>,
    /// The attempts that it has admitted, and whose outcomes it has yet to record.
    claims: Vec<Claim>,
    /// The epochs in which it may start a request, because the heartbeat that listed them cannot have expired yet.
    may_send: BTreeSet<ShardEpoch>,
    /// The live epochs as of its latest heartbeat, if that was in this session.
    view: Option<BTreeSet<ShardEpoch>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct State {
    // The database.
    epoch: u64,
    owner: Option<usize>,
    is_lease_expired: bool,
    /// The epochs in each host's heartbeat, unless the host counts as dead.
    listed: [BTreeSet<ShardEpoch>; HOSTS],
    messages: [Message; MESSAGES],

    hosts: [Host; HOSTS],

    // What only the checker knows.
    changes: u8,
    failed_epochs: BTreeSet<ShardEpoch>,
    violation: Option<&'static str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Acquire,
    Heartbeat,
    Admit,
    Recover,
    /// Takes the claim with this index to its next stage, or records its outcome.
    Advance(usize),
    Change(Change),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
enum Change {
    Release,
    Pause,
    /// The host forgets its session and claims. It does the same after a rewind, in which the database loses its latest
    /// commits.
    Crash,
    Outage,
    /// The destination throttles a request, and the commit of that outcome is not confirmed.
    UnconfirmedRefund,
}

struct Protocol {
    changes_max: u8,
    removed: Option<Rule>,
}

impl Host {
    fn epochs(&self) -> BTreeSet<ShardEpoch> {
        self.claims.iter().map(|claim| claim.epoch).chain(self.session).collect()
    }

    fn end_session(&mut self) {
        self.session = None;
        self.view = None;
    }
}

impl State {
    fn require(&mut self, property: &'static str, holds: bool) {
        if !holds {
            self.violation = Some(property);
        }
    }

    fn owns(&self, host: usize) -> bool {
        self.owner == Some(host) && self.hosts[host].session.is_some_and(|session| session.epoch == self.epoch)
    }

    /// Returns what `host` may try without a further change.
    fn steps(&self, host: usize) -> impl Iterator<Item = (usize, Action)> {
        let claims = (0..self.hosts[host].claims.len()).map(Action::Advance);
        let actions = [Action::Acquire, Action::Heartbeat, Action::Admit, Action::Recover];
        actions.into_iter().chain(claims).map(move |action| (host, action))
    }
}

impl Protocol {
    fn has(&self, rule: Rule) -> bool {
        self.removed != Some(rule)
    }

    fn acquire(&self, state: &mut State, host: usize) -> Option<()> {
        let is_free = state.is_lease_expired || state.owner.is_none_or(|owner| owner == host);
        if !is_free || state.hosts[host].session.is_some() {
            return None;
        }
        state.epoch += 1;
        state.owner = Some(host);
        state.is_lease_expired = false;
        let session = ShardEpoch { shard: ShardId(0), epoch: state.epoch };
        state.hosts[host].session = Some(session);
        if !self.has(Rule::HeartbeatPrecedesAdmission) {
            state.hosts[host].may_send.insert(session);
        }
        Some(())
    }

    fn heartbeat(&self, state: &mut State, index: usize) {
        let is_renewed = state.owns(index);
        let host = &mut state.hosts[index];
        if is_renewed {
            state.is_lease_expired = false;
        } else {
            host.end_session();
        }
        let listed = &mut state.listed[index];
        if self.has(Rule::HeartbeatDropsOtherEpochs) {
            listed.clear();
        }
        listed.extend(host.session);
        if self.has(Rule::HeartbeatListsEpochsWithClaims) {
            listed.extend(host.epochs());
        }
        host.may_send.retain(|epoch| listed.contains(epoch));
        host.may_send.extend(host.session);
        if !self.has(Rule::LapseIsFinalWithoutTheShard) {
            host.may_send = host.epochs();
        }
        if is_renewed {
            host.view = Some(state.listed.iter().flatten().copied().collect());
        }
    }

    fn admit(&self, state: &mut State, index: usize) -> Option<()> {
        let host = &state.hosts[index];
        let epoch = host.session?;
        // `view` is set by the session's first heartbeat. It suffices even if `may_send` has lapsed since, because the
        // admission may already have been on its way to the database by then.
        let has_begun = host.view.is_some() || host.may_send.contains(&epoch);
        let is_fenced = self.has(Rule::AdmissionIsFenced) && (!state.owns(index) || state.is_lease_expired);
        if !has_begun || is_fenced || host.claims.iter().any(|claim| claim.epoch == epoch) {
            return None;
        }
        let is_head_open = state.messages.iter().any(|message| message.open.is_some());
        if is_head_open && self.has(Rule::OwnerCountsInheritedAttempts) {
            return None;
        }
        let message = state.messages.iter().position(|message| !message.is_published && message.open.is_none())?;
        state.require(OWNED, state.owns(index));
        state.require(ORDERED, !is_head_open);
        let row = &mut state.messages[message];
        row.attempt += 1;
        row.open = Some(epoch);
        state.hosts[index].claims.push(Claim { message, attempt: row.attempt, epoch, stage: Stage::Admitted });
        Some(())
    }

    /// Ends an open attempt with an unknown outcome. As in the real store, nothing checks that the host still owns the
    /// shard.
    fn recover(&self, state: &mut State, index: usize) -> Option<()> {
        let host = &state.hosts[index];
        let session = host.session?;
        let view = host.view.as_ref()?;
        let message = state.messages.iter().position(|message| message.open.is_some())?;
        let admitted = state.messages[message].open?;
        let mut may_recover = session.may_recover(admitted.epoch, view);
        if !self.has(Rule::LaterEpochsAreLeftAlone) {
            may_recover |= !view.contains(&admitted);
        }
        if !may_recover || host.claims.iter().any(|claim| claim.epoch == session && claim.message == message) {
            return None;
        }
        state.require(SPARED, state.failed_epochs.contains(&admitted));
        state.messages[message].open = None;
        Some(())
    }

    fn advance(&self, state: &mut State, host: usize, index: usize) {
        let claim = state.hosts[host].claims[index];
        let next = match claim.stage {
            Stage::Admitted if state.hosts[host].may_send.contains(&claim.epoch) => {
                state.require(NOT_LATE, state.messages[claim.message].open == Some(claim.epoch));
                Stage::Sent
            }
            Stage::Admitted => Stage::Refunded,
            Stage::Sent => Stage::Answered,
            Stage::Answered | Stage::Refunded => {
                state.hosts[host].claims.remove(index);
                return self.record(state, claim);
            }
        };
        state.hosts[host].claims[index].stage = next;
    }

    fn record(&self, state: &mut State, claim: Claim) {
        let row = &mut state.messages[claim.message];
        let is_own = row.open == Some(claim.epoch);
        if row.open.is_none() || row.attempt != claim.attempt || (!is_own && self.has(Rule::OutcomeNamesItsEpoch)) {
            return;
        }
        row.open = None;
        row.is_published = claim.stage == Stage::Answered;
        row.attempt -= u8::from(claim.stage == Stage::Refunded);
        state.require(MATCHED, is_own);
    }

    fn change(&self, state: &mut State, host: usize, change: Change) -> Option<()> {
        state.changes += 1;
        match change {
            Change::Release => {
                if state.owns(host) {
                    state.owner = None;
                }
                state.hosts[host].session?;
                state.hosts[host].end_session();
            }
            Change::Pause => {
                state.failed_epochs.extend(state.hosts[host].epochs());
                state.hosts[host].may_send.clear();
                state.listed[host].clear();
                state.is_lease_expired |= state.owner == Some(host);
            }
            Change::Crash => state.failed_epochs.extend(std::mem::take(&mut state.hosts[host]).epochs()),
            Change::Outage => {
                state.is_lease_expired = true;
                state.hosts.iter_mut().for_each(|host| host.may_send.clear());
                if !self.has(Rule::OutageIsNoDeath) {
                    state.listed = Default::default();
                }
            }
            // The commit applies, but the host keeps its claim and will repeat it. By then, another attempt may have
            // the same number.
            Change::UnconfirmedRefund => {
                let claim = state.hosts[host].claims.iter_mut().find(|claim| claim.stage == Stage::Sent)?;
                claim.stage = Stage::Refunded;
                let claim = *claim;
                self.record(state, claim);
            }
        }
        Some(())
    }

    fn is_stuck(&self, state: &State) -> bool {
        let mut steps = (0..HOSTS).flat_map(|host| state.steps(host));
        state.messages.iter().any(|message| !message.is_published)
            && steps.all(|step| self.next_state(state, step).is_none_or(|next| next == *state))
    }
}

impl Model for Protocol {
    type State = State;
    type Action = (usize, Action);

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Self::Action>) {
        // The hosts are alike, so it does not matter which one begins.
        let hosts = if state.epoch == 0 { 1 } else { HOSTS };
        for host in 0..hosts {
            actions.extend(state.steps(host));
            if state.epoch > 0 && state.changes < self.changes_max {
                actions.extend(Change::VARIANTS.iter().map(|change| (host, Action::Change(*change))));
            }
        }
    }

    fn next_state(&self, state: &State, (host, action): Self::Action) -> Option<State> {
        let mut state = state.clone();
        match action {
            Action::Acquire => self.acquire(&mut state, host)?,
            Action::Heartbeat => self.heartbeat(&mut state, host),
            Action::Admit => self.admit(&mut state, host)?,
            Action::Recover => self.recover(&mut state, host)?,
            Action::Advance(claim) => self.advance(&mut state, host, claim),
            Action::Change(change) => self.change(&mut state, host, change)?,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(ORDERED, |_, state| state.violation != Some(ORDERED)),
            Property::<Self>::always(OWNED, |_, state| state.violation != Some(OWNED)),
            Property::<Self>::always(SPARED, |_, state| state.violation != Some(SPARED)),
            Property::<Self>::always(NOT_LATE, |_, state| state.violation != Some(NOT_LATE)),
            Property::<Self>::always(MATCHED, |_, state| state.violation != Some(MATCHED)),
            Property::<Self>::always(LIVE, |model, state| !model.is_stuck(state)),
        ]
    }
}

fn check(changes_max: u8) {
    let checker = Protocol { changes_max, removed: None }.checker().spawn_bfs().join();
    println!("{changes_max} changes: {} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn handover_holds_in_every_interleaving() {
    check(2);
}

#[test]
fn removing_any_rule_yields_a_counterexample() {
    for &rule in Rule::VARIANTS {
        let violated = match rule {
            Rule::AdmissionIsFenced => OWNED,
            Rule::OwnerCountsInheritedAttempts => ORDERED,
            Rule::HeartbeatPrecedesAdmission
            | Rule::HeartbeatListsEpochsWithClaims
            | Rule::LaterEpochsAreLeftAlone
            | Rule::OutageIsNoDeath => SPARED,
            Rule::HeartbeatDropsOtherEpochs => LIVE,
            Rule::LapseIsFinalWithoutTheShard => NOT_LATE,
            Rule::OutcomeNamesItsEpoch => MATCHED,
        };
        let checker = Protocol { changes_max: 2, removed: Some(rule) }.checker();
        let checker = checker.finish_when(HasDiscoveries::AnyOf([violated].into())).spawn_bfs().join();
        let path = checker.discovery(violated).unwrap_or_else(|| panic!("{rule:?} is not needed"));
        println!("without {rule:?}: {:?}", path.into_actions());
    }
}

mod extended {
    #[test]
    fn handover_holds_through_three_changes() {
        super::check(3);
    }
}
