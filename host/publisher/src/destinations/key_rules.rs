//! Who may set each key of a destination, where it applies, and whether its value is audited.

use forebay_tenants::TENANT_KEYS;
use forebay_toml_schema::schema::properties;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::settings::SCHEMA;

/// A rule in the `x-rules` of a key.
///
/// A key without rules applies to every destination, only an operator may set it, and its text is not audited.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyRule {
    /// A tenant's token may set it on the tenant's own destinations.
    Tenant,
    /// Once an operator has set it, a tenant's token can no longer change it.
    Limit,
    /// The audit log records its value, which must not be able to hold a secret.
    Audited,
    /// Only for a tenant's own destination.
    Owned,
    /// Only for a shared destination, because it can affect other tenants.
    Shared,
    /// Only for an HTTP destination.
    Http,
    /// Only for a database.
    Sql,
}

impl KeyRule {
    /// Returns `true` if `key` has this rule. An unknown key has none.
    pub fn applies_to(self, key: &str) -> bool {
        SCHEMA["properties"][key]["x-rules"].as_array().is_some_and(|rules| rules.contains(&json!(self)))
    }

    /// Returns the keys that have this rule.
    pub fn keys(self) -> impl Iterator<Item = &'static str> {
        properties(&SCHEMA).map(|(key, _)| key).filter(move |key| self.applies_to(key))
    }
}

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
