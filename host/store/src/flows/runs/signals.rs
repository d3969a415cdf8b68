//! Gives signals to the steps that wait for them (SIG-1).
//!
//! A *signal* ends one *wait*, a step that has the same *address*: tenant, pack, name and key. Either may come first.
//! `runs` adds the new ones of a transaction to a [`Rendezvous`], which pairs them in order of arrival. On a server,
//! each address hashes to a row of `signal_lock`, its *stripe*, which serializes that.
//!
//! A signal is an Event whose WorkItem is done from the start, so it is deduplicated, counted, retained and erased like any
//! other, and never waits in a lane. `signal_event` queues the signals of each address, and `signal_wait` its waits.
//!
//! An *app* is a provider to which a tenant connects one of its accounts, such as a Slack workspace. The tenant can
//! later connect another. Signals and runs therefore record in `accounts` which accounts they began under, so that they
//! do not meet across such a change.
//!
//! A signal *expires* after [`SIGNAL_LIFETIME`], so that a stray one does not answer a much later run. A run that began
//! before then still receives it, however late it comes to its wait (SIG-2). It can only do so as it begins to wait.
//!
//! Invariants:
//! - After a commit, no address has both an unexpired signal and a live wait. Whoever adds either matches them in the same
//!   transaction, and holds the address's stripe of `signal_lock` while doing so.
//! - A signal is marked as consumed by the transaction that copies it into a journal.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use forebay_core::model::account::{AccountStamp, Accounts};
use forebay_core::model::event::Event;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::retention::SIGNAL_LIFETIME;
use forebay_core::model::step::{StepError, StepErrorKind, StepResponse};
use forebay_core::model::time::Timestamp;
use forebay_sql::{ReadBatch, SqlError, columns, query, row_struct};

use crate::commit::transaction::Transaction;
use crate::commit::transaction::effects::NewSignal;
use crate::flows::resume::{self, LockedRuns, StepKey};
use crate::queue::events;

/// See [`SignalAddress::digest`](forebay_core::model::signal::SignalAddress::digest).
type Address = [u8; 32];

/// Number of waits to read at once behind one whose run has ended.
const DEAD_WAITS_PAGE: u32 = 256;

/// Locks a stripe's row, and creates it on first use. Without the lock, one host could add a signal and another a wait,
/// and each would miss the other's uncommitted row.
const LOCK_STRIPE: &str = "
    INSERT INTO signal_lock (stripe, uses) VALUES {batch}
    ON CONFLICT (stripe) DO UPDATE SET uses = signal_lock.uses + 1";

const INSERT_SIGNAL: &str = "
    INSERT INTO signal_event (event_id, ordinal, name, address, expire_at, is_consumed, sent_by, accounts)
    VALUES {batch}";

const INSERT_WAIT: &str =
    "INSERT INTO signal_wait (work_item_id, number, address, started_at, due_at, bytes_max) VALUES {batch}";

/// All signals have the same lifetime, so the order of `expire_at` is their order of arrival.
pub(crate) const FIRST_SIGNALS: &str = "
    SELECT address, expire_at, ordinal, event_id, accounts FROM signal_event {index:signal_event_queue}
    WHERE address = :address AND is_consumed = 0 AND expire_at > :since
    ORDER BY expire_at, ordinal LIMIT :limit {union_all}";

pub(crate) const FIRST_WAITS: &str = "
    SELECT address, started_at, work_item_id, number, due_at, bytes_max FROM signal_wait {index:signal_wait_queue}
    WHERE address = :address ORDER BY started_at, work_item_id, number LIMIT :limit {union_all}";

const RECEIVERS: &str = "
    SELECT id, accounts, (SELECT current_accounts FROM tenant WHERE tenant.name = work_item.tenant) AS current_accounts
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id";

const EXPIRE: &str = "UPDATE signal_event {index:PRIMARY} SET expire_at = :now FROM {batch} WHERE event_id = :event_id";

