//! *Steps*: the operations that a flow starts and awaits, and their outcomes.
//!
//! A flow does no I/O of its own. The guest describes an [`Operation`], and the host carries that out and records the
//! outcome in the run's [journal](super::journal). A request travels as a message with a [`StepCall`], through the same
//! queues as any other outbound message. The guest receives a [`StepResponse`] or a [`StepError`].

use std::time::Duration;

use bytes::Bytes;
use http::Method;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::blob::{Attachment, Blob};
use super::connection::ConnectionId;
use super::header::Header;
use super::names::{DestinationName, FeedName, RouteName, SecretName};
use super::signal::SignalAddress;
use super::source_rules::SourceRules;
use super::time::Due;
use super::url::{self, HostPattern};
use crate::named_enum;

/// What a step does. It has been validated against the manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "most operations are requests")]
pub enum Operation {
    /// Sends an HTTP request.
    Request(StepRequest),
    /// Ends at a due time.
    Sleep(Due),
    /// Consumes a signal.
    Wait {
        /// Where the signal arrives.
        address: SignalAddress,
        /// Defaults to the flow's maximum age.
        timeout: Option<Due>,
    },
    /// Creates a callback URL.
    Callback,
    /// Starts another run.
    Child(ChildRun),
    /// Sends a signal.
    Signal {
        /// Where the signal goes.
        address: SignalAddress,
        /// Its body, as JSON.
        body: Bytes,
    },
    /// Answers the request that caused the run's Event.
    Respond(StepResponse),
    /// Reads or writes records.
    Records {
        /// Which of these it does.
        verb: RecordVerb,
        /// A [`RecordCall`](super::record::RecordCall), as JSON.
        body: Bytes,
        /// Whether a sync helper of the SDKs may have made the call. This is not stored.
        is_sync: bool,
    },
    /// A timer in the flow's code, such as a timeout, that has fired after running for this long. Unlike a sleep, it
    /// becomes a step only then, so a timer that never fires costs no write.
    Timer(Duration),
}

/// A run that another run starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChildRun {
    /// One of the manifest's flows.
    pub flow: RouteName,
    /// The body of its Event, as JSON.
    pub input: Bytes,
    /// If set, the run executes one after another with the other runs that have this key.
    pub source_key: Option<String>,
    /// The name or ID of the connection that it is for, unless it inherits its parent's.
    pub connection: Option<Box<str>>,
    /// What it is to the run that starts it.
    pub relation: Relation,
    /// Its `collect` and `when_running`. They apply once, when the step is stored, so a journal neither keeps nor
    /// compares them.
    pub rules: SourceRules,
}

/// What a [`ChildRun`] is to the run that starts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// The step ends at once, with the child's ID.
    Detached,
    /// The step ends with the child's result.
    Awaited,
    /// The step is the run's last, and the child takes the run's place with an empty journal. This lets a flow go on
    /// without end, although a journal is bounded.
    Successor,
}

/// What a step does.
#[apply(named_enum!)]
pub enum StepKind {
    /// Sends an HTTP request.
    Request,
    /// Ends at a due time.
    Sleep,
    /// Waits for a signal, or for the request to a callback URL.
    Wait,
    /// Creates a callback URL.
    Callback,
    /// Starts a child run.
    Start,
    /// Starts a child run and waits for its result.
    Call,
    /// Sends a signal.
    Signal,
    /// Answers the request that caused the run.
    Respond,
    /// Reads or writes records.
    Records,
    /// A timer of the flow's code has fired while other steps were outstanding.
    Timer,
    /// Continues as a new execution.
    Continue,
}

impl StepKind {
    /// Returns `true` if the step is stored with a *timer*: a message that is not sent, but ends the step when it is
    /// due, unless a signal or a child has done so first. This is unrelated to `StepKind::Timer`.
    pub const fn has_timer(self) -> bool {
        matches!(self, Self::Sleep | Self::Wait | Self::Call)
    }

