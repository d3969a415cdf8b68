//! The connector error type.

use std::time::Duration;

use crate::{Response, StepErrorKind};

/// Error returned by a connector. Reasons are shown to operators and must not contain payloads or secrets.
///
/// `?` converts any error into [`Failure::Other`], which is retried. Because of that blanket conversion, this type
/// cannot implement [`std::error::Error`]; format it with `{:?}`.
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

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Other(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_convert_to_retryable_failure() {
        fn parse(text: &str) -> Result<u32, Failure> {
            Ok(text.parse::<u32>()?)
        }
        assert_eq!(parse("7"), Ok(7));
        assert_eq!(parse("x"), Err(Failure::Other("invalid digit found in string".to_owned())));
    }
}