const CONSUME: &str = "
    UPDATE signal_event {index:PRIMARY} SET is_consumed = 1, consumed_by = :run
    FROM {batch} WHERE event_id = :event_id AND is_consumed = 0";

/// Records which signal a step has consumed, so that `Rendezvous::withdraw` can give it back.
const LINK: &str = "
    UPDATE step {index:PRIMARY} SET signal_id = :event_id FROM {batch} WHERE (work_item_id = :run AND number = :number)";

pub(crate) const CONSUMED: &str = "
    SELECT step.work_item_id, step.number, step.finished_at, step.message_id, signal_event.event_id, signal_event.address
    FROM {batch} {join} step {index:PRIMARY} ON step.work_item_id = :run AND step.number = :number
    LEFT JOIN signal_event ON signal_event.event_id = step.signal_id";

const RELEASE: &str = "
    UPDATE signal_event {index:PRIMARY} SET is_consumed = 0, consumed_by = NULL FROM {batch} WHERE event_id = :event_id";

/// The body of a released signal is deleted, because an erasure of that signal could no longer find this step. The size
/// of the journal still includes it.
/// `changed_epoch` lets a host that has kept the waiting run in memory find the steps that have changed since.
const WITHDRAW: &str = "
    UPDATE step {index:PRIMARY}
    SET finished_at = :now, error_kind = :error_kind, error = :error, status = NULL, signal_id = NULL,
        response_headers = NULL, response_body = NULL, changed_epoch = {changed_epoch}
    FROM {batch} WHERE (work_item_id = :run AND number = :number)";

/// A step that has just begun to wait.
pub(super) struct NewWait {
    pub(super) step: StepKey,
    pub(super) address: Address,
    /// Its timeout. From then on it is left to its timer.
    pub(super) due_at: Timestamp,
    /// When its run began, or else that run's topmost ancestor.
    pub(super) family_began_at: Timestamp,
    /// The size of the largest signal that the step accepts. A larger one ends it with an error.
    pub(super) bytes_max: u64,
}

row_struct! {
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    struct QueuedSignal {
        expire_at: Timestamp,
        ordinal: i64,
        event_id: EventId,
        accounts: AccountStamp,
    }
}

row_struct! {
    /// A run that waits at an address which has a signal of an app. It has the accounts under which it began, and those
    /// that its tenant has now.
    struct Receiver {
        accounts: AccountStamp,
        current_accounts: Accounts,
    }
}

row_struct! {
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    struct QueuedWait {
        started_at: Timestamp,
        work_item_id: WorkItemId,
        number: u32,
        due_at: Timestamp,
        bytes_max: u64,
    }
}

row_struct! {
    /// A step, and the signal that it has consumed, if any.
    struct WithdrawnStep {
        work_item_id: WorkItemId,
        number: u32,
        finished_at: Option<Timestamp>,
        message_id: MessageId,
        event_id: Option<EventId>,
        address: Option<Address>,
    }
}

/// The first signals and waits of one address.
#[derive(Default)]
struct Queues {
    signals: Vec<QueuedSignal>,
    waits: Vec<QueuedWait>,
    /// Whether these are instead its expired signals, and the new waits that may receive them.
    has_expired: bool,
}

/// What a transaction has added to one address.
#[derive(Default)]
struct Additions {
    /// No address had both signals and waits before, so at most this many pairs can form, and no more entries need to
    /// be read.
    count: u32,
    /// The new waits, until the expired signals have been offered to them.
    waits: Vec<QueuedWait>,
    /// The earliest `family_began_at` of those.
    since: Option<Timestamp>,
}

/// The addresses to which a transaction has added signals or waits.
#[derive(Default)]
pub(super) struct Rendezvous(BTreeMap<Address, Additions>);

impl Rendezvous {
    fn add(&mut self, address: Address) -> &mut Additions {
        let additions = self.0.entry(address).or_default();
        additions.count += 1;
        additions
    }

