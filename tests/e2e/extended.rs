//! Suites that only `make test-all` runs, because they need clusters, other vendors' servers or tools for deployment.

mod cluster;
mod deploy;
mod dist;
mod failover;
mod gitea;
mod python_client;
mod schemathesis;
mod support_inbox;
