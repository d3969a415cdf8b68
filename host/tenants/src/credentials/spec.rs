//! Validates a submitted credential of any type, without calling its provider.
//!
//! This runs before a credential is stored. An app has templates such as `https://{shop}.example.com`, whose variables
//! or fields each customer supplies later. They are tried here with example values.
//!
//! Invariant: in an app that passes, no variable or field can choose the domain that a secret is sent to.

use forebay_api::{CredentialSpec, FieldKind, FormSpec, OAuth2Spec};
use forebay_core::model::redact::quotable;
use forebay_core::model::url;
use forebay_platform::secrets::SECRETS_PER_FILE_MAX;
use serde_json::{Value, json};

use super::app_spec::{AppKeys, proof_url};
use super::aws::AwsKey;
use super::check;
use super::fields::{self, subdomains};
use super::render::render;
use super::template::{self, CALLBACK_PREFIX, Variables};
use super::variables::{endpoints, example_variables, with_variables};
use super::{invalid, oauth};
use crate::TenantError;

/// Maximum size of a credential's keys as JSON. Patches add up, and every host keeps every credential in memory.
const SPEC_BYTES_MAX: usize = 32 * 1_024;
/// Maximum nesting of the keys. The stored document adds levels, and could not be read back beyond 128.
const DEPTH_MAX: usize = 16;
/// Maximum number of fields in a form.
const FIELDS_MAX: usize = 12;
/// The keys that an OAuth2 client inside a form must not have, because they belong to a user's consent, or because the
/// form has them itself.
const CONSENT_KEYS: [&str; 10] = [
    "authorize_url",
    "refresh_token",
    "account",
    "api_url",
    "check",
    "check_body",
    "label",
    "same_account",
    "return_urls",
    "webhook_secrets",
];

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

pub(super) fn validate(spec: &CredentialSpec) -> Result<(), TenantError> {
    let keys = json!(spec);
    if depth(&keys) > DEPTH_MAX {
        return Err(invalid(format!("the credential's keys must not be nested more than {DEPTH_MAX} levels deep")));
    }
    if keys.to_string().len() > SPEC_BYTES_MAX {
        return Err(invalid(format!("the credential's keys would exceed {SPEC_BYTES_MAX} bytes: remove some")));
    }
    match spec {
        CredentialSpec::Oauth2(client) => {
            oauth::validate(&validate_client(client)?).map_err(|error| invalid(error.to_string()))?;
            render(spec, Some("token"), &example_variables(client)).map(drop)
        }
        CredentialSpec::AwsSigv4(key) => AwsKey::new(key).map(drop),
        CredentialSpec::Basic { username, .. } if username.contains(':') => {
            Err(invalid("`username` must not contain `:`"))
        }
        CredentialSpec::Form(form) => validate_form(form),
        _ => render(spec, None, &Variables::new()).map(drop),
    }
}

/// Validates a form, and the credential that it makes of examples for its fields.
fn validate_form(form: &FormSpec) -> Result<(), TenantError> {
    let examples: Variables = form.fields.iter().map(|field| (field.name.clone(), "a".to_owned())).collect();
    let has_names = examples.len() == form.fields.len() && examples.keys().all(|name| template::is_name(name));
    if !has_names || examples.len() > FIELDS_MAX || !form.fields.iter().any(|field| field.kind.is_secret()) {
        return Err(invalid(format!(
            "`fields` must have up to {FIELDS_MAX} distinct names of lowercase letters and `_`, and at least one secret"
        )));
    }
    let subdomains = subdomains(form, &examples);
    validate_form_urls(form, &subdomains)?;
    validate_keys(form.into(), &subdomains)?;
    if let Some(key) = CONSENT_KEYS.iter().find(|key| form.credential.contains_key(**key)) {
        return Err(invalid(format!("`credential.{key}` cannot be set inside a form: remove it")));
    }
    fields::check_credential(form)?;
    let templates = json!([form.credential, form.check, form.api_url]).to_string();
    if let Some(unused) = examples.keys().find(|name| !templates.contains(&format!("{{{name}}}"))) {
        return Err(invalid(format!("the field `{unused}` is not used: put `{{{unused}}}` into `credential`")));
    }
    let example = fields::resolve(form, &examples)?.spec;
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
        _ => validate(&example).map_err(|error| invalid(format!("in `credential`, {error}"))),
    }
}