    pub(super) fn add_waits(&mut self, tx: &mut Transaction<'_>, waits: Vec<NewWait>, now: Timestamp) {
        let mut inserts = Vec::with_capacity(waits.len());
        for NewWait { step: (work_item_id, number), address, due_at, family_began_at, bytes_max } in waits {
            let additions = self.add(address);
            additions.waits.push(QueuedWait { started_at: now, work_item_id, number, due_at, bytes_max });
            additions.since = Some(additions.since.unwrap_or(now).min(family_began_at));
            inserts.push(query!(INSERT_WAIT, work_item_id, number, address, started_at = now, due_at, bytes_max));
        }
        tx.connection.buffer(inserts);
    }

    /// Queues the signals whose Events the transaction has inserted.
    pub(super) fn add_signals(&mut self, tx: &mut Transaction<'_>, now: Timestamp) {
        let signals = std::mem::take(&mut tx.effects.signals);
        let expire_at = now + SIGNAL_LIFETIME;
        let mut inserts = Vec::with_capacity(signals.len());
        for NewSignal { event_id, ordinal, name, address, sent_by, accounts } in signals {
            self.add(address);
            inserts.push(query!(
                INSERT_SIGNAL,
                event_id,
                ordinal,
                name = name.as_str(),
                address,
                expire_at,
                is_consumed = false,
                sent_by,
                accounts = accounts.unless_default()
            ));
        }
        tx.connection.buffer(inserts);
    }

    /// Ends steps of locked runs that will never receive them. The signals that they have consumed become available again,
    /// in their old places. This happens when a wait has lost a race, or its run has ended.
    pub(super) async fn withdraw(
        &mut self,
        tx: &mut Transaction<'_>,
        steps: Vec<StepKey>,
        now: Timestamp,
    ) -> Result<(), SqlError> {
        let rows = tx.connection.query_all(steps.iter().map(|&(run, number)| query!(CONSUMED, run, number))).await?;
        let mut outstanding = Vec::new();
        let mut released = Vec::new();
        for WithdrawnStep { work_item_id, number, finished_at, message_id, event_id, address } in rows {
            if finished_at.is_none() {
                outstanding.push(((work_item_id, number), message_id));
            }
            released.extend(event_id.map(|event_id| query!(RELEASE, event_id)));
            if let Some(address) = address {
                self.add(address);
            }
        }
        let StepError { kind, message } = StepError::withdrawn();
        tx.connection.buffer(released);
        tx.connection.buffer(steps.into_iter().map(|(run, number)| {
            query!(WITHDRAW, run, number, now, error_kind = kind.as_str(), error = message.as_str())
        }));
        resume::stop_waiting(tx, outstanding, now).await
    }

