//! Validates a document against the subset of JSON Schema that the settings structs use.
//!
//! Besides types, enums and keys, it enforces integer ranges, the sizes of arrays and tables, non-empty strings and
//! [`SOCKET_ADDRESS`]. Any other keyword only informs editors.

use std::net::SocketAddr;

use serde_json::{Map, Value};

use crate::report::{Report, join};
use crate::schema::{SOCKET_ADDRESS, choices, properties, strings, variants};

/// Minimum Jaro-Winkler similarity (0 to 1) for a "did you mean" suggestion.
const SIMILARITY_MIN: f64 = 0.8;
/// Longer names get no suggestion. The similarity takes time for each pair of characters.
const SIMILAR_BYTES_MAX: usize = 64;
/// The description of a boolean, which sorts after all others.
const BOOLEAN: &str = "true or false";

/// Reports every violation of `schema` in the `value` at `path`, and returns whether the value is still usable.
///
/// A table stays usable: its invalid entries are removed, so that further checks can run with their defaults. An
/// array does not, because the tables in it have no defaults, and further checks would report what has been removed.
pub fn validate(schema: &Value, path: &str, value: &mut Value, report: &mut Report) -> bool {
    let Some(variant) = select_variant(schema, path, value, report) else { return false };
    match value {
        Value::Object(table) => {
            validate_table(variant, path, table, report);
            true
        }
        Value::Array(items) => {
            let problems_before = report.problem_count();
            for (index, item) in items.iter_mut().enumerate() {
                validate(&variant["items"], &format!("{path}[{index}]"), item, report);
            }
            report.problem_count() == problems_before
        }
        _ => true,
    }
}

fn validate_table(schema: &Value, path: &str, table: &mut Map<String, Value>, report: &mut Report) {
    for key in strings(&schema["required"]).filter(|key| !table.contains_key(*key)) {
        let example = toml::Value::try_from(&schema["properties"][key]["examples"][0]);
        let hint = example.map(|example| format!(": add e.g. `{key} = {example}`")).unwrap_or_default();
        report.reject(&join(path, key), format_args!("is missing{hint}"));
    }
    table.retain(|key, value| {
        let entry = schema["properties"].get(key).unwrap_or(&schema["additionalProperties"]);
        if entry.is_object() {
            return validate(entry, &join(path, key), value, report);
        }
        // Only the first problems are shown, and a document can have thousands of keys, so skip the search for a hint.
        if report.is_full() {
            report.reject(&join(path, key), "is not a known key");
            return false;
        }
        let known: Vec<&str> = properties(schema).map(|(key, _)| key).collect();
        let hint = match closest(key, &known) {
            Some(known) => format!("did you mean `{}`?", join(path, known)),
            None => format!("expected one of {}", known.join(", ")),
        };
        report.reject(&join(path, key), format_args!("is not a known key; {hint}"));
        false
    });
}

/// Returns the variant of `schema` that accepts `value`. If there is none, reports what is expected at `path`.
fn select_variant<'s>(schema: &'s Value, path: &str, value: &Value, report: &mut Report) -> Option<&'s Value> {
    let mut matching = variants(schema);
    matching.retain(|variant| accepts(variant, value));
    if matching.len() > 1 {
        // An externally tagged enum: the table's only key selects the variant.
        let tags: Vec<&str> = matching.iter().flat_map(|variant| strings(&variant["required"])).collect();
        matching.retain(|variant| strings(&variant["required"]).all(|tag| value.get(tag).is_some()));
        if matching.len() != 1 {
            report.reject(path, format_args!("must have exactly one of the keys {}", tags.join(", ")));
            return None;
        }
    }
    if matching.is_empty() {
        report.reject(path, describe_mismatch(schema, path, value));
    }
    matching.pop()
}

