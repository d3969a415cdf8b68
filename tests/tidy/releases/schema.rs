//! Finds the changes between a released JSON Schema or OpenAPI description and the current one that would break users.
//!
//! Every field, type and enum value must remain. An input must not become required or narrower, and an output must not
//! become optional or gain a type. Only the keywords that our generators produce are understood.

use std::collections::{BTreeMap, BTreeSet};

use forebay_testkit::release::{API, CONFIGURATION, MANIFEST};
use serde_json::{Map, Value, json};

use super::{Comparison, assert_found, released};

const LOWER_BOUNDS: [&str; 3] = ["minimum", "minLength", "minItems"];
const UPPER_BOUNDS: [&str; 4] = ["maximum", "maxLength", "maxItems", "maxProperties"];

/// The schema that allows any value.
static ANYTHING: Value = Value::Bool(true);

#[derive(Clone, Copy, PartialEq)]
enum Direction {
    /// Users write it.
    Input,
    /// Users read it.
    Output,
}

/// One of the forms that a schema allows, without references and combinators.
#[derive(Clone, Default)]
struct Shape<'a> {
    kind: Option<&'a str>,
    constant: Option<&'a Value>,
    /// The schemas that all apply.
    parts: Vec<&'a Value>,
}

impl<'a> Shape<'a> {
    /// Returns the forms that both this one and `schema` allow. References are resolved in `root`.
    fn expand(mut self, schema: &'a Value, root: &'a Value) -> Vec<Self> {
        if schema == false {
            return Vec::new();
        }
        self.parts.push(schema);
        let mut shapes = vec![self];
        let mut refine =
            |refinement: &dyn Fn(&Self) -> Vec<Self>| shapes = shapes.iter().flat_map(refinement).collect();
        let target = schema["$ref"].as_str().map(|path| root.pointer(&path[1..]).expect("dangling reference"));
        for part in target.into_iter().chain(list(&schema["allOf"])) {
            refine(&|shape| shape.clone().expand(part, root));
        }
        for choice in ["oneOf", "anyOf"].into_iter().filter_map(|keyword| schema.get(keyword)) {
            refine(&|shape| list(choice).iter().flat_map(|part| shape.clone().expand(part, root)).collect());
        }
        if let Some(kinds) = schema.get("type") {
            refine(&|shape| list(kinds).iter().map(|kind| Self { kind: kind.as_str(), ..shape.clone() }).collect());
        }
        if let Some(values) = schema.get("enum").or(schema.get("const")) {
            refine(&|shape| list(values).iter().map(|value| Self { constant: Some(value), ..shape.clone() }).collect());
        }
        shapes
    }

    fn get(&self, keyword: &str) -> Option<&'a Value> {
        self.parts.iter().find_map(|part| part.get(keyword))
    }

    fn fields(&self) -> BTreeMap<&'a String, &'a Value> {
        self.parts.iter().filter_map(|part| part["properties"].as_object()).flatten().collect()
    }

    fn required(&self) -> BTreeSet<&'a str> {
        self.parts.iter().flat_map(|part| list(&part["required"])).filter_map(Value::as_str).collect()
    }

    /// Returns whether this form allows the type and the value of `other`.
    fn covers(&self, other: &Self) -> bool {
        (self.kind.is_none() || self.kind == other.kind) && (self.constant.is_none() || self.constant == other.constant)
    }

    fn describe(&self) -> String {
        self.constant.map_or_else(|| self.kind.unwrap_or("any value").to_owned(), Value::to_string)
    }
}

/// Returns the elements of an array. Null has none, and any other value is its only element.
fn list(value: &Value) -> &[Value] {
    match value {
        Value::Array(values) => values,
        Value::Null => &[],
        value => std::slice::from_ref(value),
    }
}

/// Two documents in which references are resolved. No schema of ours is recursive.
struct Documents<'a> {
    old: &'a Value,
    new: &'a Value,
    direction: Direction,
}

