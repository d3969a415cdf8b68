//! [`Failure`], the error that a flow returns. Its variant tells the host whether to retry the run.
//!
//! `?` converts any other error into it, and `export.rs` passes it to the host.
//!
//! A *step* is an operation, such as a request, that the host carries out for the flow. The host records its outcome,
//! and a retry of the flow gets that outcome again.

use std::error::Error;
use std::fmt;
use std::panic::Location;
use std::time::Duration;

use crate::client::Cause;
use crate::runtime::with_advice;
use crate::{Response, StepErrorKind};

/// Error returned by a connector. Reasons are shown to operators and must not contain payloads or secrets.
///
/// `?` converts any error into [`Failure::Reject`], with its file and line. That includes `anyhow::Error` and
/// `Box<dyn Error>`. A retry would compute the same error again from the same recorded responses. Because of that
/// conversion, this type cannot implement [`Error`]; see [`ClientError`](crate::ClientError).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// Retry later. Counts against the event's attempt limit.
    Retry {
        /// Minimum delay. The host's backoff may be longer.
        delay: Option<Duration>,
        /// Human-readable reason.
        reason: String,
    },
    /// The connector rejects the event. It is not retried.
    Reject(String),
    /// The event is malformed. It is not retried.
    InvalidInput(String),
    /// Any other failure. It is retried.
    Other(String),
    /// A step did not succeed. If the flow returns this, the event fails and can be replayed. A run that was
    /// [cancelled](Self::is_cancelled) ends as such instead.
    Step {
        /// Classification.
        kind: StepErrorKind,
        /// Human-readable reason.
        reason: String,
        /// The response, if `kind` is a status or a conflict.
        response: Option<Box<Response>>,
    },
    /// Send a step again. Created by [`Response::retry_after`](crate::Response::retry_after).
    #[non_exhaustive]
    RetryStep {
        /// Number of the step, in the order in which the flow started them.
        index: u32,
        /// Minimum delay.
        delay: Duration,
        /// Human-readable reason.
        reason: String,
    },
}

impl Failure {
    /// Returns the response, if this is a request that failed because of its status, or a write that met a conflict.
    ///
    /// ```
    /// # use forebay_sdk::{Context, Failure};
    /// # use serde_json::Value;
    /// # async fn flow(ctx: &Context) -> Result<(), Failure> {
    /// let Err(failure) = ctx.destination("billing").post("/charges").await else { return Ok(()) };
    /// match failure.response() {
    ///     Some(response) if response.json::<Value>()?["code"] == "card_declined" => ctx.set_result(&"declined"),
    ///     _ => Err(failure),
    /// }
    /// # }
    /// ```
    pub fn response(&self) -> Option<&Response> {
        match self {
            Self::Step { response, .. } => response.as_deref(),
            _ => None,
        }
    }

    /// Returns whether this is a step that may or may not have taken effect.
    pub fn is_uncertain(&self) -> bool {
        matches!(self, Self::Step { kind: StepErrorKind::Uncertain, .. })
    }

    /// Returns whether this is a write of records that found another [version](crate::WriteRecords::if_version).
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Step { kind: StepErrorKind::Conflict, .. })
    }

    /// Returns whether this is a step that was cancelled, on its own or with its run.
    ///
    /// The flow should return this failure, after any [compensation](crate::Context::compensate).
    pub fn is_cancelled(&self) -> bool {
        matches!(self, Self::Step { kind: StepErrorKind::Cancelled, .. })
    }

    /// Creates a failure that is retried with the host's backoff.
    pub fn retry(reason: impl Into<String>) -> Self {
        Self::Retry { delay: None, reason: reason.into() }
    }

    /// Creates a failure that is retried after at least `delay`.
    pub fn retry_after(delay: Duration, reason: impl Into<String>) -> Self {
        Self::Retry { delay: Some(delay), reason: reason.into() }
    }

    /// Creates a permanent failure that rejects the event.
    pub fn reject(reason: impl Into<String>) -> Self {
        Self::Reject(reason.into())
    }

    /// Creates a permanent failure for a malformed event.
    pub fn invalid_input(reason: impl Into<String>) -> Self {
        Self::InvalidInput(reason.into())
    }
}

/// Writes the reason.
impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Retry { reason, .. }
        | Self::Reject(reason)
        | Self::InvalidInput(reason)
        | Self::Other(reason)
        | Self::Step { reason, .. }
        | Self::RetryStep { reason, .. }) = self;
        formatter.write_str(reason)
    }
}

impl<E: Into<Box<dyn Error>>> From<E> for Failure {
    #[track_caller]
    fn from(error: E) -> Self {
        from_error(&*error.into(), Location::caller())
    }
}

fn from_error(error: &(dyn Error + 'static), location: &Location<'_>) -> Failure {
    let mut reason = error.to_string();
    for cause in std::iter::successors(Some(error), |&error| error.source()) {
        // A client crate has wrapped the failure of a step. It must keep its kind, which may be a cancellation.
        if let Some(Cause(failure)) = cause.downcast_ref() {
            return failure.clone();
        }
        // Many errors repeat their source in their own message.
        let text = cause.to_string();
        if !reason.contains(&text) {
            reason = format!("{reason}: {text}");
        }
    }
    Failure::Reject(format!("{} (at {}:{})", with_advice(reason), location.file(), location.line()))
}
