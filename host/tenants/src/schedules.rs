//! A tenant's overrides of the schedules in a pack's manifest: pausing one, or giving it other times.
//!
//! The admin API sets them, and the supervisor reads them when it plans a schedule's ticks. Those of a tenant are one
//! document for each pack, and apply to all of its connections. A connection's own are one further document.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_api::ScheduleUpdate;
use forebay_core::model::connection::{ConnectionId, StorageScope};
use forebay_core::model::names::TenantName;
use forebay_core::model::pack::{Cadence, Manifest};
use forebay_core::model::time::Timestamp;
use forebay_store::{ResourceKey, ResourceOp, SCHEDULES_KIND, ScheduleId};
use serde::{Deserialize, Serialize};

use crate::entry::Entry;
use crate::resources::{CREDENTIAL_KIND, ResourceCache};
use crate::{Author, TenantError};

/// How a schedule differs from its manifest for one tenant or connection.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ScheduleOverride {
    /// Whether it does not tick.
    pub is_paused: bool,
    /// The period that replaces the timing in the manifest.
    pub every_seconds: Option<u32>,
    /// The cron expression that does so. At most one of the two is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cron: Option<String>,
    /// The time zone of whichever cron expression applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// When one of these three was last set or removed. The changed schedule starts with its next tick after this time,
    /// and does not catch up on earlier ones.
    pub changed_at: Option<Timestamp>,
    /// Whether an operator has paused it, so that the tenant can neither resume nor run it.
    pub is_paused_by_operator: bool,
    /// Whether an operator has set the timing, so that the tenant cannot change that.
    #[serde(rename = "is_period_fixed")]
    pub is_timing_fixed: bool,
    /// What that operator has set. Earlier releases neither write nor keep it: see [`Self::operator_timing`].
    #[serde(skip_serializing_if = "Option::is_none")]
    set_by_operator: Option<OperatorTiming>,
}

/// The parts of an override's timing that an operator has set. The timing is fixed until both are removed.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
struct OperatorTiming {
    /// The period or the cron expression.
    cadence: bool,
    time_zone: bool,
}

impl ScheduleOverride {
    /// Returns `true` if it replaces the period or the cron expression of the manifest.
    pub fn has_own_cadence(&self) -> bool {
        self.every_seconds.is_some() || self.cron.is_some()
    }

    /// Returns when a schedule ticks whose manifest has `declared` this cadence.
    pub fn cadence(&self, declared: &Cadence) -> Cadence {
        if let Some(seconds) = self.every_seconds {
            return Cadence::Every(Duration::from_secs(seconds.into()));
        }
        let (expression, time_zone) = match (&self.cron, declared) {
            (Some(own), Cadence::Every(_)) => (own, "UTC"),
            (Some(own), Cadence::Cron { time_zone, .. }) => (own, time_zone.as_str()),
            (None, Cadence::Cron { expression, time_zone }) => (expression, time_zone.as_str()),
            (None, Cadence::Every(_)) => return declared.clone(),
        };
        let time_zone = self.time_zone.as_deref().unwrap_or(time_zone).to_owned();
        Cadence::Cron { expression: expression.clone(), time_zone }
    }

    /// Combines a connection's override with that of its `tenant`. Either can pause it. The connection's cadence and
    /// time zone take precedence, unless only the tenant's timing is an operator's.
    fn within(self, tenant: Self) -> Self {
        let is_paused = self.is_paused || tenant.is_paused;
        let is_paused_by_operator = self.is_paused_by_operator || tenant.is_paused_by_operator;
        let changed_at = self.changed_at.max(tenant.changed_at);
        let own = if tenant.is_timing_fixed && !self.is_timing_fixed { Self::default() } else { self };
        let time_zone = own.time_zone.clone().or_else(|| tenant.time_zone.clone());
        let is_timing_fixed = own.is_timing_fixed || tenant.is_timing_fixed;
        let Self { every_seconds, cron, .. } = if own.has_own_cadence() { own } else { tenant };
        // The combination is never changed or stored, so it need not say who has set what.
        Self {
            is_paused,
            every_seconds,
            cron,
            time_zone,
            changed_at,
            is_paused_by_operator,
            is_timing_fixed,
            set_by_operator: None,
        }
    }

    /// Returns what an operator has set. If that is not recorded, it is the cadence, or the time zone if there is none.
    fn operator_timing(&self) -> OperatorTiming {
        if !self.is_timing_fixed {
            return OperatorTiming::default();
        }
        let cadence = self.has_own_cadence();
        self.set_by_operator.unwrap_or(OperatorTiming { cadence, time_zone: !cadence })
    }

    /// Fixes the timing if any of what an operator has `set` remains, and otherwise returns control to the tenant.
    fn update_lock(&mut self, set: OperatorTiming) {
        let cadence = set.cadence && self.has_own_cadence();
        let time_zone = set.time_zone && self.time_zone.is_some();
        self.is_timing_fixed = cadence || time_zone;
        self.set_by_operator = self.is_timing_fixed.then_some(OperatorTiming { cadence, time_zone });
    }

