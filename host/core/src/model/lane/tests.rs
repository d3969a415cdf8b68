//! Exhaustive model check of lane transactions.
//!
//! Two hosts enqueue, claim, finish, skip and reclaim items in two lanes. Transactions advance one lock or read at a
//! time, as in the store, and use the production decision functions.
//!
//! To validate the checker, each safeguard is disabled in turn and must produce a violation.

use std::collections::HashSet;

use super::*;
use crate::model::work_item::WorkState;

const HOSTS: usize = 2;
const LANES: usize = 2;

/// Maximum claims per item. The last one always succeeds.
const CLAIMS_MAX: u8 = 2;

/// Parameters of one exploration.
#[derive(Clone, Copy)]
struct Scenario<'a> {
    /// Lane membership of each item.
    items: &'a [[bool; LANES]],
    /// Possible execution outcomes besides success.
    failures: &'a [Outcome],
    bug: Option<Bug>,
}

/// A deliberately injected bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    /// Enqueue uses lane state that it read without a lock.
    LanesReadUnlocked,
    /// Blocker counts are decremented from an unlocked read.
    SuccessorsNotLocked,
    /// Finish locks lanes in reverse order.
    LockOrderReversed,
    /// Finish does not check the epoch.
    EpochNotCompared,
}

/// Outcome of an execution.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Outcome {
    Done,
    Released,
    Retry { leaves: bool },
    Dead { leaves: bool },
}

const FAILURES: [Outcome; 5] = [
    Outcome::Released,
    Outcome::Retry { leaves: false },
    Outcome::Retry { leaves: true },
    Outcome::Dead { leaves: false },
    Outcome::Dead { leaves: true },
];

impl Outcome {
    fn state(self) -> WorkState {
        match self {
            Outcome::Done => WorkState::Done,
            Outcome::Released => WorkState::Ready,
            Outcome::Retry { .. } => WorkState::Delayed,
            Outcome::Dead { .. } => WorkState::Dead,
        }
    }

