//! Apps whose customers enter a key instead of giving consent (APP-22).
//!
//! The fields are the connection's grant. They are put into the app's `credential` whenever the connection is opened, and
//! from there on it is a credential of that type. Phases, accounts and base URLs are those of any connection.
//!
//! Invariants:
//! - Fields replace a working grant only after the check and the connect flows have accepted them.
//! - No field can choose the domain that a secret is sent to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_api::{CredentialSpec, FieldKind, FormField, FormSpec};
use forebay_core::http::{Hop, Redirects, Verdict};
use forebay_core::model::destination::HttpTarget;
use forebay_core::model::redact::quotable;
use forebay_core::model::url;
use forebay_platform::env;
use forebay_platform::outbound::{CallFailure, Response};
use http::header::ACCEPT;
use http::{HeaderMap, HeaderValue, Method};
use http_body_util::Full;
use serde_json::{Value, json};
use tokio::time::timeout_at;

use super::apps::{self, Resolved};
use super::oauth::{self, Caller, Grant};
use super::phases::PhaseKind;
use super::refresh::Session;
use super::revealed::{Refusal, Revealed};
use super::spec::{self, invalid};
use super::template::{self, Variables};
use super::{ActiveCredential, CredentialId, Credentials, Document, NewGrant};
use crate::{Access, Exchange, ExchangeError, SignedBody, TenantError, random_token};

const FIELDS_MAX: usize = 12;
/// Maximum size of all values of a form. Every host keeps them in memory.
const VALUES_BYTES_MAX: usize = 16 * 1_024;
/// Time allowed for checking a key, for which a customer is waiting.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
/// The keys of an OAuth2 client that belong to consent, or that the form has itself.
const CONSENT_KEYS: [&str; 6] =
    ["authorize_url", "refresh_token", "account", "api_url", "return_urls", "webhook_secrets"];
/// The keys of a `template` that it fills in itself, with the encoding that each needs.
const TEMPLATE_KEYS: [&str; 3] = ["headers", "query", "path"];

/// Why the fields of a form were not accepted. The message is for the customer, and the variant's name is the error code.
#[derive(Debug, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum FormError {
    #[error("Check what you have entered: {0}.")]
    InvalidField(#[from] TenantError),
    /// The text is for the operator, as in the next variant.
    #[error("The provider did not accept these details. Check that they are complete, and have not expired.")]
    KeyRejected(String),
    #[error("The provider could not be asked about these details. Check them, or try again shortly.")]
    CheckFailed(String),
}

/// Returns the template of the URL that checks a key, or of its base.
pub(super) fn proof_url(form: &FormSpec) -> Option<&str> {
    match &form.check {
        Some(path) if path.starts_with('/') => form.api_url.as_deref(),
        Some(url) => Some(url),
        None => form.credential.get("token_url")?.as_str(),
    }
}

pub(super) fn validate(form: &FormSpec) -> Result<(), TenantError> {
    let examples: Variables = form.fields.iter().map(|field| (field.name.clone(), "a".to_owned())).collect();
    let has_names = examples.len() == form.fields.len() && examples.keys().all(|name| template::is_name(name));
    if !has_names || examples.len() > FIELDS_MAX || !form.fields.iter().any(|field| field.kind.is_secret()) {
        return Err(invalid(format!(
            "`fields` must have up to {FIELDS_MAX} distinct names of lowercase letters and `_`, and at least one secret"
        )));
    }
    let subdomains = subdomains(form, &examples);
    validate_urls(form, &subdomains)?;
    apps::validate_keys(form.into(), &subdomains)?;
    let templates = json!([form.credential, form.check, form.api_url]).to_string();
    if let Some(unused) = examples.keys().find(|name| !templates.contains(&format!("{{{name}}}"))) {
        return Err(invalid(format!("the field `{unused}` is not used: put `{{{unused}}}` into `credential`")));
    }
    if let Some(key) = CONSENT_KEYS.iter().find(|key| form.credential.contains_key(**key)) {
        return Err(invalid(format!("`credential.{key}` cannot be set inside a form: remove it")));
    }
    let example = resolve(form, &examples)?.spec;
    match &example {
        CredentialSpec::Form(_) | CredentialSpec::Connection(_) => {
            Err(invalid("`credential.type` must be bearer, basic, api_key, template, aws_sigv4 or oauth2"))
        }
        // A customer's key file would name the endpoint otherwise.
        CredentialSpec::Oauth2(client) if client.token_url.is_empty() => {
            Err(invalid("`credential` needs a `token_url`"))
        }
        // There is no example of a key in PEM. It is validated with each customer's own.
        _ if form.fields.iter().any(|field| field.kind == FieldKind::Pem) => Ok(()),
        _ => spec::validate(&example).map_err(|error| invalid(format!("in `credential`, {error}"))),
    }
}

