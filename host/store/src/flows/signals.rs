//! Gives signals to the steps that wait for them.
//!
//! A *signal* ends one *wait*, a step that has the same *address*: tenant, pack, name and key. Either may come first.
//! `runs` adds the new ones of a transaction to a [`Rendezvous`], which pairs them in order of arrival. On a server,
//! each address hashes to a row of `signal_lock`, its *stripe*, which serializes that.
//!
//! A signal is an Event whose WorkItem is done from the start, so it is deduplicated, counted, retained and erased like any
//! other, and never waits in a lane. `signal_event` queues the signals of each address, and `signal_wait` its waits.
//!
//! A run receives only the signals that it [hears](AccountStamp::hears). The signals and waits of an address
//! are therefore divided into [`Queue`]s by their owners, and each new one reads only those that can have its partner.
//!
//! A signal *expires* after [`SIGNAL_LIFETIME`], so that a stray one does not answer a much later run. A run that began
//! before then still receives it, however late it comes to its wait. It can only do so as it begins to wait.
//!
//! Without the stripe, two hosts could each miss the other's uncommitted row. Signals are written in the class
//! `finish`, because the snapshot of an intake transaction would miss that row even with the lock.
//!
//! Invariants:
//! - After a commit, no address has both an unexpired signal and a live wait that hears it. Whoever adds either matches
//!   them in the same transaction, and holds the address's stripe of `signal_lock` while doing so.
//! - A signal is marked as consumed by the transaction that copies it into a journal.

mod directed;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use forebay_core::model::account::{AccountStamp, Accounts};
use forebay_core::model::connection::{Choice, ConnectionId};
use forebay_core::model::event::Event;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_core::model::retention::SIGNAL_LIFETIME;
use forebay_core::model::step::{StepError, StepErrorKind, StepResponse};
use forebay_core::model::time::Timestamp;
use forebay_sql::{ReadBatch, SqlError, columns, from_row, query, row_struct};

use self::directed::DirectedSignal;
use crate::catalog::connections::SharedEntries;
use crate::commit::transaction::Transaction;
use crate::commit::transaction::effects::NewSignal;
use crate::flows::resume::{self, LockedRuns, StepKey};
use crate::queue::events;
use crate::queue::owners::owner_key;

/// See [`SignalAddress::digest`](forebay_core::model::signal::SignalAddress::digest).
type Address = [u8; 32];

/// Number of waits to read at once behind one that cannot receive a signal.
const SKIPPED_WAITS_PAGE: usize = 256;

/// Locks a stripe's row, and creates it on first use. Without the lock, one host could add a signal and another a wait,
/// and each would miss the other's uncommitted row.
const LOCK_STRIPE: &str = "
    INSERT INTO signal_lock (stripe, uses) VALUES {batch}
    ON CONFLICT (stripe) DO UPDATE SET uses = signal_lock.uses + 1";

const INSERT_SIGNAL: &str = "
    INSERT INTO signal_event (event_id, ordinal, name, address, expire_at, is_consumed, sent_by, accounts, sender_app,
        sender_id)
    VALUES {batch}";

const INSERT_WAIT: &str = "
    INSERT INTO signal_wait (work_item_id, number, address, started_at, due_at, bytes_max, waiter_app, waiter_id)
    VALUES {batch}";

/// All signals have the same lifetime, so the order of `expire_at` is their order of arrival.
pub(crate) const SIGNALS_OF_APP: &str = "
    SELECT address, expire_at, ordinal, event_id, accounts FROM signal_event {indexed_by:signal_event_by_app}
    WHERE address = :address AND sender_app = :app AND is_consumed = 0 AND expire_at > :since
    ORDER BY expire_at, ordinal LIMIT :limit {union_all}";

pub(crate) const SIGNALS_OF_CONNECTION: &str = "
    SELECT address, expire_at, ordinal, event_id, accounts FROM signal_event {indexed_by:signal_event_by_owner}
    WHERE sender_id = :id AND address = :address AND is_consumed = 0 AND expire_at > :since
    ORDER BY expire_at, ordinal LIMIT :limit {union_all}";

pub(crate) const WAITS_OF_APP: &str = "
    SELECT address, started_at, work_item_id, number, due_at, bytes_max,
        (SELECT accounts FROM work_item WHERE work_item.id = signal_wait.work_item_id) AS accounts
    FROM signal_wait {indexed_by:signal_wait_by_app} WHERE address = :address AND waiter_app = :app
    ORDER BY started_at, work_item_id, number LIMIT :limit {union_all}";

