//! Converts the credentials and secrets of earlier formats. They are encrypted, so the store has left them.
//!
//! Each document shows by its own shape whether it has been converted, and changes by compare-and-swap. The pass can
//! therefore be interrupted, repeated and run by several hosts at once. It leaves alone what it has no key for.

use forebay_core::model::connection::{ConnectionNumber, ConnectionState, Transition};
use forebay_store::{ResourceOp, StoreError};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use super::phases::SavedGrant;
use super::placement::site;
use super::template::Variables;
use super::{CredentialId, connection_key, upgrade_app};
use crate::entry::Entry;
use crate::resources::{CREDENTIAL_KIND, SECRET_KIND};
use crate::{TenantError, Tenants};

/// Number of documents that are written at once, so that they share commits.
const WRITES_MAX: usize = 64;

impl Tenants {
    /// Converts every credential and secret of an earlier format that this host has the key for.
    ///
    /// # Errors
    ///
    /// Fails if the store does. Some documents may have been converted.
    pub async fn convert_documents(&self) -> Result<(), StoreError> {
        let last_id = self.store().format_1().last_resource().await?;
        if last_id == 0 {
            return Ok(());
        }
        // Whether a tenant's credential of format 0 has an account depends on the app of its name.
        let mut converted = self.convert_where(|entry| entry.resource.key.tenant.is_none(), last_id).await?;
        self.adopt_accounts_of_format_0().await?;
        converted += self.convert_where(|entry| entry.resource.key.tenant.is_some(), last_id).await?;
        if converted > 0 {
            tracing::info!(converted, "converted the credentials and secrets of an earlier format");
        }
        Ok(())
    }

    /// Returns the number of documents that this call has converted.
    async fn convert_where(&self, condition: fn(&Entry) -> bool, last_id: u64) -> Result<usize, StoreError> {
        self.resources.sync().await?;
        let mut entries = self.resources.list(CREDENTIAL_KIND);
        if self.store().format_0().until().is_some() {
            entries.extend(self.resources.list(SECRET_KIND));
        }
        entries.retain(|entry| entry.resource.id <= last_id && condition(entry));
        let writes = stream::iter(entries).map(|entry| async move { self.convert(&entry).await });
        let results: Vec<bool> = writes.buffer_unordered(WRITES_MAX).try_collect().await?;
        self.resources.sync().await?;
        Ok(results.into_iter().filter(|is_converted| *is_converted).count())
    }

    /// Returns `true` if this call has converted the document.
    async fn convert(&self, entry: &Entry) -> Result<bool, StoreError> {
        let key = &entry.resource.key;
        // The check of the encryption key reports what cannot be opened.
        let op = match self.keyring.open::<Value>(entry) {
            Ok(Value::Array(values)) if key.kind == SECRET_KIND => {
                self.keyring.seal(key, &self.secret_of_format_0(key, &values))
            }
            // Both formats gave this key to every credential.
            Ok(mut document) if key.kind == CREDENTIAL_KIND && document.get("route_secrets").is_some() => {
                self.convert_credential_of_format_0(key, &mut document);
                self.converted_credential(entry, document)
            }
            _ => return Ok(false),
        };
        let Ok(op) = op else { return Ok(false) };
        match self.resources.rewrite(entry, op).await {
            Err(TenantError::Store(error)) => Err(error),
            // Any other refusal means that the tenant is being erased.
            result => Ok(result.unwrap_or(false)),
        }
    }

    /// Returns the write that converts a credential of format 1. The store has already made a connection of its account.
    fn converted_credential(&self, entry: &Entry, mut document: Value) -> Result<ResourceOp, TenantError> {
        let key = &entry.resource.key;
        let mut unique_key = entry.resource.unique_key.clone();
        let fields = document.as_object_mut().ok_or_else(|| entry.unsupported())?;
        fields.remove("route_secrets");
        let has_account = fields.remove("account").is_some_and(|account| !account.is_null());
        let id = if has_account { CredentialId::of(key) } else { None };
        let Some((tenant, id)) = key.tenant.as_ref().zip(id) else {
            if key.tenant.is_none() {
                upgrade_app(&mut document);
            }
            return self.keyring.seal_unique(key, &document, unique_key);
        };
        let occupant = self.credentials.occupant(&id);
        let number = occupant.as_ref().map_or(ConnectionNumber::FIRST, |id| id.number);
        let connection = occupant.and_then(|id| self.credentials.connection_entry(tenant, &id));
        let is_connected = connection.is_some_and(|connection| connection.state == ConnectionState::Connected);
        document["number"] = json!(number);
        if let Some(previous) = document.pointer_mut("/phase/stage/connecting/previous") {
            // A refusal can only bring back a grant of the same connection.
            if !is_connected {
                *previous = json!(SavedGrant::default());
            }
            previous["flows_name_account"] = true.into();
        }
        let mut transitions = Vec::new();
        if is_connected {
            let kept = document.pointer("/phase/stage/connecting/previous").unwrap_or(&document);
            let variables: Variables = serde_json::from_value(kept["variables"].clone()).unwrap_or_default();
            transitions.extend(site(&id, &variables).map(|site| (number, Transition::Locate(site))));
        }
        if document["spec"]["type"] == "connection" {
            unique_key = unique_key.or_else(|| Some(connection_key(key, None)));
            // The store could not see that this is only what a refused grant has left after a disconnect.
            if is_connected && document["client_id"].is_null() {
                transitions.push((number, Transition::Disconnect));
            }
        }
        let document = self.keyring.encrypt(key, &document)?;
        Ok(ResourceOp::SetConnection { document, unique_key, number, transitions, change: None })
    }
}
