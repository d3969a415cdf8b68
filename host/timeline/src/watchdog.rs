//! The timeline's part of the watchdog, which notices a shard that has stopped delivering, and repairs it.
//!
//! A change of a message waits in the outbox table until it gets a sequence number, which puts it into the shard's
//! feed. The shard's session applies the feed to its index. Each round reads the shards' feed positions and a page of
//! their unfinished messages from the primary database, and asks the sessions about those that are due. A message that
//! its session cannot account for is a *suspect*. A feed that stays stalled restarts the session, and suspects that
//! last rebuild the index.
//!
//! Messages have no SQL index on their due time, which would cost every attempt an update, so the rounds cycle through
//! the unfinished ones. An index that has lost one message may have lost others, so it is rebuilt rather than patched.
//!
//! Invariants that rule out false alarms:
//! - A suspect's row is read before and after the session is asked, and is the same both times.
//! - A suspect ages only after the index has applied every change that was stored when it was found. A backlog in the
//!   outbox or the feed therefore delays the verdict instead of causing one.
//! - The feed is stalled only while the index does not advance at all.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use forebay_core::model::ids::MessageId;
use forebay_core::model::message::{MessageEntry, MessageState};
use forebay_core::model::time::{CLOCK_TOLERANCE, Timestamp};
use forebay_core::watchdog::{Overdue, ROUND_INTERVAL, RepairBackoff, STALL_AFTER, Stage, Stopwatch};
use forebay_store::{MessageScan, Overview, ShardId, ShardProgress, Store, StoreError, StoreTime, WatchedMessage};
use futures_util::future::join_all;
use tokio::sync::oneshot;

use super::epochs::ATTEMPT_TIME_MAX;
use super::request::{Audit, ShardRequest, Verdict};
use super::shard::WITHDRAWAL_TTL;
use super::status::{Repair, ShardStatus};
use super::{REQUEST_TIMEOUT, Timeline};

/// Number of messages per round that the shards with a backlog share.
const BACKLOG_ROWS: u32 = 1_024;
/// Number of messages in any other page, and of suspects per shard.
const PAGE_ROWS: u32 = 64;

/// Watches the shards of one host.
pub struct ShardWatchdog {
    timeline: Timeline,
    store: Store,
    watches: Vec<Watch>,
}

/// The result of a round.
#[derive(Debug, Default)]
pub struct ShardRound {
    /// The work that was overdue.
    pub overdue: Vec<Overdue>,
    /// The stage of each stall that a shard was told to repair.
    pub repairs: Vec<Stage>,
    /// Number of messages that were made due, because their wait was computed while the clock was ahead.
    pub corrected: u64,
    /// The earliest time at which something that this round has seen needs another look.
    pub next_due: Option<Timestamp>,
}

/// What is remembered about a shard between rounds.
#[derive(Default)]
struct Watch {
    /// For how long the shard has had no owner. A stopwatch starts again whenever its value changes, which here is the
    /// lease's epoch.
    unowned: Stopwatch<u64>,
    /// For how long the index has stayed at one position although it should advance. The position is `None` if the
    /// session does not reply.
    feed: Stopwatch<Option<u64>>,
    /// For how long the oldest open *direct* attempt has been the same. Such an attempt sends a flow's request without
    /// a message row, so the scan of messages cannot find it.
    attempt: Stopwatch<MessageId>,
    /// The session's reply in the previous round.
    previous: Option<Audit>,
    /// The end of the feed in the previous round.
    last_seq: u64,
    /// Where the *cycle*, which reads all unfinished messages page by page, continues. `None` if the last page was not
    /// full, so a shard that has a cursor has a backlog.
    cursor: Option<i64>,
    suspects: Option<Suspects>,
    backoff: RepairBackoff,
}

/// A message that its session cannot account for.
#[derive(Clone, PartialEq, Eq)]
struct Suspect {
    row: WatchedMessage,
    /// The head of its lane, if that is what the session says it waits for.
    head: Option<MessageId>,
}

struct Suspects {
    messages: Vec<Suspect>,
    barrier: Barrier,
    age: Duration,
}