/// Says which values `schema` accepts, and suggests what `value` may have been meant to be.
fn describe_mismatch(schema: &Value, path: &str, value: &Value) -> String {
    let choices = choices(schema);
    let mut expected: Vec<_> = variants(schema).into_iter().map(|variant| describe(variant, &choices)).collect();
    expected.sort();
    expected.dedup();
    let hint = match value {
        Value::String(text) => closest(text, &choices).map(|choice| format!("; did you mean `{choice}`?")),
        // A table's header cannot name an element of an array.
        Value::Object(_) if lists_tables(schema) && !path.contains('[') => {
            Some(format!("; begin each with `[[{path}]]`"))
        }
        _ => None,
    };
    let hint = hint.unwrap_or_default();
    // The two values of a boolean join the list of alternatives.
    let booleans = if expected.pop_if(|last| last == BOOLEAN).is_some() { &["true", "false"][..] } else { &[] };
    let forms = Vec::from_iter(booleans.iter().copied().chain(expected.iter().map(String::as_str)));
    match forms.split_last() {
        Some((last, others)) if !others.is_empty() => format!("must be {} or {last}{hint}", others.join(", ")),
        _ => format!("must be {}{hint}", forms.concat()),
    }
}

/// Checks the type and bounds of `value`, but not its children.
fn accepts(schema: &Value, value: &Value) -> bool {
    let within = |min: &str, max: &str, number: u64| {
        (schema[min].as_u64().unwrap_or(0)..=schema[max].as_u64().unwrap_or(u64::MAX)).contains(&number)
    };
    match (schema["type"].as_str().unwrap_or_default(), value) {
        ("boolean", Value::Bool(_)) => true,
        ("integer", _) => value.as_u64().is_some_and(|number| within("minimum", "maximum", number)),
        ("string", Value::String(text)) if schema["format"] == SOCKET_ADDRESS => text.parse::<SocketAddr>().is_ok(),
        ("string", Value::String(text)) => match choices(schema).as_slice() {
            [] => schema["minLength"] != 1 || !text.is_empty(),
            choices => choices.contains(&text.as_str()),
        },
        ("array", Value::Array(items)) => within("minItems", "maxItems", items.len() as u64),
        ("object", Value::Object(table)) => within("minProperties", "maxProperties", table.len() as u64),
        _ => false,
    }
}

fn lists_tables(schema: &Value) -> bool {
    variants(schema).into_iter().flat_map(|list| variants(&list["items"])).any(|item| item["type"] == "object")
}

fn describe(schema: &Value, choices: &[&str]) -> String {
    let count = |min: &str, max: &str| {
        schema.get(max).map(|max| match schema[min].as_u64() {
            Some(min @ 1..) => format!("{min} to {max} "),
            _ => format!("at most {max} "),
        })
    };
    match schema["type"].as_str().unwrap_or_default() {
        "boolean" => BOOLEAN.to_owned(),
        "integer" => format!("an integer from {} to {}", schema["minimum"], schema["maximum"]),
        "array" => match count("minItems", "maxItems") {
            count if schema["items"]["type"] == "string" => format!("an array of {}strings", count.unwrap_or_default()),
            Some(count) => format!("an array of {count}entries"),
            None => "an array".to_owned(),
        },
        "object" => match count("minProperties", "maxProperties") {
            Some(count) => format!("a table of {count}entries"),
            None => "a table".to_owned(),
        },
        _ if !choices.is_empty() => format!("one of {}", choices.join(", ")),
        _ if schema["format"] == SOCKET_ADDRESS => {
            "an IP address and port, such as 127.0.0.1:8080 or [::1]:8080".into()
        }
        _ if schema["minLength"] == 1 => "a non-empty string".to_owned(),
        _ => "a string".to_owned(),
    }
}

/// Returns the candidate that `name` is most likely a misspelling of, ignoring case.
pub fn closest<'c>(name: &str, candidates: &[&'c str]) -> Option<&'c str> {
    if name.len() > SIMILAR_BYTES_MAX {
        return None;
    }
    let name = name.to_lowercase();
    let scored =
        candidates.iter().map(|candidate| (strsim::jaro_winkler(&name, &candidate.to_lowercase()), *candidate));
    let (similarity, best) = scored.max_by(|left, right| left.0.total_cmp(&right.0))?;
    (similarity >= SIMILARITY_MIN).then_some(best)
}
