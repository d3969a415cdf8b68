//! `forebay app`: defines the providers that customers connect to.
//!
//! The API stores an app as a shared credential, so these commands use the endpoints of credentials, and refuse a name
//! that belongs to an ordinary credential.

use std::fmt::Display;

use clap::{Args, Subcommand};
use forebay_api::{App, Credential, WebhookSecretSource};
use forebay_core::model::names::CredentialName;
use forebay_tenants::ApiPreset;

use crate::client::{Client, HostArguments, Query};
use crate::credential::format_options;
use crate::credential::keys::Types;
use crate::credential::set::{Edit, KeyArguments};
use crate::exit::CliError;
use crate::output::{NONE, Table, display_or, format_fields, join_any, optional};
use crate::search;

pub(super) const HELP: &str = "\
An app says how customers connect to a provider: with their consent (`oauth2`), or by entering a key (`form`). A \
destination whose `credential` key names the app sends each tenant's own connection.

Examples:
  forebay app set hubspot preset=hubspot client_id=ID scopes=oauth < client-secret
  forebay connection link hubspot --tenant acme";

const SET_HELP: &str = "\
With a TYPE or preset=NAME, creates or replaces the app. Without either, changes only the given keys, and an empty value \
(KEY=) restores the default. Standard input holds the client secret, and with no keys at all, that is rotated. \
Replacing an app keeps its webhook_secrets, unless you give new ones or change its client_id.

Examples:
  forebay app set hubspot preset=hubspot client_id=ID scopes=oauth < client-secret
  forebay app set hubspot return_urls=https://app.example/connected
  forebay app set crm form fields=@fields.json credential=@credential.json check=URL";

const DELETE_HELP: &str = "\
Examples:
  forebay app delete hubspot

Exit code 4: the app has connections.";

const TYPES: [&str; 2] = ["form", "oauth2"];
/// The keys of `oauth2` that the help describes.
const OAUTH2_KEYS: [&str; 13] = [
    "account",
    "api_hosts",
    "api_url",
    "authorize_url",
    "check",
    "client_id",
    "label",
    "return_urls",
    "revoke_url",
    "same_account",
    "scopes",
    "token_url",
    "webhook_secrets",
];

/// Subcommands of `forebay app`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List apps, or show one with its redirect URI; secrets cannot be read back
    #[command(after_help = "Examples:\n  forebay app show\n  forebay app show hubspot")]
    Show {
        /// App name
        name: Option<CredentialName>,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Create or change an app, or rotate its client secret
    #[command(after_help = set_help())]
    Set {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        keys: KeyArguments,
    },
    /// Delete an app
    #[command(after_help = DELETE_HELP)]
    Delete(Target),
}

#[derive(Debug, Args)]
pub(super) struct Target {
    /// App name
    name: CredentialName,
    /// Go on even if the app's connections stop working
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    host: HostArguments,
}

impl Target {
    fn query(&self) -> Query {
        path(&self.name).param("force", self.force.then_some(true))
    }

    /// Returns the app's status, if it exists. If the name belongs to a credential, fails with the advice to use
    /// `forebay credential VERB`.
    async fn find(&self, client: &Client, verb: &str) -> Result<Option<Credential>, CliError> {
        let Some(response) = client.find(path(&self.name).as_str()).await? else { return Ok(None) };
        let app = response.json()?;
        refuse_credential(&app, verb)?;
        Ok(Some(app))
    }
}

fn set_help() -> String {
    format!("{SET_HELP}{}", Types::load().only(&TYPES).help(&OAUTH2_KEYS))
}

fn path(name: &CredentialName) -> Query {
    Query::new(format!("/api/v1/credentials/{name}")).param("shared", Some(true))
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Show { name: Some(name), host } => {
            let response = Client::new(&host)?.find(path(&name).as_str()).await?.ok_or_else(|| not_found(&name))?;
            refuse_credential(&response.json()?, "show")?;
            response.print(&host, format_app)
        }
        Command::Show { name: None, host } => {
            search::list_all(&host, Query::new("/api/v1/credentials").param("apps", Some(true)), app_table).await
        }
        Command::Set { target, keys } => set(&target, &keys).await,
        Command::Delete(target) => {
            let client = Client::new(&target.host)?;
            target.find(&client, "delete").await?.ok_or_else(|| not_found(&target.name))?;
            let response = client.delete(target.query().as_str()).await?;
            response.print(&target.host, |app: Credential| format!("deleted {}\n", app.name))
        }
    }
}

