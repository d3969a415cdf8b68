//! What applications give to packs: `POST /api/v1/runs` starts a flow, and `POST /api/v1/signals` sends a signal.
//!
//! Both are admitted like the messages of the send API (see `send::receive`), and are then stored as Events, in the
//! same way as a webhook. That is why [`Parser`] builds a [`Webhook`].
//!
//! Unless the caller is an operator, the pack's manifest must *offer* the flow or the signal, by listing it under
//! `api`.

use std::fmt::Display;
use std::sync::Arc;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Extension, State};
use axum::response::{IntoResponse, Response};
use forebay_admission::{Recipient, RouteTable};
use forebay_api as api;
use forebay_core::model::connection::{Choice, ConnectionId, Owner};
use forebay_core::model::event::KEY_BYTES_MAX;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::message::limits::check_idempotency_key;
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::pack::{Manifest, Schedule};
use forebay_core::model::signal::{CALLBACK_SIGNAL, SignalAddress};
use forebay_core::model::source_rules::SourceRules;
use forebay_platform::env::Env;
use forebay_store::{EnqueueOutcome, ScheduleId, SignalReceiver, Store, Webhook, WebhookKind};
use forebay_tenants::Tenants;
use http::{HeaderMap, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use super::runs;
use super::send;
use crate::access::reauthenticate;
use crate::audit::AuditDetails;
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, Query, WaitTime, parse_json, reject_non_object};
use crate::operation::{Class, JsonContent, Operation, post};
use crate::scope::{Caller, Role, Scope};
use crate::tenant_rights::{TENANT_KEY_PREFIX, scoped_key};
use crate::waits::{Waits, wait_for_end};

pub(super) fn operations() -> Vec<Operation> {
    let errors =
        [codes::NOT_FOUND, codes::INCOMPLETE_BODY, codes::IDEMPOTENCY_CONFLICT, codes::TOO_LARGE, codes::TENANT_BUSY];
    vec![
        post("/api/v1/runs", "start_run", start)
            .requires(Role::Send, Scope::Tenant)
            .class(Class::Send)
            .audit_values(&["wait_ms"])
            .summary("Starts a flow, and optionally waits for its result")
            .description(
                "The status is `200` if the run has ended within `wait_ms`, whether or not it has succeeded, and \
                 otherwise `202`. After a `503` or a lost response, retry with the same idempotency key. The name of \
                 a schedule runs that now, after any run of it that is in progress.",
            )
            .body(api::StartRun::content())
            .response(StatusCode::OK, api::StartedRun::content())
            .response(StatusCode::ACCEPTED, api::StartedRun::content())
            .errors(&errors)
            .errors(&[codes::CONFLICT]),
        post("/api/v1/signals", "send_signal", signal)
            .requires(Role::Send, Scope::Tenant)
            .class(Class::Send)
            .summary("Sends a signal to the run that waits for it")
            .description(
                "Without `run`, it is kept for seven days if no run waits for it yet. After a `202`, it is durable.",
            )
            .body(api::SendSignal::content())
            .response(StatusCode::ACCEPTED, api::SentSignal::content())
            .errors(&errors)
            .errors(&[codes::CONFLICT]),
    ]
}

/// A durable Event.
struct Stored {
    event: EventId,
    /// Its run, unless the Event is that of an earlier request.
    new_run: Option<WorkItemId>,
    audit: AuditDetails,
}

/// Converts the request of one tenant into an Event.
struct Parser {
    caller: Caller,
    tenant: TenantName,
    routes: RouteTable,
    env: Env,
}

/// An Event that has yet to be given to its connection.
#[derive(Debug)]
struct Parsed {
    webhook: Webhook,
    manifest: Arc<Manifest>,
    /// The name or ID that the request has given.
    selector: Option<String>,
}

/// [`Parser::start`] or [`Parser::signal`].
type Parse = fn(&Parser, &[u8]) -> Result<Parsed, ApiError>;

