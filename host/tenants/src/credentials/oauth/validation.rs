//! Checks the options of an OAuth2 client when they are set, so that mistakes do not wait for the first request.

use forebay_api::{ClientAuth, OAuth2Spec};
use forebay_core::model::message::is_privileged_header;
use forebay_core::model::url;
use http::header::USER_AGENT;
use http::{HeaderName, HeaderValue};

use super::jwt::{KeyFile, PrivateKey};
use super::request::{Options, Placeholders, expand, text_claims};
use super::{TOKEN_BYTES_MAX, installation};

/// The placeholders that may reach a browser or the claims of a JWT.
const PUBLIC: [&str; 2] = ["client_id", "scope"];
const SECRET: [&str; 2] = ["client_secret", "jwt"];
/// Parameters that protect an authorization, and that only the host may set.
const PROTECTED: [&str; 3] = ["state", "code_challenge", "code_challenge_method"];
/// The length that is assumed for an authorization code, a verifier and a redirect URI.
const CODE_BYTES: usize = 4_096;

/// Returns a message that names the first invalid option. It quotes no secret.
pub(crate) fn validate(spec: &OAuth2Spec) -> Result<(), String> {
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
            return Err(format!("`{key}` must be a JSON pointer, such as `/data/token`"));
        }
    }
    for (key, seconds) in [("token_lifetime_s", spec.token_lifetime_s), ("jwt_lifetime_s", spec.jwt_lifetime_s)] {
        if seconds == Some(0) {
            return Err(format!("`{key}` must be at least 1"));
        }
    }
    if spec.query_param.as_ref().is_some_and(|name| name.is_empty() || spec.header.is_some() || spec.prefix.is_some()) {
        return Err("`query_param` must be a name, and cannot be combined with `header` or `prefix`".to_owned());
    }
    Ok(())
}

fn validate_urls(spec: &OAuth2Spec, file: &KeyFile) -> Result<(), String> {
    let token_url = Some(&spec.token_url).filter(|url| !url.is_empty()).or(file.token_uri.as_ref());
    if token_url.is_none() && spec.installation_id.is_none() {
        return Err("`token_url` is required".to_owned());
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
        text.map(|text| url::parse_base(text)).transpose().map_err(|error| format!("`{key}` {error}"))?;
    }
    Ok(())
}

fn validate_grant(spec: &OAuth2Spec, file: &KeyFile) -> Result<(), String> {
    let has_key = spec.private_key.is_some();
    let is_installed = spec.installation_token_url.is_some();
    let has_secret = spec.client_secret.is_some() || has_key || !spec.secret_params.is_empty();
    let signs = is_installed || spec.client_auth == ClientAuth::PrivateKeyJwt;
    let names_installation = |url: &String| url::split_origin(url).1.contains(installation::PLACEHOLDER);
    let problem = if spec.client_id.is_empty() && file.client_email.is_none() {
        "`client_id` must not be empty"
    } else if !has_key && (signs || !spec.jwt_claims.is_empty() || !spec.jwt_header.is_empty()) {
        "set `private_key`, with which JWTs are signed"
    } else if !spec.needs_grant() && !has_secret {
        "set `client_secret` for the client credentials grant, or else `authorize_url` or `private_key`"
    } else if spec.installation_token_url.as_ref().is_some_and(|url| !names_installation(url)) {
        "the path of `installation_token_url` must contain `{installation_id}`"
    } else if !is_installed && (spec.installation_id.is_some() || spec.installations_url.is_some()) {
        "`installation_id` and `installations_url` need `installation_token_url`"
    } else if is_installed && spec.installation_id.is_some() == spec.authorize_url.is_some() {
        "set either `installation_id` for a fixed installation, or `authorize_url` to let users choose one"
    } else if is_installed && spec.authorize_url.is_some() && spec.installations_url.is_none() {
        "set `installations_url`, against which a user's choice of installation is verified"
    } else if spec.installation_id.as_ref().is_some_and(|id| !installation::is_valid_id(id)) {
        "`installation_id` must consist of letters, digits, `-` and `_`"
    } else if is_installed && spec.refresh_token.is_some() {
        "an installation has no `refresh_token`"
    } else {
        return Ok(());
    };
    Err(problem.to_owned())
}

fn validate_templates(spec: &OAuth2Spec) -> Result<(), String> {
    if let Some(name) = PROTECTED.iter().find(|name| spec.authorize_params.contains_key(**name)) {
        return Err(format!("`authorize_params` cannot set `{name}`; to turn PKCE off, set `pkce` to false"));
    }
    for (name, value) in &spec.token_headers {
        let is_allowed =
            name.parse::<HeaderName>().is_ok_and(|name| !is_privileged_header(name.as_str()) || name == USER_AGENT);
        if !is_allowed || HeaderValue::from_str(value).is_err() {
            return Err("`token_headers` has a name that is invalid or reserved, or an invalid value".to_owned());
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
fn longest_values(spec: &OAuth2Spec) -> Result<Placeholders, String> {
    let mut values = Placeholders::public(spec)?;
    let claim_bytes: usize = values.expand("jwt_claims", &text_claims(spec))?.values().map(String::len).sum();
    values.set("jwt", &"0".repeat(TOKEN_BYTES_MAX.max(2 * claim_bytes)));
    ["refresh_token", "access_token"].iter().for_each(|name| values.set(name, &"0".repeat(TOKEN_BYTES_MAX)));
    ["code", "code_verifier", "redirect_uri"].iter().for_each(|name| values.set(name, &"0".repeat(CODE_BYTES)));
    values.add_secrets(spec)?;
    Ok(values)
}

fn check_placeholders(key: &str, templates: &Options, known: &[&str], values: &Placeholders) -> Result<(), String> {
    values.expand(key, templates)?;
    for (name, template) in templates {
        let mut is_valid = true;
        expand(template, |placeholder| {
            is_valid &= known.contains(&placeholder);
            ""
        });
        if !is_valid {
            return Err(format!("`{key}.{name}` may use only the placeholders {{{}}}", known.join("}, {")));
        }
    }
    Ok(())
}
