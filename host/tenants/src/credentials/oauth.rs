//! The OAuth2 protocol as providers implement it: the consent URL, token requests and revocation.
//!
//! `links` calls this module to obtain a customer's first tokens, `refresh` to renew them, and `phases` to revoke them.
//! It stores nothing, and sends all requests through the HTTP client that has the SSRF guard.
//!
//! Each request starts from the parameters of the RFCs, which the credential's options replace or remove. Responses
//! are read tolerantly, because rejecting one over a detail would lose its refresh token.
//!
//! Invariants:
//! - No secret is part of the URL that a browser is sent to.
//! - Redirects are not followed, so secrets reach only the configured endpoints.
//! - Of a response, an error quotes only the status and the error code.

mod installation;
mod jwt;
mod option_error;
mod refusal;
mod request;
mod response;
#[cfg(test)]
mod tests;
mod validation;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use forebay_api::{ClientAuth, OAuth2Spec};
use forebay_core::model::names::TenantName;
use forebay_platform::env::Env;
use forebay_platform::offload;
use forebay_platform::outbound::{Client, Response};
use http::Request;
use http_body_util::Full;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::Instant;

use self::option_error::OptionError;
pub(super) use self::refusal::Cause;
pub(super) use self::request::Provider;
use self::request::{Parameters, Placeholders};
pub(super) use self::response::{decode, tokens};
pub(super) use self::validation::validate;
use super::TOKEN_BYTES_MAX;
use crate::TenantError;

pub(super) const RESPONSE_BYTES_MAX: usize = 256 * 1_024;
const JWT_BEARER_GRANT: &str = "urn:ietf:params:oauth:grant-type:jwt-bearer";

/// An authorization that awaits the user's consent.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PendingAuthorization {
    /// A random value that the provider's redirect repeats, and by which the host finds this authorization.
    pub(super) state: String,
    /// The secret of PKCE (RFC 7636). The consent URL has its digest, so a stolen code is useless without it.
    pub(super) verifier: String,
    pub(super) redirect_uri: String,
}

/// The grant to exchange for tokens.
#[derive(Clone, Copy)]
pub(super) enum Grant<'a> {
    /// The client's own secret or key. No user is involved.
    Client,
    RefreshToken(&'a str),
    /// The ID of an installation. The provider issues its tokens in exchange for a JWT that the app has signed. Either
    /// the operator has fixed the ID, or a user has proved access to it.
    Installation(&'a str),
    /// An authorization code, and all query parameters of the callback that brought it.
    Code {
        code: &'a str,
        pending: &'a PendingAuthorization,
        query: &'a BTreeMap<String, String>,
    },
}

#[derive(Clone)]
pub(super) struct Tokens {
    pub(super) access: String,
    pub(super) refresh: Option<String>,
    /// Zero if the access token has already expired, and `None` if its lifetime is unknown.
    pub(super) lifetime: Option<Duration>,
    /// The time for which the refresh token stays valid, if the provider states it.
    pub(super) refresh_lifetime: Option<Duration>,
    /// The response, which includes the tokens. If it cannot be decoded whole, only the values that are needed.
    pub(super) response: Value,
    /// The installation that the user has chosen, and has access to.
    pub(super) account: Option<String>,
}

/// A failed token request.
#[derive(thiserror::Error)]
#[error("token request failed: {reason}")]
pub(super) struct TokenError {
    reason: String,
    pub(super) cause: Cause,
    /// Whether the provider has refused the client's ID or secret. If a customer has entered those into a form, the
    /// caller takes that for the end of the grant.
    pub(super) blames_client: bool,
    /// The time for which the provider has asked to be left alone.
    pub(super) retry_after: Option<Duration>,
    /// A refresh token that came without a usable access token. The one that was sent may be spent.
    pub(super) refresh: Option<String>,
}

// A derived implementation would print the refresh token.
impl fmt::Debug for TokenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenError").field("reason", &self.reason).field("cause", &self.cause).finish_non_exhaustive()
    }
}

fn failed(reason: impl ToString) -> TokenError {
    TokenError {
        reason: reason.to_string(),
        cause: Cause::Unrelated,
        blames_client: false,
        retry_after: None,
        refresh: None,
    }
}

/// The means to call a provider on behalf of a credential's owner.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    pub(super) client: &'a Client,
    pub(super) tenant: Option<&'a TenantName>,
    pub(super) env: &'a Env,
    /// The deadline of all requests together.
    pub(super) deadline: Instant,
}