    /// Returns `true` if the step starts a run.
    pub const fn is_child(self) -> bool {
        matches!(self, Self::Start | Self::Call | Self::Continue)
    }
}

impl Operation {
    /// Returns the operation's kind.
    pub fn kind(&self) -> StepKind {
        match self {
            Self::Request(_) => StepKind::Request,
            Self::Sleep(_) => StepKind::Sleep,
            Self::Wait { .. } => StepKind::Wait,
            Self::Callback => StepKind::Callback,
            Self::Child(ChildRun { relation: Relation::Detached, .. }) => StepKind::Start,
            Self::Child(ChildRun { relation: Relation::Awaited, .. }) => StepKind::Call,
            Self::Child(ChildRun { relation: Relation::Successor, .. }) => StepKind::Continue,
            Self::Records { .. } => StepKind::Records,
            Self::Timer(_) => StepKind::Timer,
            Self::Signal { .. } => StepKind::Signal,
            Self::Respond(_) => StepKind::Respond,
        }
    }

    /// Returns the HTTP request, if the operation is one.
    pub fn request(&self) -> Option<&StepRequest> {
        if let Self::Request(request) = self { Some(request) } else { None }
    }

    /// Returns the URL of a request, unless it is relative to a destination.
    pub fn absolute_url(&self) -> Option<&str> {
        self.request().map(|request| request.path.as_str()).filter(|path| url::is_absolute(path))
    }

    /// Returns the end of a sleep or timer, or the timeout of a wait.
    pub fn due(&self) -> Option<Due> {
        match self {
            Self::Sleep(due) => Some(*due),
            Self::Wait { timeout, .. } => *timeout,
            Self::Timer(delay) => Some(Due::After(*delay)),
            _ => None,
        }
    }

    /// Returns the name of the destination, signal or flow, or the verb for records. It is empty if the operation has none.
    pub fn target(&self) -> &str {
        match self {
            Self::Request(request) => request.destination.as_ref().map_or("", DestinationName::as_str),
            Self::Wait { address, .. } | Self::Signal { address, .. } => address.name.as_str(),
            Self::Child(child) => child.flow.as_str(),
            Self::Records { verb, .. } => verb.as_str(),
            Self::Sleep(_) | Self::Callback | Self::Respond(_) | Self::Timer(_) => "",
        }
    }

    /// Returns the path of a request, the key of a signal or the source key of a child.
    pub fn key(&self) -> Option<&str> {
        match self {
            Self::Request(request) => Some(&request.path),
            Self::Wait { address, .. } | Self::Signal { address, .. } => Some(&address.key),
            Self::Child(child) => child.source_key.as_deref(),
            Self::Sleep(_) | Self::Callback | Self::Respond(_) | Self::Records { .. } | Self::Timer(_) => None,
        }
    }

    /// Returns the name or ID of the connection that a request or a child names.
    pub fn connection(&self) -> Option<&str> {
        match self {
            Self::Request(request) => request.options.selector(),
            Self::Child(child) => child.connection.as_deref(),
            _ => None,
        }
    }

    /// Returns the headers that the operation sends.
    pub fn headers(&self) -> &[Header] {
        match self {
            Self::Request(StepRequest { headers, .. }) | Self::Respond(StepResponse { headers, .. }) => headers,
            _ => &[],
        }
    }

    /// Returns the body that the operation sends.
    pub fn body(&self) -> &[u8] {
        match self {
            Self::Request(StepRequest { body, .. })
            | Self::Respond(StepResponse { body, .. })
            | Self::Child(ChildRun { input: body, .. })
            | Self::Signal { body, .. }
            | Self::Records { body, .. } => body,
            Self::Sleep(_) | Self::Wait { .. } | Self::Callback | Self::Timer(_) => &[],
        }
    }

