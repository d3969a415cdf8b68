//! The secrets of [registered routes](forebay_core::model::pack::Route::registered_secret).
//!
//! The host generates such a secret or stores the provider's choice, and masks it in responses. The connection through
//! which a route is registered lists the secret in its entry, and the store deletes the two together.
//!
//! Invariants:
//! - Only the host writes these secrets, and each value is masked only at the destinations at which it was registered.
//! - Neither a webhook nor a response looks at the [own secrets](ResourceKey::route_secret) of another connection.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use forebay_core::model::connection::{ConnectionId, Owner, StorageScope};
use forebay_core::model::names::{DestinationName, SecretName, TenantName};
use forebay_platform::env;
use forebay_platform::secrets::{SECRETS_PER_FILE_MAX, Secret};
use forebay_store::{ResourceKey, ResourceOp, StoreError};
use serde::{Deserialize, Serialize};

use super::{Document, SecretValue, is_line, key};
use crate::entry::Entry;
use crate::resources::not_found;
use crate::{TenantError, Tenants};

/// Maximum number of the tenant's secrets, and of its connection's, that each response is searched for.
const REGISTERED_MAX: usize = 64;
/// Maximum size of a secret that a provider has chosen.
const REGISTERED_BYTES_MAX: usize = 1_024;
/// Time after which every host that shares the database has loaded a new secret.
const PROPAGATION_DELAY: Duration = Duration::from_secs(2);
/// Time after which a [`HandshakeWindow`] ends even if its step has not, as when its host has crashed.
const WINDOW_TIME_MAX: Duration = Duration::from_secs(60);
/// Maximum number of windows of one secret. The newest ones end last, so dropping the others closes nothing early.
const WINDOWS_MAX: usize = 64;

/// The time in which a route answers the handshake that a registering step causes.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandshakeWindow {
    /// Unix time in milliseconds.
    ends_at: i64,
}

/// The secret that a request is registering at a destination.
pub struct RouteSecret {
    tenant: TenantName,
    name: SecretName,
    destination: DestinationName,
    /// The connection through which the request is sent.
    owner: Option<Owner>,
    key: ResourceKey,
}

/// What verifies the webhooks at one URL of a route, and whose they are.
pub struct Verifier {
    /// The valid secrets, newest first.
    pub secrets: Arc<[Secret]>,
    /// The connection that has registered them.
    pub owner: Option<Owner>,
}

impl Document {
    /// Makes `value` the newest. The earlier ones stay valid, up to the limit, because the provider still signs the
    /// webhooks of older subscriptions with them.
    fn add(&mut self, value: SecretValue) {
        self.values.insert(0, value);
        self.values.truncate(SECRETS_PER_FILE_MAX);
    }

    /// Makes the value `text`, which `destination` has chosen, the newest. It may already be one of the values.
    fn register_given(&mut self, text: &str, destination: &DestinationName) {
        let mut value = match self.values.iter().position(|earlier| earlier.text == text) {
            Some(index) => self.values.remove(index),
            None => SecretValue::given(text),
        };
        value.destinations.insert(destination.clone());
        self.add(value);
    }

    /// Registers the generated value at `destination`, and returns `false` if it already is. If there is no such value,
    /// one is made from `random_bytes`.
    fn register_generated(&mut self, random_bytes: &[u8], destination: &DestinationName) -> bool {
        // Only a generated value is reused. Masking edits a response, so a value that one provider has chosen must not
        // be masked in the responses of another.
        if let Some(value) = self.values.iter_mut().find(|value| value.is_generated) {
            return value.destinations.insert(destination.clone());
        }
        let destinations = BTreeSet::from([destination.clone()]);
        self.add(SecretValue { text: HEXLOWER.encode(random_bytes), is_generated: true, destinations });
        true
    }
}

impl Tenants {
    /// Prepares for registering the secret `name` at `destination`. From now on, it ends with `connection`.
    ///
    /// # Errors
    ///
    /// Fails if the store does, or if the connection has no grant any more.
    pub async fn begin_registration(
        &self,
        tenant: &TenantName,
        connection: Option<&ConnectionId>,
        name: &SecretName,
        destination: &DestinationName,
    ) -> Result<RouteSecret, TenantError> {
        let mut owner = None;
        if let Some(id) = connection {
            self.credentials.attach_route_secret(tenant, id, name).await?;
            let entry = self.credentials.connection_entry(tenant, id).ok_or_else(|| disconnected(id))?;
            owner = Some(entry.owner(id.clone()));
        }
        let key = ResourceKey::route_secret(
            tenant,
            name.as_str(),
            &owner.as_ref().map(Owner::lane_scope).unwrap_or_default(),
        );
        Ok(RouteSecret { tenant: tenant.clone(), name: name.clone(), destination: destination.clone(), owner, key })
    }

