//! Lets `tests/fuzz` call the parsers of this module without a store or a network. The host does not use it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_api::{AwsSpec, CredentialSpec, OAuth2Spec};
use forebay_core::http::Hop;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_platform::outbound::Response;
use http::{HeaderMap, Request, Uri};
use serde_json::Value;

use super::aws::{AwsKey, AwsSigner, SignedBody};
pub use super::links::fuzzing::{callback_code, claimed_credential, is_referred_by, link_cookies, return_location};
use super::oauth::{self, Cause, Grant, Provider};
use super::revealed::{Revealed, check_api_url, rebase};
use super::template::{self, Variables};

/// What a token response grants.
pub struct Granted {
    /// The access token.
    pub access: String,
    /// Its lifetime, if known.
    pub lifetime: Option<Duration>,
    /// The base URL for this customer's requests, if the response names an API URL that the client allows. Some
    /// providers have a separate host for each customer or region.
    pub base_url: Option<Uri>,
}

/// A token response that grants nothing.
pub struct Denied {
    /// The message for logs and the API.
    pub message: String,
    /// Whether the response says that the customer's consent has ended, so that the customer has to connect again.
    pub is_revoked: bool,
}

/// Reads the response to a client's token request, for a destination whose base URL is `destination`.
///
/// # Errors
///
/// Fails if the response is a refusal or has no usable access token.
pub fn read_token_response(
    client: &OAuth2Spec,
    destination: &Uri,
    response: &Response,
    now: Timestamp,
) -> Result<Granted, Denied> {
    let tokens = oauth::tokens(client, response, Grant::Client, now)
        .map_err(|error| Denied { message: error.to_string(), is_revoked: error.cause == Cause::Revoked })?;
    let variables = Variables::new();
    let revealed = Revealed::from_tokens(client.into(), &variables, &tokens, &Value::Null);
    let api_url = revealed.ok().and_then(|revealed| revealed.api_url);
    let api_url = api_url.and_then(|text| check_api_url(client.into(), &variables, &text).ok());
    let base_url = api_url.map(|api_url| rebase(destination, &api_url));
    Ok(Granted { access: tokens.access, lifetime: tokens.lifetime, base_url })
}

/// Returns `true` if a credential with this client can be set.
pub fn is_valid_client(client: &OAuth2Spec) -> bool {
    super::spec::validate(&CredentialSpec::Oauth2(client.clone())).is_ok()
}

/// Builds the request for a first token, or else for a refresh. The client need not be valid.
///
/// # Errors
///
/// Fails if the client's private key, templates or URL do not yield a request.
pub fn build_token_request(
    client: &OAuth2Spec,
    refresh_token: Option<&str>,
    env: &Env,
) -> Result<Request<Bytes>, String> {
    let grant = refresh_token.map_or(Grant::Client, Grant::RefreshToken);
    let provider = Provider::new(client, env).map_err(|error| error.to_string())?;
    oauth::token_request(&provider, grant).map_err(|error| error.to_string())
}

/// Gives `value` to every variable of an endpoint's URL, such as `{shop}` in `https://{shop}.example.com`, if the
/// template and the value are allowed.
pub fn expand_endpoint(url: &str, value: &str) -> Option<String> {
    if template::check(url).is_err() || !template::has_fixed_domain(url) {
        return None;
    }
    let value = template::normalize_value(value)?;
    let variables = template::variables(url).map(|name| (name.to_owned(), value.clone())).collect();
    template::expand(url, &variables, &Value::Null).ok()
}

/// Signs a request to AWS before any redirect. Returns `None` if it cannot be signed.
pub fn sign_for_aws(key: &AwsSpec, hop: &mut Hop, headers: &mut HeaderMap, body: &[u8], env: Env) -> Option<()> {
    let signer = AwsSigner::new(&Arc::new(AwsKey::new(key).ok()?), &hop.url, env).ok()?;
    signer.sign(hop, headers, SignedBody::Bytes(body)).ok()
}
