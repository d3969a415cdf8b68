//! The transport for batch reads, and the classification of their failures.
//!
//! A [`ReaderCall`] is one of a reader's requests. `destination` implements [`ReadTransport`] over the network. A
//! [`ReadCallError`] says how the waiting events fail, and whether a single key may be the cause.
//!
//! A call looks up the keys of many events. If one key is suspected, the caller splits the call, so that the other
//! events can succeed. The transport also tells executors about destinations, for the steps of flows.

use std::collections::BTreeSet;
use std::time::Duration;

use forebay_core::http::Verdict;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::connection::{ConnectionEntry, ConnectionId, Roster};
use forebay_core::model::destination::StepTerms;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{ConnectionName, CredentialName, DestinationName, TenantName};
use forebay_core::model::pack::{Manifest, Reader};
use forebay_core::model::time::Timestamp;
use forebay_wasm::{ReadRequest, ReadResponse};
use futures_util::future::BoxFuture;
use http::header::HeaderMap;
use http::{StatusCode, Uri};
use strum::IntoStaticStr;
use tokio::time::Instant;

use super::bisect::SuspectedCause;

/// Sends reader requests over the network or serves them from a recording.
pub trait ReadTransport: Send + Sync {
    /// Performs one call. Implementations must return by `deadline`.
    ///
    /// # Errors
    ///
    /// Fails if the request cannot be sent or gets no usable response in time. The provider may have received it
    /// anyway. A response with an error status can also be returned as `Ok`.
    fn call<'a>(
        &'a self,
        call: ReaderCall<'a>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<ReadResponse, ReadCallError>>;

    /// Returns the base URL at which a tenant reaches a destination, if it has one. That depends on the connection
    /// which the `selector` names, or else on that of the run with this `stamp`.
    fn base_url(
        &self,
        _tenant: &TenantName,
        _destination: &DestinationName,
        _stamp: &AccountStamp,
        _selector: Option<&str>,
    ) -> Option<Uri> {
        None
    }

    /// Returns the name of the credential that a destination has, if any. From this, the executor knows at which
    /// providers a change of the tenant's account affects the pack's runs.
    fn credential(&self, _destination: &DestinationName) -> Option<CredentialName> {
        None
    }

    /// Returns the app whose connection a tenant needs in order to call a destination, if any.
    fn app_of(&self, _tenant: &TenantName, _destination: &DestinationName) -> Option<CredentialName> {
        None
    }

    /// Returns enough of a tenant's connections to `app` to bind a request that gives this `name`, or none.
    fn roster_for(&self, _tenant: &TenantName, _app: &CredentialName, _name: Option<&ConnectionName>) -> Roster {
        Roster::default()
    }

    /// Returns what is known of one of a tenant's connections.
    fn connection_entry(&self, _tenant: &TenantName, _id: &ConnectionId) -> Option<ConnectionEntry> {
        None
    }

    /// Returns the settings of a destination that are copied into each new step, such as whether the pack may retry it.
    fn step_terms(&self, _destination: &DestinationName) -> StepTerms {
        StepTerms::DEFAULT
    }
}

impl dyn ReadTransport {
    /// Returns the base URLs of a pack's destinations, for resolving the absolute URLs of a run's steps. `selectors` are
    /// the connections that those name.
    pub fn base_urls<'a>(
        &self,
        tenant: &TenantName,
        manifest: &Manifest,
        stamp: &AccountStamp,
        selectors: impl Iterator<Item = &'a str>,
    ) -> Vec<(DestinationName, Uri)> {
        let mut urls = Vec::new();
        for selector in BTreeSet::from_iter(selectors.map(Some).chain([None])) {
            let base = |name: &DestinationName| Some((name.clone(), self.base_url(tenant, name, stamp, selector)?));
            urls.extend(manifest.destination_names().filter_map(base));
        }
        urls
    }
}