pub(crate) const WAITS_OF_CONNECTION: &str = "
    SELECT address, started_at, work_item_id, number, due_at, bytes_max,
        (SELECT accounts FROM work_item WHERE work_item.id = signal_wait.work_item_id) AS accounts
    FROM signal_wait {indexed_by:signal_wait_by_owner} WHERE waiter_id = :id AND address = :address
    ORDER BY started_at, work_item_id, number LIMIT :limit {union_all}";

const ACCOUNTS: &str = "SELECT name, current_accounts FROM {batch} {join} tenant ON name = :name";

const RECEIVABLE: &str = "
    SELECT event_id FROM event {indexed_by:event_by_owner} {join} signal_event {index:PRIMARY} ON event_id = event.id
    WHERE owner_key = :owner AND is_consumed = 0 AND expire_at > 0 LIMIT :limit";

/// A run receives a signal that has expired after the run began, so the present time would not do.
const EXPIRE: &str = "
    UPDATE signal_event {index:PRIMARY} SET expire_at = 0 FROM {batch} WHERE event_id = :event_id AND is_consumed = 0";

const CONSUME: &str = "
    UPDATE signal_event {index:PRIMARY} SET is_consumed = 1, consumed_by = :run
    FROM {batch} WHERE event_id = :event_id AND is_consumed = 0";

/// Records which signal a step has consumed, so that `Rendezvous::withdraw` can give it back.
const LINK: &str = "
    UPDATE step {index:PRIMARY} SET signal_id = :event_id FROM {batch} WHERE (work_item_id = :run AND number = :number)";

pub(crate) const CONSUMED: &str = "
    SELECT step.work_item_id, step.number, step.finished_at, step.message_id, signal_event.event_id, signal_event.address,
        signal_event.expire_at, signal_event.ordinal, signal_event.accounts,
        (SELECT tenant FROM work_item WHERE work_item.id = step.work_item_id) AS tenant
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
    pub(super) tenant: TenantName,
    /// The stamp of its run.
    pub(super) accounts: AccountStamp,
    pub(super) address: Address,
    /// Its timeout. From then on it is left to its timer.
    pub(super) due_at: Timestamp,
    /// When its run began, or else that run's topmost ancestor.
    pub(super) family_began_at: Timestamp,
    /// The size of the largest signal that the step accepts. A larger one ends it with an error.
    pub(super) bytes_max: u64,
}

row_struct! {
    #[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
    struct QueuedSignal {
        expire_at: Timestamp,
        ordinal: i64,
        event_id: EventId,
        accounts: AccountStamp,
    }
}

row_struct! {
    #[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
    struct QueuedWait {
        started_at: Timestamp,
        work_item_id: WorkItemId,
        number: u32,
        due_at: Timestamp,
        bytes_max: u64,
        accounts: AccountStamp,
    }
}

struct WithdrawnStep {
    work_item_id: WorkItemId,
    number: u32,
    finished_at: Option<Timestamp>,
    message_id: MessageId,
    tenant: TenantName,
    /// The signal that it has consumed.
    signal: Option<(Address, QueuedSignal)>,
}

from_row!(|row| WithdrawnStep {
    work_item_id,
    number,
    finished_at,
    message_id,
    tenant,
    signal: match row.get::<Option<Address>>("address")? {
        Some(address) => Some((address, row.read()?)),
        None => None,
    },
});

/// Some of the signals or waits of an address, which an index has in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Queue {
    /// Those of all connections to an app, or else the tenant's own.
    App(Option<CredentialName>),
    Connection(ConnectionId),
}

/// What a transaction has added to one address. No pair could form before, so each new pair has one of these.
struct Additions {
    tenant: TenantName,
    /// The tenant's apps, as far as they are known.
    apps: BTreeSet<CredentialName>,
    signals: Vec<QueuedSignal>,
    waits: BTreeMap<StepKey, QueuedWait>,
    /// The earliest `family_began_at` of those waits.
    since: Timestamp,
    /// Number of further entries to read of each queue, to get past waits that receive nothing.
    skipped: usize,
}

/// The new signals and waits of one address, and the first ones that they may be paired with, in order.
#[derive(Default)]
struct Candidates {
    signals: Vec<QueuedSignal>,
    waits: Vec<QueuedWait>,
}

/// The addresses to which a transaction has added signals or waits.
#[derive(Default)]
pub(super) struct Rendezvous {
    addresses: BTreeMap<Address, Additions>,
    directed: Vec<DirectedSignal>,
}