impl Caller<'_> {
    async fn call(&self, request: Request<Bytes>, bytes_max: usize) -> Result<Response, TokenError> {
        self.client.call(self.tenant, request.map(Full::new), bytes_max, self.deadline).await.map_err(failed)
    }
}

/// Returns the URL at which the user gives consent.
pub(super) fn authorize_url(spec: &OAuth2Spec, pending: &PendingAuthorization) -> Result<String, TenantError> {
    let url = spec.authorize_url.as_deref().ok_or_else(|| {
        TenantError::Conflict("the credential has no `authorize_url`; set it again with one".to_owned())
    })?;
    let conflict = |error: OptionError| TenantError::Conflict(error.to_string());
    let mut placeholders = Placeholders::public(spec).map_err(conflict)?;
    placeholders.set("redirect_uri", &pending.redirect_uri);
    let mut parameters = Parameters::new(url);
    parameters.suggest("response_type", "code");
    parameters.suggest("client_id", &spec.client_id);
    parameters.suggest("scope", placeholders.get("scope"));
    parameters.set("redirect_uri", &pending.redirect_uri);
    parameters.apply(&placeholders.expand("authorize_params", &spec.authorize_params).map_err(conflict)?);
    // These come after the operator's options, which must not be able to replace them.
    parameters.set("state", &pending.state);
    if uses_pkce(spec) {
        parameters
            .set("code_challenge", &BASE64URL_NOPAD.encode(digest(&SHA256, pending.verifier.as_bytes()).as_ref()));
        parameters.set("code_challenge_method", "S256");
    }
    Ok(parameters.url_with_all())
}

/// Returns `true` if the client uses PKCE. By default, an app that is installed does not: the installation page drops
/// the challenge, and the provider then refuses a token request that has a verifier.
fn uses_pkce(spec: &OAuth2Spec) -> bool {
    spec.pkce.unwrap_or(spec.installation_token_url.is_none())
}

/// Exchanges a grant for tokens. No request is repeated.
///
/// A tenant can choose the key to sign with and the server whose responses are parsed, and thereby the CPU cost. The
/// work is therefore offloaded, and counts against that tenant's share.
pub(super) async fn exchange(caller: Caller<'_>, spec: &OAuth2Spec, grant: Grant<'_>) -> Result<Tokens, TokenError> {
    let tokens = Box::pin(offload::run(caller.tenant, request_tokens(caller, spec, grant))).await?;
    if tokens.refresh.iter().chain([&tokens.access]).any(|token| token.len() > TOKEN_BYTES_MAX) {
        let error = failed(format!("the provider has issued a token of more than {TOKEN_BYTES_MAX} bytes"));
        let is_refresh = matches!(grant, Grant::RefreshToken(_));
        let refresh = tokens.refresh.filter(|token| is_refresh && token.len() <= TOKEN_BYTES_MAX);
        return Err(TokenError { refresh, ..error });
    }
    Ok(tokens)
}

async fn request_tokens(caller: Caller<'_>, spec: &OAuth2Spec, grant: Grant<'_>) -> Result<Tokens, TokenError> {
    let provider = Provider::new(spec, caller.env).map_err(failed)?;
    if let Grant::Installation(id) = grant {
        return installation::issue(caller, &provider, id).await;
    }
    let request = token_request(&provider, grant)?;
    let response = caller.call(request, RESPONSE_BYTES_MAX).await?;
    let mut tokens = tokens(spec, &response, grant, caller.env.now())?;
    if swaps_access_tokens(spec) {
        // Such a provider has no refresh tokens, and issues the next access token in exchange for the current one. That
        // is therefore stored as the refresh token too.
        tokens.refresh = Some(tokens.access.clone());
        tokens.refresh_lifetime = tokens.lifetime;
    }
    match grant {
        // The user's token only proves access to an installation. The tokens to keep are the installation's.
        Grant::Code { query, .. } if spec.installation_token_url.is_some() => {
            installation::connect(caller, &provider, &tokens.access, query).await
        }
        _ => Ok(tokens),
    }
}

/// Returns `true` if a refresh sends the current access token.
fn swaps_access_tokens(spec: &OAuth2Spec) -> bool {
    spec.refresh_params.values().any(|value| value.contains("{access_token}"))
}

