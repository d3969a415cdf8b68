//! Decides where the destinations of a dev host point.
//!
//! Every save resends a fixture, so a real API is called only if the command line asks for it. By default, all requests
//! go to a local receiver. The destinations are stored through the API, so that `forebay destination set` can change them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use clap::Args;
use forebay_api::{CredentialSpec, DestinationUpdated};
use forebay_config::StandIn;
use forebay_core::model::pack::Manifest;
use forebay_tenants::ApiPreset;
use serde_json::{Value, json};

use super::print_line;
use crate::client::Client;
use crate::exit::CliError;
use forebay_authoring::database::DatabaseLogin;
use forebay_authoring::dev::setup::TENANT;

/// Start of the local receiver's paths for the destinations that have statements, but no database.
pub(super) const NO_DATABASE_PATH: &str = "/.no-database/";

/// The flags that override the local receiver.
#[derive(Debug, Default, Args)]
pub(super) struct DestinationArguments {
    /// Send a destination's requests to URL, which may be a database's, or without one to its `url` in pack.toml; repeatable
    #[arg(long, value_name = "NAME[=URL]", conflicts_with = "config")]
    destination: Vec<String>,
    /// Give such a destination the bearer token in an environment variable; repeatable
    #[arg(long, value_name = "NAME=VARIABLE", value_parser = crate::usage::parse_pair, requires = "destination")]
    bearer: Vec<(String, String)>,
}

/// The destinations of the watched packs.
pub(super) struct DevDestinations {
    /// Each name, and its `url` in the manifest or in its app's preset.
    declared: BTreeMap<String, Option<String>>,
    /// The URLs of those that do not use the local receiver.
    urls: BTreeMap<String, String>,
    /// The bearer token that `--bearer` gives to a destination.
    tokens: BTreeMap<String, String>,
    /// The user and the password of each database in `urls`.
    logins: BTreeMap<String, (String, String)>,
    /// The destinations for which a pack has statements.
    databases: BTreeSet<String>,
    /// The apps that the packs name. A destination with the name of one uses its connections.
    apps: BTreeSet<String>,
}

/// Returns the destinations that a pack sends to, or from which its readers fetch data before a flow starts.
fn names(manifest: &Manifest) -> impl Iterator<Item = String> {
    let read = manifest.readers.iter().map(|reader| &reader.destination);
    manifest.destination_names().chain(read).map(ToString::to_string)
}

fn databases(manifest: &Manifest) -> impl Iterator<Item = String> {
    let with_statements = manifest.destinations.iter().filter(|declared| !declared.statements.is_empty());
    with_statements.map(|declared| declared.name.to_string())
}

/// Says how to give the destination `name` a database.
pub(super) fn describe_missing_database(name: &str) -> String {
    format!(
        "`{name}` has no database: pass --destination {name}=postgres://USER:PASSWORD@localhost/DATABASE, or a mysql URL"
    )
}

fn apps(manifest: &Manifest) -> impl Iterator<Item = String> {
    let of_routes = manifest.routes.iter().filter_map(|route| Some(&route.app.as_ref()?.name));
    of_routes.chain(manifest.connections.iter().map(|flows| &flows.app)).map(ToString::to_string)
}

/// Returns the host's configuration.
pub(super) fn config() -> Value {
    // A host refuses to call private addresses unless they are allowed, and the local receiver is on loopback.
    let loopback = ["127.0.0.0/8", "::1/128"];
    json!({ "tenants": [TENANT], "publish": { "allow_networks": loopback, "tenant_networks": loopback } })
}

