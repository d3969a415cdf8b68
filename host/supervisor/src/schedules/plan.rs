//! Decides whether and when a schedule of a pack's manifest is due for one tenant. The schedule runner, the watchdog
//! and the admin API all ask [`SchedulePlanner`], so they agree.
//!
//! A *tick* is one time at which a schedule is due. A tenant may pause a schedule or override its period. If the
//! manifest asks for a *spread*, each tenant's ticks are delayed by a fixed fraction of it, so that tenants do not all
//! start at once.

use std::sync::Arc;
use std::time::Duration;

use forebay_api::{ScheduleState, TenantSchedule};
use forebay_core::model::keys::digest_parts;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::{Cadence, Schedule};
use forebay_core::model::storage::QuotaLevel;
use forebay_core::model::tenant::{TenantDirectory, TenantState};
use forebay_core::model::time::Timestamp;
use forebay_store::ScheduleId;
use forebay_tenants::{Credentials, ResourceCache, ScheduleOverride};
use forebay_wasm::{latest_tick, next_tick};

/// What the ticks of a tenant depend on, besides the manifest.
#[derive(Clone)]
pub struct SchedulePlanner {
    pub(crate) tenants: TenantDirectory,
    pub(crate) resources: Arc<ResourceCache>,
    credentials: Arc<Credentials>,
}

/// A schedule as it applies to one tenant.
pub(crate) struct Plan {
    pub(crate) state: ScheduleState,
    pub(super) cadence: Cadence,
    /// How long after its time each tick is due.
    pub(super) delay: Duration,
    /// The tenant's own settings for the schedule.
    pub(super) own: ScheduleOverride,
}

impl Plan {
    /// Returns the time of the last tick that is due at `now`.
    pub(crate) fn latest_tick(&self, now: Timestamp) -> Option<Timestamp> {
        latest_tick(&self.cadence, now - self.delay)
    }

    /// Returns when the tick after that one is due.
    pub(super) fn next_due(&self, now: Timestamp) -> Option<Timestamp> {
        Some(next_tick(&self.cadence, now - self.delay)? + self.delay)
    }
}

impl SchedulePlanner {
    /// Creates a planner that follows the state of `tenants`, their overrides and their connections.
    pub fn new(tenants: TenantDirectory, resources: &Arc<ResourceCache>, credentials: &Arc<Credentials>) -> Self {
        Self { tenants, resources: Arc::clone(resources), credentials: Arc::clone(credentials) }
    }

    pub(crate) fn plan(&self, id: &ScheduleId, declared: &Schedule) -> Plan {
        let own = self.resources.schedule_override(id);
        let state = if own.is_paused {
            ScheduleState::Paused
        } else if !gets_ticks(&self.tenants, &id.tenant, &id.pack) {
            ScheduleState::Held
        } else if self.is_connected(&id.tenant, declared) {
            ScheduleState::Active
        } else {
            ScheduleState::NotConnected
        };
        // The manifest's spread may not suit a tenant's own period, so one is derived from that period instead.
        let (cadence, spread) = match own.every_seconds.map(|seconds| Duration::from_secs(seconds.into())) {
            None => (declared.cadence.clone(), declared.spread),
            Some(period) if declared.spread.is_zero() => (Cadence::Every(period), Duration::ZERO),
            Some(period) => (Cadence::Every(period), Schedule::spread_for(period)),
        };
        // Every host must compute the same delay, and names that differ in one digit must get unrelated ones.
        let [high, low, ..] = digest_parts([id.tenant.as_str(), id.pack.as_str(), id.name.as_str()].map(str::as_bytes));
        // The first 16 bits of the digest are the fraction of the spread.
        let delay =
            Duration::from_millis((spread.as_millis() as u64 * u64::from(u16::from_be_bytes([high, low]))) >> 16);
        Plan { state, cadence, delay, own }
    }

    /// Returns `true` if the tick `at` must wait for an operator, because the commits that a rewind has lost may have
    /// handled it (REW-10). A later tick does not wait, and stands in for it as for any missed one.
    pub(crate) fn holds(&self, plan: &Plan, at: Timestamp) -> bool {
        self.tenants.restored_work().is_some_and(|restored| restored.covers(at + plan.delay))
    }

    /// Returns `false` if the schedule names an app to which the tenant is not connected.
    ///
    /// An *app* defines how tenants connect their accounts at one provider. A schedule that names one works with the
    /// tenant's account there, and so has nothing to do without it.
    pub fn is_connected(&self, tenant: &TenantName, declared: &Schedule) -> bool {
        let Some(app) = &declared.app else { return true };
        self.credentials.is_connected(tenant, app)
    }

    /// Describes the schedule `id`, which its manifest has `declared`.
    pub fn describe(&self, id: &ScheduleId, declared: &Schedule, now: Timestamp) -> TenantSchedule {
        let plan = self.plan(id, declared);
        TenantSchedule {
            name: id.name.clone(),
            app: declared.app.clone(),
            state: plan.state,
            cadence: plan.cadence.to_string(),
            every_seconds: plan.own.every_seconds,
            next_at: if plan.state == ScheduleState::Active { plan.next_due(now) } else { None },
        }
    }
}

/// Returns `true` if the schedules of `pack` run for a tenant.
///
/// They do not while an operator has put all work on hold, as after the database has lost commits.
///
/// Like timers, schedules add stored data without any input, so they stop while the tenant is far over its storage
/// quota (QUO-4).
pub(super) fn gets_ticks(tenants: &TenantDirectory, name: &TenantName, pack: &PackName) -> bool {
    !tenants.is_on_hold()
        && tenants.level(name) < QuotaLevel::Overrun
        && tenants.get(name).is_some_and(|tenant| tenant.state == TenantState::Active && tenant.uses(pack))
}
