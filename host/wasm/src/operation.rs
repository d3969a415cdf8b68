//! Validates the steps that a guest starts, and describes them in error messages.
//!
//! The guest is untrusted, so [`validate_step`] checks each step against the pack's manifest and the host's limits
//! while it converts the WIT type to an [`Operation`]. An invalid step fails the run with a message for the pack's
//! author.

use std::borrow::Cow;
use std::collections::HashSet;
use std::time::Duration;

use data_encoding::HEXLOWER;
use forebay_core::model::blob::Attachment;
use forebay_core::model::event::KEY_BYTES_MAX;
use forebay_core::model::failure::Failure;
use forebay_core::model::form_lists::{LISTS_BYTES_MAX, LISTS_HEADER};
use forebay_core::model::idempotence::IDEMPOTENT_HEADER;
use forebay_core::model::ids::ParseIdError;
use forebay_core::model::message::limits::check_content_type;
use forebay_core::model::names::{DestinationName, FeedName, RouteName, SignalName};
use forebay_core::model::pack::{Manifest, Route};
use forebay_core::model::record::{CALL_RECORDS_MAX, Reach, RecordCall, RecordRange, RecordWrite, VALUE_BYTES_MAX};
use forebay_core::model::run_feed::STREAM_HEADER;
use forebay_core::model::signal::{CALLBACK_SIGNAL, CallbackToken, SignalAddress};
use forebay_core::model::source_rules::{InvalidRules, SourceRules};
use forebay_core::model::step::{
    ChildRun, Operation, ROUTE_SECRET_PLACEHOLDER, Registration, Relation, RequestOptions, Retries, StepRequest,
    StepResponse, TIMEOUT_MAX,
};
use forebay_core::model::time::{Due, Timestamp};
use forebay_core::model::{url, url_mapping};
use sha2::{Digest, Sha256};

use crate::contract::{GuestResult, steps, types};
use crate::output::{
    FUTURE_MAX, PATH_BYTES_MAX, bad_output, failed_check, validate_destination, validate_due, validate_headers,
    validate_json, validate_method,
};
use crate::response::check_response;

/// Maximum number of ranges of blobs in the body of one request.
const ATTACHMENTS_MAX: usize = 256;
/// No name or ID of a connection is longer.
const SELECTOR_BYTES_MAX: usize = 80;

/// Validates an argument of `steps.start`, in a flow that began at `since`.
pub(super) fn validate_step(step: steps::Step, manifest: &Manifest, since: Timestamp) -> Result<Operation, Failure> {
    let validate_timeout = |due: Option<types::Due>| due.map(|due| validate_due(due, since)).transpose();
    Ok(match step {
        steps::Step::Request(request) => Operation::Request(validate_request(request, manifest)?),
        steps::Step::Sleep(due) => Operation::Sleep(validate_due(due, since)?),
        steps::Step::Wait((address, due)) => {
            Operation::Wait { address: validate_address(address)?, timeout: validate_timeout(due)? }
        }
        steps::Step::CreateCallback => Operation::Callback,
        steps::Step::WaitCallback((url, due)) => {
            let token = CallbackToken::from_url(&url)
                .map_err(|_| bad_output("cannot wait for this URL: pass the unchanged URL of a callback"))?;
            Operation::Wait { address: SignalAddress::for_callback(&token), timeout: validate_timeout(due)? }
        }
        // `Start` ends at once with the child's ID, whereas `Call` ends with its result.
        steps::Step::Start(child) => validate_child(child, Relation::Detached, manifest)?,
        steps::Step::Call(child) => validate_child(child, Relation::Awaited, manifest)?,
        steps::Step::Signal((address, body)) => {
            let address = validate_address(address)?;
            let body = validate_json(body, format_args!("the body of the signal `{}`", address.name), manifest)?;
            Operation::Signal { address, body }
        }
        steps::Step::Respond(response) => Operation::Respond(validate_response(response, manifest)?),
        steps::Step::GetRecords(keys) => {
            check_record_keys(keys.iter())?;
            records_operation(&RecordCall::Get(keys))
        }
        steps::Step::ListRecords(range) => records_operation(&RecordCall::List(validate_range(range)?)),
        // The SDKs count before they sweep, because a mass deletion needs a confirmation.
        steps::Step::DeleteRecords((range @ steps::RecordRange { limit: 0, .. }, Some(round))) => {
            let range = validate_range(steps::RecordRange { limit: CALL_RECORDS_MAX as u32, ..range })?;
            records_operation(&RecordCall::Count { range, round })
        }
        // A deletion that names a round spares the records that have been written since the round began.
        steps::Step::BeginRound => records_operation(&RecordCall::BeginRound),
        steps::Step::DeleteRecords((range, round)) => {
            records_operation(&RecordCall::Delete { range: validate_range(range)?, round })
        }
        steps::Step::WriteRecords(writes) => records_operation(&validate_writes(writes, manifest)?),
    })
}

