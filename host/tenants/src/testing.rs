//! A fixture for the tests and benchmarks that need a host's view of its tenants.

use std::path::Path;
use std::time::Duration;

use forebay_platform::env::Env;
use forebay_platform::outbound::{Client, ClientOptions, PoolLimits};
use forebay_platform::secrets::Secrets;
use forebay_store::Store;

use crate::Tenants;

/// Encrypts the seed key. It is the same for all hosts, because those that share a database must decrypt that key, or
/// they execute no run.
const ENCRYPTION_KEY: &str = "an-encryption-key-that-is-only-for-tests";

/// Returns the tenants of `store` as a host has them after startup, with a seed key. Its secrets are in `directory`.
pub async fn tenants(store: &Store, directory: &Path, env: &Env) -> Tenants {
    let secrets = Secrets::open(directory, env.clone()).unwrap();
    if secrets.encryption_keys().unwrap().is_none() {
        secrets.create_encryption_key(ENCRYPTION_KEY).unwrap();
    }
    let options = ClientOptions {
        allow_networks: Vec::new(),
        ca_file: None,
        deny_addresses: Vec::new(),
        pool: PoolLimits {
            idle_connections_max: 1,
            connection_lifetime: Duration::from_secs(1),
            ..PoolLimits::DEFAULT
        },
        proxy: None,
    };
    let clients = Client::new(&options).unwrap().into();
    let tenants = Tenants::new(store.clone(), store.tenants().directory(), secrets, clients, env.clone());
    tenants.resources.sync().await.unwrap();
    let finding = tenants.resources.prepare_seed_keys().await;
    assert!(finding.is_none(), "{finding:?}");
    tenants
}
