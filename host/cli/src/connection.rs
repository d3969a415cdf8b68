//! `forebay connection`: connects tenants to apps, shows their connections and disconnects them.

mod delete;

use clap::{Args, Subcommand};
use forebay_api::{Connection, ConnectionStatus, List};
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_platform::env;

use crate::choice::one_of;
use crate::client::{Client, HostArguments, Query};
use crate::credential::POLL_INTERVAL;
use crate::credential::authorize::{LinkArguments, expired};
use crate::credential::keys::Types;
use crate::credential::set::read_grant;
use crate::exit::CliError;
use crate::output::{NONE, Table, display_or, format_fields, join_any, optional, sanitize};
use crate::search;

pub(super) const HELP: &str = "\
A connection links a tenant to a customer's account at an app. Define the app first, with `forebay app set`. To \
connect several accounts, give each connection a name.

Examples:
  forebay connection link hubspot --tenant acme
  forebay connection link gmail --tenant acme --connection support
  forebay connection show --status rejected";

const SHOW_HELP: &str = "\
Examples:
  forebay connection show --tenant acme
  forebay connection show hubspot --tenant acme
  forebay connection show gmail --tenant acme --connection support
  forebay connection show hubspot --status rejected
  forebay connection show hubspot --account 62515";

const LINK_HELP: &str = "\
The link works once, in any browser that reaches the host's public URL. It also reconnects a tenant.

Examples:
  forebay connection link crm --tenant acme
  forebay connection link shopify --tenant acme shop=acme-store
  forebay connection link crm --tenant acme --no-wait --json

Exit code 7: nobody connected in time. If the attempt failed, the browser shows why.";

const SET_HELP: &str = "\
Submits the fields of an app's form. Without `fields`, it imports a grant, whose refresh token is on standard input. \
Only an admin of all tenants can do that.

Examples:
  forebay connection set crm --tenant acme fields.token=@- < token
  forebay connection set hubspot --tenant acme account=62515 < refresh-token";

const DELETE_HELP: &str = "\
The packs' disconnect flows run, and the grant is revoked if the app has a `revoke_url`. The command waits for that.

Examples:
  forebay connection delete crm --tenant acme
  forebay connection delete gmail --tenant acme --connection gmail.2 --erase

Exit code 1: the connection is deleted, but a flow failed or was cancelled. Exit code 7: disconnecting continues in the \
background.";

/// Subcommands of `forebay connection`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List connections, or show one
    #[command(after_help = SHOW_HELP)]
    Show {
        /// Filter by app; with --tenant, show its connection `default` in detail
        app: Option<CredentialName>,
        /// Filter by tenant
        #[arg(long, value_name = "NAME")]
        tenant: Option<TenantName>,
        /// Show this connection instead of `default`
        #[arg(long, value_name = "NAME|ID", requires_all = ["app", "tenant"], conflicts_with_all = ["status", "account"])]
        connection: Option<String>,
        /// Filter by status; only `removed` lists those that have been disconnected or replaced
        #[arg(long, value_parser = one_of(ConnectionStatus::ALL))]
        status: Option<ConnectionStatus>,
        /// Find the app's connection that has this account
        #[arg(long, value_name = "ID", requires = "app", conflicts_with_all = ["tenant", "status"])]
        account: Option<String>,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Print a link at which a customer gives consent or enters a key, and wait for the result
    #[command(after_help = LINK_HELP)]
    Link {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        link: LinkArguments,
        #[command(flatten)]
        account: AccountArguments,
    },
    /// Connect a tenant with a customer's key, or import a grant
    #[command(after_help = set_help())]
    Set {
        #[command(flatten)]
        target: Target,
        /// Keys to set, as listed below
        #[arg(value_name = "KEY=VALUE")]
        keys: Vec<String>,
        #[command(flatten)]
        account: AccountArguments,
    },
    /// Disconnect a tenant from an app
    #[command(after_help = DELETE_HELP)]
    Delete {
        #[command(flatten)]
        target: Target,
        /// Skip the connection's flows
        #[arg(long)]
        force: bool,
        /// Also erase its records and state, and end its waiting work
        #[arg(long)]
        erase: bool,
        /// Exit as soon as disconnecting has begun
        #[arg(long)]
        no_wait: bool,
    },
}

#[derive(Debug, Args)]
pub(super) struct Target {
    /// App name
    app: CredentialName,
    /// Tenant of the connection
    #[arg(long, value_name = "NAME")]
    tenant: TenantName,
    /// Name or ID of the connection; defaults to `default`
    #[arg(long, value_name = "NAME|ID")]
    connection: Option<String>,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Args)]
pub(super) struct AccountArguments {
    /// For an app that cannot name accounts: the grant renews the connection
    #[arg(long, conflicts_with = "new_account")]
    same_account: bool,
    /// For an app that cannot name accounts: the grant is for another account
    #[arg(long)]
    new_account: bool,
}

impl AccountArguments {
    fn same_account(&self) -> Option<bool> {
        (self.same_account || self.new_account).then_some(self.same_account)
    }
}

