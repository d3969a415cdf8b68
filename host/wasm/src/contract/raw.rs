//! Version-independent guest return values.
//!
//! These types are unvalidated: names may be invalid, timestamps out of range and lists too long.

use crate::StateChange;

/// Result of a call, as reported by the guest.
pub(crate) type GuestResult<T> = Result<T, Failure>;

/// Key-value pairs returned by `decode-read`. Keys may be unrequested or duplicated.
pub(crate) type Records = Vec<(String, Vec<u8>)>;

/// Keys to look up with one reader.
pub(crate) struct Read {
    pub(crate) reader: String,
    pub(crate) keys: Vec<String>,
}

/// An argument of `steps.perform`.
pub(crate) struct Step {
    pub(crate) destination: String,
    pub(crate) request: HttpRequest,
    pub(crate) report_uncertain: bool,
}

/// The request of a step or batch read.
pub(crate) struct HttpRequest {
    pub(crate) method: String,
    pub(crate) path: String,
    pub(crate) headers: Vec<Header>,
    pub(crate) body: Vec<u8>,
}

/// An HTTP header.
pub(crate) struct Header {
    pub(crate) name: String,
    pub(crate) value: Vec<u8>,
}

/// Result of `run`.
pub(crate) struct Output {
    pub(crate) note: Option<String>,
    pub(crate) messages: Vec<Message>,
    pub(crate) timers: Vec<Timer>,
    pub(crate) state: StateChange,
    pub(crate) ignored: bool,
}

/// A message for a destination.
pub(crate) struct Message {
    pub(crate) destination: String,
    pub(crate) body: Vec<u8>,
    pub(crate) content_type: String,
    pub(crate) headers: Vec<Header>,
    pub(crate) ordering_key: Option<String>,
    pub(crate) idempotency_key: Option<String>,
    pub(crate) due: Due,
    /// In milliseconds since the Unix epoch.
    pub(crate) expire_at: Option<i64>,
}

/// A change to a timer.
pub(crate) struct Timer {
    pub(crate) name: String,
    pub(crate) body: Vec<u8>,
    /// `None` cancels the timer.
    pub(crate) due: Option<Due>,
}

/// Due time of a message or timer.
pub(crate) enum Due {
    /// As soon as it is stored.
    Now,
    /// This many milliseconds after it is stored.
    After(u64),
    /// At this time, in milliseconds since the Unix epoch.
    At(i64),
}

/// A failure reported by the guest.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Retry after at least `delay_ms` milliseconds.
    Retry { delay_ms: Option<u64>, reason: String },
    /// The guest rejected the event.
    Reject(String),
    /// The input is malformed.
    InvalidInput(String),
    /// Any other failure.
    Other(String),
    /// Send a step again.
    RetryStep { index: u32, delay_ms: Option<u64>, reason: String },
}
