//! Accepts a jump of the store's wall clock, by moving the end of every running delay by as much.
//!
//! Once [`forebay_core::clock`] has approved a pending jump, it is *accepted* here: retries, sleeps and timeouts are
//! shifted, so that they keep their remaining length. The writer calls [`begin`] and [`end`] around the requests of
//! every transaction.
//!
//! `env.guard` has this host's view of the jumps, and the table `clock_jump` has the accepted ones.
//!
//! Invariants:
//! - One transaction moves the delays and records the jump. A host trusts the new time only once it has seen that record,
//!   so the delays move once, and a crash leaves nothing to repair.
//! - While a jump is pending, every transaction shares a lock that the acceptance takes exclusively. Its delays are thus
//!   either moved, or computed from the new time.
//! - A time that a sender has named is never moved.

use std::time::Duration;

use forebay_core::clock::ClockName;
use forebay_core::model::clock_history::{AcceptedJump, JumpHistory};
use forebay_core::model::retention::SIGNAL_LIFETIME;
use forebay_core::model::time::{CLOCK_TOLERANCE, Timestamp};
use forebay_core::model::work_item::WorkState;
use forebay_platform::env::Env;
use forebay_sql::{Class, Connection, SqlError, from_row, query};

use super::transaction::{LatestJump, Scope, Transaction, TxClock};
use crate::delivery::messages::sequencer::TRIM;
use crate::delivery::shards::gates;
use crate::{ShardId, Store, StoreError};

/// Number of accepted jumps that are kept.
const HISTORY_MAX: u64 = 64;

/// This row has the number of the latest accepted jump, and also serves as the lock.
const SHARE: &str = "SELECT value FROM mark WHERE name = 'clock_jumps' FOR SHARE";
const LOCK: &str = "SELECT value FROM mark WHERE name = 'clock_jumps' FOR UPDATE";
const COUNT: &str = "UPDATE mark SET value = :number WHERE name = 'clock_jumps'";

const HISTORY: &str = "
    SELECT number, jump_ms, accepted_at, moves_from, includes_host FROM clock_jump ORDER BY number LIMIT :limit";
const INSERT: &str = "INSERT INTO clock_jump (number, jump_ms, accepted_at, moves_from, includes_host) VALUES {batch}";
const PRUNE: &str = "DELETE FROM clock_jump WHERE number <= :number";

/// Moves the delays of unfinished messages. `delayed_at` is NULL if the sender has named the due time, which then
/// stays. `expire_at` moves only for the message of a run's step, because no other expiry is relative. The present
/// delay began at `queued_at`, or else at `delayed_at`.
///
/// MySQL's assignments see the ones before them, so no expression reads a column that has already been assigned.
const MOVE_MESSAGES: &str = "
    UPDATE message
    SET due_at = CASE WHEN delayed_at IS NULL THEN due_at ELSE due_at + :jump_ms END,
        expire_at = CASE WHEN step IS NULL THEN expire_at ELSE expire_at + :jump_ms END,
        eligible_at = eligible_at + :jump_ms, delayed_at = delayed_at + :jump_ms, queued_at = queued_at + :jump_ms,
        failing_since = CASE WHEN failing_since = {awaiting_release} THEN failing_since ELSE failing_since + :jump_ms END,
        uncertain_since = uncertain_since + :jump_ms
    WHERE state < {message_published}
        AND coalesce(queued_at, delayed_at) >= :moves_from AND coalesce(queued_at, delayed_at) <= :until";

/// Moves the pauses of message queues, which a destination or a flow has asked for.
const MOVE_BACKOFFS: &str = "
    UPDATE endpoint_backoff SET started_at = started_at + :jump_ms, ends_at = ends_at + :jump_ms
    WHERE started_at >= :moves_from AND started_at <= :until";

