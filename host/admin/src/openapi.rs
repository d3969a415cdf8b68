//! Generates the OpenAPI 3.1 document from the declared operations.
//!
//! [`document`] is served at `/api/v1/openapi.json`, and its result is checked in as `docs/reference/openapi.json`.
//! This module writes the paths, with the access rules and error codes of each [`Operation`]. `schemas` rewrites the
//! JSON schemas that utoipa has derived from the request and response types.

mod schemas;

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_api::{ErrorBody, Notification};
use forebay_publisher::destinations::effective_schema;
use serde_json::{Map, Value, json};

use self::schemas::{Schemas, pascal_case};
use crate::error_codes::{COMMON_ERRORS, Code};
use crate::operation::{Class, JsonContent, Operation};
use crate::scope::Role;

const API_DESCRIPTION: &str = "\
Admin API of a Forebay host: health checks, metrics, and the operations used by the web console and the CLI. An \
application needs only a few operations, under the tags `runs`, `connections`, `tenants` and `messages`.

Errors are returned as an `ErrorBody`; each response status lists its possible `code` values. After a `503`, wait for \
`Retry-After` before retrying. Timestamps are RFC 3339 in UTC. List responses put their results in `items`. Events and \
messages are paginated, newest first: pass a page's `next` as `after` to get the following page. A short or empty page \
is not necessarily the last.

A request that matches its schema never gets a `400`. Rules beyond the schema are reported with a `422`.";

/// The name and description of each tag, starting with those that an application needs.
const TAGS: [(&str, &str); 11] = [
    ("runs", "Starting, following, signalling and cancelling runs, and the details of their executions."),
    ("connections", "The connections of tenants to apps."),
    ("tenants", "Tenants and their secrets."),
    ("messages", "Sending and scheduling messages, and following their delivery."),
    ("events", "Stored, parked and rejected webhooks, and the routes on which they arrive."),
    ("records", "The records that packs keep."),
    ("packs", "Installing, previewing and activating packs, with their settings and schedules."),
    ("destinations", "Destinations, with their bindings and lanes."),
    ("credentials", "Apps, and the operator's own passwords and keys."),
    ("access", "Tokens, the audit log and this document."),
    ("host", "The health, statistics, shards and clock of the host."),
];

