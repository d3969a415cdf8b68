//! `forebay destination`: inspects, sets and deletes destinations at runtime.

use std::collections::BTreeMap;
use std::fmt::Display;

use clap::{Args, Subcommand, ValueEnum};
use forebay_api::{
    Binding, BindingUpdate, DestinationRemoved, DestinationSettings, DestinationStatus, DestinationUpdated,
    Destinations, PendingMessages,
};
use forebay_config::{SCHEMA, parse_destination_value};
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::redact::may_be_credential;
use forebay_toml_schema::schema::properties;
use serde_json::{Map, Value, json};

use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{NONE, Table, display_or, format_fields, join_any, optional, sanitize};
use super::search;
use super::usage::{NotAPair, is_padded_base64};

/// Subcommands of `forebay destination`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List destinations, or show one with its pending message count or its bindings
    #[command(after_help = SHOW_HELP)]
    Show {
        /// Destination name, or TENANT.NAME for a tenant's own; omit it to list destinations
        #[arg(conflicts_with = "tenant")]
        name: Option<DestinationName>,
        /// List the destination's bindings
        #[arg(long, requires = "name", conflicts_with = "tenant")]
        bindings: bool,
        /// List this tenant's own destinations instead of the shared ones
        #[arg(long, value_name = "NAME")]
        tenant: Option<TenantName>,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Create or update a destination on all hosts, without a restart
    #[command(after_help = SET_HELP)]
    Set(SetArguments),
    /// Delete a destination created with `set`
    #[command(after_help = DELETE_HELP)]
    Delete(DeleteArguments),
    /// Let a tenant's tokens send to a destination, or override its settings for that tenant
    #[command(after_help = BIND_HELP)]
    Bind(BindArguments),
}

pub(super) const HELP: &str = "\
Examples:
  forebay destination show
  forebay destination set crm url=https://crm.example/hooks secret=crm-signing
  forebay destination set acme.hooks url=https://acme.example/hooks subscribe=invoice.paid
  forebay destination delete crm";

const SHOW_HELP: &str = "\
Origins:
  configuration  defined in the host's configuration file
  set            created with `forebay destination set` and stored in the database
  removed        deleted, but its pending messages wait for it to be recreated

Examples:
  forebay destination show
  forebay destination show crm --json
  forebay destination show shop --bindings

Exit code 3: the destination does not exist.";

const SET_HELP: &str = "\
Accepts the same keys as [destinations.NAME] in the configuration file. Omitted keys are unchanged, and an empty value \
(KEY=) restores the default. Destinations defined in the configuration file can only be changed there.

All hosts apply the change within a second, and pending messages use the new settings from their next attempt. The \
secret must be stored with `forebay secret set`, or exist in every host's secrets directory.

Examples:
  forebay destination set crm url=https://crm.example/hooks secret=crm-signing
  forebay destination set crm in_flight_messages=8 permanent_statuses=400,422
  forebay destination set crm weight=
  forebay destination set crm 'headers={\"api-version\":\"3\"}'
  forebay destination set hubspot preset=hubspot
  forebay destination set crm --if-version 17 ordering=exact

Exit code 4: version mismatch, the destination is defined in the configuration, or messages would be reordered.";

const DELETE_HELP: &str = "\
Fails if the destination has pending messages. With --pending wait, it is deleted anyway and the messages wait until \
it is recreated, as `forebay message show` will report. Messages are never discarded. Bindings do not carry over, so \
bind their tenants again before you recreate it.

Examples:
  forebay destination delete crm
  forebay destination delete crm --pending wait

Exit code 4: messages are pending, version mismatch, or the destination is defined in the configuration.";

const BIND_HELP: &str = "\
An omitted option is unchanged, and an empty one (--url=) returns to the destination's own setting.

If a binding with a URL or a credential is deleted while messages are pending, they wait until you bind again.

Examples:
  forebay destination bind shop --tenant acme
  forebay destination bind shop --tenant acme --url https://acme.shop.example/api
  forebay destination bind shop --tenant acme --delete";

#[derive(Debug, Args)]
pub(super) struct TargetArguments {
    /// Destination name, or TENANT.NAME for a tenant's own
    #[arg(value_name = "NAME")]
    name: DestinationName,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Args)]
pub(super) struct SetArguments {
    #[command(flatten)]
    target: TargetArguments,
    /// Settings to change, using the keys of [destinations.NAME]; separate array items with commas, and write tables as JSON
    #[arg(value_name = "KEY=VALUE", required = true, value_parser = parse_setting)]
    keys: Vec<(String, Value)>,
    /// Reset omitted keys to their defaults
    #[arg(long)]
    replace: bool,
    /// Apply only if the current version is N; 0 means the destination must not exist
    #[arg(long = "if-version", value_name = "N")]
    version: Option<u64>,
    /// Apply even if pending messages would be reordered
    #[arg(long)]
    reorder: bool,
}