/// What the index must still apply before it has every change that was stored when the suspects were found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Barrier {
    /// The outbox has not been read since.
    Unknown,
    /// The outbox up to this id, and then the feed.
    Outbox(i64),
    /// The feed up to this sequence number.
    Feed(u64),
    Passed,
}

impl Barrier {
    fn advance(mut self, progress: &ShardProgress, applied: u64) -> Self {
        if self == Self::Unknown {
            self = Self::Outbox(progress.outbox_last.unwrap_or(0));
        }
        if matches!(self, Self::Outbox(last) if progress.outbox_first.is_none_or(|first| first > last)) {
            self = Self::Feed(progress.row.last_seq);
        }
        if matches!(self, Self::Feed(seq) if applied >= seq) { Self::Passed } else { self }
    }
}

/// One shard in one round.
struct Check<'a> {
    store: &'a Store,
    status: &'a ShardStatus,
    progress: ShardProgress,
    time: StoreTime,
    round: ShardRound,
}

impl ShardWatchdog {
    /// Creates a watchdog for the shards of `timeline`.
    pub fn new(timeline: Timeline, store: Store) -> Self {
        Self { watches: timeline.shards.iter().map(|_| Watch::default()).collect(), timeline, store }
    }

    /// Runs one round.
    ///
    /// # Errors
    ///
    /// Fails if a request to the store does. Repairs that the round has started still take place.
    pub async fn round(&mut self, time: StoreTime) -> Result<ShardRound, StoreError> {
        let scans = self.scans();
        let (shards, pages) = self.store.watchdog().shard_progress(&scans).await?;
        let mut rows = vec![Vec::new(); self.watches.len()];
        for (scan, page) in scans.iter().zip(pages) {
            let index = usize::from(scan.shard.0);
            // A shard can have two pages. `scans` puts the cycle's page last, so its cursor is the one that stays.
            self.watches[index].cursor = page.get(scan.rows_max as usize - 1).map(|last| last.cursor);
            rows[index].extend(page);
        }
        let mut checks = Vec::new();
        for (index, (watch, progress)) in self.watches.iter_mut().zip(shards).enumerate() {
            let handle = &self.timeline.shards[index];
            let check = Check { store: &self.store, status: &handle.status, progress, time, round: Default::default() };
            checks.push(check.run(watch, std::mem::take(&mut rows[index])));
        }
        let mut total = ShardRound::default();
        for round in join_all(checks).await {
            let ShardRound { overdue, repairs, corrected, next_due } = round?;
            total.next_due = total.next_due.into_iter().chain(next_due).min();
            total.overdue.extend(overdue);
            total.repairs.extend(repairs);
            total.corrected += corrected;
        }
        Ok(total)
    }

    /// Returns the pages to read for the shards that have a session and no suspects.
    fn scans(&self) -> Vec<MessageScan> {
        let backlogs = self.watches.iter().filter(|watch| watch.cursor.is_some()).count();
        let share = (BACKLOG_ROWS / u32::try_from(backlogs.max(1)).unwrap_or(u32::MAX)).max(PAGE_ROWS);
        let mut scans = Vec::new();
        for (shard, watch) in (0..).map(ShardId).zip(&self.watches) {
            let handle = &self.timeline.shards[usize::from(shard.0)];
            if watch.suspects.is_some() || handle.status.request_sender().is_none() {
                continue;
            }
            if watch.cursor.is_some() {
                // A cycle through a large backlog takes minutes, so the newest messages get a page of their own.
                scans.push(MessageScan { shard, after: Some(watch.last_seq.cast_signed()), rows_max: PAGE_ROWS });
            }
            let rows_max = if watch.cursor.is_some() { share } else { PAGE_ROWS };
            scans.push(MessageScan { shard, after: watch.cursor, rows_max });
        }
        scans
    }

