//! A test guest that performs the operations listed in the event. Its note is the JSON array of their results.
//!
//! A script is `{"ops": [OP, ..]}`. It is the body of an event, the payload of a timer, the input of the flow `child`, or the
//! `on_tick` setting. The script of `subscribe` or `unsubscribe` is the setting of the same name, in which `{route}` stands for
//! the URL of the route `ordered`. A step that fails adds `error KIND` to the results and the script goes on, except
//! within `try`.
//!
//! | Step | Result |
//! |---|---|
//! | `{"call": {"path": "/a", ..}}`, an HTTP request (see [`Call`]) | `STATUS BODY` |
//! | `{"sleep": MS}`, `{"sleep_until": UNIX_MS}` | `slept` |
//! | `{"wait": {"name": "n", "key": "k", "timeout_ms"?: MS, "header"?: NAME}}` | `signal BODY`, or `timeout` |
//! | `"callback"` | `url URL` |
//! | `{"wait_callback": {"timeout_ms"?: MS, "header"?: NAME}}`, for the latest URL | `signal BODY`, or `timeout` |
//! | `{"signal": {"name": "n", "key": "k", "body"?: JSON}}` | `sent` |
//! | `{"start": {"ops"?: [OP, ..], "source_key"?: KEY, "connection"?: NAME, "flow"?: "child"}}` | `started RUN_ID` |
//! | The same, with `"collect": {"max_wait_ms": MS, "max_events": N}` or `"when_running": "replace"` | |
//! | `{"child": ..}`, which is like `start` but waits | `result JSON` |
//! | `{"get_records": [KEY, ..]}` | `records KEY=JSON ..` |
//! | `{"list_records": {"prefix"?: "", "after"?: KEY, "limit"?: 1000}}` | The same, and `next KEY` if there are more |
//! | `{"write_records": [{"key": KEY, "value"?: JSON, "if_unchanged"?: false}, ..]}` | `written` |
//! | `{"get_tenant_record": KEY}`, `{"put_tenant_record": [KEY, JSON]}` | `records KEY=JSON`, `written` |
//! | `{"fill": {"prefix": TEXT, "count": N, "value": JSON}}`, which numbers its keys | None |
//! | `{"round": {"prefix": TEXT, "ops": [OP, ..]}}`, `{"delete_prefix": TEXT}` | Those of `ops`, and `deleted N` |
//! | `{"respond": {"status"?: 200, "headers"?: {..}, "body"?: TEXT, "detached"?: false}}` | `responded` |
//!
//! With `header`, a wait's result has that header's value in place of the body. A child without `ops` gets its parent's whole
//! script, and so recurses. A `detached` response is not awaited. A write without a `value` deletes its record. With
//! `if_unchanged`, it requires the version that the run has last read, or else that the record does not exist.
//!
//! A `BRANCH` is an `OP`, or the bare object of a `call`.
//!
//! | Combination | Results |
//! |---|---|
//! | `{"seq": [OP, ..]}` | All |
//! | `{"join": [BRANCH, ..]}` | All, in the order of the branches |
//! | `{"race": [BRANCH, ..]}` | Those of the first branch to finish. The others are dropped |
//! | `{"pool": {"width": N, "calls": [BRANCH, ..]}}` | All, in the order of completion |
//! | `{"repeat": {"times": N, "width"?: 1, "op": BRANCH}}` | The number of repetitions without an error |
//! | `{"timeout": {"ms": MS, "ops": [OP, ..]}}` | Those so far, and `elapsed` if the timer drops the rest |
//! | `{"compensate": [OP, ..]}`, whose steps a cancellation does not affect | All |
//! | `{"try": {"ops": [OP, ..], "catch"?: [OP, ..], "recover"?: false}}` | See below |
//!
//! Dropping a branch withdraws its steps. As in TypeScript, its requests go on, unless they are within a `timeout`.
//!
//! `repeat` replaces `{index}` anywhere in its branch. Within `try`, the first step that fails ends `ops` and adds
//! `error KIND`. Then `catch` runs, and unless `recover` is set, the flow returns the step's failure as `?` would.
//!
//! A `call` goes to the destination `to`, which is `api` by default. Its `path` may be an absolute URL. With `url` in place of
//! `path`, it names no destination. It may have a `method`, `headers`, `timeout_ms`, `manual_redirect`, `store`,
//! `report_uncertain`, `attempts`, `retry_time_ms`, `connection` and `allow`, which lists statuses, and one of these bodies:
//!
//! - `"body": TEXT`
//! - `"blob": RANGE`
//! - `"multipart": [{"name": "n", "file_name"?: NAME, "text": TEXT}, {"name": "n", "file_name"?: NAME, "blob": RANGE}, ..]`
//!
//! A response that is a blob gives `STATUS blob SIZE`, and becomes the *latest blob*. With `show`, the result has something
//! else in place of the body: `"text"` (decoded, and read if it is a blob), `"redirected_to"` or `{"header": NAME}`.
//!
//! A `RANGE` is `{"offset"?: 0, "length"?: REST}`, within the latest blob. A child inherits its parent's latest blob, and a
//! script can start with one: `{"blob": {"id": ID, "offset": 0, "size": N}, "ops": ..}`.
//!
//! | Operation | Result |
//! |---|---|
//! | `{"read_blob": RANGE}` | `read TEXT` |
//! | `{"hash_blob": RANGE}`, which reads 1 MiB at a time and takes about 70 units of fuel per byte | `sha256 HEX` |
//! | `"blob_id"` | `id ID` |
//! | `{"secure_bytes": N}` | `bytes HEX` |
//! | `"connection"` | The word and the ID of the run's connection, or `none` |
//! | `"events"` | The word, and the field `n` of each event of the batch |
//! | `"now"` | `now UNIX_MS` |
//!
//! `{"result": JSON}` sets the run's result, and `"return_results"` sets it to the results so far.
//! `{"continue": {"ops"?: [OP, ..], "flow"?: "child"}}` names the successor that takes over when the script has ended.
//! [`Op`] describes the remaining operations, which are not steps or only make requests.