/// Checks that the URLs which the host calls, or shows, depend on no other fields than `subdomains`.
fn validate_form_urls(form: &FormSpec, subdomains: &Variables) -> Result<(), TenantError> {
    let mut templates = vec![("check", form.check.as_deref()), ("api_url", form.api_url.as_deref())];
    for (key, value) in form.credential.iter().filter(|(key, _)| key.ends_with("_url")) {
        check_fixed(key, value.as_str().unwrap_or_default())?;
        templates.push((key, value.as_str()));
    }
    for (key, text) in templates {
        if let Some(name) = template::variables(text.unwrap_or_default()).find(|name| !subdomains.contains_key(*name)) {
            let name = quotable(name);
            return Err(invalid(format!("`{key}` uses `{{{name}}}`, which must be a field of the kind `subdomain`")));
        }
    }
    if let Some(check) = &form.check {
        check_fixed("check", proof_url(form).unwrap_or_default())?;
        let api_url = form.api_url.as_ref().and_then(|text| template::expand(text, subdomains, &Value::Null).ok());
        let Some((_, path)) = check::target(check, subdomains, api_url.as_deref()) else {
            return Err(invalid("`check` must be a URL, or a path that starts with `/` if there is an `api_url`"));
        };
        // `credential.path` goes between the base URL and the request's path. An absolute `check` with several path
        // segments does not show where its base ends.
        if form.credential.contains_key("path") && !check.starts_with('/') && path.matches('/').count() > 1 {
            return Err(invalid(
                "it is unclear where `credential.path` goes in `check`: set `api_url`, and make `check` a path below it",
            ));
        }
    } else if proof_url(form).is_none()
        && form.account.iter().chain(&form.label).chain(&form.api_url).any(|text| template::reads_response(text))
    {
        return Err(invalid("a pointer in `account` or `api_url` needs a `check`, whose response it refers to"));
    }
    Ok(())
}

/// Validates the keys that concern links, and the templates for a customer's `account` and `api_url`. Returns the
/// client with examples for its variables.
fn validate_client(client: &OAuth2Spec) -> Result<OAuth2Spec, TenantError> {
    for (key, url) in endpoints(&mut client.clone()).chain(client.issuer.clone().as_mut().map(|url| ("issuer", url))) {
        check_fixed(key, url)?;
        // These come from the query of the provider's redirect, which the browser can change. They must not decide
        // where the client's secret is sent.
        if template::variables(url).any(|name| name.starts_with(CALLBACK_PREFIX)) {
            return Err(invalid_key(
                key,
                "cannot use the callback's parameters: only `api_url`, `api_headers` and `check` can",
            ));
        }
    }
    let examples = example_variables(client);
    if client.authorize_url.is_none() && !(examples.is_empty() && client.return_urls.is_empty()) {
        return Err(invalid_key("authorize_url", "is needed for variables and `return_urls`, which belong to links"));
    }
    if let Some(text) = &client.check {
        let base = "https://api.example";
        check_fixed("check", &if text.starts_with('/') { format!("{base}{text}") } else { text.clone() })?;
        if check::target(text, &examples, Some(base)).is_none() {
            return Err(invalid_key("check", "must be a URL, or a path that starts with `/`"));
        }
    }
    validate_keys(client.into(), &examples)?;
    with_variables(client.clone(), &examples).map_err(|_| invalid_key("token_url", "has an invalid placeholder"))
}

