//! Converts the credentials and secrets of format 0. They are encrypted, so the database's migration has left them.
//!
//! Each document shows by its own shape whether it has been converted, and changes by compare-and-swap. The pass can
//! therefore be interrupted, repeated and run by several hosts at once. It works on plain JSON, because it must go on
//! writing format 1 when the types change.

use forebay_core::model::account::{Account, Succession};
use forebay_core::model::names::{SecretName, TenantName};
use forebay_store::{ResourceKey, ResourceOp, StoreError};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use crate::credentials::account_key;
use crate::entry::Entry;
use crate::resources::{CREDENTIAL_KIND, SECRET_KIND};
use crate::{TenantError, Tenants};

/// Number of documents that are written at once, so that they share commits.
const WRITES_MAX: usize = 64;

impl Tenants {
    /// Converts every credential and secret of format 0 that this host has the key for.
    ///
    /// # Errors
    ///
    /// Fails if the store does. Some documents may have been converted.
    pub async fn convert_format_0(&self) -> Result<(), StoreError> {
        if self.store().format_0().until().is_none() {
            return Ok(());
        }
        self.resources.sync().await?;
        let (shared, owned): (Vec<_>, Vec<_>) = [CREDENTIAL_KIND, SECRET_KIND]
            .into_iter()
            .flat_map(|kind| self.resources.list(kind))
            .partition(|entry| entry.resource.key.tenant.is_none());
        let mut converted = 0;
        // Whether a tenant's credential has an account depends on the app of its name, so the apps come first.
        for entries in [shared, owned] {
            let writes = stream::iter(entries).map(|entry| async move { self.convert(&entry).await });
            let results: Vec<bool> = writes.buffer_unordered(WRITES_MAX).try_collect().await?;
            converted += results.into_iter().filter(|is_converted| *is_converted).count();
            self.resources.sync().await?;
        }
        if converted > 0 {
            tracing::info!(converted, "converted the credentials and secrets of format 0");
        }
        Ok(())
    }

    /// Returns `true` if this call has converted the document.
    async fn convert(&self, entry: &Entry) -> Result<bool, StoreError> {
        let key = &entry.resource.key;
        // The check of the encryption key reports what cannot be opened.
        let op = match self.keyring.open(entry) {
            Ok(Value::Array(values)) if key.kind == SECRET_KIND => {
                self.keyring.seal(key, &self.converted_secret(key, &values))
            }
            Ok(document @ Value::Object(_))
                if key.kind == CREDENTIAL_KIND && document.get("has_tenant_secrets").is_none() =>
            {
                self.converted_credential(entry, document)
            }
            _ => return Ok(false),
        };
        let Ok(op) = op else { return Ok(false) };
        match self.resources.compare_and_swap(key, entry.resource.version, op).await {
            Err(TenantError::Store(error)) => Err(error),
            // Any other refusal means that the tenant is being erased.
            result => Ok(result.unwrap_or(false)),
        }
    }

    /// Returns the document of a secret, which was only the list of its `values`.
    ///
    /// Who has set it is unknown, so it counts as an operator's. That of a registered route was masked at every
    /// destination.
    fn converted_secret(&self, key: &ResourceKey, values: &[Value]) -> Value {
        let destinations = match &key.tenant {
            Some(tenant) if key.name.starts_with(SecretName::REGISTERED_PREFIX) => self.destinations_of(tenant),
            _ => Vec::new(),
        };
        let value = |text| json!({"text": text, "is_generated": false, "destinations": destinations, "trial": null});
        json!({"values": Vec::from_iter(values.iter().map(value)), "is_tenant_defined": false})
    }

    fn destinations_of(&self, tenant: &TenantName) -> Vec<String> {
        let destinations = self.credentials.destinations().unwrap_or_default();
        let names = destinations.values().map(|destination| &destination.name);
        names.filter(|name| name.is_usable_by(tenant)).map(ToString::to_string).collect()
    }

    /// Returns the write that converts a credential. One that has the name of an app gets its tenant's first account there.
    fn converted_credential(&self, entry: &Entry, mut document: Value) -> Result<ResourceOp, TenantError> {
        let key = &entry.resource.key;
        let unique_key = entry.resource.unique_key.clone();
        document["has_tenant_secrets"] = document["is_tenant_defined"].clone();
        let is_connection = document["spec"]["type"] == "connection";
        let has_app = key.name.parse().is_ok_and(|name| self.credentials.is_app(&name));
        if key.tenant.is_none() || !(is_connection || has_app) {
            return self.keyring.seal_unique(key, &document, unique_key);
        }
        let mut account = if is_connection { connected_account(&key.name, &document) } else { kept_account(None) };
        account.is_connection = is_connection;
        account.route_secrets =
            serde_json::from_value(document["route_secrets"].clone()).map_err(|_| entry.unsupported())?;
        document["account"] = json!(account);
        let document = self.keyring.encrypt(key, &document)?;
        Ok(ResourceOp::SetConnection { document, unique_key, account: Box::new(account), change: None })
    }
}

/// Returns the account of a connection. While its connect flows run, its grant is on trial and follows the saved one.
fn connected_account(app: &str, connection: &Value) -> Account {
    let identity = |grant: &Value| Some(account_key(app, grant["revealed"]["account"].as_str()?));
    let previous = connection.pointer("/phase/stage/connecting/previous");
    let kept = previous.unwrap_or(connection);
    // A connection has no client ID until it is given a grant.
    let mut account = if kept["client_id"].is_null() { Account::default() } else { kept_account(identity(kept)) };
    if let Some(previous) = previous {
        let is_same_site = previous["variables"] == connection["variables"];
        let succession = if is_same_site { Succession::Renewal } else { Succession::Fresh };
        account.begin_grant(identity(connection).as_deref(), succession);
    }
    account
}

/// Returns a tenant's first account at an app, to which all work without a stamp belongs.
fn kept_account(identity: Option<String>) -> Account {
    let mut account = Account::default();
    account.begin_grant(identity.as_deref(), Succession::Fresh);
    account.keep_grant(identity);
    account
}