/// Gives a step the scope that was passed to `steps.start-in`. Whether a connection exists is decided when it is stored.
pub(super) fn apply_scope(operation: &mut Operation, scope: steps::Scope) -> Result<(), Failure> {
    match (operation, scope) {
        (_, steps::Scope::Connection(selector)) if !(1..=SELECTOR_BYTES_MAX).contains(&selector.len()) => {
            return Err(bad_output(format!(
                "the name or ID of a connection must have 1 to {SELECTOR_BYTES_MAX} bytes"
            )));
        }
        (Operation::Request(request), steps::Scope::Connection(selector)) => {
            request.options.select(&selector);
        }
        (Operation::Child(child), steps::Scope::Connection(selector)) => child.connection = Some(selector.into()),
        (Operation::Records { body, is_sync, .. }, steps::Scope::Tenant) => {
            *is_sync = false;
            let (call, _) = RecordCall::decode(body).expect("the host has written the call");
            *body = call.encode(&Reach::Tenant);
        }
        _ => return Err(bad_output("only a request or a child can name a connection, and only records the tenant")),
    }
    Ok(())
}

/// Takes the successor out of a flow's result, and returns the step that starts it.
///
/// A flow returns a successor in order to continue as a new execution, with an empty journal.
pub(super) fn take_successor(
    result: &mut GuestResult<types::Output>,
    event: &types::Event,
    manifest: &Manifest,
) -> Result<Option<Operation>, Failure> {
    let Ok(output) = result else { return Ok(None) };
    let Some(types::Successor { flow, input }) = output.successor.take() else { return Ok(None) };
    if output.value.is_some() || output.ignored {
        return Err(bad_output(
            "a flow that continues as a new execution cannot also have a result, or ignore its event",
        ));
    }
    // When a tenant connects its account at a provider, the host runs flows that try the new tokens or key. Until they
    // have ended, only those very executions may use them, so a successor could not.
    let mut connection_flows = manifest.connections.iter().flat_map(|flows| flows.names());
    if matches!(event.trigger, types::Trigger::Start) && connection_flows.any(|name| name.as_str() == event.route) {
        return Err(bad_output("the flow of a connection cannot continue as a new execution: start a child instead"));
    }
    let source_key = event.source_key.clone();
    validate_child(steps::Child { flow, input, source_key }, Relation::Successor, manifest).map(Some)
}

fn records_operation(call: &RecordCall) -> Operation {
    Operation::Records { verb: call.verb(), body: call.encode(&Reach::Visible), is_sync: false }
}

fn validate_range(steps::RecordRange { prefix, after, limit }: steps::RecordRange) -> Result<RecordRange, Failure> {
    check_record_keys(after.iter().chain([&prefix]).filter(|key| !key.is_empty()))?;
    if !(1..=CALL_RECORDS_MAX).contains(&(limit as usize)) {
        return Err(bad_output(format!("cannot list {limit} records (expected 1 to {CALL_RECORDS_MAX})")));
    }
    Ok(RecordRange { prefix, after, limit })
}

fn check_record_keys<'a>(keys: impl Iterator<Item = &'a String>) -> Result<(), Failure> {
    for (index, key) in keys.enumerate() {
        if index == CALL_RECORDS_MAX {
            return Err(bad_output(format!("a step has more than {CALL_RECORDS_MAX} records: split it")));
        }
        if !(1..=KEY_BYTES_MAX).contains(&key.len()) || key.contains('\0') {
            let bytes = key.len();
            return Err(bad_output(format!(
                "the key of a record must have 1 to {KEY_BYTES_MAX} bytes and no U+0000, but has {bytes} bytes"
            )));
        }
    }
    Ok(())
}

