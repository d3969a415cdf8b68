//! Tokens for an *installation*: a customer's copy of an app at a provider such as GitHub. There is no refresh token.
//! Instead, the provider issues each access token in exchange for a JWT that is signed with the app's private key.
//!
//! The app's key can get a token for any installation. After a user's consent, the provider redirects the browser to
//! the host's *callback* with the installation's ID. The user could change that ID, so it is used only if the provider
//! lists it among that user's installations.

use std::collections::BTreeMap;

use forebay_api::ExpiryUnit;
use forebay_core::http::server_time;
use forebay_core::pointer;
use forebay_platform::outbound::Response;
use http::header::AUTHORIZATION;
use http::{Method, StatusCode};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::refusal::{self, Words};
use super::request::{Parameters, Placeholders, Provider, new_request, set_header};
use super::{Caller, Cause, TokenError, Tokens, failed, response};

pub(super) const PLACEHOLDER: &str = "{installation_id}";
const PAGE_SIZE: &str = "100";
const PAGES_MAX: usize = 30;
/// Maximum number of installations that are taken from one page.
const PAGE_ITEMS_MAX: usize = 1_000;
/// Responses describe every installation of a page, or every repository of an installation.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The parts of a list of installations that are needed.
#[derive(Deserialize)]
struct Page<'a> {
    #[serde(borrow)]
    installations: Vec<Installation<'a>>,
    total_count: Option<u64>,
}

#[derive(Deserialize)]
struct Installation<'a> {
    /// A number or a string.
    #[serde(borrow)]
    id: Option<&'a RawValue>,
}

/// Returns `true` if `id` can be part of a URL's path without changing the rest of it.
pub(super) fn is_valid_id(id: &str) -> bool {
    (1..=64).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// Gets a token for the installation `id`.
pub(super) async fn issue(caller: Caller<'_>, provider: &Provider<'_>, id: &str) -> Result<Tokens, TokenError> {
    let url = match &provider.spec.installation_token_url {
        Some(url) if is_valid_id(id) => url.replace(PLACEHOLDER, id),
        _ => return Err(failed("the installation ID is malformed")),
    };
    let placeholders = provider.placeholders().map_err(failed)?;
    let response = call(caller, provider, &placeholders, Method::POST, &url, placeholders.get("jwt")).await?;
    let body = match response::decode(&response) {
        // A response that lists many repositories is too large to decode.
        Value::Null => pointer::find(&response.body, [Some("/token"), Some("/expires_at")])
            .map_or(Value::Null, |[token, expires_at]| json!({"token": token, "expires_at": expires_at})),
        body => body,
    };
    let now = caller.env.now();
    let Some(access) = response::token(&body["token"]) else {
        // `Cause::Revoked` means that the customer has to connect again. A 404 without JSON may come from a proxy, and
        // so does not show that the app was uninstalled.
        let is_removed = response.status == StatusCode::NOT_FOUND && body.is_object();
        let is_suspended = response.status == StatusCode::FORBIDDEN && Words::of(&body).include("suspended");
        let cause = if is_removed || is_suspended { Cause::Revoked } else { Cause::Unrelated };
        return Err(TokenError { cause, ..refusal::error(&response, &body, now) });
    };
    let lifetime = response::lifetime(&body["expires_at"], ExpiryUnit::Seconds, server_time(&response.headers, now));
    Ok(Tokens { access, refresh: None, lifetime, refresh_lifetime: None, response: body, account: None })
}

/// Verifies the installation that a callback names, and gets a token for it. The user's token is not kept.
pub(super) async fn connect(
    caller: Caller<'_>,
    provider: &Provider<'_>,
    user_token: &str,
    query: &BTreeMap<String, String>,
) -> Result<Tokens, TokenError> {
    let chosen = query.get("installation_id");
    // The user may not install the app, and has only asked an owner of the organization to do so.
    if chosen.is_none() && query.contains_key("setup_action") {
        return Err(failed("the app is not installed yet: connect again once an owner has approved the request"));
    }
    let accessible = list(caller, provider, user_token, chosen).await?;
    let id = match (chosen, accessible.as_slice()) {
        (Some(id), _) if accessible.contains(id) => id,
        (Some(_), _) => return Err(failed("the user has no access to the installation that the callback names")),
        // Mere consent to an app that was installed earlier names no installation.
        (None, [only]) => only,
        (None, _) => return Err(failed("the callback names no installation, and the user does not have exactly one")),
    };
    Ok(Tokens { account: Some(id.clone()), ..issue(caller, provider, id).await? })
}

/// Returns the IDs of the user's installations, up to the page that contains `wanted`.
async fn list(
    caller: Caller<'_>,
    provider: &Provider<'_>,
    user_token: &str,
    wanted: Option<&String>,
) -> Result<Vec<String>, TokenError> {
    let url = provider.spec.installations_url.as_deref().ok_or_else(|| failed("`installations_url` is not set"))?;
    let placeholders = provider.placeholders().map_err(failed)?;
    let mut ids = Vec::new();
    // Counting pages rather than following links keeps the user's token at the configured endpoint.
    for page in 1..=PAGES_MAX {
        let mut parameters = Parameters::new(url);
        parameters.suggest("per_page", PAGE_SIZE);
        parameters.set("page", &page.to_string());
        let response =
            call(caller, provider, &placeholders, Method::GET, &parameters.url_with_all(), user_token).await?;
        let body: Option<Page> = serde_json::from_slice(pointer::strip_bom(&response.body)).ok();
        let Page { installations, total_count } = match body {
            Some(page) if response.status.is_success() => page,
            _ => return Err(failed(format!("HTTP {}, no list of the user's installations", response.status.as_u16()))),
        };
        let listed = installations.iter().take(PAGE_ITEMS_MAX).filter_map(|installation| installation.id);
        ids.extend(listed.map(|id| id.get().trim_matches('"')).filter(|id| is_valid_id(id)).map(str::to_owned));
        let is_last = installations.is_empty() || total_count.is_some_and(|total| ids.len() as u64 >= total);
        if is_last || wanted.is_some_and(|id| ids.contains(id)) {
            return Ok(ids);
        }
    }
    Err(failed(format!("the user has more than {PAGES_MAX} pages of installations")))
}

async fn call(
    caller: Caller<'_>,
    provider: &Provider<'_>,
    placeholders: &Placeholders,
    method: Method,
    url: &str,
    bearer: &str,
) -> Result<Response, TokenError> {
    let mut request = new_request(method, url, String::new())?;
    provider.add_headers(&mut request, placeholders)?;
    set_header(&mut request, AUTHORIZATION, &format!("Bearer {bearer}"))?;
    caller.call(request, RESPONSE_BYTES_MAX).await
}
