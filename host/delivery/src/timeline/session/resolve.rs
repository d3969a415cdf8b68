//! Resolves attempts without a recorded outcome, from previous owners or from this session.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use forebay_core::model::destination::Destinations;
use forebay_core::model::message::MessageEntry;
use forebay_store::{ShardLease, Store, UNSEQUENCED};

use super::queues::Queues;
use super::time::{RETRY_DELAY, SessionClock, with_timeout};
use crate::timeline::claims::Claims;
use crate::timeline::clock::Interval;
use crate::timeline::database::IndexError;
use crate::timeline::recovery;

/// Looks up unresolved claims in the store, at a limited rate.
pub(super) struct Resolver<'s> {
    store: &'s Store,
    /// Earliest monotonic time for the next turn.
    retry_at: Duration,
}

impl<'s> Resolver<'s> {
    pub(super) fn new(store: &'s Store) -> Self {
        Self { store, retry_at: Duration::ZERO }
    }

    /// Cancels the retry delay.
    pub(super) fn wake(&mut self) {
        self.retry_at = Duration::ZERO;
    }

    pub(super) fn is_due(&self, claims: &Claims, clock: &SessionClock) -> bool {
        claims.unresolved() > 0 && clock.monotonic() >= self.retry_at && clock.is_trusted()
    }

    /// Resolves one batch unless the clock is untrusted, and returns its size.
    pub(super) async fn turn(
        &mut self,
        queues: &mut Queues,
        destinations: &Destinations,
        clock: &mut SessionClock,
        lease: ShardLease,
    ) -> Result<usize, IndexError> {
        let Ok(now) = clock.read() else { return Ok(0) };
        self.retry_at = clock.monotonic() + RETRY_DELAY;
        let records = queues.claims().unresolved().min(recovery::ROWS_MAX as usize);
        self.resolve(queues, destinations, clock, lease, now).await?;
        Ok(records)
    }

    /// Resolves one batch of unresolved claims against the store. Store errors are logged and retried later.
    pub(super) async fn resolve(
        &self,
        queues: &mut Queues,
        destinations: &Destinations,
        clock: &mut SessionClock,
        lease: ShardLease,
        now: Interval,
    ) -> Result<(), IndexError> {
        let mut keys = queues.next_unresolved(recovery::ROWS_MAX as usize);
        let ids = Vec::from_iter(keys.iter().map(|key| key.id).collect::<BTreeSet<_>>());
        let indexed: HashSet<_> = keys.iter().filter(|key| !key.is_direct()).map(|key| key.id).collect();
        let claims = queues.claims();
        let request = async {
            let rows = self.store.witnessed_entries(&ids).await?;
            // A step that has joined the feed is no longer its direct claim's, and may be in flight under another.
            let (own, others): (Vec<_>, Vec<_>) =
                rows.into_iter().partition(|row| row.seq == UNSEQUENCED || indexed.contains(&row.id));
            let is_unsent = |row: &MessageEntry| row.seq == UNSEQUENCED && claims.is_unsent(row.id);
            Ok([recovery::recover_attempts(self.store, lease, destinations, own, now, is_unsent).await?, others]
                .concat())
        };
        let rows = match with_timeout(request).await {
            Ok(rows) => rows,
            Err(error) => {
                tracing::warn!(%error, "failed to resolve attempts without a recorded outcome");
                return Ok(());
            }
        };
        keys.retain(|key| !claims.may_commit_late(key, now.earliest) || rows.iter().any(|row| row.id == key.id));
        queues.update(clock.now(), |batch, schedule, claims| {
            claims.resolve(batch, schedule, &keys, &rows);
            Ok(())
        })
    }
}
