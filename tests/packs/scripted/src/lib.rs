//! A test guest that performs the operations listed in the event. Its note is the JSON array of their results.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_sdk::stream::{self, StreamExt, TryStreamExt};
use forebay_sdk::{
    Connector, Context, Failure, Message, StepErrorKind, Trigger, clock, config, future, random, try_join_all,
};
use serde::Deserialize;
use serde_json::{Value, json};

struct Scripted;

forebay_sdk::export!(Scripted);

/// The body of an event, the payload of a timer, or the `on_tick` setting.
#[derive(Deserialize)]
struct Script {
    ops: Vec<Op>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Op {
    Call(Call),
    Join(Vec<Call>),
    /// Keeps the first result.
    Race(Vec<Call>),
    /// Makes `width` calls at a time, and keeps the results in the order of their completion.
    Pool {
        width: usize,
        calls: Vec<Call>,
    },
    Forever(Call),
    /// Makes the calls in turn until it has made `steps`, or one does not return 200. Appends `/INDEX/ok` to each
    /// path, and keeps the number of calls that returned 200.
    Loop {
        steps: usize,
        calls: Vec<Call>,
    },
    GetState,
    SetState(String),
    /// Adds one to the number in the state.
    Increment,
    DeleteState,
    SetTimer {
        name: String,
        ms: u64,
        ops: Value,
    },
    CancelTimer(String),
    /// Sends the results so far to this destination.
    Emit(String),
    /// Fails permanently unless the `value` setting is this.
    RejectUnless(String),
    /// Fails until this attempt.
    RetryUntil(u32),
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Call {
    to: Option<String>,
    method: Option<String>,
    /// May contain the placeholders of [`Call::send`].
    path: String,
    headers: BTreeMap<String, String>,
    body: Option<String>,
    report_uncertain: bool,
    /// Responses that contain this text are retried after `retry_ms`.
    retry_on: Option<String>,
    retry_ms: u64,
}

impl Connector for Scripted {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let script: Script = match ctx.event().trigger {
            Trigger::Schedule => serde_json::from_str(&config::get("on_tick").unwrap_or_default())?,
            Trigger::Webhook | Trigger::Timer(_) => ctx.event().json()?,
        };
        let mut results = Vec::new();
        for op in script.ops {
            match op {
                Op::Call(call) => results.push(call.send(ctx, &results).await?),
                Op::Join(calls) => {
                    let joined = try_join_all(calls.iter().map(|call| call.send(ctx, &results))).await?;
                    results.extend(joined);
                }
                Op::Race(calls) => {
                    let first = future::select_all(calls.iter().map(|call| Box::pin(call.send(ctx, &results)))).await.0;
                    results.push(first?);
                }
                Op::Pool { width, calls } => {
                    let pool = stream::iter(&calls).map(|call| call.send(ctx, &results)).buffer_unordered(width);
                    let completed: Vec<_> = pool.try_collect().await?;
                    results.extend(completed);
                }
                Op::Forever(call) => loop {
                    call.send(ctx, &results).await?;
                },
                Op::Loop { steps, calls } => {
                    let mut succeeded = 0;
                    for call in calls.iter().cycle().take(steps) {
                        let call = Call { path: format!("{}/{succeeded}/ok", call.path), ..call.clone() };
                        if !call.send(ctx, &results).await?.starts_with("200") {
                            break;
                        }
                        succeeded += 1;
                    }
                    results.push(succeeded.to_string());
                }
                Op::GetState => results.push(state(ctx)?),
                Op::SetState(text) => ctx.set_state(&text)?,
                Op::Increment => {
                    ctx.set_state(&(state(ctx)?.parse().unwrap_or(0) + 1).to_string())?;
                    results.push(state(ctx)?);
                }
                Op::DeleteState => ctx.delete_state(),
                Op::SetTimer { name, ms, ops } => {
                    ctx.set_timer(&name, Duration::from_millis(ms), &json!({ "ops": ops }))?
                }
                Op::CancelTimer(name) => ctx.cancel_timer(&name),
                Op::Emit(destination) => ctx.send(Message::json(destination, &results)?),
                Op::RejectUnless(value) if config::get("value").as_ref() != Some(&value) => {
                    return Err(Failure::reject("scripted rejection"));
                }
                Op::RetryUntil(attempt) if ctx.event().attempt < attempt => {
                    return Err(Failure::retry("scripted retry"));
                }
                Op::RejectUnless(_) | Op::RetryUntil(_) => {}
            }
        }
        ctx.note(serde_json::to_string(&results)?);
        Ok(())
    }
}

fn state(ctx: &Context) -> Result<String, Failure> {
    Ok(ctx.state()?.unwrap_or_default())
}

impl Call {
    /// Returns `STATUS BODY` or `error KIND`.
    async fn send(&self, ctx: &Context, results: &[String]) -> Result<String, Failure> {
        let last_body = results.last().and_then(|result| result.split_once(' ')).map_or("", |(_, body)| body);
        let path = self
            .path
            .replace("{attempt}", &ctx.event().attempt.to_string())
            .replace("{random}", &random::next().to_string())
            .replace("{now}", &clock::now().as_millis().to_string())
            .replace("{last}", last_body)
            .replace("{state}", &state(ctx)?)
            .replace("{setting}", &config::get("value").unwrap_or_default());
        let destination = ctx.destination(self.to.as_deref().unwrap_or("api"));
        let mut request = destination.request(self.method.as_deref().unwrap_or("GET"), path);
        request = (300..600).fold(request, |request, status| request.allow(status));
        request = self.headers.iter().fold(request, |request, (name, value)| request.header(name, value));
        if let Some(body) = &self.body {
            request = request.body("text/plain", body.as_str());
        }
        if self.report_uncertain {
            request = request.report_uncertain();
        }
        let response = match request.await {
            Err(Failure::Step { kind: StepErrorKind::TooLarge, .. }) => return Ok("error too_large".to_owned()),
            Err(Failure::Step { kind, .. }) => return Ok(format!("error {kind:?}").to_lowercase()),
            result => result?,
        };
        let body = String::from_utf8_lossy(&response.body);
        if self.retry_on.as_ref().is_some_and(|text| body.contains(text)) {
            return Err(response.retry_after(Duration::from_millis(self.retry_ms), "scripted step retry"));
        }
        Ok(format!("{} {body}", response.status))
    }
}
