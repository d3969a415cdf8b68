//! What runs and messages refer to: tenants, their code, their configuration and their large bodies.
//!
//! `packs` has the generations of each pack, and `resources` the configuration documents that are managed at run time,
//! including tenants and credentials. `connections` has the tenants' connections to providers, and `accounts` the
//! summary of those that new work is bound to. `resource_changes` changes a resource together with those. `blobs` lists
//! what is in the object store, and `quotas` tells how much each tenant stores.

pub(crate) mod accounts;
pub(crate) mod blobs;
pub(crate) mod connections;
pub(crate) mod packs;
pub(crate) mod quotas;
pub(crate) mod resource_changes;
pub(crate) mod resources;
