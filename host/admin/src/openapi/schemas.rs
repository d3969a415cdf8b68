//! The named schemas of the OpenAPI document, rewritten so that generators of clients can use them.
//!
//! utoipa derives nested and anonymous schemas from our types, which generators handle badly. `openapi::document`
//! therefore collects them with [`Schemas::new`], passes each request and response through [`Schemas::content`], and
//! gets the `components.schemas` of the document from [`Schemas::finish`].
//!
//! Invariants:
//! - A rewritten schema accepts the same values as the derived one.
//! - Every object with fields has a name. That is its `title`, or else is derived from where it occurs.
//! - No `allOf` contains a union, and a tagged union has a `discriminator`.
//! - No field has a `default`. A generated client would send it, and so overwrite a preset's or an earlier value.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::operation::Content;

const REFERENCE_PREFIX: &str = "#/components/schemas/";

/// Component schemas, keyed by name.
pub(super) struct Schemas(BTreeMap<String, Value>);

impl Schemas {
    /// Collects the schemas that `contents` refer to.
    pub(super) fn new<'a>(contents: impl Iterator<Item = &'a Content>) -> Self {
        let mut derived = Self(BTreeMap::new());
        for content in contents {
            if let Content::Json { components, .. } = content {
                derived.0.extend(components.iter().map(|(name, schema)| (name.clone(), json!(schema))));
            }
        }
        let mut schemas = Self(derived.0.clone());
        for (name, schema) in &derived.0 {
            schemas.define(name, derived.flatten_union(schema));
        }
        schemas
    }

    /// Adds or replaces the schema called `name`.
    pub(super) fn define(&mut self, name: &str, mut schema: Value) {
        self.rewrite(name, &mut schema);
        self.0.insert(name.to_owned(), schema);
    }

    /// Returns the `content` object of a body. If its schema has neither a name nor a title, it is named `name`.
    pub(super) fn content(&mut self, name: &str, content: &Content) -> Value {
        match content {
            Content::Json { schema, .. } => {
                let mut schema = schema.clone();
                self.extract(name, &mut schema);
                if let Some(reference) = schema.get("$ref") {
                    schema = json!({"$ref": reference});
                }
                json!({"application/json": {"schema": schema}})
            }
            Content::Text(content_type) => json!({*content_type: {"schema": {"type": "string"}}}),
            Content::Events(events) => {
                let events = self.content(name, events)["application/json"]["schema"].take();
                json!({"text/event-stream": {"schema": {"type": "string"}, "x-events": events}})
            }
            Content::Binary => json!({"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}),
        }
    }

    /// Returns the schemas that `document` refers to, directly or not. Those that were flattened into others are dropped.
    pub(super) fn finish(mut self, document: &Value) -> Value {
        let mut used = Map::new();
        let mut names = Vec::new();
        collect_references(document, &mut names);
        while let Some(name) = names.pop() {
            if let Some(schema) = self.0.remove(&name) {
                collect_references(&schema, &mut names);
                used.insert(name, schema);
            }
        }
        used.into()
    }

    /// Turns a struct that flattens an enum, or an enum that flattens structs, into a union of plain objects.
    fn flatten_union(&self, schema: &Value) -> Value {
        let is_combined = |schema: &Value| schema["allOf"].is_array();
        if !is_combined(schema) && !elements(&schema["oneOf"]).any(is_combined) {
            return schema.clone();
        }
        let alternatives = self.alternatives(schema);
        if alternatives.len() == 1 {
            return schema.clone();
        }
        let mut union = json!({"oneOf": alternatives});
        copy_description(schema, &mut union);
        union
    }

    /// Returns each form that an object can take, without references and combinators at its top level.
    fn alternatives(&self, schema: &Value) -> Vec<Value> {
        if let Some(target) = referenced_name(schema).and_then(|name| self.0.get(name)) {
            return self.alternatives(target);
        }
        if let Some(variants) = schema["oneOf"].as_array() {
            return variants.iter().flat_map(|variant| self.alternatives(variant)).collect();
        }
        let Some(parts) = schema["allOf"].as_array() else { return vec![schema.clone()] };
        let mut objects = vec![json!({"type": "object"})];
        for part in parts {
            let additions = self.alternatives(part);
            let mut merged = Vec::new();
            for object in &objects {
                merged.extend(additions.iter().map(|addition| merge(object, addition)));
            }
            objects = merged;
        }
        if let [object] = objects.as_mut_slice() {
            copy_description(schema, object);
        }
        objects
    }

    /// Rewrites a schema that is part of another, and replaces it with a reference if it needs a name.
    fn extract(&mut self, derived_name: &str, schema: &mut Value) {
        let Some(keywords) = schema.as_object_mut() else { return };
        let title = keywords.remove("title");
        let name = title.as_ref().and_then(Value::as_str).unwrap_or(derived_name);
        self.rewrite(name, schema);
        let has_fields = ["properties", "allOf", "discriminator"].into_iter().any(|key| schema.get(key).is_some());
        if title.is_none() && !has_fields {
            return;
        }
        // If another schema has the name, this one stays where it is. A test then asks for a title.
        let named = self.0.entry(name.to_owned()).or_insert_with(|| schema.clone());
        if *named == *schema {
            *schema = json!({"$ref": format!("{REFERENCE_PREFIX}{name}")});
            copy_description(named, schema);
        }
    }

    /// Rewrites a schema in place. The names of its parts start with `name`.
    fn rewrite(&mut self, name: &str, schema: &mut Value) {
        join_constants(schema);
        describe_default(schema);
        for (field, property) in schema.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten() {
            self.extract(&format!("{name}{}", pascal_case(field)), property);
        }
        for (keyword, suffix) in [("items", "Item"), ("additionalProperties", "Value")] {
            if let Some(element) = schema.get_mut(keyword) {
                self.extract(&format!("{name}{suffix}"), element);
            }
        }
        for part in schema.get_mut("allOf").and_then(Value::as_array_mut).into_iter().flatten() {
            self.rewrite(name, part);
        }
        for keyword in ["oneOf", "anyOf"] {
            self.rewrite_union(name, schema, keyword);
        }
    }

    fn rewrite_union(&mut self, name: &str, schema: &mut Value, keyword: &str) {
        let Some(variants) = schema.get_mut(keyword).and_then(Value::as_array_mut) else { return };
        let tag_field = variants.first().and_then(find_tag_field).unwrap_or_default();
        let mut mapping = Map::new();
        for variant in variants.iter_mut() {
            let tag = tag_of(&variant["properties"][&tag_field]).map(str::to_owned);
            // The types of notifications start with the name of the product.
            let suffix = pascal_case(tag.as_deref().unwrap_or_default().trim_start_matches("forebay."));
            self.extract(&format!("{name}{suffix}"), variant);
            if let Some(tag) = tag {
                mapping.insert(tag, variant["$ref"].clone());
            }
        }
        if mapping.len() == variants.len() {
            schema["discriminator"] = json!({"propertyName": tag_field, "mapping": mapping});
        } else if variants.len() == 2 && variants[1]["type"] == "null" {
            // Generators look for the description of a nullable field on the field itself.
            let description = variants[0].as_object_mut().and_then(|keywords| keywords.remove("description"));
            if let Some(description) = description {
                schema["description"] = description;
            }
        }
    }
}

/// Converts `run.failed` or `start_run` to `RunFailed` or `StartRun`.
pub(super) fn pascal_case(text: &str) -> String {
    let mut name = String::new();
    for word in text.split(|character: char| !character.is_ascii_alphanumeric()) {
        let mut characters = word.chars();
        name.extend(characters.next().map(|first| first.to_ascii_uppercase()));
        name.push_str(characters.as_str());
    }
    name
}

/// Returns the name of the field that identifies a variant of a tagged union.
fn find_tag_field(variant: &Value) -> Option<String> {
    let (field, _) = variant["properties"].as_object()?.iter().find(|(_, property)| tag_of(property).is_some())?;
    Some(field.clone())
}

/// Returns the value of a field that can have only one.
fn tag_of(property: &Value) -> Option<&str> {
    match property["enum"].as_array()?.as_slice() {
        [tag] => tag.as_str(),
        _ => None,
    }
}

/// Returns an object that has the fields of both, and the first description.
fn merge(first: &Value, second: &Value) -> Value {
    let mut properties = Map::new();
    let mut required = Vec::new();
    for part in [first, second] {
        properties.extend(part["properties"].as_object().cloned().unwrap_or_default());
        required.extend(elements(&part["required"]).cloned());
    }
    let mut merged = json!({"type": "object", "properties": properties, "required": required});
    copy_description(second, &mut merged);
    copy_description(first, &mut merged);
    merged
}

fn copy_description(source: &Value, target: &mut Value) {
    if let Some(description) = source.get("description") {
        target["description"] = description.clone();
    }
}

/// Turns a union of strings into an `enum`. A generated client would parse only the first of them.
fn join_constants(schema: &mut Value) {
    let mut values = Vec::new();
    let mut description = schema["description"].as_str().unwrap_or_default().to_owned();
    for variant in elements(&schema["oneOf"]) {
        let Some(value) = variant["const"].as_str() else { return };
        values.push(value.to_owned());
        if let Some(meaning) = variant["description"].as_str() {
            description.push_str(&format!(" `{value}`: {meaning}"));
        }
    }
    if let Some(keywords) = schema.as_object_mut()
        && keywords.remove("oneOf").is_some()
    {
        keywords.insert("type".to_owned(), "string".into());
        keywords.insert("enum".to_owned(), values.into());
        keywords.insert("description".to_owned(), description.trim_start().into());
    }
}

/// Moves a `default` into the description, unless it only stands for "none".
fn describe_default(schema: &mut Value) {
    let Some(default) = schema.as_object_mut().and_then(|keywords| keywords.remove("default")) else { return };
    if [json!(null), json!(""), json!([]), json!({})].contains(&default) {
        return;
    }
    let description = format!("{} The default is `{default}`.", schema["description"].as_str().unwrap_or_default());
    schema["description"] = description.trim_start().into();
}

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn referenced_name(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.strip_prefix(REFERENCE_PREFIX)
}

fn collect_references(value: &Value, names: &mut Vec<String>) {
    names.extend(referenced_name(value).map(str::to_owned));
    for child in elements(value).chain(value.as_object().into_iter().flat_map(Map::values)) {
        collect_references(child, names);
    }
}
