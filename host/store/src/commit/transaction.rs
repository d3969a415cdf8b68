//! The state of an open write transaction, which every module that writes receives as `tx`.
//!
//! The writer applies a group of requests to one [`Transaction`]. Besides the connection, it collects what is better
//! done once for the whole group: changes to counters, which are written just before the commit, work that one module
//! leaves to another, and what to announce after the commit. The submodules define those parts.

pub(crate) mod authority;
pub(crate) mod continuations;
pub(crate) mod counter_stripes;
pub(crate) mod effects;
pub(crate) mod emitted;
pub(crate) mod feeds;
pub(crate) mod incidents;
pub(crate) mod milestone;
pub(crate) mod notifications;
pub(crate) mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use forebay_core::clock::WallTime;
use forebay_core::model::clock_history::AcceptedJump;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::message::{MessageKind, MessageState};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{Conclusion, WorkState, WorkType};
use forebay_platform::env::Env;
use forebay_sql::sequences::Sequences;
use forebay_sql::{Class, Connection, SqlError, from_row, query};

use self::authority::Authority;
use self::continuations::Continuation;
use self::effects::Effects;
use self::emitted::EmittedMessage;
use self::feeds::FeedUpdates;
use self::incidents::IncidentDeltas;
use self::milestone::Milestone;
use self::notifications::PendingNotifications;
use self::usage::UsageByTenant;
use super::outages::Outages;
use crate::delivery::sharding::Partitions;
use crate::error::StoreError;
use crate::operations::maintenance::replaced;
use crate::queue::survey::ChangedWork;
use crate::time::{DatabaseTime, StoreTime};

/// Settings that are fixed for the duration of a transaction.
#[derive(Clone)]
pub(crate) struct TxContext {
    /// Number of Delay Shards.
    pub(crate) shard_count: u16,
    /// A counter is the sum of several rows, called *stripes*. This writer updates only this one, to avoid contending
    /// with other writers.
    pub(crate) stripe: i64,
    pub(crate) clock: TxClock,
}

/// Where a transaction gets its time.
#[derive(Clone)]
pub(crate) enum TxClock {
    /// From each request. After a sudden change of the host's clock, requests go on using the old time until the jump
    /// is *accepted*. While it is pending, the clock shows `jump_ms` more than that.
    Host { jump_ms: i64 },
    /// From the database, of which it has been requested at this monotonic time.
    Database { env: Env, sent_at: Duration },
}

/// One result per request, in request order.
pub(crate) type Results<A> = Vec<Result<A, StoreError>>;

/// The key that, together with the state, partitions WorkItems for claiming and counting.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Scope {
    pub(crate) pack: PackName,
    pub(crate) work_type: WorkType,
    pub(crate) generation: GenerationNumber,
}

from_row!(Scope { pack, work_type, generation });

/// Converts the times of requests that were made before the latest acceptance, and are committed after it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LatestJump {
    pub(crate) jump: AcceptedJump,
    /// The store's time.
    pub(crate) now: Timestamp,
}

impl LatestJump {
    /// See [`AcceptedJump::correction`].
    pub(crate) fn correction(latest: Option<Self>, recent: Timestamp) -> i64 {
        latest.map_or(0, |Self { jump, now }| jump.correction(recent, now))
    }
}

