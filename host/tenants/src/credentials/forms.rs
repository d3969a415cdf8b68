//! Tries the key that a customer has entered into a form at its provider (APP-22).
//!
//! A *form* is the kind of app whose customers connect by entering a key instead of giving OAuth2 consent. The entered
//! [fields](super::fields) are the connection's *grant*. They are put into the form's `credential` whenever the
//! connection is loaded, which then works like any credential of that type. Before the fields are stored,
//! [`Credentials::try_fields`] sends the form's `check`, a GET request that succeeds only with a valid key.
//!
//! An *app* is an operator's definition of how tenants connect to a provider, and a *connection* is one tenant's
//! credential for it. *Connect flows* are the `on_connect` functions of packs, which run with a new grant and refuse it
//! by failing.
//!
//! Invariants:
//! - Fields replace a working grant only after the check and the connect flows have accepted them.
//! - No field can choose the domain that a secret is sent to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_api::FormSpec;
use forebay_core::http::{Hop, Redirects, Verdict};
use forebay_core::model::destination::{Destinations, HttpTarget};
use forebay_core::model::names::CredentialName;
use forebay_core::model::url;
use forebay_platform::env;
use forebay_platform::outbound::{CallFailure, Response};
use http::header::ACCEPT;
use http::{HeaderMap, HeaderValue, Method};
use http_body_util::Full;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::timeout_at;

use super::app_spec::proof_url;
use super::fields::{check_fields, check_target, resolve, subdomains};
use super::oauth::{self, Caller, Grant};
use super::phases::PhaseKind;
use super::refresh::Session;
use super::revealed::{Refusal, Revealed};
use super::{ActiveCredential, CredentialId, Credentials, Document, NewGrant, spec};
use crate::{Access, Exchange, ExchangeError, SignedBody, TenantError, random_token};

/// Time allowed for checking a key, for which a customer is waiting.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Why the fields of a form were not accepted. The message is for the customer, and the variant's name is the error
/// code.
#[derive(Debug, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum FormError {
    #[error("Check what you have entered: {0}.")]
    InvalidField(#[from] TenantError),
    /// The string is a detail for the operator, as is that of [`Self::CheckFailed`].
    #[error("The provider did not accept these details. Check that they are complete, and have not expired.")]
    KeyRejected(String),
    #[error("The provider could not be asked about these details. Check them, or try again shortly.")]
    CheckFailed(String),
    #[error("Too many keys have been tried. Try again in ten minutes.")]
    TooManyAttempts,
}

impl Credentials {
    /// Supplies the destinations whose settings the checks of keys use. Only the first call counts.
    pub fn follow_destinations(&self, destinations: watch::Receiver<Arc<Destinations>>) {
        _ = self.destinations.set(destinations);
    }

    /// Copies the headers, response rules and protocol of the destination that uses `app` to `check`, so that the check
    /// is sent like a flow's request. A *destination* is a configured API that flows call, and its response rules say
    /// which responses are failures despite their status.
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

    /// Fails if nothing would try a key for `id` before it replaces a working one.
    pub(super) fn require_check(&self, id: &CredentialId, form: &FormSpec) -> Result<(), TenantError> {
        // A key is tried by the form's `check`, by the token endpoint if it belongs to an OAuth2 client, or by a
        // connect flow.
        if proof_url(form).is_some() || (self.flow_check.read())(id, PhaseKind::Connecting) {
            return Ok(());
        }
        Err(TenantError::Conflict(format!(
            "nothing would check a key for app `{}`: set its `check`, or give the tenant a pack with an `on_connect` flow",
            id.name
        )))
    }

    /// Tries the fields of a form at the provider, and returns the grant.
    ///
    /// The provider's response may *reveal* the customer's account and API URL. The inner error means that the key
    /// works, but the response lacks a value that the form needs for those.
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
        // This connection exists only in memory, so that the key can be sent like a stored credential.
        let mut document = Document { resolved: Some(resolved), ..Document::connection() };
        document.session.id = random_token(&self.env);

        let key = id.key();
        let caller = Caller { deadline: env::deadline(CHECK_TIMEOUT), ..self.caller(&key, &document) };
        // Checks share the host's limit on concurrent token requests, which is divided fairly among the tenants.
        let _permit = timeout_at(caller.deadline, self.permits.acquire(id.tenant.as_ref(), 1)).await.map_err(failed)?;
        let mut response = Value::Null;
        // If the fields make an OAuth2 client, getting a token is the first test, and the check needs that token.
        if let Some(client) = document.oauth2() {
            let requested_at = self.env.now();
            let grant = document.session.grant(client).unwrap_or(Grant::Client);
            let tokens = oauth::exchange(caller, client, grant).await.map_err(failed)?;
            response = tokens.response.clone();
            document.session = self.next_session(Session::default(), Ok(tokens), requested_at);
        }
        if let Some((mut target, path)) = check_target(form, &variables) {
            self.apply_destination(&id.name, &mut target, &path);
            let credential = Arc::new(ActiveCredential::new(&key, document.clone())?);
            let access = Access::with_credential(self, &id.name, credential, target.url.clone());
            let access = access.map_err(|postponement| failed(postponement.reason))?;
            response = timeout_at(caller.deadline, check(caller, &target, path, &access)).await.map_err(failed)??;
        }
        let revealed = Revealed::from_response(form.into(), &variables, &response);
        Ok(revealed.map(|revealed| NewGrant { session: document.session, variables, fields, revealed }))
    }
}

/// Returns the length of the prefix that the base URL of `target` has in common with `other_url`.
fn common_prefix_bytes(target: &HttpTarget, other_url: &str) -> usize {
    let base = format!("{}{}", url::origin(&target.url), target.url.path());
    base.bytes().zip(other_url.bytes()).take_while(|(left, right)| left == right).count()
}

fn failed(cause: impl ToString) -> FormError {
    FormError::CheckFailed(cause.to_string())
}

/// Sends the check like a flow's request, and returns the response with all copies of the key overwritten. The result
/// is null if the body is neither JSON nor form-encoded, or is large.
async fn check(caller: Caller<'_>, target: &HttpTarget, path: String, access: &Access) -> Result<Value, FormError> {
    let send = |mut hop: Hop, mut headers| async move {
        access
            .sign(&mut hop, &mut headers, SignedBody::Bytes(&[]))
            .map_err(|error| CallFailure::Denied(error.to_string()))?;
        caller.client.send(caller.tenant, access.request(target, hop, headers, Full::default()), caller.deadline).await
    };
    let mut headers = HeaderMap::new();
    // Some APIs have their version in the destination's `Accept` header, which a header of the request would override.
    if target.headers.iter().all(|(name, _)| *name != ACCEPT) {
        headers.insert(ACCEPT, HeaderValue::from_static("application/json"));
    }
    // Redirects are not followed, because a wrong key is often redirected to a login page with the status 200.
    let exchange =
        Exchange { method: Method::GET, target: path.into(), headers, hosts: &[], redirects: Redirects::Manual };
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
        Verdict::Unauthorized(_) | Verdict::Refused | Verdict::Answer => return Err(FormError::KeyRejected(answer)),
    }
    let fits = reply.body.fill(oauth::RESPONSE_BYTES_MAX as u64).await.map_err(failed)?;
    let body = if fits { reply.body.into_bytes().await } else { Bytes::new() };
    Ok(oauth::decode(&Response { status: reply.status, headers: reply.headers, body }))
}
