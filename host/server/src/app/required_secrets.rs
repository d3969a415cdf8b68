//! Checks that the secrets referenced by routes, readers and destinations are available.
//!
//! A missing secret does not stop the host: work that needs it is rejected or delayed. Startup and the doctor use this
//! module to report the problem early.

use std::sync::Arc;

use forebay_core::model::destination::Destination;
use forebay_core::model::names::Namespace;
use forebay_core::model::pack::{GenerationNumber, Manifest, Reader};
use forebay_delivery::publish;
use forebay_inbound::intake::{ActiveGeneration, RouteTable};
use forebay_platform::secrets::Secrets;
use forebay_wasm::PackFile;

use crate::config::Config;

/// A reference to a secret, checked in every namespace that it applies to.
#[derive(Debug)]
pub(super) struct SecretRequirement {
    /// Description of the route, reader or destination that uses the secret.
    pub(super) consumer: String,
    /// Number of namespaces checked.
    pub(super) namespace_count: usize,
    /// Namespaces in which the secret is missing or invalid, with the reason.
    pub(super) failures: Vec<(Namespace, String)>,
}

/// Checks the secrets of all open routes, the readers of `packs`, and the configured destinations.
pub(super) fn check_all(
    config: &Config,
    routes: &RouteTable,
    packs: &[Manifest],
    secrets: &Secrets,
) -> Vec<SecretRequirement> {
    let mut requirements: Vec<SecretRequirement> = Vec::new();
    for secret in routes.secrets() {
        let prefix = if secret.is_handshake_token() { "the handshake of " } else { "" };
        let consumer = format!("{prefix}route `{}` of pack `{}`", secret.route, secret.pack);
        let result = secret.check(secrets, config.intake.public_url.as_deref());
        let failure = result.err().map(|reason| (secret.namespace, reason));
        match requirements.last_mut() {
            // Entries for the same route are adjacent.
            Some(requirement) if requirement.consumer == consumer => {
                requirement.namespace_count += 1;
                requirement.failures.extend(failure);
            }
            Some(_) | None => requirements.push(SecretRequirement {
                consumer,
                namespace_count: 1,
                failures: failure.into_iter().collect(),
            }),
        }
    }
    for (pack, reader) in packs.iter().flat_map(|pack| pack.readers.iter().map(move |reader| (pack, reader))) {
        if !reader.secret_headers.is_empty() {
            let consumer = format!("reader `{}` of pack `{}`", reader.name, pack.name);
            requirements
                .push(check_namespaces(config, consumer, |namespace| check_reader(pack, reader, namespace, secrets)));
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
    let consumer = format!("destination `{}`", destination.name);
    Some(check_namespaces(config, consumer, |namespace| publish::check_secret(destination, namespace, secrets)))
}

/// Logs a warning for each missing or invalid secret.
pub(super) fn warn_unavailable(requirements: &[SecretRequirement]) {
    for SecretRequirement { consumer, failures, .. } in
        requirements.iter().filter(|requirement| !requirement.failures.is_empty())
    {
        let namespaces: Vec<&str> = failures.iter().map(|(namespace, _)| namespace.as_str()).collect();
        let (namespaces, reason) = (namespaces.join(", "), &failures[0].1);
        tracing::warn!(
            used_by = consumer,
            namespaces,
            reason,
            "secret unavailable; work that needs it is rejected or delayed"
        );
    }
}

/// Builds the route table that `packs` would have in all namespaces. Fails if their routes conflict.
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
    routes.replace(&super::options::namespaces(config), &active).map_err(|conflict| conflict.to_string())?;
    Ok(routes)
}

fn check_namespaces(
    config: &Config,
    consumer: String,
    check: impl Fn(&Namespace) -> Result<(), String>,
) -> SecretRequirement {
    let failure = |namespace: &Namespace| Some((namespace.clone(), check(namespace).err()?));
    SecretRequirement {
        consumer,
        namespace_count: config.namespaces.len(),
        failures: config.namespaces.iter().filter_map(failure).collect(),
    }
}

fn check_reader(pack: &Manifest, reader: &Reader, namespace: &Namespace, secrets: &Secrets) -> Result<(), String> {
    reader.secret_headers.iter().try_for_each(|header| {
        secrets.get_for_pack(namespace, &pack.name, &header.secret).map(drop).map_err(|error| error.to_string())
    })
}
