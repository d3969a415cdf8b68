//! Encrypts documents with AES-256-GCM, under keys that the database never sees.
//!
//! Credentials, secrets, links and seed keys are *sealed* (encrypted) before they are stored, and *opened* (decrypted)
//! when a host loads them. The keys come from a file in the secrets directory. Its first line encrypts and every line
//! decrypts, which allows rotation. A ciphertext is bound to the kind, tenant and name of its resource, so it cannot be
//! copied to another tenant or name.

use std::sync::Arc;
use std::time::Duration;

use data_encoding::{BASE64, HEXLOWER};
use forebay_core::model::names::TenantName;
use forebay_platform::env::Env;
use forebay_platform::secrets::{ENCRYPTION_KEY_FILE, RECHECK_AFTER, Secret, SecretError, Secrets};
use forebay_store::{Resource, ResourceKey, ResourceOp, Store};
use parking_lot::Mutex;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::entry::Entry;
use crate::{TenantError, random_token};

const KEY_BYTES_MIN: usize = 32;

/// The document of an encrypted resource.
#[derive(Serialize, Deserialize)]
struct Sealed {
    key_id: String,
    /// Nonce, ciphertext and tag, in base64.
    data: String,
}

pub(crate) struct Key {
    pub(crate) id: String,
    cipher: LessSafeKey,
    fingerprints: hmac::Key,
}

/// The keys, current one first, or what is wrong with their file. There are none if it does not exist.
pub(crate) type Keys = Result<Arc<[Key]>, KeyFileError>;

/// Reason why the key file yields no keys although it exists.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum KeyFileError {
    #[error(transparent)]
    Unreadable(#[from] SecretError),
    #[error(
        "each line of {file} must have at least {length} random characters",
        file = ENCRYPTION_KEY_FILE,
        length = KEY_BYTES_MIN
    )]
    ShortLine,
}

/// The reason why a resource cannot be decrypted.
pub(crate) enum Unreadable {
    /// It is encrypted with the key that has this ID.
    UnknownKey(String),
    Damaged,
}

pub(crate) struct Keyring {
    pub(crate) secrets: Secrets,
    /// Hosts that share a database must not each invent their own key.
    may_generate: bool,
    env: Env,
    /// The keys and the monotonic time at which they were read.
    cache: Mutex<Option<(Keys, Duration)>>,
}

impl Keyring {
    pub(crate) fn new(secrets: Secrets, store: &Store, env: Env) -> Self {
        Self { secrets, may_generate: !store.is_shared(), env, cache: Mutex::new(None) }
    }

    /// Generates the key file if it is missing, no other host can need it, and nothing is encrypted with a lost one.
    pub(crate) fn generate_if_missing(&self, is_nothing_encrypted: impl FnOnce() -> bool) {
        let mut cache = self.cache.lock();
        *cache = None;
        if self.may_generate && self.secrets.encryption_keys() == Ok(None) && is_nothing_encrypted() {
            match self.secrets.create_encryption_key(&random_token(&self.env)) {
                Ok(()) => tracing::info!(file = ENCRYPTION_KEY_FILE, "generated an encryption key; back it up"),
                Err(error) => tracing::debug!(%error, "failed to generate an encryption key"),
            }
        }
    }

    /// Rereads the key file and returns the ID of the key that encrypts.
    pub(crate) fn reload(&self) -> Result<String, TenantError> {
        *self.cache.lock() = None;
        Ok(self.keys()?[0].id.clone())
    }

    /// Returns the operation that stores `value` encrypted.
    pub(crate) fn seal(&self, resource: &ResourceKey, value: &impl Serialize) -> Result<ResourceOp, TenantError> {
        self.seal_unique(resource, value, None)
    }

