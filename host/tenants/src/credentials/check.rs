//! Sends an app's *check*: one request with a grant, which shows that it works and whose it is.
//!
//! The check is sent like a flow's request, with the settings of the app's destination, and its response is masked.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_api::{CredentialSpec, OAuth2Spec};
use forebay_core::http::{Hop, Redirects, Verdict};
use forebay_core::model::destination::{Destinations, HttpTarget};
use forebay_core::model::names::CredentialName;
use forebay_core::model::url;
use forebay_platform::env;
use forebay_platform::outbound::{CallFailure, Response};
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method};
use http_body_util::Full;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout_at;

use super::app_spec::AppKeys;
use super::oauth::{self, Caller};
use super::refresh::Session;
use super::revealed::check_api_url;
use super::template::{self, Variables};
use super::{ActiveCredential, CredentialId, Credentials, Document, Resolved};
use crate::{Access, Exchange, ExchangeError, SignedBody};

/// Time allowed for a check, for which a customer is waiting.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Why a check has no response to read. The messages are for the operator.
#[derive(Debug, thiserror::Error)]
pub(super) enum CheckError {
    /// The provider does not accept the grant for this request.
    #[error("{0}")]
    Rejected(String),
    /// It may succeed later.
    #[error("{0}")]
    Failed(String),
}

pub(super) fn failed(cause: impl ToString) -> CheckError {
    CheckError::Failed(cause.to_string())
}

/// Returns the base URL of a `check`, and the path below that. `base` applies if the check is only a path.
pub(super) fn target(check: &str, variables: &Variables, base: Option<&str>) -> Option<(HttpTarget, String)> {
    let check = template::expand(check, variables, &Value::Null).ok()?;
    let (base, path) = if check.starts_with('/') {
        (url::parse(base?).ok()?, check)
    } else {
        let url = url::parse(&check).ok()?;
        (url::parse(&url::origin(&url)).ok()?, url.path_and_query()?.to_string())
    };
    url::check_path(&path).ok()?;
    Some((HttpTarget::new(base), path))
}

/// Returns the URL that a check's path is below, if it is known and the app allows it.
fn base_url(app: AppKeys<'_>, document: &Document, token_response: &Value) -> Result<String, CheckError> {
    let expand = |text: &str| template::expand(text, &document.variables, token_response).ok();
    let unknown = || failed("the API URL, which the check is below, is unknown");
    let Some(api_url) = app.api_url else { return expand(url::split_origin(app.proof_url).0).ok_or_else(unknown) };
    let text = document.revealed.api_url.clone().or_else(|| expand(api_url)).ok_or_else(unknown)?;
    check_api_url(app, &document.variables, &text).map_err(|problem| failed(format!("the API URL {problem}")))?;
    Ok(text)
}

impl Document {
    /// Returns a connection that exists only in memory, so that tokens can be checked before they are stored.
    pub(super) fn with_tokens(client: &OAuth2Spec, session: &Session, variables: &Variables) -> Self {
        let resolved = Resolved {
            spec: CredentialSpec::Oauth2(client.clone()),
            app_version: None,
            secrets: Vec::new(),
            app_secrets: Vec::new(),
            app_retired: Vec::new(),
        };
        Self { resolved: Some(resolved), session: session.clone(), variables: variables.clone(), ..Self::connection() }
    }
}

impl Credentials {
    /// Supplies the destinations whose settings checks use. Only the first call counts.
    pub fn follow_destinations(&self, destinations: watch::Receiver<Arc<Destinations>>) {
        _ = self.destinations.set(destinations);
    }

    /// Sends the app's check with the grant of the resolved connection `document`, and returns the response. That is
    /// null if there is no check, or if the body is neither JSON nor form-encoded, or is large.
    ///
    /// The caller holds a permit for token requests.
    pub(super) async fn check(
        &self,
        caller: Caller<'_>,
        id: &CredentialId,
        app: AppKeys<'_>,
        document: &Document,
        token_response: &Value,
    ) -> Result<Value, CheckError> {
        let Some(check) = app.check else { return Ok(Value::Null) };
        let base = check.starts_with('/').then(|| base_url(app, document, token_response)).transpose()?;
        let (mut target, path) =
            target(check, &document.variables, base.as_deref()).ok_or_else(|| failed("the check has no valid URL"))?;
        self.apply_destination(&id.name, &mut target, &path);
        let credential = Arc::new(ActiveCredential::new(&id.key(), document.clone()).map_err(failed)?);
        let access = Access::with_credential(self, &id.name, credential, target.url.clone());
        let access = access.map_err(|postponement| failed(postponement.reason))?;
        let body = if app.check_body.is_empty() { Bytes::new() } else { json!(app.check_body).to_string().into() };
        let caller = Caller { deadline: caller.deadline.min(env::deadline(CHECK_TIMEOUT)), ..caller };
        timeout_at(caller.deadline, Box::pin(send(caller, &target, path, &body, &access))).await.map_err(failed)?
    }

