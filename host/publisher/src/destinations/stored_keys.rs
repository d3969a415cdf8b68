//! The stored keys of a destination, and which of them a tenant's token may change.

use forebay_tenants::TENANT_KEYS;
use serde_json::{Map, Value};

use super::settings::KeyRule;

/// The document of a stored destination.
#[derive(Default)]
pub struct StoredKeys {
    /// The settings, which have not been validated.
    pub values: Map<String, Value>,
    /// The keys that a tenant's token has set.
    pub tenant_keys: Vec<String>,
}

impl StoredKeys {
    /// Returns `None` if `document` is damaged.
    pub fn parse(document: &str) -> Option<Self> {
        let mut values: Map<String, Value> = serde_json::from_str(document).ok()?;
        let tenant_keys = values.remove(TENANT_KEYS).and_then(|keys| serde_json::from_value(keys).ok());
        Some(Self { values, tenant_keys: tenant_keys.unwrap_or_default() })
    }

    /// Returns `true` if a tenant's token may add, change or remove `key`.
    pub fn is_open_to_tenant(&self, key: &str) -> bool {
        let is_operators = self.values.contains_key(key) && !self.tenant_keys.iter().any(|own| own == key);
        KeyRule::Tenant.applies_to(key) && !(is_operators && KeyRule::Limit.applies_to(key))
    }

    /// Returns the keys that are set, and that a tenant's token cannot change.
    pub(super) fn operator_keys(&self) -> Vec<String> {
        self.values.keys().filter(|key| !self.is_open_to_tenant(key)).cloned().collect()
    }
}
