//! Finds out what became of attempts without a recorded outcome, from previous owners of the shard or from this one.
//!
//! The session calls [`Resolver::turn`] while it has such unresolved claims, which reads their rows. Each attempt
//! belongs to an epoch. While the host of that epoch may still record the outcome, the epoch is *live*, and the row is
//! only polled. The outcome is not put into the feed, where it could arrive after the next attempt has begun. Any other
//! attempt goes to `recovery`.
//!
//! A direct attempt without a claim is an *orphan*. An orphan is converted to a message, which the feed then delivers
//! as `publishing`, so that it is resolved like any other.
//!
//! A claim begins before the attempt's Publish Admission.

use std::collections::BTreeSet;
use std::time::Duration;

use forebay_core::model::destination::Destinations;
use forebay_core::model::message::{MessageEntry, MessageState};
use forebay_core::model::time::Timestamp;
use forebay_store::{ShardLease, Store, StoreError, UNSEQUENCED};

use super::queues::Queues;
use super::time::{RETRY_DELAY, with_timeout};
use crate::claims::Claims;
use crate::clock::{Interval, TrustedClock};
use crate::database::IndexError;
use crate::epochs::Epochs;
use crate::{feed, recovery};

/// Interval at which the rows of inherited attempts are read. An ordered lane loses up to this much behind one.
const INHERITED_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Looks up unresolved claims in the store, at a limited rate.
pub(super) struct Resolver<'s> {
    store: &'s Store,
    epochs: &'s Epochs,
    /// Earliest monotonic time for the next turn.
    retry_at: Duration,
    may_have_orphans: bool,
}

impl<'s> Resolver<'s> {
    pub(super) fn new(store: &'s Store, epochs: &'s Epochs) -> Self {
        Self { store, epochs, retry_at: Duration::ZERO, may_have_orphans: false }
    }

    /// Returns all attempts that previous owners have left without an outcome, as messages that are in the feed.
    pub(super) async fn inherited_attempts(
        &self,
        claims: &Claims,
        lease: ShardLease,
        now: Timestamp,
    ) -> Result<Vec<MessageEntry>, StoreError> {
        // A full batch means that there may be more orphans.
        while self.adopt_orphans(claims, lease, now).await? == recovery::ROWS_MAX as usize {}
        let messages = self.store.messages();
        let mut attempts: Vec<MessageEntry> = Vec::new();
        loop {
            let after = attempts.last().map(|row| row.id);
            let rows = messages.publishing_entries(lease.shard, after, recovery::ROWS_MAX).await?;
            if rows.is_empty() {
                return Ok(attempts);
            }
            // A new message waits in the *outbox* table until it gets its sequence number in the feed. Before that, the
            // shard's index cannot hold it, so its attempt would not count against its lane's limits. Such messages are
            // therefore numbered first, and the page is read again.
            if rows.iter().any(|row| row.seq == UNSEQUENCED) && messages.outbox_len(lease.shard).await? > 0 {
                messages.sequence(lease.shard, feed::PAGE_ROWS_MAX).await?;
            } else {
                attempts.extend(rows);
            }
        }
    }

    /// Returns the time until the next turn, if one is needed.
    pub(super) fn due_in(&self, claims: &Claims, monotonic: Duration) -> Option<Duration> {
        (claims.unresolved() > 0 || self.may_have_orphans).then(|| self.retry_at.saturating_sub(monotonic))
    }

    /// Cancels the retry delay.
    pub(super) fn wake(&mut self) {
        self.retry_at = Duration::ZERO;
    }

    /// Makes the next turn look for orphans.
    pub(super) fn find_orphans(&mut self) {
        self.may_have_orphans = true;
    }

    pub(super) fn is_due(&self, claims: &Claims, clock: &TrustedClock) -> bool {
        self.due_in(claims, clock.monotonic()) == Some(Duration::ZERO) && clock.is_trusted()
    }

