//! `forebay tenant`: creates, changes, suspends, disables and deletes tenants at runtime.

use std::time::Duration;

use clap::{Args, Subcommand};
use forebay_api::{Erasure, Tenant, TenantSettings, TenantStorage};
use forebay_core::model::names::{ParseNameError, TenantName};
use forebay_core::model::tenant::TenantState;
use forebay_platform::env;

use crate::choice::one_of;
use crate::client::{Client, HostArguments, Query};
use crate::exit::CliError;
use crate::output::{NONE, Table, format_fields, join, optional, print_as};
use crate::search;

pub(super) const HELP: &str = "\
A tenant is a customer or an environment, with its own webhook URLs, secrets, credentials and data. Those in the \
configuration's `tenants` exist from the start.

Examples:
  forebay tenant create acme
  forebay tenant show";

const SHOW_HELP: &str = "\
Examples:
  forebay tenant show --state suspended
  forebay tenant show acme";

const CREATE_HELP: &str = "\
Examples:
  forebay tenant create acme
  forebay tenant create acme --packs github,dunning --weight 4";

const SET_HELP: &str = "\
Examples:
  forebay tenant set acme --quota-mib 4096 --quota-rows 5000000
  forebay tenant set acme --state suspended";

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Subcommands of `forebay tenant`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List tenants, or show one with its storage and the progress of its deletion
    #[command(after_help = SHOW_HELP)]
    Show {
        /// Tenant name; omit it to list tenants
        name: Option<TenantName>,
        /// Filter by state
        #[arg(long, value_parser = ["active", "suspended", "disabled", "deleting"], conflicts_with = "name")]
        state: Option<String>,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Create a tenant on all hosts
    #[command(after_help = CREATE_HELP)]
    Create(SetArguments),
    /// Change, suspend, disable or resume a tenant
    #[command(after_help = SET_HELP)]
    Set {
        #[command(flatten)]
        args: SetArguments,
        /// Suspension postpones the tenant's deliveries, timers and schedules. Disabling also postpones its runs, and
        /// refuses its webhooks, sends and tokens
        #[arg(long, value_parser = one_of([TenantState::Active, TenantState::Suspended, TenantState::Disabled]))]
        state: Option<TenantState>,
    },
    /// Delete a tenant and erase all of its data, including undelivered messages
    #[command(after_help = "Examples:\n  forebay tenant delete acme --yes")]
    Delete {
        #[command(flatten)]
        target: Target,
        /// Confirm the deletion, which cannot be undone
        #[arg(long, required = true)]
        yes: bool,
        /// Return at once instead of following the erasure
        #[arg(long)]
        no_wait: bool,
    },
}

#[derive(Debug, Args)]
pub(super) struct Target {
    /// Tenant name
    name: TenantName,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Args)]
pub(super) struct SetArguments {
    #[command(flatten)]
    target: Target,
    /// Share of the executors and deliveries while tenants compete, from 1 to 1000
    #[arg(long, value_name = "N")]
    weight: Option<u32>,
    /// Serve only the routes and schedules of these packs, separated by commas; '' for none
    #[arg(long, value_name = "NAMES")]
    packs: Option<String>,
    /// Serve all packs, including future ones (the default). For a tenant created at runtime, this excludes
    /// forwarding packs
    #[arg(long, conflicts_with = "packs")]
    all_packs: bool,
    /// Refuse new webhooks, sends and replays once the tenant stores this many MiB, before compression
    #[arg(long, value_name = "N")]
    quota_mib: Option<u64>,
    /// Refuse new webhooks, sends and replays once the tenant stores this many events, runs, messages and other rows
    #[arg(long, value_name = "N")]
    quota_rows: Option<u64>,
    /// Use the quota in the configuration (the default). A tenant that is listed there then has no quota
    #[arg(long, conflicts_with_all = ["quota_mib", "quota_rows"])]
    default_quota: bool,
}

impl Target {
    fn path(&self) -> String {
        format!("/api/v1/tenants/{}", self.name)
    }

    fn client(&self) -> Result<Client, CliError> {
        Client::new(&self.host)
    }

    async fn find(&self) -> Result<Option<Tenant>, CliError> {
        self.client()?.find(&self.path()).await?.map(|response| response.json()).transpose()
    }
}

