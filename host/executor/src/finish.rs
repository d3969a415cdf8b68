//! Records the outcome of an execution, and sends the steps that its commit has admitted.
//!
//! A new request can get a permit from its Destination Lane. The commit then admits it, so that it is sent without
//! being queued.
//!
//! The outcome may be a result, a failure or a suspension, and the store's request that records it is a *finish*. Every
//! execution ends in [`Recorder::keep_and_commit`], which also keeps a suspended guest in memory. The commit needs an
//! [`Authority`]: either the lease of a claim, or the *answers* that resumed the run, which are responses to its steps
//! that are not recorded yet. The two differ as follows:
//!
//! | | Lease | Answers |
//! |---|---|---|
//! | During the commit, the guest stays | if it waits and is worth its memory | if it fits, even if it has ended |
//! | The lanes are asked for permits | before it is kept | once the answers cannot be withdrawn |
//! | During the commit, the slot is | free, except for a handoff | held |
//! | A failed commit is repeated | while the lease is valid | only if it may have applied |
//! | If nothing is recorded, the guest | is evicted | stays, ahead of its journal |
//!
//! In a handoff, the commit also claims the next row of the same source for that slot. An answer is *withdrawn* if the
//! run takes so long that the publisher records it instead. A guest is *ahead* of its journal if it has seen answers
//! that may not be stored.
//!
//! Retries resend the same finish, so it applies at most once. After an unconfirmed commit, `NotRecorded` is ambiguous:
//! either the earlier attempt committed or the row was reclaimed. The rows are then read to tell which.
//!
//! A commit costs the database much the same for one run as for twenty. While the cores have a backlog, a run therefore
//! lets its commit wait for others (see [`commit_delay_max`]).

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::MessageId;
use forebay_core::model::pack::FailedHeadPolicy;
use forebay_core::model::retry::Backoff;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkState};
use forebay_platform::env;
use forebay_publisher::{Answer, StepPermit};
use forebay_store::{
    Continuation, Disposition, Finish, FinishAuthority, FinishOutcome, Store, StoreError, SuccessorLease, TenantShares,
};

use super::durable::Execution;
use super::leases::LeaseGuard;
use super::live_run::{LiveRun, Wait};
use super::metrics::{ExecutorMetrics, Tally};
use super::residents::{Continue, ResidentGuard};
use super::row::ClaimedRow;
use super::slots::Slots;
use super::{ExecutorDeps, outcome};

/// Delay before the first retry. Doubles up to [`BACKOFF_MAX`].
const BACKOFF_INITIAL: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Maximum attempts per outcome, about 30 seconds in total. Bounds the retries if renewals succeed but this write keeps
/// failing.
const ATTEMPTS_MAX: u32 = 40;

/// A commit may wait for this part of the time that its segment has waited for a core, within the bounds below.
const COMMIT_DELAY_DIVISOR: u32 = 4;
/// A shorter delay would be rounded up by the timer, and gather nothing.
const COMMIT_DELAY_MIN: Duration = Duration::from_millis(2);
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(100);

/// Returns for how long the commit of `execution` may wait for others to share it.
///
/// The delay is a fraction of the time that the guest has waited for a core. Such a wait shows that other runs are
/// queued, which keep the cores busy meanwhile. A run that got a core at once is never delayed, whatever other tenants
/// do.
pub(super) fn commit_delay_max(execution: Option<&Execution>) -> Duration {
    let Some(execution) = execution else { return Duration::ZERO };
    let delay = execution.run().waited / COMMIT_DELAY_DIVISOR;
    if delay < COMMIT_DELAY_MIN { Duration::ZERO } else { delay.min(COMMIT_DELAY_MAX) }
}

