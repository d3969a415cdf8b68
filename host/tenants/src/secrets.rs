//! A tenant's verification and signing secrets, stored encrypted, and the rotation of the encryption key.

use std::sync::Arc;

use forebay_api::{Rekeyed, StoredSecret};
use forebay_core::model::names::{SecretName, TenantName};
use forebay_platform::secrets::{SECRETS_PER_FILE_MAX, Secret, SecretError, Secrets};
use forebay_store::ResourceKey;
use serde_json::Value;

use crate::keyring::{encrypted, key_id};
use crate::resources::{Entry, SECRET_KIND, not_found};
use crate::{TenantError, Tenants};

/// Maximum resources re-encrypted per call.
const REKEY_BATCH_MAX: usize = 100;

fn key(tenant: &TenantName, name: &SecretName) -> ResourceKey {
    ResourceKey::new(SECRET_KIND, Some(tenant), name.as_str())
}

impl Tenants {
    /// Adds the stored secrets to those in `files`. One that cannot be decrypted does not fall back to a file.
    pub fn overlay(&self, files: Secrets) -> Secrets {
        let tenants = self.clone();
        files.with_stored(Arc::new(move |tenant: &TenantName, name: &SecretName| {
            let entry = tenants.resources.get(&key(tenant, name))?;
            Some(tenants.open_secret(&entry).map_err(|error| SecretError::Invalid {
                location: format!("of tenant `{tenant}`"),
                reason: error.to_string(),
            }))
        }))
    }

    /// Describes the secrets of a tenant, in name order.
    pub fn secrets(&self, tenant: &TenantName) -> Vec<StoredSecret> {
        self.resources.list_in(SECRET_KIND, tenant).iter().map(|entry| self.describe_secret(entry)).collect()
    }

    /// Describes one secret.
    pub fn secret(&self, tenant: &TenantName, name: &SecretName) -> Result<StoredSecret, TenantError> {
        let key = key(tenant, name);
        self.resources.get(&key).map(|entry| self.describe_secret(&entry)).ok_or_else(|| not_found(&key))
    }

    /// Creates or replaces a secret. It has several `values` during a rotation, newest first.
    pub async fn set_secret(
        &self,
        tenant: &TenantName,
        name: &SecretName,
        values: &[String],
    ) -> Result<(), TenantError> {
        let is_line = |value: &String| !value.is_empty() && !value.contains(['\r', '\n']);
        if !(1..=SECRETS_PER_FILE_MAX).contains(&values.len()) || !values.iter().all(is_line) {
            return Err(TenantError::Invalid(format!(
                "a secret needs 1 to {SECRETS_PER_FILE_MAX} values, each one non-empty line"
            )));
        }
        self.keyring.generate_if_missing(&self.resources);
        let key = key(tenant, name);
        self.resources.update(&key, |_| self.keyring.seal(&key, &values).map(Some)).await
    }

    /// Deletes a secret.
    pub async fn remove_secret(&self, tenant: &TenantName, name: &SecretName) -> Result<(), TenantError> {
        self.resources.purge(&key(tenant, name)).await
    }

    /// Re-encrypts a batch of credentials and secrets with the current key. Skips those that this host cannot decrypt.
    pub async fn rekey(&self) -> Result<Rekeyed, TenantError> {
        let current = self.keyring.reload()?;
        let mut outdated = encrypted(&self.resources);
        outdated.retain(|entry| key_id(entry).as_ref() != Some(&current));
        let readable = outdated.iter().filter(|entry| self.keyring.open::<Value>(entry).is_ok());
        let batch: Vec<_> = readable.take(REKEY_BATCH_MAX).collect();
        let reseal = |entry: &Entry| {
            let value: Value = self.keyring.open(entry)?;
            self.keyring.seal_unique(&entry.resource.key, &value, entry.resource.unique_key.clone())
        };
        for entry in &batch {
            // A resource that was removed in the meantime needs no new key.
            self.resources.update(&entry.resource.key, |entry| entry.map(reseal).transpose()).await?;
        }
        Ok(Rekeyed {
            key_id: current,
            seed_key: self.resources.tenants().seed_key(),
            rekeyed: batch.len(),
            remaining: outdated.len() - batch.len(),
        })
    }

    fn open_secret(&self, entry: &Entry) -> Result<Arc<[Secret]>, TenantError> {
        let values = entry.derived::<Arc<[Secret]>>(|entry| {
            Ok(self.keyring.open::<Vec<String>>(entry)?.iter().map(|value| Secret::new(value.as_bytes())).collect())
        });
        values.map(Arc::unwrap_or_clone)
    }

    fn describe_secret(&self, entry: &Entry) -> StoredSecret {
        StoredSecret {
            name: entry.resource.key.name.clone(),
            values: self.open_secret(entry).map_or(0, |values| values.len()),
            key_id: key_id(entry),
            changed_at: entry.resource.changed_at,
        }
    }
}