impl Rendezvous {
    fn add(&mut self, address: Address, tenant: TenantName, stamp: &AccountStamp, now: Timestamp) -> &mut Additions {
        let additions = self.addresses.entry(address).or_insert_with(|| Additions {
            tenant,
            apps: BTreeSet::new(),
            signals: Vec::new(),
            waits: BTreeMap::new(),
            since: now,
            skipped: 0,
        });
        additions
            .apps
            .extend(stamp.apps.keys().chain(stamp.owner.as_ref().map(|owner| &owner.connection.app)).cloned());
        additions
    }

    pub(super) fn add_waits(&mut self, tx: &mut Transaction<'_>, waits: Vec<NewWait>, now: Timestamp) {
        let mut inserts = Vec::with_capacity(waits.len());
        for NewWait { step, tenant, accounts, address, due_at, family_began_at, bytes_max } in waits {
            let (work_item_id, number) = step;
            let (waiter_app, waiter_id) = owner_columns(&accounts);
            inserts.push(query!(
                INSERT_WAIT,
                work_item_id,
                number,
                address,
                started_at = now,
                due_at,
                bytes_max,
                waiter_app,
                waiter_id
            ));
            let additions = self.add(address, tenant, &accounts, now);
            additions
                .waits
                .insert(step, QueuedWait { started_at: now, work_item_id, number, due_at, bytes_max, accounts });
            additions.since = additions.since.min(family_began_at);
        }
        tx.connection.buffer(inserts);
    }