/// Result of recording an outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RecordResult {
    /// The outcome is durable, along with those of this many followers. These are the later items of its ordering lane,
    /// which ran in the same slot as a streak.
    ///
    /// The store may have failed or postponed the last of these items instead, so that it cannot change the state of
    /// another account than the one it began with. The metrics then count it as `overruled`.
    Applied { followers: usize, overruled: Option<Tally> },
    /// The outcome is durable and this successor was claimed with it.
    Continued(Box<ClaimedWorkItem>),
    /// The outcome is not known to be recorded: the execution has lost its lease or its answers, or a commit without a
    /// lease has failed or was skipped.
    NotRecorded,
    /// The outcome cannot be stored, and a failure is durable in its place.
    Replaced,
    /// The store can never hold this outcome, for the given reason.
    Unstorable(String),
    /// Recording was given up, although an unconfirmed commit may have applied. A row that is still leased is reclaimed
    /// when its lease expires.
    Abandoned,
}

impl RecordResult {
    /// Returns what to count for an item whose execution has ended as `executed`. The run itself is at position 0.
    pub(super) fn tally(&self, position: usize, executed: Tally) -> Tally {
        match self {
            Self::Applied { followers, overruled: Some(tally) } if *followers == position => *tally,
            _ => executed,
        }
    }

    /// Returns the number of items that are known to be recorded: the run, and the first followers of its streak.
    pub(super) fn items(&self) -> usize {
        match self {
            Self::Applied { followers, .. } => 1 + followers,
            Self::Continued(_) | Self::Replaced => 1,
            Self::NotRecorded | Self::Unstorable(_) | Self::Abandoned => 0,
        }
    }
}

/// What allows this host to record an outcome, and what goes into the same commit.
pub(super) enum Authority<'a> {
    /// The lease of a claimed row.
    Lease {
        row: &'a mut ClaimedRow,
        /// The result of [`Recorder::permits`].
        permits: Vec<StepPermit>,
        /// The lease under which the commit also claims the next row of the source, if the slot is to execute that row.
        successor: Option<SuccessorLease>,
        /// Whether the run blocks its ordering lane, if a failure has to be recorded in place of its outcome.
        failed_head: FailedHeadPolicy,
        /// Where the tenant is charged for its time in the slot, so that tenants get fair shares. It is `None` for an
        /// overdraft slot, which is an extra one for a tenant below its share.
        shares: Option<&'a TenantShares>,
    },
    /// The responses with which the run went on, which only this host can record.
    Answers { item: &'a ClaimedWorkItem, answers: &'a [Answer], delay_max: Duration },
    /// Nothing, because an answer has been withdrawn or the outcome needs a lease. The guest is only kept.
    NeedsClaim { answers: &'a [Answer] },
}

/// The result of [`Recorder::keep_and_commit`].
pub(super) struct Committed {
    pub(super) result: RecordResult,
    /// The duration of the `finish` stage.
    pub(super) finish: Duration,
}

/// Records the outcomes of one pack's runs, and keeps their guests resident.
pub(super) struct Recorder {
    pub(super) deps: Arc<ExecutorDeps>,
    pub(super) metrics: ExecutorMetrics,
    pub(super) slots: Slots,
    pub(super) continue_run: Continue<LiveRun>,
}

