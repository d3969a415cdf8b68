//! Decides whether this database owns the location, which it must before it deletes any object there.
//!
//! A copy of a database has the original's ID and rows, so nothing in it tells the two apart. The object `owner` names
//! the *places* of the database that owns the location, and the time at which one of its hosts last renewed that. A
//! place is the data directory's inode for SQLite, and the URL or the identity of a server. A failover keeps the URL,
//! and a new URL keeps the server.
//!
//! A snapshot of a disk, or a URL that is valid in two networks, has the same place as the original. It lacks the later
//! renewals, however, which hosts record in their data directories and on a server.
//!
//! Any other database leaves a *claim*, and takes over if the owner makes no renewal for long enough. The operator can
//! shorten that by deleting `owner`, as a move to a server does.
//!
//! A location within a SQLite store's data directory is copied with it, so the copy takes over at once. Its `owner`
//! still shows that it is a copy, whose work must be held.
//!
//! The wait for a takeover starts again with each renewal. A copy thus never takes over from an original that is in
//! use, whereas a database that has replaced the original does so unaided. Until then its discarded rows stay, so that
//! an erasure does not end early.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use forebay_core::health::Finding;
use forebay_core::model::ids::BlobId;
use forebay_core::model::retention::DAY;
use forebay_core::model::time::Timestamp;
use forebay_store::StoreError;
use object_store::{ObjectStore, ObjectStoreExt as _};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{BlobOptions, Blobs, OBJECTS_CHECK, object_path, size};
use crate::objects::{CheckError, ObjectLocation, OpenError, limit};

/// Number of the oldest blobs that a running host looks for, and again of the newest.
pub(super) const SAMPLE_BLOBS: u32 = 32;

const OWNER: &str = "owner";
/// The file in the data directory that has the time of this host's latest renewal.
const RENEWAL_FILE: &str = "blob_owner";

/// Number of the most recently used places that [`OWNER`] lists.
const PLACES_MAX: usize = 64;

/// The least time between two renewals by one host. The check of the object store makes one every ten minutes.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(300);
/// How long a claim must go unanswered if the owner is in the same place, as after a restore with new disks.
const SAME_PLACE_WAIT: Duration = Duration::from_secs(3_600);
/// How long any other claim must go unanswered. The original may only have been stopped for a while.
const OTHER_PLACE_WAIT: Duration = Duration::from_secs(7 * DAY.as_secs());

/// The contents of [`OWNER`]. If they cannot be parsed, the default matches no place.
#[derive(Default, Serialize, Deserialize)]
struct Owner {
    places: Vec<String>,
    /// Unix milliseconds. Each renewal raises it, whatever the clocks say.
    renewed_at: i64,
}

#[derive(Default, Serialize, Deserialize)]
struct Claim {
    /// The owner's latest renewal when the claim was made, or 0 if there was no owner.
    renewed_at: i64,
    /// Unix milliseconds.
    made_at: i64,
}

