//! Exhaustive model of two hosts and a legacy worker on three Events of one source.
//!
//! An action is one transaction. Hosts decide with the functions that the store calls. Any process may pause for
//! longer than its lease, crash or fail an execution. The protocol must hold with all fences, and break without any
//! one.
//!
//! A host *transfers* an Event to its own side by marking it as `skipped`, which legacy workers take for finished. A
//! *fence* here is any one safeguard of the protocol. The WorkItems form one *lane*, a queue of which only the first
//! can be claimed.
//!
//! If only a source's latest event matters, the earlier waiting ones are *superseded*, or ended without running. With
//! `LatestBySource`, that happens when a host finishes an item, and it claims the latest at once (the *handoff*). With
//! `SourceProjection`, it happens when a later item is added.

use stateright::{Checker, HasDiscoveries, Model, Property};
use strum::VariantArray;

use super::*;
use crate::model::lane::count_superseded;
use crate::model::pack::Coalescing;

const EVENTS: usize = 3;
const FAULTS_MAX: u8 = 2;
const LEASE: Duration = Duration::from_millis(1);
const NOW: Timestamp = Timestamp::from_millis(10);
/// Time stands still in the model. A legacy lease is expired by setting its `claimed_at` to this.
const LONG_AGO: Timestamp = Timestamp::from_millis(0);

const ONCE: &str = "no Event is finalized twice";
const EXCLUSIVE: &str = "the two sides never hold valid leases on one Event";
const LIVE: &str = "no Event is stuck";
const ORDERED: &str = "a guarded worker overtakes no WorkItem";
const ONE_CHILD: &str = "a replay has one child";
const COUNTED: &str = "statistics count an Event as finished once it is finalized";