fn validate_writes(writes: Vec<steps::RecordWrite>, manifest: &Manifest) -> Result<RecordCall, Failure> {
    check_record_keys(writes.iter().map(|write| &write.key))?;
    if HashSet::<&String>::from_iter(writes.iter().map(|write| &write.key)).len() < writes.len() {
        return Err(bad_output("a step writes the same record twice"));
    }
    // Whatever can be written must fit into the response of a read.
    let bytes_max = VALUE_BYTES_MAX.min(manifest.limits.response_bytes / 2);
    let writes = writes.into_iter().map(|write| validate_write(write, bytes_max)).collect::<Result<_, _>>()?;
    Ok(RecordCall::Write(writes))
}

fn validate_write(write: steps::RecordWrite, bytes_max: u64) -> Result<RecordWrite, Failure> {
    let steps::RecordWrite { key, value, version } = write;
    let Some(value) = value else { return Ok(RecordWrite { key, value: None, version }) };
    let bytes = value.len() as u64;
    if bytes > bytes_max {
        return Err(bad_output(format!(
            "the value of a record is {bytes} bytes, which exceeds {bytes_max}: split it into several records"
        )));
    }
    let value = serde_json::from_slice(&value)
        .map_err(|error| bad_output(format!("the value of a record is not valid JSON: {error}")))?;
    Ok(RecordWrite { key, value: Some(value), version })
}

fn validate_request(step: steps::Request, manifest: &Manifest) -> Result<StepRequest, Failure> {
    let types::HttpRequest { method, path, mut headers, body } = step.request;
    let (destination, path) = validate_target(step.destination, path, manifest)?;
    let invalid = |problem: &str| invalid_request(destination.as_ref(), &path, problem);
    let method = validate_method(&method).map_err(invalid)?;
    // The content type is stored apart from the other headers.
    let content_type = match headers.extract_if(.., |header| header.name.eq_ignore_ascii_case("content-type")).last() {
        Some(header) => {
            check_content_type(String::from_utf8(header.value).unwrap_or_default()).map_err(failed_check)?
        }
        None => String::new(),
    };
    let declarations = headers.extract_if(.., |header| header.name.eq_ignore_ascii_case(IDEMPOTENT_HEADER));
    let is_idempotent = declarations.last().is_some_and(|header| header.value == b"true");
    let lists = headers.extract_if(.., |header| header.name == LISTS_HEADER).last().map(|header| header.value);
    if lists.as_ref().is_some_and(|lists| lists.len() > LISTS_BYTES_MAX) {
        return Err(invalid("has too many lists in its form and query"));
    }
    let lists = lists.map(|lists| Box::from(String::from_utf8_lossy(&lists)));
    let stream = headers.extract_if(.., |header| header.name.eq_ignore_ascii_case(STREAM_HEADER)).last();
    let stream = stream.map(|header| String::from_utf8_lossy(&header.value).parse::<FeedName>()).transpose();
    let stream = stream.map_err(|error| invalid(&format!("cannot be streamed: {error}")))?;
    let declared = manifest.destinations.iter().find(|declared| Some(&declared.name) == destination.as_ref());
    if stream.is_some() && declared.is_some_and(|declared| !declared.statements.is_empty()) {
        return Err(invalid("cannot be streamed, because it is a SQL statement"));
    }
    let headers = validate_headers(headers)?;
    let report_uncertain = step.options.as_ref().is_some_and(|options| options.report_uncertain);
    let registration = step.options.as_ref().and_then(|options| options.registers.clone());
    let options = match step.options {
        Some(options) => validate_options(options, body.len()).map_err(|problem| invalid(&problem.to_string()))?,
        None => RequestOptions::default(),
    };
    let options = RequestOptions { is_idempotent, lists, stream, ..options };
    let mut request =
        StepRequest { destination, method, path, content_type, headers, body: body.into(), report_uncertain, options };
    if let Some(registration) = registration {
        request.options.registers = Some(Box::new(validate_registration(registration, &request, manifest)?));
    }
    Ok(request)
}

/// Validates a request that registers one of the pack's routes as a webhook at a provider.
///
/// The route's signing secret has exactly one origin: either the request sends it in place of a placeholder, or
/// `pointer` locates it in the provider's response.
fn validate_registration(
    steps::Registration { route, pointer }: steps::Registration,
    request: &StepRequest,
    manifest: &Manifest,
) -> Result<Registration, Failure> {
    check_registration(&route, pointer, request, manifest).map_err(|problem| {
        invalid_request(request.destination.as_ref(), &request.path, &format!("registers `{route:.80}`, {problem}"))
    })
}

