//! Tokens for an *installation*: a customer's copy of an app at a provider such as GitHub. There is no refresh token.
//! Instead, the provider issues each access token in exchange for a JWT that is signed with the app's private key.
//!
//! The app's key can get a token for any installation. After a user's consent, the provider redirects the browser to
//! the host's *callback* with the installation's ID. The user could change that ID, so it is used only if the provider
//! lists it among that user's installations. That list has every installation of which the user can read one
//! repository, so the user must also own its account. If the provider does not say who does, the user must
//! administer all of its repositories.
//!
//! The ID is not stored as a refresh token, although it plays that role. A refresh token proves access and an ID does
//! not, so importing a token must never claim an installation.

use std::collections::{BTreeMap, BTreeSet};

use forebay_api::ExpiryUnit;
use forebay_core::http::server_time;
use forebay_core::pointer;
use forebay_platform::outbound::Response;
use http::header::AUTHORIZATION;
use http::{Method, StatusCode};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::refusal::{self, Words};
use super::request::{Parameters, Placeholders, Provider, new_request, set_header};
use super::{Caller, Cause, TokenError, Tokens, failed, response};

pub(super) const PLACEHOLDER: &str = "{installation_id}";
const PAGE_SIZE: &str = "100";
const PAGES_MAX: usize = 30;
/// Maximum number of items that are taken from one page.
const PAGE_ITEMS_MAX: usize = 1_000;
/// Responses describe every installation of a page, or every repository of an installation.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The parts of a list of installations or repositories that are needed.
#[derive(Deserialize)]
#[serde(bound = "T: DeserializeOwned")]
struct Page<T> {
    #[serde(alias = "installations", alias = "repositories", deserialize_with = "first_items")]
    items: Vec<T>,
    total_count: Option<usize>,
}

/// Decodes at most [`PAGE_ITEMS_MAX`] items, each of which can be far larger in memory than in the response.
fn first_items<'de, D: Deserializer<'de>, T: DeserializeOwned>(list: D) -> Result<Vec<T>, D::Error> {
    let items = Vec::<&RawValue>::deserialize(list)?.into_iter().take(PAGE_ITEMS_MAX);
    items.map(|item| serde_json::from_str(item.get()).map_err(serde::de::Error::custom)).collect()
}

#[derive(Deserialize)]
struct Installation {
    /// A number or a string.
    id: Option<Box<RawValue>>,
    account: Option<Account>,
    target_type: Option<String>,
}

/// A user or an organization.
#[derive(Deserialize)]
struct Account {
    id: Option<u64>,
    login: Option<String>,
}

#[derive(Deserialize)]
struct Membership {
    state: String,
    role: String,
    organization: Account,
}

#[derive(Deserialize)]
struct Repository {
    id: u64,
    permissions: Permissions,
}

/// What the user may do in a repository.
#[derive(Deserialize)]
struct Permissions {
    admin: bool,
}

impl Installation {
    fn id(&self) -> Option<String> {
        Some(self.id.as_ref()?.get().trim_matches('"')).filter(|id| is_valid_id(id)).map(str::to_owned)
    }
}

