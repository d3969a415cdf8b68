//! Resolves attempts without a recorded outcome, from previous owners or from this session.
//!
//! A direct attempt that has no claim is an *orphan*. It becomes a message, which the feed then delivers as
//! `publishing`, so that it is resolved like any other.

use std::collections::BTreeSet;
use std::time::Duration;

use forebay_core::model::destination::Destinations;
use forebay_store::{ShardLease, Store, StoreError};

use super::queues::Queues;
use super::time::{RETRY_DELAY, with_timeout};
use crate::claims::Claims;
use crate::clock::{Interval, TrustedClock};
use crate::database::IndexError;
use crate::recovery;

/// Looks up unresolved claims in the store, at a limited rate.
pub(super) struct Resolver<'s> {
    store: &'s Store,
    /// Earliest monotonic time for the next turn.
    retry_at: Duration,
    may_have_orphans: bool,
}

impl<'s> Resolver<'s> {
    pub(super) fn new(store: &'s Store) -> Self {
        Self { store, retry_at: Duration::ZERO, may_have_orphans: true }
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
        (claims.unresolved() > 0 || self.may_have_orphans) && clock.monotonic() >= self.retry_at && clock.is_trusted()
    }

    /// Resolves one batch unless the clock is untrusted, and returns its size.
    pub(super) async fn turn(
        &mut self,
        queues: &mut Queues,
        destinations: &Destinations,
        clock: &mut TrustedClock,
        lease: ShardLease,
    ) -> Result<usize, IndexError> {
        let Ok(now) = clock.read() else { return Ok(0) };
        if self.may_have_orphans {
            let adopted = with_timeout(self.adopt_orphans(&queues.claims, lease, now)).await;
            let adopted = adopted.inspect_err(|error| tracing::warn!(%error, "failed to recover direct attempts"));
            self.may_have_orphans = !adopted.as_ref().is_ok_and(|count| *count < recovery::ROWS_MAX as usize);
            // The messages that this has made are resolved without the usual delay.
            if !self.may_have_orphans
                && let Ok(count) = adopted
            {
                return Ok(count);
            }
        }
        self.retry_at = clock.monotonic() + RETRY_DELAY;
        let records = queues.claims.unresolved().min(recovery::ROWS_MAX as usize);
        self.resolve(queues, destinations, clock, lease, now).await?;
        Ok(records)
    }

    /// Turns a batch of orphans into messages, and returns its size.
    ///
    /// A claim lasts from before the admission until after the outcome. An attempt that has none after the read is
    /// therefore an orphan, or has ended since, and then the store ignores it.
    async fn adopt_orphans(&self, claims: &Claims, lease: ShardLease, now: Interval) -> Result<usize, StoreError> {
        let attempts = self.store.journals().direct_attempts(lease.shard).await?;
        let orphans = attempts.into_iter().filter(|attempt| !claims.has_direct(attempt.id));
        let orphans: Vec<_> = orphans.take(recovery::ROWS_MAX as usize).map(|attempt| (attempt, None)).collect();
        let count = orphans.len();
        if count > 0 {
            tracing::info!(shard = lease.shard.0, steps = count, "recovering direct attempts without an outcome");
            self.store.messages().record_direct_outcomes(lease, orphans, now.latest).await?;
        }
        Ok(count)
    }

    /// Resolves one batch of unresolved claims against the store. Store errors are logged and retried later.
    pub(super) async fn resolve(
        &self,
        queues: &mut Queues,
        destinations: &Destinations,
        clock: &mut TrustedClock,
        lease: ShardLease,
        now: Interval,
    ) -> Result<(), IndexError> {
        let keys = queues.claims.next_unresolved(recovery::ROWS_MAX as usize);
        let ids = Vec::from_iter(keys.iter().map(|key| key.id).collect::<BTreeSet<_>>());
        let request = async {
            let rows = self.store.messages().witnessed_entries(lease.shard, &ids).await?;
            recovery::recover_attempts(self.store, lease, destinations, rows, now).await
        };
        let rows = match with_timeout(request).await {
            Ok(rows) => rows,
            Err(error) => {
                tracing::warn!(%error, "failed to resolve attempts without a recorded outcome");
                return Ok(());
            }
        };
        queues.update(clock.estimate(), |batch, schedule, claims| {
            claims.resolve(batch, schedule, &keys, &rows);
            Ok(())
        })
    }
}