    fn leaves(self) -> bool {
        match self {
            Outcome::Done | Outcome::Released => false,
            Outcome::Retry { leaves } | Outcome::Dead { leaves } => leaves,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct LaneRow {
    lane: Lane,
    holder: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ItemRow {
    state: WorkState,
    blockers: Blockers,
    lanes: [bool; LANES],
    position: i64,
    epoch: u8,
    holder: Option<usize>,
}

/// The operation that a transaction performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Operation {
    Enqueue(usize),
    Finish { item: usize, epoch: u8, outcome: Outcome },
    Skip(usize),
}

/// A row lock that a transaction needs before it commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Lock {
    Item(usize),
    Lane(usize),
    /// The first blocked item of a lane.
    Successor(usize),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Transaction {
    operation: Operation,
    /// Stack of locks still to acquire.
    pending_locks: Vec<Lock>,
    /// Lane state at the start of the transaction.
    before: [Lane; LANES],
    successors: Vec<(usize, Successor)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
struct Host {
    /// The claimed item and its epoch. The claim may be stale.
    claim: Option<(usize, u8)>,
    transaction: Option<Transaction>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Model {
    lanes: [LaneRow; LANES],
    items: Vec<Option<ItemRow>>,
    hosts: [Host; HOSTS],
    /// Whether a finish was applied under a stale claim.
    stale_finish_applied: bool,
}

/// An atomic transition of the model.
#[derive(Debug, Clone, Copy)]
enum Step {
    Claim(usize, usize),
    Begin(usize, Operation),
    Continue(usize),
    BecomeDue(usize),
}

impl Model {
    fn empty(scenario: Scenario<'_>) -> Self {
        Self {
            lanes: Default::default(),
            items: vec![None; scenario.items.len()],
            hosts: Default::default(),
            stale_finish_applied: false,
        }
    }

    /// Returns all enabled steps.
    fn steps(&self, scenario: Scenario<'_>) -> Vec<Step> {
        let mut steps = Vec::new();
        for host in 0..HOSTS {
            match &self.hosts[host].transaction {
                Some(transaction) => {
                    steps.extend(self.can_continue(host, transaction, scenario).then_some(Step::Continue(host)))
                }
                None => steps.extend(self.idle_steps(host, scenario)),
            }
        }
        let delayed =
            |item: &usize| self.items[*item].is_some_and(|row| row.state == WorkState::Delayed && row.holder.is_none());
        steps.extend((0..self.items.len()).filter(delayed).map(Step::BecomeDue));
        steps
    }

    fn idle_steps(&self, host: usize, scenario: Scenario<'_>) -> Vec<Step> {
        let mut steps = Vec::new();
        let is_enqueuing = |item: usize| {
            let operations =
                self.hosts.iter().flat_map(|other| &other.transaction).map(|transaction| transaction.operation);
            operations.into_iter().any(|operation| operation == Operation::Enqueue(item))
        };
        let next = (0..self.items.len()).find(|item| self.items[*item].is_none() && !is_enqueuing(*item));
        steps.extend(next.map(|item| Step::Begin(host, Operation::Enqueue(item))));
        if let Some((item, epoch)) = self.hosts[host].claim {
            let failures = if epoch < CLAIMS_MAX { scenario.failures } else { &[] };
            for outcome in [Outcome::Done].iter().chain(failures) {
                steps.push(Step::Begin(host, Operation::Finish { item, epoch, outcome: *outcome }));
            }
        }
        for (item, row) in self.items.iter().enumerate() {
            let Some(row) = row else { continue };
            // A lease can expire at any time, so a processing item can always be reclaimed.
            let claimable = matches!(row.state, WorkState::Ready | WorkState::Processing) && row.epoch < CLAIMS_MAX;
            if claimable && row.holder.is_none() && self.hosts[host].claim.is_none() {
                steps.push(Step::Claim(host, item));
            }
            if row.state == WorkState::Dead && row.lanes.contains(&true) {
                steps.push(Step::Begin(host, Operation::Skip(item)));
            }
        }
        steps
    }

    fn can_continue(&self, host: usize, transaction: &Transaction, scenario: Scenario<'_>) -> bool {
        let free = |holder: Option<usize>| holder.is_none_or(|holder| holder == host);
        match transaction.pending_locks.last() {
            None => true,
            Some(Lock::Item(item)) => free(self.items[*item].and_then(|row| row.holder)),
            Some(Lock::Lane(lane)) => free(self.lanes[*lane].holder),
            Some(Lock::Successor(lane)) => {
                scenario.bug == Some(Bug::SuccessorsNotLocked)
                    || self.first_waiting(*lane).is_none_or(|item| free(self.items[item].and_then(|row| row.holder)))
            }
        }
    }

    fn first_waiting(&self, lane: usize) -> Option<usize> {
        let waiting = self.items.iter().enumerate().filter_map(|(item, row)| Some((item, (*row)?)));
        let waiting = waiting.filter(|(_, row)| row.state == WorkState::Blocked && row.lanes[lane]);
        waiting.min_by_key(|(_, row)| row.position).map(|(item, _)| item)
    }

    fn apply(&self, step: Step, scenario: Scenario<'_>) -> Self {
        let mut model = self.clone();
        match step {
            Step::Claim(host, item) => {
                let row = model.item(item);
                row.state = WorkState::Processing;
                row.epoch += 1;
                model.hosts[host].claim = Some((item, row.epoch));
            }
            Step::BecomeDue(item) => model.item(item).state = WorkState::Ready,
            Step::Begin(host, operation) => {
                let transaction = self.begin(operation, scenario);
                model.hosts[host].transaction = Some(transaction);
            }
            Step::Continue(host) => model.continue_transaction(host, scenario),
        }
        model
    }

    fn item(&mut self, item: usize) -> &mut ItemRow {
        self.items[item].as_mut().expect("item should be enqueued")
    }

    fn begin(&self, operation: Operation, scenario: Scenario<'_>) -> Transaction {
        let before = self.lanes.map(|row| row.lane);
        let pending_locks = match operation {
            Operation::Enqueue(_) if scenario.bug == Some(Bug::LanesReadUnlocked) => Vec::new(),
            Operation::Enqueue(item) => lane_locks(scenario.items[item], None),
            Operation::Finish { item, .. } | Operation::Skip(item) => vec![Lock::Item(item)],
        };
        Transaction { operation, pending_locks, before, successors: Vec::new() }
    }

    fn continue_transaction(&mut self, host: usize, scenario: Scenario<'_>) {
        let mut transaction = self.hosts[host].transaction.take().expect("transaction should be open");
        match transaction.pending_locks.pop() {
            None => return self.commit(host, &transaction, scenario),
            Some(Lock::Lane(lane)) => self.lanes[lane].holder = Some(host),
            Some(Lock::Successor(lane)) => {
                if let Some(item) = self.first_waiting(lane) {
                    let row = self.item(item);
                    if scenario.bug != Some(Bug::SuccessorsNotLocked) {
                        row.holder = Some(host);
                    }
                    let successor = Successor { item: item_id(item), blockers: row.blockers };
                    transaction.successors.push((lane, successor));
                }
            }
            Some(Lock::Item(item)) => {
                let row = *self.item(item);
                let decision = match transaction.operation {
                    Operation::Finish { epoch, outcome, .. } => {
                        let epoch_matches = row.epoch == epoch || scenario.bug == Some(Bug::EpochNotCompared);
                        (row.state == WorkState::Processing && epoch_matches)
                            .then_some(outcome.state().releases_lanes(outcome.leaves()))
                    }
                    Operation::Skip(_) => (row.state == WorkState::Dead && row.lanes.contains(&true)).then_some(true),
                    Operation::Enqueue(_) => None,
                };
                // The predicate no longer matches: the transaction ends without changes.
                let Some(unblocks) = decision else { return self.end(host, transaction.operation) };
                self.item(item).holder = Some(host);
                if unblocks {
                    transaction.pending_locks = lane_locks(row.lanes, Some(scenario.bug));
                }
            }
        }
        self.hosts[host].transaction = Some(transaction);
    }

    fn commit(&mut self, host: usize, transaction: &Transaction, scenario: Scenario<'_>) {
        match transaction.operation {
            Operation::Enqueue(item) => self.enqueue(item, transaction, scenario),
            Operation::Finish { item, epoch, outcome } => {
                self.stale_finish_applied |= self.item(item).epoch != epoch;
                let row = self.item(item);
                row.state = outcome.state();
                let released = if row.state.releases_lanes(outcome.leaves()) { row.lanes } else { [false; LANES] };
                if outcome.leaves() {
                    row.lanes = [false; LANES];
                }
                self.advance(released, transaction);
            }
            Operation::Skip(item) => {
                let released = std::mem::take(&mut self.item(item).lanes);
                self.advance(released, transaction);
            }
        }
        self.end(host, transaction.operation);
    }

    fn enqueue(&mut self, item: usize, transaction: &Transaction, scenario: Scenario<'_>) {
        let membership = scenario.items[item];
        if scenario.bug == Some(Bug::LanesReadUnlocked) {
            for lane in (0..LANES).filter(|lane| membership[*lane]) {
                self.lanes[lane].lane = transaction.before[lane];
            }
        }
        let position = 1 + self.lanes.iter().map(|row| row.lane.last).max().unwrap_or(0);
        let mut blockers = Blockers::NONE;
        for lane in (0..LANES).filter(|lane| membership[*lane]) {
            blockers += self.lanes[lane].lane.append(item_id(item), position);
        }
        let row = ItemRow {
            state: WorkState::with_blockers(blockers),
            blockers,
            lanes: membership,
            position,
            epoch: 0,
            holder: None,
        };
        self.items[item] = Some(row);
    }

    fn advance(&mut self, released: [bool; LANES], transaction: &Transaction) {
        for (item, blockers) in promote(transaction.successors.iter().map(|(_, successor)| *successor)).unwrap() {
            let row = self.item(usize::try_from(item).unwrap());
            row.blockers = blockers;
            row.state = WorkState::with_blockers(blockers);
        }
        for lane in (0..LANES).filter(|lane| released[*lane]) {
            let next = transaction.successors.iter().find(|(successor_lane, _)| *successor_lane == lane);
            self.lanes[lane].lane.head = next.map(|(_, successor)| successor.item);
        }
    }

    fn end(&mut self, host: usize, operation: Operation) {
        if let Operation::Finish { .. } = operation {
            self.hosts[host].claim = None;
        }
        let holders = self.lanes.iter_mut().map(|row| &mut row.holder);
        for holder in holders.chain(self.items.iter_mut().flatten().map(|row| &mut row.holder)) {
            holder.take_if(|holder| *holder == host);
        }
    }

    /// Returns the first violated invariant, if any. `is_final` means that no step is enabled.
    fn violation(&self, is_final: bool) -> Option<String> {
        if self.stale_finish_applied {
            return Some("stale finish was applied".to_owned());
        }
        let rows = || self.items.iter().enumerate().filter_map(|(item, row)| Some((item, (*row)?)));
        for lane in 0..LANES {
            let members = || rows().filter(|(_, row)| row.lanes[lane] && row.state != WorkState::Done);
            let first = members().min_by_key(|(_, row)| row.position).map(|(item, _)| item_id(item));
            if self.lanes[lane].lane.head != first {
                return Some(format!("lane {lane}: first item {first:?} is not the head"));
            }
            let is_runnable =
                |row: &ItemRow| matches!(row.state, WorkState::Ready | WorkState::Processing | WorkState::Delayed);
            if let Some((item, _)) = members().find(|(item, row)| is_runnable(row) && Some(item_id(*item)) != first) {
                return Some(format!("lane {lane}: item {item} is runnable behind {first:?}"));
            }
        }
        for (item, row) in rows() {
            let blocking_lanes =
                (0..LANES).filter(|lane| row.lanes[*lane] && self.lanes[*lane].lane.head != Some(item_id(item)));
            if row.state == WorkState::Blocked && usize::try_from(row.blockers.0) != Ok(blocking_lanes.count()) {
                return Some(format!("item {item} has the wrong count: {:?}", row.blockers));
            }
            if (row.state == WorkState::Blocked) != (row.blockers != Blockers::NONE) {
                return Some(format!("item {item} is {:?} with {:?}", row.state, row.blockers));
            }
            let is_finished =
                row.state == WorkState::Done || (row.state == WorkState::Dead && row.lanes == [false; LANES]);
            if is_final && !is_finished {
                return Some(format!("item {item} is stuck in {:?}", row.state));
            }
        }
        None
    }
}

/// Returns the lock stack for an item's lanes. If the item leaves them, the stack includes the successors.
fn lane_locks(lanes: [bool; LANES], leaves: Option<Option<Bug>>) -> Vec<Lock> {
    let lanes = || (0..LANES).filter(move |lane| lanes[*lane]);
    let mut pending_locks: Vec<Lock> = lanes().map(Lock::Lane).collect();
    if leaves == Some(Some(Bug::LockOrderReversed)) {
        pending_locks.reverse();
    }
    if leaves.is_some() {
        pending_locks.extend(lanes().map(Lock::Successor));
    }
    pending_locks.reverse();
    pending_locks
}

fn item_id(item: usize) -> i64 {
    i64::try_from(item).unwrap()
}

/// Visits every reachable state. Returns the number of states, or a violation with the steps leading to it.
fn explore(scenario: Scenario<'_>) -> Result<usize, String> {
    let initial = Model::empty(scenario);
    let mut seen = HashSet::from([initial.clone()]);
    let mut path = vec![(initial.steps(scenario), initial, None)];
    while let Some((steps, model, _)) = path.last_mut() {
        let Some(step) = steps.pop() else {
            path.pop();
            continue;
        };
        let next = model.apply(step, scenario);
        if !seen.insert(next.clone()) {
            continue;
        }
        let steps = next.steps(scenario);
        let violation = next.violation(steps.is_empty());
        path.push((steps, next, Some(step)));
        if let Some(violation) = violation {
            let history: Vec<_> = path.iter().filter_map(|(_, _, step)| *step).collect();
            return Err(format!("{violation}, after {history:?}"));
        }
    }
    Ok(seen.len())
}

const ROUTE: [bool; LANES] = [true, false];
const SOURCE: [bool; LANES] = [false, true];
const BOTH: [bool; LANES] = [true, true];

/// Two items, with every execution outcome.
#[test]
fn two_items_keep_order_in_all_interleavings() {
    for items in [[BOTH, BOTH], [BOTH, SOURCE], [ROUTE, BOTH], [SOURCE, SOURCE]] {
        let scenario = Scenario { items: &items, failures: &FAILURES, bug: None };
        let states = explore(scenario).unwrap_or_else(|violation| panic!("{items:?}: {violation}"));
        assert!(states > 1_000, "{items:?}: only {states} states");
    }
}

#[test]
fn model_check_detects_injected_bugs() {
    let items = [ROUTE, SOURCE, BOTH];
    for bug in [Bug::LanesReadUnlocked, Bug::SuccessorsNotLocked, Bug::LockOrderReversed, Bug::EpochNotCompared] {
        let items = if bug == Bug::LockOrderReversed { vec![BOTH, BOTH] } else { items.to_vec() };
        let result = explore(Scenario { items: &items, failures: &[], bug: Some(bug) });
        assert!(result.is_err(), "{bug:?} was not detected");
    }
}

mod slow {
    use super::*;

    /// Three items, including one blocked by the heads of two different lanes.
    #[test]
    fn three_items_keep_order_in_all_interleavings() {
        let failures = [Outcome::Dead { leaves: false }];
        for items in [[ROUTE, SOURCE, BOTH], [BOTH, ROUTE, SOURCE], [SOURCE, BOTH, BOTH], [BOTH, BOTH, BOTH]] {
            let scenario = Scenario { items: &items, failures: &failures, bug: None };
            let states = explore(scenario).unwrap_or_else(|violation| panic!("{items:?}: {violation}"));
            assert!(states > 10_000, "{items:?}: only {states} states");
        }
    }
}