    /// Returns `true` if carrying the operation out twice can differ from doing so once. An operator's replay never
    /// silently repeats such an operation.
    ///
    /// A wait counts because a second one would need a second signal, and a callback because nobody would know its
    /// second URL.
    pub fn is_write(&self) -> bool {
        match self {
            Self::Request(request) => !matches!(request.method, Method::GET | Method::HEAD),
            Self::Wait { .. } | Self::Callback | Self::Child(_) | Self::Signal { .. } => true,
            Self::Records { verb, .. } => *verb == RecordVerb::Write,
            Self::Sleep(_) | Self::Respond(_) | Self::Timer(_) => false,
        }
    }

    /// Returns the digest by which a journal replay recognizes the operation. Journals store it, so it must never
    /// change.
    pub fn digest(&self) -> [u8; 32] {
        let mut digest = Sha256::new();
        let mut add = |part: &[u8]| add_part(&mut digest, part);
        // The destination of an absolute URL depends on the operator's configuration, which may change between
        // executions.
        let target = if self.absolute_url().is_some() { "" } else { self.target() };
        add(self.kind().as_str().as_bytes());
        add(target.as_bytes());
        if let Some(key) = self.key() {
            add(key.as_bytes());
        }
        add(self.body());
        if let Self::Request(StepRequest { method, content_type, report_uncertain, options, .. }) = self {
            add(method.as_str().as_bytes());
            add(content_type.as_bytes());
            // The timeout, the retries and the idempotence are left out, so that a new version of the pack can change
            // them for a stored step.
            add(&[*report_uncertain, options.manual_redirect, options.store].map(u8::from));
            if let Some(Registration { secret, pointer, .. }) = options.registers.as_deref() {
                add(secret.as_str().as_bytes());
                add(pointer.as_deref().unwrap_or_default().as_bytes());
            }
            for Attachment { position, blob, offset, length } in &options.attachments {
                add(blob.as_bytes());
                add([position, offset, length].map(|number| number.to_be_bytes()).as_flattened());
            }
        }
        if let Self::Respond(response) = self {
            add(&response.status.to_be_bytes());
        }
        match self.due() {
            Some(Due::At(at)) => add(&at.as_millis().to_be_bytes()),
            Some(relative) => add(&relative.delay().unwrap_or_default().as_millis().to_be_bytes()),
            None => {}
        }
        for header in self.headers() {
            add(header.name.as_bytes());
            add(&header.value[..]);
        }
        if let Some(connection) = self.connection() {
            // No header has this name.
            add(b":connection");
            add(connection.as_bytes());
        }
        digest.finalize().into()
    }
}

/// Hashes `part` with its length, so that bytes cannot move from one part to the next.
fn add_part(digest: &mut Sha256, part: &[u8]) {
    digest.update((part.len() as u64).to_be_bytes());
    digest.update(part);
}

impl From<StepRequest> for Operation {
    fn from(request: StepRequest) -> Self {
        Self::Request(request)
    }
}

/// A validated request of a flow. It contains no credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepRequest {
    /// Destination that supplies the base URL and the credential. An absolute URL may have none until its step is stored,
    /// and still has none if the step was refused.
    pub destination: Option<DestinationName>,
    /// HTTP method.
    pub method: Method,
    /// A [normalized](url::normalize) absolute URL, or the path and query to append to the base URL, which are empty or
    /// start with `/` or `?`. Has no dot segments.
    pub path: String,
    /// Value of the `content-type` header, empty if there is none.
    pub content_type: String,
    /// Additional request headers.
    pub headers: Vec<Header>,
    /// Request body.
    pub body: Bytes,
    /// Whether an attempt that the receiver may or may not have processed ends the step with
    /// [`StepErrorKind::Uncertain`] instead of being repeated or held.
    pub report_uncertain: bool,
    /// How the host carries the request out.
    pub options: RequestOptions,
}

/// The longest timeout that a pack can declare.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(15 * 60);

