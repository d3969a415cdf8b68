//! A test guest for `make campaign NAME=chaos`. It counts each source's flows in its state and reports them in order,
//! so a receiver can tell if a flow was skipped, repeated or reordered. Each request repeats the responses that the run
//! has seen, in the order in which it saw them. A run also reports each signal that it has consumed.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::time::Duration;

use forebay_sdk::{Connector, Context, Failure, Message, Request, Timestamp, Trigger, future, join, try_join};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Takes the place of the response to a request that has timed out.
const TIMED_OUT: u64 = 0;
/// The timeout of a request that the receiver holds back.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

struct Ledger;

forebay_sdk::export!(Ledger);

/// The body of a webhook or tick, the payload of a timer, or the input of a successor.
#[derive(Deserialize)]
struct Input {
    #[serde(alias = "schedule")]
    stream: String,
    #[serde(alias = "tick")]
    seq: u64,
    /// Unix time in milliseconds, until which the flow sleeps or takes signals.
    due: Option<i64>,
    #[serde(default)]
    takes_signals: bool,
    #[serde(default)]
    stages: Vec<Stage>,
    timeout_ms: Option<u64>,
    timer: Option<Timer>,
    target: Option<Target>,
    /// The number of steps of the run's predecessors, and the responses that they have seen.
    #[serde(default)]
    inherited: (u32, Vec<(u32, u64)>),
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Stage {
    Single,
    Join,
    Race,
    Abort,
    Timeout,
    Children,
    Increments,
    Continue,
    Hold,
    Sql,
}

/// Where the steps go instead of `api`, and how long the receiver is to take for each.
#[derive(Deserialize)]
struct Target {
    destination: String,
    call_ms: u64,
}

#[derive(Serialize, Deserialize)]
struct Timer {
    name: String,
    /// Unix time in milliseconds. `None` cancels the timer.
    due: Option<i64>,
}

impl Connector for Ledger {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        match ctx.flow() {
            Some("step") => ctx.handle(async |ctx, body| post(ctx, "/step", &body).await?.json::<u64>()).await,
            Some("relay") => {
                ctx.handle(async |ctx, (flow, input): (String, Value)| ctx.continue_as(&flow, &input)).await
            }
            Some("increment") => increment(ctx).await,
            Some("cancellable") => ctx.handle(await_cancellation).await,
            _ => record(ctx, ctx.event().json()?).await,
        }
    }
}