/// Moves the timeouts of the steps that wait for a signal. One without `delay_ms` has no relative timeout to move.
const MOVE_WAITS: &str = "
    UPDATE signal_wait
    SET started_at = started_at + :jump_ms,
        due_at = CASE WHEN (
            SELECT own.delay_ms FROM step AS own
            WHERE own.work_item_id = signal_wait.work_item_id AND own.number = signal_wait.number) IS NULL
        THEN due_at ELSE due_at + :jump_ms END
    WHERE started_at >= :moves_from AND started_at <= :until";

/// Moves the expiry of signals that no run has consumed. A row has no time of arrival, but expires `SIGNAL_LIFETIME`
/// after it, so the caller adds that to the bounds.
const MOVE_SIGNALS: &str = "
    UPDATE signal_event SET expire_at = expire_at + :jump_ms
    WHERE is_consumed = 0 AND expire_at >= :moves_from AND expire_at <= :until";

/// Moves the expiry of the key-value records that packs store, unless they have expired already.
const MOVE_RECORDS: &str = "
    UPDATE scoped_record SET expire_at = expire_at + :jump_ms, updated_at = updated_at + :jump_ms
    WHERE expire_at > :accepted_at AND updated_at >= :moves_from AND updated_at <= :until";

/// Lists the prefixes of the claim index that may have runs in a state, so that `MOVE_RUNS` need not scan the table.
const SCOPES: &str = "SELECT DISTINCT pack, work_type, generation FROM work_item_counter WHERE state = :state";

/// Moves `sort_key`, which is the end of a delayed run's delay, or of a processing run's lease.
///
/// Leaves out two kinds of rows. The `sort_key` of a run that is postponed until further notice (`{held_from}` or more)
/// is not a time, and must keep its exact value to be found again. If a mirror is delayed, it has its time from its
/// legacy worker.
const MOVE_RUNS: &str = "
    UPDATE work_item {index:work_item_claim}
    SET sort_key = sort_key + :jump_ms,
        run_after = CASE WHEN state = {delayed} THEN run_after + :jump_ms ELSE run_after END
    WHERE pack = :pack AND work_type = :work_type AND generation = :generation
        AND state IN ({claimable}) AND state = :state AND sort_key < {held_from}
        AND (mirror = 0 OR state <> {delayed})";

/// `wake_at` is when a waiting run is next checked for a timer that has run out.
const MOVE_WAKES: &str = "UPDATE work_item SET wake_at = wake_at + :jump_ms WHERE wake_at IS NOT NULL";
/// `due_at` is when a host next tries to end the outstanding steps of a run that has ended or is being cancelled.
const MOVE_WIND_DOWNS: &str = "UPDATE wind_down SET due_at = due_at + :jump_ms WHERE due_at > :now";

const SKIP_SEQUENCE: &str = "UPDATE shard SET last_seq = last_seq + 1 WHERE id >= 0";
const FEED_ENDS: &str = "SELECT id AS shard, last_seq FROM shard ORDER BY id";

from_row!(AcceptedJump { number, jump_ms, accepted_at, moves_from, includes_host });

struct FeedEnd {
    shard: ShardId,
    last_seq: u64,
}

from_row!(FeedEnd { shard, last_seq });

/// What a transaction has to do with a jump of the clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JumpRole {
    /// No jump was pending when the transaction began.
    Unaware,
    /// The transaction has a shared lock, which keeps others from accepting the pending jump.
    Sharing,
    /// The transaction accepts the pending jump.
    Accepting,
}

impl Store {
    /// Accepts the pending jump of the store's clock if its time has come, or learns that another host has done so. Every
    /// write does that too.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn settle_clock_jump(&self) -> Result<(), StoreError> {
        if !needs_lock(&self.env) {
            return Ok(());
        }
        self.write("clock_jump", |tx| {
            // The caller keeps nothing from this request, so on its own it needs no record of its commit.
            tx.inspections += 1;
            Box::pin(async { Ok(()) })
        })
        .await
    }

    /// Returns the time since a stored moment that no acceptance moves, such as the start of an attempt.
    ///
    /// The jumps that have been accepted since that moment do not count as time that has passed.
    pub fn age_of(&self, past: Timestamp, now: Timestamp) -> Duration {
        now.since(self.env.guard.update(|jumps| jumps.history().convert(past, now)).unwrap_or(past))
    }
}

