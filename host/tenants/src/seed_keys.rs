//! The keys from which the random values and idempotency keys of all runs derive.
//!
//! A run must draw the same values whenever its journal is replayed, on any host, and nobody else may be able to
//! predict them. They are therefore derived from a secret *seed key*, which is stored encrypted like a credential. The
//! keys are numbered from 1. A run records the newest number when it is created, so old keys are never deleted. A host
//! that cannot decrypt all of them executes no run.
//!
//! Seed keys are encrypted with the key in the host's *key file*, which is in the secrets directory and never in the
//! database.

use forebay_api::SeedKeyChange;
use forebay_core::health::Finding;
use forebay_core::model::erasure_key::ErasureKey;
use forebay_platform::secrets::ENCRYPTION_KEY_FILE;
use forebay_store::ResourceKey;

use crate::TenantError;
use crate::entry::Entry;
use crate::resources::{ResourceCache, SEED_KEY_KIND, not_found};

fn key(number: u32) -> ResourceKey {
    ResourceKey::new(SEED_KEY_KIND, None, &number.to_string())
}

impl ResourceCache {
    /// Returns a seed key. It must not be logged or returned by the API.
    ///
    /// # Errors
    ///
    /// Fails if the key does not exist, or this host cannot decrypt it.
    pub async fn seed_key(&self, number: u32) -> Result<[u8; 32], TenantError> {
        if self.get(&key(number)).is_none() {
            // Another host has just created it.
            Box::pin(self.sync()).await?;
        }
        self.cached_seed_key(number)
    }

    /// Returns `true` if this host has all seed keys, and so can execute runs.
    pub fn has_seed_keys(&self) -> bool {
        self.check_seed_keys().is_ok()
    }

    fn check_seed_keys(&self) -> Result<(), TenantError> {
        (1..=self.tenants().seed_key()).try_for_each(|number| self.cached_seed_key(number).map(drop))
    }

    fn cached_seed_key(&self, number: u32) -> Result<[u8; 32], TenantError> {
        let key = key(number);
        let entry = self.get(&key).ok_or_else(|| not_found(&key))?;
        Ok(*entry.derived(|entry| self.keyring.open::<[u8; 32]>(entry))?)
    }

    /// Creates the first seed key unless it exists. Returns a problem for the health report if runs wait for a key on
    /// this host.
    pub(crate) async fn prepare_seed_keys(&self) -> Option<Finding> {
        let mut result = Ok(());
        if self.get(&key(1)).is_none() {
            self.generate_key_if_missing();
            result = self.create_seed_key(1, |_| true).await;
        }
        // When an event's personal data is erased, its dedup key is replaced with a keyed hash, so that a duplicate is
        // still recognized. That hash must be the same on all hosts and at all times, so its key derives from the first
        // seed key, and not from the newest.
        if let Ok(first) = self.cached_seed_key(1) {
            self.tenants().set_erasure_key(ErasureKey::derive(first));
        }
        let error = result.and_then(|()| self.check_seed_keys()).err()?;
        let detail = format!("all runs wait on this host, because it lacks the key of their random values: {error}");
        Some(Finding::failure("seed key", detail).with_remedy(format_args!(
            "provide {ENCRYPTION_KEY_FILE}, which needs no restart; if the original is lost for good, write a new one \
             and run `forebay credential rekey --seed-key reset`"
        )))
    }

    /// Gives new runs a new seed key, as after a leak (`Replace`), or overwrites the seed keys that this host cannot
    /// decrypt because the key file was lost (`Reset`). The runs that use an overwritten key get other values.
    ///
    /// # Errors
    ///
    /// Fails if this host cannot encrypt, or if the store fails. A replacement also fails if this host cannot decrypt
    /// the present keys, because the other hosts could then not decrypt the new one.
    pub async fn change_seed_key(&self, change: SeedKeyChange) -> Result<(), TenantError> {
        self.keyring.reload()?;
        self.sync().await?;
        let newest = self.tenants().seed_key();
        match change {
            SeedKeyChange::Replace => {
                // A host that cannot decrypt the newest key has another key file than the hosts that need the new one.
                let entry = self.get(&key(newest)).ok_or_else(|| not_found(&key(newest)))?;
                self.keyring.open::<[u8; 32]>(&entry)?;
                self.create_seed_key(newest + 1, |_| true).await
            }
            SeedKeyChange::Reset => {
                for number in 1..=newest {
                    self.create_seed_key(number, |entry| self.keyring.open::<[u8; 32]>(entry).is_ok()).await?;
                }
                Ok(())
            }
        }
    }

    /// Stores a random key under `number`, unless one is stored that `is_kept`. If hosts race to do so, one wins.
    async fn create_seed_key(&self, number: u32, is_kept: impl Fn(&Entry) -> bool) -> Result<(), TenantError> {
        // If this host decrypted the seed key before the key file was lost, it stores the same key again.
        let secret = self.cached_seed_key(number).unwrap_or_else(|_| {
            let mut secret = [0; 32];
            self.env.entropy.fill(&mut secret);
            secret
        });
        let key = key(number);
        self.update(&key, |entry| match entry {
            Some(entry) if is_kept(entry) => Ok(None),
            _ => self.keyring.seal(&key, &secret).map(Some),
        })
        .await
    }
}