    /// Copies the headers, response rules and protocol of the destination that uses `app` to `check`.
    ///
    /// If several destinations use the app, the one whose URL has the longest common prefix with the check's is taken.
    /// An exact match is not required, because the customer's own host may take the place of a destination's.
    fn apply_destination(&self, app: &CredentialName, check: &mut HttpTarget, path: &str) {
        let Some(destinations) = self.destinations() else { return };
        let checked = format!("{}{path}", check.url.to_string().trim_end_matches('/'));
        let of_app = destinations.shared().filter(|destination| destination.access.credential.as_ref() == Some(app));
        let targets = of_app.filter_map(|destination| destination.http());
        if let Some(own) = targets.max_by_key(|target| common_prefix_bytes(target, &checked)) {
            check.headers.clone_from(&own.headers);
            check.response_rules.clone_from(&own.response_rules);
            check.http2 = own.http2;
        }
    }
}

/// Returns the length of the prefix that the base URL of `target` has in common with `other_url`.
fn common_prefix_bytes(target: &HttpTarget, other_url: &str) -> usize {
    let base = format!("{}{}", url::origin(&target.url), target.url.path());
    base.bytes().zip(other_url.bytes()).take_while(|(left, right)| left == right).count()
}

/// Sends a `POST` of `body`, or a `GET` if that is empty.
async fn send(
    caller: Caller<'_>,
    target: &HttpTarget,
    path: String,
    body: &Bytes,
    access: &Access,
) -> Result<Value, CheckError> {
    let send = |mut hop: Hop, mut headers| async move {
        access
            .sign(&mut hop, &mut headers, SignedBody::Bytes(body))
            .map_err(|error| CallFailure::Denied(error.to_string()))?;
        let request = access.request(target, hop, headers, Full::new(body.clone()));
        caller.client.send(caller.tenant, request, caller.deadline).await
    };
    let json = HeaderValue::from_static("application/json");
    let mut headers = HeaderMap::new();
    // Some APIs have their version in the destination's `Accept` header, which a header of the request would override.
    if target.headers.iter().all(|(name, _)| *name != ACCEPT) {
        headers.insert(ACCEPT, json.clone());
    }
    let mut method = Method::GET;
    if !body.is_empty() {
        method = Method::POST;
        headers.insert(CONTENT_TYPE, json);
    }
    // Redirects are not followed, because a wrong key is often redirected to a login page with the status 200.
    let exchange = Exchange { method, target: path.into(), headers, hosts: &[], redirects: Redirects::Manual };
    let mut reply = exchange.run(target, access, send).await.map_err(|error| match error {
        ExchangeError::Invalid(reason) => failed(reason),
        ExchangeError::Send(failure) => failed(failure),
    })?;
    // A response rule may look at the start of the body, as for an API that reports errors with the status 200.
    if reply.needs_prefix() {
        reply.read_prefix().await.map_err(failed)?;
    }
    let answer = format!("the check returned HTTP {}", reply.status.as_u16());
    match reply.judge(caller.env.now()).verdict {
        Verdict::Success => {}
        Verdict::Throttled(_) | Verdict::Transient(_) | Verdict::Uncertain(_) => return Err(failed(answer)),
        Verdict::Unauthorized(_) | Verdict::Refused | Verdict::Answer => return Err(CheckError::Rejected(answer)),
    }
    let fits = reply.body.fill(oauth::RESPONSE_BYTES_MAX as u64).await.map_err(failed)?;
    let body = if fits { reply.body.into_bytes().await } else { Bytes::new() };
    Ok(oauth::decode(&Response { status: reply.status, headers: reply.headers, body }))
}
