//! Converts the credentials and secrets of format 0 to format 1, whose own conversion then goes on with them.
//!
//! This works on plain JSON, because the types of both formats are gone.

use std::collections::BTreeMap;

use forebay_core::model::names::{SecretName, TenantName};
use forebay_store::{ResourceKey, StoreError};
use serde_json::{Map, Value, json};

use crate::Tenants;
use crate::credentials::account_key;
use crate::resources::CREDENTIAL_KIND;

impl Tenants {
    /// Has the store make a first connection of each tenant's credential of format 0 that has the name of an app. The
    /// apps must have been converted.
    pub(crate) async fn adopt_accounts_of_format_0(&self) -> Result<(), StoreError> {
        if self.store().format_0().until().is_none() {
            return Ok(());
        }
        let mut tenants: BTreeMap<TenantName, Map<String, Value>> = BTreeMap::new();
        for entry in self.resources.list(CREDENTIAL_KIND) {
            let key = &entry.resource.key;
            if let Some(tenant) = &key.tenant
                && let Ok(document) = self.keyring.open::<Value>(&entry)
                && is_credential_of_format_0(&document)
                && self.has_account(key, &document)
            {
                tenants.entry(tenant.clone()).or_default().insert(key.name.clone(), account(&key.name, &document));
            }
        }
        for (tenant, accounts) in tenants {
            self.store().format_1().adopt(tenant, accounts).await?;
        }
        self.store().format_1().convert().await
    }

    /// Converts a credential if it has format 0. Of its account, the next conversion needs only that it has one.
    pub(crate) fn convert_credential_of_format_0(&self, key: &ResourceKey, document: &mut Value) {
        if is_credential_of_format_0(document) {
            document["has_tenant_secrets"] = document["is_tenant_defined"].clone();
            document["account"] = json!(self.has_account(key, document).then(Map::new));
        }
    }

    /// Returns the document of a secret, which was only the list of its `values`.
    ///
    /// Who has set it is unknown, so it counts as an operator's. That of a registered route was masked at every
    /// destination.
    pub(crate) fn secret_of_format_0(&self, key: &ResourceKey, values: &[Value]) -> Value {
        let destinations = match &key.tenant {
            Some(tenant) if key.name.starts_with(SecretName::REGISTERED_PREFIX) => self.destinations_of(tenant),
            _ => Vec::new(),
        };
        let value = |text| json!({"text": text, "is_generated": false, "destinations": destinations});
        json!({"values": Vec::from_iter(values.iter().map(value)), "is_tenant_defined": false})
    }

    fn destinations_of(&self, tenant: &TenantName) -> Vec<String> {
        let destinations = self.credentials.destinations().unwrap_or_default();
        let names = destinations.values().map(|destination| &destination.name);
        names.filter(|name| name.is_usable_by(tenant)).map(ToString::to_string).collect()
    }

    fn has_account(&self, key: &ResourceKey, document: &Value) -> bool {
        let has_app = key.name.parse().is_ok_and(|name| self.credentials.is_app(&name));
        key.tenant.is_some() && (document["spec"]["type"] == "connection" || has_app)
    }
}

fn is_credential_of_format_0(document: &Value) -> bool {
    document.is_object() && document.get("has_tenant_secrets").is_none()
}

/// Returns a tenant's first account at an app, to which all of its work belongs. So does a grant that is on trial.
fn account(app: &str, credential: &Value) -> Value {
    let previous = credential.pointer("/phase/stage/connecting/previous");
    let kept = previous.unwrap_or(credential);
    let is_connection = credential["spec"]["type"] == "connection";
    let identity = if is_connection { kept["revealed"]["account"].as_str() } else { None };
    json!({
        "last": 1,
        // A connection has no client ID until it is given a grant.
        "has_connected": !is_connection || !kept["client_id"].is_null(),
        "identity": identity.map(|account| account_key(app, account)),
        "trial": previous.map(|_| json!({"succession": "renewal", "seems_same": true})),
        "route_secrets": credential["route_secrets"],
    })
}