fn invalid_key(key: &str, problem: &str) -> TenantError {
    TenantError::Invalid(format!("`{key}` {problem}"))
}

fn check_template(key: &str, text: &str) -> Result<(), TenantError> {
    template::check(text).map_err(|problem| invalid_key(key, &problem.to_string()))
}

/// Checks the template of a URL whose server no customer may choose.
fn check_fixed(key: &str, url: &str) -> Result<(), TenantError> {
    check_template(key, url)?;
    if template::reads_response(url) {
        return Err(invalid_key(key, "cannot depend on the token response"));
    }
    if template::variables(url).next().is_some() && !template::has_fixed_domain(url) {
        return Err(invalid_key(key, "may have variables only in its path or before a domain, as in `{shop}.a.com`"));
    }
    Ok(())
}

/// Returns `true` for a host pattern such as `*.com`, which has fewer than two labels after its wildcard.
fn is_too_wide(pattern: &str) -> bool {
    pattern.strip_prefix('*').is_some_and(|domain| domain.trim_end_matches('.').matches('.').count() < 2)
}

/// Validates the keys that all apps have, given `examples` for their variables.
fn validate_keys(client: AppKeys<'_>, examples: &Variables) -> Result<(), TenantError> {
    match client.api_url {
        Some(text) if template::reads_response(text) => {
            check_template("api_url", text)?;
            if client.api_hosts.is_empty() {
                return Err(invalid_key(
                    "api_hosts",
                    "must list the hosts that the token response may name in `api_url`",
                ));
            }
        }
        Some(text) => {
            check_fixed("api_url", text)?;
            let example = template::expand(text, examples, &Value::Null).unwrap_or_default();
            url::parse(&example).map_err(|error| invalid_key("api_url", &error.to_string()))?;
        }
        None => {}
    }
    if client.api_hosts.iter().any(|pattern| is_too_wide(&pattern.to_string())) {
        return Err(invalid_key("api_hosts", "must name the provider's domains, such as `*.my.example.com`"));
    }
    if client.check.is_none() && !client.check_body.is_empty() {
        return Err(invalid_key("check_body", "needs a `check`"));
    }
    if let Some(label) = client.label {
        check_template("label", label)?;
        if template::variables(label).any(|name| !examples.contains_key(name)) {
            return Err(invalid_key("label", "may only use pointers, and the variables of the app's URLs"));
        }
    }
    if let Some(account) = client.account {
        check_template("account", account)?;
        // The account decides which tenant gets a webhook, so it must not be freely chosen. The provider confirms a
        // variable only by accepting the customer's code or key at a URL that contains it.
        let is_check_relative = client.check.is_some_and(|check| check.starts_with('/'));
        let check_base = if is_check_relative { client.api_url } else { None };
        let urls = [Some(client.proof_url), client.check, check_base];
        let proven: Vec<_> = urls.into_iter().flatten().flat_map(template::variables).collect();
        if template::variables(account).any(|name| !proven.contains(&name)) {
            return Err(invalid_key("account", "may only use the variables of `token_url` or `check`"));
        }
        // A constant would give all customers the same account, which only one tenant can have.
        if !account.contains('{') {
            return Err(invalid_key("account", "must have a placeholder, such as `{/team/id}`"));
        }
    }
    if client.webhook_secrets.len() > SECRETS_PER_FILE_MAX || client.webhook_secrets.iter().any(String::is_empty) {
        return Err(invalid_key("webhook_secrets", &format!("may have up to {SECRETS_PER_FILE_MAX} non-empty values")));
    }
    for text in client.return_urls {
        let parsed = url::parse(text).map_err(|error| invalid_key("return_urls", &error.to_string()))?;
        if parsed.query().is_some() || text.contains('*') || url::check_path(parsed.path()).is_err() {
            return Err(invalid_key("return_urls", "must be exact URLs, without a query, wildcards or dot segments"));
        }
    }
    Ok(())
}
