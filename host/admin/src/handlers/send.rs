//! The send API: `POST /api/v1/messages`, with which an application sends messages without a pack.
//!
//! This module validates each message, and makes a copy for its destination, or for every destination that subscribes
//! to its type. `forebay_admission` limits the memory and the concurrency of the requests by the same rules as for
//! webhooks, and the store deduplicates the messages by their idempotency keys.
//!
//! `start` reuses [`receive`], [`conclude`] and [`start_span`] for flows and signals.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use forebay_admission::{SendPermit, retry_after};
use forebay_api as api;
use forebay_core::model::account::{AccountStamp, BindError};
use forebay_core::model::destination::Destinations;
use forebay_core::model::header::Header;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::limits::{
    MessagePartError, check_content_type, check_header, check_idempotency_key, check_ordering_key,
};
use forebay_core::model::message::{NewMessage, TYPE_HEADER, is_privileged_header, type_header};
use forebay_core::model::names::{DestinationName, MessageType, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_platform::offload::INLINE_BYTES_MAX;
use forebay_platform::trace;
use forebay_store::{SendItem, SendKey, SendOutcome, SendRequest};
use forebay_tenants::{Access, TenantError, Tenants};
use http::{HeaderMap, StatusCode, header};
use metrics::{counter, describe_counter};
use serde::Deserialize;
use sha2::{Digest, Sha256};
use utoipa::IntoParams;

use super::body::{BodyError, GivenBody};
use super::messages::{Due, TimeError, check_time, parse_due};
use crate::access::reauthenticate;
use crate::deps::{AdminDeps, Services};
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, Query, to_utf8};
use crate::operation::{Class, JsonContent, Operation, post};
use crate::redact::OPERATIONAL_TYPE_PREFIX;
use crate::scope::{Caller, Role, Scope};
use crate::tenant_rights::scoped_key;

/// The cost of one message, expressed as the number of bytes that would take as long to parse. Each message is matched
/// against all subscriptions, and copied for each match.
const MESSAGE_WORK_BYTES: usize = 1_024;

const RESPONSES: &str = "forebay_send_responses_total";

pub(crate) fn describe() {
    describe_counter!(RESPONSES, "Responses to authorized messages, flows and signals: `accepted`, or the error code");
}