    /// Like [`Keyring::seal`], for a resource that may have a *unique key*: a value, unrelated to encryption, that the
    /// store lets only one resource have. It keeps two tenants from connecting the same account at a provider.
    pub(crate) fn seal_unique(
        &self,
        resource: &ResourceKey,
        value: &impl Serialize,
        unique_key: Option<String>,
    ) -> Result<ResourceOp, TenantError> {
        let document = self.encrypt(resource, value)?;
        Ok(match unique_key {
            Some(unique_key) => ResourceOp::SetUnique { document, unique_key },
            None => ResourceOp::Set(document),
        })
    }

    /// Returns the document that holds `value` encrypted.
    pub(crate) fn encrypt(&self, resource: &ResourceKey, value: &impl Serialize) -> Result<String, TenantError> {
        let keys = self.keys()?;
        let mut nonce = [0; NONCE_LEN];
        self.env.entropy.fill(&mut nonce);
        let mut data = serde_json::to_vec(value).expect("documents are valid JSON");
        keys[0]
            .cipher
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), identity(resource), &mut data)
            .expect("documents are far below the cipher's size limit");
        let sealed = Sealed { key_id: keys[0].id.clone(), data: BASE64.encode(&[&nonce[..], &data[..]].concat()) };
        Ok(serde_json::json!(sealed).to_string())
    }

    pub(crate) fn open<T: DeserializeOwned>(&self, entry: &Entry) -> Result<T, TenantError> {
        let ResourceKey { kind, name, .. } = &entry.resource.key;
        open(&self.keys()?, &entry.resource).map_err(|cause| match cause {
            Unreadable::UnknownKey(id) => TenantError::Conflict(format!(
                "{kind} `{name}` is encrypted with key {id}, which this host lacks: add the key to \
                 {ENCRYPTION_KEY_FILE}"
            )),
            Unreadable::Damaged => entry.unsupported(),
        })
    }

    /// Opens a resource that is about to be replaced. Returns `None` if it is damaged, so that nothing is lost with it.
    ///
    /// Fails if this host lacks its key. The replacement would discard whatever it should inherit, such as a
    /// grant, and the hosts that have the right key could not read it.
    pub(crate) fn open_replaced<T: DeserializeOwned>(&self, entry: &Entry) -> Result<Option<T>, TenantError> {
        let keys = self.current().map_err(|error| TenantError::Conflict(error.to_string()))?;
        let cause = match open(&keys, &entry.resource) {
            Ok(document) => return Ok(Some(document)),
            Err(Unreadable::Damaged) => return Ok(None),
            Err(Unreadable::UnknownKey(_)) if keys.is_empty() => {
                format!("the secrets directory has no {ENCRYPTION_KEY_FILE}")
            }
            Err(Unreadable::UnknownKey(id)) => format!("{ENCRYPTION_KEY_FILE} lacks its key ({id})"),
        };
        let ResourceKey { kind, name, .. } = &entry.resource.key;
        Err(TenantError::Conflict(format!(
            "{kind} `{name}` was not replaced, because {cause}: put the original file back. If that is lost for good, \
             write a new key, delete `{name}`, and set it again"
        )))
    }

    /// Returns a digest of `value` that fits a signed column, or `None` if the host has no key. It is keyed, so that a
    /// reader of the database cannot use it to guess a password.
    ///
    /// A rejected message stores this digest of its credential, so that it can be retried as soon as that is replaced.
    pub(crate) fn fingerprint(&self, value: &impl Serialize) -> Option<u64> {
        let keys = self.keys().ok()?;
        let tag = hmac::sign(&keys[0].fingerprints, &serde_json::to_vec(value).expect("documents are valid JSON"));
        let bytes: [u8; 8] = *tag.as_ref().first_chunk()?;
        Some(u64::from_be_bytes(bytes) >> 2)
    }

    /// Returns the keys, which are at most [`RECHECK_AFTER`] old. An operator can thus change the file without a
    /// restart.
    pub(crate) fn current(&self) -> Keys {
        let now = self.env.clock.monotonic();
        let mut cache = self.cache.lock();
        cache.take_if(|(_, read_at)| now >= *read_at + RECHECK_AFTER);
        let (keys, _) = cache.get_or_insert_with(|| (read(&self.secrets), now));
        keys.clone()
    }

    /// Like [`Keyring::current`], but fails if there are none.
    fn keys(&self) -> Result<Arc<[Key]>, TenantError> {
        let keys = self.current().map_err(|error| TenantError::Conflict(error.to_string()))?;
        if keys.is_empty() {
            return Err(TenantError::Conflict(format!(
                "the secrets directory has no {ENCRYPTION_KEY_FILE}: restore it. If there never was one, write the \
                 output of `openssl rand -base64 32` to it. All hosts need the same file"
            )));
        }
        Ok(keys)
    }
}

