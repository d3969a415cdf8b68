//! A tenant's overrides of the schedules in a pack's manifest: pausing one, or giving it another period (TMR-6).
//!
//! The admin API sets them, and the supervisor reads them when it plans a schedule's *ticks*, which are the times at
//! which it starts a run. All overrides of one tenant and pack are stored as one document.

use std::collections::BTreeMap;

use forebay_api::ScheduleUpdate;
use forebay_core::model::names::RouteName;
use forebay_core::model::pack::Manifest;
use forebay_core::model::time::Timestamp;
use forebay_store::{ResourceKey, ResourceOp, ScheduleId};
use serde::{Deserialize, Serialize};

use crate::entry::Entry;
use crate::resources::{ResourceCache, SCHEDULES_KIND};
use crate::{Author, TenantError};

/// How a schedule differs from its manifest in one tenant.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ScheduleOverride {
    /// Whether it does not tick.
    pub is_paused: bool,
    /// The period that replaces the timing in the manifest.
    pub every_seconds: Option<u32>,
    /// When `every_seconds` was last set or removed. The changed schedule starts with its next tick after this time,
    /// and does not catch up on earlier ones (TMR-4).
    pub changed_at: Option<Timestamp>,
    /// Whether an operator has paused it, so that the tenant can neither resume nor run it (ACC-19).
    pub is_paused_by_operator: bool,
    /// Whether an operator has set `every_seconds`, so that the tenant cannot change that.
    pub is_period_fixed: bool,
}

impl ScheduleOverride {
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
        // A period of 0 removes the override, so that the manifest applies again.
        if let Some(seconds) = update.every_seconds {
            if is_operator {
                self.is_period_fixed = seconds > 0;
            } else if self.is_period_fixed {
                return Err(set_by_operator("set the schedule's period"));
            }
            self.every_seconds = (seconds > 0).then_some(seconds);
            self.changed_at = Some(now);
        }
        Ok(())
    }
}

fn set_by_operator(change: &str) -> TenantError {
    TenantError::Forbidden(format!("an operator has {change}: ask one to change that"))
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

    /// Changes a schedule, and drops the overrides of schedules that `manifest` no longer has. An operator's overrides
    /// are kept, because the schedule may come back in a later version of the pack, and they must then still apply.
    ///
    /// # Errors
    ///
    /// [`TenantError::Forbidden`] if a tenant would undo what an operator has set, or patches overrides that cannot
    /// be parsed. Also fails if the store does.
    pub async fn patch_schedule(
        &self,
        id: &ScheduleId,
        update: &ScheduleUpdate,
        manifest: &Manifest,
        author: Author,
    ) -> Result<(), TenantError> {
        self.update(&key(id), |entry| {
            let mut overrides: Overrides =
                entry.map(|entry| entry.parse_for_patch(author)).transpose()?.unwrap_or_default();
            overrides.retain(|name, own| {
                manifest.schedule(name).is_some() || own.is_paused_by_operator || own.is_period_fixed
            });
            overrides.entry(id.name.clone()).or_default().apply(update, author, self.env.now())?;
            Ok(Some(ResourceOp::Set(serde_json::json!(overrides).to_string())))
        })
        .await
    }
}
