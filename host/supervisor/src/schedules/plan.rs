//! Decides whether and when a schedule is due for one tenant or connection. The schedule runner, the watchdog and the
//! admin API all ask [`SchedulePlanner`], so they agree.
//!
//! A schedule with an `app` has a cursor for each of the tenant's connections there. If the manifest asks for a
//! *spread*, each cursor's ticks are delayed by a fixed fraction of it, so that they do not all start at once.

use std::sync::Arc;
use std::time::Duration;

use forebay_api::{ScheduleState, ScheduleUpdate, TenantSchedule};
use forebay_core::model::connection::{ConnectionId, ConnectionNumber, Owner, StorageScope};
use forebay_core::model::keys::digest_parts;
use forebay_core::model::names::{CredentialName, PackName, TenantName};
use forebay_core::model::pack::{Cadence, Manifest, Schedule};
use forebay_core::model::storage::QuotaLevel;
use forebay_core::model::tenant::{TenantDirectory, TenantState};
use forebay_core::model::time::Timestamp;
use forebay_store::{CursorId, ScheduleId};
use forebay_tenants::{Credentials, ResourceCache, ScheduleOverride};
use forebay_wasm::{latest_tick, next_tick, spread_of};

/// What the ticks of a tenant depend on, besides the manifest.
#[derive(Clone)]
pub struct SchedulePlanner {
    pub(crate) tenants: TenantDirectory,
    pub(crate) resources: Arc<ResourceCache>,
    credentials: Arc<Credentials>,
}

/// A schedule as it applies to one cursor.
pub(crate) struct Plan {
    pub(crate) state: ScheduleState,
    /// The connection that it ticks for.
    pub(super) owner: Option<Owner>,
    pub(super) cadence: Cadence,
    /// How long after its time each tick is due.
    pub(super) delay: Duration,
    /// The settings of the tenant and the connection for the schedule.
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

    /// Returns the scopes of the cursors that may tick in `tenant` for the schedules that name `apps`.
    pub(super) fn scopes<'a>(
        &self,
        tenant: &TenantName,
        apps: impl IntoIterator<Item = &'a CredentialName>,
    ) -> Vec<StorageScope> {
        let owners = apps.into_iter().flat_map(|app| self.credentials.connected(tenant, app));
        let own = owners.map(|owner| owner.key_scope()).filter(|scope| *scope != StorageScope::Tenant);
        [StorageScope::Tenant].into_iter().chain(own).collect()
    }

    pub(crate) fn plan(&self, CursorId { scope, schedule: id }: &CursorId, declared: &Schedule) -> Plan {
        let number = scope.connection().map_or(ConnectionNumber::FIRST, |connection| connection.number);
        let connection = declared.app.clone().map(|app| ConnectionId { app, number });
        // A cursor can be left from a time when the schedule had another app.
        let connection = connection.filter(|connection| StorageScope::of_keys(connection) == *scope);
        let owner = connection.as_ref().and_then(|connection| self.owner(&id.tenant, connection));
        let ticks_for_tenant = || {
            *scope == StorageScope::Tenant
                && declared.app.as_ref().is_none_or(|app| self.credentials.has_plain_credential(&id.tenant, app))
        };
        let own = self.resources.schedule_override(id, connection.as_ref());
        let state = if own.is_paused {
            ScheduleState::Paused
        } else if !gets_ticks(&self.tenants, &id.tenant, &id.pack) {
            ScheduleState::Held
        } else if owner.is_some() || ticks_for_tenant() {
            ScheduleState::Active
        } else {
            ScheduleState::NotConnected
        };
        let cadence = own.cadence(&declared.cadence);
        // The manifest's spread may not suit a tenant's own cadence, so one is derived from that instead.
        let spread =
            if own.has_own_cadence() && !declared.spread.is_zero() { spread_of(&cadence) } else { declared.spread };
        // Every host must compute the same delay, and names that differ in one digit must get unrelated ones.
        let connection = scope.connection().map(ToString::to_string);
        let parts = [id.tenant.as_str(), id.pack.as_str(), id.name.as_str()].into_iter().chain(connection.as_deref());
        let [high, low, ..] = digest_parts(parts.map(str::as_bytes));
        // The first 16 bits of the digest are the fraction of the spread.
        let delay =
            Duration::from_millis((spread.as_millis() as u64 * u64::from(u16::from_be_bytes([high, low]))) >> 16);
        Plan { state, owner, cadence, delay, own }
    }

    /// Returns `true` if the tick `at` must wait for an operator, because the commits that a rewind has lost may have
    /// handled it. A later tick does not wait, and stands in for it as for any missed one.
    pub(crate) fn holds(&self, plan: &Plan, at: Timestamp) -> bool {
        self.tenants.restored_work().is_some_and(|restored| restored.covers(at + plan.delay))
    }

    /// Returns the owner of the ticks of a connection, if it gets any.
    fn owner(&self, tenant: &TenantName, connection: &ConnectionId) -> Option<Owner> {
        let entry = self.credentials.connection_entry(tenant, connection)?;
        self.credentials.is_connected(tenant, connection).then(|| entry.owner(connection.clone()))
    }

    /// Describes the schedule `id`, which `manifest` has `declared`, for one `connection` to its app or for all.
    pub fn describe(
        &self,
        id: &ScheduleId,
        connection: Option<ConnectionId>,
        manifest: &Manifest,
        declared: &Schedule,
        now: Timestamp,
    ) -> TenantSchedule {
        let scopes = match &connection {
            Some(connection) => vec![StorageScope::of_keys(connection)],
            None => self.scopes(&id.tenant, &declared.app),
        };
        let plans = scopes.into_iter().map(|scope| self.plan(&CursorId { scope, schedule: id.clone() }, declared));
        let times = plans.map(|plan| (plan.state, plan.next_due(now).filter(|_| plan.state == ScheduleState::Active)));
        let first = times.min_by_key(|&(state, at)| (state == ScheduleState::NotConnected, at.is_none(), at));
        let (state, next_at) = first.unwrap_or((ScheduleState::NotConnected, None));
        let own = self.resources.schedule_override(id, connection.as_ref());
        let mut operator_keys = Vec::from_iter(own.is_paused_by_operator.then(|| "paused".to_owned()));
        if own.is_timing_fixed {
            operator_keys.extend(ScheduleUpdate::TIMING_KEYS.map(str::to_owned));
        }
        TenantSchedule {
            name: id.name.clone(),
            app: declared.app.clone(),
            connection,
            state,
            cadence: own.cadence(&declared.cadence).to_string(),
            every_seconds: own.every_seconds,
            cron: own.cron,
            time_zone: own.time_zone,
            offered: manifest.offers_schedule(declared),
            operator_keys,
            next_at,
        }
    }
}

/// Returns `true` if the schedules of `pack` run for a tenant.
///
/// They do not while an operator has put all work on hold, as after the database has lost commits.
///
/// Like timers, schedules add stored data without any input, so they stop while the tenant is far over its storage
/// quota.
pub(super) fn gets_ticks(tenants: &TenantDirectory, name: &TenantName, pack: &PackName) -> bool {
    !tenants.is_on_hold()
        && tenants.level(name) < QuotaLevel::Overrun
        && tenants.get(name).is_some_and(|tenant| tenant.state == TenantState::Active && tenant.uses(pack))
}