/// Makes the host leave the acceptance of the jumps of `clock` to the store that it is opening.
pub(crate) async fn attach(connection: &mut Connection<'_>, clock: ClockName, env: &Env) -> Result<(), SqlError> {
    let history = read_history(connection).await?;
    env.guard.update(|jumps| jumps.attach_store(clock, history));
    Ok(())
}

/// Decides which time the transaction uses, and whether it accepts a jump. It must precede all requests, and sends no
/// statement while the clock is steady.
pub(crate) async fn begin(tx: &mut Transaction<'_>, env: &Env) -> Result<JumpRole, SqlError> {
    let mut role = JumpRole::Unaware;
    if needs_lock(env) {
        let is_due = env.guard.update(|jumps| jumps.try_acceptance(env.clock.monotonic())) == Some(true);
        role = if is_due { JumpRole::Accepting } else { JumpRole::Sharing };
        lock(tx, role, env).await?;
        // Taking the lock may have revealed an acceptance, after which the jump is no longer pending.
        if let TxClock::Host { jump_ms } = &mut tx.context.clock {
            *jump_ms = env.time().jump_ms();
        }
    }
    let latest = env.guard.update(|jumps| jumps.latest_accepted(env.clock.monotonic())).flatten();
    tx.latest_jump = latest.map(|(jump, now)| LatestJump { jump, now });
    Ok(role)
}

/// Must be called after all requests. If the transaction accepts a jump, this moves the delays and returns the new
/// history, which the caller passes to [`follow`] after the commit.
pub(crate) async fn end(tx: &mut Transaction<'_>, role: JumpRole, env: &Env) -> Result<Option<JumpHistory>, SqlError> {
    if role == JumpRole::Unaware && tx.connection.engine().is_server() {
        // The transaction's own reading of the clock may have revealed a jump that another host has already accepted.
        if needs_lock(env) {
            lock(tx, JumpRole::Sharing, env).await?;
        }
        // The requests have used the old time, and their delays would never be moved. A conflict makes the writer run
        // them again.
        if last_number(env) != tx.latest_jump.map_or(0, |latest| latest.jump.number) {
            return Err(SqlError::new(Class::Conflict, "a jump of the clock was accepted meanwhile".to_owned()));
        }
    }
    if role != JumpRole::Accepting {
        return Ok(None);
    }
    let Some(jump) = env.guard.update(|jumps| jumps.approved(env.clock.monotonic())).flatten() else { return Ok(None) };
    let AcceptedJump { number, jump_ms, accepted_at, moves_from, includes_host } = jump;
    tracing::info!(jump_ms, "moving delays to the clock's new time");
    move_delays(tx, jump);
    move_runs(tx, WorkState::Delayed, jump_ms).await?;
    if matches!(tx.context.clock, TxClock::Host { .. }) {
        // A host that uses its own clock computes leases from the old time, so they have to move too. Leases that use
        // the database's clock follow whatever it shows, and have the new time already.
        move_runs(tx, WorkState::Processing, jump_ms).await?;
    }
    outdate_indexes(tx).await?;
    tx.connection.buffer(query!(COUNT, number));
    tx.connection.buffer(query!(PRUNE, number = number.saturating_sub(HISTORY_MAX)));
    tx.connection.buffer(query!(INSERT, number, jump_ms, accepted_at, moves_from, includes_host));
    read_history(&mut tx.connection).await.map(Some)
}

/// Tells the host which jumps are committed.
pub(crate) fn follow(env: &Env, history: JumpHistory) {
    env.guard.update(|jumps| jumps.follow_store(history, env.clock.monotonic()));
}

fn needs_lock(env: &Env) -> bool {
    env.guard.update(|jumps| jumps.is_unsettled()) == Some(true)
}

