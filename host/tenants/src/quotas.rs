//! The background task that compares the tenants' usage with their storage quotas, and resumes postponed runs. Every
//! host runs it.
//!
//! A tenant's [`QuotaLevel`] says how near it is to its quota, or how far over it. The store refuses input by itself,
//! from the usage that each transaction reads. The levels that are measured here decide everything else: warnings, and
//! which runs are postponed once a tenant is far over its quota.
//!
//! A *postponed* run has no due time, and stays in the store until this task resumes it. That also applies to runs that
//! wait for another reason than a quota: their tenant is disabled or no longer uses their pack, or an operator holds
//! all work. The store lists them in groups by tenant, pack and *origin*, such as a timer or a webhook, because the
//! runs that can cause each other without end are postponed at a lower level.
//!
//! Invariant: the cost of a poll does not grow with the number of tenants. It is zero if none has a quota.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::health::{Finding, abbreviate};
use forebay_core::model::names::TenantName;
use forebay_core::model::storage::{QuotaLevel, StorageQuota};
use forebay_core::model::tenant::TenantState;
use forebay_platform::job::Job;
use forebay_store::{HoldCursor, StoreError};
use metrics::gauge;
use tokio_util::sync::CancellationToken;

use crate::resources::ResourceCache;

pub(crate) const LEVELS: &str = "forebay_tenant_quotas";

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Tenants that a poll takes from each of three lists: all, those that are not at [`QuotaLevel::Ok`], and those that
/// have just changed. The last two are measured sooner than a cycle through all tenants would reach them.
const PAGE_TENANTS: usize = 256;
/// Maximum number of tenants that a finding lists.
const LISTED_MAX: usize = 10;

/// Where the next poll continues in each list.
#[derive(Default)]
struct Cursors {
    all: Option<TenantName>,
    flagged: Option<TenantName>,
    /// The position in the log of changed tenants.
    revision: u64,
}

/// The job that measures the tenants' levels.
struct Measurement<'a> {
    resources: &'a ResourceCache,
    cursors: Cursors,
    /// Cycles through all tenants that have ended since the store became quiet.
    quiet_cycles: u32,
}

impl Job for Measurement<'_> {
    async fn round(&mut self) -> Duration {
        let Self { resources, cursors, quiet_cycles } = self;
        if let Err(error) = resources.measure(resources.next_page(cursors)).await {
            tracing::warn!(%error, "failed to read the tenants' usage; will retry");
        }
        let levels = resources.tenants().levels();
        for level in QuotaLevel::ALL.into_iter().filter(|level| *level != QuotaLevel::Ok) {
            let count = levels.iter().filter(|(_, other)| *other == level).count();
            gauge!(LEVELS, "level" => level.as_str()).set(count as f64);
        }
        let has_wrapped = cursors.all.is_none();
        *quiet_cycles = if resources.store.is_quiet() { quiet_cycles.saturating_add(has_wrapped.into()) } else { 0 };
        POLL_INTERVAL
    }

    async fn pause(&mut self, duration: Duration) {
        // A longer pause needs two cycles, because the first may have begun before the last change.
        let longest = if self.quiet_cycles < 2 { duration } else { Duration::MAX };
        self.resources.store.pause_between(duration, longest).await;
    }
}

/// The job that resumes postponed runs.
struct Resumption<'a>(&'a ResourceCache);

impl Job for Resumption<'_> {
    async fn round(&mut self) -> Duration {
        let warn = |error: &StoreError| tracing::warn!(%error, "failed to release held runs; will retry");
        while let Ok(true) = self.0.resume_postponed().await.inspect_err(warn) {}
        POLL_INTERVAL
    }

    async fn pause(&mut self, duration: Duration) {
        self.0.store.pause(duration).await;
    }
}

/// The job that holds or releases the work that a rewind has brought back.
struct HoldReview<'a> {
    resources: &'a ResourceCache,
    cursor: HoldCursor,
}

impl Job for HoldReview<'_> {
    async fn round(&mut self) -> Duration {
        let ResourceCache { store, env, .. } = self.resources;
        let warn = |error: &StoreError| tracing::warn!(%error, "failed to hold or release restored work; will retry");
        while let Ok(true) = store.rewinds().review_hold(&mut self.cursor, env.now()).await.inspect_err(warn) {}
        POLL_INTERVAL
    }

    async fn pause(&mut self, duration: Duration) {
        self.resources.store.pause(duration).await;
    }
}

impl ResourceCache {
    /// Keeps the tenants' levels current, and resumes the work whose postponement or hold has ended, until `stop` is
    /// cancelled.
    pub async fn run_quotas(self: Arc<Self>, stop: CancellationToken) {
        let measurement = Measurement { resources: &self, cursors: Cursors::default(), quiet_cycles: 0 };
        let hold_review = HoldReview { resources: &self, cursor: HoldCursor::default() };
        let jobs = async { tokio::join!(measurement.repeat(), Resumption(&self).repeat(), hold_review.repeat()) };
        stop.run_until_cancelled(jobs).await;
    }

