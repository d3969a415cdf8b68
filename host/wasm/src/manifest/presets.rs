//! Presets for well-known providers.
//!
//! A preset is a file in `presets/`. Its `[route]` table has the keys of `[[routes]]` and supplies their defaults, so a
//! manifest can express anything that a preset can. Its `[app]` table adds the defaults of a route that has an `app`.
//! The rest of the file holds sources and test cases.
//!
//! A route with an `app` receives the webhooks of all tenants at one URL, and finds the tenant by the provider's
//! `account` that each event names.
//!
//! Deduplicating by the body's hash merges distinct events that have identical bodies, so a preset does that only if
//! the provider's bodies contain an ID or a timestamp.

use forebay_toml_schema::Report;
use serde_json::{Map, Value, json};

macro_rules! presets {
    ($($name:literal)+) => {
        &[$(($name, include_str!(concat!("../../presets/", $name, ".toml")))),+]
    };
}

/// The name and TOML text of each preset.
pub const PRESETS: &[(&str, &str)] = presets! {
    "asana" "discord" "dropbox" "gitea" "github" "gitlab" "gmail" "google-pubsub" "hubspot" "intercom" "jira"
    "linear" "mailchimp" "mailgun" "meta" "notion" "paddle" "pagerduty" "sendgrid" "shopify" "slack" "square"
    "standard-webhooks" "stripe" "twilio" "woocommerce" "x" "zendesk" "zoom"
};

/// Expands the preset of each route that names one. Keys that the route sets take precedence.
pub(super) fn expand(manifest: &mut Value) {
    let routes = manifest.get_mut("routes").and_then(Value::as_array_mut);
    for route in routes.into_iter().flatten().filter_map(Value::as_object_mut) {
        let Some(mut merged) = defaults(route) else { continue };
        // `reused_key` says what becomes of a webhook with a known `dedup_key` but another payload. The preset's choice
        // may leave it unprocessed, which is right only for the preset's own `dedup_key`.
        if route.get("dedup_key").is_some_and(|key| Some(key) != merged.get("dedup_key")) {
            merged.remove("reused_key");
        }
        if let Some((response, constant)) = route.get_mut("response").zip(merged.get("response")) {
            add_fallback(response, constant);
        }
        // The route's `verify` is only the preset's name, and must give way to the preset's scheme.
        route.remove("verify");
        merged.append(route);
        *route = merged;
    }
}

/// Makes a flow's response fall back to the constant that the provider expects, unless it has a fallback of its own.
///
/// The fallback answers the webhook if the flow has not responded by the route's deadline, or ends without a response.
fn add_fallback(response: &mut Value, constant: &Value) {
    if response == "flow" {
        *response = json!({ "flow": {} });
    }
    if let Some(flow) = response.get_mut("flow").and_then(Value::as_object_mut) {
        flow.entry("fallback").or_insert_with(|| constant.clone());
    }
}

/// Returns the keys that the preset of `route` supplies, if it names one.
fn defaults(route: &Map<String, Value>) -> Option<Map<String, Value>> {
    let name = route.get("verify")?.as_str()?;
    let (_, text) = PRESETS.iter().find(|(preset, _)| *preset == name)?;
    let preset = Report::default().parse_toml(name, text)?;
    let mut keys = preset.get("route")?.as_object()?.clone();
    if route.contains_key("app")
        && let Some(Value::Object(app)) = preset.get("app")
    {
        keys.extend(app.clone());
    }
    // `share_companion` shows the JSON around the event list to every account in the list. The preset knows that to be
    // safe only for its own list and account.
    if route.contains_key("account") || route.contains_key("event_list") {
        keys.remove("share_companion");
    }
    Some(keys)
}