#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
enum Fence {
    /// The transfer of a waiting Event sets its status, and not only its owner.
    SkippedOnTransfer,
    /// So does the transfer of an Event whose legacy lease has expired.
    SkippedOnTakeover,
    /// A host decides and acts under one lock on the Event.
    EventLock,
    /// A host waits while a worker has a valid lease.
    FreshLease,
    /// A host takes an Event whose legacy lease has expired.
    StaleTakeover,
    /// A retry is refused unless the Event still has both the owner and the status of a transfer.
    RetryPair,
    /// A host does not take an Event that a worker has finished.
    FinishedEvent,
    /// It ends the WorkItem of such an Event instead, so that the lane advances.
    Convergence,
    /// Superseding an item transfers its Event.
    TransferOnSupersede,
    /// So does the claim in a handoff.
    TransferOnHandoff,
    /// A host's result is discarded if the item has been claimed again.
    WorkItemEpoch,
    /// A worker's claim checks again that the Event it has selected is claimable.
    LegacyClaimPredicate,
    /// A worker's result is written only if the Event is still `processing`.
    LegacyFinalizePredicate,
    /// A guarded worker takes no Event that has a WorkItem.
    DirectGuard,
    /// Under `SourceProjection`, it takes no Event of a source that has had any WorkItem.
    ProjectionGuard,
    /// A host does not replay an Event that the legacy side has replayed.
    EventReplayMarker,
    /// A host does not replay a WorkItem twice.
    WorkItemReplayMarker,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WorkerKind {
    /// Reads only `status`.
    PlainSql,
    /// Also checks for WorkItems when it claims, so that it keeps the order of the lane.
    Guarded,
}

#[derive(Debug, Clone, Copy)]
struct Protocol {
    coalescing: Coalescing,
    worker: WorkerKind,
    removed: Option<Fence>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Item {
    #[default]
    Missing,
    Queued,
    Leased,
    Expired,
    Finished,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Row {
    event: LegacyExecution,
    item: Item,
    /// The number of the WorkItem's claims.
    epoch: u32,
    /// How often either side has recorded a final result for the Event.
    finalized: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Worker {
    #[default]
    Idle,
    /// Has read the Event, but not claimed it yet.
    Selected(usize),
    Running(usize),
    /// Still running, although its lease has expired.
    Late(usize),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
struct State {
    rows: [Row; EVENTS],
    /// The row and epoch that each host is running.
    hosts: [Option<(usize, u32)>; 2],
    worker: Worker,
    /// A verdict that a host reached without locking the Event.
    unlocked: Option<(usize, Verdict)>,
    faults: u8,
    /// Replay children of the first Event, by legacy workers and by hosts. Nonzero means that the marker is set.
    replays: (u8, u8),
    /// Whether an operator has reset a transferred Event. Hosts then refuse it, so it may be stuck.
    overwritten: bool,
    /// Whether a guarded worker has claimed an Event ahead of an earlier, unfinished WorkItem.
    overtaken: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    /// Creates the WorkItem of the oldest Event that has none.
    Backfill,
    Claim,
    Finish(usize),
    LegacySelect(usize),
    LegacyClaim,
    LegacyFinish(LegacyStatus),
    Replay,
    LegacyReplay,
    Fault(Fault),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    PauseHost,
    CrashHost(usize),
    FailFlow(usize),
    PauseWorker,
    CrashWorker,
    FailWorker,
    /// An operator resets a transferred Event to `pending` between two attempts.
    OverwriteFence,
}

impl State {
    /// Returns the rows with an unfinished WorkItem, head first.
    fn lane(&self) -> impl Iterator<Item = usize> {
        (0..EVENTS).filter(|&row| !matches!(self.rows[row].item, Item::Missing | Item::Finished))
    }

    fn running(&self) -> Option<usize> {
        match self.worker {
            Worker::Running(row) | Worker::Late(row) => Some(row),
            Worker::Idle | Worker::Selected(_) => None,
        }
    }

    fn lease(&mut self, host: usize, row: usize) {
        self.rows[row].item = Item::Leased;
        self.rows[row].epoch += 1;
        self.hosts[host] = Some((row, self.rows[row].epoch));
    }
}

impl Row {
    fn is_claimable_by_legacy(&self) -> bool {
        matches!(self.event.status, LegacyStatus::Pending | LegacyStatus::Failed)
            || (self.event.status == LegacyStatus::Processing && self.event.claimed_at == Some(LONG_AGO))
    }

    fn finalize(&mut self) {
        self.item = Item::Finished;
        self.finalized += 1;
    }
}

impl Protocol {
    fn has(&self, fence: Fence) -> bool {
        self.removed != Some(fence)
    }

    /// Returns the real decision, or the wrong one that a host would reach without the removed fence.
    fn verdict(&self, row: &Row) -> Verdict {
        let is_leased = row.event.status == LegacyStatus::Processing;
        match (row.event.arbitrate(row.epoch, NOW, LEASE), self.removed) {
            (Verdict::Wait, Some(Fence::FreshLease)) | (Verdict::Converge(_), Some(Fence::FinishedEvent)) => {
                Verdict::Transfer
            }
            (Verdict::Transfer, Some(Fence::StaleTakeover)) if is_leased => Verdict::Wait,
            (Verdict::Converge(_), Some(Fence::Convergence)) => Verdict::Wait,
            (Verdict::Refuse, Some(Fence::RetryPair)) => Verdict::Owned,
            (verdict, _) => verdict,
        }
    }

    fn transfer(&self, row: &mut Row) {
        let is_takeover = row.event.status == LegacyStatus::Processing;
        row.event.owner = ExecutionOwner::WorkItem;
        if self.has(if is_takeover { Fence::SkippedOnTakeover } else { Fence::SkippedOnTransfer }) {
            row.event = LegacyExecution::FENCED;
        }
    }

    fn supersede(&self, row: &mut Row) {
        if self.has(Fence::TransferOnSupersede) {
            self.transfer(row);
        }
        row.finalize();
    }

    fn backfill(&self, state: &mut State) -> Option<()> {
        let new = state.rows.iter().position(|row| row.item == Item::Missing)?;
        if state.rows[new].event.status.work_state().is_terminal() {
            state.rows[new].item = Item::Finished;
            return Some(());
        }
        if self.coalescing == Coalescing::SourceProjection {
            for queued in state.lane().skip(1).collect::<Vec<_>>() {
                if self.verdict(&state.rows[queued]).grants_ownership() {
                    self.supersede(&mut state.rows[queued]);
                }
            }
        }
        state.rows[new].item = Item::Queued;
        Some(())
    }

    fn claim(&self, state: &mut State) -> Option<()> {
        let host = state.hosts.iter().position(Option::is_none)?;
        let head = state.lane().next().filter(|&head| state.rows[head].item != Item::Leased)?;
        let mut verdict = self.verdict(&state.rows[head]);
        // Without the lock, deciding and acting are two actions, between which the worker can claim the Event.
        if !self.has(Fence::EventLock) {
            let Some((_, earlier)) = state.unlocked.take().filter(|(row, _)| *row == head) else {
                state.unlocked = Some((head, verdict));
                return Some(());
            };
            verdict = earlier;
        }
        match verdict {
            Verdict::Transfer => self.transfer(&mut state.rows[head]),
            Verdict::Owned => {}
            Verdict::Converge(_) => state.rows[head].item = Item::Finished,
            Verdict::Wait | Verdict::Refuse => return None,
        }
        if verdict.grants_ownership() {
            state.lease(host, head);
        }
        Some(())
    }

    fn finish(&self, state: &mut State, host: usize) -> Option<()> {
        let (row, epoch) = state.hosts[host].take()?;
        if state.rows[row].epoch != epoch && self.has(Fence::WorkItemEpoch) {
            return Some(());
        }
        state.rows[row].finalize();
        let is_available = |row: &usize| self.verdict(&state.rows[*row]).grants_ownership();
        let waiting: Vec<usize> = state.lane().collect();
        let count = count_superseded(waiting.iter().map(is_available));
        if self.coalescing == Coalescing::LatestBySource && waiting.get(count).is_some_and(is_available) {
            waiting[..count].iter().for_each(|&row| self.supersede(&mut state.rows[row]));
            if self.has(Fence::TransferOnHandoff) {
                self.transfer(&mut state.rows[waiting[count]]);
            }
            state.lease(host, waiting[count]);
        }
        Some(())
    }

    fn passes_guard(&self, state: &State, row: usize) -> bool {
        let is_projected = self.coalescing == Coalescing::SourceProjection && state.rows[0].item != Item::Missing;
        let is_fenced = (state.rows[row].item != Item::Missing && self.has(Fence::DirectGuard))
            || (is_projected && self.has(Fence::ProjectionGuard));
        self.worker == WorkerKind::PlainSql || !is_fenced
    }

    fn legacy_claim(&self, state: &mut State) -> Option<()> {
        let Worker::Selected(row) = std::mem::take(&mut state.worker) else { return None };
        let matches = state.rows[row].is_claimable_by_legacy() || !self.has(Fence::LegacyClaimPredicate);
        if matches && self.passes_guard(state, row) {
            let shares_lane = state.rows[row].item != Item::Missing || self.coalescing == Coalescing::SourceProjection;
            let overtakes = shares_lane && state.lane().any(|other| other < row);
            state.overtaken |= overtakes && self.worker == WorkerKind::Guarded;
            (state.rows[row].event.status, state.rows[row].event.claimed_at) = (LegacyStatus::Processing, Some(NOW));
            state.worker = Worker::Running(row);
        }
        Some(())
    }

    fn legacy_finish(&self, state: &mut State, status: LegacyStatus) -> Option<()> {
        let row = &mut state.rows[state.running()?];
        if row.event.status == LegacyStatus::Processing || !self.has(Fence::LegacyFinalizePredicate) {
            (row.event.status, row.event.claimed_at) = (status, None);
            row.finalized += u8::from(status.work_state().is_terminal());
        }
        state.worker = Worker::Idle;
        Some(())
    }

    fn inject(&self, state: &mut State, fault: Fault) -> Option<()> {
        state.faults += 1;
        match fault {
            Fault::PauseHost => state.rows.iter_mut().find(|row| row.item == Item::Leased)?.item = Item::Expired,
            Fault::CrashHost(host) | Fault::FailFlow(host) => {
                let (row, _) = state.hosts[host].take().filter(|&(row, epoch)| state.rows[row].epoch == epoch)?;
                state.rows[row].item = if fault == Fault::CrashHost(host) { Item::Expired } else { Item::Queued };
            }
            Fault::PauseWorker | Fault::CrashWorker => {
                let Worker::Running(row) = state.worker else { return None };
                state.rows[row].event.claimed_at = Some(LONG_AGO);
                state.worker = if fault == Fault::PauseWorker { Worker::Late(row) } else { Worker::Idle };
            }
            Fault::FailWorker => self.legacy_finish(state, LegacyStatus::Failed)?,
            Fault::OverwriteFence => {
                let row = state.rows.iter_mut().find(|row| row.item == Item::Queued && row.epoch > 0)?;
                (row.event, state.overwritten) = (LegacyExecution::default(), true);
            }
        }
        Some(())
    }

    /// Returns `true` if work remains and no host can do it, although no legacy worker is running an Event.
    fn is_stuck(&self, state: &State) -> bool {
        let is_complete = state.rows.iter().all(|row| row.item == Item::Finished && row.finalized > 0);
        let mut steps = [Action::Backfill, Action::Claim, Action::Finish(0), Action::Finish(1)].into_iter();
        !is_complete
            && !matches!(state.worker, Worker::Running(_))
            && steps.all(|action| self.next_state(state, action).is_none())
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::Backfill, Action::Claim, Action::Finish(0), Action::Finish(1), Action::LegacyClaim]);
        actions.extend([LegacyStatus::Processed, LegacyStatus::Dead].map(Action::LegacyFinish));
        if state.worker == Worker::Idle {
            let visible = |row: &usize| state.rows[*row].is_claimable_by_legacy() && self.passes_guard(state, *row);
            actions.extend((0..EVENTS).filter(visible).map(Action::LegacySelect));
        }
        let first = state.rows[0];
        let (legacy_replays, replays) = state.replays;
        // Legacy replays are committed before the Event has a WorkItem.
        if first.item == Item::Missing && first.finalized > 0 && legacy_replays == 0 {
            actions.push(Action::LegacyReplay);
        }
        if first.item == Item::Finished
            && (legacy_replays == 0 || !self.has(Fence::EventReplayMarker))
            && (replays == 0 || !self.has(Fence::WorkItemReplayMarker))
        {
            actions.push(Action::Replay);
        }
        if state.faults < FAULTS_MAX {
            let hosts =
                [Fault::PauseHost, Fault::CrashHost(0), Fault::CrashHost(1), Fault::FailFlow(0), Fault::FailFlow(1)];
            let worker = [Fault::PauseWorker, Fault::CrashWorker, Fault::FailWorker, Fault::OverwriteFence];
            actions.extend(hosts.into_iter().chain(worker).map(Action::Fault));
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut state = state.clone();
        match action {
            Action::Backfill => self.backfill(&mut state)?,
            Action::Claim => self.claim(&mut state)?,
            Action::Finish(host) => self.finish(&mut state, host)?,
            Action::LegacySelect(row) => state.worker = Worker::Selected(row),
            Action::LegacyClaim => self.legacy_claim(&mut state)?,
            Action::LegacyFinish(status) => self.legacy_finish(&mut state, status)?,
            Action::LegacyReplay => state.replays.0 += 1,
            Action::Replay => state.replays.1 += 1,
            Action::Fault(fault) => self.inject(&mut state, fault)?,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(ONCE, |_, state| state.rows.iter().all(|row| row.finalized <= 1)),
            Property::<Self>::always(
                EXCLUSIVE,
                |_, state| !matches!(state.worker, Worker::Running(row) if state.rows[row].item == Item::Leased),
            ),
            Property::<Self>::always(LIVE, |model, state| state.overwritten || !model.is_stuck(state)),
            Property::<Self>::always(ORDERED, |_, state| !state.overtaken),
            Property::<Self>::always(ONE_CHILD, |_, state| state.replays.0 + state.replays.1 <= 1),
            Property::<Self>::always(COUNTED, |model, state| {
                let active = state.lane().next().filter(|_| model.coalescing == Coalescing::SourceProjection);
                state.rows.iter().enumerate().all(|(index, row)| {
                    let counted = row.event.counted_state(active == Some(index));
                    counted.map_or(row.item == Item::Finished, WorkState::is_terminal) == (row.finalized > 0)
                })
            }),
        ]
    }
}

#[test]
fn removing_any_fence_yields_a_counterexample() {
    for &fence in Fence::VARIANTS {
        let (coalescing, worker) = match fence {
            Fence::DirectGuard => (Coalescing::None, WorkerKind::Guarded),
            Fence::ProjectionGuard => (Coalescing::SourceProjection, WorkerKind::Guarded),
            _ => (Coalescing::LatestBySource, WorkerKind::PlainSql),
        };
        let violated = match fence {
            Fence::FreshLease => EXCLUSIVE,
            Fence::StaleTakeover | Fence::Convergence => LIVE,
            Fence::DirectGuard | Fence::ProjectionGuard => ORDERED,
            Fence::EventReplayMarker | Fence::WorkItemReplayMarker => ONE_CHILD,
            _ => ONCE,
        };
        let checker = Protocol { coalescing, worker, removed: Some(fence) }.checker();
        let checker = checker.finish_when(HasDiscoveries::AnyOf([violated].into())).spawn_bfs().join();
        let path = checker.discovery(violated).unwrap_or_else(|| panic!("{fence:?} is not needed"));
        println!("without {fence:?}: {:?}", path.into_actions());
    }
}

mod slow {
    use super::*;

    #[test]
    fn protocol_holds_in_every_interleaving() {
        for coalescing in [Coalescing::None, Coalescing::LatestBySource, Coalescing::SourceProjection] {
            for worker in [WorkerKind::PlainSql, WorkerKind::Guarded] {
                let checker = Protocol { coalescing, worker, removed: None }.checker().spawn_bfs().join();
                println!("{coalescing:?}, {worker:?}: {} states", checker.unique_state_count());
                checker.assert_properties();
            }
        }
    }
}
