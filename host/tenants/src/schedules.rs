//! A tenant's changes to the schedules of a pack (TMR-6).

use std::collections::BTreeMap;

use forebay_api::ScheduleUpdate;
use forebay_core::model::names::RouteName;
use forebay_core::model::pack::Manifest;
use forebay_core::model::time::Timestamp;
use forebay_store::{ResourceKey, ResourceOp, ScheduleId};
use serde::{Deserialize, Serialize};

use crate::TenantError;
use crate::entry::Entry;
use crate::resources::{ResourceCache, SCHEDULES_KIND};

/// How a schedule differs from its manifest in one tenant.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ScheduleOverride {
    /// Whether it does not tick.
    pub is_paused: bool,
    /// The period that replaces its cadence.
    pub every_seconds: Option<u32>,
    /// When that was last set or removed. The new cadence has no earlier ticks (TMR-4).
    pub changed_at: Option<Timestamp>,
}

type Overrides = BTreeMap<RouteName, ScheduleOverride>;

fn key(id: &ScheduleId) -> ResourceKey {
    ResourceKey::new(SCHEDULES_KIND, Some(&id.tenant), id.pack.as_str())
}

impl ResourceCache {
    /// Returns what has been changed of a schedule.
    pub fn schedule_override(&self, id: &ScheduleId) -> ScheduleOverride {
        let overrides = self.get(&key(id)).and_then(|entry| entry.derived::<Overrides>(Entry::parse).ok());
        overrides.and_then(|overrides| overrides.get(&id.name).copied()).unwrap_or_default()
    }

    /// Changes a schedule. The changes to those that `manifest` no longer has are forgotten.
    ///
    /// # Errors
    ///
    /// Fails if the store does.
    pub async fn patch_schedule(
        &self,
        id: &ScheduleId,
        update: &ScheduleUpdate,
        manifest: &Manifest,
    ) -> Result<(), TenantError> {
        let merge = |entry: Option<&Entry>| {
            let mut overrides: Overrides = entry.and_then(|entry| entry.parse().ok()).unwrap_or_default();
            overrides.retain(|name, _| manifest.schedule(name).is_some());
            let own = overrides.entry(id.name.clone()).or_default();
            own.is_paused = update.paused.unwrap_or(own.is_paused);
            if let Some(seconds) = update.every_seconds {
                own.every_seconds = (seconds > 0).then_some(seconds);
                own.changed_at = Some(self.env.now());
            }
            Ok(Some(ResourceOp::Set(serde_json::json!(overrides).to_string())))
        };
        self.update(&key(id), merge).await
    }
}