fn last_number(env: &Env) -> u64 {
    env.guard.update(|jumps| jumps.history().last_number()).unwrap_or(0)
}

/// Takes the lock for `role`, and tells the host about the jumps that others have accepted so far.
async fn lock(tx: &mut Transaction<'_>, role: JumpRole, env: &Env) -> Result<(), SqlError> {
    let select = if role == JumpRole::Accepting { query!(LOCK) } else { query!(SHARE) };
    let number: u64 = tx.connection.query_one(select).await?;
    let history =
        if number > last_number(env) { read_history(&mut tx.connection).await? } else { JumpHistory::default() };
    follow(env, history);
    Ok(())
}

async fn read_history(connection: &mut Connection<'_>) -> Result<JumpHistory, SqlError> {
    let jumps: Vec<AcceptedJump> = connection.query_all(query!(HISTORY, limit = HISTORY_MAX)).await?;
    Ok(JumpHistory(jumps))
}

fn move_delays(tx: &mut Transaction<'_>, jump: AcceptedJump) {
    let AcceptedJump { jump_ms, accepted_at, moves_from, includes_host, .. } = jump;
    // Only the delays that began between `moves_from` and `until` were certainly computed from the old time. Earlier
    // ones may date from before the error that the jump corrects. Later ones begin in the old time's future, as when a
    // host has booted with an old date.
    let until = accepted_at + CLOCK_TOLERANCE;
    // Hosts cache the pauses of message queues together with their gates. This makes them reload both.
    gates::begin_change(tx);
    tx.connection.buffer(query!(MOVE_BACKOFFS, jump_ms, moves_from, until));
    tx.connection.buffer(query!(MOVE_MESSAGES, jump_ms, moves_from, until));
    tx.connection.buffer(query!(MOVE_WAITS, jump_ms, moves_from, until));
    tx.connection.buffer(query!(
        MOVE_SIGNALS,
        jump_ms,
        moves_from = moves_from + SIGNAL_LIFETIME,
        until = until + SIGNAL_LIFETIME
    ));
    // Records expire by the hosts' clocks, so a jump of only the database's clock does not affect them.
    if includes_host {
        tx.connection.buffer(query!(MOVE_RECORDS, jump_ms, accepted_at, moves_from, until));
    }
    // These only say when to look again. A jump forward makes that early, which does no harm.
    if jump_ms < 0 {
        tx.connection.buffer(query!(MOVE_WAKES, jump_ms));
        tx.connection.buffer(query!(MOVE_WIND_DOWNS, jump_ms, now = accepted_at.shifted(jump_ms)));
    }
}

async fn move_runs(tx: &mut Transaction<'_>, state: WorkState, jump_ms: i64) -> Result<(), SqlError> {
    let scopes: Vec<Scope> = tx.connection.query_all(query!(SCOPES, state)).await?;
    for Scope { pack, work_type, generation } in scopes {
        tx.connection.buffer(query!(MOVE_RUNS, jump_ms, pack = &pack, work_type, generation, state));
    }
    // No run has changed its state, but the schedulers must learn of the new times.
    tx.uncounted_work_changed = true;
    Ok(())
}

/// Makes hosts drop their copies of the messages' old due times.
///
/// A shard's owner keeps a local index of them, with checkpoints, and updates it from the shard's feed. This skips a
/// number in every feed, and marks the feed as trimmed up to there. Any index then seems to have missed a change, and
/// is rebuilt.
async fn outdate_indexes(tx: &mut Transaction<'_>) -> Result<(), SqlError> {
    tx.uses_shards = true;
    tx.connection.buffer(query!(SKIP_SEQUENCE));
    let ends: Vec<FeedEnd> = tx.connection.query_all(query!(FEED_ENDS)).await?;
    for FeedEnd { shard, last_seq } in ends {
        tx.connection.buffer(query!(TRIM, shard, seq = last_seq));
        tx.feeds.mark_changed(shard);
    }
    Ok(())
}