mod script;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::BufRead;
use std::time::Duration;

use forebay_sdk::future::{self, FutureExt, LocalBoxFuture};
use forebay_sdk::stream::{self, StreamExt, TryStreamExt};
use forebay_sdk::{
    Blob, Body, Callback, Collect, Connector, Context, Failure, Header, HttpResponse, Message, Multipart, Record,
    StepErrorKind, Timestamp, Trigger, Wait, WhenRunning, clock, config, log, random, try_join_all,
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::script::{Answer, Branch, Call, Child, Op, Part, Range, Script, Show, Write};

const BINARY: &str = "application/octet-stream";

struct Scripted;

forebay_sdk::export!(Scripted);

impl Connector for Scripted {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let script: Script = match ctx.event().trigger {
            Trigger::Schedule => serde_json::from_str(&config::get("on_tick").unwrap_or_default())?,
            Trigger::Start if matches!(ctx.flow(), Some("subscribe" | "unsubscribe")) => {
                let input: Value = ctx.event().json()?;
                let script = config::get(&ctx.event().route).unwrap_or_default();
                serde_json::from_str(&script.replace("{route}", input["routes"]["ordered"].as_str().unwrap_or("")))?
            }
            Trigger::Webhook | Trigger::Timer(_) | Trigger::Start => ctx.event().json()?,
        };
        let callback = RefCell::default();
        let blob = RefCell::new(script.blob);
        let mut results = Vec::new();
        let scope = Scope {
            ctx,
            callback: &callback,
            blob: &blob,
            versions: &RefCell::default(),
            is_failing: &Cell::new(false),
            is_within_try: false,
            is_within_timeout: false,
        };
        scope.sequence(&script.ops, &mut results).await?;
        ctx.note(serde_json::to_string(&results)?);
        Ok(())
    }
}

#[derive(Clone, Copy)]
struct Scope<'a, 'ctx> {
    ctx: &'ctx Context,
    /// The latest one.
    callback: &'a RefCell<Option<Callback<'ctx>>>,
    /// The latest one.
    blob: &'a RefCell<Option<Blob>>,
    /// Those of the records that the run has read.
    versions: &'a RefCell<BTreeMap<String, u64>>,
    /// Set while a failure propagates from a `try`.
    is_failing: &'a Cell<bool>,
    is_within_try: bool,
    is_within_timeout: bool,
}