    /// Returns the keys whose values fix the timing, as text for an error.
    fn operator_keys(&self) -> String {
        let set = self.operator_timing();
        let cadence = if self.cron.is_some() { "`cron`" } else { "`every_seconds`" };
        match (set.cadence, set.time_zone) {
            (true, true) => format!("{cadence} and `time_zone`"),
            (true, false) => cadence.to_owned(),
            (false, _) => "`time_zone`".to_owned(),
        }
    }

    fn remove_time_zone(&mut self) {
        self.time_zone = None;
        self.update_lock(self.operator_timing());
    }

    /// Returns `true` if a connection has a time zone that no cron expression uses, and that no operator has set.
    fn has_unused_time_zone(&self, tenant: Self, declared: &Cadence) -> bool {
        self.time_zone.is_some()
            && self.cron.is_none()
            && !self.is_timing_fixed
            && matches!(self.clone().within(tenant).cadence(declared), Cadence::Every(_))
    }

    fn apply(&mut self, update: &ScheduleUpdate, author: Author, now: Timestamp) -> Result<(), TenantError> {
        let is_operator = author != Author::Tenant;

        if let Some(is_paused) = update.paused {
            if is_operator {
                self.is_paused_by_operator = is_paused;
            } else if self.is_paused_by_operator && !is_paused {
                return Err(set_by_operator("paused the schedule"));
            }
            self.is_paused = is_paused;
        }
        if !update.changes_timing() {
            return Ok(());
        }
        if self.is_timing_fixed && !is_operator {
            return Err(set_by_operator(&format!("set {}, which fixes the timing", self.operator_keys())));
        }
        // 0 or an empty text removes a key, so that the manifest applies again.
        let every_seconds = update.every_seconds.map(|seconds| (seconds > 0).then_some(seconds));
        let cron = update.cron.clone().map(|cron| (!cron.is_empty()).then_some(cron));
        let time_zone = update.time_zone.clone().map(|zone| (!zone.is_empty()).then_some(zone));
        let sets_cadence = matches!(every_seconds, Some(Some(_))) || matches!(cron, Some(Some(_)));
        let mut operator_timing = self.operator_timing();
        operator_timing.cadence |= is_operator && sets_cadence;
        operator_timing.time_zone |= is_operator && matches!(time_zone, Some(Some(_)));
        // The last of a period and a cron expression to be set replaces the other.
        if sets_cadence {
            self.every_seconds = None;
            self.cron = None;
        }
        self.every_seconds = every_seconds.unwrap_or(self.every_seconds);
        self.cron = cron.unwrap_or_else(|| self.cron.take());
        self.time_zone = time_zone.unwrap_or_else(|| self.time_zone.take());
        self.update_lock(operator_timing);
        self.changed_at = Some(now);
        Ok(())
    }
}

fn set_by_operator(change: &str) -> TenantError {
    TenantError::Forbidden(format!("an operator has {change}: ask one to change that"))
}

/// By the schedule's name, which in the document of a connection follows `PACK/`.
type Overrides = BTreeMap<String, ScheduleOverride>;

/// Returns the document that has an override, and what its names for the schedules of that pack begin with.
fn locate(id: &ScheduleId, connection: Option<&ConnectionId>) -> (ResourceKey, String) {
    let key = |name: &str| ResourceKey::new(SCHEDULES_KIND, Some(&id.tenant), name);
    match connection {
        Some(connection) => (key(&connection.to_string()), format!("{}/", id.pack)),
        None => (key(id.pack.as_str()), String::new()),
    }
}

/// Whose schedules have changed: those with one [key scope](StorageScope::of_keys), or without one all of a tenant's.
pub type ScheduleChange = (TenantName, Option<StorageScope>);

impl ResourceCache {
    /// Like [`Self::changed_destinations`], for schedules.
    pub fn changed_schedules(&self, revision: &mut u64) -> Option<Vec<ScheduleChange>> {
        Some(self.changed_schedule_inputs(revision)?.iter().filter_map(|key| self.affected_by(key)).collect())
    }

    fn affected_by(&self, key: &ResourceKey) -> Option<ScheduleChange> {
        let tenant = key.tenant.clone()?;
        if key.kind != CREDENTIAL_KIND {
            // The resource is named after a connection, or else after a pack.
            return Some((tenant, key.name.parse().ok().map(|id| StorageScope::of_keys(&id))));
        }
        // A grant that has moved or gone has changed its connection's entry too.
        let (app, name) = key.credential_names()?;
        let number = self.rosters(|rosters| rosters.get(&tenant, &app)?.occupant(&name)).unwrap_or_default();
        Some((tenant, Some(StorageScope::of_keys(&ConnectionId { app, number }))))
    }