/// Reads the provider's API with one token.
#[derive(Clone, Copy)]
struct Reader<'a> {
    caller: Caller<'a>,
    provider: &'a Provider<'a>,
    placeholders: &'a Placeholders,
    token: &'a str,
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
    let list_url =
        provider.spec.installations_url.as_deref().ok_or_else(|| failed("`installations_url` is not set"))?;
    let placeholders = provider.placeholders().map_err(failed)?;
    let user = Reader { caller, provider, placeholders: &placeholders, token: user_token };
    let is_chosen = |installation: &Installation| chosen.is_some() && installation.id().as_ref() == chosen;
    let accessible = user.list(list_url, is_chosen).await?;
    let installation = match (accessible.iter().position(is_chosen), chosen, accessible.as_slice()) {
        (Some(index), ..) => &accessible[index],
        (None, Some(_), _) => return Err(failed("the user has no access to the installation that the callback names")),
        // Mere consent to an app that was installed earlier names no installation.
        (None, None, [only]) => only,
        (None, None, _) => {
            return Err(failed("the callback names no installation, and the user does not have exactly one"));
        }
    };
    let id = installation.id().unwrap_or_default();
    let mut tokens = issue(caller, provider, &id).await?;
    let list_url = list_url.split_once('?').map_or(list_url, |(url, _)| url);
    let api = list_url.strip_suffix("/user/installations").ok_or_else(|| {
        failed("`installations_url` must end in `/user/installations`, so that the user's rights can be verified")
    })?;
    let is_entitled = match user.owns(api, installation).await {
        Some(is_owner) => is_owner,
        None => user.administers(api, &id, &tokens.access).await?,
    };
    if !is_entitled {
        return Err(failed(
            "the user can access only a part of the installation: an owner of its account must connect it",
        ));
    }
    // The app's `label` can name it.
    tokens.response["account"] = json!({"login": installation.account.as_ref().map(|account| &account.login)});
    Ok(Tokens { account: Some(id), ..tokens })
}

impl Reader<'_> {
    /// Returns whether the user is the installation's account, or an owner of it. `None` if the provider does not say,
    /// as for an app without the permission to read an organization's members.
    async fn owns(self, api: &str, installation: &Installation) -> Option<bool> {
        let owner = installation.account.as_ref().filter(|account| account.id.is_some())?;
        if installation.target_type.as_deref() == Some("User") {
            return Some(self.get::<Account>(&format!("{api}/user")).await.ok()?.id == owner.id);
        }
        let login = owner.login.as_deref().filter(|login| is_valid_id(login))?;
        let membership: Membership = self.get(&format!("{api}/user/memberships/orgs/{login}")).await.ok()?;
        Some(membership.state == "active" && membership.role == "admin" && membership.organization.id == owner.id)
    }

    /// Returns `true` if the installation `id`, whose own token is `token`, has repositories, and the user administers
    /// all of them. Such a user may also install the app.
    async fn administers(self, api: &str, id: &str, token: &str) -> Result<bool, TokenError> {
        let url = format!("{api}/user/installations/{id}/repositories");
        let visible = self.list(&url, |repository: &Repository| !repository.permissions.admin).await?;
        if visible.is_empty() || visible.iter().any(|repository| !repository.permissions.admin) {
            return Ok(false);
        }
        // Pages can overlap while the list changes.
        let distinct = BTreeSet::from_iter(visible.iter().map(|repository| repository.id)).len();
        let url = format!("{api}/installation/repositories?per_page=1");
        let all: Page<IgnoredAny> = Reader { token, ..self }.get(&url).await?;
        Ok(all.total_count == Some(distinct))
    }

    /// Returns the items of a list, up to the page that has one which `is_wanted`.
    async fn list<T: DeserializeOwned>(self, url: &str, is_wanted: impl Fn(&T) -> bool) -> Result<Vec<T>, TokenError> {
        let mut items = Vec::new();
        // Counting pages rather than following links keeps the token at the configured endpoint.
        for number in 1..=PAGES_MAX {
            let mut parameters = Parameters::new(url);
            parameters.suggest("per_page", PAGE_SIZE);
            parameters.set("page", &number.to_string());
            let page: Page<T> = self.get(&parameters.url_with_all()).await?;
            let is_empty = page.items.is_empty();
            items.extend(page.items);
            if is_empty || page.total_count.is_some_and(|total| items.len() >= total) || items.iter().any(&is_wanted) {
                return Ok(items);
            }
        }
        Err(failed(format!("the user has more than {PAGES_MAX} pages of installations or repositories")))
    }

    async fn get<T: DeserializeOwned>(self, url: &str) -> Result<T, TokenError> {
        let response = call(self.caller, self.provider, self.placeholders, Method::GET, url, self.token).await?;
        match serde_json::from_slice(pointer::strip_bom(&response.body)) {
            Ok(body) if response.status.is_success() => Ok(body),
            _ => {
                Err(failed(format!("HTTP {}, no list of the user's installations or rights", response.status.as_u16())))
            }
        }
    }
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