/// An open write transaction.
pub(crate) struct Transaction<'c> {
    /// Connection on which the transaction is open.
    pub(crate) connection: Connection<'c>,
    /// Allocators of ordinals. A rollback leaves gaps.
    pub(crate) sequences: Sequences,
    /// Tenants and generations known to exist. Discarded on rollback.
    pub(crate) authority: Authority,
    /// Number of earlier attempts that failed with a conflict.
    pub(crate) attempt: u32,
    pub(crate) context: TxContext,
    /// What decides the shard of a new message.
    pub(crate) partitions: Partitions,
    /// The states and quotas of the tenants, as this host knows them.
    pub(crate) tenants: TenantDirectory,
    /// When the database was recently unavailable to this host, so that a lease which expired then is not blamed on its
    /// run. `None` unless the writer has begun the transaction.
    pub(crate) outages: Option<Outages>,
    /// Whether work became claimable, or the time at which it does changed.
    pub(crate) work_changed: bool,
    /// Like `work_changed`, for rows that have kept their state. No counter shows which generations those belong to, so
    /// the commit wakes the schedulers of all.
    pub(crate) uncounted_work_changed: bool,
    /// The generations whose counts of ready or delayed rows have changed, once the counters have been written.
    changed_generations: BTreeSet<(PackName, GenerationNumber)>,
    /// The change in the number of ready WorkItems, once the counters have been written.
    pub(crate) ready_rows: i64,
    /// The runs that have responded or ended, for which callers may be waiting.
    pub(crate) milestones: Vec<(WorkItemId, Milestone)>,
    /// The runs that have continued in a successor.
    pub(crate) continuations: Vec<Continuation>,
    /// Entries appended to the shards' feeds.
    pub(crate) feeds: FeedUpdates,
    /// Locked messages that the transaction has yet to cancel, with the time of cancellation.
    pub(crate) obsolete_messages: Vec<(MessageId, Timestamp)>,
    /// Locked requests of runs that no longer want them, with the time. Unlike `obsolete_messages`, they are cancelled
    /// even if an earlier attempt may have reached the receiver.
    pub(crate) abandoned_steps: Vec<(MessageId, Timestamp)>,
    /// What the transaction has yet to do for runs that affect each other.
    pub(crate) effects: Effects,
    /// Messages that `delivery::messages::send` has accepted, and that the transaction has yet to store.
    pub(crate) sent_messages: Vec<EmittedMessage>,
    /// Whether a shard's lease or its messages may have changed.
    pub(crate) uses_shards: bool,
    /// Number of requests that only looked, and whose callers keep nothing of what they saw, such as a claim that found
    /// no work. See `needs_witness`.
    pub(crate) inspections: usize,
    /// Whether a gate changed.
    pub(crate) gates_changed: bool,
    /// Whether a resource changed.
    pub(crate) resources_changed: bool,
    /// Failures to report to the operator.
    pub(crate) incidents: IncidentDeltas,
    /// Changes to report to the application.
    pub(crate) notifications: PendingNotifications,
    /// Changes to what the tenants store.
    pub(crate) usage: UsageByTenant,
    /// The latest clock jump that has been accepted.
    pub(crate) latest_jump: Option<LatestJump>,
    database_time: OnceLock<StoreTime>,
    work_items: BTreeMap<(Scope, WorkState, Conclusion), i64>,
    replaced: BTreeMap<(PackName, WorkState), i64>,
    messages: BTreeMap<(MessageState, MessageKind), i64>,
}

pub(crate) const COUNT_WORK_ITEMS: &str = "
    INSERT INTO work_item_counter (pack, work_type, generation, state, conclusion, stripe, count) VALUES {batch}
    ON CONFLICT (pack, work_type, generation, state, conclusion, stripe)
    DO UPDATE SET count = work_item_counter.count + excluded.count";

pub(crate) const COUNT_MESSAGES: &str = "
    INSERT INTO message_counter (state, kind, stripe, count) VALUES {batch}
    ON CONFLICT (state, kind, stripe) DO UPDATE SET count = message_counter.count + excluded.count";

