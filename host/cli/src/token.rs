//! `forebay token`: manages API tokens.
//!
//! A token authenticates requests to the admin API. Its *roles* say what it may do, and it is limited to one tenant or
//! valid for all. The host stores only a hash, so creating a token is the only time that it is shown.

use std::time::Duration;

use clap::{Args, Subcommand};
use forebay_api as api;
use forebay_core::model::names::{TenantName, TokenName};
use forebay_core::model::role::Role;
use forebay_platform::env::Env;

use super::choice::one_of;
use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{Table, display_or, format_fields, join, sanitize};
use super::search;
use forebay_authoring::duration::parse_delay_ms;

pub(super) const HELP: &str = "\
Examples:
  forebay token create billing --role send --tenant acme --expires-in 90d
  forebay token delete billing --tenant acme";

const CREATE_HELP: &str = "\
Prints only the token. It cannot be shown again, because the host stores just its hash.

Roles:
  monitor      inspect runs, messages and metrics, without payloads
  read         monitor, and read payloads
  send         send messages, and start and follow the flows that packs offer
  connect      create links, and list and delete connections
  application  send and connect; for all tenants, also create and delete tenants
  deploy       preview, install, activate and roll back packs
  operate      read, send, replay, redrive and pause
  admin        everything, including the configuration and tokens

Examples:
  forebay token create shop --role application
  forebay token create prometheus --role monitor
  forebay token create billing --role read,send --tenant acme --expires-in 90d";

const DELETE_HELP: &str = "\
Examples:
  forebay token delete billing --tenant acme
  forebay token delete ops-2030 --successor ops-2031";

/// Subcommands of `forebay token`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a token and print it
    #[command(after_help = CREATE_HELP)]
    Create {
        #[command(flatten)]
        target: Target,
        /// Roles to grant, separated by commas
        #[arg(long = "role", value_name = "ROLE", required = true, value_delimiter = ',')]
        #[arg(value_parser = one_of(Role::ALL))]
        roles: Vec<Role>,
        /// Lifetime, such as 12h or 90d; by default, the token lasts as long as yours
        #[arg(long, value_name = "DURATION", value_parser = parse_delay_ms)]
        expires_in: Option<u64>,
    },
    /// List tokens, without their secrets
    #[command(after_help = "Examples:\n  forebay token show --tenant acme\n  forebay token show --current")]
    Show {
        /// Filter by tenant
        #[arg(long, value_name = "NAME")]
        tenant: Option<TenantName>,
        /// Show only the token that this command uses; any role may do so
        #[arg(long, conflicts_with = "tenant")]
        current: bool,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Delete a token and the tokens that it has created, which revokes them on all hosts
    #[command(after_help = DELETE_HELP)]
    Delete {
        #[command(flatten)]
        target: Target,
        /// Token that stays valid, together with those that it has created
        #[arg(long, value_name = "NAME")]
        successor: Option<TokenName>,
    },
}

#[derive(Debug, Args)]
pub(super) struct Target {
    /// Token name
    #[arg(value_name = "NAME")]
    name: TokenName,
    /// Tenant that the token is limited to; defaults to that of your own token, if any
    #[arg(long, value_name = "NAME")]
    tenant: Option<TenantName>,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    let tokens = Query::new("/api/v1/tokens");
    match command {
        Command::Create { target: Target { name, tenant, host }, roles, expires_in } => {
            let expires_at = expires_in.map(|millis| Env::system().now() + Duration::from_millis(millis));
            let request = api::NewToken { name, roles, expires_at };
            let response = Client::new(&host)?.post_json(tokens.param("tenant", tenant).as_str(), &request).await?;
            response.print(&host, |created: api::CreatedToken| sanitize(&created.token) + "\n")
        }
        Command::Show { current: true, host, .. } => {
            Client::new(&host)?.get("/api/v1/whoami").await?.print(&host, format_identity)
        }
        Command::Show { tenant, host, .. } => search::list_all(&host, tokens.param("tenant", tenant), table).await,
        Command::Delete { target: Target { name, tenant, host }, successor } => {
            let query = Query::new(format!("/api/v1/tokens/{name}")).param("tenant", tenant);
            let response = Client::new(&host)?.delete(query.param("successor", successor).as_str()).await?;
            response.print(&host, |revoked: api::RevokedToken| {
                let others = revoked.also_revoked.iter().map(|other| format!("deleted {}\n", sanitize(other)));
                others.fold(format!("deleted {name}\n"), |text, line| text + &line)
            })
        }
    }
}

fn table(tokens: &[api::Token]) -> String {
    let mut table = Table::new(["TENANT", "NAME", "ROLES", "EXPIRES", "CREATED", "CREATED BY"]);
    for token in tokens {
        table.row([
            &display_or(&token.tenant, "(all)"),
            &token.name,
            &join(&token.roles, ","),
            &display_or(&token.expires_at, "never"),
            &token.created_at,
            &token.created_by,
        ]);
    }
    table.render()
}

fn format_identity(identity: api::Identity) -> String {
    format_fields(&[
        ("name", Some(&identity.name)),
        ("roles", Some(&join(&identity.roles, ","))),
        ("tenant", Some(&display_or(&identity.tenant, "(all)"))),
        ("expires", Some(&display_or(&identity.expires_at, "never"))),
    ])
}