impl DevDestinations {
    pub(super) fn new(manifests: &[&Manifest], args: &DestinationArguments) -> Result<Self, CliError> {
        let names = manifests.iter().flat_map(|manifest| names(manifest));
        let mut declared = BTreeMap::from_iter(names.map(|name| (name, None)));
        for destination in manifests.iter().flat_map(|manifest| &manifest.destinations) {
            declared.extend(destination.url.as_ref().map(|url| (destination.name.to_string(), Some(url.to_string()))));
        }
        let apps = BTreeSet::from_iter(manifests.iter().flat_map(|manifest| apps(manifest)));
        // A destination that is named after an app and has no URL gets the one in that app's preset.
        for (name, url) in declared.iter_mut().filter(|(name, url)| url.is_none() && apps.contains(*name)) {
            *url =
                ApiPreset::find(name).ok().and_then(|preset| preset.destination.get("url")?.as_str()).map(Into::into);
        }
        let mut urls = BTreeMap::new();
        let mut logins = BTreeMap::new();
        for argument in &args.destination {
            let (name, url) =
                argument.split_once('=').map_or((argument.as_str(), None), |(name, url)| (name, Some(url)));
            let default = declared.get(name).ok_or_else(|| {
                CliError::Usage(format!("--destination: no valid pack.toml declares the destination `{name}`"))
            })?;
            let url = url.or(default.as_deref()).ok_or_else(|| {
                CliError::Usage(format!("`{name}` has no `url` in pack.toml: pass --destination {name}=URL"))
            })?;
            match DatabaseLogin::parse(url) {
                Some(DatabaseLogin { url, user, password }) => {
                    urls.insert(name.to_owned(), url);
                    logins.insert(name.to_owned(), (user, password));
                }
                None => _ = urls.insert(name.to_owned(), url.to_owned()),
            }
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
        let databases = manifests.iter().flat_map(|manifest| databases(manifest)).collect();
        Ok(Self { declared, urls, tokens, logins, databases, apps })
    }

    /// Stores the destinations that an edit has added to a pack. They use the local receiver.
    pub(super) async fn add(
        &mut self,
        manifest: &Manifest,
        client: &Client,
        receiver: SocketAddr,
    ) -> Result<(), CliError> {
        // A destination that has just got its first SQL statements is stored again, with the path at which the receiver
        // reports the missing database.
        for name in databases(manifest) {
            if self.databases.insert(name.clone()) && !self.urls.contains_key(&name) {
                self.store_destination(&name, client, receiver).await?;
                print_line(&describe_missing_database(&name));
                self.declared.entry(name).or_default();
            }
        }
        for name in names(manifest) {
            if !self.declared.contains_key(&name) {
                self.store_destination(&name, client, receiver).await?;
                print_line(&format!("the new destination `{name}` goes to a local receiver"));
                self.declared.insert(name, None);
            }
        }
        Ok(())
    }

    /// Sends the requests for a destination's `hosts` to the local receiver too, unless it has been given a URL.
    pub(super) fn stand_in(&self, receiver: SocketAddr) -> StandIn {
        StandIn { address: receiver, exempt: self.urls.keys().cloned().collect() }
    }

    /// Returns `true` if all destinations use the local receiver.
    pub(super) fn are_local(&self) -> bool {
        self.urls.is_empty()
    }

    /// Returns the settings of a destination, as the admin API takes them.
    ///
    /// A destination that uses the local receiver gets no credential. With an app's credential, its requests would wait
    /// for a connection, and then go to that connection's `api_url`.
    fn document(&self, name: &str, receiver: SocketAddr) -> Value {
        let Some(url) = self.urls.get(name) else {
            let path = if self.databases.contains(name) { NO_DATABASE_PATH } else { "/" };
            return json!({ "url": format!("http://{receiver}{path}{name}") });
        };
        let mut document = json!({ "url": url });
        let is_app = self.apps.contains(name);
        if is_app || self.tokens.contains_key(name) || self.logins.contains_key(name) {
            document["credential"] = name.into();
        }
        if is_app && ApiPreset::find(name).is_ok() {
            document["preset"] = name.into();
        }
        document
    }

    /// Stores the destinations, and the tokens and logins as credentials of the same names.
    pub(super) async fn store(&self, client: &Client, receiver: SocketAddr) -> Result<(), CliError> {
        for (name, token) in &self.tokens {
            let credential = CredentialSpec::Bearer { token: token.clone() };
            client.put(&format!("/api/v1/credentials/{name}?tenant={TENANT}"), &credential).await?;
        }
        // A database's login must be a shared credential, because no tenant can own a SQL destination.
        for (name, (username, password)) in &self.logins {
            let credential = json!({ "type": "basic", "username": username, "password": password });
            client.put(&format!("/api/v1/credentials/{name}?shared=true"), &credential).await?;
        }
        for name in self.declared.keys() {
            self.store_destination(name, client, receiver).await?;
        }
        Ok(())
    }

    async fn store_destination(&self, name: &str, client: &Client, receiver: SocketAddr) -> Result<(), CliError> {
        // Without `reorder`, the host would refuse a change that affects the order of an earlier session's pending
        // messages.
        let path = format!("/api/v1/destinations/{name}?reorder=true");
        let updated: DestinationUpdated = client.put(&path, &self.document(name, receiver)).await?.json()?;
        if self.logins.contains_key(name) {
            for note in updated.notes {
                print_line(&format!("database `{name}`: {note}"));
            }
        }
        Ok(())
    }

    /// Says where each destination points that has a URL, and how to connect to each app.
    pub(super) fn describe(&self, admin_flag: &str) -> Vec<String> {
        let mut lines = Vec::new();
        for (name, declared) in &self.declared {
            lines.push(match (self.urls.get(name), declared) {
                (Some(url), _) => format!("destination `{name}` calls {url}"),
                (None, _) if self.databases.contains(name) => describe_missing_database(name),
                (None, Some(url)) => {
                    format!("destination `{name}` goes to a local receiver: to call {url}, pass --destination {name}")
                }
                (None, None) => continue,
            });
        }
        lines.extend(self.apps.iter().map(|app| self.describe_app(app, admin_flag)));
        lines
    }

    /// Lists the commands that define an app and connect the tenant to it.
    fn describe_app(&self, app: &str, admin_flag: &str) -> String {
        if self.are_local() {
            return format!("app `{app}` is simulated: to connect to it, pass --destination");
        }
        let has_preset = ApiPreset::find(app).is_ok_and(|preset| preset.credential.contains_key("authorize_url"));
        let kind = if has_preset { format!("preset={app}") } else { "oauth2".to_owned() };
        let mut text = format!(
            "to connect to the app `{app}`:\n  \
             forebay app set {app} {kind} client_id=ID …{admin_flag} < client-secret"
        );
        if !has_preset {
            text += &format!(
                "\n  or, for a pasted key: forebay app set {app} form fields=@fields.json \
                 credential=@credential.json check=URL{admin_flag}"
            );
        }
        text += &format!("\n  forebay connection link {app} --tenant {TENANT}{admin_flag}");
        if !self.urls.contains_key(app) {
            text += &format!("\n  forebay destination set DESTINATION credential={app}{admin_flag}");
        }
        text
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
        let destinations = destinations.map_err(|error| error.message().to_string())?;
        let mut document = config();
        for name in destinations.declared.keys() {
            document["destinations"][name] = destinations.document(name, ([127, 0, 0, 1], 9).into());
        }
        let config = Config::load(&Sources { document: Some(document), ..Sources::default() }).unwrap();
        Ok(config.destinations.values().map(|destination| destination.http().unwrap().url.to_string()).collect())
    }

    #[test]
    fn real_destination_of_an_app_gets_its_credential_and_preset() {
        let text = "name = 'p'\nversion = '1'\ndestinations = ['slack', 'crm', 'github']\n\
                    routes = [{ path = 'a', verify = 'slack', app = 'slack' }]\n\
                    connections = [{ app = 'crm', on_connect = 'f' }]";
        let documents = |destination: &[&str]| {
            let destination = destination.iter().map(ToString::to_string).collect();
            let args = DestinationArguments { destination, bearer: Vec::new() };
            let destinations = DevDestinations::new(&[&parse_manifest(text).unwrap()], &args).unwrap();
            ["slack", "crm", "github"].map(|name| destinations.document(name, ([127, 0, 0, 1], 9).into()))
        };
        let expected = [
            json!({"url": "https://slack.com/api", "credential": "slack", "preset": "slack"}),
            json!({"url": "http://a", "credential": "crm"}),
            json!({"url": "http://b"}),
        ];
        assert_eq!(documents(&["slack", "crm=http://a", "github=http://b"]), expected);
        assert_eq!(documents(&[])[0], json!({"url": "http://127.0.0.1:9/slack"}));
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