/// The options of a request that only the publisher, which sends it, needs. Most requests have the default, which is
/// not stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestOptions {
    /// Time that an attempt may wait for its response or for more of it, instead of the destination's deadline.
    pub timeout: Option<Duration>,
    /// When the host stops retrying.
    pub retries: Retries,
    /// Whether a redirect is the step's response, instead of being followed.
    pub manual_redirect: bool,
    /// Whether the body of a 2xx response becomes a blob whatever its size.
    pub store: bool,
    /// Ranges of blobs to insert into the body, in the order of their positions.
    pub attachments: Vec<Attachment>,
    /// Hosts outside the base URL that the request may go to, without a credential. They come from the manifest, so
    /// only a [`StepCall`] has them.
    pub hosts: Vec<HostPattern>,
    /// Set if the request subscribes one of the pack's routes to the provider's webhooks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registers: Option<Box<Registration>>,
    /// Set in a [`StepCall`] if its SQL destination kept receipts for this long when the step was stored. The write is
    /// then never sent without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receipts: Option<Duration>,
    /// Set with [`Self::receipts`] if an operator's replay sends the write again because it has had no response. It may
    /// have been applied at any time since the original run was created, so the publisher judges by that time whether
    /// its receipt may have expired.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unanswered: bool,
    /// Whether the request, or in a [`StepCall`] also the manifest, declares it [safe to repeat](super::idempotence).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_idempotent: bool,
    /// The fields of its query and form that are [lists](super::form_lists).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lists: Option<Box<str>>,
    /// Set in a [`StepCall`] if the manifest says for how long the API remembers an idempotency key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_lifetime: Option<Duration>,
    /// Whether the same request may have taken effect in an earlier step of the run, as when a client library aborts a
    /// slow write and tries again. It is then sent only if it is safe to repeat.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_repeat: bool,
    /// Set if the request is not simply for the run's own connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connection: Option<Box<RequestConnection>>,
    /// Set if a sync helper of the SDKs executes this statement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sync: Option<SyncPurpose>,
    /// The [stream](super::run_feed) to which the host copies the body of a 2xx response as it arrives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream: Option<FeedName>,
}

/// The connections of a request that are not its run's own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestConnection {
    /// The name or ID of the one that the flow has chosen.
    pub selector: Option<Box<str>>,
    /// In a [`StepCall`], the value of its statement's `:connection`.
    pub sql: Option<ConnectionId>,
}

/// What a sync executes a statement for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SyncPurpose {
    /// To apply the changes of a round or a webhook.
    Update,
    /// To delete all rows of its connection.
    Clear,
}

/// The text in a registering request that the host replaces with the route's secret. No encoding changes it.
pub const ROUTE_SECRET_PLACEHOLDER: &str = "FOREBAY_ROUTE_SECRET";

/// How a request that subscribes a route to a provider's webhooks gives the route its verification secret.
///
/// The host either puts a secret into the request, or takes the provider's out of the response before it is recorded.
/// The guest never sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// Name of the tenant's secret that verifies the route.
    pub secret: SecretName,
    /// Where the response has the secret that the provider has chosen. Without it, the host chooses one.
    pub pointer: Option<String>,
    /// Whether the provider sends a handshake to the route before it responds.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expects_handshake: bool,
}

/// The limits that a pack puts on the retries of a request. Those of the destination apply too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Retries {
    /// Maximum number of attempts, including throttled ones.
    pub attempts: Option<u32>,
    /// Time from the start of the step after which no attempt begins.
    pub time: Option<Duration>,
    /// Statuses that go to the flow at once.
    pub allow: Vec<u16>,
}

impl Retries {
    /// Completes a request's own limits with those that the manifest `declares` for its destination.
    pub fn or(self, declared: &Self) -> Self {
        let allow = [&self.allow[..], &declared.allow].concat();
        Self { attempts: self.attempts.or(declared.attempts), time: self.time.or(declared.time), allow }
    }
}

impl RequestOptions {
    /// Returns the name or ID of the connection that the flow has chosen.
    pub fn selector(&self) -> Option<&str> {
        self.connection.as_ref()?.selector.as_deref()
    }

    /// Makes the request name a connection.
    pub fn select(&mut self, selector: &str) {
        self.connection.get_or_insert_default().selector = Some(selector.into());
    }

    /// See [`RequestConnection::sql`].
    pub fn sql_connection(&self) -> Option<&ConnectionId> {
        self.connection.as_ref()?.sql.as_ref()
    }