impl<'a> Documents<'a> {
    fn compare(&self, path: &str, old: &'a Value, new: &'a Value) -> Vec<String> {
        if old == true && new == true {
            return Vec::new();
        }
        let (old, new) = (Shape::default().expand(old, self.old), Shape::default().expand(new, self.new));
        let mut findings = Vec::new();
        for old in &old {
            // Of several objects, the one with the fewest differences is taken to be the successor.
            let successors = new.iter().filter(|new| new.covers(old)).map(|new| self.compare_shapes(path, old, new));
            match successors.min_by_key(Vec::len) {
                Some(differences) => findings.extend(differences),
                None if self.direction == Direction::Output && old.kind == Some("null") => {}
                None => findings.push(format!("{path}: {} was removed", old.describe())),
            }
        }
        if self.direction == Direction::Output {
            let added = new.iter().filter(|new| !old.iter().any(|old| old.kind.is_none() || old.kind == new.kind));
            findings.extend(added.map(|new| format!("{path}: may now be {}", new.describe())));
        }
        findings
    }

    fn compare_shapes(&self, path: &str, old: &Shape<'a>, new: &Shape<'a>) -> Vec<String> {
        let mut findings = Vec::new();
        // The keywords of objects and arrays do not apply to the other types that a schema lists.
        if old.kind == Some("null") {
            return findings;
        }
        let new_fields = new.fields();
        for (name, old) in old.fields() {
            match new_fields.get(name) {
                Some(new) => findings.extend(self.compare(&format!("{path} > {name}"), old, new)),
                None => findings.push(format!("{path} > {name} was removed")),
            }
        }
        for (keyword, label) in [("items", "each item"), ("additionalProperties", "other keys")] {
            let [old, new] = [old, new].map(|shape| shape.get(keyword).unwrap_or(&ANYTHING));
            if self.direction == Direction::Input || old.is_object() {
                findings.extend(self.compare(&format!("{path} > {label}"), old, new));
            }
        }
        if self.direction == Direction::Output {
            let optional = &old.required() - &new.required();
            findings.extend(optional.iter().map(|name| format!("{path} > {name} may now be absent")));
            return findings;
        }
        let required = &new.required() - &old.required();
        findings.extend(required.iter().map(|name| format!("{path} > {name} is now required")));
        let bounds = LOWER_BOUNDS.map(|bound| (bound, -1.0)).into_iter().chain(UPPER_BOUNDS.map(|bound| (bound, 1.0)));
        for (keyword, sign) in bounds {
            let slack = |shape: &Shape| shape.get(keyword).and_then(Value::as_f64).map_or(f64::MAX, |at| at * sign);
            if slack(new) < slack(old) {
                findings.push(format!("{path}: `{keyword}` is stricter"));
            }
        }
        if new.get("pattern").is_some_and(|pattern| old.get("pattern") != Some(pattern)) {
            findings.push(format!("{path}: `pattern` has changed"));
        }
        findings
    }
}

fn parse(document: &str) -> Value {
    serde_json::from_str(document).expect("invalid JSON")
}

/// Compares the JSON Schemas of a file that users write.
pub(super) fn compare_inputs(old: &str, new: &str) -> Vec<String> {
    let (old, new) = (&parse(old), &parse(new));
    Documents { old, new, direction: Direction::Input }.compare("file", old, new)
}

/// Compares OpenAPI descriptions.
pub(super) fn compare_apis(old: &str, new: &str) -> Vec<String> {
    let (old, new) = (&parse(old), &parse(new));
    let compare = |label, direction, view: fn(&Value) -> Value| {
        Documents { old, new, direction }.compare(label, &operations(old, view), &operations(new, view))
    };
    [compare("request", Direction::Input, request), compare("response", Direction::Output, responses)].concat()
}

/// Returns the schema of an object with a field for each operation.
fn operations(api: &Value, view: fn(&Value) -> Value) -> Value {
    let mut fields = Map::new();
    for (path, methods) in entries(&api["paths"]) {
        for (method, operation) in entries(methods) {
            fields.insert(format!("{} {path}", method.to_uppercase()), view(operation));
        }
    }
    json!({"properties": fields})
}

