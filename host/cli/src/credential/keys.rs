//! Parses and documents the `KEY=VALUE` arguments of `forebay credential set`, `app set` and `connection set`.
//!
//! Each type of credential, such as `bearer` or `oauth2`, has its own keys. Their names, JSON types and descriptions
//! are read from the API's OpenAPI schema, so that the CLI and the API cannot diverge.

use std::collections::BTreeMap;
use std::fmt::Write;

use forebay_api::CredentialSpec;
use forebay_core::model::redact::quotable;
use forebay_toml_schema::closest;
use serde_json::{Map, Value, json};
use utoipa::{PartialSchema, ToSchema};

use crate::exit::CliError;

/// Keys whose values must stay out of the shell's history and the list of processes.
const SECRETS: [&str; 13] = [
    "access_token",
    "certificate",
    "client_secret",
    "key",
    "password",
    "private_key",
    "refresh_token",
    "secret_access_key",
    "secret_params",
    "secrets",
    "session_token",
    "token",
    "webhook_secrets",
];
/// Keys for which the empty string is a value, and does not restore the default.
const MAY_BE_EMPTY: [&str; 3] = ["expiry_pointer", "password", "prefix"];
/// Layout of the list of keys in the help.
const NAME_COLUMNS: usize = 27;
const HELP_COLUMNS: usize = 100;

/// The schema of each key, by type and name.
pub(crate) struct Types(BTreeMap<String, Map<String, Value>>);

impl Types {
    pub(crate) fn load() -> Self {
        let mut named = Vec::new();
        CredentialSpec::schemas(&mut named);
        let named: Map<String, Value> = named.into_iter().map(|(name, schema)| (name, json!(schema))).collect();
        let schema = json!(CredentialSpec::schema());
        let mut types = BTreeMap::new();
        for variant in items(&schema["oneOf"]) {
            let mut keys = properties(variant, &named);
            // The tag of each variant is an enum with one value, which is the name of the type.
            if let Some(tag) = keys.remove("type")
                && let Some(kind) = tag["enum"][0].as_str()
            {
                types.insert(kind.to_owned(), keys);
            }
        }
        Self(types)
    }

    /// Forgets all types but `kinds`.
    pub(crate) fn only(mut self, kinds: &[&str]) -> Self {
        self.0.retain(|kind, _| kinds.contains(&kind.as_str()));
        self
    }

    /// Returns the keys of the type `kind`.
    pub(crate) fn keys(&self, kind: &str) -> Result<Keys<'_>, CliError> {
        let (kind, schemas) = self.0.get_key_value(&kind.replace('-', "_")).ok_or_else(|| {
            let types = Vec::from_iter(self.0.keys().map(String::as_str)).join(", ");
            CliError::Usage(format!("expected KEY=VALUE or one of the types {types}; secrets go on standard input"))
        })?;
        Ok(Keys { kind, schemas })
    }

    /// Lists the keys of each type. Of the many that `oauth2` has, it lists only `oauth2_keys`.
    pub(crate) fn help(&self, oauth2_keys: &[&str]) -> String {
        let mut text = String::new();
        for (kind, keys) in &self.0 {
            let _ = write!(text, "\n\nKeys of {kind}:");
            for (name, schema) in keys {
                if kind == "oauth2" && !oauth2_keys.contains(&name.as_str()) {
                    continue;
                }
                write_key_help(&mut text, kind, name, schema);
            }
            if kind == "oauth2" {
                text.push_str(
                    "\n  For a provider that departs from the standard, docs/reference/credentials.md has more keys.",
                );
            }
        }
        text
    }
}

/// Appends a key's name and its description, which is wrapped in a column of its own.
fn write_key_help(text: &mut String, kind: &str, name: &str, schema: &Value) {
    let entry = if has_type(schema, "object") { ".NAME" } else { "" };
    let file = if is_secret(kind, name) { "=@FILE" } else { "" };
    let description = items(&schema["allOf"]).chain([schema]).filter_map(|part| part["description"].as_str());
    let mut description = description.last().unwrap_or_default().to_owned();
    if let Some(choices) = choices(schema) {
        let _ = write!(description, " One of {}.", choices.join(", "));
    }
    let mut line = format!("  {:width$}", format!("{name}{entry}{file}"), width = NAME_COLUMNS - 3);
    for word in description.split_whitespace() {
        if line.len() + 1 + word.len() > HELP_COLUMNS {
            let _ = write!(text, "\n{line}");
            line = " ".repeat(NAME_COLUMNS - 1);
        }
        let _ = write!(line, " {word}");
    }
    let _ = write!(text, "\n{line}");
}

/// The keys of one type.
pub(crate) struct Keys<'a> {
    pub(crate) kind: &'a str,
    schemas: &'a Map<String, Value>,
}

