//! A tenant's verification and signing secrets, stored encrypted, and the rotation of the encryption key.
//!
//! Operators and tenants set secrets through the admin API, and [`Tenants::overlay`] lets them take precedence over the
//! files in the secrets directory. The host writes only the secrets of [`registered`] routes.
//!
//! Each secret is one resource. The keyring seals it before a write and opens it after a read, with a key from a file
//! on the host.
//!
//! A tenant neither changes nor hides a secret of an operator's.

pub(crate) mod registered;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use forebay_api::{Rekeyed, StoredSecret};
use forebay_core::model::names::{DestinationName, SecretName, TenantName};
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::secrets::{self, SECRETS_PER_FILE_MAX, Secret, SecretError, Secrets};
use forebay_store::{Resource, ResourceKey, ResourceOp};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::bindings::{BINDING_KIND, has_plain_url};
use crate::entry::Entry;
use crate::keyring::{self, key_id};
use crate::resources::{SECRET_KIND, not_found};
use crate::{Author, TenantError, Tenants};

/// Maximum resources re-encrypted per call.
const REKEY_BATCH_MAX: usize = 100;

/// The plaintext of a secret resource.
#[derive(Default, Serialize, Deserialize)]
struct Document {
    /// Newest first.
    values: Vec<SecretValue>,
    /// Whether the tenant has stored it, rather than an operator or the host. Only then may the tenant change it, and
    /// an operator's file of the same name takes precedence over it.
    is_tenant_defined: bool,
    /// One for each registering step in flight that expects a handshake. There may be no `values` yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    windows: Vec<registered::HandshakeWindow>,
}

#[derive(Serialize, Deserialize)]
struct SecretValue {
    text: String,
    /// Whether the host has made it, so that nobody else can have chosen it.
    is_generated: bool,
    /// The destinations at which it has been registered.
    destinations: BTreeSet<DestinationName>,
}

impl SecretValue {
    fn given(text: &str) -> Self {
        Self { text: text.to_owned(), is_generated: false, destinations: BTreeSet::new() }
    }
}

/// A decrypted secret.
struct Opened {
    document: Document,
    secrets: Arc<[Secret]>,
}

/// What a write does if the secret exists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfExists {
    Replace,
    Refuse,
}

fn is_line(value: &str) -> bool {
    !value.is_empty() && !value.contains(['\r', '\n'])
}

fn not_own(name: &SecretName) -> TenantError {
    TenantError::Forbidden(format!("secret `{name}` is an operator's or the host's: choose another name"))
}

fn key(tenant: &TenantName, name: &SecretName) -> ResourceKey {
    ResourceKey::new(SECRET_KIND, Some(tenant), name.as_str())
}

impl Tenants {
    /// Adds the stored secrets to those in `files`. One that cannot be decrypted does not fall back to a file.
    pub fn overlay(&self, files: Secrets) -> Secrets {
        let tenants = self.clone();
        let stored: secrets::StoredSecrets = Arc::new(move |tenant: &TenantName, name: &SecretName| {
            let entry = tenants.resources.get(&key(tenant, name))?;
            let stored = tenants.open_secret(&entry).map(|opened| secrets::StoredSecret {
                values: Arc::clone(&opened.secrets),
                is_tenant_defined: opened.document.is_tenant_defined,
            });
            Some(stored.map_err(|error| SecretError::Invalid {
                location: format!("of tenant `{tenant}`"),
                reason: error.to_string(),
            }))
        });
        files.with_stored(stored, self.resources.tenants().clone())
    }

    /// Like [`Self::overlay`], for `resources` that have been read without a running host.
    pub fn overlay_resources(files: Secrets, resources: &[Resource]) -> Secrets {
        let keys = keyring::read(&files).unwrap_or_default();
        let secrets = resources.iter().filter(|resource| resource.key.kind == SECRET_KIND);
        let documents: BTreeMap<ResourceKey, Option<Document>> =
            secrets.map(|resource| (resource.key.clone(), keyring::open(&keys, resource).ok())).collect();
        let stored: secrets::StoredSecrets = Arc::new(move |tenant: &TenantName, name: &SecretName| {
            let stored = documents.get(&key(tenant, name))?.as_ref().map(|document| secrets::StoredSecret {
                values: document.values.iter().map(|value| Secret::new(value.text.as_bytes())).collect(),
                is_tenant_defined: document.is_tenant_defined,
            });
            Some(stored.ok_or_else(|| SecretError::Invalid {
                location: format!("of tenant `{tenant}`"),
                reason: format!("secret `{name}` cannot be decrypted"),
            }))
        });
        files.with_stored(stored, TenantDirectory::default())
    }