    /// Returns the options if they have to be stored.
    pub fn unless_default(&self) -> Option<&Self> {
        (*self != Self::default()).then_some(self)
    }
}

/// Marks a message as a step. Holds what the timeline needs to know about it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StepTag {
    /// Position of the step in its run's journal.
    pub number: u32,
    /// See [`StepRequest::report_uncertain`].
    pub report_uncertain: bool,
    /// Whether the message's lane must back off until the message is due.
    ///
    /// It is set when a flow retries a request because it has seen a rate limit. The flow may run on another host than
    /// the lane, so the message carries the request to back off.
    pub throttles_lane: bool,
    /// Whether the message is the step's [timer](StepKind::has_timer), rather than its request.
    pub is_timer: bool,
}

/// The timeouts of the steps for which the pack sets none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepTimeouts {
    /// For a safe method, such as `GET`.
    pub read: Duration,
    /// For any other method.
    pub write: Duration,
}

impl StepTimeouts {
    /// A write that is cut off is either held or paid for twice, so it gets as long as a language model needs.
    pub const DEFAULT: Self = Self { read: Duration::from_secs(15), write: Duration::from_secs(300) };
}

/// The step-specific fields of a message's payload. A timer uses only the tag.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StepCall {
    /// Link to the journal, and delivery options.
    pub tag: StepTag,
    /// HTTP method.
    pub method: Method,
    /// See [`StepRequest::path`].
    pub path: String,
    /// Maximum size of a response body in the journal.
    pub response_bytes_max: u64,
    /// Maximum size of a response body that becomes a blob.
    pub blob_bytes_max: u64,
    /// The request's options, completed with what the manifest declares for its destination.
    pub options: RequestOptions,
}

impl StepCall {
    /// Returns how long an attempt may wait for its response. `default` is the destination's.
    pub fn timeout(&self, default: StepTimeouts) -> Duration {
        self.options.timeout.unwrap_or(if self.method.is_safe() { default.read } else { default.write })
    }

    /// Names the setting that a response body has exceeded if it fits neither into the journal nor into a blob.
    pub fn describe_size_limit(&self) -> String {
        match (self.blob_bytes_max, self.options.store) {
            (0, true) => "`limits.blob_mib`, which is 0".to_owned(),
            (0, false) => {
                format!("`limits.response_kib` ({} bytes), and `limits.blob_mib` is 0", self.response_bytes_max)
            }
            (bytes, _) => format!("`limits.blob_mib` ({bytes} bytes)"),
        }
    }
}

/// An HTTP response. It is also the form in which the other operations succeed, with the status 200.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepResponse {
    /// HTTP status code.
    pub status: u16,
    /// Response headers.
    pub headers: Vec<Header>,
    /// Response body. Empty if it is in `blob`.
    pub body: Bytes,
    /// The body, if it is in the object store.
    pub blob: Option<Blob>,
    /// The target of the last redirect that the host followed: a path below the base URL, or else an absolute URL.
    pub redirected_to: Option<String>,
    /// The status that a replay goes by, if a rule has found that the request failed although `status` is below 400.
    /// The flow does not see it.
    pub counts_as: Option<u16>,
}

impl StepResponse {
    /// Creates a response that holds its body and was not redirected.
    pub fn new(status: u16, headers: Vec<Header>, body: impl Into<Bytes>) -> Self {
        Self { status, headers, body: body.into(), blob: None, redirected_to: None, counts_as: None }
    }

    /// Returns the outcome of an operation other than a request.
    pub fn ok(body: impl Into<Bytes>) -> Self {
        Self::new(200, Vec::new(), body)
    }
}

/// A step that ended without a response for the flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StepError {
    /// Classification.
    pub kind: StepErrorKind,
    /// Human-readable description.
    pub message: String,
}

impl StepError {
    /// Returns the error of a step whose run was cancelled.
    pub fn run_cancelled() -> Self {
        Self { kind: StepErrorKind::RunCancelled, message: "the run was cancelled".to_owned() }
    }