    /// Pairs the first signals of each address with its first waits, and ends those steps.
    pub(super) async fn complete(mut self, tx: &mut Transaction<'_>, now: Timestamp) -> Result<(), SqlError> {
        lock(tx, self.0.keys().copied());
        // No wait times out while its run is held after a rewind, so that a signal that was lost can still be resent
        // (REW-8, REW-10).
        let is_on_hold = tx.tenants.is_on_hold();
        let restored = tx.tenants.restored_work();
        let is_held =
            |wait: &QueuedWait| is_on_hold || restored.is_some_and(|restored| restored.covers(wait.started_at));
        // A further round is needed only after one that has removed entries without pairing them, since usable ones may
        // be queued behind those. They are the *dead* waits, which have timed out or whose step or run has ended, and
        // the *outdated* signals and waits of a replaced account. A round for expired signals is followed by one too.
        while !self.0.is_empty() {
            let queues = self.read_queues(tx, now).await?;
            let keys = queues.values().flat_map(|queues| &queues.waits).map(QueuedWait::step);
            let open = LockedRuns::lock(tx, keys.collect()).await?;
            let receivers = read_receivers(tx, &queues).await?;
            let mut pairs = Vec::new();
            let mut outdated = Vec::new();
            let mut dead = Vec::new();
            let mut unfinished = BTreeMap::new();
            for (address, Queues { mut signals, waits, has_expired }) in queues {
                let is_live = |wait: &QueuedWait| open.is_awaited(wait.step()) && (now <= wait.due_at || is_held(wait));
                let (mut live, ended): (Vec<_>, Vec<_>) = waits.into_iter().partition(is_live);
                let queued = signals.len() + live.len();
                outdated.extend(remove_outdated(tx, &mut signals, &mut live, &receivers, now));
                let has_outdated = signals.len() + live.len() < queued;
                let Additions { count, since, .. } = self.0[&address];
                let mut next = Additions { count: count.max(DEAD_WAITS_PAGE), ..Additions::default() };
                if has_expired && has_outdated && count < DEAD_WAITS_PAGE {
                    // Outdated signals stay among the expired ones, so only a larger page gets past them.
                    next.waits.extend(live.iter().skip(signals.len()));
                    next.since = since;
                }
                if has_expired || has_outdated || (!ended.is_empty() && live.len() < signals.len()) {
                    unfinished.insert(address, next);
                }
                dead.extend(ended.iter().map(QueuedWait::step));
                pairs.extend(signals.into_iter().zip(live));
            }
            resume::delete_waits(tx, dead);
            let mut outcomes = consume(tx, pairs).await?;
            outcomes.extend(outdated.into_iter().map(|step| (step, Err(StepError::account_changed()))));
            open.finish(tx, outcomes, now).await?;
            self.0 = unfinished;
        }
        Ok(())
    }

    /// Returns the first signals and waits of those addresses that have both.
    async fn read_queues(
        &self,
        tx: &mut Transaction<'_>,
        now: Timestamp,
    ) -> Result<BTreeMap<Address, Queues>, SqlError> {
        let mut reads = ReadBatch::default();
        let signals = reads.add(self.0.iter().map(|(&address, added)| {
            query!(FIRST_SIGNALS, address, since = added.since.unwrap_or(now), limit = added.count)
        }));
        let waits = reads.add(self.0.iter().map(|(&address, added)| query!(FIRST_WAITS, address, limit = added.count)));
        let results = reads.fetch(&mut tx.connection).await?;
        let mut queues: BTreeMap<Address, Queues> = BTreeMap::new();
        for (address, signal) in results.read_with(signals, columns!(address, signal))? {
            queues.entry(address).or_default().signals.push(signal);
        }
        for (address, wait) in results.read_with(waits, columns!(address, wait))? {
            queues.entry(address).or_default().waits.push(wait);
        }
        queues.retain(|address, Queues { signals, waits, has_expired }| {
            signals.sort_unstable();
            *has_expired = signals.first().is_some_and(|first| first.expire_at <= now);
            if *has_expired {
                signals.retain(|signal| signal.expire_at <= now);
                waits.clone_from(&self.0[address].waits);
            }
            waits.sort_unstable();
            *has_expired || (!signals.is_empty() && !waits.is_empty())
        });
        Ok(queues)
    }
}

impl QueuedWait {
    fn step(&self) -> StepKey {
        (self.work_item_id, self.number)
    }
}

/// Locks the stripes of `addresses` with the transaction's next request. SQLite's only writer needs no lock.
pub(crate) fn lock(tx: &mut Transaction<'_>, addresses: impl Iterator<Item = Address>) {
    if tx.connection.engine().is_server() {
        let stripes = BTreeSet::from_iter(addresses.map(|[high, low, ..]| u16::from_be_bytes([high, low])));
        tx.connection.buffer(stripes.into_iter().map(|stripe| query!(LOCK_STRIPE, stripe, uses = 1_u32)));
    }
}

/// Reads the runs that wait at the addresses which have a signal of an app. Without any, this executes no statement.
async fn read_receivers(
    tx: &mut Transaction<'_>,
    queues: &BTreeMap<Address, Queues>,
) -> Result<HashMap<WorkItemId, Receiver>, SqlError> {
    let mut runs = BTreeSet::new();
    for Queues { signals, waits, .. } in queues.values() {
        if signals.iter().any(|signal| signal.accounts.app.is_some()) {
            runs.extend(waits.iter().map(|wait| wait.work_item_id));
        }
    }
    let rows = tx.connection.query(runs.into_iter().map(|id| query!(RECEIVERS, id))).await?;
    Ok(HashMap::from_iter(rows.all(columns!(id, receiver))?))
}

