//! The fields of a form: checks what a customer has entered, and fills it into the form's credential and URLs.
//!
//! A *form* is an operator's definition of the values, such as an API key and a subdomain, with which a customer
//! connects to a provider. Its `credential` is an ordinary credential with placeholders such as `{api_key}`, and its
//! `check` is a URL at which a new key is tried. [`resolve`] runs whenever such a connection is loaded.
//!
//! Invariant: no error quotes the value of a field.

use std::collections::BTreeMap;

use forebay_api::{CredentialSpec, FieldKind, FormField, FormSpec, convert_whole_floats};
use forebay_core::model::redact::quotable;
use serde_json::{Value, json};

use super::template::{self, Variables};
use super::{Resolved, invalid, render};
use crate::TenantError;

/// Maximum size of all values of a form. Every host keeps them in memory.
const VALUES_BYTES_MAX: usize = 16 * 1_024;
/// The keys of a credential of the type `template` that are left alone here. That type fills in their placeholders
/// itself, because a value needs another encoding in each of them.
const TEMPLATE_KEYS: [&str; 3] = ["headers", "query", "path"];
/// The keys of an OAuth2 client that are expanded twice: here with the fields, and later with the client's own
/// placeholders, such as `{client_secret}`.
const OAUTH2_TEMPLATE_KEYS: [&str; 7] = [
    "authorize_params",
    "token_params",
    "refresh_params",
    "revoke_params",
    "token_headers",
    "jwt_claims",
    "api_headers",
];

/// Returns those of `values` that may be part of a URL. A subdomain is one label of a host name, so unlike other fields
/// it cannot lead a request to another domain.
pub(super) fn subdomains(form: &FormSpec, values: &Variables) -> Variables {
    let fields = form.fields.iter().filter(|field| field.kind == FieldKind::Subdomain);
    fields.filter_map(|field| Some((field.name.clone(), values.get(&field.name)?.clone()))).collect()
}

/// Returns a field's value as it is stored. The error never quotes it.
fn normalize(field: &FormField, value: Option<&String>) -> Result<String, TenantError> {
    // Whitespace around a key comes from copying it, and a browser sends line breaks as CRLF.
    let value = value.map_or("", |value| value.trim()).replace("\r\n", "\n");
    let problem = match field.kind {
        _ if value.is_empty() => "is missing",
        FieldKind::Subdomain => match template::normalize_value(&value) {
            Some(label) => return Ok(label),
            None => "must be one label of a host name, such as my-shop: letters, digits and hyphens",
        },
        FieldKind::Secret | FieldKind::Text if value.contains(char::is_control) => "must be one line of text",
        FieldKind::Secret | FieldKind::Text | FieldKind::Pem => return Ok(value),
    };
    Err(invalid(format!("the field `{}` {problem}", field.name)))
}

/// Returns those of the form's fields that are `given`, normalized.
pub(super) fn check_fields(form: &FormSpec, given: &BTreeMap<String, String>) -> Result<Variables, TenantError> {
    if given.values().map(String::len).sum::<usize>() > VALUES_BYTES_MAX {
        return Err(invalid(format!("the fields exceed {VALUES_BYTES_MAX} bytes")));
    }
    let mut values = Variables::new();
    for (name, value) in given {
        let Some(field) = form.fields.iter().find(|field| field.name == *name) else {
            let names = Vec::from_iter(form.fields.iter().map(|field| field.name.as_str()));
            return Err(invalid(format!("the form has only the fields {}", names.join(", "))));
        };
        values.insert(name.clone(), normalize(field, Some(value))?);
    }
    Ok(values)
}

/// Returns the fields that the application fills in when it creates a link. They are normalized. The form shows them to
/// the customer, so none may be a secret.
pub(super) fn check_variables(form: &FormSpec, given: &BTreeMap<String, String>) -> Result<Variables, TenantError> {
    match form.fields.iter().find(|field| field.kind.is_secret() && given.contains_key(&field.name)) {
        Some(field) => Err(invalid(format!("`variables` cannot have `{}`, which is a secret", field.name))),
        None => check_fields(form, given),
    }
}

