//! `forebay credential`: stores, authorizes and re-encrypts credentials. Secrets are never taken as arguments.

mod authorize;
mod delete;
mod keys;
mod set;

use std::fmt::Display;
use std::io::{self, IsTerminal, Read};
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use forebay_api::{Credential, CredentialState, List, Rekeyed, SeedKeyChange};
use forebay_core::model::names::{CredentialName, TenantName};
use serde_json::Value;

use crate::client::{ApiResponse, Client, HostArguments, Query};
use crate::exit::CliError;
use crate::output::{NONE, Table, display_or, format_fields, join_any, optional, print_as};
use crate::search;

pub(super) const HELP: &str = "\
A destination sends the credential that its `credential` key names. Each tenant has its own. An app is a shared OAuth2 \
credential with an `authorize_url`, or a `form`. A tenant's connection to it is the credential of the same name.

Examples:
  forebay credential set crm --tenant acme bearer
  forebay destination set crm url=https://api.crm.example credential=crm
  forebay credential show";

const SHOW_HELP: &str = "\
Examples:
  forebay credential show --tenant acme
  forebay credential show crm --tenant acme
  forebay credential show hubspot --shared       an app, with its redirect URI
  forebay credential show hubspot                the app and its connections
  forebay credential show hubspot --account 62515";

const DELETE_HELP: &str = "\
Deleting a connection disconnects the tenant: the packs' disconnect flows run, and the grant is revoked if the app has \
a `revoke_url`. The command waits for that.

Examples:
  forebay credential delete crm --tenant acme
  forebay credential delete hubspot --shared --force

Exit code 1: the connection is deleted, but a flow failed or was cancelled. Exit code 4: the app has connections. \
Exit code 7: disconnecting continues in the background.";

/// A larger secret would exceed the API's request limit.
const SECRET_BYTES_MAX: u64 = 64 * 1_024;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Subcommands of `forebay credential`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List credentials and their states, or show one; secrets cannot be read back
    #[command(after_help = SHOW_HELP)]
    Show {
        /// Credential name; with --tenant or --shared, show that one credential
        name: Option<CredentialName>,
        /// Filter by tenant
        #[arg(long, value_name = "NAME", group = "owner")]
        tenant: Option<TenantName>,
        /// Select the shared credential of this name
        #[arg(long, group = "owner", requires = "name")]
        shared: bool,
        /// Find the app's connection that has this account
        #[arg(long, value_name = "ID", group = "owner", requires = "name")]
        account: Option<String>,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Create, change or rotate a credential, reading its secret from standard input
    #[command(after_help = set::help())]
    Set(set::Arguments),
    /// Print a link at which a user gives consent, and wait for the result
    #[command(after_help = authorize::HELP)]
    Authorize(authorize::Arguments),
    /// Delete a credential, or disconnect a tenant from an app
    #[command(after_help = DELETE_HELP)]
    Delete {
        #[command(flatten)]
        target: Target,
        /// Skip a connection's flows, or delete an app although it has connections
        #[arg(long)]
        force: bool,
        /// Exit as soon as disconnecting has begun
        #[arg(long)]
        no_wait: bool,
    },
    /// Re-encrypt all credentials and stored secrets with the first key in credentials.key
    #[command(after_help = "Examples:\n  forebay credential rekey\n  forebay credential rekey --seed-key replace")]
    Rekey {
        /// Also change the key behind the random values of runs: `replace` after a leak, or `reset` if credentials.key is lost
        #[arg(long, value_name = "CHANGE")]
        seed_key: Option<SeedKeyChange>,
        #[command(flatten)]
        host: HostArguments,
    },
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("owner").required(true))]
pub(super) struct Target {
    /// Credential name
    name: CredentialName,
    /// Tenant that owns the credential
    #[arg(long, value_name = "NAME", group = "owner")]
    tenant: Option<TenantName>,
    /// Select an app, or the credential for destinations with allow_shared_credential=true
    #[arg(long, group = "owner")]
    shared: bool,
    #[command(flatten)]
    host: HostArguments,
}

impl Target {
    fn query(&self, suffix: &str) -> Query {
        let query = Query::new(format!("/api/v1/credentials/{}{suffix}", self.name));
        query.param("tenant", self.tenant.as_ref()).param("shared", self.shared.then_some(true))
    }

    /// Returns the credential's status, if it exists.
    async fn find(&self, client: &Client) -> Result<Option<ApiResponse>, CliError> {
        client.find(self.query("").as_str()).await
    }
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Show { name: Some(name), tenant, shared, host, .. } if shared || tenant.is_some() => {
            let target = Target { name, tenant, shared, host };
            Client::new(&target.host)?.get(target.query("").as_str()).await?.print(&target.host, format_credential)
        }
        Command::Show { name: Some(name), account: Some(account), host, .. } => {
            show_owner(&name, &account, &host).await
        }
        Command::Show { name, tenant, host, .. } => {
            let query = Query::new("/api/v1/credentials").param("name", name).param("tenant", tenant);
            search::list_all(&host, query, credential_table).await
        }
        Command::Set(args) => set::run(args).await,
        Command::Authorize(args) => authorize::run(args).await,
        Command::Delete { target, force, no_wait } => delete::run(target, force, no_wait).await,
        Command::Rekey { seed_key, host } => rekey(&host, seed_key).await,
    }
}