fn check_registration(
    route: &str,
    pointer: Option<String>,
    request: &StepRequest,
    manifest: &Manifest,
) -> Result<Registration, &'static str> {
    let declared = manifest.routes.iter().find(|declared| declared.path.as_str() == route);
    let Some(secret) = declared.and_then(Route::registered_secret) else {
        return Err("which must be a route with `registered = true` in pack.toml");
    };
    if request.options.store || !request.options.attachments.is_empty() {
        return Err("and so cannot send or store a blob");
    }
    if request.options.stream.is_some() {
        return Err("and so cannot be streamed: its response may have the route's secret");
    }
    let known_pointer = declared.and_then(|route| route.handshake.as_ref()?.registration_pointer());
    let pointer = pointer.or(known_pointer.map(str::to_owned));
    let parts = request.headers.iter().map(|header| &header.value[..]).chain([request.path.as_bytes(), &request.body]);
    let copies: usize = parts.map(|part| String::from_utf8_lossy(part).matches(ROUTE_SECRET_PLACEHOLDER).count()).sum();
    match &pointer {
        // A customer could have put the second copy into a name, which the provider would then show with the secret.
        None if copies > 1 => Err("and has `ROUTE_SECRET` more than once: send one subscription in each request"),
        None if copies == 0 => Err("and so needs the SDK's `ROUTE_SECRET`, or a pointer to the provider's secret"),
        Some(_) if copies > 0 => Err("and has both `ROUTE_SECRET` and a pointer: remove one"),
        Some(pointer) if !pointer.starts_with('/') || pointer.len() > KEY_BYTES_MAX => {
            Err("and needs a JSON pointer such as `/secret`")
        }
        _ => Ok(Registration { secret: secret.clone(), pointer, expects_handshake: known_pointer.is_some() }),
    }
}

/// Returns the destination and the path of a request, as far as the manifest determines them.
///
/// A flow either names a destination and a path, or gives a full URL. A URL below one that the manifest declares for a
/// destination is converted to the first form. Any other is resolved with the operator's configuration later, when the
/// step is stored.
fn validate_target(
    destination: Option<String>,
    mut path: String,
    manifest: &Manifest,
) -> Result<(Option<DestinationName>, String), Failure> {
    let named = destination.map(|name| validate_destination(&name, manifest)).transpose()?;
    let invalid = |problem: String| invalid_request(named.as_ref(), "", &problem);
    check_url_length(named.as_ref(), &path)?;
    if named.is_some() && !url::is_absolute(&path) {
        if let Cow::Owned(escaped) = url::escape(&path) {
            path = escaped;
            check_url_length(named.as_ref(), &path)?;
        }
        url::check_path(&path).map_err(|error| invalid(format!("is invalid: {error}")))?;
        return Ok((named, path));
    }
    path = url::normalize(&path).map_err(|error| invalid(format!("is invalid: its URL {error}")))?;
    // Normalization can make the URL longer.
    check_url_length(named.as_ref(), &path)?;
    Ok(match url_mapping::map(&manifest.destinations, named.as_ref(), &path) {
        Some((destination, relative)) => (Some(destination.clone()), relative),
        None => (named, path),
    })
}

fn check_url_length(destination: Option<&DestinationName>, url: &str) -> Result<(), Failure> {
    let bytes = url.len();
    if bytes > PATH_BYTES_MAX {
        return Err(invalid_request(
            destination,
            "",
            &format!("has a URL of {bytes} bytes (maximum {PATH_BYTES_MAX})"),
        ));
    }
    Ok(())
}

fn invalid_request(destination: Option<&DestinationName>, path: &str, problem: &str) -> Failure {
    bad_output(match (destination, url::split_origin(path)) {
        (Some(destination), _) => format!("the request to `{destination}` {problem}"),
        (None, ("", _)) => format!("the request {problem}"),
        (None, (origin, _)) => format!("the request to {origin:.300} {problem}"),
    })
}