async fn start(
    State(deps): Deps,
    Extension(waits): Extension<Arc<Waits>>,
    caller: Caller,
    Query(owner): Query<send::Owner>,
    Query(wait): Query<WaitTime>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let wait = wait.duration()?;
    let stored = store(&deps, &caller, owner, &headers, body, Parser::start).await;
    let Stored { event, new_run, audit } = match send::conclude(&deps, stored) {
        Ok(stored) => stored,
        Err(refusal) => return Ok(*refusal),
    };
    let id = match new_run {
        Some(id) => id,
        // Many waits can end at once, so `waits.read` runs their reads in a few slots that tenants share fairly.
        None => waits.read(&caller, original_run(deps.store.clone(), event)).await?,
    };
    // The run has started, so a request that may not wait is answered at once instead of being refused.
    if let Some(duration) = wait
        && let Ok(_waiting) = waits.admit(&caller)
    {
        wait_for_end(&deps, id, duration).await?;
    }
    let run = waits.read(&caller, runs::resource(deps.clone(), caller.clone(), id)).await?;
    let mut status = StatusCode::ACCEPTED;
    if wait.is_some() && run.status.is_terminal() {
        // The token may have been revoked during the wait. The commit that ended the run may not be durable yet, and a
        // crash must not undo a result that the caller has seen.
        reauthenticate(&deps, &caller, &headers)?;
        deps.store.runs().wait_durable().await?;
        status = StatusCode::OK;
    }
    Ok((status, Extension(audit), Json(api::StartedRun { run, duplicate: new_run.is_none() })).into_response())
}

/// Returns the run that an earlier request with the same idempotency key has started.
async fn original_run(store: Store, event: EventId) -> Result<WorkItemId, ApiError> {
    // Retention deletes a run's latest execution one pass before its first, whose Event owns the key.
    if let Some(run) = store.runs().original_run(event).await?
        && store.queries().run_start(run).await?.is_some()
    {
        return Ok(run);
    }
    let fate = if store.retention().is_erased(event).await? { "erased" } else { "deleted by retention" };
    let message = format!("the idempotency key was already used for a run that has been {fate}, and starts no other");
    Err(ApiError::new(codes::IDEMPOTENCY_CONFLICT, message))
}

async fn signal(
    State(deps): Deps,
    caller: Caller,
    Query(owner): Query<send::Owner>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    match send::conclude(&deps, store(&deps, &caller, owner, &headers, body, Parser::signal).await) {
        Ok(Stored { event, new_run, audit }) => {
            let sent = api::SentSignal { event_id: event, duplicate: new_run.is_none() };
            (StatusCode::ACCEPTED, Extension(audit), Json(sent)).into_response()
        }
        Err(refusal) => *refusal,
    }
}

/// Receives the request's body, converts it with `parse`, and returns once the Event is durable.
async fn store(
    deps: &AdminDeps,
    caller: &Caller,
    owner: send::Owner,
    headers: &HeaderMap,
    body: Body,
    parse: Parse,
) -> Result<Stored, ApiError> {
    let services = deps.services()?;
    let tenant = owner.tenant();
    let started = deps.env.clock.monotonic();
    let routes = services.intake.table.clone();
    let parser = Parser { caller: caller.clone(), tenant: tenant.clone(), routes, env: deps.env.clone() };
    let (parsed, permit) =
        send::receive(deps, caller, &tenant, headers, body, move |json| parse(&parser, &json)).await?;
    let mut webhook = parsed.into_owned(services.tenants(), caller).await?;
    let is_directed = matches!(webhook.kind, WebhookKind::Signal(_, Some(_)));
    if let WebhookKind::Signal(_, Some(SignalReceiver { execution, step: None })) = &mut webhook.kind {
        *execution = deps.store.runs().latest_execution(*execution).await?;
    }
    if caller.tenant.is_some() {
        deps.store.format_0().keep_event_key(&mut webhook, TENANT_KEY_PREFIX).await?;
    }
    let pack = webhook.pack.clone();
    let route = webhook.route.clone();
    let run = webhook.events[0].work_item_id;

    let mut span = send::start_span(deps, &tenant, headers, started);
    span.span().record("forebay.pack", pack.as_str());
    span.span().record("forebay.route", route.as_str());
    span.begin_stage("store");
    let stored = match services.sends.enqueue(Webhook { trace: span.context(), ..webhook }, permit).await {
        Ok(EnqueueOutcome::Stored { events, .. }) => Ok((events[0], Some(run))),
        Ok(EnqueueOutcome::Duplicate { events, .. }) => Ok((events[0], None)),
        Ok(EnqueueOutcome::Conflict) => Err(ApiError::new(
            codes::IDEMPOTENCY_CONFLICT,
            "the idempotency key was already used for a different request: use a new key",
        )),
        Ok(EnqueueOutcome::OverQuota) => Err(ApiError::QuotaExceeded),
        Err(rejection) => Err(rejection.into()),
    };
    let (event, new_run) = stored.inspect_err(|error| span.fail(error.code().name))?;
    if is_directed {
        check_received(deps, event).await?;
    }
    let audit =
        AuditDetails(vec![("pack", pack.to_string()), ("name", route.to_string()), ("event", event.to_string())]);
    Ok(Stored { event, new_run, audit })
}