/// Checks the keys of the form's `credential` and their types, before any field is filled in.
pub(super) fn check_credential(form: &FormSpec) -> Result<(), TenantError> {
    parse(&form.credential).map(drop).map_err(|error| invalid(format!("`credential` is invalid: {error}")))
}

fn parse(keys: &BTreeMap<String, Value>) -> serde_json::Result<CredentialSpec> {
    let mut keys = json!(keys);
    convert_whole_floats(&mut keys);
    CredentialSpec::parse(&keys)
}

/// Returns the credential that `stored` fields make. They are checked again, because the form may have changed.
pub(super) fn resolve(form: &FormSpec, stored: &Variables) -> Result<Resolved, TenantError> {
    let mut values = Variables::new();
    for field in &form.fields {
        values.insert(field.name.clone(), normalize(field, stored.get(&field.name))?);
    }
    check_placeholders(form, &values)?;
    let mut keys = form.credential.clone();
    let mut unknown = Vec::new();
    for (_, value) in keys.iter_mut().filter(|(key, _)| !TEMPLATE_KEYS.contains(&key.as_str())) {
        substitute(value, &values, &mut unknown);
    }
    // Parsing the keys as the operator has written them tells the operator's mistakes from the customer's.
    check_credential(form)?;
    let mut spec = parse(&keys).map_err(|_| invalid("the fields do not fit `credential`"))?;
    // An OAuth2 client has placeholders of its own.
    if let (Some(name), None) = (unknown.first(), spec.oauth2()) {
        return Err(invalid(format!("`credential` uses `{{{}}}`, which is not among the `fields`", quotable(name))));
    }
    // The host masks secrets wherever a response repeats them. The operator's are listed apart from the customer's
    // because they must be masked first: a field that overlaps one of them could otherwise hide it from the search.
    let mut app_secrets = Vec::new();
    if let CredentialSpec::Template(template) = &mut spec {
        app_secrets.extend(template.secrets.values().flat_map(|secret| render::spellings(secret)));
        // The `TEMPLATE_KEYS` still have their placeholders, so the template gets the values that it needs for them.
        let used = render::used_names(template);
        for field in form.fields.iter().filter(|field| used.contains(&field.name)) {
            let entries = if field.kind.is_secret() { &mut template.secrets } else { &mut template.variables };
            entries.insert(field.name.clone(), values[&field.name].clone());
        }
    }
    let secrets = form.fields.iter().filter(|field| field.kind == FieldKind::Secret);
    let secrets = form.webhook_secrets.iter().chain(secrets.map(|field| &values[&field.name])).cloned().collect();
    Ok(Resolved { spec, app_version: None, secrets, app_secrets, app_retired: Vec::new() })
}

/// Fails if a value with a `{` would be put into one of the `OAUTH2_TEMPLATE_KEYS`. The second expansion would take it
/// for a placeholder, so a customer could enter `{client_secret}` to have the operator's secret filled in.
fn check_placeholders(form: &FormSpec, values: &Variables) -> Result<(), TenantError> {
    for (name, _) in values.iter().filter(|(_, value)| value.contains('{')) {
        let placeholder = format!("{{{name}}}");
        let mut templates = OAUTH2_TEMPLATE_KEYS.iter().filter_map(|key| form.credential.get(*key));
        if templates.any(|templates| templates.to_string().contains(&placeholder)) {
            return Err(invalid(format!("the field `{name}` must not contain `{{`")));
        }
    }
    Ok(())
}

/// Fills in the fields in all strings of `value`. Other placeholders stay, and are added to `unknown`.
fn substitute(value: &mut Value, fields: &Variables, unknown: &mut Vec<String>) {
    match value {
        Value::String(text) => {
            let mut values = fields.clone();
            for name in template::variables(text).filter(|name| !fields.contains_key(*name)) {
                values.insert(name.to_owned(), format!("{{{name}}}"));
                unknown.push(name.to_owned());
            }
            match template::expand(text, &values, &Value::Null) {
                Ok(expanded) => *text = expanded,
                Err(placeholder) => unknown.push(placeholder.to_owned()),
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| substitute(item, fields, unknown)),
        Value::Object(members) => members.values_mut().for_each(|member| substitute(member, fields, unknown)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
