//! `forebay pack settings`: shows and overrides a pack's settings in one tenant.
//!
//! *Settings* are values that a pack's flows can read. The manifest declares them with defaults, which all tenants get
//! unless they have an override.

use std::collections::BTreeMap;

use clap::Args;
use forebay_api::{PackSettings, SettingsUpdate};
use forebay_core::model::names::{PackName, TenantName};

use crate::client::{Client, HostArguments};
use crate::exit::CliError;
use crate::output::Table;

pub(super) const HELP: &str = "\
Overrides apply to all generations and hosts. Flows that are waiting for steps keep their old settings. Settings are \
not encrypted: store tokens with `forebay credential set`.

Examples:
  forebay pack settings orders --tenant acme
  forebay pack settings orders --tenant acme channel=sales
  forebay pack settings orders --tenant acme --unset channel";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Pack name
    pack: PackName,
    /// Tenant whose settings to show or change
    #[arg(long, value_name = "NAME")]
    tenant: TenantName,
    /// Settings to override
    #[arg(value_name = "KEY=VALUE", value_parser = crate::usage::parse_pair)]
    set: Vec<(String, String)>,
    /// Restore a setting's default; can be repeated
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(Arguments { pack, tenant, set, unset, host }: Arguments) -> Result<(), CliError> {
    let client = Client::new(&host)?;
    let path = format!("/api/v1/packs/{pack}/settings/{tenant}");
    // In the patch, `None` removes an override.
    let mut overrides: BTreeMap<_, _> = unset.into_iter().map(|key| (key, None)).collect();
    overrides.extend(set.into_iter().map(|(key, value)| (key, Some(value))));
    let response = if overrides.is_empty() {
        client.get(&path).await?
    } else {
        client.patch(&path, &SettingsUpdate { overrides }).await?
    };
    response.print(&host, |PackSettings { defaults, overrides, .. }| {
        let mut table = Table::new(["SETTING", "VALUE", "FROM"]);
        // The overrides come last, so they replace the defaults with the same keys.
        for (key, value) in BTreeMap::from_iter(defaults.iter().chain(&overrides)) {
            table.row([&key, &value, &if overrides.contains_key(key) { "tenant" } else { "manifest" }]);
        }
        table.render()
    })
}
