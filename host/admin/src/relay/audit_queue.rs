//! Stores the audit entries of direct calls, in batches.
//!
//! A call waits until its entry is durable, and the calls that arrive meanwhile share the next commit. Nothing waits for
//! a call's status, which goes with the next batch. A call therefore costs one commit, where an operator's request has
//! two, and a flood of calls has only one request in the store's queue.
//!
//! While the store fails, entries stay queued, and calls are refused.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_api::AuditEntry;
use forebay_core::model::ids::AuditId;
use forebay_platform::env;
use forebay_store::{Store, StoreError};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::timeout_at;

use crate::audit::{ENTRY_TIMEOUT, log};
use crate::error::ApiError;

/// Longest time for which a status waits to share a commit with a new call.
const STATUS_DELAY: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The calls in progress can add one each.
const QUEUED_MAX: usize = 8_192;
const BATCH_ENTRIES_MAX: usize = 256;

/// The entries that are not stored yet.
pub(crate) struct AuditQueue {
    store: Store,
    pending: Mutex<Pending>,
    /// The first so many [versions](Pending::versions) are durable.
    saved: watch::Sender<u64>,
    queued: Notify,
    call_waits: Notify,
}

#[derive(Clone, Default)]
struct Pending {
    /// The latest version of each entry.
    entries: BTreeMap<AuditId, AuditEntry>,
    /// Number of versions that have ever been queued.
    versions: u64,
}

/// The entry of a call in progress. If it is dropped, as after a disconnect, its status stays unknown.
pub(super) struct OpenEntry<'a> {
    queue: &'a AuditQueue,
    entry: AuditEntry,
    version: u64,
}

impl AuditQueue {
    pub(crate) fn new(store: Store) -> Arc<Self> {
        Arc::new(Self {
            store,
            pending: Mutex::default(),
            saved: watch::Sender::default(),
            queued: Notify::new(),
            call_waits: Notify::new(),
        })
    }

    /// Queues the entry of a new call, which must wait for [`OpenEntry::until_durable`] before it is made.
    pub(super) fn begin(&self, entry: AuditEntry) -> Result<OpenEntry<'_>, ApiError> {
        if self.pending.lock().entries.len() >= QUEUED_MAX {
            return Err(not_audited());
        }
        let version = self.push(entry.clone());
        self.call_waits.notify_one();
        Ok(OpenEntry { queue: self, entry, version })
    }

    /// Queues a version of an entry, and returns its number.
    fn push(&self, entry: AuditEntry) -> u64 {
        let mut pending = self.pending.lock();
        pending.entries.insert(entry.id, entry);
        pending.versions += 1;
        self.queued.notify_one();
        pending.versions
    }

    /// Stores entries until `serving` has ended, and then those that are left.
    pub(crate) async fn save_during(&self, serving: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = serving => {}
            () = self.keep_saving() => {}
        }
        if let Err(error) = self.save().await {
            tracing::warn!(%error, "failed to store the audit entries of the last direct calls");
        }
    }

    async fn keep_saving(&self) {
        loop {
            self.queued.notified().await;
            drop(timeout_at(env::deadline(STATUS_DELAY), self.call_waits.notified()).await);
            while let Err(error) = self.save().await {
                tracing::warn!(%error, "failed to store the audit entries of direct calls; retrying");
                env::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Stores what is queued now. Cancel safe: an entry stays queued until it is stored.
    async fn save(&self) -> Result<(), StoreError> {
        let Pending { entries, versions } = self.pending.lock().clone();
        let queued = Vec::from_iter(entries.into_values());
        for batch in queued.chunks(BATCH_ENTRIES_MAX) {
            self.store.audit().save_all(batch.to_vec()).await?;
            let entries = &mut self.pending.lock().entries;
            for saved in batch {
                // The call may have ended meanwhile.
                if entries.get(&saved.id).is_some_and(|latest| latest.status == saved.status) {
                    entries.remove(&saved.id);
                }
            }
        }
        self.saved.send_replace(versions);
        Ok(())
    }
}

fn not_audited() -> ApiError {
    StoreError::Unavailable("the call cannot be audited, so it was not made".to_owned()).into()
}

impl OpenEntry<'_> {
    /// Waits until the entry is durable, for at most [`ENTRY_TIMEOUT`].
    pub(super) async fn until_durable(&self) -> Result<(), ApiError> {
        let mut saved = self.queue.saved.subscribe();
        match timeout_at(env::deadline(ENTRY_TIMEOUT), saved.wait_for(|saved| *saved >= self.version)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(not_audited()),
        }
    }

    /// Records the status of the response, and the code of the `error` if that is the host's.
    pub(super) fn finish(mut self, status: u16, error: Option<&str>) {
        self.entry.status = Some(status);
        self.entry.details.extend(error.map(|code| ("error".to_owned(), code.into())));
        self.queue.push(self.entry.clone());
    }
}

impl Drop for OpenEntry<'_> {
    fn drop(&mut self) {
        log(&self.entry);
    }
}

#[cfg(test)]
mod tests {
    use forebay_store::testing::Fixture;
    use forebay_store::{AuditFilter, PageRequest};

    use super::*;
    use crate::error_codes;

    #[tokio::test]
    async fn call_is_refused_until_a_full_queue_is_stored() {
        let fixture = Fixture::new().await;
        let queue = AuditQueue::new(fixture.store.clone());
        let entry = || AuditEntry {
            id: AuditId::new(fixture.env.now(), fixture.env.id_entropy()),
            at: fixture.env.now(),
            actor: "app".to_owned(),
            address: String::new(),
            operation: "direct_call".to_owned(),
            path: String::new(),
            tenant: None,
            details: serde_json::Map::new(),
            status: None,
        };
        for _ in 0..QUEUED_MAX {
            queue.begin(entry()).unwrap().finish(204, None);
        }
        assert_eq!(queue.begin(entry()).err().map(|error| error.code()), Some(error_codes::STORE_UNAVAILABLE));
        queue.save_during(async {}).await;
        assert!(queue.begin(entry()).is_ok());
        let page = fixture.store.audit().list(&AuditFilter::default(), PageRequest { after: None, limit: 1 }).await;
        assert_eq!(page.unwrap().items[0].status, Some(204));
    }
}
