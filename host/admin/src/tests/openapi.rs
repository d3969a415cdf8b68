//! Tests that the OpenAPI document matches the implementation.

use std::collections::{BTreeMap, BTreeSet};

use expect_test::expect_file;
use serde_json::{Value, json};

use super::super::{error_codes, openapi};
use super::{TestServer, format_response};
use crate::operation::Content;

/// Run with `UPDATE_EXPECT=1` to regenerate `docs/reference/openapi.json`.
#[test]
fn checked_in_document_is_up_to_date() {
    let text = serde_json::to_string_pretty(&openapi()).unwrap();
    expect_file!["../../../../docs/reference/openapi.json"].assert_eq(&format!("{text}\n"));
}

/// Returns the method, path and specification of every documented operation.
fn documented_operations() -> Vec<(String, String, Value)> {
    let document = openapi();
    let paths = document["paths"].as_object().unwrap();
    assert!(!paths.is_empty());
    let operations = paths.iter().flat_map(|(path, methods)| {
        let methods = methods.as_object().unwrap().iter();
        methods.map(move |(method, operation)| (method.to_uppercase(), path.clone(), operation.clone()))
    });
    operations.collect()
}

/// Substitutes a well-formed but nonexistent value for each path parameter.
fn with_ids(path: &str) -> String {
    let id = "0".repeat(32);
    let prefixed_id = |kind: &str| format!("{kind}_{id}");
    let kind = [("events/", "evt"), ("runs/", "run"), ("executions/", "run"), ("messages/", "msg")];
    let kind = kind.into_iter().find(|(part, _)| path.contains(part)).map_or("", |(_, kind)| kind);
    path.replace("{id}", &prefixed_id(kind))
        .replace("{pack}", "missing")
        .replace("{tenant}", "missing")
        .replace("{name}", "missing")
        .replace("{shard}", "7777")
}

#[tokio::test]
async fn documented_operations_are_routed() {
    let server = TestServer::start().await;
    let operations = documented_operations();
    assert!(operations.len() > 30, "{}", operations.len());
    for (method, path, _) in operations {
        let response = server.request(&method, &with_ids(&path), &[], "").await;
        let text = format_response(&response);
        assert!(!text.contains("\"path not found\"") && response.status != 405, "{method} {path}: {text}");
    }
}

/// The router and the document are generated from the same table. Only the console's routes are undocumented.
#[tokio::test]
async fn routed_methods_are_documented() {
    let server = TestServer::start().await;
    let documented_operations: BTreeSet<(String, String)> =
        documented_operations().into_iter().map(|(method, path, _)| (method, path)).collect();
    for path in documented_operations.iter().map(|(_, path)| path).collect::<BTreeSet<_>>() {
        for method in ["GET", "POST", "PUT", "PATCH", "DELETE"] {
            let is_documented = documented_operations.contains(&(method.to_owned(), path.clone()));
            let response = server.request(method, &with_ids(path), &[], "").await;
            assert_eq!(response.status != 405, is_documented, "{method} {path}: {}", format_response(&response));
        }
    }
}

#[tokio::test]
async fn documented_parameters_are_accepted_and_bounded() {
    let server = TestServer::start().await;
    let document = openapi();
    for (method, path, operation) in documented_operations() {
        let body = match (method.as_str(), path.as_str()) {
            (_, "/api/v1/lanes/gate") => r#"{"destination": "crm", "gate": "open"}"#,
            ("PUT" | "PATCH", _) => "{}",
            _ => "",
        };
        // Returns the URL with this parameter and all other required ones.
        let url = |name: &str, value: &str| {
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            let required =
                parameters.filter(|other| other["in"] == "query" && other["required"] == true && other["name"] != name);
            required.fold(format!("{}?{name}={value}", with_ids(&path)), |url, other| {
                format!("{url}&{}=missing", other["name"].as_str().unwrap())
            })
        };
        for parameter in operation["parameters"].as_array().into_iter().flatten() {
            let name = parameter["name"].as_str().unwrap();
            if parameter["in"] == "path" {
                continue;
            }
            let send = async |value: &str| server.request(&method, &url(name, value), &[], body).await;
            let invalid = format_response(&send("!").await);
            assert!(!invalid.contains("unknown parameter"), "{method} {path}?{name}: {invalid}");
            let reference =
                parameter["schema"]["$ref"].as_str().and_then(|reference| document.pointer(&reference[1..]));
            for variant in reference.unwrap_or(&parameter["schema"])["enum"].as_array().into_iter().flatten() {
                let response = send(variant.as_str().unwrap()).await;
                // While the host is starting, only requests that need nothing but the store succeed.
                let expected = match (method.as_str(), path.as_str()) {
                    (_, "/api/v1/record" | "/api/v1/records") => 404,
                    (_, "/api/v1/tenants" | "/api/v1/connections") => 503,
                    ("GET", _) | (_, "/api/v1/lanes/gate") => 200,
                    _ => 503,
                };
                assert_eq!(
                    response.status,
                    expected,
                    "{method} {path}?{name}={variant}: {}",
                    format_response(&response)
                );
            }
            for bound in ["minimum", "maximum"] {
                let Some(bound) = parameter["schema"][bound].as_u64().filter(|_| name == "limit") else { continue };
                assert_ne!(send(&bound.to_string()).await.status, 400, "{path}?{name}={bound}");
                let out_of_range = if bound == 1 { 0 } else { bound + 1 };
                let response = send(&out_of_range.to_string()).await;
                assert!(
                    matches!(response.status.as_u16(), 400 | 404),
                    "{path}?{name}={out_of_range}: {}",
                    format_response(&response)
                );
            }
        }
        let stray = server.request(&method, &url("stray", "1"), &[], body).await;
        if operation["security"] != json!([]) {
            assert!(
                format_response(&stray).contains("unknown parameter `stray`"),
                "{method} {path}: {}",
                format_response(&stray)
            );
        }
    }
}