    /// Returns the value that the host has generated for a route's secret, and generates it if there is none.
    ///
    /// # Errors
    ///
    /// Fails if the secret cannot be stored or decrypted.
    pub async fn ensure_secret(&self, secret: &RouteSecret) -> Result<String, TenantError> {
        // 48 hexadecimal digits need no escaping anywhere, and are also the base64 that Standard Webhooks expects.
        let mut bytes = [0; 24];
        self.resources.env.entropy.fill(&mut bytes);
        let entry = self.register(secret, |document| document.register_generated(&bytes, &secret.destination)).await?;
        let generated = self.keyring.open::<Document>(&entry)?.values.into_iter().find(|value| value.is_generated);
        generated.map(|value| value.text).ok_or_else(|| entry.unsupported())
    }

    /// Adds the value that the provider has chosen to a route's secret.
    ///
    /// # Errors
    ///
    /// Fails if the value is not one short line, or cannot be stored.
    pub async fn add_secret(&self, secret: &RouteSecret, text: &str) -> Result<(), TenantError> {
        if !is_line(text) || text.len() > REGISTERED_BYTES_MAX {
            return Err(TenantError::Invalid(format!("it is not one line of at most {REGISTERED_BYTES_MAX} bytes")));
        }
        let add = |document: &mut Document| {
            document.register_given(text, &secret.destination);
            true
        };
        self.register(secret, add).await.map(drop)
    }

    /// Returns `true` if a route's secret has a value.
    pub fn has_secret(&self, secret: &RouteSecret) -> bool {
        let opened = self.resources.get(&secret.key).map(|entry| self.open_secret(&entry));
        opened.is_some_and(|opened| !opened.is_ok_and(|opened| opened.secrets.is_empty()))
    }

    /// Makes every host answer handshakes at the route of `secret`, until [`Self::close_handshake`].
    ///
    /// # Errors
    ///
    /// Fails if the secret cannot be stored or decrypted, or if the connection has given it up.
    pub async fn open_handshake(&self, secret: &RouteSecret) -> Result<HandshakeWindow, TenantError> {
        let window = HandshakeWindow { ends_at: (self.resources.env.now() + WINDOW_TIME_MAX).as_millis() };
        let open = |document: &mut Document| {
            document.windows.retain(|other| self.is_open(*other));
            document.windows.insert(0, window);
            document.windows.truncate(WINDOWS_MAX);
            true
        };
        self.register(secret, open).await.map(|_| window)
    }

    /// Ends `window`, and removes the secret if nothing is left of it.
    ///
    /// # Errors
    ///
    /// Fails if the secret cannot be stored or decrypted.
    pub async fn close_handshake(&self, secret: &RouteSecret, window: HandshakeWindow) -> Result<(), TenantError> {
        let close = |entry: Option<&Entry>| {
            let Some(entry) = entry else { return Ok(None) };
            let mut document = self.keyring.open::<Document>(entry)?;
            let Some(index) = document.windows.iter().position(|other| *other == window) else { return Ok(None) };
            document.windows.remove(index);
            if document.values.is_empty() && document.windows.is_empty() {
                return Ok(Some(ResourceOp::Purge));
            }
            self.keyring.seal(&secret.key, &document).map(Some)
        };
        self.resources.update(&secret.key, close).await
    }

    /// Returns `true` if a step that expects a handshake is registering the route with the secret `name`, at the URL of
    /// `connection` or else at the tenant's. Only then does this read the store.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be read.
    pub async fn expects_handshake(
        &self,
        tenant: &TenantName,
        name: &SecretName,
        connection: Option<&ConnectionId>,
    ) -> Result<bool, StoreError> {
        let has_window = || {
            let entry = self.resources.get(&self.route_secret_key(tenant, name, connection));
            let opened = entry.and_then(|entry| self.open_secret(&entry).ok());
            opened.is_some_and(|opened| opened.document.windows.iter().any(|window| self.is_open(*window)))
        };
        if !has_window() {
            return Ok(false);
        }
        // Another host may have just closed it.
        self.resources.sync().await?;
        Ok(has_window())
    }

    fn is_open(&self, window: HandshakeWindow) -> bool {
        self.resources.env.now().as_millis() < window.ends_at
    }