/// Keeps the signals and waits of one address from meeting across a change of account, since two accounts can use the
/// same keys (APP-27). Expires the signals of a replaced account. Removes and returns the waits of runs that began
/// under a replaced account and would otherwise take a signal of the new one, so that the caller can fail them.
fn remove_outdated(
    tx: &mut Transaction<'_>,
    signals: &mut Vec<QueuedSignal>,
    waits: &mut Vec<QueuedWait>,
    receivers: &HashMap<WorkItemId, Receiver>,
    now: Timestamp,
) -> Vec<StepKey> {
    // All of them have the same tenant.
    let Some(any) = waits.iter().find_map(|wait| receivers.get(&wait.work_item_id)) else { return Vec::new() };
    let current = &any.current_accounts;
    // What a disconnect flow has sent is still delivered after the same account has connected again. It may be what
    // ends a run of the earlier connection.
    let expired = Vec::from_iter(signals.extract_if(.., |signal| {
        signal.accounts.app.as_ref().is_some_and(|app| current.has_replaced(&signal.accounts, app))
    }));
    tx.connection.buffer(expired.into_iter().map(|signal| query!(EXPIRE, event_id = signal.event_id, now)));
    let apps = BTreeSet::from_iter(signals.iter().filter_map(|signal| signal.accounts.app.as_ref()));
    let is_outdated = |run: &Receiver| apps.iter().any(|app| current.has_replaced(&run.accounts, app));
    let outdated = waits.extract_if(.., |wait| receivers.get(&wait.work_item_id).is_some_and(is_outdated));
    outdated.map(|wait| wait.step()).collect()
}

/// Marks the signals as consumed, and returns the outcomes of their waits.
async fn consume(
    tx: &mut Transaction<'_>,
    pairs: Vec<(QueuedSignal, QueuedWait)>,
) -> Result<Vec<(StepKey, StepOutcome)>, SqlError> {
    let Some(bytes_max) = pairs.iter().map(|(_, wait)| wait.bytes_max).max() else { return Ok(Vec::new()) };
    let ids = Vec::from_iter(pairs.iter().map(|(signal, _)| signal.event_id));
    let events = events::load(&mut tx.connection, &ids, u32::try_from(bytes_max).unwrap_or(u32::MAX)).await?;
    let mut events: HashMap<EventId, Event> = events.into_iter().map(|event| (event.id, event)).collect();
    let mut consumed = Vec::new();
    let mut links = Vec::new();
    let mut outcomes = Vec::new();
    for (QueuedSignal { event_id, .. }, wait) in pairs {
        let (run, number) = wait.step();
        consumed.push(query!(CONSUME, event_id, run));
        links.push(query!(LINK, event_id, run, number));
        outcomes.push((wait.step(), outcome(events.remove(&event_id), &wait)));
    }
    tx.connection.buffer_exact(consumed);
    tx.connection.buffer(links);
    Ok(outcomes)
}

/// `event` is `None` if its body was too large to be read.
fn outcome(event: Option<Event>, wait: &QueuedWait) -> StepOutcome {
    let Some(event) = event.filter(|event| event.body.len() as u64 <= wait.bytes_max) else {
        let message = format!("the signal exceeds `limits.response_kib` ({} bytes)", wait.bytes_max);
        return Err(StepError { kind: StepErrorKind::TooLarge, message });
    };
    let mut headers = event.headers;
    if !event.content_type.is_empty() && headers.iter().all(|header| header.name != "content-type") {
        headers.push(Header { name: "content-type".to_owned(), value: event.content_type.into() });
    }
    Ok(StepResponse { headers, ..StepResponse::ok(event.body) })
}
