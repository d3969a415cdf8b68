//! `forebay credential`: stores, authorizes and re-encrypts credentials. Secrets are never taken as arguments.
//!
//! Apps and connections are stored as credentials, so `forebay app` and `forebay connection` also use the modules
//! below.

pub(crate) mod authorize;
pub(crate) mod keys;
pub(crate) mod set;

use std::fmt::Display;
use std::io::{self, IsTerminal, Read};
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use forebay_api::{Credential, CredentialState, Rekeyed, SeedKeyChange};
use forebay_core::encoding::{self, StrayCharacter};
use forebay_core::model::names::{CredentialName, TenantName};
use serde_json::Value;

use crate::client::{Client, HostArguments, Query};
use crate::exit::CliError;
use crate::output::{NONE, Table, display_or, format_fields, optional, print_as};
use crate::search;

pub(super) const HELP: &str = "\
A destination sends the credential that its `credential` key names. Each tenant has its own, unless it is shared. For \
a customer's account at a provider, see `forebay app` and `forebay connection`.

Examples:
  forebay credential set crm --tenant acme bearer
  forebay destination set crm url=https://api.crm.example credential=crm
  forebay credential show";

const SHOW_HELP: &str = "\
Examples:
  forebay credential show --tenant acme
  forebay credential show crm --tenant acme
  forebay credential show app-db --shared";

const DELETE_HELP: &str = "\
An OAuth2 grant is also revoked, if the credential has a `revoke_url`.

Examples:
  forebay credential delete crm --tenant acme";

/// A larger secret would exceed the API's request limit.
const SECRET_BYTES_MAX: u64 = 64 * 1_024;
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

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
        #[command(flatten)]
        host: HostArguments,
    },
    /// Create, change or rotate a credential, reading its secret from standard input
    #[command(after_help = set::help())]
    Set(set::Arguments),
    /// Print a link at which a user gives consent, and wait for the result
    #[command(after_help = authorize::HELP)]
    Authorize(authorize::Arguments),
    /// Delete a credential
    #[command(after_help = DELETE_HELP)]
    Delete(Target),
    /// Re-encrypt all credentials, apps, connections and stored secrets with the first key in credentials.key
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
    /// Select the credential of a database, or of destinations with allow_shared_credential=true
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

    /// Returns the credential's status, if it exists. It may be an app.
    async fn find(&self, client: &Client) -> Result<Option<Credential>, CliError> {
        client.find(self.query("").as_str()).await?.map(|response| response.json()).transpose()
    }
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Show { name: Some(name), tenant, shared, host } if shared || tenant.is_some() => {
            let target = Target { name, tenant, shared, host };
            let response = Client::new(&target.host)?.get(target.query("").as_str()).await?;
            refuse_app(&response.json()?, "show")?;
            response.print(&target.host, format_credential)
        }
        Command::Show { name, tenant, host, .. } => {
            let query = Query::new("/api/v1/credentials").param("name", name).param("tenant", tenant);
            search::list_all(&host, query.param("apps", Some(false)), credential_table).await
        }
        Command::Set(args) => set::run(args).await,
        Command::Authorize(args) => authorize::run(args).await,
        Command::Delete(target) => delete(&target).await,
        Command::Rekey { seed_key, host } => rekey(&host, seed_key).await,
    }
}

/// Fails if `credential` is an app, for which `forebay app` has the subcommand `verb`.
fn refuse_app(credential: &Credential, verb: &str) -> Result<(), CliError> {
    if credential.app.is_none() {
        return Ok(());
    }
    let name = &credential.name;
    Err(CliError::Conflict(format!("`{name}` is an app, and not a credential: use `forebay app {verb} {name}`")))
}