impl Recorder {
    /// Commits `disposition`, and leaves `run` in its `entry` if it fits in memory and can go on after that commit.
    ///
    /// A run that is not resident yet gets a new entry. The caller unlocks it, once it has given up its slot.
    pub(super) async fn keep_and_commit(
        &self,
        run: Option<LiveRun>,
        entry: &mut Option<ResidentGuard<LiveRun>>,
        disposition: Disposition,
        authority: Authority<'_>,
    ) -> Committed {
        let ExecutorDeps { residents, env, .. } = &*self.deps;
        // A run whose new steps have all been queued may wait long, which can make it the first to be evicted.
        let wait = match &authority {
            Authority::Lease { permits, .. } if permits.is_empty() => Wait::InQueue,
            _ => Wait::UnderWay,
        };
        let answers = match authority {
            Authority::Lease { .. } => None,
            Authority::Answers { answers, .. } | Authority::NeedsClaim { answers } => Some(answers),
        };
        // There is no cost if the run is not worth keeping, for example because it is cheap to replay and may sleep for
        // days. Without a lease, it stays all the same until its commit has applied, because a claim may overtake that.
        let cost = run.as_ref().and_then(|run| run.execution.replay_cost(env.now()));
        let stays = cost.is_some() && matches!(disposition, Disposition::Wait { .. });
        let run = run.filter(|run| run.execution.is_resumable() && (stays || answers.is_some()));
        let cost = cost.unwrap_or(0);
        // The entry exists before the commit, and stays locked until after it. No response or claim can then miss it.
        let mut kept = run.and_then(|run| residents.keep(run, entry, wait, &self.continue_run, cost));
        let mut update = None;
        let mut accounts = None;
        if kept.is_some() && stays {
            update = disposition.changes().and_then(|changes| changes.journal.clone());
            accounts = disposition.changes().and_then(|changes| changes.accounts.clone());
        } else if answers.is_none() {
            // The lease already keeps other executions out, so the entry's room is given back at once.
            *entry = None;
        }

        let start = env.clock.monotonic();
        let result = match authority {
            Authority::Lease { row, permits, successor, failed_head, shares } => {
                if let Some(shares) = shares {
                    shares.charge(&row.item.tenant, start.saturating_sub(row.claim.completed));
                }
                self.record_claimed(row, disposition, permits, successor, failed_head).await
            }
            Authority::Answers { item, answers, delay_max } => {
                self.record_answered(item, disposition, answers, delay_max).await
            }
            Authority::NeedsClaim { .. } => RecordResult::NotRecorded,
        };
        let finish = env.clock.monotonic().saturating_sub(start);

        kept = match (kept, &result, answers) {
            (Some(mut run), RecordResult::Applied { .. }, _) if stays => {
                run.execution.confirm(update.as_ref());
                let growth = update.as_ref().map_or(0, |update| update.bytes);
                run.item.journal_bytes = run.item.journal_bytes.saturating_add_signed(growth);
                if let Some(accounts) = accounts {
                    run.item.accounts = accounts;
                }
                Some(run)
            }
            // The publisher records the answers instead, and the next claim goes on from where the guest is.
            (Some(mut run), RecordResult::NotRecorded | RecordResult::Unstorable(_), Some(answers)) => {
                run.unconfirmed = answers.iter().map(|answer| (answer.number, answer.outcome.clone())).collect();
                // They add to its size.
                residents.keep(run, entry, wait, &self.continue_run, cost)
            }
            // The guest is not needed, or the commit may have applied and its place in the journal is unknown.
            _ => None,
        };
        if let Some(entry) = entry {
            *entry.run = kept;
        }
        Committed { result, finish }
    }

    /// Records the release or the failure of a row that was not executed.
    pub(super) async fn record_unexecuted(&self, mut row: ClaimedRow, disposition: Disposition) {
        self.record_claimed(&mut row, disposition, Vec::new(), None, FailedHeadPolicy::DEFAULT).await;
    }

    /// Asks the Destination Lanes for permits for the new steps of a suspension. A step that gets none is queued.
    pub(super) async fn permits(
        &self,
        item: &ClaimedWorkItem,
        disposition: &Disposition,
        answers: &[Answer],
    ) -> Vec<StepPermit> {
        let Disposition::Wait { messages, changes, .. } = disposition else { return Vec::new() };
        let accounts = changes.accounts.as_ref().unwrap_or(&item.accounts);
        self.deps.lanes.acquire(&item.tenant, item.id, accounts, item.class, messages, answers).await
    }

    /// Frees the row's slot unless a `successor` may take it over, and records the outcome while the lease is renewed.
    async fn record_claimed(
        &self,
        row: &mut ClaimedRow,
        disposition: Disposition,
        permits: Vec<StepPermit>,
        successor: Option<SuccessorLease>,
        failed_head: FailedHeadPolicy,
    ) -> RecordResult {
        // The slot is exchanged for a permit to commit, so that the next flow can execute meanwhile.
        if successor.is_none() {
            self.slots.begin_finish(&mut row.slot).await;
        }
        let is_release = matches!(disposition, Disposition::Release | Disposition::Postpone { .. });
        let result = self.commit_or_replace(row, disposition, permits, successor, failed_head).await;
        match result {
            // A release returns the row to the queue and does not count as progress.
            RecordResult::Applied { .. } if is_release => {}
            _ => self.count(row, &result),
        }
        result
    }