/// Checks that the URLs which the host calls, or shows, depend on no other fields than `subdomains`.
fn validate_urls(form: &FormSpec, subdomains: &Variables) -> Result<(), TenantError> {
    let mut templates = vec![("check", form.check.as_deref()), ("api_url", form.api_url.as_deref())];
    for (key, value) in form.credential.iter().filter(|(key, _)| key.ends_with("_url")) {
        apps::check_fixed(key, value.as_str().unwrap_or_default())?;
        templates.push((key, value.as_str()));
    }
    for (key, text) in templates {
        if let Some(name) = template::variables(text.unwrap_or_default()).find(|name| !subdomains.contains_key(*name)) {
            let name = quotable(name);
            return Err(invalid(format!("`{key}` uses `{{{name}}}`, which must be a field of the kind `subdomain`")));
        }
    }
    if let Some(check) = &form.check {
        apps::check_fixed("check", proof_url(form).unwrap_or_default())?;
        let Some((_, path)) = check_target(form, subdomains) else {
            return Err(invalid("`check` must be a URL, or a path that starts with `/` if there is an `api_url`"));
        };
        if form.credential.contains_key("path") && !check.starts_with('/') && path.matches('/').count() > 1 {
            return Err(invalid(
                "it is unclear where `credential.path` goes in `check`: set `api_url`, and make `check` a path below it",
            ));
        }
    } else if proof_url(form).is_none()
        && form.account.iter().chain(&form.api_url).any(|text| template::reads_response(text))
    {
        return Err(invalid("a pointer in `account` or `api_url` needs a `check`, whose response it refers to"));
    }
    Ok(())
}

/// Returns the base URL of the check, and the path below that.
fn check_target(form: &FormSpec, subdomains: &Variables) -> Option<(HttpTarget, String)> {
    let check = template::expand(form.check.as_ref()?, subdomains, &Value::Null).ok()?;
    let (base, path) = if check.starts_with('/') {
        (url::parse(&template::expand(form.api_url.as_ref()?, subdomains, &Value::Null).ok()?).ok()?, check)
    } else {
        let url = url::parse(&check).ok()?;
        (url::parse(&url::origin(&url)).ok()?, url.path_and_query()?.to_string())
    };
    url::check_path(&path).ok()?;
    Some((HttpTarget::new(base), path))
}