impl Keys<'_> {
    /// Converts `KEY=VALUE` arguments to a JSON merge patch. `KEY.NAME=VALUE` sets one entry of a map.
    ///
    /// A secret must be given as `KEY=@FILE`, and JSON may be. `read` is then called with the key and the file's name.
    pub(crate) fn parse(
        &self,
        pairs: &[(&str, &str)],
        mut read: impl FnMut(&str, &str) -> Result<String, CliError>,
    ) -> Result<Map<String, Value>, CliError> {
        let mut document = Map::new();
        for &(path, text) in pairs {
            let (name, entry) = path.split_once('.').map_or((path, None), |(name, entry)| (name, Some(entry)));
            let schema = self.schemas.get(name).ok_or_else(|| self.unknown(name, text))?;
            // A mistyped argument may contain a secret, so errors quote only a form of it that is safe to show.
            let path = quotable(path);
            let text = match text.strip_prefix('@') {
                Some(file) if is_secret(self.kind, name) || is_json(schema) && entry.is_none() => read(&path, file)?,
                _ if text.is_empty() || !is_secret(self.kind, name) => text.to_owned(),
                _ => {
                    let hint = format!("use {path}=@FILE, or {path}=@- for standard input");
                    return Err(CliError::Usage(format!(
                        "`{path}` is a secret, which must not be an argument: {hint}"
                    )));
                }
            };
            let is_new = match entry {
                None => document.insert(name.to_owned(), convert(name, schema, text)?).is_none(),
                Some(entry) if has_type(schema, "object") => {
                    let map = document.entry(name).or_insert_with(|| json!({})).as_object_mut();
                    map.is_some_and(|map| map.insert(entry.to_owned(), text.into()).is_none())
                }
                Some(_) => return Err(CliError::Usage(format!("`{name}` has no entries: write {name}=VALUE"))),
            };
            if !is_new {
                return Err(CliError::Usage(format!("`{path}` is given twice; separate a list's items with commas")));
            }
        }
        Ok(document)
    }

    fn unknown(&self, name: &str, value: &str) -> CliError {
        let hint = match closest(name, &Vec::from_iter(self.schemas.keys().map(String::as_str))) {
            Some(similar) => format!("did you mean `{similar}`?"),
            None => "see --help".to_owned(),
        };
        // The argument may be a secret in base64, whose padding has been taken for the separator.
        if value.bytes().all(|byte| byte == b'=') {
            let kind = self.kind;
            return CliError::Usage(format!(
                "the type {kind} has no such key, and secrets go on standard input: {hint}"
            ));
        }
        CliError::Usage(format!("the type {} has no key `{}`: {hint}", self.kind, quotable(name)))
    }
}

/// Returns `true` if the key's value is a secret. `fields` is one only in a connection, where it has what the customer
/// has entered. In a form, it just describes the inputs.
fn is_secret(kind: &str, name: &str) -> bool {
    SECRETS.contains(&name) || (kind, name) == ("connection", "fields")
}

fn is_json(schema: &Value) -> bool {
    has_type(schema, "object") || has_type(&schema["items"], "object")
}

/// Converts `text` to the JSON type of the key `name`. Any other validation is left to the host.
fn convert(name: &str, schema: &Value, text: String) -> Result<Value, CliError> {
    let expected = |what: &str| CliError::Usage(format!("`{name}` must be {what}"));
    if text.is_empty() && !MAY_BE_EMPTY.contains(&name) {
        // In a merge patch, null removes the key, which restores its default.
        Ok(Value::Null)
    } else if has_type(&schema["items"], "object") {
        serde_json::from_str(&text)
            .map(Value::Array)
            .map_err(|_| expected(r#"a JSON array, such as [{"name":"token"}]"#))
    } else if has_type(schema, "array") {
        // A list of secrets comes from a file, with one on each line.
        let separator = if SECRETS.contains(&name) { '\n' } else { ',' };
        Ok(text.split(separator).map(str::trim).filter(|item| !item.is_empty()).collect())
    } else if has_type(schema, "object") {
        let map = serde_json::from_str(&text).map(Value::Object);
        map.map_err(|_| expected(&format!("a JSON object, or be given as {name}.NAME=VALUE")))
    } else if has_type(schema, "boolean") {
        text.parse::<bool>().map(Value::from).map_err(|_| expected("true or false"))
    } else if has_type(schema, "integer") {
        text.parse::<u64>().map(Value::from).map_err(|_| expected("a whole number"))
    } else if let Some(choices) = choices(schema).filter(|choices| !choices.contains(&text.as_str())) {
        Err(expected(&format!("one of {}", choices.join(", "))))
    } else {
        Ok(text.into())
    }
}

/// Returns the properties of an object's schema, including those of the schemas that it refers to or combines.
fn properties(schema: &Value, named: &Map<String, Value>) -> Map<String, Value> {
    let referenced = schema["$ref"].as_str().and_then(|path| named.get(path.rsplit('/').next()?));
    let mut all = schema["properties"].as_object().cloned().unwrap_or_default();
    all.extend(items(&schema["allOf"]).chain(referenced).flat_map(|part| properties(part, named)));
    all
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn has_type(schema: &Value, name: &str) -> bool {
    schema["type"] == name || items(&schema["type"]).any(|one| one == name)
}

fn choices(schema: &Value) -> Option<Vec<&str>> {
    let variants = items(&schema["oneOf"]).chain(items(&schema["allOf"])).chain([schema]);
    let choices = Vec::from_iter(variants.flat_map(|variant| items(&variant["enum"])).filter_map(Value::as_str));
    Some(choices).filter(|choices| !choices.is_empty())
}
