//! Checks the options of an OAuth2 client when they are set, so that mistakes do not wait for the first request.
//!
//! The options must describe exactly one way to obtain tokens: a user's consent or refresh token, the client's own
//! secret or key, or an *installation*. That is a customer's copy of an app at a provider such as GitHub, whose tokens
//! are issued in exchange for a JWT that the app has signed.
//!
//! Options such as `token_params` are templates, with placeholders such as `{client_id}`. A *key file* is a service
//! account's private key in JSON, which also supplies defaults for the client's ID and token URL.

use forebay_api::{ClientAuth, OAuth2Spec};
use forebay_core::model::message::is_privileged_header;
use forebay_core::model::url;
use http::header::USER_AGENT;
use http::{HeaderName, HeaderValue};

use super::jwt::{KeyFile, PrivateKey};
use super::option_error::{GrantError, OptionError};
use super::request::{Options, Placeholders, expand, text_claims};
use super::{TOKEN_BYTES_MAX, installation};

/// The placeholders that may reach a browser or the claims of a JWT.
const PUBLIC: [&str; 2] = ["client_id", "scope"];
/// The placeholders that may be used only in the host's own requests to the provider.
const SECRET: [&str; 2] = ["client_secret", "jwt"];
/// Parameters that protect an authorization, and that only the host may set.
const PROTECTED: [&str; 3] = ["state", "code_challenge", "code_challenge_method"];
/// The length that is assumed for an authorization code, a verifier and a redirect URI.
const CODE_BYTES: usize = 4_096;

/// Checks all options, and returns the error of the first that is invalid.
pub(crate) fn validate(spec: &OAuth2Spec) -> Result<(), OptionError> {
    let file = PrivateKey::of(spec)?.map(|key| key.file).unwrap_or_default();
    validate_urls(spec, &file)?;
    validate_grant(spec, &file)?;
    validate_templates(spec)?;
    for (key, pointer) in [
        ("access_token_pointer", spec.access_token_pointer.as_ref()),
        ("refresh_token_pointer", spec.refresh_token_pointer.as_ref()),
        ("expiry_pointer", spec.expiry_pointer.as_ref().filter(|pointer| !pointer.is_empty())),
    ] {
        if pointer.is_some_and(|pointer| !pointer.starts_with('/')) {
            return Err(OptionError::NotPointer { key });
        }
    }
    for (key, seconds) in [("token_lifetime_s", spec.token_lifetime_s), ("jwt_lifetime_s", spec.jwt_lifetime_s)] {
        if seconds == Some(0) {
            return Err(OptionError::ZeroLifetime { key });
        }
    }
    if spec.query_param.as_ref().is_some_and(|name| name.is_empty() || spec.header.is_some() || spec.prefix.is_some()) {
        return Err(OptionError::QueryParam);
    }
    Ok(())
}

fn validate_urls(spec: &OAuth2Spec, file: &KeyFile) -> Result<(), OptionError> {
    let token_url = if spec.token_url.is_empty() { file.token_uri.as_ref() } else { Some(&spec.token_url) };
    // A fixed installation gets all of its tokens from `installation_token_url`.
    if token_url.is_none() && spec.installation_id.is_none() {
        return Err(OptionError::NoTokenUrl);
    }
    let installation_url = spec.installation_token_url.as_ref().map(|url| url.replace(installation::PLACEHOLDER, "1"));
    for (key, text) in [
        ("token_url", token_url),
        ("authorize_url", spec.authorize_url.as_ref()),
        ("refresh_url", spec.refresh_url.as_ref()),
        ("revoke_url", spec.revoke_url.as_ref()),
        ("installation_token_url", installation_url.as_ref()),
        ("installations_url", spec.installations_url.as_ref()),
    ] {
        if let Some(text) = text {
            url::parse_base(text).map_err(|source| OptionError::Url { key, source })?;
        }
    }
    Ok(())
}