/// A reader request and its context.
#[derive(Debug)]
pub struct ReaderCall<'a> {
    /// The tenant whose credential and rate limits are used.
    pub tenant: &'a TenantName,
    /// The run that reads, if it sets up or removes the tenant's connection to a provider. Only such a run may use
    /// tokens that are not confirmed yet.
    pub connection_run: Option<WorkItemId>,
    /// The stamp of the reading runs, which decides the connection.
    pub accounts: &'a AccountStamp,
    /// The reader's declaration.
    pub reader: &'a Reader,
    /// The request encoded by the guest.
    pub request: ReadRequest,
}

/// Outcome of a reader call, as reported in metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum CallOutcome {
    /// The guest decoded the response.
    Success,
    /// The guest failed to encode the request or decode the response.
    GuestError,
    /// The provider, or the destination's own rate limit, asks for a pause.
    Throttled,
    /// HTTP 408, 425 or 5xx, or another status with which the provider asks for a retry.
    Unavailable,
    /// HTTP 401, 403 or 407.
    Unauthorized,
    /// Any other HTTP 4xx.
    Rejected,
    /// A redirect that cannot be followed, or another HTTP 3xx.
    Redirected,
    /// The target URL is not allowed.
    Denied,
    /// The tenant's credential or binding is missing or unusable.
    NoCredential,
    /// The connection could not be established or was interrupted.
    ConnectionError,
    /// The call timed out.
    TimedOut,
    /// The response exceeded the size limit.
    TooLarge,
}

/// A failed reader call.
#[derive(Debug, Clone)]
pub struct ReadCallError {
    /// The outcome to report in metrics.
    pub outcome: CallOutcome,
    /// The failure recorded for the events that requested the keys.
    pub failure: Failure,
    /// Determines whether retrying with fewer keys could succeed.
    pub cause: SuspectedCause,
}

impl ReadCallError {
    /// Creates an error that is not worth retrying.
    pub fn permanent(outcome: CallOutcome, reader: &Reader, reason: impl std::fmt::Display) -> Self {
        let message = format!("reader `{}`: {reason}", reader.name);
        Self { outcome, failure: Failure::new(FailureClass::ReadRejected, message), cause: SuspectedCause::Systemic }
    }

    /// Creates an error that may be retried, no sooner than `delay` if given.
    pub fn transient(
        outcome: CallOutcome,
        reader: &Reader,
        delay: Option<Duration>,
        reason: impl std::fmt::Display,
    ) -> Self {
        let message = format!("reader `{}`: {reason}", reader.name);
        Self {
            outcome,
            failure: Failure::new(FailureClass::ReadFailed { delay }, message),
            cause: SuspectedCause::Systemic,
        }
    }

    /// Wraps a guest failure in `function`. An explicit retry delay is assumed to apply to all keys.
    pub(super) fn guest(reader: &Reader, function: &str, failure: Failure) -> Self {
        // A failure that the guest's input can cause may be due to one key or its record. The others would recur with
        // any keys.
        let cause = match failure.class {
            FailureClass::Retry { delay: None }
            | FailureClass::Rejected
            | FailureClass::InvalidInput
            | FailureClass::Panic
            | FailureClass::Exception
            | FailureClass::Trap
            | FailureClass::OutOfFuel
            | FailureClass::Memory
            | FailureClass::NonDeterministic
            | FailureClass::RepeatedWrite
            | FailureClass::FlowLimit
            | FailureClass::HostCrash
            | FailureClass::BadOutput => SuspectedCause::Key,
            FailureClass::Retry { delay: Some(_) }
            | FailureClass::Deadline
            | FailureClass::ReadFailed { .. }
            | FailureClass::ReadRejected
            | FailureClass::AccountChanged
            | FailureClass::Host
            | FailureClass::NotRun => SuspectedCause::Systemic,
        };
        let message = format!("reader `{}`, in {function}: {}", reader.name, failure.message);
        let class = match failure.class {
            // Some providers report throttling in the body of a 200 response, where only the guest can see it.
            FailureClass::Retry { delay } => FailureClass::ReadFailed { delay },
            class => class,
        };
        Self { outcome: CallOutcome::GuestError, failure: Failure::new(class, message), cause }
    }