impl Scope<'_, '_> {
    /// Boxed, because operations nest.
    fn sequence<'a>(&'a self, ops: &'a [Op], results: &'a mut Vec<String>) -> LocalBoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            for op in ops {
                let outcome = self.perform(op, results).await;
                self.record_error(outcome, results)?;
            }
            Ok(())
        })
    }

    /// Turns the failure of a step into a result, unless it is to propagate.
    fn record_error(&self, outcome: Result<(), Failure>, results: &mut Vec<String>) -> Result<(), Failure> {
        match outcome {
            Err(Failure::Step { kind, .. }) if !self.is_within_try && !self.is_failing.get() => {
                results.push(describe_error(kind));
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// Returns the results of a branch that follows `previous`.
    async fn branch(&self, branch: &Branch, previous: &[String]) -> Result<Vec<String>, Failure> {
        let mut results = vec![previous.last().cloned().unwrap_or_default()];
        match branch {
            Branch::Call(call) => {
                let outcome = self.send(call, previous).await.map(|result| results.push(result));
                self.record_error(outcome, &mut results)?;
            }
            Branch::Op(op) => self.sequence(std::slice::from_ref(op), &mut results).await?,
        }
        Ok(results.split_off(1))
    }

    async fn perform(&self, op: &Op, results: &mut Vec<String>) -> Result<(), Failure> {
        let ctx = self.ctx;
        match op {
            Op::Seq(ops) => self.sequence(ops, results).await?,
            Op::Join(branches) => {
                let joined = try_join_all(branches.iter().map(|branch| self.branch(branch, results))).await?;
                results.extend(joined.into_iter().flatten());
            }
            Op::Race(branches) => {
                let branches = branches.iter().map(|branch| self.branch(branch, results).boxed_local());
                let first = future::select_all(branches).await.0;
                results.extend(first?);
            }
            Op::Pool { width, calls } => {
                let pool = stream::iter(calls).map(|branch| self.branch(branch, results)).buffer_unordered(*width);
                let completed = pool.try_concat().await?;
                results.extend(completed);
            }
            Op::Repeat { times, width, op } => {
                let template = op.to_string();
                let repetition = async |index: usize| {
                    let branch = serde_json::from_str(&template.replace("{index}", &index.to_string()))?;
                    self.branch(&branch, results).await
                };
                let mut pool = stream::iter(0..*times).map(repetition).buffer_unordered(width.unwrap_or(1));
                let mut succeeded = 0;
                while let Some(own) = pool.try_next().await? {
                    succeeded += usize::from(!own.iter().any(|result| result.starts_with("error")));
                }
                drop(pool);
                results.push(succeeded.to_string());
            }
            Op::Try { ops, catch, recover } => {
                let outcome = Scope { is_within_try: true, ..*self }.sequence(ops, results).await;
                let Err(Failure::Step { kind, .. }) = outcome else { return outcome };
                results.push(describe_error(kind));
                self.is_failing.set(false);
                self.sequence(catch, results).await?;
                if !recover {
                    self.is_failing.set(true);
                    return outcome;
                }
            }
            Op::Timeout { ms, ops } => {
                let scope = Scope { is_within_timeout: true, ..*self };
                match ctx.timeout(Duration::from_millis(*ms), scope.sequence(ops, results)).await {
                    Ok(outcome) => outcome?,
                    Err(_) => results.push("elapsed".to_owned()),
                }
            }
            Op::Compensate(ops) => ctx.compensate(self.sequence(ops, results)).await?,
            Op::Call(call) => results.push(self.send(call, results).await?),
            Op::Sleep(ms) => {
                ctx.sleep(Duration::from_millis(*ms)).await?;
                results.push("slept".to_owned());
            }
            Op::SleepUntil(ms) => {
                ctx.sleep_until(Timestamp::from_millis(*ms)).await?;
                results.push("slept".to_owned());
            }
            Op::Wait { name, key, timeout_ms, header } => {
                results.push(receive(ctx.wait_for(name, key), *timeout_ms, header.as_deref()).await?);
            }
            Op::Callback => {
                let callback = ctx.callback().await?;
                results.push(format!("url {}", callback.url()));
                self.callback.replace(Some(callback));
            }
            Op::WaitCallback { timeout_ms, header } => {
                let wait = self.callback.borrow().as_ref().map(Callback::wait);
                let wait = wait.ok_or_else(|| Failure::invalid_input("`wait_callback` must follow `callback`"))?;
                results.push(receive(wait, *timeout_ms, header.as_deref()).await?);
            }
            Op::Signal { name, key, body } => {
                ctx.signal(name, key, body).await?;
                results.push("sent".to_owned());
            }
            Op::Start(child) => {
                let start = ctx.start(child.flow(), &self.input(child)?);
                let start = child.connection.iter().fold(start, |start, name| start.connection(name));
                let start = child.collect.iter().fold(start, |start, batch| {
                    start.collect(
                        Collect::max_wait(Duration::from_millis(batch.max_wait_ms)).max_events(batch.max_events),
                    )
                });
                let is_replacing = child.when_running.as_deref() == Some("replace");
                let start = if is_replacing { start.when_running(WhenRunning::Replace) } else { start };
                let id = child.source_key.iter().fold(start, |start, key| start.source_key(key)).await?;
                results.push(format!("started {id}"));
            }
            Op::Child(child) => {
                let call = ctx.call::<Value>(child.flow(), &self.input(child)?);
                let call = child.connection.iter().fold(call, |call, name| call.connection(name));
                let result = child.source_key.iter().fold(call, |call, key| call.source_key(key)).await?;
                results.push(format!("result {result}"));
            }
            Op::Continue(child) => ctx.continue_as(child.flow(), &self.input(child)?)?,
            Op::GetRecords(keys) => results.push(self.describe_records(ctx.records().get_many(keys).await?)),
            Op::ListRecords { prefix, after, limit } => {
                let page = ctx.records().list(prefix).after(after.clone()).limit(limit.unwrap_or(1_000)).await?;
                results.push(self.describe_records(page.records));
                results.extend(page.next.map(|next| format!("next {next}")));
            }
            Op::WriteRecords(writes) => {
                let records = ctx.records();
                let batch = writes.iter().map(|Write { key, value, if_unchanged }| {
                    let write = value.as_ref().map_or_else(|| records.delete(key), |value| records.put(key, value));
                    let version = self.versions.borrow().get(key).copied().unwrap_or(0);
                    if *if_unchanged { write.if_version(version) } else { write }
                });
                records.write(batch).await?;
                results.push("written".to_owned());
            }
            Op::GetTenantRecord(key) => {
                results.push(self.describe_records(ctx.tenant_records().get_many([key]).await?))
            }
            Op::PutTenantRecord(key, value) => {
                ctx.tenant_records().put(key, value).await?;
                results.push("written".to_owned());
            }
            Op::Connection => results.push(format!("connection {}", ctx.connection().as_deref().unwrap_or("none"))),
            Op::Events => {
                let mut result = "events".to_owned();
                for event in ctx.events() {
                    result = format!("{result} {}", event.json::<Value>()?["n"]);
                }
                results.push(result);
            }
            Op::Now => results.push(format!("now {}", clock::now().as_millis())),
            Op::Respond(Answer { status, headers, body, detached }) => {
                let headers = headers.iter().map(|(name, value)| Header::new(name, value)).collect();
                let body = body.replace("{last}", last_body(results)).into();
                let stored = ctx.respond(HttpResponse { status: status.unwrap_or(200), headers, body });
                if !detached {
                    stored.await?;
                }
                results.push("responded".to_owned());
            }
            Op::Round { prefix, ops } => {
                let round = ctx.records().begin_round().await?;
                self.sequence(ops, results).await?;
                results.push(format!("deleted {}", ctx.records().sweep(prefix, round).finish().await?));
            }
            Op::DeletePrefix(prefix) => {
                results.push(format!("deleted {}", ctx.records().delete_prefix(prefix).finish().await?));
            }
            Op::Fill { prefix, count, value } => {
                let records = ctx.records();
                records.write((0..*count).map(|index| records.put(format!("{prefix}{index:04}"), value))).await?;
            }
            Op::ReadBlob(range) => {
                results.push(format!("read {}", String::from_utf8_lossy(&self.range(*range)?.read())))
            }
            Op::HashBlob(range) => results.push(format!("sha256 {}", sha256(&self.range(*range)?)?)),
            Op::BlobId => results.push(format!("id {}", self.range(Range::default())?.id())),
            Op::SecureBytes(length) => results.push(format!("bytes {}", hex(&random::secure_bytes(*length)))),
            Op::Result(value) => ctx.set_result(value)?,
            Op::ReturnResults => ctx.set_result(results)?,
            Op::Forever(call) => loop {
                let outcome = self.send(call, results).await.map(drop);
                self.record_error(outcome, &mut Vec::new())?;
            },
            Op::Loop { steps, calls } => {
                let mut succeeded = 0;
                for call in calls.iter().cycle().take(*steps) {
                    let call = Call { path: format!("{}/{succeeded}/ok", call.path), ..call.clone() };
                    match self.send(&call, results).await {
                        Ok(result) if result.starts_with("200") => succeeded += 1,
                        outcome => {
                            self.record_error(outcome.map(drop), &mut Vec::new())?;
                            break;
                        }
                    }
                }
                results.push(succeeded.to_string());
            }
            Op::GetState => results.push(state(ctx)?),
            Op::SetState(text) => ctx.set_state(text)?,
            Op::Increment => {
                ctx.set_state(&(state(ctx)?.parse().unwrap_or(0) + 1).to_string())?;
                results.push(state(ctx)?);
            }
            Op::DeleteState => ctx.delete_state(),
            Op::SetTimer { name, ms, ops } => {
                ctx.set_timer(name, Duration::from_millis(*ms), &json!({ "ops": ops }))?
            }
            Op::CancelTimer(name) => ctx.cancel_timer(name),
            Op::Emit(destination) => ctx.send(Message::json(destination, results)?),
            Op::Tag(tag) => ctx.tag(tag),
            Op::Progress(value) => ctx.progress(value)?,
            Op::Feed(name, value) if value == "{callback}" => {
                ctx.emit(name, &self.callback.borrow().as_ref().map(Callback::url))?;
            }
            Op::Feed(name, value) => ctx.emit(name, value)?,
            Op::Log(line) => log::info(line),
            Op::RejectUnless(value) if config::get("value").as_ref() != Some(value) => {
                return Err(Failure::reject("scripted rejection"));
            }
            Op::RetryUntil(attempt) if ctx.event().attempt < *attempt => {
                return Err(Failure::retry("scripted retry"));
            }
            Op::SpinUntil(attempt) if ctx.event().attempt < *attempt => loop {
                std::hint::spin_loop();
            },
            Op::Compute(rounds) => (0..*rounds).for_each(|round| _ = std::hint::black_box(round)),
            Op::RejectUnless(_) | Op::RetryUntil(_) | Op::SpinUntil(_) => {}
        }
        Ok(())
    }

    /// Returns `records KEY=JSON ..`, and remembers their versions.
    fn describe_records(&self, records: Vec<Record<Value>>) -> String {
        self.versions.borrow_mut().extend(records.iter().map(|record| (record.key.clone(), record.version)));
        records.iter().fold("records".to_owned(), |text, Record { key, value, .. }| format!("{text} {key}={value}"))
    }

    /// Returns a range of the latest blob.
    fn range(&self, Range { offset, length }: Range) -> Result<Blob, Failure> {
        let blob = self.blob.borrow();
        let blob = blob.as_ref().ok_or_else(|| Failure::invalid_input("no response has been a blob"))?;
        Ok(blob.range(offset..).range(..length.unwrap_or(u64::MAX)))
    }

    fn input(&self, child: &Child) -> Result<Value, Failure> {
        let mut input = child.ops.as_ref().map_or_else(|| self.ctx.event().json(), |ops| Ok(json!({ "ops": ops })))?;
        if let Some(blob) = &*self.blob.borrow() {
            input["blob"] = json!(blob);
        }
        Ok(input)
    }

    fn multipart(&self, parts: &[Part]) -> Result<Multipart, Failure> {
        parts.iter().try_fold(Multipart::new(), |multipart, Part { name, file_name, text, blob }| {
            let body = blob.map_or_else(|| Ok(Body::from(text.as_str())), |range| self.range(range).map(Body::from))?;
            Ok(match (file_name, blob) {
                (Some(file_name), _) => multipart.file(name, file_name, BINARY, body),
                (None, Some(_)) => multipart.part(name, BINARY, body),
                (None, None) => multipart.text(name, text),
            })
        })
    }

    /// Returns `STATUS BODY`.
    async fn send(&self, call: &Call, results: &[String]) -> Result<String, Failure> {
        let ctx = self.ctx;
        let path = call
            .url
            .as_ref()
            .unwrap_or(&call.path)
            .replace("{attempt}", &ctx.event().attempt.to_string())
            .replace("{random}", &random::next().to_string())
            .replace("{now}", &clock::now().as_millis().to_string())
            .replace("{last}", last_body(results))
            .replace("{state}", &state(ctx)?)
            .replace("{setting}", &config::get("value").unwrap_or_default());
        let method = call.method.as_deref().unwrap_or("GET");
        let mut request = match call.url {
            Some(_) => ctx.request(method, path),
            None => ctx.destination(call.to.as_deref().unwrap_or("api")).request(method, path),
        };
        request = call.allow.iter().fold(request, |request, status| request.allow(*status));
        if let Some(attempts) = call.attempts {
            request = request.attempts(attempts);
        }
        if let Some(ms) = call.retry_time_ms {
            request = request.retry_time(Duration::from_millis(ms));
        }
        if let Some(body) = &call.body {
            let body = body.replace("{callback}", self.callback.borrow().as_ref().map_or("", Callback::url));
            let body = body.replace("{setting}", &config::get("value").unwrap_or_default());
            request = request.body("text/plain", body);
        }
        if let Some(range) = call.blob {
            request = request.body(BINARY, self.range(range)?);
        }
        if !call.multipart.is_empty() {
            request = request.multipart(self.multipart(&call.multipart)?);
        }
        for (name, value) in &call.headers {
            request = request.header(name, value.replace("{setting}", &config::get("value").unwrap_or_default()));
        }
        if let Some(ms) = call.timeout_ms {
            request = request.timeout(Duration::from_millis(ms));
        }
        if call.manual_redirect {
            request = request.manual_redirect();
        }
        request = match (&call.registers, &call.pointer) {
            (Some(route), Some(pointer)) => request.registers_from(route, pointer),
            (Some(route), None) => request.registers(route),
            (None, _) => request,
        };
        if let Some(connection) = &call.connection {
            request = request.connection(connection);
        }
        if call.store {
            request = request.store();
        }
        if call.report_uncertain {
            request = request.report_uncertain();
        }
        let outcome = if self.is_within_timeout { request.await } else { request.detach()?.await };
        let response = outcome.or_else(|failure| failure.response().cloned().ok_or(failure))?;
        if let Some(blob) = response.blob() {
            self.blob.replace(Some(blob.clone()));
        }
        let body = match (&call.show, response.blob()) {
            (Some(Show::Text), _) => response.text()?,
            (Some(Show::RedirectedTo), _) => response.redirected_to().unwrap_or_default().to_owned(),
            (Some(Show::Header(name)), _) => response.header(name).unwrap_or_default().to_owned(),
            (None, Some(blob)) => format!("blob {}", blob.size()),
            (None, None) => String::from_utf8_lossy(&response.bytes()).into_owned(),
        };
        if call.retry_on.as_ref().is_some_and(|text| body.contains(text)) {
            return Err(response.retry_after(Duration::from_millis(call.retry_ms), "scripted step retry"));
        }
        Ok(format!("{} {body}", response.status().as_u16()))
    }
}

async fn receive(wait: Wait<'_>, timeout_ms: Option<u64>, header: Option<&str>) -> Result<String, Failure> {
    let signal = match timeout_ms {
        Some(ms) => wait.timeout(Duration::from_millis(ms)).await?,
        None => Some(wait.await?),
    };
    Ok(match (signal, header) {
        (Some(signal), Some(name)) => format!("signal {}", signal.header(name).unwrap_or_default()),
        (Some(signal), None) => format!("signal {}", String::from_utf8_lossy(&signal.body)),
        (None, _) => "timeout".to_owned(),
    })
}

fn sha256(blob: &Blob) -> Result<String, Failure> {
    let mut hasher = Sha256::new();
    let mut reader = blob.reader();
    loop {
        let chunk = reader.fill_buf()?;
        if chunk.is_empty() {
            return Ok(hex(&hasher.finalize()));
        }
        hasher.update(chunk);
        let length = chunk.len();
        reader.consume(length);
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn describe_error(kind: StepErrorKind) -> String {
    match kind {
        StepErrorKind::TooLarge => "error too_large".to_owned(),
        StepErrorKind::TimedOut => "error timed_out".to_owned(),
        kind => format!("error {kind:?}").to_lowercase(),
    }
}

fn last_body(results: &[String]) -> &str {
    results.last().and_then(|result| result.split_once(' ')).map_or("", |(_, body)| body)
}

fn state(ctx: &Context) -> Result<String, Failure> {
    Ok(ctx.state()?.unwrap_or_default())
}