    /// Queues the signals whose Events the transaction has inserted.
    pub(super) fn add_signals(&mut self, tx: &mut Transaction<'_>, now: Timestamp) {
        let signals = std::mem::take(&mut tx.effects.signals);
        let expire_at = now + SIGNAL_LIFETIME;
        let mut inserts = Vec::with_capacity(signals.len());
        for NewSignal { event_id, ordinal, name, tenant, address, sent_by, receiver, accounts } in signals {
            let (sender_app, sender_id) = owner_columns(&accounts);
            inserts.push(query!(
                INSERT_SIGNAL,
                event_id,
                ordinal,
                name = name.as_str(),
                address = if receiver.is_some() { directed::stored_address(event_id) } else { address },
                expire_at,
                is_consumed = false,
                sent_by,
                accounts = accounts.unless_default(),
                sender_app,
                sender_id
            ));
            let signal = QueuedSignal { expire_at, ordinal, event_id, accounts };
            if let Some(receiver) = receiver {
                self.directed.push(DirectedSignal { signal, address, receiver });
            } else {
                let additions = self.add(address, tenant, &signal.accounts, now);
                additions.signals.push(signal);
            }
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
        let mut discarded = Vec::new();
        for WithdrawnStep { work_item_id, number, finished_at, message_id, tenant, signal } in rows {
            if finished_at.is_none() {
                outstanding.push(((work_item_id, number), message_id));
            }
            let Some((address, signal)) = signal else { continue };
            if address == directed::stored_address(signal.event_id) {
                discarded.push(signal.event_id);
            } else {
                released.push(query!(RELEASE, event_id = signal.event_id));
                let additions = self.add(address, tenant, &signal.accounts, now);
                additions.signals.push(signal);
            }
        }
        let StepError { kind, message } = StepError::withdrawn();
        tx.connection.buffer(released);
        directed::discard(tx, discarded, now);
        tx.connection.buffer(steps.into_iter().map(|(run, number)| {
            query!(WITHDRAW, run, number, now, error_kind = kind.as_str(), error = message.as_str())
        }));
        resume::stop_waiting(tx, outstanding, now).await
    }

    /// Gives each signal of each address, in order, to the first wait that hears it, and ends those steps.
    pub(super) async fn complete(mut self, tx: &mut Transaction<'_>, now: Timestamp) -> Result<(), SqlError> {
        lock(tx, self.addresses.keys().copied());
        // No wait times out while its run is held after a rewind, so that a signal that was lost can still be resent.
        let is_on_hold = tx.tenants.is_on_hold();
        let restored = tx.tenants.restored_work();
        let is_in_time = |wait: &QueuedWait| {
            now <= wait.due_at || is_on_hold || restored.is_some_and(|restored| restored.covers(wait.started_at))
        };
        while !self.addresses.is_empty() {
            let candidates = self.read_candidates(tx).await?;
            let keys = candidates.values().flat_map(|candidates| &candidates.waits).map(QueuedWait::step);
            let open = LockedRuns::lock(tx, keys.collect()).await?;
            let is_live = |wait: &QueuedWait| open.is_awaited(wait.step()) && is_in_time(wait);
            let mut pairs = Vec::new();
            let mut dead = Vec::new();
            for (address, candidates) in candidates {
                let Some(mut additions) = self.addresses.remove(&address) else { continue };
                let is_enough = additions.has_read_enough(&candidates, is_live);
                // A *dead* wait has timed out, or its step or run has ended.
                let (live, ended): (Vec<_>, Vec<_>) = candidates.waits.into_iter().partition(is_live);
                for step in ended.iter().map(QueuedWait::step) {
                    additions.waits.remove(&step);
                    dead.push(step);
                }
                if is_enough {
                    pairs.extend(additions.pair(candidates.signals, live, now));
                } else {
                    // The live waits that do not hear a signal stay in their queue, so the page has to grow.
                    additions.skipped = SKIPPED_WAITS_PAGE + 2 * live.len();
                    self.addresses.insert(address, additions);
                }
            }
            resume::delete_waits(tx, dead);
            let outcomes = consume(tx, pairs).await?;
            open.finish(tx, outcomes, now).await?;
        }
        directed::deliver(tx, self.directed, is_in_time, now).await
    }

    /// Returns the candidates of the addresses that have both signals and waits, and forgets the other addresses.
    ///
    /// The tenants' apps are read along with the queues. An address that has lacked one stays, to be read again.
    async fn read_candidates(&mut self, tx: &mut Transaction<'_>) -> Result<BTreeMap<Address, Candidates>, SqlError> {
        let [mut app_signals, mut own_signals, mut app_waits, mut own_waits] = [const { Vec::new() }; 4];
        for (&address, additions) in &self.addresses {
            let limit = additions.limit();
            let since = additions.since;
            for queue in BTreeSet::from_iter(additions.waits.values().flat_map(|wait| additions.heard_by(wait))) {
                match queue {
                    Queue::App(app) => {
                        app_signals.push(query!(SIGNALS_OF_APP, address, app = app_column(app.as_ref()), since, limit));
                    }
                    Queue::Connection(id) => {
                        own_signals.push(query!(SIGNALS_OF_CONNECTION, address, id = id.to_string(), since, limit));
                    }
                }
            }
            for queue in BTreeSet::from_iter(additions.signals.iter().flat_map(|signal| additions.reached_by(signal))) {
                match queue {
                    Queue::App(app) => {
                        app_waits.push(query!(WAITS_OF_APP, address, app = app_column(app.as_ref()), limit))
                    }
                    Queue::Connection(id) => {
                        own_waits.push(query!(WAITS_OF_CONNECTION, address, id = id.to_string(), limit))
                    }
                }
            }
        }
        let mut reads = ReadBatch::default();
        let signals = reads.add(app_signals.into_iter().chain(own_signals));
        let waits = reads.add(app_waits.into_iter().chain(own_waits));
        let tenants = BTreeSet::from_iter(self.addresses.values().map(|additions| &additions.tenant));
        let accounts = reads.add(tenants.into_iter().map(|name| query!(ACCOUNTS, name)));
        let results = reads.fetch(&mut tx.connection).await?;
        let accounts =
            HashMap::<TenantName, Accounts>::from_iter(results.read_with(accounts, columns!(name, current_accounts))?);
        let mut found: BTreeMap<Address, Candidates> = BTreeMap::new();
        for (address, signal) in results.read_with(signals, columns!(address, signal))? {
            found.entry(address).or_default().signals.push(signal);
        }
        for (address, wait) in results.read_with(waits, columns!(address, wait))? {
            found.entry(address).or_default().waits.push(wait);
        }
        let mut candidates = BTreeMap::new();
        self.addresses.retain(|address, additions| {
            let known = additions.apps.len();
            additions.apps.extend(accounts.get(&additions.tenant).into_iter().flat_map(|now| now.0.keys().cloned()));
            if additions.apps.len() > known {
                return true;
            }
            let both = additions.merged_with(found.remove(address).unwrap_or_default());
            let has_both = !both.signals.is_empty() && !both.waits.is_empty();
            candidates.extend(has_both.then_some((*address, both)));
            has_both
        });
        Ok(candidates)
    }
}

impl Additions {
    /// Returns the most pairs that can form.
    fn count(&self) -> usize {
        self.signals.len() + self.waits.len()
    }

    /// Returns how many entries of each queue are read.
    fn limit(&self) -> usize {
        self.count() + self.skipped
    }

    /// Returns the queues of the signals that `wait` hears.
    fn heard_by(&self, wait: &QueuedWait) -> Vec<Queue> {
        self.queues(|app| match wait.accounts.bound(app, None)? {
            Choice::Only(number) => Some(ConnectionId { app: app.clone(), number }),
            Choice::Several => None,
        })
    }