impl<'c> Transaction<'c> {
    pub(crate) fn new(connection: Connection<'c>, sequences: Sequences, context: TxContext, attempt: u32) -> Self {
        Self {
            connection,
            sequences,
            authority: Authority::default(),
            attempt,
            context,
            partitions: Partitions::default(),
            tenants: TenantDirectory::default(),
            outages: None,
            work_changed: false,
            uncounted_work_changed: false,
            changed_generations: BTreeSet::new(),
            ready_rows: 0,
            milestones: Vec::new(),
            continuations: Vec::new(),
            feeds: FeedUpdates::default(),
            obsolete_messages: Vec::new(),
            abandoned_steps: Vec::new(),
            effects: Effects::default(),
            sent_messages: Vec::new(),
            uses_shards: false,
            inspections: 0,
            gates_changed: false,
            resources_changed: false,
            incidents: IncidentDeltas::default(),
            notifications: PendingNotifications::default(),
            usage: UsageByTenant::default(),
            latest_jump: None,
            database_time: OnceLock::new(),
            work_items: BTreeMap::new(),
            replaced: BTreeMap::new(),
            messages: BTreeMap::new(),
        }
    }

    /// Returns the store's time. Prefers the database's clock over the caller's `now`, so that a host with a skewed clock
    /// can neither steal a lease nor shorten a delay.
    ///
    /// # Panics
    ///
    /// The database's time arrives with the first query. Panics before that, unless [`Self::load_time`] was called.
    pub(crate) fn time(&self, now: Timestamp) -> StoreTime {
        match self.context.clock {
            TxClock::Host { jump_ms } => {
                StoreTime::of_host(WallTime::jumped(now.shifted(self.correction(now)), jump_ms))
            }
            TxClock::Database { .. } => self.database_time().expect("the database's time is loaded"),
        }
    }

    /// Returns the milliseconds to add to a request's time. Accepting a clock jump shifts the stored delays to the new
    /// time, so a time that the caller read before the acceptance must be shifted too.
    pub(crate) fn correction(&self, recent: Timestamp) -> i64 {
        LatestJump::correction(self.latest_jump, recent)
    }

    /// Returns the database's time, if the store uses it and it has arrived.
    pub(crate) fn database_time(&self) -> Option<StoreTime> {
        let TxClock::Database { env, sent_at } = &self.context.clock else { return None };
        let shown = self.connection.time()?;
        Some(
            *self.database_time.get_or_init(|| StoreTime::of_database(DatabaseTime::observe(env, shown, *sent_at).now)),
        )
    }

    /// Makes [`Self::time`] available. Costs a round trip only if the transaction has not made one yet.
    pub(crate) async fn load_time(&mut self) -> Result<(), SqlError> {
        if matches!(self.context.clock, TxClock::Database { .. }) && self.connection.time().is_none() {
            self.connection.flush().await?;
        }
        Ok(())
    }

    /// Returns `true` if the commit of this many requests must advance the store's witness.
    ///
    /// On a server, that is every commit of which the host keeps anything, even if it has only read. A SQLite database
    /// can only lose commits while it is closed, so all that can outlive the loss is the shards' indexes on disk. Those
    /// derive from messages, gates and resources, so commits of only webhooks and claims are exempt.
    pub(crate) fn needs_witness(&self, requests: usize) -> bool {
        if self.connection.engine().is_server() {
            return self.inspections < requests || self.connection.has_changes();
        }
        self.uses_shards || self.gates_changed || self.resources_changed
    }

    /// Records that a WorkItem moved from state `from` (`None` if new) to `to`.
    pub(crate) fn count_work_item(&mut self, scope: &Scope, from: Option<WorkState>, to: WorkState) {
        self.count_concluded(scope, from, to, Conclusion::Returned);
    }

    /// Like [`Self::count_work_item`], for a transition that also sets the item's conclusion, such as a cancellation.
    /// Items are counted under `Returned` until they have another.
    pub(crate) fn count_concluded(&mut self, scope: &Scope, from: Option<WorkState>, to: WorkState, why: Conclusion) {
        if let Some(from) = from {
            self.uncount_work_item(scope, from, Conclusion::Returned);
        }
        *self.work_items.entry((scope.clone(), to, why)).or_default() += 1;
    }

    /// Records that a WorkItem in state `from` left `scope`.
    pub(crate) fn uncount_work_item(&mut self, scope: &Scope, from: WorkState, conclusion: Conclusion) {
        *self.work_items.entry((scope.clone(), from, conclusion)).or_default() -= 1;
    }

