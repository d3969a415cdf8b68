//! The cache's index from the secrets of routes to the connections that have registered them.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::model::connection::{ConnectionEntry, Owner};
use forebay_store::ResourceKey;

use crate::entry::Entry;

/// The connections that have registered each secret. Only `default` connections to different apps can share one.
#[derive(Default)]
pub(crate) struct Registrants(BTreeMap<ResourceKey, BTreeSet<Owner>>);

impl Registrants {
    /// Follows the change of a connection's entry.
    pub(crate) fn replace(&mut self, old: Option<&Entry>, new: Option<&Entry>) {
        if let Some((owner, secrets)) = old.and_then(registrations) {
            for secret in secrets {
                let owners = self.0.entry(secret.clone()).or_default();
                owners.remove(&owner);
                if owners.is_empty() {
                    self.0.remove(&secret);
                }
            }
        }
        if let Some((owner, secrets)) = new.and_then(registrations) {
            for secret in secrets {
                self.0.entry(secret).or_default().insert(owner.clone());
            }
        }
    }

    /// Returns the owner of the webhooks that `secret` verifies.
    pub(crate) fn get(&self, secret: &ResourceKey) -> Option<&Owner> {
        self.0.get(secret)?.first()
    }
}

fn registrations(entry: &Entry) -> Option<(Owner, Vec<ResourceKey>)> {
    let ResourceKey { tenant, name, .. } = &entry.resource.key;
    let id = name.parse().ok()?;
    let connection: ConnectionEntry = entry.parse().ok()?;
    let secrets = ResourceKey::route_secrets(tenant.as_ref()?, &id, &connection);
    Some((connection.owner(id), secrets))
}
