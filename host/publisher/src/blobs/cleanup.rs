//! The task that deletes the objects of discarded blobs, and objects that have no row. Every host runs it.
//!
//! Retention, an erasure or a failed write marks a blob's row as *discarded*, and this task then deletes the object,
//! and the row last.
//!
//! An object without a row is an *orphan*. The database may have lost the row in a failover or the restore of a backup,
//! or a host with another object store may have deleted it.
//!
//! A copy of the database would take the original's objects for both, so each deletion first checks the
//! [ownership](super::ownership) of the location.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use forebay_core::model::ids::{BlobId, HostId};
use forebay_core::model::retention::DAY;
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use forebay_platform::job::Job;
use forebay_store::BlobRow;
use futures_util::StreamExt as _;
use metrics::counter;
use object_store::multipart::MultipartStore as _;
use object_store::{MultipartId, ObjectMeta, ObjectStoreExt as _};
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

use super::ownership::{OwnershipError, Standing};
use super::{BLOBS, Backend, Blobs, OPERATION_TIMEOUT, Unavailable, object_path, size};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause if the ownership of the location cannot be proved.
const NOT_OWNED_PAUSE: Duration = Duration::from_secs(15);
/// Time from startup to the first search for objects without a row. It is repeated daily.
const ORPHAN_SEARCH_DELAY: Duration = Duration::from_secs(3_600);
/// Such objects are kept until they are this old, which leaves time to undo the restore of a wrong backup.
const ORPHAN_AGE_MIN: Duration = Duration::from_secs(7 * 86_400);
/// Number of objects whose rows are looked up together.
const PAGE_OBJECTS: usize = 128;

struct Discards<'a>(&'a Blobs);

impl Job for Discards<'_> {
    async fn round(&mut self) -> Duration {
        if self.0.delete_discarded().await { POLL_INTERVAL } else { NOT_OWNED_PAUSE }
    }

    async fn pause(&mut self, duration: Duration) {
        self.0.store.pause(duration).await;
    }
}

struct OrphanSearch<'a>(&'a Blobs);

impl Job for OrphanSearch<'_> {
    async fn round(&mut self) -> Duration {
        // A hold stops all work after a loss of rows, until an operator has checked the database. Nothing is deleted
        // meanwhile.
        if !self.0.store.tenants().directory().is_on_hold() {
            let _ = self.0.delete_orphans().await;
        }
        DAY
    }
}

impl Blobs {
    /// Deletes objects until `stop` is cancelled. Failures are reported, and made up for by the next round.
    pub async fn run_cleanup(self: Arc<Self>, stop: CancellationToken) {
        let discarded = Discards(&self).repeat_after(POLL_INTERVAL);
        let orphans = OrphanSearch(&self).repeat_after(ORPHAN_SEARCH_DELAY);
        stop.run_until_cancelled(async { tokio::join!(discarded, orphans) }).await;
    }

    /// Deletes the contents of discarded blobs, and then their rows. The store reports its own failures.
    ///
    /// Returns `false` if it had objects to delete, but no proof that this database owns the location.
    pub(super) async fn delete_discarded(&self) -> bool {
        // An isolated host does not share the other hosts' location. It would not find their objects, and would take
        // them for deleted.
        if self.is_isolated.load(Ordering::Relaxed) {
            return true;
        }
        let mut is_owner = true;
        let mut cursor = None;
        while let Ok(page) = self.store.blobs().discarded(cursor).await
            && let Some((last, _)) = page.last()
        {
            cursor = Some(*last);
            let ids = Vec::from_iter(page.iter().map(|(id, _)| *id));
            if self.store.blobs().delete_parts(&ids).await.is_err() {
                break;
            }
            is_owner = is_owner && self.owns_location().await == Ok(true);
            let mut deleted = Vec::new();
            for (id, upload) in page {
                let is_gone = if is_owner {
                    self.delete_object(id, upload).await.is_ok()
                } else {
                    // What has only been in this database is nobody else's.
                    self.uses_database && matches!(size(&*self.objects, id).await, Ok(None))
                };
                if is_gone {
                    deleted.push(id);
                }
            }
            if self.store.blobs().forget(&deleted).await.is_ok() {
                counter!(BLOBS, "event" => "deleted").increment(deleted.len() as u64);
            }
        }
        is_owner
    }

    pub(super) async fn delete_orphans(&self) -> Result<(), Unavailable> {
        if !self.owns_location().await? {
            return Ok(());
        }
        let mut pages = self.objects.list(None).chunks(PAGE_OBJECTS);
        loop {
            // `threaded` only matters in simulation tests, which must know when a future waits for another thread.
            let page = timeout_at(env::deadline(OPERATION_TIMEOUT), env::threaded(pages.next())).await;
            let Some(page) = page.map_err(|_| self.fail(Unavailable::Objects, "a listing timed out"))? else {
                return Ok(());
            };
            let mut ids = Vec::new();
            for object in page {
                let object = object.map_err(|error| self.fail(Unavailable::Objects, error))?;
                ids.extend(self.id_if_old::<BlobId>(&object));
                // Each host writes a marker, so that the others can tell that they share its location. A running host
                // keeps rewriting it, so an old one is left over. One that cannot be deleted is harmless.
                if self.id_if_old::<HostId>(&object).is_some() {
                    let _ = timeout_at(env::deadline(OPERATION_TIMEOUT), self.objects.delete(&object.location)).await;
                }
            }
            let rows = self.store.blobs().find(&ids).await.map_err(|error| self.database_failed(&error))?;
            let known: HashSet<BlobId> = rows.iter().map(BlobRow::id).collect();
            ids.retain(|id| !known.contains(id));
            for id in ids {
                self.delete_object(id, None).await?;
                tracing::info!(blob = %id, "deleted a blob that the database does not know");
            }
        }
    }

    fn id_if_old<Id: std::str::FromStr>(&self, object: &ObjectMeta) -> Option<Id> {
        let age = self.env.now().since(Timestamp::from_millis(object.last_modified.timestamp_millis()));
        if age < ORPHAN_AGE_MIN {
            return None;
        }
        object.location.filename()?.parse().ok()
    }

    async fn owns_location(&self) -> Result<bool, Unavailable> {
        match self.check_ownership().await {
            Ok(standing) => Ok(standing == Standing::Owner),
            Err(OwnershipError::Database(error)) => Err(self.database_failed(&error)),
            Err(OwnershipError::Objects(error)) => Err(self.fail(Unavailable::Objects, error)),
        }
    }

    /// Deletes an object and the parts of its upload, if they exist.
    pub(super) async fn delete_object(&self, id: BlobId, upload: Option<MultipartId>) -> Result<(), Unavailable> {
        let path = object_path(id);
        let unless_gone = |result| match result {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            other => other,
        };
        let delete = async {
            if let (Backend::Bucket(bucket), Some(upload)) = (&self.backend, &upload) {
                unless_gone(bucket.abort_multipart(&path, upload).await)?;
            }
            unless_gone(self.objects.delete(&path).await)
        };
        self.attempt(id, delete).await
    }
}
