//! Checks that a location is the one that the other hosts use, and that it holds the store's blobs.
//!
//! The *location* is the directory or bucket that holds the blobs. The *catalog* is what the database expects there:
//! the live hosts, and a sample of the blobs.
//!
//! Each host writes a marker beside the blobs before its first heartbeat. A location is shared if it has the marker of
//! every live host. The database thus records no location, and a move, a restore or a new disk needs no procedure.
//!
//! A host that cannot see an older one is *isolated*. It postpones the downloads that can be repeated, and leaves
//! deletions to the others, so that the blobs stay in one place.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use data_encoding::HEXLOWER;
use forebay_core::health::{Finding, abbreviate};
use forebay_core::model::ids::HostId;
use forebay_store::{BlobCatalog, StoreError};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::memory::InMemory;
use object_store::{ObjectStore, ObjectStoreExt as _, PutPayload};

use super::ownership::{OwnershipError, SAMPLE_BLOBS};
use super::{Backend, BlobOptions, Blobs, object_path, size};
use crate::objects::{CheckError, ObjectLocation, limit};

/// Name of the findings.
pub const OBJECTS_CHECK: &str = "object store";

const CONCURRENT_REQUESTS_MAX: usize = 16;
const IDS_LISTED_MAX: usize = 3;

/// Checks the location without writing to it. `load` reads the catalog, as often as necessary.
pub async fn inspect<F>(options: &BlobOptions, mut catalog: BlobCatalog, load: impl Fn() -> F) -> Vec<Finding>
where
    F: Future<Output = Result<BlobCatalog, StoreError>>,
{
    if options.uses_database() {
        catalog.hosts.clear();
    }
    let location = options.location.join(&HEXLOWER.encode(&catalog.prefix));
    let objects: Result<Arc<dyn ObjectStore>, _> = match &location {
        // Opening a missing directory would create it, perhaps for the wrong user. An empty store gives the same
        // findings.
        ObjectLocation::Directory(path) if matches!(path.try_exists(), Ok(false)) => Ok(Arc::new(InMemory::new())),
        location => location.open(),
    };
    let absent = match objects {
        Ok(objects) => find_absent(&*objects, &catalog, load).await,
        Err(error) => Err(CheckError::Open(error)),
    };
    absent.map_or_else(|error| vec![unusable(&error)], |absent| describe(&catalog, &absent))
}

impl Blobs {
    /// Writes the marker of `host`, checks the location and its ownership, and decides whether the host is isolated.
    ///
    /// # Errors
    ///
    /// Fails if the database does, which says nothing about the location.
    pub async fn inspect(&self, host: HostId) -> Result<Vec<Finding>, StoreError> {
        if self.needs_marker()
            && let Err(error) = limit(self.objects.put(&object_path(host), PutPayload::new())).await
        {
            return Ok(vec![unusable(&format!("failed to write: {error}"))]);
        }
        let standing = match self.check_ownership().await {
            Ok(standing) => standing,
            Err(OwnershipError::Database(error)) => return Err(error),
            Err(OwnershipError::Objects(error)) => return Ok(vec![unusable(&error)]),
        };
        let load = || self.store.blobs().catalog(SAMPLE_BLOBS);
        let mut catalog = load().await?;
        let mut findings = match find_absent(&*self.objects, &catalog, load).await {
            Ok(mut absent) => {
                // Host IDs sort by start time. Of two hosts that cannot see each other, only the newer one gives way.
                self.is_isolated.store(absent.hosts.iter().any(|other| *other < host), Ordering::Relaxed);
                if self.uses_database {
                    catalog.hosts.clear();
                    absent.hosts.clear();
                }
                describe(&catalog, &absent)
            }
            Err(error) => vec![unusable(&error)],
        };
        // Many deployments have no blobs, and need not care who owns the location.
        if let Some(finding) = standing.finding(&catalog.prefix)
            && !self.sample().await?.is_empty()
        {
            findings.push(finding);
        }
        Ok(findings)
    }

