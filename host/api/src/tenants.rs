//! Request and response types for tenants and their secrets.

use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::storage::QuotaLevel;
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
    /// What the tenant stores, and its quota.
    pub storage: TenantStorage,
    /// Progress of the deletion, if there is one.
    pub erasure: Option<Erasure>,
}

/// What a tenant stores, in all states, and its quota.
#[apply(response!)]
#[derive(Copy, Eq)]
pub struct TenantStorage {
    /// Number of events, variants, runs, lanes, messages, logged attempts, source states, audit entries and blobs.
    pub rows: u64,
    /// Quota of rows, or null if there is none.
    pub rows_max: Option<u64>,
    /// Uncompressed size of their bodies, headers, journals, documents and contents.
    pub bytes: u64,
    /// The part of `bytes` that is in blobs, and so in the object store.
    pub blob_bytes: u64,
    /// Quota of bytes, or null if there is none.
    pub bytes_max: Option<u64>,
    /// Unfinished messages from the send API. Without a quota of rows, the limit is 10,000,000.
    pub backlog: u64,
    /// How much of the quota is used. From `reached` on, new webhooks, sends and replays are refused.
    pub level: QuotaLevel,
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

/// Changes to a tenant. An omitted key is unchanged, and null resets a key other than `state` to its default.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TenantSettings {
    /// Scheduling weight. Defaults to 1.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>, minimum = 1, maximum = 1000)]
    pub weight: Option<Option<u32>>,
    /// The installed packs whose routes and schedules apply. Defaults to all, including future ones.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub packs: Option<Option<Vec<PackName>>>,
    /// Quota of stored bytes, in MiB. Defaults to `quota.stored_mib`, or to none for a tenant in the configuration file.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>, minimum = 1, maximum = 1_000_000_000)]
    pub quota_mib: Option<Option<u64>>,
    /// Quota of stored rows. Defaults to `quota.stored_rows`, or to none for a tenant in the configuration file.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>, minimum = 1, maximum = 1_000_000_000_000_u64)]
    pub quota_rows: Option<Option<u64>>,
    /// `suspended` holds the tenant's messages, steps, timers and schedules, but accepts its input. `disabled` also holds
    /// its runs, and refuses its webhooks, sends and tokens. `active` releases everything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<TenantState>,
}

/// Distinguishes a null from an omitted key.
pub(crate) fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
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
    /// Whether an operator or the host has set it, so that a tenant's token cannot.
    #[serde(default)]
    pub by_operator: bool,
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