/// Why the options of a request are invalid. Each message continues a sentence that begins with "the request".
#[derive(Debug, thiserror::Error)]
enum InvalidOptions {
    #[error("must have a timeout of 1 to {} ms", TIMEOUT_MAX.as_millis())]
    Timeout,
    #[error("must have at least one attempt, and time for it")]
    NoAttempt,
    #[error("must allow only statuses from 100 to 599")]
    AllowedStatuses,
    #[error("has {count} blobs in its body (maximum {ATTACHMENTS_MAX})")]
    TooManyAttachments { count: usize },
    #[error("has attachments that are out of order, or beyond the end of its body")]
    AttachmentPosition,
    #[error("has an invalid attachment: {0}")]
    AttachmentId(#[from] ParseIdError),
}

fn validate_options(options: steps::RequestOptions, body_bytes: usize) -> Result<RequestOptions, InvalidOptions> {
    let steps::RequestOptions { timeout, manual_redirect, store, attachments, attempts, retry_time, allow, .. } =
        options;
    let timeout = timeout.map(Duration::from_millis);
    if timeout.is_some_and(|timeout| timeout.is_zero() || timeout > TIMEOUT_MAX) {
        return Err(InvalidOptions::Timeout);
    }
    if attempts == Some(0) || retry_time == Some(0) {
        return Err(InvalidOptions::NoAttempt);
    }
    if allow.len() > 500 || allow.iter().any(|status| !(100..600).contains(status)) {
        return Err(InvalidOptions::AllowedStatuses);
    }
    let retries =
        Retries { attempts, time: retry_time.map(|millis| Duration::from_millis(millis).min(FUTURE_MAX)), allow };
    if attachments.len() > ATTACHMENTS_MAX {
        return Err(InvalidOptions::TooManyAttachments { count: attachments.len() });
    }
    if !attachments.iter().map(|attachment| attachment.position).chain([body_bytes as u64]).is_sorted() {
        return Err(InvalidOptions::AttachmentPosition);
    }
    let attachments = attachments.into_iter().map(validate_attachment).collect::<Result<_, _>>()?;
    Ok(RequestOptions { timeout, retries, manual_redirect, store, attachments, ..RequestOptions::default() })
}

fn validate_attachment(attachment: steps::Attachment) -> Result<Attachment, ParseIdError> {
    let steps::Attachment { position, blob, offset, length } = attachment;
    Ok(Attachment { position, blob: blob.parse()?, offset, length })
}

fn validate_address(steps::Address { name, key }: steps::Address) -> Result<SignalAddress, Failure> {
    let name = name.parse::<SignalName>().map_err(failed_check)?;
    // Otherwise a flow could send or await a callback's signal without going through its URL.
    if name.as_str() == CALLBACK_SIGNAL {
        return Err(bad_output(format!("the signal name `{name}` is reserved for callback URLs: choose another")));
    }
    if key.len() > KEY_BYTES_MAX {
        let bytes = key.len();
        return Err(bad_output(format!(
            "the key of the signal `{name}` is {bytes} bytes long (maximum {KEY_BYTES_MAX}): use an ID or a digest"
        )));
    }
    Ok(SignalAddress { name, key })
}

fn validate_child(child: steps::Child, relation: Relation, manifest: &Manifest) -> Result<Operation, Failure> {
    let steps::Child { flow, input, source_key } = child;
    let (flow, rules) = match flow.split_once(" {") {
        Some((name, _)) => (name, Some(&flow[name.len()..])),
        None => (flow.as_str(), None),
    };
    let Some(flow) = manifest.flows.iter().find(|declared| declared.as_str() == flow).cloned() else {
        let declared = Vec::from_iter(manifest.flows.iter().map(RouteName::as_str)).join(", ");
        return Err(bad_output(format!("cannot start `{flow:.80}`: add it to the manifest's `flows` [{declared}]")));
    };
    if let Some(bytes) = source_key.as_ref().map(String::len).filter(|bytes| !(1..=KEY_BYTES_MAX).contains(bytes)) {
        return Err(bad_output(format!(
            "the source key for `{flow}` is {bytes} bytes long (expected 1 to {KEY_BYTES_MAX})"
        )));
    }
    let input = validate_json(input, format_args!("the input for `{flow}`"), manifest)?;
    let rules = rules.map_or(Ok(SourceRules::NONE), |json| validate_rules(json, source_key.as_deref(), relation));
    let rules = rules.map_err(|problem| bad_output(format!("cannot start `{flow}`: {:.200}", problem.to_string())))?;
    Ok(Operation::Child(ChildRun { flow, input, source_key, connection: None, relation, rules }))
}

/// Why the options of a child run are refused. The text follows "cannot start `flow`: ".
#[derive(Debug, thiserror::Error)]
enum RulesError {
    #[error("its options are invalid: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("with `{key}`, it may have no result of its own: start it without waiting")]
    Awaited { key: &'static str },
    #[error(transparent)]
    Invalid(#[from] InvalidRules),
}

fn validate_rules(json: &str, source_key: Option<&str>, relation: Relation) -> Result<SourceRules, RulesError> {
    let rules: SourceRules = serde_json::from_str(json)?;
    match rules.key() {
        Some(key) if relation != Relation::Detached => Err(RulesError::Awaited { key }),
        _ => Ok(rules.check(source_key)?),
    }
}

fn validate_response(response: types::HttpResponse, manifest: &Manifest) -> Result<StepResponse, Failure> {
    let types::HttpResponse { status, headers, body } = response;
    let bytes = body.len();
    let limit = manifest.limits.response_bytes;
    if bytes as u64 > limit {
        return Err(bad_output(format!(
            "the response has a body of {bytes} bytes, which exceeds {limit}: raise `limits.response_kib`"
        )));
    }
    let headers = headers.into_iter().map(|header| (header.name, header.value)).collect();
    check_response(status, headers, body).map_err(|problem| bad_output(format!("the response {problem}")))
}

/// Formats an operation for an error message. The parts that carry payload data appear only as digests.
pub fn describe_operation(operation: &Operation) -> String {
    let target = operation.target();
    let body = digest(operation.body());
    let key = operation.key().map_or("none".to_owned(), |key| digest(key.as_bytes()));
    let end = match operation.due() {
        Some(Due::At(at)) => format!(" until {at}"),
        Some(relative) => format!(" of {} ms", relative.delay().unwrap_or_default().as_millis()),
        None => String::new(),
    };
    let connection = operation.connection().map(|selector| format!(", connection {}", digest(selector.as_bytes())));
    let connection = connection.unwrap_or_default();
    match operation {
        Operation::Request(request) => {
            let StepRequest { method, path, content_type, headers, .. } = request;
            let (path, query) = path.split_once('?').unwrap_or((path, ""));
            let query = digest(query.as_bytes());
            let headers = digest(format!("{content_type}{headers:?}").as_bytes());
            let details =
                format!("query {query}, headers {headers}, body {body}{connection}{}", describe_options(request));
            match url::split_origin(path) {
                ("", _) => format!("`{method} {path:.200}` to `{target}` ({details})"),
                // The path of a callback or a pre-signed URL can be its secret.
                (origin, path) => format!("`{method} {origin:.300}` (path {}, {details})", digest(path.as_bytes())),
            }
        }
        Operation::Sleep(_) => format!("a sleep{end}"),
        Operation::Wait { .. } => format!("a wait{end} for `{target}` (key {key})"),
        Operation::Callback => "a new callback URL".to_owned(),
        Operation::Child(_) => {
            format!("a {} of `{target}` (source key {key}, input {body}{connection})", operation.kind())
        }
        Operation::Records { verb, .. } => format!("a `{verb}` of records (body {body})"),
        Operation::Timer(_) => format!("a timer{end} that fired"),
        Operation::Signal { .. } => format!("the signal `{target}` (key {key}, body {body})"),
        Operation::Respond(StepResponse { status, headers, .. }) => {
            format!("a {status} response (headers {}, body {body})", digest(format!("{headers:?}").as_bytes()))
        }
    }
}

/// Lists the options that are set and that a journal replay compares, each after a comma.
///
/// A journal replay fails if a step differs. The error describes both versions, so whatever can differ has to show.
fn describe_options(StepRequest { report_uncertain, options, .. }: &StepRequest) -> String {
    let RequestOptions { manual_redirect, store, attachments, .. } = options;
    let blobs = format!(", blobs {}", digest(format!("{attachments:?}").as_bytes()));
    let parts = [
        (*report_uncertain, ", report-uncertain"),
        (*manual_redirect, ", manual-redirect"),
        (*store, ", store"),
        (options.registers.is_some(), ", registers"),
        (!attachments.is_empty(), &blobs),
    ];
    parts.into_iter().filter_map(|(is_set, text)| is_set.then_some(text)).collect()
}

fn digest(bytes: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(bytes)[..4])
}
