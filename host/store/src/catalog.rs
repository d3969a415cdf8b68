//! What runs and messages refer to: tenants, their code, their configuration and their large bodies.
//!
//! `packs` has the tenants and the generations of each pack, and `resources` the documents that are managed at run time.
//! `blobs` lists what is in the object store, and `quotas` tells how much each tenant stores. `connections`
//! reports their changes to the application.

pub(crate) mod accounts;
pub(crate) mod blobs;
pub(crate) mod connections;
pub(crate) mod packs;
pub(crate) mod quotas;
pub(crate) mod resources;