async fn show_owner(name: &CredentialName, account: &str, host: &HostArguments) -> Result<(), CliError> {
    let query = Query::new("/api/v1/credentials").param("name", Some(name)).param("account", Some(account));
    let response = Client::new(host)?.get(query.as_str()).await?;
    if response.json::<List<Credential>>()?.items.is_empty() {
        return Err(CliError::NotFound(format!("no connection to `{name}` has the account `{account}`")));
    }
    response.print(host, |found: List<Credential>| credential_table(&found.items))
}

pub(super) fn read_secret(prompt: &str) -> io::Result<String> {
    if !io::stdin().is_terminal() {
        return read_trimmed(io::stdin());
    }
    eprint!("{prompt} (visible; pipe it in to hide it): ");
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    read_trimmed(line.as_bytes())
}

/// Reads a secret without its final line break.
fn read_trimmed(source: impl Read) -> io::Result<String> {
    let mut secret = String::new();
    if source.take(SECRET_BYTES_MAX + 1).read_to_string(&mut secret)? as u64 > SECRET_BYTES_MAX {
        return Err(io::Error::other(format!("a secret may have at most {SECRET_BYTES_MAX} bytes")));
    }
    Ok(secret.trim_end_matches(['\r', '\n']).to_owned())
}

async fn rekey(host: &HostArguments, mut change: Option<SeedKeyChange>) -> Result<(), CliError> {
    let client = Client::new(host)?;
    let mut total = 0;
    loop {
        let query = Query::new("/api/v1/rekey").param("seed_key", change.take());
        let Rekeyed { key_id, seed_key, rekeyed, remaining } = client.post(query.as_str()).await?.json()?;
        total += rekeyed;
        match (rekeyed, remaining) {
            (0, 0) => {
                let text = format!("all credentials use key {key_id}, and new runs use seed key {seed_key}\n");
                return Ok(print_as(host.json, &Rekeyed { key_id, seed_key, rekeyed: total, remaining }, &text)?);
            }
            (0, _) => {
                return Err(CliError::Conflict(format!(
                    "{remaining} credentials are unreadable: see `forebay credential show`"
                )));
            }
            _ => eprintln!("re-encrypted {total}, {remaining} remaining"),
        }
    }
}

fn credential_table(credentials: &[Credential]) -> String {
    let mut table = Table::new(["TENANT", "CREDENTIAL", "TYPE", "STATE", "ACCOUNT", "KEY", "ERROR"]);
    for Credential { tenant, name, kind, state, account, key_id, error, app, .. } in credentials {
        let [kind, account, key_id, error] = [kind, account, key_id, error].map(|cell| cell.as_deref().unwrap_or(NONE));
        let owner = display_or(tenant, if app.is_some() { "(app)" } else { "(shared)" });
        table.row([&owner, &name, &kind, &state, &account, &key_id, &error]);
    }
    table.render()
}

fn format_credential(credential: Credential) -> String {
    let Credential { name, tenant, state, app, .. } = &credential;
    let variables = app.iter().flat_map(|app| &app.variables);
    let variables = String::from_iter(variables.map(|variable| format!(" {variable}=VALUE")));
    let to_authorize = match state {
        // The error of a rejected key says how to replace it.
        CredentialState::NeedsAuthorization if matches!(credential.kind.as_deref(), Some("oauth2" | "connection")) => {
            Some(tenant.as_ref().map_or_else(|| "--shared".to_owned(), |name| format!("--tenant {name}")))
        }
        _ => app.as_ref().map(|_| "--tenant NAME".to_owned()),
    };
    let next = to_authorize.map(|owner| format!("forebay credential authorize {name} {owner}{variables}"));
    let owner = display_or(tenant, if app.is_some() { "(app)" } else { "(shared)" });
    let form = join_any(app.iter().flat_map(|app| &app.fields).map(|field| &field.name), ", ");
    let client = app.as_ref().filter(|app| app.fields.is_empty());
    let redirect_uri = client.map(|app| display_or(&app.redirect_uri, "none: set intake.public_url"));
    let webhooks = client.map(|app| match &app.webhooks_verified_with {
        Some(key) => format!("verified with {key}"),
        None => "refused: set webhook_secrets".to_owned(),
    });
    let runs = join_any(&credential.runs, ", ");
    let options = credential.options.iter();
    let options = Vec::from_iter(options.map(|(key, value)| (key.as_str(), format_option(value))));
    let mut fields: Vec<(&str, Option<&dyn Display>)> = vec![
        ("credential", Some(name)),
        ("tenant", Some(&owner)),
        ("type", optional(&credential.kind)),
        ("state", Some(state)),
        ("error", optional(&credential.error)),
        ("waiting for", optional(&runs)),
        ("account", optional(&credential.account)),
        ("API URL", optional(&credential.api_url)),
        ("fields", optional(&form)),
        ("redirect URI", optional(&redirect_uri)),
        ("webhooks", optional(&webhooks)),
    ];
    fields.extend(options.iter().map(|(key, value)| (*key, Some(value as &dyn Display))));
    fields.extend_from_slice(&[
        ("authorized", optional(&credential.authorized_at)),
        ("token expires", optional(&credential.expires_at)),
        ("key", optional(&credential.key_id)),
        ("changed", Some(&credential.changed_at)),
        ("next step", optional(&next)),
    ]);
    format_fields(&fields)
}

/// Formats the value of a key as `forebay credential set` takes it.
fn format_option(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => Vec::from_iter(items.iter().map(format_option)).join(","),
        other => other.to_string(),
    }
}