/// Fails unless the run that the signal `event` has named has received it.
async fn check_received(deps: &AdminDeps, event: EventId) -> Result<(), ApiError> {
    let signal = deps.store.queries().event(event).await?.and_then(|event| event.signal);
    if signal.is_some_and(|signal| signal.state == api::SignalState::Consumed) {
        return Ok(());
    }
    Err(ApiError::new(codes::CONFLICT, "the run was not waiting for this signal, so no run has received it"))
}

impl Parsed {
    /// Returns the Event with its owner.
    async fn into_owned(self, tenants: &Tenants, caller: &Caller) -> Result<Webhook, ApiError> {
        let Self { mut webhook, manifest, selector } = self;
        let schedule = manifest.schedule(&webhook.route).filter(|_| webhook.kind == WebhookKind::Tick);
        if selector.is_some() || schedule.is_some() {
            // The connection may just have been made on another host.
            tenants.resources().sync().await?;
        }
        if let Some(schedule) = schedule {
            let owner = tick_owner(tenants, &webhook.tenant, schedule, selector.as_deref())?;
            let id =
                ScheduleId { tenant: webhook.tenant.clone(), pack: webhook.pack.clone(), name: schedule.name.clone() };
            let own = tenants.resources().schedule_override(&id, owner.as_ref().map(|owner| &owner.connection));
            if own.is_paused_by_operator && !caller.is_operator() {
                return Err(ApiError::Forbidden(format!(
                    "an operator has paused `{}`, so only one can run it",
                    id.name
                )));
            }
            webhook.owner = owner;
        } else if let Some(selector) = selector {
            let apps = tenants.pack_apps(&webhook.tenant, &manifest);
            webhook.owner = Some(tenants.credentials().select(&webhook.tenant, &apps, &selector)?);
        }
        Ok(webhook)
    }
}

/// Returns the connection for which a schedule runs now: the one that `selector` names, or else the only one.
fn tick_owner(
    tenants: &Tenants,
    tenant: &TenantName,
    schedule: &Schedule,
    selector: Option<&str>,
) -> Result<Option<Owner>, ApiError> {
    let credentials = tenants.credentials();
    let named = super::schedules::select(credentials, tenant, schedule, selector)?;
    let Some(app) = &schedule.app else { return Ok(None) };
    let choice = match named {
        Some(owner) => Choice::Only(owner.connection.number),
        None => credentials.roster_for(tenant, app, None).implied(),
    };
    let Choice::Only(number) = choice else {
        return Err(ApiError::Unprocessable(format!(
            "the tenant has several connections to `{app}`: name one in `connection`"
        )));
    };
    let id = ConnectionId { app: app.clone(), number };
    let problem = match credentials.connection_entry(tenant, &id) {
        Some(entry) if credentials.is_connected(tenant, &id) => return Ok(Some(entry.owner(id))),
        _ if selector.is_some() => format!("connection `{id}` has no working grant: connect it again"),
        _ if credentials.has_plain_credential(tenant, app) => return Ok(None),
        _ => format!("the tenant is not connected to the app of `{}`", schedule.name),
    };
    Err(ApiError::new(codes::CONFLICT, problem))
}