    /// Adds `delta` to the number of [`replaced`] WorkItems: those that have continued if `state` is done, and those that
    /// were replayed if it is dead.
    pub(crate) fn count_replaced(&mut self, pack: &PackName, state: WorkState, delta: i64) {
        *self.replaced.entry((pack.clone(), state)).or_default() += delta;
    }

    /// Returns the change in the number of processing rows of `pack` that is not in the stored counters yet.
    pub(crate) fn uncounted_processing_rows(&self, pack: &PackName) -> i64 {
        let deltas = self
            .work_items
            .iter()
            .filter(|((scope, state, _), _)| scope.pack == *pack && *state == WorkState::Processing);
        deltas.map(|(_, delta)| delta).sum()
    }

    /// Records that a message moved from state `from` (`None` if new) to `to`.
    pub(crate) fn count_message(&mut self, kind: MessageKind, from: Option<MessageState>, to: MessageState) {
        if let Some(from) = from {
            self.uncount_message(kind, from);
        }
        *self.messages.entry((to, kind)).or_default() += 1;
    }

    /// Records the deletion of a message in state `from`.
    pub(crate) fn uncount_message(&mut self, kind: MessageKind, from: MessageState) {
        *self.messages.entry((from, kind)).or_default() -= 1;
    }

    /// Returns whom the commit must wake. The counters must have been written.
    pub(crate) fn take_changed_work(&mut self) -> Option<ChangedWork> {
        if self.uncounted_work_changed || (self.work_changed && self.changed_generations.is_empty()) {
            return Some(ChangedWork::Anywhere);
        }
        self.work_changed.then(|| ChangedWork::Of(std::mem::take(&mut self.changed_generations)))
    }

    /// Writes the accumulated counter deltas. Called once, at the end of the transaction.
    pub(crate) fn write_counters(&mut self) {
        std::mem::take(&mut self.incidents).write(&mut self.connection);
        let stripe = self.context.stripe;
        for ((scope, state, _), count) in &self.work_items {
            if self.work_changed && matches!(state, WorkState::Ready | WorkState::Delayed) {
                self.changed_generations.insert((scope.pack.clone(), scope.generation));
            }
            if *state == WorkState::Ready {
                self.ready_rows += count;
            }
        }
        let changes = std::mem::take(&mut self.replaced).into_iter().filter(|(_, count)| *count != 0);
        self.connection.buffer(changes.map(|((pack, state), count)| replaced::add(&pack, state, stripe, count)));
        let work_items = std::mem::take(&mut self.work_items).into_iter().filter(|(_, count)| *count != 0);
        self.connection.buffer(work_items.map(
            |((Scope { pack, work_type, generation }, state, conclusion), count)| {
                query!(COUNT_WORK_ITEMS, pack = &pack, work_type, generation, state, conclusion, stripe, count)
            },
        ));
        let messages = std::mem::take(&mut self.messages).into_iter().filter(|(_, count)| *count != 0);
        self.connection
            .buffer(messages.map(|((state, kind), count)| query!(COUNT_MESSAGES, state, kind, stripe, count)));
        std::mem::take(&mut self.usage).write(&mut self.connection, &self.tenants, stripe);
        // A retry takes another stripe, in case a stalled host has kept this one locked.
        let choice = stripe + i64::from(self.attempt);
        continuations::write(&mut self.connection, &std::mem::take(&mut self.continuations), choice);
    }
}

/// Checks that a statement matched exactly `expected` rows.
///
/// The rows were read in the same transaction, so a mismatch means that something else modified them. The error rolls
/// the request back.
pub(crate) fn check_row_count(written: u64, expected: usize) -> Result<(), SqlError> {
    if usize::try_from(written) == Ok(expected) {
        return Ok(());
    }
    Err(SqlError::new(Class::RowCount, format!("concurrent modification: {written} of {expected} rows matched")))
}