/// Returns the schema of an object with everything that the caller of an operation chooses.
fn request(operation: &Value) -> Value {
    let mut fields = Map::from_iter([
        ("operationId".to_owned(), json!({"const": operation["operationId"]})),
        ("body".to_owned(), content(&operation["requestBody"])),
    ]);
    if !list(&operation["security"]).is_empty() {
        fields.insert("role".to_owned(), json!({"enum": operation["security"]}));
    }
    let mut required = Vec::from_iter((operation["requestBody"]["required"] == true).then(|| "body".to_owned()));
    required.extend(fields.contains_key("role").then(|| "role".to_owned()));
    for parameter in list(&operation["parameters"]) {
        let name = ["in", "name"].map(|key| parameter[key].as_str().unwrap_or_default()).join(" ");
        required.extend((parameter["required"] == true).then(|| name.clone()));
        fields.insert(name, parameter["schema"].clone());
    }
    json!({"properties": fields, "required": required})
}

/// Returns the schema of an object with a field for each status of an operation.
fn responses(operation: &Value) -> Value {
    let fields = entries(&operation["responses"]).map(|(status, response)| (status.clone(), content(response)));
    json!({"properties": Map::from_iter(fields)})
}

/// Returns the schema of an object with a field for each media type of a body.
fn content(body: &Value) -> Value {
    let fields = entries(&body["content"]).map(|(media_type, media)| (media_type.clone(), media["schema"].clone()));
    json!({"properties": Map::from_iter(fields)})
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// Applies each change to a released file on its own. It sets the key at a JSON pointer, or removes it if the value is
/// null.
fn assert_planted(path: &str, compare: Comparison, changes: &[(&str, Value, &str)]) {
    let (_, old) = released(path).remove(0);
    for (pointer, value, expected) in changes {
        let mut new = parse(&old);
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        let parent = new.pointer_mut(parent).and_then(Value::as_object_mut).expect(pointer);
        match value {
            Value::Null => drop(parent.remove(key).expect(pointer)),
            value => drop(parent.insert(key.to_owned(), value.clone())),
        }
        assert_found(&compare(&old, &new.to_string()), expected);
    }
}

#[test]
fn planted_key_changes_are_found() {
    let changes = [
        ("/properties/log/properties/level", json!(null), "log > level was removed"),
        ("/properties/store/properties/shards/maximum", json!(8), "shards: `maximum` is stricter"),
        ("/properties/store/properties/shards/minimum", json!(2), "shards: `minimum` is stricter"),
        ("/properties/destinations/additionalProperties/properties/url", json!(null), "other keys > url was removed"),
        ("/properties/store/properties/shards/maximum", json!(1_000), ""),
    ];
    assert_planted(CONFIGURATION, compare_inputs, &changes);
    let changes = [
        ("/properties/routes/items/required", json!(["path", "verify", "secret"]), "secret is now required"),
        ("/properties/limits/properties/fuel/type", json!("string"), "fuel: integer was removed"),
        ("/properties/limits/properties/later", json!({"type": "integer"}), ""),
    ];
    assert_planted(MANIFEST, compare_inputs, &changes);
}

mod slow {
    use super::*;

    #[test]
    fn planted_api_changes_are_found() {
        let filter = json!([{"in": "query", "name": "why", "required": true, "schema": {"type": "string"}}]);
        let changes = [
            ("/paths/~1api~1v1~1runs/post", json!(null), "POST /api/v1/runs was removed"),
            ("/paths/~1api~1v1~1runs/post/parameters", json!([]), "query wait_ms was removed"),
            (
                "/paths/~1api~1v1~1runs/post/security",
                json!([{"token": ["admin"]}]),
                r#"{"token":["send"]} was removed"#,
            ),
            ("/paths/~1api~1v1~1whoami/get/parameters", filter, "query why is now required"),
            ("/components/schemas/StartRun/properties/source_key", json!(null), "source_key was removed"),
            ("/components/schemas/StartRun/required", json!(["pack", "flow", "input"]), "input is now required"),
            ("/components/schemas/Role/enum", json!(["admin"]), r#""read" was removed"#),
            ("/components/schemas/Token/properties/created_by", json!(null), "created_by was removed"),
            ("/components/schemas/Token/properties/created_by/type", json!(["string", "null"]), "may now be null"),
            ("/components/schemas/Token/required", json!([]), "name may now be absent"),
            ("/components/schemas/Token/properties/later", json!({"type": "string"}), ""),
            ("/components/schemas/StartRun/properties/later", json!({"type": "string"}), ""),
        ];
        assert_planted(API, compare_apis, &changes);
    }
}
