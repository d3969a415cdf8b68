//! Classifies HTTP responses and errors.
//!
//! The table shows what each result means for the message, and for the destination's circuit breaker.
//!
//! An *unknown* outcome means that the receiver may have processed the request. In the last column, `failed` means that
//! the destination is at fault, `invalid` that the status blames the message, and `rejected` that either may be the
//! cause. The *guard* refuses private addresses.
//!
//! | result                                 | outcome             | circuit      |
//! |----------------------------------------|---------------------|--------------|
//! | 2xx                                    | published           | healthy      |
//! | one of `permanent_statuses`            | permanent           | healthy      |
//! | told not to retry                      | permanent           | healthy      |
//! | throttled                              | retriable, refunded | inconclusive |
//! | 502, 504                               | unknown             | rejected*    |
//! | no response after sending              | unknown             | rejected*    |
//! | a head that cannot be read             | unknown             | rejected*    |
//! | 400, 409, 413, 415, 422                | retriable           | invalid*     |
//! | any other status                       | retriable           | rejected*    |
//! | DNS, connect, proxy or TLS failure     | retriable           | failed       |
//! | address denied by the guard            | retriable           | failed       |
//! | invalid message                        | permanent           | not called   |
//! | missing or invalid secret              | retriable, refunded | failed       |
//! | aborted by the host before sending     | retriable, refunded | not called   |
//!
//! The message itself may cause the results marked `*`, so after its first attempt they count as `repeated`.
//! Otherwise the retries of a few poison messages would open the circuit of a healthy destination.
//!
//! A step may go to a server outside the destination's base URL. A failure there is inconclusive, and delays only that
//! step.
//!
//! A response that matches one of the destination's `response_rules` has the rule's verdict, even with a 2xx status.
//! Otherwise only the head matters, and a slow, truncated or endless body does not change the result. Steps differ; see
//! `step`.

use forebay_core::http::{Hop, Verdict};
use forebay_core::model::step::StepCall;
use forebay_platform::outbound::ConnectError;

use crate::attempt_result::{AttemptReport, AttemptResult, describe_failure};

impl AttemptReport {
    /// Returns the report for a request that has probably been carried out, but has no complete response.
    pub(crate) fn unfinished(call: Option<&StepCall>, status: Option<u16>, error: String) -> Self {
        let is_unfinished_write = call.is_some_and(|call| !call.method.is_safe());
        Self { is_unfinished_write, ..AttemptResult::Unknown { status, error }.into() }
    }

    /// Attributes a failure to `hop`, which is one request in a chain of redirects.
    ///
    /// A hop outside the base URL says nothing about the destination's health.
    pub(crate) fn at(self, hop: &Hop) -> Self {
        let report = Self { is_unrelated: hop.is_outside, ..self };
        if hop.is_retrieval { report.after_write() } else { report }
    }

    /// Reclassifies the failure to retrieve the result of a write. Another attempt would repeat that write.
    pub(crate) fn after_write(self) -> Self {
        let cause = self.result.error().unwrap_or_default();
        let error = format!("the request was answered with a redirect to its result, which could not be read: {cause}");
        Self { result: AttemptResult::Unknown { status: self.result.status(), error }, is_last: true, ..self }
    }
}

impl AttemptResult {
    /// Classifies an HTTP response.
    pub(crate) fn from_response(status: u16, verdict: Verdict, permanent_statuses: &[u16]) -> Self {
        let error = || describe_failure(status);
        match (verdict, status) {
            (Verdict::Success, _) => AttemptResult::Accepted(Some(status)),
            _ if permanent_statuses.contains(&status) => {
                AttemptResult::Permanent { status: Some(status), error: error() }
            }
            (Verdict::Throttled(retry_after), _) => AttemptResult::Busy { status, retry_after },
            // A gateway error does not reveal whether the upstream server accepted the message.
            (Verdict::Uncertain(_) | Verdict::Refused, 502 | 504) => {
                AttemptResult::Unknown { status: Some(status), error: error() }
            }
            (Verdict::Refused, _) => {
                AttemptResult::Permanent { status: Some(status), error: format!("{} and forbids a retry", error()) }
            }
            // Includes non-standard status codes.
            _ => AttemptResult::Failed { status: Some(status), error: error() },
        }
    }

    /// Classifies a connection failure.
    pub(crate) fn from_connect_error(error: &ConnectError) -> Self {
        match error {
            ConnectError::Denied(_) => AttemptResult::Denied(error.to_string()),
            _ => AttemptResult::not_sent(error.to_string()),
        }
    }
}