/// Builds the OpenAPI document.
pub(crate) fn document(operations: &[Arc<Operation>]) -> Value {
    let error = ErrorBody::content();
    // No operation refers to the type of a notification, so it is added here, and listed under `webhooks`.
    let notification = Notification::content();
    let contents = operations.iter().flat_map(|operation| operation.contents());
    let mut schemas = Schemas::new(contents.chain([&error, &notification]));
    schemas.define("DestinationSettings", effective_schema());
    let notification = schemas.content("Notification", &notification);
    let error = schemas.content("ErrorBody", &error);
    let mut paths = Map::new();
    for operation in operations {
        let spec = describe(operation, &mut schemas, &error);
        let path = paths.entry(operation.path).or_insert_with(|| json!({}));
        path[operation.method.as_str().to_lowercase()] = spec;
    }
    let tags = TAGS.map(|(name, description)| json!({"name": name, "description": description}));
    let mut document = json!({
        "openapi": "3.1.1",
        "info": {
            "title": "Forebay",
            "version": env!("CARGO_PKG_VERSION"),
            "description": API_DESCRIPTION,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "security": [{"token": []}],
        "tags": tags,
        "paths": paths,
        "webhooks": {"notification": {"post": describe_notification(&notification)}},
        "components": {
            "securitySchemes": {"token": {
                "type": "http",
                "scheme": "bearer",
                "description": "An API token, or the host's admin token.",
            }},
        },
    });
    let mut schemas = schemas.finish(&document);
    normalize(&mut schemas);
    document["components"]["schemas"] = schemas;
    document
}

fn describe(operation: &Operation, schemas: &mut Schemas, error: &Value) -> Value {
    let mut spec = json!({"operationId": operation.id, "summary": operation.summary, "tags": [operation.tag]});
    let mut description = Vec::from_iter(operation.description.map(str::to_owned));
    description.push(describe_access(operation));
    // These are the parameters and fields that need more rights than the operation itself.
    for option in &operation.options {
        description.push(format!("{}.", option.requirement()));
        spec["x-options"][option.name] = json!({"role": option.role, "scope": <&str>::from(option.scope)});
    }
    if !operation.skips.is_empty() {
        description.push(format!("An ID may be skipped with one of these errors:\n{}", list_codes(operation.skips)));
    }
    spec["description"] = description.join("\n\n").into();
    if operation.class == Class::Public {
        spec["security"] = json!([]);
    } else {
        // `limited_role` is a second role that suffices too, possibly for only some rows. OpenAPI lists alternatives as
        // separate entries.
        let roles = std::iter::once(operation.role).chain(operation.limited_role.map(Some));
        spec["security"] = roles.map(|role| json!({"token": role.map(Role::as_str).as_slice()})).collect();
        spec["x-scope"] = <&str>::from(operation.scope).into();
        spec["x-audited"] = operation.audit.is_some().into();
    }
    if !operation.parameters.is_empty() {
        spec["parameters"] = json!(operation.parameters);
        normalize(&mut spec["parameters"]);
    }
    if let Some(body) = &operation.body {
        let content = schemas.content(&format!("{}Request", pascal_case(operation.id)), body);
        spec["requestBody"] = json!({"required": !operation.has_optional_body(), "content": content});
    }
    spec["responses"] = responses(operation, schemas, error);
    spec
}

fn describe_notification(content: &Value) -> Value {
    let headers = [
        ("webhook-id", "The ID of the change, which is the same in every attempt."),
        ("webhook-timestamp", "The time of the attempt, in seconds since the Unix epoch."),
        ("webhook-signature", "One signature for each of the destination's secrets. Absent if it has none."),
    ];
    let parameters = headers.map(|(name, description)| {
        let required = name != "webhook-signature";
        json!({"name": name, "in": "header", "description": description, "required": required, "schema": {"type": "string"}})
    });
    json!({
        "operationId": "receive_notification",
        "summary": "Tells the application that a run or a connection has changed",
        "description": "The host sends this to `notifications.destination`, signed according to Standard Webhooks.",
        "security": [],
        "parameters": parameters,
        "requestBody": {"required": true, "content": content},
        "responses": {"2XX": {"description": "The notification is delivered. After an error, it is sent again."}},
    })
}

fn describe_access(operation: &Operation) -> String {
    let alternative = operation.limited_role.map(|role| format!(" or `{role}`")).unwrap_or_default();
    match operation.role {
        None if operation.class == Class::Public => "Requires no token.".to_owned(),
        None => "Requires any valid token.".to_owned(),
        Some(role) if !operation.admits_tenants() => {
            format!("Requires the role `{role}`{alternative} for all tenants.")
        }
        Some(role) if operation.limited_role == Some(Role::Send) => format!(
            "Requires the role `{role}`, or `send` for the runs that it may start. A tenant's token is \
             confined to that tenant."
        ),
        Some(role) => format!("Requires the role `{role}`{alternative}. A tenant's token is confined to that tenant."),
    }
}

fn responses(operation: &Operation, schemas: &mut Schemas, error: &Value) -> Value {
    let mut responses = Map::new();
    for (status, content) in &operation.responses {
        let content = schemas.content(&format!("{}Response", pascal_case(operation.id)), content);
        let response = json!({"description": status.canonical_reason(), "content": content});
        responses.insert(status.as_str().to_owned(), response);
    }
    if operation.class == Class::Public {
        return responses.into();
    }
    let mut by_status: BTreeMap<u16, Vec<Code>> = BTreeMap::new();
    for code in COMMON_ERRORS.iter().chain(&operation.errors) {
        let codes = by_status.entry(code.status).or_default();
        if !codes.contains(code) {
            codes.push(*code);
        }
    }
    for (status, codes) in by_status {
        responses.insert(status.to_string(), json!({"description": list_codes(&codes), "content": error}));
    }
    responses.into()
}

fn list_codes(codes: &[Code]) -> String {
    codes.iter().map(|code| format!("- `{}`: {}", code.name, code.description)).collect::<Vec<_>>().join("\n")
}

/// Strips rustdoc link syntax and line breaks from all descriptions, and corrects the range of unsigned integers,
/// which utoipa describes with the signed formats.
fn normalize(value: &mut Value) {
    match value {
        Value::Object(map) => {
            if let Some(Value::String(text)) = map.get_mut("description") {
                *text = text.replace("[`", "`").replace("`]", "`").replace('\n', " ");
            }
            for (signed, unsigned, maximum) in [("int32", "uint32", u32::MAX.into()), ("int64", "uint64", u64::MAX)] {
                if map.contains_key("minimum") && map.get("format").is_some_and(|format| format == signed) {
                    map["format"] = unsigned.into();
                    map.entry("maximum").or_insert(json!(maximum));
                }
            }
            map.values_mut().for_each(normalize);
        }
        Value::Array(items) => items.iter_mut().for_each(normalize),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}