impl SetArguments {
    /// Returns the patch to send. In it, `None` leaves a setting as it is, and `Some(None)` restores its default.
    fn settings(&self, state: Option<TenantState>) -> Result<TenantSettings, ParseNameError> {
        let packs: Option<Vec<_>> =
            self.packs.as_ref().map(|names| names.split_terminator(',').map(str::parse).collect()).transpose()?;
        Ok(TenantSettings {
            weight: self.weight.map(Some),
            packs: packs.map(Some).or(self.all_packs.then_some(None)),
            quota_mib: self.quota_mib.map(Some).or(self.default_quota.then_some(None)),
            quota_rows: self.quota_rows.map(Some).or(self.default_quota.then_some(None)),
            state,
        })
    }
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Show { name: None, state, host } => {
            search::list_all(&host, Query::new("/api/v1/tenants").param("state", state), tenant_table).await
        }
        Command::Show { name: Some(name), host, .. } => {
            Client::new(&host)?.get(&format!("/api/v1/tenants/{name}")).await?.print(&host, format_tenant)
        }
        Command::Create(args) => {
            set(&args, Query::new(args.target.path()).param("create_only", Some(true)), None).await
        }
        Command::Set { args, state } => {
            // The API would create a tenant with a mistyped name.
            args.target.client()?.get(&args.target.path()).await?;
            set(&args, Query::new(args.target.path()), state).await
        }
        Command::Delete { target, no_wait, .. } => {
            let response = target.client()?.delete(&target.path()).await?;
            if no_wait { response.print(&target.host, format_tenant) } else { follow_erasure(&target).await }
        }
    }
}

async fn set(args: &SetArguments, path: Query, state: Option<TenantState>) -> Result<(), CliError> {
    let settings = args.settings(state).map_err(|error| CliError::Usage(format!("--packs: {error}")))?;
    let response = args.target.client()?.patch(path.as_str(), &settings).await?;
    response.print(&args.target.host, format_tenant)
}

/// Reports progress while the host deletes the tenant's data in the background. The tenant disappears once that is
/// done.
async fn follow_erasure(target: &Target) -> Result<(), CliError> {
    let name = &target.name;
    let mut shown = String::new();
    eprintln!("erasing {name}; this continues if you stop waiting");
    while let Some(Tenant { erasure: Some(erasure), .. }) = target.find().await? {
        let progress = format_erasure(&erasure);
        if progress != shown {
            eprintln!("erased {progress}");
            shown = progress;
        }
        env::sleep(POLL_INTERVAL).await;
    }
    let result = serde_json::json!({"name": name, "state": "erased"});
    Ok(print_as(target.host.json, &result, &format!("erased {name}\n"))?)
}

fn tenant_table(tenants: &[Tenant]) -> String {
    let mut table = Table::new(["TENANT", "STATE", "ORIGIN", "WEIGHT", "MIB", "ROWS", "QUOTA", "PACKS"]);
    for tenant in tenants {
        let Tenant { name, state, weight, storage, .. } = tenant;
        let [mib, rows] = format_storage(&tenant.storage);
        table.row([name, state, &origin(tenant), weight, &mib, &rows, &storage.level, &format_packs(tenant)]);
    }
    table.render()
}

fn format_tenant(tenant: Tenant) -> String {
    let [mib, rows] = format_storage(&tenant.storage);
    format_fields(&[
        ("tenant", Some(&tenant.name)),
        ("state", Some(&tenant.state)),
        ("origin", Some(&origin(&tenant))),
        ("weight", Some(&tenant.weight)),
        ("packs", Some(&format_packs(&tenant))),
        ("stored MiB", Some(&mib)),
        // Blobs are large response bodies, which are kept in the object store.
        ("of which blobs", Some(&format_mib(tenant.storage.blob_bytes))),
        ("stored rows", Some(&rows)),
        // How much of the storage quota is used. From `reached` on, the host refuses new work for the tenant.
        ("quota", Some(&tenant.storage.level)),
        // The unfinished messages that an application has queued through the send API.
        ("unfinished sends", Some(&tenant.storage.backlog)),
        ("deleted", optional(&tenant.erasure.as_ref().map(|erasure| erasure.started_at))),
        ("erased", optional(&tenant.erasure.as_ref().map(format_erasure))),
    ])
}

/// Formats the MiB and the rows that are stored, each with its limit.
fn format_storage(storage: &TenantStorage) -> [String; 2] {
    let limit = |max: Option<u64>| max.map(|max| format!(" of {max}")).unwrap_or_default();
    [
        format!("{}{}", format_mib(storage.bytes), limit(storage.bytes_max.map(|bytes| bytes >> 20))),
        format!("{}{}", storage.rows, limit(storage.rows_max)),
    ]
}

fn format_mib(bytes: u64) -> String {
    format!("{:.1}", bytes as f64 / f64::from(1 << 20))
}

fn origin(tenant: &Tenant) -> &'static str {
    if tenant.configured { "configuration" } else { "created" }
}

fn format_packs(tenant: &Tenant) -> String {
    match tenant.packs.as_deref() {
        None => "(all)".to_owned(),
        Some([]) => NONE.to_owned(),
        Some(packs) => join(packs, ", "),
    }
}

fn format_erasure(Erasure { events, messages, .. }: &Erasure) -> String {
    format!("{events} events and {messages} messages so far")
}