#[derive(Debug, Args)]
pub(super) struct DeleteArguments {
    #[command(flatten)]
    target: TargetArguments,
    /// With `wait`, delete even if messages are pending; they wait until the destination is recreated
    #[arg(long, value_name = "POLICY")]
    pending: Option<PendingPolicy>,
    /// Delete only if the current version is N
    #[arg(long = "if-version", value_name = "N")]
    version: Option<u64>,
}

#[derive(Debug, Args)]
pub(super) struct BindArguments {
    #[command(flatten)]
    target: TargetArguments,
    /// Tenant that the binding applies to
    #[arg(long, value_name = "NAME")]
    tenant: TenantName,
    /// Base URL for this tenant's requests
    #[arg(long)]
    url: Option<String>,
    /// Name of one of the tenant's credentials
    #[arg(long, value_name = "NAME")]
    credential: Option<String>,
    /// Request rate, such as 100/10s
    #[arg(long, value_name = "RATE")]
    rate_limit: Option<String>,
    /// Delete the binding
    #[arg(long, conflicts_with_all = ["url", "credential", "rate_limit"])]
    delete: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum PendingPolicy {
    Wait,
}

/// Parses `KEY=VALUE`, converting the value to the key's type. Validation is left to the host.
fn parse_setting(text: &str) -> Result<(String, Value), NotAPair> {
    // A secret in base64 can end with `=`, and the host would quote it as an unknown key.
    let (key, value) =
        text.split_once('=').filter(|(key, _)| !may_be_credential(key) && !is_padded_base64(text)).ok_or(NotAPair)?;
    Ok((key.to_owned(), parse_destination_value(key, value)))
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Show { name: None, tenant, host, .. } => {
            let query = Query::new("/api/v1/destinations").param("tenant", tenant);
            Client::new(&host)?
                .get(query.as_str())
                .await?
                .print(&host, |list: Destinations| destination_table(&list.items))
        }
        Command::Show { name: Some(name), bindings: false, host, .. } => {
            let response = Client::new(&host)?.get(&format!("/api/v1/destinations/{name}")).await?;
            response.print(&host, |destination| format_destination(&destination))
        }
        Command::Show { name: Some(name), bindings: true, host, .. } => {
            search::list_all(&host, Query::new(format!("/api/v1/destinations/{name}/bindings")), binding_table).await
        }
        Command::Set(args) => set(args).await,
        Command::Delete(args) => delete(args).await,
        Command::Bind(args) => bind(args).await,
    }
}

async fn bind(args: BindArguments) -> Result<(), CliError> {
    let BindArguments { target: TargetArguments { name, host }, tenant, url, credential, rate_limit, delete } = args;
    let client = Client::new(&host)?;
    let path = format!("/api/v1/destinations/{name}/bindings/{tenant}");
    if delete {
        return client.delete(&path).await?.print(&host, |_: Binding| format!("unbound {name} from {tenant}\n"));
    }
    let [url, credential, rate_limit] =
        [url, credential, rate_limit].map(|option| option.map(|text| Some(text).filter(|text| !text.is_empty())));
    let response = client.put(&path, &BindingUpdate { url, credential, rate_limit }).await?;
    response.print(&host, |binding| binding_table(&[binding]))
}

fn binding_table(bindings: &[Binding]) -> String {
    let mut table = Table::new(["TENANT", "URL", "CREDENTIAL", "RATE LIMIT"]);
    for Binding { tenant, url, credential, rate_limit } in bindings {
        table.row([&tenant, &display_or(url, NONE), &display_or(credential, NONE), &display_or(rate_limit, NONE)]);
    }
    table.render()
}

fn destination_table(destinations: &[DestinationStatus]) -> String {
    let mut table = Table::new(["DESTINATION", "ORIGIN", "VERSION", "URL", "ORDERING", "IN FLIGHT", "WEIGHT"]);
    for destination in destinations {
        let cell = |key: &str, unset: &str| match &destination.settings {
            Some(DestinationSettings(values)) => display_or(&values.get(key).and_then(format_value), unset),
            None => NONE.to_owned(),
        };
        table.row([
            &destination.name,
            &destination.origin,
            &display_or(&destination.version, NONE),
            &cell("url", NONE),
            &cell("ordering", "not set"),
            &cell("in_flight_messages", "adaptive"),
            &cell("weight", NONE),
        ]);
    }
    let problems: String = destinations.iter().map(format_problems).collect();
    table.render() + &problems
}

async fn set(args: SetArguments) -> Result<(), CliError> {
    let SetArguments { target: TargetArguments { name, host }, keys, replace, version, reorder } = args;
    let document: Map<String, Value> = keys.into_iter().collect();
    let query = Query::new(format!("/api/v1/destinations/{name}"))
        .param("reorder", reorder.then_some(true))
        .param("version", version);
    let client = Client::new(&host)?;
    let path = query.as_str();
    let response = if replace { client.put(path, &document).await? } else { client.patch(path, &document).await? };
    response.print(&host, |DestinationUpdated { destination, notes }: DestinationUpdated| {
        let notes: String = notes.iter().map(|note| format!("note: {}\n", sanitize(note))).collect();
        format_destination(&destination) + &notes
    })
}

