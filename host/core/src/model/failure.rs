//! Execution failures, classified for pack authors and operators.
//!
//! A resumed flow is executed again from the start against its journal, and must make the same requests. A *batch read*
//! fetches data from a provider before a flow starts, for several runs in one call.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strum::{EnumString, IntoStaticStr, VariantNames};
use utoipa::ToSchema;

use crate::text::{string_schema, text_form};

/// Maximum length of a stored failure message, in bytes. The MySQL schema has columns of this length.
pub const FAILURE_MESSAGE_BYTES_MAX: usize = 2_048;

/// A failed execution.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Failure {
    /// Classification, which determines whether the execution is retried.
    pub class: FailureClass,
    /// Description from the guest or the host, at most 2 KiB. Never contains a payload or a secret.
    pub message: String,
}

/// Classification of a [`Failure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, EnumString, VariantNames, strum::Display)]
#[strum(serialize_all = "snake_case", parse_err_ty = UnknownClass, parse_err_fn = unknown_class)]
pub enum FailureClass {
    /// The guest requested a retry.
    Retry {
        /// Delay requested by the guest, capped by the retry policy.
        delay: Option<Duration>,
    },
    /// The guest rejected the event. Permanent.
    Rejected,
    /// The guest could not parse the event. Permanent.
    InvalidInput,
    /// A guest in Rust panicked. Permanent.
    Panic,
    /// A guest in JavaScript threw an error that it did not catch. The message starts with the error's name. Permanent.
    Exception,
    /// The guest trapped for any other reason, such as a stack overflow. Permanent.
    Trap,
    /// The guest ran out of fuel. Permanent.
    OutOfFuel,
    /// The flow exceeded its wall-clock deadline.
    Deadline,
    /// The guest exceeded its limit on memory, tables or host-call data. Permanent.
    Memory,
    /// The guest's output exceeds a limit or violates its manifest. Permanent.
    BadOutput,
    /// A resumed flow did not repeat the requests in its journal. Permanent.
    NonDeterministic,
    /// An operator has replayed a run, and the replay has changed or skipped a write that had succeeded, so it might
    /// have repeated that write later. Permanent.
    RepeatedWrite,
    /// The tenant has connected another account at a provider since the run began, and the run has tried to read from
    /// the new one, or to change state or timers. Permanent.
    ///
    /// It also fails a run that changes state or timers while a connect flow, which checks a new connection, waits for
    /// it. Such a change has to wait for that check, so each would wait for the other.
    AccountChanged,
    /// A batch read failed transiently: the provider timed out, was overloaded or returned an error. Or the host
    /// could not read a blob.
    ReadFailed {
        /// Delay requested by the provider, capped by the retry policy.
        delay: Option<Duration>,
    },
    /// A batch read failed permanently: the provider rejected the request, or the host does not allow it.
    ReadRejected,
    /// The flow exceeded its maximum age or journal size. Permanent.
    FlowLimit,
    /// Its host died during several executions in a row, so the run may be the cause. Permanent.
    HostCrash,
    /// Internal host error.
    Host,
    /// The execution never started because no capacity became available in time. Not stored, and not counted against
    /// the failure budget.
    NotRun,
}

/// The error for a name that is not a [`FailureClass`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be one of {}", Vec::from_iter(FailureClass::stored().into_iter().map(FailureClass::as_str)).join(", "))]
pub struct UnknownClass;

fn unknown_class(_name: &str) -> UnknownClass {
    UnknownClass
}

impl FailureClass {
    /// Returns the classes that a WorkItem can record.
    pub fn stored() -> Vec<Self> {
        Self::VARIANTS.iter().filter_map(|name| name.parse().ok()).filter(|class| *class != Self::NotRun).collect()
    }

    /// Returns the label used in storage, metrics and JSON.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns `true` if a retry after this failure counts against the failure budget, which is the number of failures
    /// after which a run is given up. A provider's outage or a lack of capacity is not the run's fault.
    pub const fn spends_budget(self) -> bool {
        !matches!(self, FailureClass::ReadFailed { .. } | FailureClass::NotRun)
    }

    /// Returns `true` if the guest has exceeded a limit that does not depend on load, or has broken a rule of the host.
    ///
    /// If this happens in a batch read for several keys, the caller retries instead, because each key may succeed in
    /// another batch.
    pub const fn is_violation(self) -> bool {
        matches!(self, FailureClass::Trap | FailureClass::OutOfFuel | FailureClass::Memory | FailureClass::BadOutput)
    }

    /// Returns `true` if the failure can end a guest at any point, even one that an earlier execution has passed.
    ///
    /// The progress that such a guest has reported last may be older than the stored one, so the caller does not store
    /// it.
    pub const fn is_interruption(self) -> bool {
        matches!(
            self,
            FailureClass::Deadline
                | FailureClass::NonDeterministic
                | FailureClass::ReadFailed { .. }
                | FailureClass::Host
                | FailureClass::NotRun
        )
    }

    /// Returns `true` if a retry cannot succeed.
    ///
    /// A retry runs the same deterministic code on the same journal, so it would repeat a violation or a crash.
    pub const fn is_permanent(self) -> bool {
        match self {
            FailureClass::Rejected
            | FailureClass::Panic
            | FailureClass::Exception
            | FailureClass::Trap
            | FailureClass::OutOfFuel
            | FailureClass::Memory
            | FailureClass::BadOutput
            | FailureClass::FlowLimit
            | FailureClass::HostCrash
            | FailureClass::InvalidInput
            | FailureClass::NonDeterministic
            | FailureClass::RepeatedWrite
            | FailureClass::AccountChanged
            | FailureClass::ReadRejected => true,
            FailureClass::Retry { .. }
            | FailureClass::Deadline
            | FailureClass::ReadFailed { .. }
            | FailureClass::Host
            | FailureClass::NotRun => false,
        }
    }
}

text_form!(FailureClass, string_schema().enum_values(Some(Self::stored().into_iter().map(Self::as_str))));

impl Failure {
    /// Creates a failure, truncating `message` to [`FAILURE_MESSAGE_BYTES_MAX`] bytes.
    pub fn new(class: FailureClass, message: impl Into<String>) -> Self {
        Self { class, message: truncate_message(message.into()) }
    }
}

/// Truncates `text` to [`FAILURE_MESSAGE_BYTES_MAX`] bytes, marking the cut with an ellipsis.
pub fn truncate_message(mut text: String) -> String {
    if text.len() > FAILURE_MESSAGE_BYTES_MAX {
        let end = text.floor_char_boundary(FAILURE_MESSAGE_BYTES_MAX - '…'.len_utf8());
        text.truncate(end);
        text.push('…');
    }
    text
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.class.as_str(), self.message)
    }
}
