//! Tenants, their tokens and credentials, and what keeps them apart.

mod access;
pub(crate) mod apps;
mod costly_input;
mod credentials;
mod quotas;
mod shares;
pub(crate) mod tenants;
