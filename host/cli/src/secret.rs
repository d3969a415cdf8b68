//! `forebay secret`: stores a tenant's secrets. They are never taken as arguments.
//!
//! A *secret* verifies a provider's webhooks or signs outgoing messages. It can have several values, so that the old
//! and the new one both work during a rotation. An argument would show in the shell's history and the list of
//! processes.

use clap::{Args, Subcommand};
use forebay_api::{SecretValues, StoredSecret};
use forebay_core::model::names::{SecretName, TenantName};

use crate::client::{Client, HostArguments, Query};
use crate::credential::read_secret;
use crate::exit::CliError;
use crate::output::{NONE, Table, display_or};
use crate::search;

pub(super) const HELP: &str = "\
Stored secrets are encrypted and cannot be read back. One that an operator has stored takes precedence over a file of \
the same name. A tenant's token cannot store a secret that a file provides, and a file that is added later takes \
precedence over the tenant's secret.

Examples:
  forebay secret set github --tenant acme
  forebay secret show --tenant acme
  forebay secret delete github --tenant acme";

const SET_HELP: &str = "\
To rotate a secret, store the new value followed by the old one, and later the new one alone.

Examples:
  forebay secret set github --tenant acme";

/// Subcommands of `forebay secret`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List a tenant's stored secrets, without their values
    #[command(after_help = "Examples:\n  forebay secret show --tenant acme")]
    Show(Owner),
    /// Create or replace a secret from standard input: one value per line, newest first
    #[command(after_help = SET_HELP)]
    Set {
        #[command(flatten)]
        target: Target,
        /// Fail if the secret exists
        #[arg(long)]
        create_only: bool,
        /// Catches a secret that is passed as an argument, which clap's own error would quote
        #[arg(hide = true)]
        misplaced: Vec<String>,
    },
    /// Delete a stored secret
    #[command(after_help = "Examples:\n  forebay secret delete github --tenant acme")]
    Delete(Target),
}

#[derive(Debug, Args)]
pub(super) struct Owner {
    /// Tenant that owns the secrets
    #[arg(long, value_name = "NAME")]
    tenant: TenantName,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Args)]
pub(super) struct Target {
    /// Secret name
    name: SecretName,
    #[command(flatten)]
    owner: Owner,
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    let (Command::Show(owner)
    | Command::Set { target: Target { owner, .. }, .. }
    | Command::Delete(Target { owner, .. })) = &command;
    let Owner { tenant, host } = owner;
    let client = Client::new(host)?;
    let path = format!("/api/v1/tenants/{tenant}/secrets");
    match &command {
        Command::Show(_) => search::list_all(host, Query::new(path), secret_table).await,
        Command::Set { misplaced, .. } if !misplaced.is_empty() => {
            Err(CliError::Usage("pass the secret on standard input, not as an argument".to_owned()))
        }
        Command::Set { target: Target { name, .. }, create_only, .. } => {
            let values = read_secret("secret")?.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect();
            let query = Query::new(format!("{path}/{name}")).param("create_only", create_only.then_some(true));
            let response = client.put(query.as_str(), &SecretValues { values }).await?;
            response.print(host, |secret| secret_table(&[secret]))
        }
        Command::Delete(Target { name, .. }) => {
            client.delete(&format!("{path}/{name}")).await?.print(host, |_: StoredSecret| format!("deleted {name}\n"))
        }
    }
}

fn secret_table(secrets: &[StoredSecret]) -> String {
    let mut table = Table::new(["SECRET", "VALUES", "KEY", "CHANGED"]);
    for StoredSecret { name, values, key_id, changed_at, .. } in secrets {
        // The host reports no values if it cannot decrypt them. `key_id` names the key that they are encrypted with.
        let values = if *values == 0 { "unreadable".to_owned() } else { values.to_string() };
        table.row([&name, &values, &display_or(key_id, NONE), &changed_at]);
    }
    table.render()
}
