//! Records the traffic history behind the console's charts.
//!
//! The recorder periodically adds this process's [`traffic`] counts to the store. An idle host writes nothing.
//!
//! Nothing is counted twice. A crash or an unconfirmed commit loses the counts that were not yet stored.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_platform::traffic;
use forebay_store::{HistoryRange, SeriesCounts, Store, StoreError};
use tokio_util::sync::CancellationToken;

/// Counts are collected at multiples of this time, so that no collection spans two minutes.
const COLLECT_INTERVAL_MS: u64 = 10_000;
/// Time that shutdown waits for the last write.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Minutes of counts that are kept in memory while the store is unavailable.
const PENDING_MINUTES_MAX: usize = 24 * 60;

/// Background task that adds this host's traffic to the history.
pub struct Recorder {
    store: Store,
    env: Env,
    /// Counts that are not yet stored, by minute.
    pending: BTreeMap<Timestamp, SeriesCounts>,
}

impl Recorder {
    /// Creates a recorder.
    pub fn new(store: Store, env: Env) -> Self {
        Self { store, env, pending: BTreeMap::new() }
    }

    /// Records until `stop` is cancelled, and then once more.
    pub async fn run(mut self, stop: CancellationToken) {
        let record = async {
            let mut is_last = false;
            while !is_last {
                let now = self.env.now();
                let wait =
                    Duration::from_millis(COLLECT_INTERVAL_MS - now.as_millis().unsigned_abs() % COLLECT_INTERVAL_MS);
                is_last = stop.run_until_cancelled(env::sleep(wait)).await.is_none();
                // The chart of an hour has intervals of a minute, so this is the minute in which the wait began.
                self.collect(HistoryRange::Hour.align(now));
                if let Err(error) = self.flush().await {
                    tracing::debug!(%error, "failed to store traffic history");
                }
            }
        };
        let deadline = async {
            stop.cancelled().await;
            env::sleep(FINAL_WRITE_TIMEOUT).await;
        };
        tokio::select! {
            () = record => {}
            () = deadline => {}
        }
    }

    fn collect(&mut self, minute: Timestamp) {
        for (series, increase) in traffic::take() {
            *self.pending.entry(minute).or_default().entry(series).or_default() += increase;
        }
        if self.pending.len() > PENDING_MINUTES_MAX {
            self.pending.pop_first();
        }
    }

    async fn flush(&mut self) -> Result<(), StoreError> {
        while let Some((minute, counts)) = self.pending.pop_first() {
            let result = self.store.history().add(minute, counts.clone()).await;
            // These errors are transient, and nothing was written. After an unconfirmed commit, a retry might count
            // twice.
            if matches!(result, Err(StoreError::Busy { .. } | StoreError::Unavailable(_))) {
                self.pending.insert(minute, counts);
            }
            result?;
        }
        Ok(())
    }
}
