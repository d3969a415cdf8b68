//! Checks that the secrets referenced by routes and destinations are available.
//!
//! A missing secret does not stop the host: work that needs it is rejected or delayed. Startup and the doctor use this
//! module to report the problem early.

use std::sync::Arc;

use forebay_core::model::destination::Destination;
use forebay_core::model::names::TenantName;
use forebay_core::model::pack::GenerationNumber;
use forebay_delivery::publish;
use forebay_inbound::intake::{ActiveGeneration, RouteTable};
use forebay_platform::secrets::Secrets;
use forebay_wasm::PackFile;

use forebay_config::Config;

/// A reference to a secret, checked in every tenant that it applies to.
#[derive(Debug)]
pub(super) struct SecretRequirement {
    /// Description of the route or destination that uses the secret.
    pub(super) consumer: String,
    /// Number of tenants checked.
    pub(super) tenant_count: usize,
    /// Tenants in which the secret is missing or invalid, with the reason.
    pub(super) failures: Vec<(TenantName, String)>,
}

/// Checks the secrets of all open routes and the configured destinations.
pub(super) fn check_all(config: &Config, routes: &RouteTable, secrets: &Secrets) -> Vec<SecretRequirement> {
    let mut requirements: Vec<SecretRequirement> = Vec::new();
    for secret in routes.secrets() {
        let prefix = if secret.is_handshake_token() { "the handshake of " } else { "" };
        let consumer = format!("{prefix}route `{}` of pack `{}`", secret.route, secret.pack);
        let result = secret.check(secrets, config.intake.public_url.as_deref());
        let failure = result.err().map(|reason| (secret.tenant, reason));
        match requirements.last_mut() {
            // Entries for the same route are adjacent.
            Some(requirement) if requirement.consumer == consumer => {
                requirement.tenant_count += 1;
                requirement.failures.extend(failure);
            }
            Some(_) | None => requirements.push(SecretRequirement {
                consumer,
                tenant_count: 1,
                failures: failure.into_iter().collect(),
            }),
        }
    }
    requirements
        .extend(config.destinations.values().filter_map(|destination| check_destination(config, destination, secrets)));
    requirements
}

/// Checks a destination's signing secret. Returns `None` if it has none.
pub(super) fn check_destination(
    config: &Config,
    destination: &Destination,
    secrets: &Secrets,
) -> Option<SecretRequirement> {
    destination.secret.as_ref()?;
    let failure =
        |tenant: &TenantName| Some((tenant.clone(), publish::check_secret(destination, tenant, secrets).err()?));
    Some(SecretRequirement {
        consumer: format!("destination `{}`", destination.name),
        tenant_count: config.tenants.len(),
        failures: config.tenants.iter().filter_map(failure).collect(),
    })
}

/// Logs a warning for each missing or invalid secret.
pub(super) fn warn_unavailable(requirements: &[SecretRequirement]) {
    for SecretRequirement { consumer, failures, .. } in
        requirements.iter().filter(|requirement| !requirement.failures.is_empty())
    {
        let tenants: Vec<&str> = failures.iter().map(|(tenant, _)| tenant.as_str()).collect();
        let (tenants, reason) = (tenants.join(", "), &failures[0].1);
        tracing::warn!(
            used_by = consumer,
            tenants,
            reason,
            "secret unavailable; work that needs it is rejected or delayed"
        );
    }
}

/// Builds the route table that `packs` would have in all tenants. Fails if their routes conflict.
pub(super) fn build_routes(config: &Config, packs: &[PackFile]) -> Result<RouteTable, String> {
    let active: Vec<ActiveGeneration> = packs
        .iter()
        .map(|file| ActiveGeneration {
            pack: file.manifest.name.clone(),
            number: GenerationNumber(0),
            manifest: Arc::new(file.manifest.clone()),
        })
        .collect();
    let routes = RouteTable::empty();
    routes.replace(&super::options::tenant_directory(config), &active).map_err(|conflict| conflict.to_string())?;
    Ok(routes)
}
