//! The effective settings of a destination, as the API shows them. Writing them back changes nothing.

use forebay_api::{DestinationSettings, redact_url};
use forebay_core::model::destination::{Destination, Target};
use forebay_core::model::destination_lane::Ordering;
use forebay_core::model::message::UncertainPolicy;
use serde_json::{Map, Value, json};

use super::settings::SCHEMA;

/// The keys that are shown even if they are null or empty.
const SHOWN_EMPTY: [&str; 2] = ["in_flight_messages", "permanent_statuses"];

pub(super) fn settings(destination: &Destination) -> DestinationSettings {
    let Destination { access, retry, limits, .. } = destination;
    let (ordering, ordering_domains) = match destination.ordering {
        Ordering::None => ("none", None),
        Ordering::Exact => ("exact", None),
        Ordering::Hashed { domains } => ("hashed", Some(domains)),
    };
    let repeats_all = destination.http().is_some_and(|http| http.repeats_all);
    let common = json!({
        "subscribe": destination.subscribe,
        "credential": access.credential,
        "allow_shared_credential": access.allow_shared_credential.then_some(true),
        "rate_limit": access.rate_limit,
        "total_rate_limit": access.total_rate_limit,
        // Setting the key gives both deadlines its value, and their defaults differ.
        "deadline_ms": (destination.deadline == destination.write_deadline).then_some(destination.deadline.as_millis()),
        "retry_initial_ms": retry.initial.as_millis(),
        "retry_max_ms": retry.max.as_millis(),
        "attempts_max": retry.failures_max,
        "pack_retries": destination.pack_retries,
        "uncertain": (destination.uncertain != UncertainPolicy::Retry || repeats_all).then_some(destination.uncertain),
        "in_flight_messages": limits.adaptive_max.is_none().then_some(limits.messages),
        "in_flight_initial": limits.adaptive_max.is_some().then_some(limits.messages),
        "in_flight_mib": destination.has_byte_limit.then_some(limits.bytes >> 20),
        "ordering": (destination.has_key_lanes && !destination.name.is_owned()).then_some(ordering),
        "ordering_domains": ordering_domains,
        "weight": destination.weight,
        "partitions": destination.partitions,
    });
    let parts = [common, target_settings(&destination.target)];
    let values = parts.iter().filter_map(Value::as_object).flatten();
    let empty = [Value::Null, json!([]), json!({})];
    let shown = values.filter(|(key, value)| !empty.contains(value) || SHOWN_EMPTY.contains(&key.as_str()));
    DestinationSettings(shown.map(|(key, value)| (key.clone(), value.clone())).collect())
}

fn target_settings(target: &Target) -> Value {
    match target {
        Target::Http(http) => {
            let headers = http.headers.iter().map(|(name, value)| (name.to_string(), json!(value.to_str().ok())));
            json!({
                "url": redact_url(&http.url),
                "secret": http.secret,
                "idempotent": Vec::from_iter(http.idempotence.requests.iter().map(ToString::to_string)),
                "idempotency_key_hours": http.idempotence.key_lifetime.map(|lifetime| lifetime.as_secs() / 3_600),
                "idempotency_header": http.idempotency_header.as_str(),
                "permanent_statuses": Vec::from_iter(http.permanent_statuses.iter().map(u16::to_string)),
                "response_rules": http.response_rules,
                "headers": Map::from_iter(headers),
                "redirect_hosts": Vec::from_iter(http.redirect_hosts.iter().map(ToString::to_string)),
                "http2": http.http2.then_some(true),
                "list_brackets": http.list_brackets.then_some(true),
                "direct_calls": http.direct_calls.then_some(true),
            })
        }
        Target::Sql(sql) => json!({
            "url": sql.url,
            "trusted_packs": sql.trusted_packs,
            "receipt_days": sql.receipts.unwrap_or_default().as_secs() / 86_400,
            "connections": sql.connections,
        }),
    }
}

/// Returns the JSON Schema of [`DestinationSettings`].
pub fn effective_schema() -> Value {
    let mut keys = SCHEMA["properties"].as_object().cloned().unwrap_or_default();
    keys.remove("preset");
    // These describe input. An effective value may be computed, or capped by the host's limits.
    for keywords in keys.values_mut().filter_map(Value::as_object_mut) {
        keywords
            .retain(|keyword, _| !["minimum", "maximum", "enum", "examples", "x-rules"].contains(&keyword.as_str()));
    }
    keys["url"]["description"] = json!("Scheme, host and port. The rest is redacted, except for a database.");
    keys["in_flight_messages"]["type"] = json!(["integer", "null"]);
    keys["response_rules"]["items"]["title"] = json!("ResponseRule");
    keys["idempotent"] = json!({
        "description": "Patterns of the writes that are safe to repeat. `/**` stands for all.",
        "type": "array",
        "items": {"type": "string"},
    });
    json!({
        "description": "Effective settings of a destination. The keys match `[destinations.NAME]` in the configuration \
            file, and setting them to these values changes nothing. A key is absent if no value stands for its default.",
        "type": "object",
        "properties": keys,
        "required": ["url", "retry_initial_ms", "retry_max_ms", "attempts_max", "pack_retries", "weight", "partitions"],
    })
}