    /// Commits the outcome of a claimed row, or a failure if the outcome cannot be stored.
    ///
    /// The failure counts against the retry budget, since a rerun would produce the same output.
    async fn commit_or_replace(
        &self,
        row: &ClaimedRow,
        disposition: Disposition,
        permits: Vec<StepPermit>,
        successor: Option<SuccessorLease>,
        failed_head: FailedHeadPolicy,
    ) -> RecordResult {
        let ClaimedRow { item, lease, streak, .. } = row;
        let finish = Finish { delay_max: row.commit_delay_max, ..self.new_finish(item, disposition) };
        if !streak.results.is_empty() {
            let finish = Finish { followers: streak.results.clone(), ..finish.clone() };
            match self.commit(item, Some(lease), finish, Vec::new()).await {
                // Any item of the streak may be the cause, so record the head alone.
                RecordResult::Unstorable(_) => {}
                result => return result,
            }
        }
        let result = self.commit(item, Some(lease), Finish { successor, ..finish }, permits).await;
        let RecordResult::Unstorable(reason) = &result else { return result };
        let failure = Failure::new(FailureClass::Host, format!("flow output cannot be stored: {reason}"));
        self.metrics.record_failure(failure.class);
        let fallback =
            outcome::failure_disposition(failure, item, failed_head, &self.deps.options.retry, self.deps.env.now());
        match self.commit(item, Some(lease), self.new_finish(item, fallback), Vec::new()).await {
            RecordResult::Applied { .. } => RecordResult::Replaced,
            result => result,
        }
    }

    /// Records the outcome of a run that went on without a claim, together with its `answers`.
    async fn record_answered(
        &self,
        item: &ClaimedWorkItem,
        disposition: Disposition,
        answers: &[Answer],
        mut delay_max: Duration,
    ) -> RecordResult {
        // The outcome depends on all of the answers, so it cannot be recorded if the publisher has withdrawn any.
        if !answers.iter().all(Answer::begin_commit) {
            return RecordResult::NotRecorded;
        }
        let permits = self.permits(item, &disposition, answers).await;
        let outcomes = answers.iter().map(|answer| answer.outcome.clone()).collect();
        let authority = FinishAuthority::Continuation(Continuation { generation: item.generation, outcomes });
        // Waiting to share a commit must not keep a response unrecorded beyond its expiry.
        for answer in answers {
            delay_max = delay_max.min(answer.expires_at().saturating_duration_since(env::instant()));
        }
        let finish = Finish { authority, delay_max, ..self.new_finish(item, disposition) };
        self.commit(item, None, finish, permits).await
    }

    /// Commits a finish, and leaves the `permits` to the publisher if it stays unknown whether they were used.
    async fn commit(
        &self,
        item: &ClaimedWorkItem,
        lease: Option<&LeaseGuard>,
        finish: Finish,
        mut permits: Vec<StepPermit>,
    ) -> RecordResult {
        let result = self.send_finish(item, lease, finish, &mut permits).await;
        StepPermit::send_once_confirmed(permits);
        result
    }

    /// Sends a finish until it is applied or refused, the lease expires or [`ATTEMPTS_MAX`] is reached. Without a lease,
    /// it is repeated only after an unconfirmed commit.
    ///
    /// Starts the request of each of the `permits` as soon as its admission is known to be durable.
    async fn send_finish(
        &self,
        item: &ClaimedWorkItem,
        lease: Option<&LeaseGuard>,
        mut finish: Finish,
        permits: &mut Vec<StepPermit>,
    ) -> RecordResult {
        let store = &self.deps.service.repository;
        let mut backoff = Backoff::new(BACKOFF_INITIAL, BACKOFF_MAX);
        let mut maybe_committed = false;
        // A large finish waits for its tenant's turn, so that a queue of them cannot hold up the commits of webhooks.
        let _share = store.leases().share_for(&item.tenant, &finish).await;
        for _ in 0..ATTEMPTS_MAX {
            finish.admissions = permits.iter().map(StepPermit::admission).collect();
            let result = store.leases().finish(finish.clone()).await;
            maybe_committed |= matches!(result, Err(StoreError::Unknown(_)));
            if let Some(admitted) = self.admitted(&result, maybe_committed, permits).await {
                permits.drain(..).for_each(|permit| permit.send_if_in(&admitted));
            }
            let followers = finish.followers.len();
            match decide(result, Sent { has_lease: lease.is_some(), maybe_committed, followers }) {
                Decision::Done(result) => return result,
                Decision::CheckRow => {
                    if !already_applied(item, store).await {
                        return RecordResult::NotRecorded;
                    }
                    tracing::trace!("an unconfirmed commit had recorded the outcome");
                    return RecordResult::Applied { followers, overruled: None };
                }
                Decision::GiveUp(reason) => {
                    tracing::error!(%reason, "failed to record outcome");
                    return RecordResult::Abandoned;
                }
                Decision::Retry => {}
            }
            self.metrics.finish_retries.increment(1);
            env::sleep(backoff.next_delay()).await;
            if lease.is_some_and(|lease| !lease.is_valid(self.deps.env.clock.monotonic())) {
                break;
            }
        }
        tracing::warn!("gave up recording outcome; the run will be reclaimed");
        RecordResult::Abandoned
    }