    /// Returns `false` if the marker of `host` is gone or cannot be read. Does not use the database.
    pub async fn has_marker(&self, host: HostId) -> bool {
        !self.needs_marker() || matches!(size(&*self.objects, host).await, Ok(Some(_)))
    }

    /// A marker is needed if there can be other hosts. In a bucket, writing it also proves that the host may write
    /// there, which startup has already proved for a directory.
    fn needs_marker(&self) -> bool {
        self.store.is_shared() || matches!(self.backend, Backend::Bucket(_))
    }
}

/// Returns the part of `catalog` that is not among `objects`.
async fn find_absent<F: Future<Output = Result<BlobCatalog, StoreError>>>(
    objects: &dyn ObjectStore,
    catalog: &BlobCatalog,
    load: impl Fn() -> F,
) -> Result<BlobCatalog, CheckError> {
    let hosts = absent_among(objects, catalog.hosts.clone(), |host| (host.to_string(), 0)).await?;
    let mut blobs = absent_among(objects, catalog.blobs.clone(), |blob| (blob.id.to_string(), blob.size)).await?;
    // Retention may have deleted a blob since the catalog was read.
    if !blobs.is_empty()
        && let Ok(latest) = load().await
    {
        blobs.retain(|blob| latest.blobs.contains(blob));
    }
    Ok(BlobCatalog { prefix: catalog.prefix, hosts, blobs })
}

/// Returns the `items` that have no object with the name and size that `expect` returns.
async fn absent_among<T>(
    objects: &dyn ObjectStore,
    items: Vec<T>,
    expect: fn(&T) -> (String, u64),
) -> Result<Vec<T>, CheckError> {
    let lookups = stream::iter(items).map(|item| async move {
        let (name, expected) = expect(&item);
        Ok::<_, CheckError>((size(objects, name).await? != Some(expected)).then_some(item))
    });
    let results: Vec<_> = lookups.buffered(CONCURRENT_REQUESTS_MAX).try_collect().await?;
    Ok(results.into_iter().flatten().collect())
}

fn unusable(error: &dyn Display) -> Finding {
    Finding::failure(OBJECTS_CHECK, error)
        .with_remedy("check that `objects.location` exists, and that the host may read and write there")
}

fn describe(catalog: &BlobCatalog, absent: &BlobCatalog) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !absent.hosts.is_empty() {
        let hosts = abbreviate(absent.hosts.iter(), IDS_LISTED_MAX);
        let detail = format!(
            "this host cannot see the objects of other hosts on its database ({hosts}), so runs that use large \
             responses wait"
        );
        findings.push(Finding::failure(OBJECTS_CHECK, detail).with_remedy(
            "give all hosts the same `objects.location`, a bucket or shared storage that they can write to, and copy \
             their `blobs` there",
        ));
    }
    if !absent.blobs.is_empty() {
        let blobs = abbreviate(absent.blobs.iter().map(|blob| blob.id), IDS_LISTED_MAX);
        let detail = format!(
            "{} of the {} blobs that were checked are missing or incomplete ({blobs}), so runs that need them wait",
            absent.blobs.len(),
            catalog.blobs.len()
        );
        findings.push(Finding::failure(OBJECTS_CHECK, detail).with_remedy(
            "copy `blobs` from the previous location or a backup to `objects.location`, which defaults to the data \
             directory; if they are lost, cancel those runs, and retention will forget the blobs",
        ));
    }
    if findings.is_empty() {
        let shared = match catalog.hosts.len() {
            0 => String::new(),
            hosts => format!(", and is shared by all {hosts} running hosts"),
        };
        let blobs = catalog.blobs.len();
        findings.push(Finding::ok(OBJECTS_CHECK, format_args!("has all {blobs} blobs that were checked{shared}")));
    }
    findings
}
