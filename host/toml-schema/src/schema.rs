//! Generates and inspects the JSON Schema of a settings struct.

use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema};
use serde_json::Value;

/// The `format` of a string that holds an IP address and a port.
pub const SOCKET_ADDRESS: &str = "socket-address";

/// Generates a schema without references. It uses draft 7, which TOML editors support.
pub fn generate<T: JsonSchema>() -> Value {
    let mut settings = SchemaSettings::draft07().with_transform(RecursiveTransform(simplify));
    settings.inline_subschemas = true;
    settings.into_generator().into_root_schema_for::<T>().to_value()
}

/// Removes `null`, which TOML lacks, and the line breaks of doc comments.
fn simplify(schema: &mut Schema) {
    let Some(schema) = schema.as_object_mut() else { return };
    schema.retain(|_, value| !value.is_null());
    for (keyword, value) in schema {
        match (keyword.as_str(), &mut *value) {
            // `Option<T>` has the types `[T, "null"]`.
            ("type", Value::Array(types)) => *value = types.remove(0),
            ("enum" | "anyOf", Value::Array(items)) => items.retain(|item| !item.is_null() && item["type"] != "null"),
            ("description", Value::String(text)) => *text = text.replace('\n', " "),
            _ => {}
        }
    }
}

/// Returns the name and schema of each key of a table.
pub fn properties(schema: &Value) -> impl Iterator<Item = (&str, &Value)> {
    schema["properties"].as_object().into_iter().flatten().map(|(key, schema)| (key.as_str(), schema))
}

/// Returns the strings that an enum accepts.
pub fn choices(schema: &Value) -> Vec<&str> {
    variants(schema)
        .into_iter()
        .flat_map(|variant| strings(&variant["enum"]).chain(variant["const"].as_str()))
        .collect()
}

/// Converts an environment variable or argument to the schema's type. Arrays are comma-separated.
///
/// Malformed text stays a string, for validation to reject.
pub fn coerce(schema: &Value, text: &str) -> Value {
    let trimmed = text.trim();
    match schema["type"].as_str() {
        None if choices(schema).is_empty() && schema["anyOf"].is_array() => {
            let mut values = variants(schema).into_iter().map(|variant| coerce(variant, text));
            values.find(|value| !value.is_string()).unwrap_or_else(|| text.into())
        }
        Some("integer") => trimmed.parse::<i64>().map_or_else(|_| text.into(), Value::from),
        Some("boolean") => trimmed.parse::<bool>().map_or_else(|_| text.into(), Value::from),
        Some("array") => text.split(',').map(str::trim).filter(|item| !item.is_empty()).collect(),
        _ if schema["format"] == SOCKET_ADDRESS || !choices(schema).is_empty() => trimmed.into(),
        _ => text.into(),
    }
}

/// Flattens nested `oneOf` and `anyOf`. Any other schema is its own only variant.
pub(crate) fn variants(schema: &Value) -> Vec<&Value> {
    match schema["oneOf"].as_array().or(schema["anyOf"].as_array()) {
        Some(nested) => nested.iter().flat_map(variants).collect(),
        None => vec![schema],
    }
}

pub(crate) fn strings(array: &Value) -> impl Iterator<Item = &str> {
    array.as_array().into_iter().flatten().filter_map(Value::as_str)
}