    /// Returns a warning if any tenant is near its quota or over it.
    pub fn check_quotas(&self) -> Option<Finding> {
        let mut levels = self.tenants().levels();
        levels.sort_by_key(|(_, level)| std::cmp::Reverse(*level));
        let problem = match levels.first()?.1 {
            QuotaLevel::Near => "tenants are near their storage quota",
            _ => "tenants that have reached their storage quota get no new webhooks, sends or replays stored",
        };
        let listed = abbreviate(levels.iter().map(|(tenant, level)| format!("`{tenant}` ({level})")), LISTED_MAX);
        let remedy = "see `forebay tenant show NAME`, and raise the quota with `forebay tenant set`";
        Some(Finding::warning("quotas", format!("{problem}: {listed}")).with_remedy(remedy))
    }

    /// Returns the tenants that the next poll measures, and advances the cursors. One wraps around after a short page.
    fn next_page(&self, cursors: &mut Cursors) -> Vec<TenantName> {
        let tenants = self.tenants();
        let all = tenants.page(None, cursors.all.as_ref().map_or(Bound::Unbounded, Bound::Excluded), PAGE_TENANTS);
        let flagged = tenants.levels().into_iter().map(|(name, _)| name);
        let flagged: Vec<_> = flagged.filter(|name| Some(name) > cursors.flagged.as_ref()).take(PAGE_TENANTS).collect();
        let changed = tenants.catch_up(&mut cursors.revision).unwrap_or_default();
        cursors.all = all.get(PAGE_TENANTS - 1).cloned();
        cursors.flagged = flagged.get(PAGE_TENANTS - 1).cloned();
        all.into_iter().chain(flagged).chain(changed.into_iter().take(PAGE_TENANTS)).collect()
    }

    async fn measure(&self, names: Vec<TenantName>) -> Result<(), StoreError> {
        let tenants = self.tenants();
        let limited: Vec<_> = names.iter().filter(|name| tenants.quota(name) != StorageQuota::NONE).cloned().collect();
        let mut usage = self.store.tenants().usage(&limited).await?;
        // Journals give way first, so that they raise no level.
        match self.store.retention().make_room(&limited, &usage).await {
            Ok(true) => usage = self.store.tenants().usage(&limited).await?,
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "failed to make room in the tenants' quotas; will retry"),
        }
        for tenant in names {
            let level = tenants.quota(&tenant).level(usage.get(&tenant));
            if tenants.set_level(&tenant, level) {
                log_level(&tenant, level);
                // A new level may let work continue, but is not a write, so services that have slowed their polling
                // would not notice it.
                self.store.wake_pollers();
            }
        }
        Ok(())
    }

    /// Resumes a page of each group of postponed runs that no longer has to wait. Returns `true` if more may remain.
    async fn resume_postponed(&self) -> Result<bool, StoreError> {
        let tenants = self.tenants();
        let mut has_more = false;
        for runs in self.store.work().postponed_runs().await? {
            let tenant = &runs.tenant;
            // The runs of a deleted tenant are about to be erased, and are never resumed.
            let is_deleted = tenants.get(tenant).is_some_and(|tenant| tenant.state == TenantState::Deleting);
            if is_deleted || tenants.postpones_runs(tenant, &runs.pack, runs.origin) {
                continue;
            }
            // The host that postponed the runs may have newer information, so this one catches up and checks again.
            self.sync().await?;
            self.measure(vec![tenant.clone()]).await?;
            if !tenants.postpones_runs(tenant, &runs.pack, runs.origin) {
                has_more |= self.store.work().resume_postponed(runs).await?;
            }
        }
        Ok(has_more)
    }
}

fn log_level(tenant: &TenantName, level: QuotaLevel) {
    let message = match level {
        QuotaLevel::Ok => return tracing::info!(%tenant, "the tenant is within its storage quota again"),
        QuotaLevel::Near => "the tenant is near its storage quota",
        QuotaLevel::Reached => "the tenant has reached its storage quota; new webhooks, sends and replays are refused",
        QuotaLevel::Overrun => {
            "the tenant stores twice its quota; input is refused, and its timers, schedules and successors wait"
        }
        QuotaLevel::Runaway => "the tenant stores twenty times its quota; input is refused, and all of its runs wait",
    };
    tracing::warn!(%tenant, %level, "{message}");
}

#[cfg(test)]
mod tests {
    use forebay_store::ResourceOp;
    use forebay_store::testing::{Fixture, tenant};

    use super::*;

    #[tokio::test]
    async fn changed_level_wakes_the_pollers() {
        let fixture = Fixture::new().await;
        fixture.change_tenant(ResourceOp::Set("{}".to_owned())).await;
        let host = crate::testing::tenants(&fixture.store, fixture.directory.path(), &fixture.env).await;
        assert!(host.resources.tenants().set_level(&tenant(), QuotaLevel::Runaway));
        tokio::time::pause();
        fixture.store.assert_wakes_pollers(host.resources.measure(vec![tenant()])).await;
    }
}