    /// Resolves one batch unless the clock is untrusted, and returns its size.
    ///
    /// The clock is *untrusted* while it is unstable or too imprecise. Recovery decides whether a message has expired,
    /// which must not rest on a wrong time.
    pub(super) async fn turn(
        &mut self,
        queues: &mut Queues,
        destinations: &Destinations,
        clock: &mut TrustedClock,
        lease: ShardLease,
    ) -> Result<usize, IndexError> {
        let Ok(now) = clock.read() else { return Ok(0) };
        if self.may_have_orphans {
            match with_timeout(self.adopt_orphans(&queues.claims, lease, now.latest)).await {
                Ok(count) if count < recovery::ROWS_MAX as usize => {
                    self.may_have_orphans = false;
                    // Returning before `retry_at` is set lets the new messages be resolved without the usual delay.
                    return Ok(count);
                }
                // A full batch means that there may be more orphans.
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "failed to recover direct attempts"),
            }
        }
        // An *inherited* attempt was started before this session, and may end at any moment on its host.
        let delay = if queues.claims.inherited() > 0 { INHERITED_POLL_INTERVAL } else { RETRY_DELAY };
        self.retry_at = clock.monotonic() + delay;
        let records = queues.claims.unresolved().min(recovery::ROWS_MAX as usize);
        self.resolve(queues, destinations, clock, lease, now).await?;
        Ok(records)
    }

    /// Converts a batch of orphans into messages, and returns its size.
    ///
    /// A claim lasts from before the admission until after the outcome. An attempt that has no claim after the
    /// read is therefore an orphan, or has ended since the read, in which case the store ignores it.
    async fn adopt_orphans(&self, claims: &Claims, lease: ShardLease, now: Timestamp) -> Result<usize, StoreError> {
        let attempts = self.store.journals().direct_attempts(lease.shard).await?;
        let orphans = attempts.into_iter().filter(|attempt| !claims.has_direct(attempt.id));
        let orphans: Vec<_> = orphans.take(recovery::ROWS_MAX as usize).map(|attempt| (attempt, None)).collect();
        let count = orphans.len();
        if count > 0 {
            tracing::info!(shard = lease.shard.0, steps = count, "recovering direct attempts without an outcome");
            self.store.messages().record_direct_outcomes(lease, orphans, now).await?;
        }
        Ok(count)
    }

    /// Resolves one batch of unresolved claims against the store. Store errors are logged and retried later.
    pub(super) async fn resolve(
        &mut self,
        queues: &mut Queues,
        destinations: &Destinations,
        clock: &mut TrustedClock,
        lease: ShardLease,
        now: Interval,
    ) -> Result<(), IndexError> {
        let keys = queues.claims.next_unresolved(recovery::ROWS_MAX as usize);
        let ids = Vec::from_iter(keys.iter().map(|key| key.id).collect::<BTreeSet<_>>());
        let live = self.epochs.live();
        // An operator's command can requeue a message while it is being sent, which gives it a second claim. If that
        // one is unresolved, the `publishing` row still belongs to the first, and must not be recovered.
        let active = queues.claims.active();
        let request = async {
            let mut rows = self.store.messages().witnessed_entries(lease.shard, &ids).await?;
            // Nobody will record these outcomes: the attempt's epoch is an earlier one that is no longer live, or it is
            // this session's own and nothing is sending the message. Recovery ends them as attempts whose outcome is
            // unknown.
            let abandoned = rows.iter_mut().filter(|row| {
                row.state == MessageState::Publishing
                    && lease.shard_epoch().may_recover(row.admitted_epoch, &live)
                    && !active.contains(&row.id)
            });
            recovery::recover_attempts(self.store, lease, destinations, abandoned.collect(), now).await?;
            Ok(rows)
        };
        let rows = match with_timeout(request).await {
            Ok(rows) => rows,
            Err(error) => {
                tracing::warn!(%error, "failed to resolve attempts without a recorded outcome");
                self.retry_at = clock.monotonic() + RETRY_DELAY;
                return Ok(());
            }
        };
        queues.update(clock.estimate(), |batch, schedule, claims| {
            claims.resolve(batch, schedule, &keys, &rows);
            Ok(())
        })
    }
}