    /// Returns what has been changed of a schedule for its tenant, and for `connection`.
    pub fn schedule_override(&self, id: &ScheduleId, connection: Option<&ConnectionId>) -> ScheduleOverride {
        let (key, prefix) = locate(id, connection);
        let overrides = self.get(&key).and_then(|entry| entry.derived::<Overrides>(Entry::parse).ok());
        let own = overrides.and_then(|overrides| overrides.get(&format!("{prefix}{}", id.name)).cloned());
        let own = own.unwrap_or_default();
        if connection.is_some() { own.within(self.schedule_override(id, None)) } else { own }
    }

    /// Changes a schedule, and drops the overrides of schedules that `manifest` no longer has. An operator's overrides
    /// are kept, because the schedule may come back in a later version of the pack, and they must then still apply.
    ///
    /// # Errors
    ///
    /// [`TenantError::Forbidden`] if a tenant would undo what an operator has set, or patches overrides that cannot
    /// be parsed, and [`TenantError::Invalid`] for a time zone without a cron expression. Also fails if the store does.
    pub async fn patch_schedule(
        &self,
        id: &ScheduleId,
        connection: Option<&ConnectionId>,
        update: &ScheduleUpdate,
        manifest: &Manifest,
        author: Author,
    ) -> Result<(), TenantError> {
        if connection.is_some() || !update.changes_timing() {
            return self.patch_override(id, connection, update, manifest, author).await;
        }
        // The connections' documents are separate commits. The first pass removes what an interrupted change has left,
        // before a new cron expression can use it.
        self.remove_unused_time_zones(id, manifest).await?;
        self.patch_override(id, None, update, manifest, author).await?;
        self.remove_unused_time_zones(id, manifest).await
    }

    /// Removes the time zones that connections have set for a cron expression that their tenant no longer has.
    async fn remove_unused_time_zones(&self, id: &ScheduleId, manifest: &Manifest) -> Result<(), TenantError> {
        let Some(declared) = manifest.schedule(&id.name) else { return Ok(()) };
        for listed in self.list_in(SCHEDULES_KIND, &id.tenant) {
            let Ok(connection) = listed.resource.key.name.parse::<ConnectionId>() else { continue };
            let (key, prefix) = locate(id, Some(&connection));
            let name = format!("{prefix}{}", id.name);
            // Most documents need no change, which the cache shows without a query.
            if self.without_unused_time_zone(&listed, &name, id, &declared.cadence).is_some() {
                self.update(&key, |entry| {
                    Ok(entry.and_then(|entry| self.without_unused_time_zone(entry, &name, id, &declared.cadence)))
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Returns the change to a connection's document, if its override `name` has an unused time zone.
    fn without_unused_time_zone(
        &self,
        entry: &Entry,
        name: &str,
        id: &ScheduleId,
        declared: &Cadence,
    ) -> Option<ResourceOp> {
        let mut overrides = entry.parse::<Overrides>().ok()?;
        let own = overrides.get_mut(name)?;
        if !own.has_unused_time_zone(self.schedule_override(id, None), declared) {
            return None;
        }
        own.remove_time_zone();
        Some(ResourceOp::Set(serde_json::json!(overrides).to_string()))
    }

    /// Applies `update` to the document of the tenant, or to that of `connection`.
    async fn patch_override(
        &self,
        id: &ScheduleId,
        connection: Option<&ConnectionId>,
        update: &ScheduleUpdate,
        manifest: &Manifest,
        author: Author,
    ) -> Result<(), TenantError> {
        let (key, prefix) = locate(id, connection);
        self.update(&key, |entry| {
            // What an operator has set for the tenant also holds for each connection.
            self.schedule_override(id, None).apply(update, author, self.env.now())?;
            let mut overrides: Overrides =
                entry.map(|entry| entry.parse_for_patch(author)).transpose()?.unwrap_or_default();
            overrides.retain(|name, own| {
                let is_removed = name
                    .strip_prefix(&prefix)
                    .is_some_and(|name| manifest.schedules.iter().all(|schedule| schedule.name.as_str() != name));
                !is_removed || own.is_paused_by_operator || own.is_timing_fixed
            });
            let own = overrides.entry(format!("{prefix}{}", id.name)).or_default();
            own.apply(update, author, self.env.now())?;
            // A time zone is kept only with a cron expression, which may be the tenant's or the manifest's.
            if update.changes_timing()
                && own.cron.is_none()
                && let Some(declared) = manifest.schedule(&id.name)
            {
                let inherited = connection.map(|_| self.schedule_override(id, None)).unwrap_or_default();
                if let cadence @ Cadence::Every(_) = own.clone().within(inherited).cadence(&declared.cadence) {
                    if update.time_zone.as_ref().is_some_and(|zone| !zone.is_empty()) {
                        let reason = format!("`time_zone` has no effect without `cron`: the schedule ticks {cadence}");
                        return Err(TenantError::Invalid(reason));
                    }
                    own.remove_time_zone();
                }
            }
            Ok(Some(ResourceOp::Set(serde_json::json!(overrides).to_string())))
        })
        .await
    }
}
