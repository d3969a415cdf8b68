//! Sends the calls of batch reads over HTTP.
//!
//! A reader's calls use its destination's base URL, credential and rate limits, as messages do. Unlike messages, they
//! are sent directly while the events wait in their executors, and nothing about them is stored first.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::http::{Hop, Redirects};
use forebay_core::model::account::AccountStamp;
use forebay_core::model::connection::{AccountError, ConnectionEntry, ConnectionId, Roster};
use forebay_core::model::destination::{Destination, Destinations, StepTerms};
use forebay_core::model::failure::FailureClass;
use forebay_core::model::names::{ConnectionName, CredentialName, DestinationName, TenantName};
use forebay_core::model::pack::Reader;
use forebay_platform::env::{self, Env};
use forebay_platform::outbound::{CallFailure, Client};
use forebay_tenants::{
    Access, Exchange, ExchangeError, Judgement, Postponement, PostponementReason, SignedBody, Tenants, Traffic,
};
use forebay_wasm::{ReadRequest, ReadResponse};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::Uri;
use http_body_util::Full;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::bisect::SuspectedCause;
use super::transport::{CallOutcome, ReadCallError, ReadTransport, ReaderCall, is_decoded, response_error};

/// Longest wait for a token or a rate limit. After that, the events release their executors and are retried.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Calls providers over the network.
pub struct DestinationTransport {
    /// The guarded outbound client.
    pub client: Client,
    /// The host's current destinations.
    pub destinations: watch::Receiver<Arc<Destinations>>,
    /// Source of credentials, rate limits and bindings.
    pub tenants: Tenants,
    /// The clock.
    pub env: Env,
}

impl DestinationTransport {
    async fn send(&self, call: ReaderCall<'_>, deadline: Instant) -> Result<ReadResponse, ReadCallError> {
        let reader = call.reader;
        let name = &reader.destination;
        let destinations = Arc::clone(&self.destinations.borrow());
        let destination = destinations.get(name).ok_or_else(|| {
            let reason = format!("unknown destination: run forebay destination set {name} url=https://…");
            ReadCallError::transient(CallOutcome::Denied, reader, None, reason)
        })?;
        let Some(target) = destination.http() else {
            let reason = format!("`{name}` is a SQL destination: call its statements in the flow, with `query`");
            return Err(ReadCallError::permanent(CallOutcome::Denied, reader, reason));
        };
        let access = self.access(&call, destination, deadline).await?;
        let deadline = reader.timeout.map_or(deadline, |timeout| env::deadline(timeout).min(deadline));
        let ReadRequest { method, path, headers, body } = call.request;
        // The guest has built the request from the keys, so one of them may be what makes it invalid.
        let invalid = |reason: String| {
            ReadCallError::permanent(CallOutcome::Denied, reader, reason).with_cause(SuspectedCause::Key)
        };
        // This sends one hop: the request itself, or one to which it is redirected. A redirect can turn it into a `GET`
        // without a body, so each hop is signed anew.
        let send = |mut hop: Hop, mut headers| {
            let body = if hop.is_retrieval { Bytes::new() } else { body.clone() };
            let signed = access.sign(&mut hop, &mut headers, SignedBody::Bytes(&body));
            let request = access.request(target, hop, headers, Full::new(body));
            async move {
                signed.map_err(|error| invalid(error.to_string()))?;
                let response = self.client.send(Some(call.tenant), request, deadline);
                response.await.map_err(|failure| classify(failure, reader))
            }
        };
        let exchange =
            Exchange { method, target: path.as_str().into(), headers, hosts: &[], redirects: Redirects::All };
        let mut reply = exchange.run(target, &access, send).await.map_err(|error| match error {
            ExchangeError::Invalid(reason) => invalid(reason),
            ExchangeError::Send(error) => error,
        })?;
        // Below, `is_decoded` says whether the guest wants to see a response with this status: a 2xx, or one that the
        // reader lists in `decoded_statuses`.
        let status = reply.status;
        if let Some(error) = reply.unfollowed
            && !is_decoded(reader, status)
        {
            let reason = format!("provider returned HTTP {}, which was not followed because {error}", status.as_u16());
            return Err(ReadCallError::transient(CallOutcome::Redirected, reader, None, reason));
        }
        // Decompressing the body needs memory that all responses share. The wait for it is separate, so that it is not
        // mistaken for a slow provider.
        if is_decoded(reader, status) && timeout_at(deadline, reply.body.reserve()).await.is_err() {
            let reason = "the host is busy decoding other responses";
            return Err(ReadCallError::transient(CallOutcome::Throttled, reader, None, reason));
        }
        // A destination's *response rules* recognize errors that the status does not show, such as a rate limit in the
        // body of a `200`. They may need the start of the body. If reading that fails, the error comes up again when
        // the rest is read.
        if reply.needs_prefix() && timeout_at(deadline, reply.read_prefix()).await.is_err() && status.is_success() {
            return Err(classify(CallFailure::TimedOut, reader));
        }
        let Judgement { verdict, rule, .. } = reply.judge(self.env.now());
        // A match that calls for a retry overrides the guest. After any other match, the guest still gets a response
        // that it decodes.
        if let Some(rule) = rule
            && (verdict.is_retried() || !is_decoded(reader, status))
        {
            let code = status.as_u16();
            let summary = format!("provider returned HTTP {code} with an error that matches {rule}");
            return Err(response_error(reader, code, verdict, summary));
        }
        if is_decoded(reader, status) && reply.body.remaining_bytes() > Some(reader.response_bytes_max) {
            return Err(ReadCallError::too_large(reader));
        }
        match timeout_at(deadline, reply.body.fill(reader.response_bytes_max)).await {
            Ok(Ok(true)) => Ok(ReadResponse { status, headers: reply.headers, body: reply.body.into_bytes().await }),
            // The page of an error is not decoded, so it must not decide how the call has failed.
            _ if !is_decoded(reader, status) => Ok(ReadResponse { status, headers: reply.headers, body: Bytes::new() }),
            Ok(Ok(false)) => Err(ReadCallError::too_large(reader)),
            Ok(Err(error)) => Err(classify(error.into(), reader)),
            Err(_elapsed) => Err(classify(CallFailure::TimedOut, reader)),
        }
    }

