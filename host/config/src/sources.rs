//! Merges the file, the environment and flags into one document.
//!
//! The document is JSON with the structure of `forebay.toml`. The name of a key's environment variable derives from its
//! path, as `FOREBAY_INTAKE_LISTEN` does from `intake.listen`. Each value is validated against the schema as it is
//! merged, and the `Report` remembers its source for error messages.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use forebay_core::encoding;
use forebay_publisher::destinations::expand_preset;
use forebay_toml_schema::schema::{coerce, properties};
use forebay_toml_schema::{Report, closest, validate};
use serde_json::{Value, json};

/// Prefix of all Forebay environment variables.
const ENV_PREFIX: &str = "FOREBAY_";

/// Names and descriptions of the environment variables that do not map to a key.
pub(super) const OTHER_ENV_VARS: [(&str, &str); 7] = [
    (
        "FOREBAY_FORWARD_SECRET",
        "For `forebay forward`: the secret or public key that verifies the provider's requests.",
    ),
    ("FOREBAY_FORWARD_SIGNING_SECRET", "For `forebay forward`: the secret that signs forwarded requests."),
    ("FOREBAY_CONFIG", "Path of the configuration file, if `--config` is not given."),
    ("FOREBAY_ADMIN_URL", "Admin API URL used by CLI commands, if `--admin` is not given."),
    ("FOREBAY_CA_FILE", "CA certificates that CLI commands trust, if `--ca-file` is not given."),
    ("FOREBAY_GUEST_TARGET_DIR", "Target directory for `forebay pack build`, if `--target-directory` is not given."),
    ("FOREBAY_TEST_DESTINATION", "Database for `forebay pack test` and Rust unit tests, as `NAME=URL`."),
];

/// What to do about `envelope.message_kib`.
const MESSAGE_KIB_HINT: &str = "multiply it by `envelope.messages_per_second`, and set `envelope.kib_per_second`";

/// Sources of the configuration. Flags override the environment, which overrides the file.
#[derive(Debug, Default)]
pub struct Sources<'a> {
    /// Path of the TOML file.
    pub file: Option<&'a Path>,
    /// Settings that a command has built, with the keys of the file. Used if there is no file.
    pub document: Option<Value>,
    /// Environment variables. Those without the `FOREBAY_` prefix are ignored.
    pub environment: Vec<(OsString, OsString)>,
    /// Command-line overrides.
    pub flags: Vec<FlagOverride>,
}

/// A command-line flag that overrides a configuration key.
#[derive(Debug)]
pub struct FlagOverride {
    /// Flag name for error messages, such as `--intake`.
    pub flag: &'static str,
    /// Key path, such as `intake.listen`.
    pub key: &'static str,
    /// Unparsed value.
    pub value: String,
}

impl Sources<'_> {
    /// Returns the process's environment variables as the only source.
    pub fn from_environment() -> Self {
        Self { environment: std::env::vars_os().collect(), ..Self::default() }
    }

    /// Returns the settings that satisfy `schema`, with warnings about variables, and reports the other settings.
    /// Returns `None` if the file is unusable.
    pub(super) fn merge(&self, schema: &Value, report: &mut Report) -> Option<(Value, Vec<String>)> {
        let mut document = match self.file {
            Some(path) => read_file(path, report)?,
            None => self.document.clone().unwrap_or_else(|| json!({})),
        };
        for (name, destination) in document.get_mut("destinations").and_then(Value::as_object_mut).into_iter().flatten()
        {
            // A preset stands for the default keys of a known API. Expanding it first has those keys validated too.
            expand_preset(name, destination, report);
        }
        reject_misplaced_keys(&mut document, report);
        validate(schema, "", &mut document, report);
        let keys = overridable_keys(schema, &document);
        for (name, value) in &self.environment {
            let name = name.to_string_lossy();
            if name.starts_with(ENV_PREFIX)
                && !value.is_empty()
                && let Some(key) = keys.iter().find(|key| env_var(&key.path) == name)
            {
                key.set(value, format!("environment variable {name}"), &mut document, report);
            }
        }
        for FlagOverride { flag, key: path, value } in &self.flags {
            let key = keys.iter().find(|key| key.path == *path).expect("flag should map to a known key");
            key.set(value.as_ref(), flag.to_string(), &mut document, report);
        }
        Some((document, self.warnings(&keys)))
    }

    /// Returns warnings about `FOREBAY_*` variables that mean nothing to the host. They never include a value.
    fn warnings(&self, keys: &[Key<'_>]) -> Vec<String> {
        let others = OTHER_ENV_VARS.map(|(other, _)| other.to_owned());
        let known: Vec<String> = keys.iter().map(|key| env_var(&key.path)).chain(others).collect();
        let names = self.environment.iter().filter(|(_, value)| !value.is_empty());
        let names = names.map(|(name, _)| name.to_string_lossy().into_owned());
        let unknown: Vec<_> = names.filter(|name| name.starts_with(ENV_PREFIX) && !known.contains(name)).collect();
        // Kubernetes injects variables such as `FOREBAY_SERVICE_HOST` and `FOREBAY_PORT` for a Service named `forebay`.
        // They are not misspellings, so they get one common warning.
        let services: Vec<_> = unknown.iter().filter_map(|name| name.strip_suffix("_SERVICE_HOST")).collect();
        let mut warnings = Vec::new();
        let mut links = Vec::new();
        for name in &unknown {
            if services.iter().any(|service| is_service_link(name, service)) {
                links.push(name.as_str());
            } else {
                warnings.push(format!("ignoring unknown environment variable {name}{}", env_var_hint(name, &known)));
            }
        }
        if !links.is_empty() {
            warnings.push(format!(
                "ignoring Kubernetes service variables ({}); set `enableServiceLinks: false` on the pod to remove them",
                links.join(", ")
            ));
        }
        warnings
    }
}