#[tokio::test]
async fn body_of_a_post_may_be_left_out_if_all_of_its_fields_are_optional() {
    let server = TestServer::start().await;
    let document = openapi();
    let mut optional = Vec::new();
    for (method, path, operation) in documented_operations() {
        let body = &operation["requestBody"];
        let Some(reference) = body["content"]["application/json"]["schema"]["$ref"].as_str() else { continue };
        let schema = document.pointer(&reference[1..]).unwrap();
        let is_optional = method == "POST" && schema["type"] == "object" && schema["required"].is_null();
        if is_optional {
            let url = with_ids(&path).replace("{app}", "missing");
            let send = async |body| server.request(&method, &url, &[], body).await.status;
            assert_eq!(send("").await, send("{}").await, "{method} {path}");
            assert_eq!(send(" \r\n").await, send("{}").await, "{method} {path}");
            optional.push(operation["operationId"].clone());
        }
        assert_eq!(body["required"], !is_optional, "{method} {path}");
    }
    assert!(optional.contains(&json!("create_run_token")), "{optional:?}");
    for path in ["/api/v1/runs/cancel", "/api/v1/runs/erase"] {
        assert!(server.post(path, "").await.status.is_client_error(), "{path}");
    }
}

#[tokio::test]
async fn missing_body_is_named_as_the_cause() {
    let server = TestServer::start().await;
    for body in ["", " \r\n", "\u{feff}"] {
        let response = format_response(&server.post("/api/v1/messages/cancel", body).await);
        assert!(response.starts_with("400 ") && response.contains("the request body is empty"), "{response}");
        for (method, path, operation) in documented_operations() {
            if operation["requestBody"]["content"]["application/json"].is_object() {
                let url = with_ids(&path).replace("{app}", "missing");
                let response = format_response(&server.request(&method, &url, &[], body).await);
                assert!(!response.contains("EOF"), "{method} {path}: {response}");
            }
        }
    }
}

#[test]
fn operations_have_unique_ids_and_responses() {
    let mut names = BTreeSet::new();
    for (method, path, operation) in documented_operations() {
        let name = operation["operationId"].as_str().unwrap().to_owned();
        assert!(names.insert(name.clone()), "duplicate operation ID {name}");
        assert!(!operation["summary"].as_str().unwrap().is_empty(), "{name}");
        let responses = operation["responses"].as_object().unwrap();
        assert!(responses.contains_key("200") || responses.contains_key("202"), "{name}");
        let is_public = operation["security"].as_array().is_some_and(Vec::is_empty);
        assert_eq!(
            is_public,
            !responses.contains_key("401"),
            "{name}: exactly the authenticated operations document a 401"
        );
        assert_eq!(is_public, matches!(path.as_str(), "/healthz" | "/readyz"), "{name}");
        let parameters = operation["parameters"].as_array().into_iter().flatten();
        let in_path = parameters.filter(|parameter| parameter["in"] == "path").count();
        assert_eq!(in_path, path.matches('{').count(), "{name}: the handler takes every placeholder");
        if path.contains('{') {
            assert!(responses.contains_key("404"), "{name}: operations with path parameters document a 404");
        }
        let takes_body = matches!(method.as_str(), "POST" | "PUT" | "PATCH");
        assert!(takes_body || operation["requestBody"].is_null(), "{name}");
    }
}