fn validate_grant(spec: &OAuth2Spec, file: &KeyFile) -> Result<(), GrantError> {
    let has_key = spec.private_key.is_some();
    let is_installed = spec.installation_token_url.is_some();
    let has_secret = spec.client_secret.is_some() || has_key || !spec.secret_params.is_empty();
    let signs = is_installed || spec.client_auth == ClientAuth::PrivateKeyJwt;
    let names_installation = |url: &String| url::split_origin(url).1.contains(installation::PLACEHOLDER);
    if spec.client_id.is_empty() && file.client_email.is_none() {
        return Err(GrantError::EmptyClientId);
    }
    if !has_key && (signs || !spec.jwt_claims.is_empty() || !spec.jwt_header.is_empty()) {
        return Err(GrantError::NoPrivateKey);
    }
    if !spec.needs_grant() && !has_secret {
        return Err(GrantError::NoClientSecret);
    }
    if spec.installation_token_url.as_ref().is_some_and(|url| !names_installation(url)) {
        return Err(GrantError::NoInstallationPlaceholder);
    }
    if !is_installed && (spec.installation_id.is_some() || spec.installations_url.is_some()) {
        return Err(GrantError::NoInstallationTokenUrl);
    }
    if is_installed && spec.installation_id.is_some() == spec.authorize_url.is_some() {
        return Err(GrantError::AmbiguousInstallation);
    }
    if is_installed && spec.authorize_url.is_some() && spec.installations_url.is_none() {
        return Err(GrantError::NoInstallationsUrl);
    }
    if spec.installation_id.as_ref().is_some_and(|id| !installation::is_valid_id(id)) {
        return Err(GrantError::InvalidInstallationId);
    }
    if is_installed && spec.refresh_token.is_some() {
        return Err(GrantError::InstallationWithRefreshToken);
    }
    Ok(())
}

fn validate_templates(spec: &OAuth2Spec) -> Result<(), OptionError> {
    if let Some(name) = PROTECTED.into_iter().find(|name| spec.authorize_params.contains_key(*name)) {
        return Err(OptionError::ProtectedParameter(name));
    }
    for (name, value) in &spec.token_headers {
        // A tenant can define a client, so the headers that are reserved for the host and the operator are refused,
        // such as those that override a request's method or target.
        let is_allowed =
            name.parse::<HeaderName>().is_ok_and(|name| !is_privileged_header(name.as_str()) || name == USER_AGENT);
        if !is_allowed || HeaderValue::from_bytes(value.as_bytes()).is_err() {
            return Err(OptionError::TokenHeader);
        }
    }
    let values = longest_values(spec)?;
    check_placeholders("jwt_claims", &text_claims(spec), &PUBLIC, &values)?;
    let in_browser = [&PUBLIC[..], &["redirect_uri"]].concat();
    check_placeholders("authorize_params", &spec.authorize_params, &in_browser, &values)?;
    let common = Vec::from_iter(PUBLIC.into_iter().chain(SECRET).chain(spec.secret_params.keys().map(String::as_str)));
    for (key, templates, own) in [
        ("token_params", &spec.token_params, &["code", "redirect_uri", "code_verifier"][..]),
        ("refresh_params", &spec.refresh_params, &["refresh_token", "access_token"]),
        ("revoke_params", &spec.revoke_params, &["refresh_token", "access_token"]),
        ("token_headers", &spec.token_headers, &[]),
    ] {
        check_placeholders(key, templates, &[&common[..], own].concat(), &values)?;
    }
    Ok(())
}

/// Returns the placeholders, with a long value for each that is only known when a request is made.
fn longest_values(spec: &OAuth2Spec) -> Result<Placeholders, OptionError> {
    let mut values = Placeholders::public(spec)?;
    let claim_bytes: usize = values.expand("jwt_claims", &text_claims(spec))?.values().map(String::len).sum();
    // A JWT has its claims in base64, so twice their size leaves room for that encoding.
    values.set("jwt", &"0".repeat(TOKEN_BYTES_MAX.max(2 * claim_bytes)));
    for name in ["refresh_token", "access_token"] {
        values.set(name, &"0".repeat(TOKEN_BYTES_MAX));
    }
    for name in ["code", "code_verifier", "redirect_uri"] {
        values.set(name, &"0".repeat(CODE_BYTES));
    }
    values.add_secrets(spec)?;
    Ok(values)
}

/// Checks that the `templates` of the option `key` use only `known` placeholders, and stay within their size limit when
/// they are filled in with `values`.
fn check_placeholders(
    key: &str,
    templates: &Options,
    known: &[&str],
    values: &Placeholders,
) -> Result<(), OptionError> {
    values.expand(key, templates)?;
    for (name, template) in templates {
        let mut is_valid = true;
        expand(template, |placeholder| {
            is_valid &= known.contains(&placeholder);
            ""
        });
        if !is_valid {
            let allowed = format!("{{{}}}", known.join("}, {"));
            return Err(OptionError::UnknownPlaceholder { key: key.to_owned(), name: name.clone(), allowed });
        }
    }
    Ok(())
}