/// Removes and reports the unknown keys for which the closest known name would be the wrong advice.
fn reject_misplaced_keys(document: &mut Value, report: &mut Report) {
    if remove_key(document.get_mut("envelope"), "message_kib") {
        report.reject("envelope.message_kib", format_args!("is not a known key; {MESSAGE_KIB_HINT}"));
    }
    for (name, destination) in document.get_mut("destinations").and_then(Value::as_object_mut).into_iter().flatten() {
        if remove_key(Some(destination), "statements") {
            let hint = format!(
                "define each statement in the pack.toml of the pack that calls it, as `[statements.{name}.NAME]`"
            );
            report.reject(&format!("destinations.{name}.statements"), format_args!("is not a known key; {hint}"));
        }
    }
}

/// Removes `key` from `table`, and returns `true` if it was there.
fn remove_key(table: Option<&mut Value>, key: &str) -> bool {
    table.and_then(Value::as_object_mut).is_some_and(|table| table.remove(key).is_some())
}

/// Returns whether Kubernetes sets the variable `name` for the Service whose variables start with `service`.
fn is_service_link(name: &str, service: &str) -> bool {
    name.strip_prefix(service).is_some_and(|rest| rest.starts_with("_SERVICE_") || rest.starts_with("_PORT"))
}

fn read_file(path: &Path, report: &mut Report) -> Option<Value> {
    let name = path.display().to_string();
    match std::fs::read(path).and_then(|bytes| Ok(encoding::decode(&bytes)?.into_owned())) {
        Ok(text) => report.parse_toml(&name, &text),
        Err(error) => {
            report.push(format!("failed to read {name}: {error}"));
            None
        }
    }
}

/// A key that a variable or flag can set.
struct Key<'s> {
    path: String,
    schema: &'s Value,
}

impl Key<'_> {
    fn set(&self, text: &OsStr, source: String, document: &mut Value, report: &mut Report) {
        report.set_source(&self.path, source);
        let Some(text) = text.to_str() else { return report.reject(&self.path, "must be UTF-8") };
        let mut value = coerce(self.schema, text);
        if validate(self.schema, &self.path, &mut value, report) {
            // Indexing cannot panic: validation has removed any section that is not a table.
            *self.path.split('.').fold(document, |table, key| &mut table[key]) = value;
        }
    }
}

/// Returns the keys that a variable or flag can set. These are the keys of the fixed sections, and those of each
/// `[forward.NAME]` table in `document`. Destinations have none.
fn overridable_keys<'s>(root: &'s Value, document: &Value) -> Vec<Key<'s>> {
    let forward = &root["properties"]["forward"]["additionalProperties"];
    let names = document["forward"].as_object().into_iter().flat_map(|forwards| forwards.keys());
    // A name with a dot is invalid, and its path would lead into another table.
    let forwards = names.filter(|name| !name.contains('.')).map(|name| (format!("forward.{name}"), forward));
    let mut keys = Vec::new();
    for (name, schema) in properties(root).map(|(name, schema)| (name.to_owned(), schema)).chain(forwards) {
        if schema["type"] == "object" {
            keys.extend(properties(schema).map(|(key, schema)| Key { path: format!("{name}.{key}"), schema }));
        } else {
            keys.push(Key { path: name, schema });
        }
    }
    keys
}

/// Returns the environment variable for the key at `path`.
pub(super) fn env_var(path: &str) -> String {
    format!("{ENV_PREFIX}{}", path.replace(['.', '-'], "_").to_uppercase())
}

fn env_var_hint(name: &str, known: &[String]) -> String {
    if name.starts_with("FOREBAY_DESTINATIONS_") {
        return ": destinations are set in the configuration file".to_owned();
    }
    if name == env_var("envelope.message_kib") {
        return format!(": {MESSAGE_KIB_HINT}");
    }
    // Ignore the common prefix, which would make any two names look similar.
    let suffixes: Vec<&str> = known.iter().map(|known| &known[ENV_PREFIX.len()..]).collect();
    let suggestion = closest(&name[ENV_PREFIX.len()..], &suffixes);
    suggestion.map(|suffix| format!("; did you mean `{ENV_PREFIX}{suffix}`?")).unwrap_or_default()
}