    /// Applies `change`, which says whether it has changed anything.
    ///
    /// Returns once the other hosts have had time to load the secret. Any of them may have to verify the first webhook,
    /// which the provider may never send again, or to mask the flow's next response.
    async fn register(
        &self,
        secret: &RouteSecret,
        change: impl Fn(&mut Document) -> bool,
    ) -> Result<Arc<Entry>, TenantError> {
        let key = &secret.key;
        self.resources.generate_key_if_missing();
        let write = |entry: Option<&Entry>| {
            self.check_registrant(secret)?;
            let mut document = entry.map(|entry| self.keyring.open::<Document>(entry)).transpose()?.unwrap_or_default();
            change(&mut document).then(|| self.keyring.seal(key, &document)).transpose()
        };
        self.resources.update(key, write).await?;
        // A disconnect just before the write has found nothing to delete, and the next account must not inherit it.
        if let Err(error) = self.check_registrant(secret) {
            let is_orphan = || self.resources.registrant(key).is_none();
            self.resources
                .update(key, |entry| Ok((entry.is_some() && is_orphan()).then_some(ResourceOp::Purge)))
                .await?;
            return Err(error);
        }
        let entry = self.resources.get(key).ok_or_else(|| not_found(key))?;
        if self.resources.store.is_shared() {
            env::sleep(PROPAGATION_DELAY.saturating_sub(self.resources.unchanged_for(&entry))).await;
        }
        Ok(entry)
    }

    /// Fails if the connection has given the secret up since its registration began.
    fn check_registrant(&self, RouteSecret { tenant, name, owner, .. }: &RouteSecret) -> Result<(), TenantError> {
        let Some(owner) = owner else { return Ok(()) };
        let entry = self.credentials.connection_entry(tenant, &owner.connection);
        let is_kept = entry.is_some_and(|entry| entry.route_secrets.contains(name) && entry.check(owner).is_ok());
        if is_kept { Ok(()) } else { Err(disconnected(&owner.connection)) }
    }

    /// Returns what verifies a webhook to the registered route with the secret `name`, at the URL of `connection` or
    /// else at the tenant's. Returns `None` if the secret is the tenant's own.
    ///
    /// # Errors
    ///
    /// Fails if the connection has yet to register the route, or if its secret cannot be decrypted.
    pub fn route_verifier(
        &self,
        tenant: &TenantName,
        name: &SecretName,
        connection: Option<&ConnectionId>,
    ) -> Result<Option<Verifier>, TenantError> {
        let secret = self.route_secret_key(tenant, name, connection);
        match self.resources.registrant(&secret) {
            Some((owner, Some(entry))) => {
                Ok(Some(Verifier { secrets: Arc::clone(&self.open_secret(&entry)?.secrets), owner: Some(owner) }))
            }
            None if secret.name == name.as_str() => Ok(None),
            _ => Err(not_found(&secret)),
        }
    }

    /// Returns the key of the secret that applies at the URL of `connection`, or else at the tenant's.
    fn route_secret_key(
        &self,
        tenant: &TenantName,
        name: &SecretName,
        connection: Option<&ConnectionId>,
    ) -> ResourceKey {
        let mut secret = key(tenant, name);
        if let Some(id) = connection {
            let own = ResourceKey::route_secret(tenant, name.as_str(), &StorageScope::Connection(id.clone()));
            // The flows of a connection are given its URL, but may register that through another app or through none.
            // The URL then stands for the tenant's.
            let is_alias = self.resources.registrant(&own).is_none()
                && self.credentials.connection_entry(tenant, id).is_some()
                && self.resources.registrant(&secret).is_none_or(|(owner, _)| owner.connection.app != id.app);
            if !is_alias {
                secret = own;
            }
        }
        secret
    }

    /// Returns the values to mask in the responses of `destination`, to a request with `connection`.
    pub(crate) fn registered_secrets(
        &self,
        tenant: &TenantName,
        connection: Option<&ConnectionId>,
        destination: &DestinationName,
    ) -> Vec<String> {
        let own = connection.cloned().map(StorageScope::Connection);
        let mut values = Vec::new();
        for scope in [StorageScope::Tenant].into_iter().chain(own) {
            let prefix = ResourceKey::route_secret(tenant, SecretName::REGISTERED_PREFIX, &scope);
            for entry in self.resources.with_prefix(&prefix, REGISTERED_MAX) {
                let Ok(opened) = self.open_secret(&entry) else { continue };
                let registered = opened.document.values.iter().filter(|value| value.destinations.contains(destination));
                values.extend(registered.map(|value| value.text.clone()));
            }
        }
        values
    }
}

fn disconnected(id: &ConnectionId) -> TenantError {
    TenantError::Conflict(format!("connection `{id}` has been disconnected"))
}
