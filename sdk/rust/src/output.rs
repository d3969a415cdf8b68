//! The effects of a flow: its result, messages, timers and state.
//!
//! The methods of [`Context`](crate::Context) collect them in an [`Output`], which the host stores in one transaction
//! when the flow returns `Ok`. Timers and state belong to the event's *source*, the object that it is about.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::decode::read_json;
use crate::encode::write_json;
use crate::{Failure, Header, Timestamp};

/// The effects of a flow. The host stores them atomically with the event's completion.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Output {
    /// A short note for operators.
    pub note: Option<String>,
    /// The run's result, as JSON.
    pub value: Option<Vec<u8>>,
    /// Messages to send.
    pub messages: Vec<Message>,
    /// Timers by name. `None` cancels a timer.
    pub timers: BTreeMap<String, Option<Timer>>,
    /// Change to the source's state.
    pub state: StateChange,
    /// Whether the event was ignored, with the note as the reason.
    pub ignored: bool,
    /// The execution that [takes over](crate::Context::continue_as).
    pub successor: Option<Successor>,
}

/// The flow in which a run goes on after `continue_as`. It starts without recorded steps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Successor {
    /// Name of its flow.
    pub flow: String,
    /// Its input, as JSON.
    pub input: Vec<u8>,
}

impl Output {
    /// Deserializes the run's result, which is `null` if the flow has set none.
    pub fn result<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        read_json("the result", self.value.as_deref().unwrap_or(b"null"))
    }
}

/// A timer that a flow has set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timer {
    /// Due time.
    pub due: Due,
    /// JSON payload.
    pub body: Vec<u8>,
}

/// A change to a source's state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum StateChange {
    /// Leaves the state as it is.
    #[default]
    Keep,
    /// Replaces the state with this JSON document.
    Set(Vec<u8>),
    /// Deletes the state.
    Delete,
}

/// The time at which a message, a timer or a timeout is due.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Due {
    /// As soon as it is stored.
    #[default]
    Now,
    /// This long after it is stored.
    After(Duration),
    /// At this time, or as soon as it is stored if that is later.
    At(Timestamp),
}

impl From<Duration> for Due {
    fn from(delay: Duration) -> Self {
        Self::After(delay)
    }
}

impl From<Timestamp> for Due {
    fn from(time: Timestamp) -> Self {
        Self::At(time)
    }
}

/// A `POST` to a destination's URL, whose response the flow does not wait for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// Name of the destination, declared in the manifest.
    pub destination: String,
    /// Request body.
    pub body: Vec<u8>,
    /// The body's `content-type`.
    pub content_type: String,
    /// Additional request headers.
    pub headers: Vec<Header>,
    /// Messages to one destination with the same ordering key are sent in order, if the destination is ordered.
    pub ordering_key: Option<String>,
    /// Key that the *receiver* uses to detect duplicates, sent as `webhook-id: TENANT:KEY`. Without a key, the
    /// host derives one.
    pub idempotency_key: Option<String>,
    /// Due time.
    pub due: Due,
    /// Expiry: the message is not sent at or after this time.
    pub expire_at: Option<Timestamp>,
}

impl Message {
    /// Creates a message that is due immediately.
    pub fn new(destination: impl Into<String>, content_type: impl Into<String>, body: impl Into<Vec<u8>>) -> Self {
        Self {
            destination: destination.into(),
            body: body.into(),
            content_type: content_type.into(),
            headers: Vec::new(),
            ordering_key: None,
            idempotency_key: None,
            due: Due::Now,
            expire_at: None,
        }
    }

    /// Creates a message with a JSON body that is due immediately.
    pub fn json(destination: impl Into<String>, value: &impl Serialize) -> Result<Self, Failure> {
        Ok(Self::new(destination, "application/json", write_json(value)?))
    }

    /// Adds a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push(Header::new(name, value));
        self
    }

    /// Sets the ordering key.
    pub fn ordering_key(mut self, key: impl Into<String>) -> Self {
        self.ordering_key = Some(key.into());
        self
    }

    /// Sets the key that the receiver uses to detect duplicates.
    pub fn idempotency_key(mut self, key: impl Into<String>) -> Self {
        self.idempotency_key = Some(key.into());
        self
    }

    /// Delays the message by `delay`, measured from when it is stored.
    pub fn after(mut self, delay: Duration) -> Self {
        self.due = Due::After(delay);
        self
    }

    /// Schedules the message for `time`.
    pub fn at(mut self, time: Timestamp) -> Self {
        self.due = Due::At(time);
        self
    }

    /// Sets the time from which the message is no longer sent.
    pub fn expire_at(mut self, time: Timestamp) -> Self {
        self.expire_at = Some(time);
        self
    }
}