impl Parser {
    fn start(&self, json: &[u8]) -> Result<Parsed, ApiError> {
        let api::StartRun {
            pack,
            flow,
            connection: selector,
            input,
            source_key,
            collect,
            when_running,
            idempotency_key,
        } = parse_object(json)?;
        let (recipient, manifest) = self.recipient(pack)?;
        let source_rules = SourceRules::new(collect, when_running).check(source_key.as_ref());
        let source_rules = source_rules.map_err(|error| ApiError::Unprocessable(error.to_string()))?;
        let mut key = self.scoped_key(idempotency_key)?;
        // A tenant's run always gets a key, because the prefix of the key is what later allows the tenant to cancel it.
        if key.is_none() && self.caller.tenant.is_some() {
            key = Some(scoped_key(&self.caller, &EventId::new(self.env.now(), self.env.id_entropy()).to_string()));
        }
        // The name of a schedule makes it run once now, as an extra *tick*, instead of starting a flow.
        if let Some(schedule) = manifest.schedule(&flow) {
            super::schedules::check_offered(&self.caller, &manifest, schedule)?;
            if input.is_some() || source_key.is_some() {
                return Err(ApiError::Unprocessable(format!("`{flow}` is a schedule: omit `input` and `source_key`")));
            }
            return Ok(Parsed { webhook: recipient.extra_tick(flow, key.as_deref(), &self.env), manifest, selector });
        }
        self.check_offered(&flow, &manifest.api.flows, "api.flows")?;
        if source_key.is_some() {
            // This needs its own permission. The runs with one source key share a state and execute one after another.
            // The keys are shared by the whole pack, so this run could read the state that a webhook's flow has kept,
            // and hold up the runs of that webhook.
            self.check_offered(&flow, &manifest.api.with_source_key, "api.with_source_key")?;
        }
        if !manifest.flows.contains(&flow) {
            let declared = Vec::from_iter(manifest.flows.iter().map(RouteName::as_str)).join(", ");
            let pack = recipient.pack;
            let message = format!("pack `{pack}` has no flow `{flow}`: the `flows` of its manifest are [{declared}]");
            return Err(ApiError::new(codes::NOT_FOUND, message));
        }
        if source_key.as_ref().is_some_and(|key| !(1..=KEY_BYTES_MAX).contains(&key.len())) {
            return Err(ApiError::Unprocessable(format!("`source_key` must have 1 to {KEY_BYTES_MAX} bytes")));
        }
        let webhook = recipient.start(flow, json_bytes(input), source_key, key.as_deref(), &self.env);
        Ok(Parsed { webhook: Webhook { source_rules, ..webhook }, manifest, selector })
    }

    fn signal(&self, json: &[u8]) -> Result<Parsed, ApiError> {
        let api::SendSignal { pack, name, key, connection: selector, run, step, body, idempotency_key } =
            parse_object(json)?;
        let (recipient, manifest) = self.recipient(pack)?;
        // A flow can create a secret callback URL, whose requests reach it as signals of this name. The API must not
        // offer a way around that URL.
        if name.as_str() == CALLBACK_SIGNAL {
            let reason = format!("the name `{name}` is reserved: send a request to the run's callback URL instead");
            return Err(ApiError::Unprocessable(reason));
        }
        self.check_offered(&name, &manifest.api.signals, "api.signals")?;
        if key.len() > KEY_BYTES_MAX {
            return Err(ApiError::Unprocessable(format!("`key` must have at most {KEY_BYTES_MAX} bytes")));
        }
        let body = json_bytes(body);
        // The flow receives the signal as the response to its wait, so the limit on responses applies.
        let limit = manifest.limits.response_bytes;
        if body.len() as u64 > limit {
            let message =
                format!("the signal exceeds {limit} bytes: send less, or raise the pack's `limits.response_kib`");
            return Err(ApiError::new(codes::TOO_LARGE, message));
        }
        if run.is_none() && step.is_some() {
            return Err(ApiError::Unprocessable("`step` needs `run`".to_owned()));
        }
        let mut idempotency_key = self.scoped_key(idempotency_key)?;
        if let Some(run) = run {
            // Otherwise, a key that was used for another receiver would report that this one has the signal.
            let step = step.map(|step| step.to_string()).unwrap_or_default();
            idempotency_key = idempotency_key.map(|key| format!("{key} {run} {step}"));
        }
        let kind = WebhookKind::Signal(name.clone(), run.map(|execution| SignalReceiver { execution, step }));
        let webhook = recipient.signal(SignalAddress { name, key }, body, idempotency_key.as_deref(), &self.env);
        Ok(Parsed { webhook: Webhook { kind, ..webhook }, manifest, selector })
    }

