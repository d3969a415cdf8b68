//! Stores the audit entries of direct calls in the background.
//!
//! An operator's request waits for its entry to be durable. That commit would take longer than all the rest of a direct
//! call, so its entry is queued when it begins and again when it ends. A quick call's two versions become one write.
//!
//! A crash loses the entries of about one [`SAVE_INTERVAL`]. While the store fails, entries stay queued, and calls are
//! refused once there are [`QUEUED_MAX`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_api::AuditEntry;
use forebay_core::model::ids::AuditId;
use forebay_platform::env;
use forebay_store::{Store, StoreError};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::audit::log;
use crate::error::ApiError;

const SAVE_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The calls in progress can add one each.
const QUEUED_MAX: usize = 8_192;
const BATCH_ENTRIES_MAX: usize = 256;

/// The latest version of each entry that is not stored yet.
pub(crate) struct AuditQueue {
    store: Store,
    entries: Mutex<BTreeMap<AuditId, AuditEntry>>,
    queued: Notify,
}

/// The entry of a call in progress. If it is dropped, as after a disconnect, its status stays unknown.
pub(super) struct OpenEntry<'a> {
    queue: &'a AuditQueue,
    entry: AuditEntry,
}

impl AuditQueue {
    pub(crate) fn new(store: Store) -> Arc<Self> {
        Arc::new(Self { store, entries: Mutex::default(), queued: Notify::new() })
    }

    /// Queues the entry of a new call, which must not be made if this fails.
    pub(super) fn begin(&self, entry: AuditEntry) -> Result<OpenEntry<'_>, ApiError> {
        if self.entries.lock().len() >= QUEUED_MAX {
            return Err(StoreError::Unavailable("the call cannot be audited, so it was not made".to_owned()).into());
        }
        self.push(entry.clone());
        Ok(OpenEntry { queue: self, entry })
    }

    fn push(&self, entry: AuditEntry) {
        self.entries.lock().insert(entry.id, entry);
        self.queued.notify_one();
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
            env::sleep(SAVE_INTERVAL).await;
            while let Err(error) = self.save().await {
                tracing::warn!(%error, "failed to store the audit entries of direct calls; retrying");
                env::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Stores what is queued now. Cancel safe: an entry stays queued until it is stored.
    async fn save(&self) -> Result<(), StoreError> {
        let queued = Vec::from_iter(self.entries.lock().values().cloned());
        for batch in queued.chunks(BATCH_ENTRIES_MAX) {
            self.store.audit().save_all(batch.to_vec()).await?;
            let mut entries = self.entries.lock();
            for saved in batch {
                // The call may have ended meanwhile.
                if entries.get(&saved.id).is_some_and(|latest| latest.status == saved.status) {
                    entries.remove(&saved.id);
                }
            }
        }
        Ok(())
    }
}

impl OpenEntry<'_> {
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