async fn delete(args: DeleteArguments) -> Result<(), CliError> {
    let DeleteArguments { target: TargetArguments { name, host }, pending, version } = args;
    let pending = pending.map(|PendingPolicy::Wait| "wait");
    let query = Query::new(format!("/api/v1/destinations/{name}")).param("pending", pending).param("version", version);
    let response = Client::new(&host)?.delete(query.as_str()).await?;
    response.print(&host, |DestinationRemoved { name, pending, .. }: DestinationRemoved| {
        let waiting = match pending {
            PendingMessages { messages: 0, has_more: false } => "no pending messages".to_owned(),
            PendingMessages { messages: 1, has_more: false } => "1 message waits until it is set again".to_owned(),
            pending => format!("{} wait until it is set again", format_pending(pending)),
        };
        format!("deleted {name}; {waiting}\n")
    })
}

fn format_pending(pending: PendingMessages) -> String {
    let PendingMessages { messages, has_more } = pending;
    let noun = if messages == 1 { "message or request" } else { "messages and requests" };
    format!("{}{messages} {noun}", if has_more { "at least " } else { "" })
}

fn format_destination(destination: &DestinationStatus) -> String {
    let mut settings = destination.settings.as_ref().map(format_settings).unwrap_or_default();
    let url = settings.remove("url");
    // A database keeps a receipt of each write, by which a retry skips one that has been applied.
    let writes = settings.get("receipt_days").map(|days| if days == "0" { "at least once" } else { "exactly once" });
    let stored = destination.stored_settings.as_ref().map(|keys| json!(keys));
    let pending = destination.pending.map(format_pending);
    let mut pairs: Vec<(&str, Option<&dyn Display>)> = vec![
        ("destination", Some(&destination.name)),
        ("origin", Some(&destination.origin)),
        ("version", optional(&destination.version)),
        ("url", optional(&url)),
    ];
    for (key, text) in &settings {
        pairs.push((key.as_str(), Some(text)));
    }
    pairs.extend_from_slice(&[
        ("writes", optional(&writes)),
        ("stored", optional(&stored)),
        ("pending", optional(&pending)),
        ("created", optional(&destination.created_at)),
        ("changed", optional(&destination.changed_at)),
    ]);
    format_fields(&pairs) + &format_problems(destination)
}

/// Formats each key that has a value, or whose declaration says what applies without one.
fn format_settings(DestinationSettings(values): &DestinationSettings) -> BTreeMap<String, String> {
    let declared = properties(&SCHEMA["properties"]["destinations"]["additionalProperties"]);
    let unset = declared
        .filter_map(|(key, schema)| Some((key.to_owned(), format!("not set: {}", schema["x-unset"].as_str()?))));
    let mut texts = BTreeMap::from_iter(unset);
    texts.extend(values.iter().filter_map(|(key, value)| Some((sanitize(key), format_value(value)?))));
    texts
}

fn format_value(value: &Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::String(text) => Some(text.clone()),
        Value::Array(items) if items.iter().all(Value::is_string) => {
            join_any(items.iter().filter_map(Value::as_str), ", ")
        }
        Value::Array(items) => join_any(items, "\n"),
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => Some(value.to_string()),
    }
}

/// Formats the destination's configuration and secret errors, one per line.
fn format_problems(destination: &DestinationStatus) -> String {
    let problems = destination.error.iter().chain(destination.missing_secrets.iter().map(|missing| &missing.reason));
    problems.map(|problem| format!("{}: {}\n", destination.name, sanitize(problem))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_converted_to_the_key_type() {
        let parse = |text| parse_setting(text).map(|(key, value)| json!({ key: value }));
        assert_eq!(parse("url=https://a.example/?b=c"), Ok(json!({"url": "https://a.example/?b=c"})));
        assert_eq!(parse("weight=4"), Ok(json!({"weight": 4})));
        assert_eq!(parse("secret=17"), Ok(json!({"secret": "17"})));
        assert_eq!(parse("permanent_statuses=401, 404"), Ok(json!({"permanent_statuses": ["401", "404"]})));
        assert_eq!(parse(r#"headers={"a":"1,2"}"#), Ok(json!({"headers": {"a": "1,2"}})));
        assert_eq!(parse(r#"response_rules=[{"a":1},{}]"#), Ok(json!({"response_rules": [{"a": 1}, {}]})));
        assert_eq!(parse("weight="), Ok(json!({"weight": null})));
        assert_eq!(parse("weight=heavy"), Ok(json!({"weight": "heavy"})), "the host validates values");
        assert_eq!(parse("weigth=4"), Ok(json!({"weigth": 4})), "the host validates keys");
        assert!(parse("weight").is_err());
    }
}