async fn set(target: &Target, keys: &KeyArguments) -> Result<(), CliError> {
    let name = &target.name;
    if keys.kind.as_deref().is_some_and(|word| !word.contains('=') && !TYPES.contains(&word)) {
        return Err(not_an_app(name));
    }
    let client = Client::new(&target.host)?;
    // If the name belongs to an ordinary credential, a patch was probably meant for that. To replace it with an app,
    // the operator has to delete it first.
    let current = target.find(&client, if keys.is_patch() { "set" } else { "delete" }).await?;
    let edit = keys.read(&Types::load(), current.as_ref())?;
    // Without a URL for consent or a form, customers could not connect, and this would be an ordinary credential.
    if !keys.is_patch() && !edit.sets("authorize_url") && !edit.sets("fields") {
        return Err(not_an_app(name));
    }
    let response = keys.send(&edit, &client, target.query()).await?;
    // A preset has the defaults for a known provider. The host verifies an app's webhooks with its client secret,
    // unless it has `webhook_secrets`.
    if let Edit::Replace(_, Some(preset)) = &edit
        && let Some(app) = response.json::<Credential>()?.app
        && lacks_webhook_secrets(preset, &app)
    {
        eprintln!(
            "warning: this provider does not sign webhooks with the client secret, so they will be refused until you \
             run: forebay app set {name} webhook_secrets=@FILE"
        );
    }
    response.print(&target.host, format_app)
}

fn not_an_app(name: &CredentialName) -> CliError {
    CliError::Usage(format!(
        "an app is `oauth2` with an `authorize_url`, or a `form` with `fields`: for a key of your own, use \
         `forebay credential set {name}`"
    ))
}

fn not_found(name: &CredentialName) -> CliError {
    CliError::NotFound(format!("app `{name}` not found"))
}

fn refuse_credential(found: &Credential, verb: &str) -> Result<(), CliError> {
    // The host reports no type if it cannot decrypt the entry, which may then be an app or a credential.
    if found.app.is_some() || found.kind.is_none() {
        return Ok(());
    }
    let name = &found.name;
    Err(CliError::Conflict(format!(
        "`{name}` is a credential, and not an app: use `forebay credential {verb} {name} --shared`"
    )))
}

fn lacks_webhook_secrets(preset: &ApiPreset, app: &App) -> bool {
    preset.needs_webhook_secrets() && app.webhooks_verified_with != Some(WebhookSecretSource::WebhookSecrets)
}

fn app_table(apps: &[Credential]) -> String {
    let mut table = Table::new(["APP", "TYPE", "CHANGED", "ERROR"]);
    for Credential { name, kind, changed_at, error, .. } in apps {
        let [kind, error] = [kind, error].map(|cell| cell.as_deref().unwrap_or(NONE));
        table.row([&name, &kind, &changed_at, &error]);
    }
    table.render()
}

fn format_app(status: Credential) -> String {
    let Credential { name, app, .. } = &status;
    let variables = app.iter().flat_map(|app| &app.variables);
    let variables = String::from_iter(variables.map(|variable| format!(" {variable}=VALUE")));
    let next = format!("forebay connection link {name} --tenant NAME{variables}");
    let form = join_any(app.iter().flat_map(|app| &app.fields).map(|field| &field.name), ", ");
    // An app without form fields is an OAuth2 client. Only that has a redirect URI and a secret for webhooks.
    let client = app.as_ref().filter(|app| app.fields.is_empty());
    let redirect_uri = client.map(|app| display_or(&app.redirect_uri, "none: set intake.public_url"));
    let webhooks = client.map(|app| match &app.webhooks_verified_with {
        Some(key) => format!("verified with {key}"),
        None => "refused: set webhook_secrets".to_owned(),
    });
    let options = format_options(&status);
    let mut fields: Vec<(&str, Option<&dyn Display>)> = vec![
        ("app", Some(name)),
        ("type", optional(&status.kind)),
        ("error", optional(&status.error)),
        ("fields", optional(&form)),
        ("redirect URI", optional(&redirect_uri)),
        ("webhooks", optional(&webhooks)),
    ];
    fields.extend(options.iter().map(|(key, value)| (*key, Some(value as &dyn Display))));
    fields.push(("changed", Some(&status.changed_at)));
    fields.push(("next step", Some(&next)));
    format_fields(&fields)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_webhook_secrets_are_noticed_if_the_preset_needs_them() {
        for (preset, source, expected) in [
            ("slack", Some("client_secret"), true),
            ("github-app", None, true),
            ("slack", Some("webhook_secrets"), false),
            ("hubspot", Some("client_secret"), false),
        ] {
            let app = json!({"redirect_uri": null, "variables": [], "fields": [], "webhooks_verified_with": source});
            let app = serde_json::from_value(app).unwrap();
            assert_eq!(lacks_webhook_secrets(ApiPreset::find(preset).unwrap(), &app), expected, "{preset}");
        }
    }
}
