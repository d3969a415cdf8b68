//! Identifies how a request is authenticated, so that a rejected message is retried once its credential is replaced.

use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination::{Destination, Target};
use forebay_core::model::names::TenantName;
use forebay_platform::secrets::Secret;

use super::Access;
use super::selection::{database_credential, effective_url};
use crate::Tenants;
use crate::credentials::ActiveCredential;

impl Tenants {
    /// Returns a number that identifies how a request was authenticated, or `None` if the host has no encryption key.
    ///
    /// It covers the endpoint, the credential, the signing `secrets`, and the URL, which may contain a key.
    /// It is the same on every host, and does not change when a token is refreshed.
    ///
    /// It is stored with a message whose authentication was rejected. Once the next request would have another
    /// fingerprint, someone has replaced the credential, and the message is retried without waiting for its backoff.
    pub fn fingerprint(
        &self,
        tenant: &TenantName,
        connection: ConnectionNumber,
        destination: &Destination,
        access: &Access,
        secrets: &[Secret],
    ) -> Option<u64> {
        let url = match &destination.target {
            Target::Http(target) => effective_url(target, access.binding.as_deref(), None).to_string(),
            Target::Sql(target) => target.url.clone(),
        };
        let credential = access.credential.as_deref().map(ActiveCredential::definition);
        let secrets = Vec::from_iter(secrets.iter().map(Secret::expose));
        let name = &destination.name;
        let name = connection.unless_first().map_or_else(|| name.to_string(), |number| format!("{name}@{number}"));
        self.keyring.fingerprint(&(tenant.as_str(), name, url, credential, secrets))
    }

    /// Returns the [fingerprint](Self::fingerprint) of the next request, or `None` if its credential is not available.
    pub fn next_fingerprint(
        &self,
        tenant: &TenantName,
        connection: ConnectionNumber,
        destination: &Destination,
        secrets: &[Secret],
    ) -> Option<u64> {
        let binding = self.resources.binding(tenant, &destination.name).ok()?;
        let id = match &destination.target {
            Target::Http(_) => self.next_credential(tenant, connection, destination, binding.as_deref()).ok()?,
            Target::Sql(_) => database_credential(destination),
        };
        let credential = match id {
            Some(id) => Some(self.credentials.peek(&id)?),
            None => None,
        };
        self.fingerprint(tenant, connection, destination, &Access { credential, binding, ..Access::default() }, secrets)
    }
}