    /// Waits briefly until the tenant's credential is usable and the rate limits allow a request.
    ///
    /// It waits for at most half of the remaining time, so that the call itself has the rest.
    async fn access(
        &self,
        call: &ReaderCall<'_>,
        destination: &Destination,
        deadline: Instant,
    ) -> Result<Access, ReadCallError> {
        let give_up_at = env::partial_deadline(deadline, 1, 2).min(env::deadline(WAIT_MAX));
        let mut stamp = call.accounts.clone();
        let bound = self.tenants.bind(call.tenant, destination, &mut stamp);
        let connection =
            bound.map_err(|error| ReadCallError::permanent(CallOutcome::NoCredential, call.reader, error))?;
        loop {
            match self.tenants.try_access(call.connection_run, call.tenant, connection, destination, Traffic::Reads) {
                Ok(access) => {
                    access.check_account(&stamp).map_err(|error| wrong_account(error, call.reader))?;
                    return Ok(access);
                }
                Err(Postponement { reason, .. }) if reason.is_problem() => {
                    return Err(ReadCallError::transient(CallOutcome::NoCredential, call.reader, None, reason));
                }
                // `Connecting` means that the pack's flows for setting up a new connection have yet to end. Waiting for
                // them here would take the executors and call permits that they need.
                Err(Postponement { retry_in, reason })
                    if reason != PostponementReason::Connecting && env::deadline(retry_in) < give_up_at =>
                {
                    env::sleep(retry_in).await;
                }
                Err(Postponement { retry_in, reason }) => {
                    return Err(ReadCallError::transient(CallOutcome::Throttled, call.reader, Some(retry_in), reason));
                }
            }
        }
    }
}

impl ReadTransport for DestinationTransport {
    fn call<'a>(
        &'a self,
        call: ReaderCall<'a>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<ReadResponse, ReadCallError>> {
        self.send(call, deadline).boxed()
    }

    fn base_url(
        &self,
        tenant: &TenantName,
        destination: &DestinationName,
        stamp: &AccountStamp,
        selector: Option<&str>,
    ) -> Option<Uri> {
        let destination = self.destinations.borrow().get(destination)?.clone();
        // A step that cannot be bound fails for that reason, which says more than a URL without a destination.
        let connection = self.tenants.connection_of(tenant, &destination, stamp, selector).unwrap_or_default();
        self.tenants.base_url(tenant, connection, &destination)
    }

    fn credential(&self, destination: &DestinationName) -> Option<CredentialName> {
        self.destinations.borrow().get(destination)?.access.credential.clone()
    }

    fn app_of(&self, tenant: &TenantName, destination: &DestinationName) -> Option<CredentialName> {
        let destination = self.destinations.borrow().get(destination)?.clone();
        self.tenants.app_of(tenant, &destination)
    }

    fn roster_for(&self, tenant: &TenantName, app: &CredentialName, name: Option<&ConnectionName>) -> Roster {
        self.tenants.credentials().roster_for(tenant, app, name)
    }

    fn connection_entry(&self, tenant: &TenantName, id: &ConnectionId) -> Option<ConnectionEntry> {
        self.tenants.credentials().connection_entry(tenant, id)
    }

    fn step_terms(&self, destination: &DestinationName) -> StepTerms {
        self.destinations.borrow().get(destination).map_or(StepTerms::DEFAULT, Destination::step_terms)
    }
}

/// A replaced account fails the runs for good. The other error only means that this host has yet to load the tenant's
/// new connection, so it is retried.
fn wrong_account(error: AccountError, reader: &Reader) -> ReadCallError {
    let mut failed = ReadCallError::transient(CallOutcome::NoCredential, reader, None, error);
    if error == AccountError::Changed {
        failed.failure.class = FailureClass::AccountChanged;
    }
    failed
}

fn classify(failure: CallFailure, reader: &Reader) -> ReadCallError {
    match failure {
        // The client refuses addresses in networks that are not allowed. That is retried, because the DNS record may be
        // wrong only temporarily.
        CallFailure::Denied(reason) => ReadCallError::transient(CallOutcome::Denied, reader, None, reason),
        CallFailure::Unreachable(reason) => {
            ReadCallError::transient(CallOutcome::ConnectionError, reader, None, reason)
        }
        // A single record may have crashed the provider's handler.
        CallFailure::Interrupted(reason) => {
            ReadCallError::transient(CallOutcome::ConnectionError, reader, None, reason)
                .with_cause(SuspectedCause::KeyOrProvider)
        }
        CallFailure::TimedOut => ReadCallError::transient(CallOutcome::TimedOut, reader, None, failure)
            .with_cause(SuspectedCause::KeyOrProvider),
        CallFailure::TooLong { .. } => ReadCallError::too_large(reader),
    }
}
