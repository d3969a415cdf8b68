//! Retries a message at once when the credential that its destination rejected has been replaced.
//!
//! The row of such a message has the fingerprint of the credential that it was sent with. A background task on each
//! shard's owner scans those rows. It compares each fingerprint with that of the credential that it would send now. It
//! therefore does not matter how, where or when the credential was replaced.
//!
//! Waking the messages in the transaction that replaces the credential would miss a rejection that is still in flight,
//! a host that has yet to load the new key, and a change of a secret's file. Access tokens are no part of a
//! fingerprint, because rejections and refreshes would then cause each other.
//!
//! Invariant: only the host that would make the next attempt compares. Hosts may differ in their configuration or
//! secret files, and would otherwise keep retrying each other's messages.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::message::MessageEntry;
use forebay_platform::env::{self, Env};
use forebay_publisher::Publisher;
use forebay_store::{RejectedMessage, ShardId, Store, StoreError};

use super::ShardHandle;
use super::context::ShardContext;
use super::request::ShardRequest;
use super::status::ShardStatus;

/// Time between two scans.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Rows per shard and query. A scan skips the rest of those that have the same credential.
const PAGE_ROWS_MAX: u32 = 64;
/// Time between two queries of a scan, which bounds its load on the database.
const PAGE_PAUSE: Duration = Duration::from_millis(20);
/// Pages of backlogs that are made due between two scans. Their pauses add up to [`SCAN_INTERVAL`].
const BACKLOG_PAGES_MAX: usize = 50;

/// A scan reads at most about a page for each fingerprint, so that a large backlog does not delay the others. This
/// lists the shards and replaced fingerprints that may have further messages to make due.
type Backlogs = VecDeque<(ShardId, u64)>;

/// Scans the shards that are active on this host, until it stops.
pub(super) fn spawn(ctx: &ShardContext, shards: &[ShardHandle]) {
    let scanner = Arc::new(Scanner {
        store: ctx.store.clone(),
        publisher: ctx.publisher.clone(),
        env: ctx.env.clone(),
        shards: shards.iter().map(|shard| Arc::clone(&shard.status)).collect(),
    });
    let stop = ctx.stop.clone();
    env::spawn("rejected messages", async move {
        let task = || {
            let scans = stop.clone().run_until_cancelled_owned(Arc::clone(&scanner).run());
            async move {
                scans.await;
            }
        };
        if let Err(error) = env::restart_on_panic("rejected messages", env::RESTART_DELAY, &stop, task).await {
            tracing::error!(%error, "rejected messages will wait for their retries even after a new credential");
        }
    });
}

struct Scanner {
    store: Store,
    publisher: Publisher,
    env: Env,
    /// Indexed by shard.
    shards: Vec<Arc<ShardStatus>>,
}

impl Scanner {
    async fn run(self: Arc<Self>) {
        loop {
            if let Err(error) = self.round().await {
                tracing::debug!(%error, "failed to look for rejected messages");
                env::sleep(SCAN_INTERVAL).await;
            }
        }
    }

    /// Scans once, and spends the time until the next scan on the backlogs, a page of each in rotation.
    async fn round(&self) -> Result<(), StoreError> {
        let mut backlogs = Backlogs::new();
        if self.scan(&mut backlogs).await? == 0 {
            // This waits longer while the database does not change, since no message can be rejected without a write.
            self.store.pause(SCAN_INTERVAL).await;
            return Ok(());
        }
        for _ in 0..BACKLOG_PAGES_MAX {
            let Some((shard, fingerprint)) = backlogs.pop_front() else {
                // There are rejected messages, and a secret's file can change without any write to the database. So
                // this is a plain sleep, which does not grow longer while the database is idle.
                env::sleep(SCAN_INTERVAL).await;
                break;
            };
            env::sleep(PAGE_PAUSE).await;
            if self.status(shard).is_active() {
                let mut page = self.store.messages().rejected(&[(shard, fingerprint)], PAGE_ROWS_MAX).await?;
                page.retain(|row| row.rejected_with == fingerprint);
                self.retry_outdated(shard, page, &mut backlogs).await?;
            }
        }
        Ok(())
    }

    /// Visits every fingerprint of the active shards once, and returns the number of rows read.
    async fn scan(&self, backlogs: &mut Backlogs) -> Result<usize, StoreError> {
        let mut cursors = Vec::from_iter((0..self.store.shard_count()).map(|id| (ShardId(id), 0)));
        let mut rows_read = 0;
        loop {
            cursors.retain(|(shard, _)| self.status(*shard).is_active());
            if cursors.is_empty() {
                return Ok(rows_read);
            }
            if rows_read > 0 {
                env::sleep(PAGE_PAUSE).await;
            }
            let mut pages: BTreeMap<ShardId, Vec<RejectedMessage>> = BTreeMap::new();
            for row in self.store.messages().rejected(&cursors, PAGE_ROWS_MAX).await? {
                rows_read += 1;
                pages.entry(row.shard).or_default().push(row);
            }
            cursors.clear();
            for (shard, page) in pages {
                if let Some(next) = self.retry_outdated(shard, page, backlogs).await? {
                    cursors.push((shard, next));
                }
            }
        }
    }

    /// Makes those messages due whose credential has been replaced. Returns the start of the next page, if any.
    async fn retry_outdated(
        &self,
        shard: ShardId,
        mut page: Vec<RejectedMessage>,
        backlogs: &mut Backlogs,
    ) -> Result<Option<u64>, StoreError> {
        page.sort_by_key(|row| row.rejected_with);
        let outdated = self.close_circuits(shard, &page);
        let has_retried = !outdated.is_empty() && self.store.messages().retry_now(outdated, self.env.now()).await? > 0;
        // A page that is not full is the shard's last.
        let Some(last) = page.get(PAGE_ROWS_MAX as usize - 1) else { return Ok(None) };
        // A retried message loses its fingerprint, so another query for that fingerprint finds the rest.
        if has_retried {
            backlogs.push_back((shard, last.rejected_with));
        }
        Ok(Some(last.rejected_with + 1))
    }

    /// Closes the circuit of each replaced credential in a sorted page, and returns the messages that were sent with
    /// one. The rejections may have opened the circuit breaker of that endpoint, which would delay the retries.
    fn close_circuits(&self, shard: ShardId, page: &[RejectedMessage]) -> Vec<MessageEntry> {
        let mut outdated = Vec::new();
        // A fingerprint belongs to one endpoint.
        for rows in page.chunk_by(|left, right| left.rejected_with == right.rejected_with) {
            let endpoint = rows[0].entry.endpoint();
            if self.publisher.next_fingerprint(&endpoint).is_none_or(|next| next == rows[0].rejected_with) {
                continue;
            }
            if let Some(session) = self.status(shard).request_sender() {
                // The circuit belongs to the shard's event loop. If that is too busy to take the request, the circuit
                // closes after its next trial requests instead.
                _ = session.try_send(ShardRequest::CloseCircuit(endpoint));
            }
            outdated.extend(rows.iter().map(|row| row.entry.clone()));
        }
        outdated
    }

    fn status(&self, shard: ShardId) -> &ShardStatus {
        &self.shards[usize::from(shard.0)]
    }
}