    /// Returns the queues of the waits that may hear `signal`. One whose owner is not at the signal's app can still be
    /// bound to another account there.
    fn reached_by(&self, signal: &QueuedSignal) -> Vec<Queue> {
        self.queues(|app| signal.accounts.owner_at(app).map(|owner| owner.connection.clone()))
    }

    /// Returns the tenant's queue, and that of each app, or only of the connection that `only` names there.
    fn queues(&self, only: impl Fn(&CredentialName) -> Option<ConnectionId>) -> Vec<Queue> {
        let of_app = |app| only(app).map_or_else(|| Queue::App(Some(app.clone())), Queue::Connection);
        self.apps.iter().map(of_app).chain([Queue::App(None)]).collect()
    }

    fn merged_with(&self, Candidates { mut signals, mut waits }: Candidates) -> Candidates {
        signals.extend(self.signals.iter().cloned());
        signals.sort_unstable();
        signals.dedup_by_key(|signal| signal.event_id);
        waits.extend(self.waits.values().cloned());
        waits.sort_unstable();
        waits.dedup_by_key(|wait| wait.step());
        Candidates { signals, waits }
    }

    /// Returns `false` if the wait for a new signal may be behind a page of waits that cannot receive it.
    fn has_read_enough(
        &self,
        Candidates { signals, waits }: &Candidates,
        is_live: impl Fn(&QueuedWait) -> bool,
    ) -> bool {
        let needed = self.count().min(signals.len());
        let limit = self.limit();
        let is_enough = |signal: &QueuedSignal, queue: &Queue| {
            let page = Vec::from_iter(waits.iter().filter(|wait| queue.contains(&wait.accounts)).take(limit));
            let usable = page.iter().filter(|wait| is_live(wait) && wait.accounts.hears(&signal.accounts));
            page.len() < limit || usable.count() >= needed
        };
        let senders = BTreeMap::from_iter(self.signals.iter().map(|signal| (&signal.accounts.owner, signal)));
        senders.into_values().all(|signal| self.reached_by(signal).iter().all(|queue| is_enough(signal, queue)))
    }

    /// Pairs each signal with the first remaining wait that hears it. An expired one can only go to a new wait.
    fn pair(
        &self,
        signals: Vec<QueuedSignal>,
        mut waits: Vec<QueuedWait>,
        now: Timestamp,
    ) -> Vec<(QueuedSignal, QueuedWait)> {
        let mut pairs = Vec::new();
        for signal in signals {
            let receives = |wait: &QueuedWait| {
                let since = if self.waits.contains_key(&wait.step()) { self.since } else { now };
                signal.expire_at > since && wait.accounts.hears(&signal.accounts)
            };
            if let Some(position) = waits.iter().position(receives) {
                pairs.push((signal, waits.remove(position)));
            }
        }
        pairs
    }
}

impl Queue {
    fn contains(&self, stamp: &AccountStamp) -> bool {
        let owner = stamp.owner.as_ref().map(|owner| &owner.connection);
        match self {
            Self::App(app) => app.as_ref() == owner.map(|owner| &owner.app),
            Self::Connection(id) => owner == Some(id),
        }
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

/// Expires up to `limit` signals of a connection that has been refused, and returns how many it found.
///
/// Its number passes to the next account, whose runs would hear them.
pub(crate) async fn expire_refused(
    tx: &mut Transaction<'_>,
    tenant: &TenantName,
    id: &ConnectionId,
    limit: u32,
) -> Result<usize, SqlError> {
    let mut reads = ReadBatch::default();
    let handle = SharedEntries::lock(&mut reads, std::iter::once((tenant, id)));
    let entries = SharedEntries::receive(&reads.fetch(&mut tx.connection).await?, handle)?;
    if entries.get(tenant, id).is_none_or(|entry| !entry.is_free()) {
        return Ok(0);
    }
    let lookup = query!(RECEIVABLE, owner = owner_key(tenant, id), limit);
    let signals: Vec<EventId> = tx.connection.query_all(lookup).await?;
    tx.connection.buffer(signals.iter().map(|&event_id| query!(EXPIRE, event_id)));
    Ok(signals.len())
}

/// Returns the columns that put a signal or wait in its queues: the app and the ID of its owner.
fn owner_columns(stamp: &AccountStamp) -> (String, Option<String>) {
    let owner = stamp.owner.as_ref().map(|owner| &owner.connection);
    (app_column(owner.map(|owner| &owner.app)), owner.map(ToString::to_string))
}

fn app_column(app: Option<&CredentialName>) -> String {
    app.map(ToString::to_string).unwrap_or_default()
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