    /// Validates an idempotency key, and returns its stored form.
    fn scoped_key(&self, key: Option<String>) -> Result<Option<String>, ApiError> {
        let key = key.map(check_idempotency_key).transpose();
        let key = key.map_err(|error| ApiError::Unprocessable(error.to_string()))?;
        Ok(key.map(|key| scoped_key(&self.caller, &key)))
    }

    /// Fails unless `name` is in `offered`, which is the list `key` of the manifest, or the caller is an operator.
    fn check_offered<T: PartialEq + Display>(&self, name: &T, offered: &[T], key: &str) -> Result<(), ApiError> {
        if self.caller.is_operator() || offered.contains(name) {
            return Ok(());
        }
        Err(ApiError::Forbidden(format!(
            "the pack does not offer this use of `{name}` to the token: add it to `{key}` in pack.toml"
        )))
    }

    fn recipient(&self, pack: PackName) -> Result<(Recipient, Arc<Manifest>), ApiError> {
        let tenant = self.tenant.clone();
        match self.routes.active_generation(&tenant, &pack) {
            Some(active) => Ok((Recipient { tenant, pack, generation: active.number }, active.manifest)),
            None => Err(ApiError::new(
                codes::NOT_FOUND,
                format!(
                    "tenant `{tenant}` has no active pack `{pack}`: see `forebay pack show` and `forebay tenant show`"
                ),
            )),
        }
    }
}

fn parse_object<T: DeserializeOwned>(json: &[u8]) -> Result<T, ApiError> {
    reject_non_object(json)?;
    parse_json(json)
}