    /// Describes the secrets of a tenant, in name order, without those that its connections have to themselves.
    pub fn secrets(&self, tenant: &TenantName) -> Vec<StoredSecret> {
        let mut entries = self.resources.list_in(SECRET_KIND, tenant);
        entries.retain(|entry| !entry.resource.key.name.contains('.'));
        entries.iter().map(|entry| self.describe_secret(tenant, entry)).collect()
    }

    /// Describes one secret.
    ///
    /// # Errors
    ///
    /// [`TenantError::NotFound`] if there is no such secret.
    pub fn secret(&self, tenant: &TenantName, name: &SecretName) -> Result<StoredSecret, TenantError> {
        let key = key(tenant, name);
        self.resources.get(&key).map(|entry| self.describe_secret(tenant, &entry)).ok_or_else(|| not_found(&key))
    }

    /// Creates or replaces a secret. It has several `values` during a rotation, newest first.
    ///
    /// # Errors
    ///
    /// [`TenantError::Invalid`] for invalid `values` or a reserved name, [`TenantError::Forbidden`] if the secret is
    /// not the `author`'s, [`TenantError::NotFound`] for an unknown tenant, and [`TenantError::Conflict`] if it has too
    /// many secrets or the host lacks the secret's key. After [`TenantError::Store`], the change may have been stored
    /// anyway.
    pub async fn set_secret(
        &self,
        tenant: &TenantName,
        name: &SecretName,
        values: &[String],
        author: Author,
    ) -> Result<(), TenantError> {
        self.store_secret(tenant, name, values, author, IfExists::Replace).await
    }

    /// Like [`Self::set_secret`], but never replaces a stored secret.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the secret exists. Otherwise as for [`Self::set_secret`].
    pub async fn create_secret(
        &self,
        tenant: &TenantName,
        name: &SecretName,
        values: &[String],
        author: Author,
    ) -> Result<(), TenantError> {
        self.store_secret(tenant, name, values, author, IfExists::Refuse).await
    }

    async fn store_secret(
        &self,
        tenant: &TenantName,
        name: &SecretName,
        values: &[String],
        author: Author,
        if_exists: IfExists,
    ) -> Result<(), TenantError> {
        if name.is_registered() {
            let prefix = SecretName::REGISTERED_PREFIX;
            return Err(TenantError::Invalid(format!(
                "only the host stores secrets whose names start with `{prefix}`"
            )));
        }
        let is_tenant_defined = author == Author::Tenant;
        // A file in the secrets directory is an operator's, and a tenant may not hide it with a secret of that name.
        if is_tenant_defined && self.keyring.secrets.has_file(tenant, name) {
            return Err(not_own(name));
        }
        if !(1..=SECRETS_PER_FILE_MAX).contains(&values.len()) || !values.iter().all(|value| is_line(value)) {
            return Err(TenantError::Invalid(format!(
                "a secret needs 1 to {SECRETS_PER_FILE_MAX} values, each one non-empty line"
            )));
        }
        self.resources.generate_key_if_missing();
        let key = key(tenant, name);
        let document = Document {
            values: values.iter().map(|text| SecretValue::given(text)).collect(),
            is_tenant_defined,
            windows: Vec::new(),
        };
        self.resources
            .update(&key, |entry| {
                if let Some(entry) = entry {
                    if if_exists == IfExists::Refuse {
                        return Err(TenantError::Conflict(format!("secret `{name}` already exists")));
                    }
                    self.keyring.open_replaced::<Document>(entry)?;
                }
                // This is checked within the update, so that it sees the version that is replaced.
                if is_tenant_defined {
                    self.check_own_secret(tenant, name)?;
                }
                self.keyring.seal(&key, &document).map(Some)
            })
            .await
    }