    /// Shortens the heartbeats and leases that were written while the clock was ahead. Returns whether there were any.
    ///
    /// Once the clock is corrected, they would last too long by its error, and delay the takeover of a dead host's
    /// shards. The same goes for *withdrawals*, by which a host leaves a shard that it cannot run to others.
    ///
    /// # Errors
    ///
    /// Fails if the write does. If its commit is unconfirmed, the leases may have been shortened anyway.
    pub async fn shorten_leases(&self, overview: &Overview) -> Result<bool, StoreError> {
        let lease = self.timeline.lease;
        let is_ahead = overview.leased_until > Some(overview.time.lease + lease + CLOCK_TOLERANCE);
        if is_ahead {
            self.store.watchdog().shorten_shard_leases(lease, WITHDRAWAL_TTL, overview.time.now).await?;
        }
        Ok(is_ahead)
    }

    /// Makes the shards look for work again.
    pub fn wake(&self) {
        self.timeline.wake();
    }
}

impl Check<'_> {
    async fn run(mut self, watch: &mut Watch, page: Vec<WatchedMessage>) -> Result<ShardRound, StoreError> {
        let row = self.progress.row;
        let is_unowned = row.owner.is_none() || row.lease_until <= self.time.lease;
        self.report(Stage::Shards, watch.unowned.observe(is_unowned.then_some(row.epoch)));
        watch.last_seq = row.last_seq;
        self.check_direct_attempts(watch);
        // Only a shard's owner can say why its messages wait, so that host checks them.
        if self.status.is_remote() {
            watch.suspects = None;
            watch.cursor = None;
        }
        // While there are suspects, the round follows them instead of a new page.
        let mut rows = match &watch.suspects {
            Some(suspects) => {
                self.confirm(suspects.messages.clone()).await?.into_iter().map(|found| found.row).collect()
            }
            None => page,
        };
        let early =
            rows.iter().filter(|row| waits_for_wrong_clock(row, self.time.latest())).map(|row| row.entry.clone());
        let early: Vec<MessageEntry> = early.collect();
        // These messages would wait too long by the error of a clock that was ahead, so they are made due now.
        self.round.corrected = self.store.watchdog().requeue_messages(early, self.time.now).await?;
        let pending = rows.iter().filter(|row| row.entry.state.is_pending()).map(|row| row.entry.eligible_at);
        self.round.next_due = pending.filter(|due_at| *due_at > self.time.now).min();
        let mut seen = HashSet::new();
        rows.retain(|row| is_due(&row.entry, self.time.now) && seen.insert(row.entry.id));

        let audit = self.audit(&rows).await;
        let mut repair = self.check_feed(watch, audit.as_ref());
        if let Some(audit) = &audit {
            self.update_suspects(watch, audit, rows).await?;
        } else if let Some(suspects) = &mut watch.suspects
            && self.status.is_repairing()
        {
            // The suspects stay overdue until the session has ended.
            suspects.age += ROUND_INTERVAL;
        }
        watch.previous = audit;
        if let Some(Suspects { messages, age, .. }) = &watch.suspects {
            let is_attempt = messages.iter().all(|suspect| suspect.row.entry.state == MessageState::Publishing);
            let stage = if is_attempt { Stage::Attempts } else { Stage::Messages };
            self.report(stage, *age);
            // A session that is still catching up must be left to finish.
            let is_current = watch.previous.as_ref().is_some_and(|audit| audit.verdicts.is_some());
            if *age >= STALL_AFTER && is_current {
                repair = Some((stage, Repair::Rebuild));
            }
        }
        // The backoff must also see the rounds that need no repair.
        let should_repair = watch.backoff.should_repair(repair.is_some());
        if should_repair && let Some((stage, repair)) = repair {
            self.repair(watch, stage, repair).await?;
        }
        if watch.suspects.is_some()
            || watch.unowned.is_running()
            || watch.feed.is_running()
            || watch.attempt.is_running()
        {
            // An idle host skips rounds until `next_due`, which it must not do while something is being timed.
            self.round.next_due = Some(self.time.now);
        }
        let stalls = self.round.overdue.iter().filter(|overdue| overdue.is_stall());
        *self.status.stall.lock() = stalls.max_by_key(|stall| stall.age).cloned();
        Ok(self.round)
    }

    fn report(&mut self, stage: Stage, age: Duration) {
        if !age.is_zero() {
            self.round.overdue.push(Overdue { stage, subject: format!("shard {}", self.progress.row.shard.0), age });
        }
    }

    /// Makes the session look for orphaned attempts if the oldest direct attempt is the same as in the previous round.
    ///
    /// Such an attempt is usually a slow call. But its start may have been committed after its run had given up waiting
    /// for that commit, and then nobody is sending it.
    fn check_direct_attempts(&mut self, watch: &mut Watch) {
        let age = watch.attempt.observe(self.progress.oldest_attempt);
        self.report(Stage::Attempts, age.saturating_sub(ATTEMPT_TIME_MAX));
        if !age.is_zero()
            && let Some(session) = self.status.request_sender()
        {
            // If the session is busy, the next round asks again.
            _ = session.try_send(ShardRequest::FindOrphans);
        }
    }

    /// Asks the session about `rows`. Returns `None` if there is none, or if it does not reply.
    async fn audit(&self, rows: &[WatchedMessage]) -> Option<Audit> {
        let session = self.status.request_sender()?;
        if self.status.is_repairing() {
            return None;
        }
        let (reply, response) = oneshot::channel();
        let request = ShardRequest::Audit(rows.iter().map(|row| row.entry.clone()).collect(), reply);
        // Wait for a place in the queue, so that a flood of other requests does not look like a session that hangs.
        let exchange = async {
            session.send(request).await.ok()?;
            response.await.ok()
        };
        tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.ok()?
    }

    /// Checks that the index follows the feed, and returns the repair that it needs.
    fn check_feed(&mut self, watch: &mut Watch, audit: Option<&Audit>) -> Option<(Stage, Repair)> {
        let last_seq = self.progress.row.last_seq;
        let has_outbox = self.progress.outbox_first.is_some();
        // The previous position was reached before the end of the feed was read, so it cannot be beyond it. If it is,
        // the database no longer has changes that the index has applied.
        let is_ahead = (watch.previous.as_ref().zip(audit))
            .is_some_and(|(previous, audit)| previous.epoch == audit.epoch && previous.applied > last_seq);
        // `None` if the index need not advance. Otherwise its position, which is unknown if the session has not
        // replied.
        let position = match audit {
            // The session has paused the feed on purpose, until RocksDB has caught up with its writes.
            Some(audit) if audit.is_feed_paused => None,
            Some(audit) => (is_ahead || has_outbox || audit.applied < last_seq).then_some(Some(audit.applied)),
            None => (self.status.is_active() && !self.status.is_repairing()).then_some(None),
        };
        let age = watch.feed.observe(position);
        // If the index has applied the whole feed, the changes are stuck before it, in the outbox.
        let is_sequenced = audit.is_none_or(|audit| audit.applied != last_seq);
        let stage = if is_sequenced { Stage::Feed } else { Stage::Outbox };
        self.report(stage, age);
        if is_ahead {
            // New messages get sequence numbers that the index takes for applied, so it skips them. Each round of
            // waiting would let more of them be overtaken, so the rebuild starts at once.
            return Some((Stage::Feed, Repair::Rebuild));
        }
        // The restart comes late, because the host first tries to cure a stall with new database connections.
        (age >= 2 * STALL_AFTER).then_some((stage, Repair::Restart))
    }

    /// Replaces the suspects with those of `rows` that the session cannot account for.
    async fn update_suspects(
        &self,
        watch: &mut Watch,
        audit: &Audit,
        rows: Vec<WatchedMessage>,
    ) -> Result<(), StoreError> {
        let Some(verdicts) = &audit.verdicts else { return Ok(()) };
        // `idle_after` counts the messages that the session has taken for sending, and is set only while none is
        // outstanding. If it has not changed since the previous round, a message that is ready has been overlooked.
        let is_idle = audit.idle_after.is_some()
            && watch.previous.as_ref().is_some_and(|previous| previous.idle_after == audit.idle_after);
        let mut doubts = Vec::new();
        let mut heads = HashSet::new();
        for (row, verdict) in rows.into_iter().zip(verdicts) {
            let is_overlong = row.entry.state == MessageState::Publishing
                && row.admitted_at.is_some_and(|at| self.store.age_of(at, self.time.now) > ATTEMPT_TIME_MAX);
            let head = match *verdict {
                // The first three arms make a suspect that waits for no head.
                Verdict::Unknown => None,
                Verdict::Claimed if is_overlong => None,
                Verdict::Ready if is_idle => None,
                // The message waits for the first one of its ordered lane, which is wrong if that has finished in SQL.
                // One message per head is enough for `confirm` to check that.
                Verdict::Behind(head) if heads.insert(head) => Some(head),
                Verdict::Claimed | Verdict::Ready | Verdict::Behind(_) | Verdict::Blocked => continue,
            };
            doubts.push(Suspect { row, head });
        }
        // Only the earlier suspects stay suspect. One that now waits for a different head is in a lane that moves.
        doubts.retain(|doubt| watch.suspects.as_ref().is_none_or(|suspects| suspects.messages.contains(doubt)));
        let mut messages = self.confirm(doubts).await?;
        messages.sort_by_key(|suspect| suspect.row.entry.eligible_at);
        messages.truncate(PAGE_ROWS as usize);
        watch.suspects = match watch.suspects.take() {
            _ if messages.is_empty() => None,
            None => Some(Suspects { messages, barrier: Barrier::Unknown, age: Duration::ZERO }),
            Some(Suspects { barrier, age, .. }) => {
                let barrier = barrier.advance(&self.progress, audit.applied);
                let age = if barrier == Barrier::Passed { age + ROUND_INTERVAL } else { age };
                Some(Suspects { messages, barrier, age })
            }
        };
        Ok(())
    }

    /// Reads the rows again, and keeps the suspects that have not changed and wait for no unfinished head.
    async fn confirm(&self, mut suspects: Vec<Suspect>) -> Result<Vec<Suspect>, StoreError> {
        let ids: HashSet<MessageId> =
            suspects.iter().flat_map(|Suspect { row, head }| [Some(row.entry.id), *head]).flatten().collect();
        let current = self.store.watchdog().watched_messages(Vec::from_iter(ids)).await?;
        let current: HashMap<MessageId, WatchedMessage> = current.into_iter().map(|row| (row.entry.id, row)).collect();
        let is_unfinished = |id: MessageId| current.get(&id).is_some_and(|row| !row.entry.state.is_terminal());
        suspects.retain(|Suspect { row, head }| {
            current.get(&row.entry.id) == Some(row) && !head.is_some_and(is_unfinished)
        });
        Ok(suspects)
    }

    async fn repair(&mut self, watch: &Watch, stage: Stage, repair: Repair) -> Result<(), StoreError> {
        let shard = self.progress.row.shard.0;
        let action = repair.as_str();
        tracing::error!(shard, %stage, action, "shard disagrees with the database; repairing");
        // A rebuild reads the feed, so it would not find a message that has lost its outbox row and never got a
        // sequence number. Such suspects are appended to the feed again.
        let aged = watch.suspects.iter().filter(|suspects| suspects.age >= STALL_AFTER);
        // The cursor of a message without a sequence number is negative.
        let unsequenced = aged.flat_map(|suspects| &suspects.messages).filter(|suspect| suspect.row.cursor < 0);
        let unsequenced: Vec<MessageEntry> = unsequenced.map(|suspect| suspect.row.entry.clone()).collect();
        self.store.watchdog().requeue_messages(unsequenced, self.time.now).await?;
        self.status.request_repair(repair);
        self.round.repairs.push(stage);
        Ok(())
    }
}

fn is_due(entry: &MessageEntry, now: Timestamp) -> bool {
    entry.state == MessageState::Publishing || (entry.state.is_pending() && entry.eligible_at <= now)
}

/// Returns `true` if a host computed the message's wait from a time that has not come yet.
///
/// A due time that the sender chose never counts. It may be the present clock that is wrong, and such a message must
/// not be sent early.
fn waits_for_wrong_clock(row: &WatchedMessage, now: Timestamp) -> bool {
    row.entry.state.is_pending()
        && row.queued_at.is_some_and(|at| at.min(row.entry.eligible_at) > now + CLOCK_TOLERANCE)
}