pub(super) fn operations() -> Vec<Operation> {
    vec![
        post("/api/v1/messages", "send_messages", send)
            .requires(Role::Send, Scope::Tenant)
            .class(Class::Send)
            .unaudited()
            .summary("Sends or schedules one message, or a batch")
            .description(
                "After a `202`, the messages are durable. After a `503` or a lost response, they may have been stored: \
                 retry with the same idempotency keys. A key is remembered for as long as one of its messages is \
                 retained.",
            )
            .body(api::SendBody::content())
            .response(StatusCode::ACCEPTED, api::SendResponse::content())
            .errors(&[codes::NOT_FOUND, codes::INCOMPLETE_BODY, codes::IDEMPOTENCY_CONFLICT, codes::TOO_LARGE])
            .errors(&[codes::TENANT_BUSY]),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct Owner {
    /// Owning tenant. Defaults to the token's, or else to `default`.
    tenant: Option<TenantName>,
}

impl Owner {
    pub(super) fn tenant(self) -> TenantName {
        self.tenant.unwrap_or_else(|| "default".parse().expect("the name is valid"))
    }
}

async fn send(
    State(deps): Deps,
    caller: Caller,
    Query(owner): Query<Owner>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    match conclude(&deps, accept(&deps, &caller, owner.tenant(), &headers, body).await) {
        Ok(sent) => (StatusCode::ACCEPTED, Json(sent)).into_response(),
        Err(refusal) => *refusal,
    }
}

/// Counts the result of a send in the metrics, and turns an error into a response. Its `Retry-After` is randomized, so
/// that refused clients do not all retry at once.
pub(super) fn conclude<T>(deps: &AdminDeps, result: Result<T, ApiError>) -> Result<T, Box<Response>> {
    counter!(RESPONSES, "result" => result.as_ref().err().map_or("accepted", |error| error.code().name)).increment(1);
    result.map_err(|error| {
        let mut response = error.into_response();
        if matches!(response.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
            response.headers_mut().insert(header::RETRY_AFTER, retry_after(&*deps.env.entropy));
        }
        Box::new(response)
    })
}

async fn accept(
    deps: &AdminDeps,
    caller: &Caller,
    tenant: TenantName,
    headers: &HeaderMap,
    body: Body,
) -> Result<api::SendResponse, ApiError> {
    let services = deps.services()?;
    let started = deps.env.clock.monotonic();
    let own_tenant = tenant.clone();
    let own_services = Arc::clone(&services);
    let env = deps.env.clone();
    let own_caller = caller.clone();
    let parse = move |json| {
        Sender { caller: own_caller, tenant: own_tenant, services: own_services, now: env.now(), env }.parse(json)
    };
    let ((mut request, selectors), permit) = receive(deps, caller, &tenant, headers, body, parse).await?;
    if caller.tenant.is_some() {
        deps.store.format_0().keep_send_keys(&mut request).await?;
    }
    require_bindings(&services, caller, &mut request)?;
    let destinations = destinations_of(&services, &request).await?;
    if uses_app(services.tenants(), &destinations, &request) {
        // Another host may just have made the connection, or given its name to another account.
        Box::pin(services.resources().sync()).await?;
    }
    for (index, (item, selector)) in request.items.iter_mut().zip(selectors).enumerate() {
        bind(services.tenants(), &destinations, &tenant, item, selector).map_err(|reason| invalid(index, &reason))?;
    }
    let mut span = start_span(deps, &tenant, headers, started);
    span.span().record("forebay.messages", request.rows() as i64);
    request.items.iter_mut().flat_map(|item| &mut item.messages).for_each(|message| message.trace = span.context());
    span.begin_stage("store");
    let outcome = services.sends.store(request, permit).await.map_err(ApiError::from);
    outcome.and_then(to_response).inspect_err(|error| span.fail(error.code().name))
}

/// Reads and parses the body of a send under intake's admission rules.
pub(super) async fn receive<T: Send + 'static>(
    deps: &AdminDeps,
    caller: &Caller,
    tenant: &TenantName,
    headers: &HeaderMap,
    body: Body,
    parse: impl FnOnce(Vec<u8>) -> Result<T, ApiError> + Send + 'static,
) -> Result<(T, SendPermit), ApiError> {
    // Other APIs take the key from this header. Ignoring it would turn each retry into a second message or run.
    if headers.contains_key("idempotency-key") {
        return Err(ApiError::invalid(
            "set `idempotency_key` in the request body instead of the Idempotency-Key header",
        ));
    }
    let services = deps.services()?;
    let (json, permit) = services.sends.receive(tenant, body).await?;
    // A stale cache of the destinations would skip a subscriber that another host has just added, and the response
    // would still be `202`.
    let resources = services.resources();
    tokio::time::timeout_at(permit.deadline(), resources.sync()).await.map_err(|_| ApiError::Timeout)??;
    // The token is checked again, because a client could withhold its body until after the token was revoked.
    reauthenticate(deps, caller, headers)?;
    if !resources.tenants().serves(tenant) {
        return Err(ApiError::NotFound(format!("tenant `{tenant}`")));
    }
    deps.check_enabled(tenant)?;
    // A large request is parsed on the blocking pool, so that it does not stall other connections.
    if !is_expensive_to_parse(&json) {
        return Ok((parse(to_utf8(json)?)?, permit));
    }
    let core_slot = services.sends.wait_for_core(tenant, permit.deadline()).await?;
    // The task owns the slot and the permit, so both stay taken if the client disconnects during the parsing.
    let task = env::spawn_blocking(move || {
        let _core_slot = core_slot;
        to_utf8(json).and_then(parse).map(|request| (request, permit))
    });
    task.await.map_err(|_| ApiError::NotServing)?
}

/// Returns `true` if `json` is too long, or may have too many messages, to be parsed on the async runtime.
fn is_expensive_to_parse(json: &[u8]) -> bool {
    if json.len() > INLINE_BYTES_MAX {
        return true;
    }
    // Every message begins with a brace, so this is an upper bound.
    let messages_max = json.iter().filter(|byte| **byte == b'{').count();
    messages_max * MESSAGE_WORK_BYTES > INLINE_BYTES_MAX
}

/// Confines a tenant's token to the tenant's own destinations, and to the shared ones for which an admin has given it a
/// binding. Any other shared destination would lend it the operator's signature, credential and network access.
fn require_bindings(services: &Services, caller: &Caller, request: &mut SendRequest) -> Result<(), ApiError> {
    let Some(tenant) = &caller.tenant else { return Ok(()) };
    for message in request.items.iter_mut().flat_map(|item| &mut item.messages) {
        let NewMessage { destination, headers, ordering_key, idempotency_key, .. } = message;
        if destination.owner() == caller.tenant {
            continue;
        }
        // The operator's messages with the same key would wait for the delay and the retries of the tenant's. This is
        // refused even if the destination is not ordered, because its `ordering` can change.
        if ordering_key.is_some() {
            return caller.require_host("set an `ordering_key` for a shared destination");
        }
        // The receiver may take any header for an idempotency key or an account, which all tenants share there.
        if headers.iter().any(|header| header.name != TYPE_HEADER) {
            return caller.require_host("set `headers` for a shared destination");
        }
        // Operational events are the host's own reports to the operator, which a tenant must not be able to forge.
        let is_reserved_type = |header: &Header| {
            header.name == TYPE_HEADER && header.value.starts_with(OPERATIONAL_TYPE_PREFIX.as_bytes())
        };
        if headers.iter().any(is_reserved_type) {
            return caller.require_host("send the types of operational events to a shared destination");
        }
        // If the tenant chose the key that the receiver sees, the receiver could drop a later message of the operator
        // as a duplicate. It gets the message's ID instead.
        *idempotency_key = None;
        // This header is never sent. It makes the message deliverable only for as long as the binding exists.
        headers.push(Header { name: Access::REQUIRES_BINDING.to_owned(), value: Bytes::from_static(b"true") });
        if services.resources().binding(tenant, destination)?.is_none() {
            let command = format!("forebay destination bind {destination} --tenant {tenant}");
            return caller.require_host(&format!("send to a shared destination until an admin runs `{command}`"));
        }
    }
    Ok(())
}

/// Returns the host's destinations, after loading any shared one of `request` that another host has just added.
async fn destinations_of(services: &Services, request: &SendRequest) -> Result<Arc<Destinations>, ApiError> {
    let known = services.destinations.subscribe().borrow().clone();
    let mut names = request.items.iter().flat_map(|item| &item.messages).map(|message| &message.destination);
    if names.all(|name| name.is_owned() || known.get(name).is_some()) {
        return Ok(known);
    }
    Ok(Box::pin(services.destinations.latest(&services.publisher)).await?)
}

/// Returns `true` if any message of `request` needs a connection.
fn uses_app(tenants: &Tenants, destinations: &Destinations, request: &SendRequest) -> bool {
    let messages = request.items.iter().flat_map(|item| &item.messages);
    let mut known = messages.filter_map(|message| destinations.get(&message.destination));
    known.any(|destination| tenants.app_of(&request.tenant, destination).is_some())
}

/// Binds a message to the connection that `selector` names, or else to the tenant's only one.
///
/// A message with several copies needs none, because only a tenant's own destinations can subscribe to a type.
fn bind(
    tenants: &Tenants,
    destinations: &Destinations,
    tenant: &TenantName,
    item: &mut SendItem,
    selector: Option<String>,
) -> Result<(), InvalidMessage> {
    for message in &mut item.messages {
        let destination = destinations.get(&message.destination);
        message.connection = match &selector {
            Some(selector) => {
                let app = destination.and_then(|own| tenants.app_of(tenant, own)).ok_or(InvalidMessage::NoApp)?;
                item.accounts.owner.insert(tenants.credentials().select(tenant, &[app], selector)?).connection.number
            }
            None => {
                destination.map(|own| tenants.bind(tenant, own, &mut item.accounts)).transpose()?.unwrap_or_default()
            }
        };
    }
    Ok(())
}

/// Opens the span of a request that has been received, which began at the monotonic time `started`.
pub(super) fn start_span(
    deps: &AdminDeps,
    tenant: &TenantName,
    headers: &HeaderMap,
    started: Duration,
) -> trace::Operation {
    let span = tracing::debug_span!(
        parent: None,
        "send",
        otel.kind = "server",
        forebay.tenant = %tenant,
        forebay.receive_ms = trace::millis(deps.env.clock.monotonic().saturating_sub(started)),
        forebay.messages = tracing::field::Empty,
        forebay.pack = tracing::field::Empty,
        forebay.route = tracing::field::Empty,
    );
    trace::Operation::entry(span, trace::extract(headers))
}

fn to_response(outcome: SendOutcome) -> Result<api::SendResponse, ApiError> {
    match outcome {
        SendOutcome::Accepted(items) => Ok(api::SendResponse { items }),
        SendOutcome::KeyConflict { index } => Err(ApiError::new(
            codes::IDEMPOTENCY_CONFLICT,
            format!("messages[{index}]: the idempotency key was already used for a different message; use a new key"),
        )),
        SendOutcome::OverQuota => Err(ApiError::QuotaExceeded),
    }
}

/// Why one message of a request is refused.
#[derive(Debug, thiserror::Error)]
enum InvalidMessage {
    #[error("specify `destination` or `type`")]
    NoRecipient,
    #[error("specify exactly one of `body`, `body_text` and `body_base64`")]
    NoBody,
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error("give the destination a credential instead of setting `authorization`")]
    AuthorizationHeader,
    #[error("use `type` instead of setting `{TYPE_HEADER}`")]
    TypeHeader,
    #[error("header `{0}` is reserved")]
    PrivilegedHeader(String),
    #[error("`expire_at` must be later than `due_at`")]
    ExpiresBeforeDue,
    #[error("its destination uses no connection: remove `connection`")]
    NoApp,
    #[error(transparent)]
    Selector(#[from] TenantError),
    #[error("{0} with `connection`")]
    Unbound(#[from] BindError),
    #[error(transparent)]
    Part(#[from] MessagePartError),
    #[error(transparent)]
    Time(#[from] TimeError),
}

/// Converts the request of one tenant into messages.
struct Sender {
    caller: Caller,
    tenant: TenantName,
    services: Arc<Services>,
    now: Timestamp,
    env: Env,
}

impl Sender {
    /// Also returns the `connection` of each item.
    fn parse(self, json: Vec<u8>) -> Result<(SendRequest, Vec<Option<String>>), ApiError> {
        let messages = api::SendBody::parse(&json).map_err(|error| ApiError::malformed_body(&json, error))?;
        drop(json);
        let selectors = messages.iter().map(|message| message.connection.clone()).collect();
        let mut items = Vec::with_capacity(messages.len());
        for (index, message) in messages.into_iter().enumerate() {
            let destinations = self.destinations(index, &message)?;
            items.push(self.item(message, destinations).map_err(|reason| invalid(index, &reason))?);
        }
        Ok((SendRequest { tenant: self.tenant, items, now: self.now }, selectors))
    }

    /// Returns the destination that a message names, or else all that subscribe to its type.
    fn destinations(&self, index: usize, message: &api::SendMessage) -> Result<Vec<DestinationName>, ApiError> {
        let resources = self.services.resources();
        let name = match (&message.destination, &message.event_type) {
            (Some(name), _) => name,
            (None, Some(message_type)) => return Ok(resources.subscribers(&self.tenant, message_type)),
            (None, None) => return Err(invalid(index, &InvalidMessage::NoRecipient)),
        };
        let exists = self.services.destinations.is_configured(name) || resources.has_destination(name);
        if !exists || !name.is_usable_by(&self.tenant) {
            return Err(ApiError::NotFound(format!("messages[{index}]: destination `{name}`")));
        }
        // This destination takes only the host's own notifications about runs and connections. The publisher would fail
        // any other message, long after the sender has been told that it is accepted.
        if self.services.destinations.notification_destination().as_ref() == Some(name) {
            return Err(ApiError::Forbidden(format!(
                "messages[{index}]: destination `{name}` is reserved for notifications: send this to another"
            )));
        }
        Ok(vec![name.clone()])
    }

    /// Validates a message, and copies it for each destination.
    fn item(&self, message: api::SendMessage, destinations: Vec<DestinationName>) -> Result<SendItem, InvalidMessage> {
        // The digest lets the store tell a retry from a different message with the same key. `scoped_key` keeps the
        // keys of a tenant's tokens apart from the operator's.
        let key = message.idempotency_key.as_ref().map(|key| {
            let content = serde_json::to_vec(&message).expect("all map keys are strings");
            SendKey::new(&self.tenant, &scoped_key(&self.caller, key), Sha256::digest(content).into())
        });
        let body = GivenBody::decode(message.body, message.body_text, message.body_base64)?;
        let GivenBody { bytes: body, content_type: default_type } = body.ok_or(InvalidMessage::NoBody)?;
        let content_type = check_content_type(message.content_type.unwrap_or_else(|| default_type.to_owned()))?;
        let mut headers = message.headers.into_iter().map(custom_header).collect::<Result<Vec<_>, _>>()?;
        headers.extend(message.event_type.as_ref().map(MessageType::as_str).map(type_header));
        let ordering_key = message.ordering_key.map(check_ordering_key).transpose()?;
        let idempotency_key = message.idempotency_key.map(check_idempotency_key).transpose()?;
        let expire_at = message.expire_at.map(|time| check_time(time, self.now)).transpose()?;
        let due = parse_due(message.due_at, message.delay_ms, self.now)?;
        let (due_at, due_after) = match due.unwrap_or(Due::After(Duration::ZERO)) {
            // The expiry is not compared with the clock: that would reject the retry of an accepted request.
            Due::At(due_at) if expire_at.is_some_and(|expire_at| expire_at <= due_at) => {
                return Err(InvalidMessage::ExpiresBeforeDue);
            }
            Due::At(due_at) => (due_at, None),
            Due::After(delay) => (self.now + delay, Some(delay)),
        };
        let messages = destinations.into_iter().map(|destination| {
            let id = MessageId::new(self.now, self.env.id_entropy());
            NewMessage {
                headers: headers.clone(),
                ordering_key: ordering_key.clone(),
                // The store prefixes only a key with the tenant, which the signature must cover.
                idempotency_key: Some(idempotency_key.clone().unwrap_or_else(|| id.to_string())),
                due_at,
                due_after,
                expire_at,
                ..NewMessage::new(id, destination, &content_type, body.clone(), self.now)
            }
        });
        Ok(SendItem { key, messages: messages.collect(), accounts: AccountStamp::default() })
    }
}

/// Validates one of the `headers` of a message.
fn custom_header((name, value): (String, String)) -> Result<Header, InvalidMessage> {
    let header = check_header(&name, value.into())?;
    match header.name.as_str() {
        "authorization" => Err(InvalidMessage::AuthorizationHeader),
        TYPE_HEADER => Err(InvalidMessage::TypeHeader),
        lowercase if is_privileged_header(lowercase) => Err(InvalidMessage::PrivilegedHeader(name)),
        _ => Ok(header),
    }
}

fn invalid(index: usize, reason: &InvalidMessage) -> ApiError {
    ApiError::Unprocessable(format!("messages[{index}]: {reason}"))
}
