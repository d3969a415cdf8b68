//! A tenant's verification and signing secrets, stored encrypted, and the rotation of the encryption key.

use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use forebay_api::{Rekeyed, StoredSecret};
use forebay_core::model::names::{SecretName, TenantName};
use forebay_platform::env;
use forebay_platform::secrets::{SECRETS_PER_FILE_MAX, Secret, SecretError, Secrets};
use forebay_store::ResourceKey;
use serde_json::Value;

use crate::entry::Entry;
use crate::keyring::key_id;
use crate::resources::{Listing, SECRET_KIND, not_found};
use crate::{TenantError, Tenants};

/// Maximum resources re-encrypted per call.
const REKEY_BATCH_MAX: usize = 100;

/// Maximum number of a tenant's registered secrets that each response is searched for.
const REGISTERED_MAX: usize = 64;
/// Maximum size of a secret that a provider has chosen.
const REGISTERED_BYTES_MAX: usize = 1_024;
/// Time after which every host that shares the database has loaded a new secret.
const PROPAGATION_DELAY: Duration = Duration::from_secs(2);

fn is_line(value: &str) -> bool {
    !value.is_empty() && !value.contains(['\r', '\n'])
}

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
    ///
    /// # Errors
    ///
    /// [`TenantError::NotFound`] if there is no such secret.
    pub fn secret(&self, tenant: &TenantName, name: &SecretName) -> Result<StoredSecret, TenantError> {
        let key = key(tenant, name);
        self.resources.get(&key).map(|entry| self.describe_secret(&entry)).ok_or_else(|| not_found(&key))
    }

    /// Creates or replaces a secret. It has several `values` during a rotation, newest first.
    ///
    /// # Errors
    ///
    /// [`TenantError::Invalid`] for invalid `values`, [`TenantError::NotFound`] for an unknown tenant, and
    /// [`TenantError::Conflict`] if it has too many secrets or the host has no usable key. After
    /// [`TenantError::Store`], the change may have been stored anyway.
    pub async fn set_secret(
        &self,
        tenant: &TenantName,
        name: &SecretName,
        values: &[String],
    ) -> Result<(), TenantError> {
        if !(1..=SECRETS_PER_FILE_MAX).contains(&values.len()) || !values.iter().all(|value| is_line(value)) {
            return Err(TenantError::Invalid(format!(
                "a secret needs 1 to {SECRETS_PER_FILE_MAX} values, each one non-empty line"
            )));
        }
        self.resources.generate_key_if_missing();
        let key = key(tenant, name);
        self.resources.update(&key, |_| self.keyring.seal(&key, &values).map(Some)).await
    }

    /// Returns the newest value of a secret, which is made first if the tenant has none.
    ///
    /// # Errors
    ///
    /// Fails if the secret cannot be stored or decrypted.
    pub async fn ensure_secret(&self, tenant: &TenantName, name: &SecretName) -> Result<String, TenantError> {
        self.resources.generate_key_if_missing();
        let key = key(tenant, name);
        // 48 hexadecimal digits need no escaping anywhere, and are also the base64 that Standard Webhooks expects.
        let mut bytes = [0; 24];
        self.resources.env.entropy.fill(&mut bytes);
        let create = |entry: Option<&Entry>| match entry {
            Some(_) => Ok(None),
            None => self.keyring.seal(&key, &[HEXLOWER.encode(&bytes)]).map(Some),
        };
        self.resources.update(&key, create).await?;
        let entry = self.propagated(&key).await?;
        self.keyring.open::<Vec<String>>(&entry)?.into_iter().next().ok_or_else(|| entry.unsupported())
    }

    /// Adds a value to a secret. The earlier ones stay valid for the subscriptions that have them, up to the limit.
    ///
    /// # Errors
    ///
    /// Fails if the value is not one short line, or cannot be stored.
    pub async fn add_secret(&self, tenant: &TenantName, name: &SecretName, value: &str) -> Result<(), TenantError> {
        if !is_line(value) || value.len() > REGISTERED_BYTES_MAX {
            return Err(TenantError::Invalid(format!("it is not one line of at most {REGISTERED_BYTES_MAX} bytes")));
        }
        self.resources.generate_key_if_missing();
        let key = key(tenant, name);
        let add = |entry: Option<&Entry>| {
            let mut values: Vec<String> = entry.map(|entry| self.keyring.open(entry)).transpose()?.unwrap_or_default();
            values.retain(|earlier| earlier != value);
            values.insert(0, value.to_owned());
            values.truncate(SECRETS_PER_FILE_MAX);
            self.keyring.seal(&key, &values).map(Some)
        };
        self.resources.update(&key, add).await?;
        self.propagated(&key).await.map(drop)
    }

    /// Returns a secret once the other hosts have had time to load it. Any of them may have to verify the first webhook,
    /// which the provider may never send again, or to mask the flow's next response.
    async fn propagated(&self, key: &ResourceKey) -> Result<Arc<Entry>, TenantError> {
        let entry = self.resources.get(key).ok_or_else(|| not_found(key))?;
        if self.resources.store.is_shared() {
            env::sleep(PROPAGATION_DELAY.saturating_sub(self.resources.unchanged_for(&entry))).await;
        }
        Ok(entry)
    }

    /// Returns the values of the secrets of a tenant's registered routes.
    pub(crate) fn registered_secrets(&self, tenant: &TenantName) -> Vec<String> {
        let prefix = SecretName::REGISTERED_PREFIX;
        let after = Some((Some(tenant.clone()), prefix.to_owned()));
        let listing = Listing { tenant: Some(tenant.clone()), after, limit: REGISTERED_MAX };
        let mut values = Vec::new();
        for entry in self.resources.page(SECRET_KIND, &listing, |entry| Some(Arc::clone(entry))) {
            if entry.resource.key.name.starts_with(prefix)
                && let Ok(secrets) = self.open_secret(&entry)
            {
                // A tenant can store a longer one under such a name, but no provider has that.
                let secrets = secrets.iter().map(Secret::expose).filter(|bytes| bytes.len() <= REGISTERED_BYTES_MAX);
                values.extend(secrets.map(|bytes| String::from_utf8_lossy(bytes).into_owned()));
            }
        }
        values
    }

    /// Deletes a secret.
    ///
    /// # Errors
    ///
    /// [`TenantError::NotFound`] if there is no such secret. After [`TenantError::Store`], the change may have been
    /// stored anyway.
    pub async fn remove_secret(&self, tenant: &TenantName, name: &SecretName) -> Result<(), TenantError> {
        self.resources.purge(&key(tenant, name)).await
    }

    /// Re-encrypts a batch of credentials and secrets with the current key. Skips those that this host cannot decrypt.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the host has no usable key, and [`TenantError::Store`] if the store fails. Part of
    /// the batch may have the new key by then. Calling it again continues with the rest.
    pub async fn rekey(&self) -> Result<Rekeyed, TenantError> {
        let current = self.keyring.reload()?;
        let mut outdated = self.resources.encrypted();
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