async fn delete(target: &Target) -> Result<(), CliError> {
    let client = Client::new(&target.host)?;
    if let Some(credential) = target.find(&client).await? {
        refuse_app(&credential, "delete")?;
    }
    let response = client.delete(target.query("").as_str()).await?;
    response.print(&target.host, |credential: Credential| format!("deleted {}\n", credential.name))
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

/// Reads a secret without its byte order mark and the line breaks around it. Those within it become LF.
///
/// A [`StrayCharacter`] is refused instead of dropped, because it can belong to a password.
fn read_trimmed(source: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if source.take(SECRET_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > SECRET_BYTES_MAX {
        return Err(io::Error::other(format!("a secret may have at most {SECRET_BYTES_MAX} bytes")));
    }
    let text = encoding::decode(&bytes).map_err(|error| io::Error::other(format!("invalid secret: {error}")))?;
    let lines = Vec::from_iter(encoding::lines(&text));
    // JSON and PEM may be indented.
    let is_document = text.trim_start().starts_with(['{', '[']) || text.contains("-----BEGIN ");
    for (index, line) in lines.iter().enumerate() {
        if !is_document && let Some(stray) = StrayCharacter::find(line) {
            let remedy = "remove it or, if it belongs to the secret, use the admin API";
            return Err(io::Error::other(format!("line {} of the secret {stray}: {remedy}", index + 1)));
        }
    }
    Ok(lines.join("\n").trim_matches('\n').to_owned())
}

/// Asks the host to re-encrypt a batch of credentials, until a request finds nothing that it can re-encrypt.
///
/// `change` concerns the seed key. It is stored encrypted like a credential.
async fn rekey(host: &HostArguments, mut change: Option<SeedKeyChange>) -> Result<(), CliError> {
    let client = Client::new(host)?;
    let mut total = 0;
    loop {
        // Only the first request changes the seed key, or each batch would replace it again.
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
    let mut table = Table::new(["TENANT", "CREDENTIAL", "TYPE", "STATE", "KEY", "ERROR"]);
    for Credential { tenant, name, kind, state, key_id, error, .. } in credentials {
        let [kind, key_id, error] = [kind, key_id, error].map(|cell| cell.as_deref().unwrap_or(NONE));
        table.row([&display_or(tenant, "(shared)"), &name, &kind, &state, &key_id, &error]);
    }
    table.render()
}

fn format_credential(credential: Credential) -> String {
    let Credential { name, tenant, state, .. } = &credential;
    let flag = tenant.as_ref().map_or_else(|| "--shared".to_owned(), |tenant| format!("--tenant {tenant}"));
    // The error of a rejected key says how to replace it.
    let needs_consent = *state == CredentialState::NeedsAuthorization && credential.kind.as_deref() == Some("oauth2");
    let next = needs_consent.then(|| format!("forebay credential authorize {name} {flag}"));
    let owner = display_or(tenant, "(shared)");
    let options = format_options(&credential);
    let mut fields: Vec<(&str, Option<&dyn Display>)> = vec![
        ("credential", Some(name)),
        ("tenant", Some(&owner)),
        ("type", optional(&credential.kind)),
        ("state", Some(state)),
        ("error", optional(&credential.error)),
        ("account", optional(&credential.account)),
        ("API URL", optional(&credential.api_url)),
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

/// Returns the keys of a credential or an app that are no secrets, and their values.
pub(super) fn format_options(credential: &Credential) -> Vec<(&str, String)> {
    credential.options.iter().map(|(key, value)| (key.as_str(), format_option(value))).collect()
}

/// Formats the value of a key as `forebay credential set` takes it.
fn format_option(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => Vec::from_iter(items.iter().map(format_option)).join(","),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_read_however_an_editor_has_saved_it() {
        let text = "\u{feff}\r\nnew\r\nold one\r\n\r\n";
        for bytes in [
            Vec::from(text),
            Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)),
            Vec::from_iter(text.encode_utf16().flat_map(u16::to_be_bytes)),
            Vec::from("new\rold one\r"),
            Vec::from("\u{feff}new\n\u{feff}old one\n"),
        ] {
            assert_eq!(read_trimmed(bytes.as_slice()).unwrap(), "new\nold one", "{bytes:?}");
        }
        for document in ["{\n  \"type\": \"service_account\"\n}", "Bag Attributes\n    id: 1\n-----BEGIN KEY-----"] {
            assert_eq!(read_trimmed(format!("\u{feff}{document}\n").as_bytes()).unwrap(), document);
        }
    }

    #[test]
    fn doubtful_secret_is_refused_with_the_cause() {
        let cases: [(&[u8], &str); 6] = [
            (b"hunter \r\n", "line 1 of the secret ends with a space (U+0020)"),
            (b"new\n\thunter", "line 2 of the secret begins with a space (U+0009)"),
            ("hunter\u{a0}".as_bytes(), "ends with a space (U+00A0)"),
            ("hunter\u{200b}2".as_bytes(), "contains an invisible character (U+200B)"),
            (b"h\0u\0n\0", "UTF-16 without a byte order mark"),
            (b"hunter\xe9", "not valid UTF-8"),
        ];
        for (bytes, cause) in cases {
            let message = read_trimmed(bytes).unwrap_err().to_string();
            assert!(message.contains(cause) && !message.contains("hunter"), "{message}");
        }
    }
}
