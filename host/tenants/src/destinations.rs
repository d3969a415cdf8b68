//! The destinations that tenants own, and their subscriptions to message types.
//!
//! A tenant can define its own receivers, such as a customer's webhook URL, as opposed to the *shared* destinations
//! that an operator defines for all tenants. A message that is sent by type goes to each of its tenant's destinations
//! that subscribes to that type. This module only reads them from the [`ResourceCache`]. The publisher parses their
//! settings.

use std::sync::{Arc, OnceLock};

use forebay_core::model::destination::Destination;
use forebay_core::model::names::{DestinationName, MessageType, TenantName, TypePattern};
use forebay_store::{DESTINATION_KIND, ResourceKey};
use serde::Deserialize;
use serde_json::Value;

use crate::TenantError;
use crate::entry::Entry;
use crate::resources::{Listing, ResourceCache};

/// The key in a destination's document that lists the keys which the tenant has set, as opposed to an operator.
pub const TENANT_KEYS: &str = "tenant_keys";

/// What is cached for one version of a tenant's destination.
struct Owned {
    name: DestinationName,
    /// Parsed separately, so that a destination that is invalid on this host still gets its messages queued.
    subscribe: Vec<TypePattern>,
    document: Value,
    /// The settings once they have been parsed, or `None` inside if they are invalid.
    settings: OnceLock<Option<Arc<Destination>>>,
}

#[derive(Deserialize)]
struct Document {
    subscribe: Option<Vec<String>>,
}

fn key(name: &DestinationName) -> ResourceKey {
    ResourceKey::new(DESTINATION_KIND, name.owner().as_ref(), name.local_name())
}

/// Returns `None` for a shared, removed or damaged destination.
fn load(entry: &Entry) -> Option<Arc<Owned>> {
    // A removed destination stays in the store as a tombstone that still has its document.
    if entry.resource.removed {
        return None;
    }
    let owner = entry.resource.key.tenant.as_ref()?;
    entry.derived(|entry| parse_owned(owner, entry)).ok()
}

fn parse_owned(owner: &TenantName, entry: &Entry) -> Result<Owned, TenantError> {
    let Document { subscribe } = entry.parse()?;
    Ok(Owned {
        name: DestinationName::within(Some(owner), &entry.resource.key.name).map_err(|_| entry.unsupported())?,
        subscribe: subscribe.iter().flatten().filter_map(|pattern| pattern.parse().ok()).collect(),
        document: entry.parse()?,
        settings: OnceLock::new(),
    })
}

impl ResourceCache {
    /// Returns the destinations of `tenant` that subscribe to `message_type`, in name order.
    pub fn subscribers(&self, tenant: &TenantName, message_type: &MessageType) -> Vec<DestinationName> {
        let mut names = Vec::new();
        for entry in self.list_in(DESTINATION_KIND, tenant) {
            if let Some(owned) = load(&entry)
                && owned.subscribe.iter().any(|pattern| pattern.matches(message_type.as_str()))
            {
                names.push(owned.name.clone());
            }
        }
        names
    }

    /// Returns `true` if the destination, shared or owned, is stored and has not been removed.
    pub fn has_destination(&self, name: &DestinationName) -> bool {
        self.get(&key(name)).is_some_and(|entry| !entry.resource.removed)
    }

    /// Returns `true` if an operator has set `setting` to `value` in the latest version of a tenant's destination.
    ///
    /// A tenant's destination may use an operator's credential or secret only if an operator has named it there. The
    /// tenant could otherwise have it sent to a server of its own.
    ///
    /// The value is compared because the caller may have an earlier version, in which the tenant had set it.
    pub(crate) fn is_set_by_operator(&self, name: &DestinationName, setting: &str, value: &str) -> bool {
        let Some(owned) = self.get(&key(name)).and_then(|entry| load(&entry)) else { return false };
        let mut tenant_keys = owned.document[TENANT_KEYS].as_array().into_iter().flatten();
        owned.document[setting].as_str() == Some(value) && !tenant_keys.any(|listed| listed.as_str() == Some(setting))
    }

    /// Returns the names of all tenants' destinations.
    pub fn owned_destinations(&self) -> Vec<DestinationName> {
        self.page(DESTINATION_KIND, &Listing::ALL, |entry| Some(load(entry)?.name.clone()))
    }

    /// Returns a tenant's destination, if it exists and is valid. Calls `parse` once per version of its document.
    pub fn owned_destination(
        &self,
        name: &DestinationName,
        parse: impl FnOnce(&str) -> Option<Destination>,
    ) -> Option<Arc<Destination>> {
        let entry = self.get(&key(name))?;
        load(&entry)?.settings.get_or_init(|| parse(&entry.resource.document).map(Arc::new)).clone()
    }
}
