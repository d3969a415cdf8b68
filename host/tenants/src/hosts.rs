//! What the configuration file of each host defines, kept as a resource so that the hosts of one database know each
//! other's.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::model::ids::HostId;
use forebay_core::model::names::{DestinationName, PackName};
use forebay_store::{ResourceChange, ResourceKey, ResourceOp, StoreError};
use serde::{Deserialize, Serialize};

use crate::ResourceCache;

pub(crate) const HOST_KIND: &str = "host";

/// The parts of a host's configuration that affect all hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostConfiguration {
    /// The packs of its `[forward.NAME]` tables, with the digests of their files.
    pub forwards: BTreeMap<PackName, [u8; 32]>,
    /// The names of its `[destinations.NAME]` tables.
    pub destinations: BTreeSet<DestinationName>,
    /// The destination in its section `[notifications]`.
    pub notifications: Option<DestinationName>,
}

impl ResourceCache {
    /// Returns the configurations that hosts have announced, also if those have stopped since.
    pub fn host_configurations(&self) -> BTreeMap<HostId, HostConfiguration> {
        let entries = self.list(HOST_KIND);
        let decoded = entries.iter().filter_map(|entry| {
            Some((entry.resource.key.name.parse().ok()?, serde_json::from_str(&entry.resource.document).ok()?))
        });
        decoded.collect()
    }

    /// Waits until [`Self::host_configurations`] has changed. Only one task may do so.
    pub async fn host_configuration_changed(&self) {
        self.host_changed.notified().await;
    }

    /// Stores the configuration of `host` or, with `None`, deletes it.
    ///
    /// # Errors
    ///
    /// Fails if the store does. The change may have been stored anyway.
    pub async fn set_host_configuration(
        &self,
        host: HostId,
        configuration: Option<&HostConfiguration>,
    ) -> Result<(), StoreError> {
        let key = ResourceKey::new(HOST_KIND, None, &host.to_string());
        let op = match configuration {
            Some(configuration) => ResourceOp::Set(serde_json::json!(configuration).to_string()),
            None => ResourceOp::Purge,
        };
        let change = ResourceChange { key, op, expected: None, count_max: None, now: self.env.now() };
        self.store.resources().change(change).await?;
        self.sync().await
    }
}