/// Reads the key file.
pub(crate) fn read(secrets: &Secrets) -> Keys {
    let lines = secrets.encryption_keys()?;
    lines.unwrap_or_default().iter().map(derive_key).collect()
}

/// Decrypts and parses a resource.
pub(crate) fn open<T: DeserializeOwned>(keys: &[Key], resource: &Resource) -> Result<T, Unreadable> {
    let Sealed { key_id, data } = serde_json::from_str(&resource.document).map_err(|_| Unreadable::Damaged)?;
    let Some(key) = keys.iter().find(|key| key.id == key_id) else { return Err(Unreadable::UnknownKey(key_id)) };
    decrypt(key, &resource.key, &data).ok_or(Unreadable::Damaged)
}

/// Decrypts and parses [`Sealed::data`]. Returns `None` if it is damaged, or was encrypted for another resource.
fn decrypt<T: DeserializeOwned>(key: &Key, resource: &ResourceKey, data: &str) -> Option<T> {
    let mut data = BASE64.decode(data.as_bytes()).ok()?;
    let (nonce, data) = data.split_first_chunk_mut::<NONCE_LEN>()?;
    let plain = key.cipher.open_in_place(Nonce::assume_unique_for_key(*nonce), identity(resource), data).ok()?;
    serde_json::from_slice(plain).ok()
}

/// Returns the ID of the key that encrypts a resource.
pub(crate) fn key_id(entry: &Entry) -> Option<String> {
    Some(entry.parse::<Sealed>().ok()?.key_id)
}

/// Returns `true` if a resource has the form of an encrypted one.
pub(crate) fn is_sealed(resource: &Resource) -> bool {
    serde_json::from_str::<Sealed>(&resource.document).is_ok()
}

/// Derives a key's cipher, its fingerprint key and its public ID from one line of the key file.
fn derive_key(line: &Secret) -> Result<Key, KeyFileError> {
    let line = line.expose().trim_ascii();
    if line.len() < KEY_BYTES_MIN {
        return Err(KeyFileError::ShortLine);
    }
    let derive = |label: &str| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, line), label.as_bytes());
    let key = UnboundKey::new(&AES_256_GCM, derive("forebay encryption key").as_ref()).expect("the tag has 256 bits");
    let fingerprints = hmac::Key::new(hmac::HMAC_SHA256, derive("forebay fingerprint key").as_ref());
    Ok(Key {
        id: HEXLOWER.encode(&derive("forebay key id").as_ref()[..4]),
        cipher: LessSafeKey::new(key),
        fingerprints,
    })
}

/// Returns the associated data that binds a ciphertext to its resource.
fn identity(ResourceKey { kind, tenant, name }: &ResourceKey) -> Aad<String> {
    Aad::from(format!("{kind}/{}/{name}", tenant.as_ref().map_or("", TenantName::as_str)))
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_parts_matter;

    use super::*;

    #[test]
    fn ciphertext_is_bound_to_its_kind_tenant_and_name() {
        assert_parts_matter(|[kind, tenant, name]| {
            let key = ResourceKey {
                kind: kind.to_owned().into(),
                tenant: Some(tenant.parse().unwrap()),
                name: name.to_owned(),
            };
            identity(&key).as_ref().to_vec()
        });
    }
}