    /// Returns the steps that are durably admitted after a finish, or `None` if that is not known yet.
    ///
    /// After a definite failure there are none. The permits are then given back, because the next attempt may be late.
    async fn admitted(
        &self,
        result: &Result<FinishOutcome, StoreError>,
        maybe_committed: bool,
        permits: &[StepPermit],
    ) -> Option<Vec<MessageId>> {
        match result {
            Ok(FinishOutcome::Admitted(admitted)) => Some(admitted.clone()),
            Ok(FinishOutcome::NotRecorded) if maybe_committed && !permits.is_empty() => {
                tracing::trace!("an unconfirmed commit may have admitted steps");
                let attempts = permits.iter().map(StepPermit::attempt).collect();
                self.deps.service.repository.journals().admitted_attempts(attempts).await.ok()
            }
            Err(_) if maybe_committed => None,
            Ok(_) | Err(_) => Some(Vec::new()),
        }
    }

    /// Builds the request that records `disposition` for `item` alone.
    fn new_finish(&self, item: &ClaimedWorkItem, disposition: Disposition) -> Finish {
        Finish {
            work_item_id: item.id,
            authority: FinishAuthority::Lease(item.lease),
            epoch: item.epoch,
            disposition,
            followers: Vec::new(),
            successor: None,
            admissions: Vec::new(),
            delay_max: Duration::ZERO,
            now: self.deps.env.now(),
        }
    }

    /// Counts the result of a claimed row's finish.
    ///
    /// Followers are only counted here. One that was discarded has made no attempt, and counts when it runs again.
    fn count(&self, row: &ClaimedRow, result: &RecordResult) {
        let followers = match result {
            RecordResult::Applied { followers, .. } => *followers,
            RecordResult::Continued(_) | RecordResult::Replaced => 0,
            RecordResult::NotRecorded => {
                tracing::trace!("the lease was lost before the outcome was recorded");
                self.metrics.leases_lost_at_finish.increment(1);
                return;
            }
            RecordResult::Abandoned | RecordResult::Unstorable(_) => {
                self.metrics.finishes_abandoned.increment(1);
                return;
            }
        };
        for (index, (_, disposition)) in row.streak.results[..followers].iter().enumerate() {
            self.metrics.record_outcome(result.tally(index + 1, Tally::from(disposition)));
        }
        for _ in 0..=followers {
            self.metrics.progress.record_finish(self.deps.env.clock.monotonic());
        }
    }
}

/// What is known about a finish that has been sent to the store.
#[derive(Debug, Clone, Copy)]
struct Sent {
    /// Whether its authority is a lease, as opposed to answers.
    has_lease: bool,
    /// Whether this or an earlier try has ended in an unconfirmed commit.
    maybe_committed: bool,
    /// The number of followers that it records along with the run.
    followers: usize,
}

/// What to do after one try at committing a finish.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// Stop with this result.
    Done(RecordResult),
    /// Send the same finish again after a backoff.
    Retry,
    /// Read the row, to learn whether an earlier try has committed or the lease was lost.
    CheckRow,
    /// Stop, because the store will never accept the finish, for this reason.
    GiveUp(String),
}

