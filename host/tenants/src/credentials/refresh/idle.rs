//! Refreshes the grants that no request uses, before their refresh tokens expire.
//!
//! A grant is refreshed halfway through the lifetime that the provider has stated for its refresh token, and at least
//! daily, whatever the state of its tenant. An hourly scan decrypts all credentials to find those that are due. Some
//! lifetimes are shorter than that, so the grants with a stated lifetime are also followed between two scans.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use forebay_store::ResourceKey;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{ActiveCredential, RETRY_INTERVAL};
use crate::credentials::{Credentials, Document};
use crate::entry::Entry;
use crate::resources::CREDENTIAL_KIND;

/// Age at which any unused grant is refreshed, because providers expire idle refresh tokens without saying so.
const IDLE_AGE_MAX: Duration = Duration::from_secs(86_400);
/// The same for the shortest lifetimes.
const IDLE_AGE_MIN: Duration = Duration::from_secs(1);
/// The same if a tenant has chosen the token endpoint, which could otherwise keep the hosts busy with refreshes.
const TENANT_IDLE_AGE_MIN: Duration = Duration::from_secs(300);
const SCAN_INTERVAL: Duration = Duration::from_secs(3_600);

/// When to look again at each grant that cannot wait for the next scan.
type Schedule = BTreeMap<ResourceKey, Instant>;

impl Document {
    /// Returns the time until the grant must be refreshed even if it is unused, or `None` if it has no refresh token.
    fn idle_time_left(&self, now: Timestamp) -> Option<Duration> {
        self.session.refresh_token.as_ref()?;
        let age_min = if self.is_tenant_defined { TENANT_IDLE_AGE_MIN } else { IDLE_AGE_MIN };
        let half_life = self.session.refresh_lifetime.map_or(IDLE_AGE_MAX, |lifetime| lifetime / 2);
        let age = self.session.access_token.as_ref().map_or(Duration::MAX, |token| token.age(now));
        Some(half_life.clamp(age_min, IDLE_AGE_MAX).saturating_sub(age))
    }

    /// Returns `true` if the grant still works, and the provider has said when it will expire.
    fn is_expiring(&self) -> bool {
        self.session.refresh_lifetime.is_some() && !self.session.is_revoked
    }
}

impl Credentials {
    /// Refreshes unused grants and deletes expired links until `stop` is cancelled.
    pub(super) async fn keep_grants(self: &Arc<Self>, stop: &CancellationToken) {
        while !stop.is_cancelled() {
            let mut revision = 0;
            // The scan covers the changes so far.
            drop(self.resources.changed_credentials(&mut revision));
            let schedule = self.refresh_idle().await;
            self.remove_expired_links().await;
            stop.run_until_cancelled(self.follow_expiring(schedule, revision)).await;
        }
    }

    /// Starts a refresh of each grant that is due.
    pub(crate) async fn refresh_idle(self: &Arc<Self>) -> Schedule {
        let mut schedule = Schedule::new();
        for entry in self.resources.list(CREDENTIAL_KIND) {
            // This bypasses the cache, so that unused credentials do not stay decrypted in memory.
            if let Ok(document) = self.open(&entry) {
                self.refresh_if_due(&entry, document, &mut schedule).await;
            }
            tokio::task::yield_now().await;
        }
        schedule
    }

    /// Refreshes the grants of `schedule`, and the expiring ones that change after `revision`. Returns when it is time
    /// for the next scan.
    async fn follow_expiring(self: &Arc<Self>, mut schedule: Schedule, mut revision: u64) {
        let scan_at = env::deadline(SCAN_INTERVAL);
        while !env::has_passed(scan_at) {
            let Some(mut keys) = self.resources.changed_credentials(&mut revision) else { return };
            keys.extend(schedule.iter().filter(|(_, at)| env::has_passed(**at)).map(|(key, _)| key.clone()));
            for key in keys {
                schedule.remove(&key);
                if let Some(entry) = self.resources.get(&key)
                    && let Ok(document) = self.open(&entry)
                    && document.is_expiring()
                {
                    self.refresh_if_due(&entry, document, &mut schedule).await;
                }
                tokio::task::yield_now().await;
            }
            let wake_at = schedule.values().copied().fold(scan_at, Instant::min);
            _ = timeout_at(wake_at, self.resources.grant_changed.notified()).await;
        }
    }

    /// Starts a refresh if the grant is due, and adds it to `schedule` if the next scan could be too late.
    async fn refresh_if_due(self: &Arc<Self>, entry: &Arc<Entry>, document: Document, schedule: &mut Schedule) {
        let key = &entry.resource.key;
        let Some(left) = document.idle_time_left(self.env.now()) else { return };
        if document.is_expiring() && left < SCAN_INTERVAL {
            // A refresh that is due may fail, or may have to wait for its backoff or the end of a hold.
            schedule.insert(key.clone(), env::deadline(if left.is_zero() { RETRY_INTERVAL } else { left }));
        }
        if left.is_zero()
            && let Ok(active) = ActiveCredential::new(key, document)
        {
            // Queue one at a time, so that requests that need a token do not wait behind these.
            drop(self.permits.acquire(key.tenant.as_ref(), 1).await);
            self.start_refresh(entry, &Arc::new(active));
        }
    }
}