fn json_bytes(value: Option<Box<RawValue>>) -> Bytes {
    value.map_or(Bytes::from_static(b"null"), |value| Box::<str>::from(value).into_string().into())
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use expect_test::expect;
    use forebay_admission::ActiveGeneration;
    use forebay_core::model::pack::GenerationNumber;
    use forebay_core::model::tenant::TenantDirectory;
    use forebay_store::testing::{Fixture, RawConnection, done};
    use serde_json::json;

    use super::*;

    fn parser() -> Parser {
        let manifest = "name = 'jobs'\nversion = '1'\nflows = ['export', 'sync']\nlimits.response_kib = 1";
        let manifest = Arc::new(forebay_wasm::parse_manifest(manifest).unwrap());
        let active = ActiveGeneration { pack: manifest.name.clone(), number: GenerationNumber(3), manifest };
        let (tenant, routes): (TenantName, _) = ("acme".parse().unwrap(), RouteTable::empty());
        routes.replace(&TenantDirectory::new([tenant.clone()]), &[active]).unwrap();
        Parser { caller: Caller::root(), tenant, routes, env: Env::system() }
    }

    #[test]
    fn input_is_kept_byte_for_byte() {
        let json = br#"{"pack":"jobs","flow":"export","input":{"b": 1.0,"a":12345678901234567890123}}"#;
        let parser = parser();
        let webhook = parser.start(json).unwrap().webhook;
        assert_eq!(webhook.events[0].body, r#"{"b": 1.0,"a":12345678901234567890123}"#);
        assert_eq!((webhook.route.as_str(), webhook.generation), ("export", GenerationNumber(3)));
        assert_eq!(parser.signal(br#"{"pack":"jobs","name":"go"}"#).unwrap().webhook.events[0].body, "null");
    }

    #[test]
    fn whole_floats_are_integers_except_in_the_input() {
        let json = br#"{"pack":"jobs","flow":"export","input":1.0,
            "collect":{"quiet_ms":1e3,"max_wait_ms":5000.0,"max_events":2.0}}"#;
        let start: api::StartRun = parse_object(json).unwrap();
        assert_eq!(json!(start.collect), json!({"quiet_ms": 1_000, "max_wait_ms": 5_000, "max_events": 2}));
        assert_eq!(start.input.unwrap().get(), "1.0");
        let signal: api::SendSignal = parse_object(br#"{"pack":"jobs","name":"go","step":3.0}"#).unwrap();
        assert_eq!(signal.step, Some(3));
        let error = parse_object::<api::StartRun>(br#"{"collect":{"max_wait_ms":0.5}}"#).unwrap_err();
        assert!(error.to_string().contains("collect.max_wait_ms: invalid type"), "{error}");
    }

    #[tokio::test]
    async fn key_of_a_run_whose_latest_execution_is_deleted_is_a_conflict() {
        let fixture = Fixture::new().await;
        let (event, run) = fixture.deliver("first", None).await;
        let item = fixture.claim(1).await.pop().unwrap();
        fixture.finish(&item, done(vec![])).await;
        assert_eq!(original_run(fixture.store.clone(), event).await.unwrap(), run);

        // This is what remains of a run after retention has deleted its successors.
        let mut raw = RawConnection::open(&fixture).await;
        raw.execute("UPDATE work_item SET is_continued = 1").await;
        raw.close().await;
        let error = original_run(fixture.store.clone(), event).await.unwrap_err();
        assert_eq!(error.code(), codes::IDEMPOTENCY_CONFLICT);
        assert!(error.to_string().contains("deleted by retention"), "{error}");
    }

    #[test]
    fn bad_requests_get_clear_errors() {
        let (parser, long, mut errors) = (parser(), "x".repeat(1_023), String::new());
        let cases: [(Parse, _); 13] = [
            (Parser::start, json!(["jobs", "export"])),
            (Parser::start, json!({"pack": "jobs"})),
            (Parser::start, json!({"pack": "other", "flow": "export"})),
            (Parser::start, json!({"pack": "jobs", "flow": "import"})),
            (Parser::start, json!({"pack": "jobs", "flow": "export", "source_key": ""})),
            (Parser::start, json!({"pack": "jobs", "flow": "export", "idempotency_key": "a b"})),
            (Parser::start, json!({"pack": "jobs", "flow": "export", "when_running": "skip"})),
            (Parser::start, json!({"collect": {}})),
            (
                Parser::start,
                json!({"pack": "jobs", "flow": "export", "source_key": "a", "collect": {"max_wait_ms": 0}}),
            ),
            (Parser::signal, json!({"pack": "jobs", "name": "callback"})),
            (Parser::signal, json!({"pack": "jobs", "name": "go", "key": long})),
            (Parser::signal, json!({"pack": "jobs", "name": "go", "body": long})),
            (Parser::signal, json!({"tenant": "other"})),
        ];
        for (parse, request) in cases {
            let error = parse(&parser, request.to_string().as_bytes()).unwrap_err();
            writeln!(errors, "{} {error}", error.code().status).unwrap();
        }
        expect![[r#"
            400 the request body must be a JSON object
            400 malformed request body: missing field `flow` at line 1 column 15
            404 tenant `acme` has no active pack `other`: see `forebay pack show` and `forebay tenant show`
            404 pack `jobs` has no flow `import`: the `flows` of its manifest are [export, sync]
            422 `source_key` must have 1 to 512 bytes
            422 idempotency key must contain only visible ASCII characters
            422 `when_running` needs a source key, which says what belongs together: add one
            400 malformed request body: collect: missing field `max_wait_ms` at line 1 column 13
            422 `collect.max_wait_ms` must be from 1 ms to seven days
            422 the name `callback` is reserved: send a request to the run's callback URL instead
            422 `key` must have at most 512 bytes
            413 the signal exceeds 1024 bytes: send less, or raise the pack's `limits.response_kib`
            400 malformed request body: tenant: unknown field `tenant`, expected one of `pack`, `name`, `key`, `connection`, `run`, `step`, `body`, `idempotency_key` at line 1 column 9
        "#]]
        .assert_eq(&errors);
    }
}