fn subdomains(form: &FormSpec, values: &Variables) -> Variables {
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
fn check_fields(form: &FormSpec, given: &BTreeMap<String, String>) -> Result<Variables, TenantError> {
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

/// Returns the fields that a link fixes, normalized. The form shows them, so none may be a secret.
pub(super) fn check_variables(form: &FormSpec, given: &BTreeMap<String, String>) -> Result<Variables, TenantError> {
    match form.fields.iter().find(|field| field.kind.is_secret() && given.contains_key(&field.name)) {
        Some(field) => Err(invalid(format!("`variables` cannot have `{}`, which is a secret", field.name))),
        None => check_fields(form, given),
    }
}

/// Returns the credential that `stored` fields make. They are checked again, because the form may have changed.
pub(super) fn resolve(form: &FormSpec, stored: &Variables) -> Result<Resolved, TenantError> {
    let mut values = Variables::new();
    for field in &form.fields {
        values.insert(field.name.clone(), normalize(field, stored.get(&field.name))?);
    }
    let mut keys = form.credential.clone();
    let mut unknown = Vec::new();
    for (_, value) in keys.iter_mut().filter(|(key, _)| !TEMPLATE_KEYS.contains(&key.as_str())) {
        substitute(value, &values, &mut unknown);
    }
    // Serde's message could quote a value, so it comes from the keys as the operator has written them.
    let parse = |keys| serde_json::from_value::<CredentialSpec>(json!(keys));
    parse(&form.credential).map_err(|error| invalid(format!("`credential` is invalid: {error}")))?;
    let mut spec = parse(&keys).map_err(|_| invalid("the fields do not fit `credential`"))?;
    // An OAuth2 client has placeholders of its own.
    if let (Some(name), None) = (unknown.first(), spec.oauth2()) {
        return Err(invalid(format!("`credential` uses `{{{}}}`, which is not among the `fields`", quotable(name))));
    }
    let mut app_secrets = Vec::new();
    if let CredentialSpec::Template(template) = &mut spec {
        app_secrets.extend(template.secrets.values().flat_map(|secret| spec::spellings(secret)));
        let used = spec::used_names(template);
        for field in form.fields.iter().filter(|field| used.contains(&field.name)) {
            let entries = if field.kind.is_secret() { &mut template.secrets } else { &mut template.variables };
            entries.insert(field.name.clone(), values[&field.name].clone());
        }
    }
    let secrets = form.fields.iter().filter(|field| field.kind == FieldKind::Secret);
    let secrets = secrets.map(|field| values[&field.name].clone()).collect();
    Ok(Resolved { spec, app_version: None, secrets, app_secrets })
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

impl Credentials {
    /// Fails if nothing would try a key for `id` before it replaces a working one.
    pub(super) fn require_check(&self, id: &CredentialId, form: &FormSpec) -> Result<(), TenantError> {
        if proof_url(form).is_some() || (self.flow_check.read())(id, PhaseKind::Connecting) {
            return Ok(());
        }
        Err(TenantError::Conflict(format!(
            "nothing would check a key for app `{}`: set its `check`, or give the tenant a pack with an `on_connect` flow",
            id.name
        )))
    }

    /// Tries the fields of a form at the provider. Returns the grant, unless what the provider has revealed is refused.
    pub(super) async fn try_fields(
        &self,
        id: &CredentialId,
        form: &FormSpec,
        given: &BTreeMap<String, String>,
    ) -> Result<Result<NewGrant, Refusal>, FormError> {
        let fields = check_fields(form, given)?;
        let resolved = resolve(form, &fields)?;
        spec::validate(&resolved.spec)?;
        let variables = subdomains(form, &fields);
        let mut document = Document { resolved: Some(resolved), ..Document::connection() };
        document.session.id = random_token(&self.env);

        let key = id.key();
        let caller = Caller { deadline: env::deadline(CHECK_TIMEOUT), ..self.caller(&key, &document) };
        let _permit = timeout_at(caller.deadline, self.permits.acquire(id.tenant.as_ref(), 1)).await.map_err(failed)?;
        let mut response = Value::Null;
        if let Some(client) = document.oauth2() {
            let requested_at = self.env.now();
            let grant = document.session.grant(client).unwrap_or(Grant::Client);
            let tokens = oauth::exchange(caller, client, grant).await.map_err(failed)?;
            response = tokens.response.clone();
            document.session = self.next_session(Session::default(), Ok(tokens), requested_at);
        }
        if let Some((target, path)) = check_target(form, &variables) {
            let credential = Arc::new(ActiveCredential::new(&key, document.clone())?);
            let access = Access::with_credential(self, &id.name, credential, target.url.clone());
            let access = access.map_err(|hold| failed(hold.reason))?;
            response = timeout_at(caller.deadline, check(caller, &target, path, &access)).await.map_err(failed)??;
        }
        let revealed = Revealed::from_response(form.into(), &variables, &response);
        Ok(revealed.map(|revealed| NewGrant { session: document.session, variables, fields, revealed }))
    }
}

fn failed(cause: impl ToString) -> FormError {
    FormError::CheckFailed(cause.to_string())
}

/// Sends the check like a step, and returns its masked response. That is null if it is not JSON, or is large.
async fn check(caller: Caller<'_>, target: &HttpTarget, path: String, access: &Access) -> Result<Value, FormError> {
    let send = |mut hop: Hop, mut headers| async move {
        access.sign(&mut hop, &mut headers, SignedBody::Bytes(&[])).map_err(CallFailure::Denied)?;
        caller.client.send(caller.tenant, access.request(hop, headers, Full::default()), caller.deadline).await
    };
    let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static("application/json"))]);
    // A wrong key is often redirected to a page for logging in, which has the status 200.
    let exchange =
        Exchange { method: Method::GET, target: path.into(), headers, hosts: &[], redirects: Redirects::Manual };
    let mut reply = exchange.run(target, access, send).await.map_err(|error| match error {
        ExchangeError::Invalid(reason) => failed(reason),
        ExchangeError::Send(failure) => failed(failure),
    })?;
    let answer = format!("the check returned HTTP {}", reply.status.as_u16());
    match reply.judge(caller.env.now()).verdict {
        Verdict::Success => {}
        Verdict::Throttled(_) | Verdict::Transient(_) => return Err(failed(answer)),
        Verdict::Unauthorized(_) | Verdict::Refused | Verdict::Answer => return Err(FormError::KeyRejected(answer)),
    }
    let fits = reply.body.fill(oauth::RESPONSE_BYTES_MAX as u64).await.map_err(failed)?;
    let body = if fits { reply.body.into_bytes().await } else { Bytes::new() };
    Ok(oauth::decode(&Response { status: reply.status, headers: reply.headers, body }))
}