#[test]
fn error_codes_are_unique_and_documented() {
    let document = openapi();
    let paths = document["paths"].to_string();
    let mut names = BTreeSet::new();
    for code in error_codes::ALL {
        assert!(names.insert(code.name), "duplicate error code {}", code.name);
        // A documented operation never returns 405.
        let is_documented = paths.contains(&format!("- `{}`: ", code.name));
        assert_eq!(is_documented, *code != error_codes::METHOD_NOT_ALLOWED, "{}", code.name);
    }
}

#[test]
fn schema_references_resolve() {
    let document = openapi();
    let schemas = document["components"]["schemas"].as_object().unwrap();
    let text = document.to_string();
    let references: BTreeSet<&str> =
        text.split("#/components/schemas/").skip(1).filter_map(|rest| rest.split('"').next()).collect();
    assert!(references.len() > 20, "{references:?}");
    for name in &references {
        assert!(schemas.contains_key(*name), "{name}");
    }
    for name in schemas.keys() {
        assert!(references.contains(name.as_str()), "no reference to {name}");
    }
}

#[test]
fn every_operation_has_one_of_the_described_tags() {
    let document = openapi();
    let described = document["tags"].as_array().unwrap().iter().map(|tag| json!([tag["name"]]).to_string());
    let used = documented_operations().into_iter().map(|(_, _, operation)| operation["tags"].to_string());
    assert_eq!(BTreeSet::from_iter(used), BTreeSet::from_iter(described));
}

/// One would replace the other in the document.
#[test]
fn no_two_types_have_the_same_schema_name() {
    let operations = crate::handlers::operations();
    let mut schemas = BTreeMap::new();
    for content in operations.iter().flat_map(|operation| operation.contents()) {
        let Content::Json { components, .. } = content else { continue };
        for (name, schema) in components {
            let schema = json!(schema);
            assert_eq!(*schemas.entry(name).or_insert_with(|| schema.clone()), schema, "rename one `{name}`");
        }
    }
}

/// A generator skips an operation whose body has no schema, and invents a name for a schema that has none.
#[test]
fn every_body_has_a_schema_and_every_json_body_a_name() {
    for (method, path, operation) in documented_operations() {
        for body in operation["responses"].as_object().unwrap().values().chain(operation.get("requestBody")) {
            for (content_type, content) in body["content"].as_object().unwrap() {
                let keyword = if content_type == "application/json" { "$ref" } else { "type" };
                assert!(content["schema"][keyword].is_string(), "{method} {path}: {content}");
            }
        }
    }
}

#[test]
fn schemas_are_usable_by_generators() {
    let document = openapi();
    let schemas = &document["components"]["schemas"];
    for (name, schema) in schemas.as_object().unwrap() {
        for part in schema["allOf"].as_array().into_iter().flatten() {
            let target = part["$ref"].as_str().and_then(|reference| document.pointer(&reference[1..]));
            assert!(target.unwrap_or(part)["oneOf"].is_null(), "{name}: generators skip a union in `allOf`");
            assert_parts_are_usable(name, part);
        }
        assert_parts_are_usable(name, schema);
    }
    let variant = &schemas["ShardFault"]["discriminator"]["mapping"]["waiting"];
    assert_eq!(*variant, "#/components/schemas/ShardFaultWaiting");
    assert_eq!(schemas["ShardFaultWaiting"]["required"], json!(["at", "state", "shard", "panics", "reason"]));
    let weight = &schemas["DestinationPatch"]["properties"]["weight"];
    assert!(weight["description"].as_str().unwrap().ends_with("The default is `1`."), "{weight}");
}

#[test]
fn each_type_of_notification_has_a_named_schema() {
    let document = openapi();
    let body = &document["webhooks"]["notification"]["post"]["requestBody"]["content"]["application/json"];
    assert_eq!(body["schema"]["$ref"], "#/components/schemas/Notification");
    let discriminator = &document["components"]["schemas"]["Notification"]["discriminator"];
    assert_eq!(discriminator["propertyName"], "type");
    assert_eq!(discriminator["mapping"]["forebay.run.failed"], "#/components/schemas/NotificationRunFailed");
}

/// Checks the fields, elements and variants of `schema`, at any depth.
fn assert_parts_are_usable(name: &str, schema: &Value) {
    let fields = schema["properties"].as_object().into_iter().flat_map(|fields| fields.values());
    let elements = ["items", "additionalProperties"].into_iter().filter_map(|keyword| schema.get(keyword));
    let variants = ["oneOf", "anyOf"].into_iter().filter_map(|keyword| schema[keyword].as_array()).flatten();
    for part in fields.chain(elements).chain(variants) {
        assert!(part["properties"].is_null() && part["allOf"].is_null(), "{name}: give this a `title`: {part}");
        assert!(part.get("default").is_none(), "{name}: a generated client would send this default: {part}");
        assert!(part.get("const").is_none(), "{name}: generators mishandle `const` in a union: {part}");
        assert_parts_are_usable(name, part);
    }
}