    /// Returns the error of a step that was started after its run was cancelled. Such a flow may only start steps that
    /// it marks as compensation, which undo its earlier work.
    pub fn after_cancellation() -> Self {
        let message = "the run was cancelled, so the step was refused; use `compensate` for steps that must still run";
        Self { kind: StepErrorKind::RunCancelled, message: message.to_owned() }
    }

    /// Adapts an error to a run that has been cancelled, which is then the reason for any step's cancellation.
    pub fn within_cancelled_run(&mut self) {
        if self.kind == StepErrorKind::Cancelled {
            self.kind = StepErrorKind::RunCancelled;
        }
    }

    /// Returns the error that marks an aborted request, given the number of its attempts with an unknown outcome.
    pub fn aborted(uncertain_attempts: u32) -> Self {
        let effect = if uncertain_attempts > 0 { ", which may have taken effect" } else { "" };
        Self { kind: StepErrorKind::Withdrawn, message: format!("the flow aborted the request{effect}") }
    }

    /// Returns the error of a step whose run began under an account that has been replaced.
    ///
    /// A tenant can connect another account at a provider, such as a different Slack workspace. Runs that began before
    /// that must not act on the new one.
    pub fn account_changed() -> Self {
        Self { kind: StepErrorKind::AccountChanged, message: super::connection::AccountError::Changed.to_string() }
    }

    /// Returns the error of a sync whose connection no longer
    /// [accepts rows](super::connection::ConnectionEntry::accepts_rows).
    pub fn disconnected() -> Self {
        let message = "account_changed: the connection has been disconnected, so its syncs save nothing. A round \
            catches up if the account connects again";
        Self { kind: StepErrorKind::AccountChanged, message: message.to_owned() }
    }

    /// Returns the error that marks a step which the flow has *withdrawn*, such as a wait that has lost a race. Left
    /// open, that wait would consume a later signal that nobody reads.
    pub fn withdrawn() -> Self {
        Self { kind: StepErrorKind::Withdrawn, message: "the flow stopped waiting".to_owned() }
    }
}

/// The kind of a call on records.
#[apply(named_enum!)]
pub enum RecordVerb {
    /// Reads records by their keys.
    Get,
    /// Reads a page of records.
    List,
    /// Sets and deletes records, or begins a round.
    Write,
}

/// Classification of a [`StepError`].
#[apply(named_enum!)]
pub enum StepErrorKind {
    /// The request may or may not have taken effect.
    Uncertain,
    /// The attempts are exhausted, the request cannot be sent, or the child has failed.
    Failed,
    /// The flow reached its maximum age, or a request its time for retries.
    Expired,
    /// An operator cancelled the step or the child.
    Cancelled,
    /// The run has been cancelled. A flow that has received this error knows that.
    RunCancelled,
    /// The response, signal or records exceed the pack's limit.
    TooLarge,
    /// No signal arrived in time, or the step is a timer.
    TimedOut,
    /// The host does not allow the step, which had no effect.
    Refused,
    /// The run began under an account that has been replaced. The step had no effect, and the flow sees it as refused.
    AccountChanged,
    /// The flow stopped waiting for the step, or aborted its request. It never receives this error.
    Withdrawn,
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::model::ids::BlobId;
    use crate::model::time::Timestamp;
    use crate::testing::{assert_changes_matter, assert_distinct, assert_parts_matter};

    fn request() -> StepRequest {
        StepRequest {
            destination: Some("api".parse().unwrap()),
            method: Method::POST,
            path: "/a".to_owned(),
            content_type: String::new(),
            headers: Vec::new(),
            body: Bytes::new(),
            report_uncertain: false,
            options: RequestOptions {
                attachments: vec![Attachment { position: 0, blob: BlobId::from_bytes([0; 16]), offset: 0, length: 0 }],
                ..RequestOptions::default()
            },
        }
    }

    fn digest(request: &StepRequest) -> [u8; 32] {
        Operation::Request(request.clone()).digest()
    }

