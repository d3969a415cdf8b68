//! Memory for bodies that are not yet authenticated.
//!
//! A signature can only be checked once the whole body has arrived, so intake reserves each body's memory from this
//! pool as it reads. Anyone can start an upload, so occupying this memory must not deny it to others. When it runs out,
//! the oldest incomplete upload is evicted. To displace an honest upload, other clients must therefore fill the whole
//! pool within the time that this upload takes.
//!
//! The uploads of tenants that have more than their share are evicted first. An upload counts as incomplete
//! until its verification starts. Uploads to a route that all tenants share count together as one more tenant.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use forebay_core::model::names::TenantName;
use metrics::Gauge;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::response::Rejection;

/// The memory pool shared by all uploads.
pub(super) struct Uploads {
    bytes_max: usize,
    pool: Mutex<Pool>,
    gauge: Gauge,
}

#[derive(Default)]
struct Pool {
    /// Keyed by upload id, oldest first.
    reservations: BTreeMap<u64, Reservation>,
    bytes: usize,
    bytes_by_tenant: HashMap<Option<TenantName>, usize>,
    last_id: u64,
}

struct Reservation {
    tenant: Option<TenantName>,
    bytes: usize,
    /// `None` once verification starts. It cannot be interrupted, so eviction would free nothing.
    eviction: Option<CancellationToken>,
}

impl Pool {
    /// Removes a reservation and returns its eviction token.
    fn release(&mut self, id: u64) -> Option<CancellationToken> {
        let reservation = self.reservations.remove(&id)?;
        self.bytes -= reservation.bytes;
        if let Entry::Occupied(mut held) = self.bytes_by_tenant.entry(reservation.tenant) {
            *held.get_mut() -= reservation.bytes;
            if *held.get() == 0 {
                held.remove();
            }
        }
        reservation.eviction
    }

    /// Chooses an upload to evict: the oldest incomplete one of a tenant that is above its share. A tenant is above it
    /// if it would still hold `bytes_min` after losing one of its incomplete uploads, so a single large upload does not
    /// put it there. With `0`, any tenant qualifies.
    fn oldest(&self, bytes_min: usize) -> Option<u64> {
        let is_candidate = |Reservation { tenant, bytes, eviction }: &Reservation| {
            eviction.is_some() && self.bytes_by_tenant.get(tenant).map_or(0, |held| held - bytes) >= bytes_min
        };
        let tenant = &self.reservations.values().find(|reservation| is_candidate(reservation))?.tenant;
        let mut incomplete = self.reservations.iter().filter(|(_, reservation)| reservation.eviction.is_some());
        incomplete.find(|(_, reservation)| reservation.tenant == *tenant).map(|(id, _)| *id)
    }
}

impl Uploads {
    pub(super) fn new(bytes_max: usize, gauge: Gauge) -> Arc<Self> {
        Arc::new(Self { bytes_max, pool: Mutex::default(), gauge })
    }

    /// Starts an upload that holds no memory. Its owner must drop the body when `eviction` is cancelled.
    pub(super) fn begin(self: &Arc<Self>, tenant: Option<TenantName>, eviction: CancellationToken) -> Upload {
        Upload { uploads: self.clone(), tenant, eviction, id: None }
    }
}

/// One body's share of the pool. Released on drop.
pub(super) struct Upload {
    uploads: Arc<Uploads>,
    tenant: Option<TenantName>,
    eviction: CancellationToken,
    /// Assigned by the first reservation.
    id: Option<u64>,
}

impl Upload {
    /// Reserves `bytes` more, evicting older uploads as needed. Fails if this upload is itself evicted.
    pub(super) fn grow(&mut self, bytes: usize) -> Result<(), Rejection> {
        let Self { uploads, tenant, eviction, id } = self;
        let pool = &mut *uploads.pool.lock();
        let id = *id.get_or_insert_with(|| {
            pool.last_id += 1;
            let reservation = Reservation { tenant: tenant.clone(), bytes: 0, eviction: Some(eviction.clone()) };
            pool.reservations.insert(pool.last_id, reservation);
            pool.last_id
        });
        // Another upload has evicted this one, whose owner has not noticed yet.
        if !pool.reservations.contains_key(&id) {
            return Err(Rejection::UploadsFull);
        }
        while pool.bytes + bytes > uploads.bytes_max {
            // Each tenant is guaranteed half of an equal share, and one upload of any size on top of that.
            let guarantee = uploads.bytes_max / (2 * pool.bytes_by_tenant.len().max(1));
            let oldest = pool.oldest(guarantee).or_else(|| pool.oldest(0)).ok_or(Rejection::UploadsFull)?;
            if oldest == id {
                return Err(Rejection::UploadsFull);
            }
            if let Some(eviction) = pool.release(oldest) {
                eviction.cancel();
            }
        }
        pool.reservations.entry(id).and_modify(|reservation| reservation.bytes += bytes);
        *pool.bytes_by_tenant.entry(tenant.clone()).or_default() += bytes;
        pool.bytes += bytes;
        uploads.gauge.set(pool.bytes as f64);
        Ok(())
    }

    /// Resolves when the owner must drop the body.
    pub(super) async fn evicted(&self) {
        self.eviction.cancelled().await;
    }

    /// Protects a fully received body from eviction. Fails if it has just been evicted.
    pub(super) fn complete(&self) -> Result<(), Rejection> {
        if let Some(id) = self.id {
            self.uploads.pool.lock().reservations.get_mut(&id).ok_or(Rejection::UploadsFull)?.eviction = None;
        }
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            let mut pool = self.uploads.pool.lock();
            pool.release(id);
            self.uploads.gauge.set(pool.bytes as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn upload(uploads: &Arc<Uploads>, tenant: &str, bytes: usize) -> Upload {
        let mut upload = uploads.begin(tenant.parse().ok(), CancellationToken::new());
        upload.grow(bytes).unwrap();
        upload
    }

    #[test]
    fn oldest_incomplete_upload_is_evicted() {
        let uploads = Uploads::new(90, Gauge::noop());
        let [complete, mut old, mut young] = [30; 3].map(|bytes| upload(&uploads, "a", bytes));
        complete.complete().unwrap();
        let new = upload(&uploads, "a", 30);
        assert_eq!((old.grow(1), old.complete()), (Err(Rejection::UploadsFull), Err(Rejection::UploadsFull)));
        assert_eq!(young.grow(1), Err(Rejection::UploadsFull), "an upload cannot evict a newer one");
        let evicted = [complete, old, young, new].map(|upload| upload.eviction.is_cancelled());
        assert_eq!(evicted, [false, true, false, false]);
        assert_eq!(uploads.pool.lock().bytes, 0);
    }

    #[test]
    fn bursts_evict_only_their_own_tenants() {
        let uploads = Uploads::new(100, Gauge::noop());
        let mut quiet = upload(&uploads, "quiet", 10);
        let _burst: Vec<_> = (0..100).map(|number| upload(&uploads, &format!("noisy{}", number % 5), 5)).collect();
        assert_eq!(quiet.grow(10), Ok(()));
    }
}