async fn record(ctx: &Context, input: Input) -> Result<(), Failure> {
    let Input { stream, seq, due, takes_signals, stages, timeout_ms, timer, target, inherited } = input;
    match due.map(Timestamp::from_millis) {
        Some(due) if takes_signals => {
            while let Some(signal) = ctx.wait_for("entry", "signal").timeout(due).await? {
                let Input { stream, seq, .. } = signal.json()?;
                ctx.send(Message::json("ordered", &json!({"stream": stream, "seq": seq}))?.ordering_key(stream));
            }
        }
        Some(due) => ctx.sleep_until(due).await?,
        None => {}
    }
    let started = Cell::new(inherited.0);
    let answers = RefCell::new(inherited.1);
    let call = async |stage: Stage, path: &str| {
        let step = started.replace(started.get() + 1);
        let body = json!({"stream": stream, "seq": seq, "cause": {"step": step}, "answers": answers});
        let request = async || match &target {
            Some(Target { destination, call_ms }) => {
                ctx.destination(destination).post(format!("/wait/{call_ms}")).json(&body).await?.json::<u64>()
            }
            None => post(ctx, path, &body).await?.json::<u64>(),
        };
        let answer = match (stage, timeout_ms.map(Duration::from_millis)) {
            (Stage::Children, _) if step.is_multiple_of(2) => ctx.call("step", &body).await,
            (Stage::Children, _) => ctx.call("relay", &("relay", ("step", &body))).await,
            (Stage::Race, _) => post(ctx, path, &body).detach()?.await?.json(),
            (Stage::Timeout, _) => ctx.timeout(SHORT_TIMEOUT, request()).await.unwrap_or(Ok(TIMED_OUT)),
            (Stage::Single | Stage::Join, Some(limit)) => ctx.timeout(limit, request()).await.unwrap_or(Ok(TIMED_OUT)),
            _ => request().await,
        };
        answers.borrow_mut().push((step, answer?));
        Ok::<_, Failure>(())
    };
    for (index, &stage) in stages.iter().enumerate() {
        let quick = || call(stage, "/step");
        match stage {
            Stage::Single => quick().await?,
            Stage::Join | Stage::Children => _ = try_join(quick(), quick()).await?,
            Stage::Race => future::select(pin!(quick()), pin!(quick())).await.factor_first().0?,
            Stage::Abort => future::select(pin!(quick()), pin!(call(stage, "/hang"))).await.factor_first().0?,
            Stage::Timeout => call(stage, "/hang").await?,
            Stage::Increments => _ = try_join(ctx.call::<()>("increment", &0), ctx.call::<()>("increment", &1)).await?,
            Stage::Continue => {
                let rest = json!({
                    "stream": stream, "seq": seq, "stages": stages[index + 1..], "timeout_ms": timeout_ms,
                    "timer": timer, "inherited": (&started, &answers),
                });
                return ctx.continue_as("resume", &rest);
            }
            Stage::Hold => _ = ctx.wait_for("release", &stream).await?,
            Stage::Sql => _ = ctx.destination("watched-sql").execute("insert", &json!({"seq": seq})).await?,
        }
    }
    match timer {
        Some(Timer { name, due: Some(due) }) => {
            ctx.set_timer(&name, Timestamp::from_millis(due), &json!({"stream": stream, "seq": seq}))?;
        }
        Some(Timer { name, due: None }) => ctx.cancel_timer(&name),
        None => {}
    }
    let count = ctx.state::<u64>()?.unwrap_or(0) + 1;
    ctx.set_state(&count)?;
    let cause = match ctx.event().trigger {
        Trigger::Webhook | Trigger::Start => "request",
        Trigger::Timer(_) => "timer",
        Trigger::Schedule => "tick",
    };
    let report = json!({"stream": stream, "seq": seq, "cause": cause, "count": count, "answers": answers});
    let destination = if target.is_some() { "watched-ordered" } else { "ordered" };
    ctx.send(Message::json(destination, &report)?.ordering_key(stream));
    Ok(())
}

fn post<'a>(ctx: &'a Context, path: &str, body: &Value) -> Request<'a> {
    ctx.destination("api").post(path).json(body)
}

/// Increments the tenant's counter, and reports its new value.
async fn increment(ctx: &Context) -> Result<(), Failure> {
    let counter = format!("counter-{}", ctx.event().tenant);
    let value = loop {
        let (value, version) =
            ctx.records().get::<u64>(&counter).await?.map_or((1, 0), |it| (it.value + 1, it.version));
        match ctx.records().put(&counter, &value).if_version(version).await {
            Err(failure) if failure.is_conflict() => {}
            written => break written.map(|_| value)?,
        }
    };
    let report = json!({"stream": counter, "seq": value, "cause": "increment"});
    ctx.send(Message::json("ordered", &report)?.ordering_key(counter));
    Ok(())
}

/// The input of a run that waits to be cancelled.
#[derive(Deserialize)]
struct Cancellable {
    stream: String,
    seq: u64,
    /// 0 for the parent, and 1 for its child.
    #[serde(default)]
    step: u32,
}

/// Makes a step, and undoes it when the run is cancelled. It also keeps trying step 2, which must be refused.
async fn await_cancellation(ctx: &Context, Cancellable { stream, seq, step }: Cancellable) -> Result<(), Failure> {
    let send = |cause: &str, step| post(ctx, "/step", &json!({"stream": stream, "seq": seq, "cause": {cause: step}}));
    let work = async {
        send("step", step).await?;
        match step {
            0 => ctx.call("relay", &("cancellable", json!({"stream": stream, "seq": seq, "step": 1}))).await,
            _ => ctx.sleep(Duration::from_secs(30 * 86_400)).await,
        }
    };
    let outcome = work.await;
    if outcome.as_ref().is_err_and(Failure::is_cancelled) {
        _ = send("step", 2).await;
        // One of these requests is outside the scope while the other is pending within it.
        join(ctx.compensate(send("undo", step)), send("step", 2)).await.0?;
        _ = send("step", 2).await;
    }
    outcome
}