    fn registration(secret: &str, pointer: Option<&str>) -> Box<Registration> {
        Box::new(Registration {
            secret: secret.parse().unwrap(),
            pointer: pointer.map(str::to_owned),
            expects_handshake: false,
        })
    }

    #[test]
    fn digest_covers_all_that_a_request_sends() {
        assert_parts_matter(|[destination, path, body, content_type, name, value]| {
            digest(&StepRequest {
                destination: Some(destination.parse().unwrap()),
                path: path.to_owned(),
                body: body.to_owned().into(),
                content_type: content_type.to_owned(),
                headers: vec![Header { name: name.to_owned(), value: value.to_owned().into() }],
                ..request()
            })
        });
        assert_changes_matter(
            &request(),
            digest,
            &[
                |request| request.method = Method::PUT,
                |request| request.report_uncertain = true,
                |request| request.options.manual_redirect = true,
                |request| request.options.store = true,
                |request| request.options.select("work"),
                |request| request.options.select("home"),
                |request| request.options.registers = Some(registration("a", None)),
                |request| request.options.registers = Some(registration("b", None)),
                |request| request.options.registers = Some(registration("a", Some("/secret"))),
                |request| request.options.attachments[0].blob = BlobId::from_bytes([1; 16]),
                |request| request.options.attachments[0].position = 1,
                |request| request.options.attachments[0].offset = 1,
                |request| request.options.attachments[0].length = 1,
            ],
        );
    }

    #[test]
    fn digest_leaves_out_what_a_replay_may_change() {
        let original = StepRequest { path: "https://api.example/a".to_owned(), ..request() };
        let mut replayed = StepRequest { destination: None, ..original.clone() };
        replayed.options.timeout = Some(Duration::from_secs(1));
        replayed.options.retries.attempts = Some(1);
        replayed.options.is_idempotent = true;
        assert_eq!(digest(&replayed), digest(&original));
    }

    #[test]
    fn digest_tells_the_other_operations_apart() {
        let address = |name: &str, key: &str| SignalAddress { name: name.parse().unwrap(), key: key.to_owned() };
        let child = |[flow, source, input]: [&str; 3], relation| {
            Operation::Child(ChildRun {
                flow: flow.parse().unwrap(),
                input: input.to_owned().into(),
                source_key: Some(source.to_owned()),
                connection: None,
                relation,
                rules: Default::default(),
            })
        };
        assert_parts_matter(|[name, key, body]| {
            Operation::Signal { address: address(name, key), body: body.to_owned().into() }.digest()
        });
        assert_parts_matter(|[name, key]| Operation::Wait { address: address(name, key), timeout: None }.digest());
        assert_parts_matter(|parts| child(parts, Relation::Awaited).digest());

        let second = Duration::from_secs(1);
        let response = StepResponse::ok(Bytes::new());
        let operations = [
            Operation::Callback,
            Operation::Timer(second),
            Operation::Timer(2 * second),
            Operation::Sleep(Due::After(second)),
            Operation::Sleep(Due::At(Timestamp::from_millis(1_000))),
            Operation::Sleep(Due::At(Timestamp::from_millis(2_000))),
            Operation::Wait { address: address("a", "a"), timeout: None },
            Operation::Wait { address: address("a", "a"), timeout: Some(Due::After(second)) },
            child(["a"; 3], Relation::Detached),
            child(["a"; 3], Relation::Awaited),
            child(["a"; 3], Relation::Successor),
            Operation::Records { verb: RecordVerb::Get, body: "a".into(), is_sync: false },
            Operation::Records { verb: RecordVerb::Get, body: "b".into(), is_sync: false },
            Operation::Records { verb: RecordVerb::List, body: "a".into(), is_sync: false },
            Operation::Respond(StepResponse { status: 201, ..response.clone() }),
            Operation::Respond(StepResponse { body: "a".into(), ..response.clone() }),
            Operation::Respond(response),
        ];
        assert_distinct(&operations.map(|operation| operation.digest()));
    }
}
