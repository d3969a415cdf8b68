//! Decides where the destinations of a dev host point.
//!
//! Every save resends a fixture, so a real API is called only if the command line asks for it. By default, all requests
//! go to a local receiver.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use clap::Args;
use forebay_api::CredentialSpec;
use forebay_core::model::pack::Manifest;
use serde_json::{Value, json};

use super::setup::TENANT;
use crate::client::Client;
use crate::exit::CliError;

/// The flags that override the local receiver.
#[derive(Debug, Default, Args)]
pub(super) struct DestinationArguments {
    /// Send a destination's requests to URL, or without one, to its `url` in pack.toml; repeatable
    #[arg(long, value_name = "NAME[=URL]", conflicts_with = "config")]
    destination: Vec<String>,
    /// Give such a destination the bearer token in an environment variable; repeatable
    #[arg(long, value_name = "NAME=VARIABLE", value_parser = crate::usage::parse_pair, requires = "destination")]
    bearer: Vec<(String, String)>,
}

/// The destinations of the watched packs.
pub(super) struct DevDestinations {
    /// Each name, and its `url` in the manifest.
    declared: BTreeMap<String, Option<String>>,
    /// The URLs of those that do not use the local receiver.
    urls: BTreeMap<String, String>,
    tokens: BTreeMap<String, String>,
}

/// Returns the destinations that a pack sends to or reads from.
pub(super) fn names(manifest: &Manifest) -> impl Iterator<Item = String> {
    let read = manifest.readers.iter().map(|reader| &reader.destination);
    manifest.destination_names().chain(read).map(ToString::to_string)
}

impl DevDestinations {
    pub(super) fn new(manifests: &[&Manifest], args: &DestinationArguments) -> Result<Self, CliError> {
        let names = manifests.iter().flat_map(|manifest| names(manifest));
        let mut declared = BTreeMap::from_iter(names.map(|name| (name, None)));
        for destination in manifests.iter().flat_map(|manifest| &manifest.destinations) {
            declared.extend(destination.url.as_ref().map(|url| (destination.name.to_string(), Some(url.to_string()))));
        }
        let mut urls = BTreeMap::new();
        for argument in &args.destination {
            let (name, url) =
                argument.split_once('=').map_or((argument.as_str(), None), |(name, url)| (name, Some(url)));
            let default = declared.get(name).ok_or_else(|| {
                CliError::Usage(format!("--destination: no valid pack.toml declares the destination `{name}`"))
            })?;
            let url = url.or(default.as_deref()).ok_or_else(|| {
                CliError::Usage(format!("`{name}` has no `url` in pack.toml: pass --destination {name}=URL"))
            })?;
            urls.insert(name.to_owned(), url.to_owned());
        }
        let mut tokens = BTreeMap::new();
        for (name, variable) in &args.bearer {
            if !urls.contains_key(name) {
                return Err(CliError::Usage(format!("--bearer: also pass --destination {name}")));
            }
            // The argument is not quoted, because it may be the token itself.
            let token = std::env::var(variable).map_err(|_| {
                CliError::Usage(format!("--bearer: `{name}=` must be followed by the name of a variable that is set"))
            })?;
            tokens.insert(name.clone(), token);
        }
        Ok(Self { declared, urls, tokens })
    }

    pub(super) fn names(&self) -> BTreeSet<String> {
        self.declared.keys().cloned().collect()
    }

    /// Returns `true` if all destinations use the local receiver.
    pub(super) fn are_local(&self) -> bool {
        self.urls.is_empty()
    }

    /// Returns the host's configuration.
    pub(super) fn config(&self, receiver: SocketAddr) -> Value {
        let loopback = ["127.0.0.0/8", "::1/128"];
        let mut document = json!({
            "tenants": [TENANT],
            "publish": { "allow_networks": loopback, "tenant_networks": loopback },
        });
        for name in self.declared.keys() {
            let url = self.urls.get(name).cloned().unwrap_or_else(|| format!("http://{receiver}/{name}"));
            document["destinations"][name] = json!({ "url": url });
        }
        for name in self.tokens.keys() {
            document["destinations"][name]["credential"] = name.as_str().into();
        }
        document
    }

    /// Stores the tokens as credentials, each under the name of its destination.
    pub(super) async fn store_tokens(&self, client: &Client) -> Result<(), CliError> {
        for (name, token) in &self.tokens {
            let credential = CredentialSpec::Bearer { token: token.clone() };
            client.put(&format!("/api/v1/credentials/{name}?tenant={TENANT}"), &credential).await?;
        }
        Ok(())
    }

    /// Says where each destination points that has a URL.
    pub(super) fn describe(&self) -> impl Iterator<Item = String> {
        self.declared.iter().filter_map(|(name, declared)| {
            Some(match (self.urls.get(name), declared) {
                (Some(url), _) => format!("destination `{name}` calls {url}"),
                (None, Some(url)) => {
                    format!("destination `{name}` goes to a local receiver: to call {url}, pass --destination {name}")
                }
                (None, None) => return None,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use forebay_server::{Config, Sources};
    use forebay_wasm::parse_manifest;

    use super::*;

    fn urls(destination: &[&str], bearer: &[(&str, &str)]) -> Result<Vec<String>, String> {
        let text = "name = 'p'\nversion = '1'\nflows = ['f']\n\
                    destinations = [{ name = 'api', url = 'https://api.example' }, 'ware-house']";
        let args = DestinationArguments {
            destination: destination.iter().map(ToString::to_string).collect(),
            bearer: bearer.iter().map(|(name, variable)| (name.to_string(), variable.to_string())).collect(),
        };
        let destinations = DevDestinations::new(&[&parse_manifest(text).unwrap()], &args);
        let document = destinations.map_err(|error| error.message().to_string())?.config(([127, 0, 0, 1], 9).into());
        let config = Config::load(&Sources { document: Some(document), ..Sources::default() }).unwrap();
        Ok(config.destinations.values().map(|destination| destination.url.to_string()).collect())
    }

    #[test]
    fn real_api_is_called_only_on_request() {
        assert_eq!(urls(&[], &[]).unwrap(), ["http://127.0.0.1:9/api", "http://127.0.0.1:9/ware-house"]);
        let chosen = urls(&["api", "ware-house=http://localhost:1/v1"], &[("api", "PATH")]);
        assert_eq!(chosen.unwrap(), ["https://api.example/", "http://localhost:1/v1"]);
        assert!(urls(&["ware-house"], &[]).unwrap_err().contains("--destination ware-house=URL"));
        assert!(urls(&["other"], &[]).unwrap_err().contains("`other`"));
        assert!(!urls(&["api"], &[("api", "pasted-token")]).unwrap_err().contains("pasted-token"));
    }
}