/// Interprets the store's `result` for a finish.
fn decide(result: Result<FinishOutcome, StoreError>, sent: Sent) -> Decision {
    let applied = |followers, overruled| Decision::Done(RecordResult::Applied { followers, overruled });
    match result {
        Ok(FinishOutcome::Continued(successor)) => Decision::Done(RecordResult::Continued(successor)),
        Ok(FinishOutcome::Applied | FinishOutcome::Admitted(_)) => applied(sent.followers, None),
        // In these three cases, the store has recorded only this many of the followers. The others stay queued.
        Ok(FinishOutcome::Truncated(followers)) => applied(followers, None),
        Ok(FinishOutcome::AccountChanged(followers)) => applied(followers, Some(Tally::ACCOUNT_CHANGED)),
        Ok(FinishOutcome::Postponed(followers)) => applied(followers, Some(Tally::POSTPONED)),
        Ok(FinishOutcome::NotRecorded) if !sent.maybe_committed => Decision::Done(RecordResult::NotRecorded),
        Ok(FinishOutcome::NotRecorded) if sent.has_lease => Decision::CheckRow,
        // Without a claim the row was never processing, so its state cannot show whether the commit has applied.
        Ok(FinishOutcome::NotRecorded) => Decision::Done(RecordResult::Abandoned),
        // No retry is needed: the publisher records the answers instead, and the run waits for a claim.
        Err(_) if !sent.maybe_committed && !sent.has_lease => Decision::Done(RecordResult::NotRecorded),
        Err(StoreError::Unstorable(reason)) => Decision::Done(RecordResult::Unstorable(reason)),
        Err(StoreError::Rejected(reason) | StoreError::InvalidState(reason)) => Decision::GiveUp(reason),
        Err(StoreError::Unknown(_) | StoreError::Busy { .. } | StoreError::Unavailable(_)) => Decision::Retry,
    }
}

/// Returns `true` if this claim's finish has committed: the attempt is unchanged and the row is no longer processing.
///
/// This misses a finish that takes back its attempt number, such as a release. That is safe: the caller then discards
/// the guest.
async fn already_applied(item: &ClaimedWorkItem, store: &Store) -> bool {
    match store.queries().work_item(item.id).await {
        Ok(Some(detail)) => detail.attempt == item.attempt && detail.state != WorkState::Processing,
        Ok(None) | Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decision_depends_on_the_authority_and_on_earlier_tries() {
        let leased = Sent { has_lease: true, maybe_committed: false, followers: 2 };
        let answered = Sent { has_lease: false, maybe_committed: false, followers: 0 };
        let unconfirmed = |sent: Sent| Sent { maybe_committed: true, ..sent };
        let applied = |followers| Decision::Done(RecordResult::Applied { followers, overruled: None });
        let reason = || "reason".to_owned();
        let cases = [
            (Ok(FinishOutcome::Applied), leased, applied(2)),
            (Ok(FinishOutcome::Truncated(1)), leased, applied(1)),
            (Ok(FinishOutcome::NotRecorded), leased, Decision::Done(RecordResult::NotRecorded)),
            (Ok(FinishOutcome::NotRecorded), answered, Decision::Done(RecordResult::NotRecorded)),
            (Ok(FinishOutcome::NotRecorded), unconfirmed(leased), Decision::CheckRow),
            (Ok(FinishOutcome::NotRecorded), unconfirmed(answered), Decision::Done(RecordResult::Abandoned)),
            (Err(StoreError::Unavailable(reason())), leased, Decision::Retry),
            (Err(StoreError::Unavailable(reason())), answered, Decision::Done(RecordResult::NotRecorded)),
            (Err(StoreError::Unavailable(reason())), unconfirmed(answered), Decision::Retry),
            (Err(StoreError::Unstorable(reason())), leased, Decision::Done(RecordResult::Unstorable(reason()))),
            (Err(StoreError::Rejected(reason())), leased, Decision::GiveUp(reason())),
        ];
        for (index, (result, sent, expected)) in cases.into_iter().enumerate() {
            assert_eq!(decide(result, sent), expected, "case {index}");
        }
    }
}