impl Target {
    fn query(&self, suffix: &str) -> Query {
        Query::new(format!("/api/v1/connections/{}{suffix}", self.app))
            .param("tenant", Some(&self.tenant))
            .param("connection", self.connection.as_ref())
    }

    /// Returns the connection, if it exists.
    async fn find(&self, client: &Client) -> Result<Option<Connection>, CliError> {
        client.find(self.query("").as_str()).await?.map(|response| response.json()).transpose()
    }
}

fn set_help() -> String {
    format!("{SET_HELP}{}", Types::load().only(&["connection"]).help(&[]))
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Show { app: Some(app), tenant: Some(tenant), connection, status: None, host, .. } => {
            let target = Target { app, tenant, connection, host };
            Client::new(&target.host)?.get(target.query("").as_str()).await?.print(&target.host, format_connection)
        }
        Command::Show { app: Some(app), account: Some(account), host, .. } => show_owner(&app, &account, &host).await,
        Command::Show { app, tenant, status, host, .. } => {
            let query = Query::new("/api/v1/connections").param("app", app).param("tenant", tenant);
            search::list_all(&host, query.param("status", status), connection_table).await
        }
        Command::Link { target, link, account } => connect(&target, link, account.same_account()).await,
        Command::Set { target, keys, account } => {
            let mut grant = read_grant(&keys)?;
            grant.extend(account.same_account().map(|is_same| ("same_account".to_owned(), is_same.into())));
            let response = Client::new(&target.host)?.put(target.query("").as_str(), &grant).await?;
            response.print(&target.host, format_connection)
        }
        Command::Delete { target, force, erase, no_wait } => delete::run(target, force, erase, no_wait).await,
    }
}

async fn show_owner(app: &CredentialName, account: &str, host: &HostArguments) -> Result<(), CliError> {
    let query = Query::new("/api/v1/connections").param("app", Some(app)).param("account", Some(account));
    let response = Client::new(host)?.get(query.as_str()).await?;
    if response.json::<List<Connection>>()?.items.is_empty() {
        return Err(CliError::NotFound(format!("no connection to `{app}` has the account `{account}`")));
    }
    response.print(host, |found: List<Connection>| connection_table(&found.items))
}

/// Prints a link, and polls until the connection has a newer grant than before, or the link has expired.
async fn connect(target: &Target, link: LinkArguments, same_account: Option<bool>) -> Result<(), CliError> {
    let client = Client::new(&target.host)?;
    let connected_at = target.find(&client).await?.and_then(|connection| connection.connected_at);
    let Some(deadline) = link.create(&client, &target.host, target.query("/links"), same_account).await? else {
        return Ok(());
    };
    while !env::has_passed(deadline) {
        env::sleep(POLL_INTERVAL).await;
        let Some(response) = client.find(target.query("").as_str()).await? else { continue };
        let connection: Connection = response.json()?;
        // The tenant may have been connected before, so only a new time shows that the link was used. While the status
        // is `Connecting`, the packs' flows for a new connection are running, and their result decides whether it is
        // kept.
        if connection.connected_at == connected_at || connection.status == ConnectionStatus::Connecting {
            continue;
        }
        return match connection.error {
            Some(error) => Err(CliError::Failed(sanitize(&error))),
            None => response.print(&target.host, format_connection),
        };
    }
    Err(expired())
}

fn connection_table(connections: &[Connection]) -> String {
    let mut table = Table::new(["TENANT", "APP", "NAME", "ID", "STATUS", "CAUSE", "ACCOUNT", "ERROR"]);
    for Connection { tenant, app, id, name, status, cause, account, label, error, .. } in connections {
        let account = match (label, account) {
            (Some(label), Some(account)) if label != account => format!("{label} ({account})"),
            _ => label.as_deref().or(account.as_deref()).unwrap_or(NONE).to_owned(),
        };
        let error = error.as_deref().unwrap_or(NONE);
        table.row([&tenant, &app, &name, &display_or(id, NONE), &status, &display_or(cause, NONE), &account, &error]);
    }
    table.render()
}

fn format_connection(connection: Connection) -> String {
    let Connection { app, tenant, name, status, .. } = &connection;
    let option = if name.is_default() { String::new() } else { format!(" --connection {name}") };
    let next = (*status == ConnectionStatus::Rejected)
        .then(|| format!("forebay connection link {app} --tenant {tenant}{option}"));
    let runs = join_any(&connection.runs, ", ");
    format_fields(&[
        ("app", Some(app)),
        ("tenant", Some(tenant)),
        ("name", Some(name)),
        ("ID", optional(&connection.id)),
        ("status", Some(status)),
        ("cause", optional(&connection.cause)),
        ("error", optional(&connection.error)),
        ("waiting for", optional(&runs)),
        ("account", optional(&connection.account)),
        ("label", optional(&connection.label)),
        ("API URL", optional(&connection.api_url)),
        ("connected", optional(&connection.connected_at)),
        ("next step", optional(&next)),
    ])
}