/// Whether this database may delete objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    Owner,
    /// Another database owns the location.
    Copy,
    /// The location has no owner and none of the blobs, like a directory whose disk is not mounted. A blob that is not
    /// found there is not gone.
    Elsewhere,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum OwnershipError {
    #[error(transparent)]
    Database(#[from] StoreError),
    #[error(transparent)]
    Objects(#[from] CheckError),
}

pub(super) struct Ownership {
    /// The place that the configuration decides. That of the server is read for each check.
    place: String,
    /// Whether the location is within the data directory of a SQLite store, so that any copy has its own.
    is_private: bool,
    is_location_configured: bool,
    data: Arc<dyn ObjectStore>,
    /// The monotonic time of this process's latest renewal.
    renewed_at: Mutex<Option<Duration>>,
}

impl Ownership {
    /// `location` must have been opened.
    pub(super) fn new(options: &BlobOptions, location: &ObjectLocation) -> Result<Self, OpenError> {
        let data = ObjectLocation::Directory(options.data.clone()).open()?;
        let (place, is_private) = match &options.database_url {
            Some(url) => (digest(&url.place()), false),
            None => (directory_place(&options.data), is_within(location, &options.data)),
        };
        let is_location_configured = options.is_location_configured;
        Ok(Self { place, is_private, is_location_configured, data, renewed_at: Mutex::default() })
    }
}

impl Standing {
    pub(super) fn finding(self, prefix: &[u8]) -> Option<Finding> {
        let (detail, remedy) = match self {
            Self::Owner => return None,
            Self::Copy => (
                "another copy of this database owns `objects.location`",
                format!(
                    "give a test copy a location of its own. If this database has replaced the other for good, delete \
                     `blobs/{}/{OWNER}` in the location, or wait until the other has been gone for a week",
                    HEXLOWER.encode(prefix)
                ),
            ),
            Self::Elsewhere => (
                "`objects.location` has none of this database's blobs",
                "mount its disk, or correct it. If the blobs are lost, the host accepts that after a week".to_owned(),
            ),
        };
        let detail = format!("{detail}, so no blob is deleted and erasures wait");
        Some(Finding::failure(OBJECTS_CHECK, detail).with_remedy(remedy))
    }
}

impl Blobs {
    /// Checks a private location, so that a copied data directory is held before anything starts. Any other location
    /// may be slow to answer, and is left to the repeated checks.
    pub(super) async fn check_private_location(&self) -> Result<(), StoreError> {
        if self.ownership.is_private
            && let Err(OwnershipError::Database(error)) = self.check_ownership().await
        {
            return Err(error);
        }
        // The repeated checks report a failure of the location.
        Ok(())
    }

    /// Finds out whether this database owns the location. Renews, takes or claims it accordingly.
    pub(super) async fn check_ownership(&self) -> Result<Standing, OwnershipError> {
        let Ownership { place, is_private, is_location_configured, data, renewed_at } = &self.ownership;
        // A renewal reaches the object last, so that is read first.
        let owner: Option<Owner> = read(&*self.objects, OWNER).await?;
        let mut places = vec![place.clone()];
        let mut known: i64 = read(&**data, RENEWAL_FILE).await?.unwrap_or(0);
        if self.store.is_shared() {
            let (server, recorded) = self.store.blobs().server_and_renewal().await?;
            places.push(digest(&server));
            known = known.max(recorded.as_millis());
        }
        let is_here = owner.as_ref().is_some_and(|owner| owner.places.iter().any(|place| places.contains(place)));
        let latest = owner.as_ref().map_or(0, |owner| owner.renewed_at);
        let is_owner = is_here && latest <= known;
        let now = self.env.clock.monotonic();
        if is_owner && renewed_at.lock().is_some_and(|at| now < at + RENEWAL_INTERVAL) {
            return Ok(Standing::Owner);
        }
        let standing = if is_owner || *is_private {
            Standing::Owner
        } else if owner.is_some() {
            Standing::Copy
        } else if known > 0 && *is_location_configured && self.lacks_all_blobs().await? {
            Standing::Elsewhere
        } else {
            Standing::Owner
        };
        // An `owner` without places is what a power failure can leave.
        let was_copied = !is_here && owner.as_ref().is_some_and(|owner| !owner.places.is_empty());
        // The original may send what is pending here too. Only a starting host concludes that.
        if (standing == Standing::Copy || was_copied) && renewed_at.lock().is_none() {
            self.store.rewinds().record_copy(place.clone()).await?;
        }
        let wait = if is_here { SAME_PLACE_WAIT } else { OTHER_PLACE_WAIT };
        if standing != Standing::Owner && self.claim(latest).await? < wait {
            return Ok(standing);
        }
        // The other hosts may reach this database by other URLs.
        if is_here && let Some(owner) = owner {
            let others = Vec::from_iter(owner.places.into_iter().filter(|other| !places.contains(other)));
            places.extend(others);
        }
        places.truncate(PLACES_MAX);
        let renewal = self.env.now().as_millis().max(latest.max(known).saturating_add(1));
        if self.store.is_shared() {
            self.store.blobs().record_renewal(Timestamp::from_millis(renewal)).await?;
        }
        write(&**data, RENEWAL_FILE, &renewal).await?;
        write(&*self.objects, OWNER, &Owner { places, renewed_at: renewal }).await?;
        *renewed_at.lock() = Some(now);
        if standing != Standing::Owner {
            tracing::warn!("took over `objects.location`, which no other copy of this database has used meanwhile");
            let _ = limit(self.objects.delete(&object_path(self.claim_name()))).await;
        }
        Ok(Standing::Owner)
    }

    /// Returns some of the blobs that should have an object, or may still have one.
    pub(super) async fn sample(&self) -> Result<Vec<BlobId>, StoreError> {
        let stored = self.store.blobs().catalog(SAMPLE_BLOBS).await?.blobs;
        let discarded = self.store.blobs().discarded(None).await?;
        Ok(stored.iter().map(|blob| blob.id).chain(discarded.iter().map(|(id, _)| *id)).collect())
    }

    async fn lacks_all_blobs(&self) -> Result<bool, OwnershipError> {
        let sample = self.sample().await?;
        for &id in &sample {
            if size(&*self.objects, id).await?.is_some() {
                return Ok(false);
            }
        }
        Ok(!sample.is_empty())
    }

    /// Claims the location from an owner whose latest renewal is `renewed_at`. Returns the age of that claim.
    async fn claim(&self, renewed_at: i64) -> Result<Duration, CheckError> {
        let name = self.claim_name();
        let now = self.env.now();
        let claim: Option<Claim> = read(&*self.objects, &name).await?;
        if let Some(claim) = claim.filter(|claim| claim.renewed_at == renewed_at && claim.made_at > 0) {
            return Ok(now.since(Timestamp::from_millis(claim.made_at)));
        }
        write(&*self.objects, &name, &Claim { renewed_at, made_at: now.as_millis() }).await?;
        Ok(Duration::ZERO)
    }

    fn claim_name(&self) -> String {
        format!("claim_{}", self.ownership.place)
    }
}

/// Leaves `location` to whichever database uses it next, if the SQLite store in `data` owns it.
pub(super) async fn release(location: &ObjectLocation, data: &Path) -> Result<(), CheckError> {
    // Opening a missing directory would create it, perhaps for the wrong user.
    if matches!(location, ObjectLocation::Directory(path) if !path.exists()) {
        return Ok(());
    }
    let objects = location.open()?;
    let Some(owner) = read::<Owner>(&*objects, OWNER).await? else { return Ok(()) };
    let known: i64 = read(&*ObjectLocation::Directory(data.to_owned()).open()?, RENEWAL_FILE).await?.unwrap_or(0);
    if is_within(location, data) || (owner.places.contains(&directory_place(data)) && owner.renewed_at <= known) {
        limit(objects.delete(&object_path(OWNER))).await?;
    }
    Ok(())
}

/// Identifies a directory, even after it is renamed or mounted elsewhere. The device's number would not outlast that.
fn directory_place(data: &Path) -> String {
    let identity = data.metadata().map(|metadata| (metadata.ino(), metadata.created().ok()));
    let (inode, created_at) = identity.unwrap_or_default();
    let created_at = created_at.and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok()).unwrap_or_default();
    digest(&format!("{inode}/{}", created_at.as_nanos()))
}

fn is_within(location: &ObjectLocation, data: &Path) -> bool {
    let ObjectLocation::Directory(path) = location else { return false };
    matches!((path.canonicalize(), data.canonicalize()), (Ok(path), Ok(data)) if path.starts_with(&data))
}

/// Keeps the names of servers out of the object store.
fn digest(place: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(place)[..16])
}

async fn read<T: DeserializeOwned + Default>(objects: &dyn ObjectStore, name: &str) -> Result<Option<T>, CheckError> {
    limit(async {
        match objects.get(&object_path(name)).await {
            Ok(object) => Ok(Some(serde_json::from_slice(&object.bytes().await?).unwrap_or_default())),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    })
    .await
}

async fn write(objects: &dyn ObjectStore, name: &str, value: &impl Serialize) -> Result<(), CheckError> {
    let contents = serde_json::to_vec(value).expect("the records are valid JSON");
    let path = object_path(name);
    limit(async { objects.put(&path, contents.into()).await.map(drop).map_err(CheckError::Write) }).await
}