    /// Checks that a tenant may change a secret, or sign with it.
    ///
    /// # Errors
    ///
    /// [`TenantError::Forbidden`] if an operator or the host has stored it.
    pub fn check_own_secret(&self, tenant: &TenantName, name: &SecretName) -> Result<(), TenantError> {
        let is_own = match self.resources.get(&key(tenant, name)) {
            Some(entry) => self.open_secret(&entry).is_ok_and(|opened| opened.document.is_tenant_defined),
            None => !name.is_registered(),
        };
        if is_own { Ok(()) } else { Err(not_own(name)) }
    }

    /// Deletes a secret.
    ///
    /// # Errors
    ///
    /// [`TenantError::NotFound`] if there is no such secret, and [`TenantError::Forbidden`] if it is not the
    /// `author`'s. After [`TenantError::Store`], the change may have been stored anyway.
    pub async fn remove_secret(
        &self,
        tenant: &TenantName,
        name: &SecretName,
        author: Author,
    ) -> Result<(), TenantError> {
        let key = key(tenant, name);
        self.resources
            .update(&key, |entry| {
                if entry.is_none() {
                    return Err(not_found(&key));
                }
                if author == Author::Tenant {
                    self.check_own_secret(tenant, name)?;
                }
                Ok(Some(ResourceOp::Purge))
            })
            .await
    }

    /// Re-encrypts a batch of resources with the current key. Skips those that this host cannot decrypt.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the host has no usable key, and [`TenantError::Store`] if the store fails. Part of
    /// the batch may have the new key by then. Calling it again continues with the rest.
    pub async fn rekey(&self) -> Result<Rekeyed, TenantError> {
        let current = self.keyring.reload()?;
        let mut outdated = self.resources.encrypted();
        outdated.retain(|entry| key_id(entry).as_ref() != Some(&current));
        outdated.extend(self.resources.list(BINDING_KIND).into_iter().filter(|entry| has_plain_url(entry)));
        let readable = outdated.iter().filter(|entry| self.plaintext(entry).is_ok());
        let batch: Vec<_> = readable.take(REKEY_BATCH_MAX).collect();
        for entry in &batch {
            self.resources.update(&entry.resource.key, |latest| self.reseal(latest)).await?;
        }
        Ok(Rekeyed {
            key_id: current,
            // This is the number of the key from which new runs derive their random values. It is only reported here.
            seed_key: self.resources.tenants().seed_key(),
            rekeyed: batch.len(),
            remaining: outdated.len() - batch.len(),
        })
    }

    /// Returns the write that encrypts a resource with the current key, or `None` if it has been removed meanwhile.
    fn reseal(&self, entry: Option<&Entry>) -> Result<Option<ResourceOp>, TenantError> {
        let Some(entry) = entry else { return Ok(None) };
        // A binding that has lost its URL meanwhile needs no encryption.
        if key_id(entry).is_none() && !has_plain_url(entry) {
            return Ok(None);
        }
        let value = self.plaintext(entry)?;
        // A credential can have a unique key, which keeps two tenants from connecting the same account at a provider.
        // The write has to repeat that key, or it would be removed.
        self.keyring.seal_unique(&entry.resource.key, &value, entry.resource.unique_key.clone()).map(Some)
    }

    fn plaintext(&self, entry: &Entry) -> Result<Value, TenantError> {
        let is_plain = entry.resource.key.kind == BINDING_KIND && has_plain_url(entry);
        if is_plain { entry.parse() } else { self.keyring.open(entry) }
    }

    fn open_secret(&self, entry: &Entry) -> Result<Arc<Opened>, TenantError> {
        entry.derived(|entry| {
            let document: Document = self.keyring.open(entry)?;
            let secrets = document.values.iter().map(|value| Secret::new(value.text.as_bytes())).collect();
            Ok(Opened { document, secrets })
        })
    }

    fn describe_secret(&self, tenant: &TenantName, entry: &Entry) -> StoredSecret {
        let is_tenants = entry.resource.key.name.parse::<SecretName>().is_ok_and(|name| {
            self.check_own_secret(tenant, &name).is_ok() && !self.keyring.secrets.has_file(tenant, &name)
        });
        StoredSecret {
            name: entry.resource.key.name.clone(),
            values: self.open_secret(entry).map_or(0, |opened| opened.secrets.len()),
            key_id: key_id(entry),
            by_operator: !is_tenants,
            changed_at: entry.resource.changed_at,
        }
    }
}