/// Builds the request to the token endpoint.
pub(super) fn token_request(provider: &Provider<'_>, grant: Grant<'_>) -> Result<Request<Bytes>, TokenError> {
    let spec = provider.spec;
    let mut placeholders = provider.placeholders().map_err(failed)?;
    // `suggest` gives way to a parameter in the query of the configured URL, whereas `set` replaces it.
    let mut parameters = Parameters::new(provider.token_url());
    match grant {
        Grant::Installation(_) => return Err(failed("an installation has no token request")),
        // Unless the key is meant to authenticate the client, the JWT that it signs is itself the grant (RFC 7523).
        Grant::Client if spec.private_key.is_some() && spec.client_auth != ClientAuth::PrivateKeyJwt => {
            parameters.suggest("grant_type", JWT_BEARER_GRANT);
            parameters.set("assertion", placeholders.get("jwt"));
            // A provider that hands out JSON key files for service accounts, as Google does, reads the scopes from the
            // JWT.
            if !provider.has_key_file() {
                parameters.suggest("scope", placeholders.get("scope"));
            }
        }
        Grant::Client => {
            parameters.suggest("grant_type", "client_credentials");
            parameters.suggest("scope", placeholders.get("scope"));
        }
        Grant::RefreshToken(token) => {
            parameters = Parameters::new(spec.refresh_url.as_deref().unwrap_or(provider.token_url()));
            if spec.refresh_url.is_some() {
                parameters.suggest("grant_type", "refresh_token");
            } else {
                // A grant type in the query of `token_url` is meant for the first request, and must be replaced.
                parameters.set("grant_type", "refresh_token");
            }
            parameters.set("refresh_token", token);
            placeholders.set("refresh_token", token);
            placeholders.set("access_token", token);
        }
        Grant::Code { code, pending, .. } => {
            parameters.suggest("grant_type", "authorization_code");
            let verifier = if uses_pkce(spec) { pending.verifier.as_str() } else { "" };
            for (name, value) in [("code", code), ("redirect_uri", &pending.redirect_uri), ("code_verifier", verifier)]
            {
                parameters.set(name, value);
                placeholders.set(name, value);
            }
        }
    }
    let is_refresh = matches!(grant, Grant::RefreshToken(_));
    if is_refresh {
        provider.request(parameters, "refresh_params", &spec.refresh_params, &placeholders)
    } else {
        parameters.apply(&spec.secret_params);
        provider.request(parameters, "token_params", &spec.token_params, &placeholders)
    }
}

/// Revokes the grant behind these tokens, if the provider has an endpoint for that. Succeeds if it has already ended.
pub(super) async fn revoke(
    caller: Caller<'_>,
    spec: &OAuth2Spec,
    access_token: Option<&str>,
    refresh_token: Option<&str>,
) -> Result<(), TokenError> {
    Box::pin(offload::run(caller.tenant, request_revocation(caller, spec, access_token, refresh_token))).await
}

async fn request_revocation(
    caller: Caller<'_>,
    spec: &OAuth2Spec,
    access_token: Option<&str>,
    refresh_token: Option<&str>,
) -> Result<(), TokenError> {
    let access = access_token.map(|token| ("access_token", token));
    let refresh = refresh_token.map(|token| ("refresh_token", token));
    let (Some(url), Some((kind, token))) = (&spec.revoke_url, refresh.or(access)) else { return Ok(()) };
    let provider = Provider::new(spec, caller.env).map_err(failed)?;
    let mut placeholders = provider.placeholders().map_err(failed)?;
    for (name, token) in access.into_iter().chain(refresh) {
        placeholders.set(name, token);
    }
    let mut parameters = Parameters::new(url);
    parameters.set("token", token);
    // If the options choose the token to send, the hint could describe the wrong one.
    if !spec.revoke_params.contains_key("token") {
        parameters.suggest("token_type_hint", kind);
    }
    let request = provider.request(parameters, "revoke_params", &spec.revoke_params, &placeholders)?;
    let response = caller.call(request, RESPONSE_BYTES_MAX).await?;
    let body = decode(&response);
    let error = refusal::error(&response, &body, caller.env.now());
    let is_accepted = response.status.is_success() && !body["error"].is_string();
    if is_accepted || error.cause == Cause::Revoked { Ok(()) } else { Err(error) }
}