    /// Sets the suspected cause.
    pub fn with_cause(self, cause: SuspectedCause) -> Self {
        Self { cause, ..self }
    }

    /// Creates the error for an oversized response. A call with fewer keys may fit.
    pub fn too_large(reader: &Reader) -> Self {
        let bytes_max = reader.response_bytes_max;
        let message = format!("response exceeds {bytes_max} bytes; raise `response_kib`");
        Self::permanent(CallOutcome::TooLarge, reader, message).with_cause(SuspectedCause::Key)
    }
}

/// Returns `true` if the guest decodes a response with this status.
pub(super) fn is_decoded(reader: &Reader, status: StatusCode) -> bool {
    status.is_success() || reader.decoded_statuses.contains(&status.as_u16())
}

/// Returns `Ok` if the guest should decode a response with this head, and the classified error otherwise.
pub(super) fn check_status(
    reader: &Reader,
    status: StatusCode,
    headers: &HeaderMap,
    now: Timestamp,
) -> Result<(), ReadCallError> {
    let code = status.as_u16();
    let verdict = Verdict::of(status, headers, now);
    // Some providers signal a rate limit with a `403` and headers. A guest that decodes `403` as a missing record would
    // take that for one, so it sees a rate limit only if it has asked for `429`.
    if is_decoded(reader, status) && (code == 429 || !matches!(verdict, Verdict::Throttled(_))) {
        return Ok(());
    }
    Err(response_error(reader, code, verdict, format!("provider returned HTTP {code}")))
}

/// Classifies a response that the guest does not decode. `summary` starts the message.
pub(super) fn response_error(reader: &Reader, code: u16, verdict: Verdict, summary: String) -> ReadCallError {
    let transient = |outcome, message: &str| ReadCallError::transient(outcome, reader, verdict.delay(), message);
    // `Answer` is the verdict on a response that has no special meaning, such as a `404`. `Refused` means that the
    // server has said not to repeat the request.
    match (verdict, code) {
        (Verdict::Throttled(_) | Verdict::Transient(_) | Verdict::Uncertain(_), 408 | 503) => {
            transient(CallOutcome::Unavailable, &summary)
        }
        (Verdict::Throttled(_), _) => transient(CallOutcome::Throttled, &summary),
        // A single record may have caused the error.
        (Verdict::Transient(_) | Verdict::Uncertain(_), _) => {
            transient(CallOutcome::Unavailable, &summary).with_cause(SuspectedCause::KeyOrProvider)
        }
        // Retryable, because the operator can fix the credential in the meantime. A 403 can also be caused by one
        // forbidden record, which fails every batch that contains it.
        (Verdict::Unauthorized(_), _) | (Verdict::Answer, 403 | 407) => {
            let is_forbidden = verdict == Verdict::Answer && code == 403;
            let cause = if is_forbidden { SuspectedCause::KeyOrProvider } else { SuspectedCause::Systemic };
            let message = format!("{summary}: check that the destination's credential is still valid");
            transient(CallOutcome::Unauthorized, &message).with_cause(cause)
        }
        (Verdict::Answer, 300..=399) => transient(CallOutcome::Redirected, &summary),
        // These blame the request, which is the same on every retry.
        (Verdict::Refused, _) | (_, 400 | 410 | 413 | 414 | 422) => {
            let message = format!("{summary}: to read its explanation, add the status to `decoded_statuses`");
            ReadCallError::permanent(CallOutcome::Rejected, reader, message).with_cause(SuspectedCause::Key)
        }
        _ => transient(CallOutcome::Rejected, &summary).with_cause(SuspectedCause::Key),
    }
}
