//! The cryptography that every TLS connection uses, inbound and outbound.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier};

/// Returns the cipher suites, key exchanges and signature algorithms.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but the host needs it anyway, unlike AWS-LC")]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Begins the configuration of a client, for TLS 1.2 and 1.3.
pub fn client() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::new(provider())).with_safe_default_protocol_versions().expect(HAS_SUITES)
}

/// Begins the configuration of a server, for TLS 1.2 and 1.3.
pub fn server() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    ServerConfig::builder_with_provider(Arc::new(provider())).with_safe_default_protocol_versions().expect(HAS_SUITES)
}

const HAS_SUITES: &str = "the provider has cipher suites for both versions";
