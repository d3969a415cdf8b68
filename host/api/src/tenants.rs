//! Request and response types for tenants and their secrets.

use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::tenant::TenantState;
use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

/// A tenant and its settings.
#[apply(response!)]
pub struct Tenant {
    /// Tenant name.
    pub name: TenantName,
    /// Lifecycle state.
    pub state: TenantState,
    /// Whether the tenant is in this host's configuration file, and so cannot be deleted.
    pub configured: bool,
    /// Scheduling weight.
    pub weight: u32,
    /// The packs whose routes and schedules apply, or null for all.
    pub packs: Option<Vec<PackName>>,
    /// Progress of the deletion, if there is one.
    pub erasure: Option<Erasure>,
}

/// Progress of a tenant's deletion.
#[apply(response!)]
#[derive(Copy, Eq)]
pub struct Erasure {
    /// When the tenant was deleted.
    pub started_at: Timestamp,
    /// Number of events erased so far.
    pub events: u64,
    /// Number of messages erased so far.
    pub messages: u64,
}

/// Changes to a tenant. An omitted key is unchanged, and null resets `weight` or `packs` to its default.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TenantSettings {
    /// Scheduling weight. Defaults to 1.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>, minimum = 1, maximum = 1000)]
    pub weight: Option<Option<u32>>,
    /// The installed packs whose routes and schedules apply. Defaults to all, including future ones.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub packs: Option<Option<Vec<PackName>>>,
    /// `suspended` holds the tenant's messages, steps, timers and schedules, and `active` releases them. Webhooks and
    /// messages are accepted in either state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<TenantState>,
}

/// Distinguishes a null from an omitted key.
fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// A stored secret, without its values.
#[apply(response!)]
pub struct StoredSecret {
    /// Secret name.
    pub name: String,
    /// Number of values, or 0 if this host cannot decrypt them.
    pub values: usize,
    /// ID of the key that encrypts them.
    pub key_id: Option<String>,
    /// When the secret was last changed.
    pub changed_at: Timestamp,
}

/// The values of a secret. The API accepts them but never returns them.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecretValues {
    /// Newest first. Each verifies webhooks, and each signs messages.
    #[schema(min_items = 1, max_items = 8)]
    pub values: Vec<String>,
}
