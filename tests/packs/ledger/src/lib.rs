//! A test guest for `make campaign NAME=chaos`. It counts each source's flows in its state and reports them in order,
//! so a receiver can tell if a flow was skipped, repeated or reordered. Each request repeats the responses that the run
//! has seen, in the order in which it saw them. A run also reports each signal that it has consumed.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::time::Duration;

use forebay_sdk::{Connector, Context, Failure, Message, Timestamp, Trigger, future, try_join};
use serde::Deserialize;
use serde_json::{Value, json};

struct Ledger;

forebay_sdk::export!(Ledger);

/// The body of a webhook or tick, or the payload of a timer.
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
    timer: Option<Timer>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Stage {
    Single,
    Join,
    Race,
    Children,
    Hold,
}

#[derive(Deserialize)]
struct Timer {
    name: String,
    /// Unix time in milliseconds. `None` cancels the timer.
    due: Option<i64>,
}

impl Connector for Ledger {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        match ctx.flow() {
            Some("step") => ctx.handle(post).await,
            Some("cancellable") => ctx.handle(await_cancellation).await,
            _ => record(ctx, ctx.event().json()?).await,
        }
    }
}

async fn record(ctx: &Context, input: Input) -> Result<(), Failure> {
    let Input { stream, seq, due, takes_signals, stages, timer } = input;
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
    let (started, answers) = (Cell::new(0), RefCell::new(Vec::<(u32, u64)>::new()));
    let call = async |stage: &Stage| {
        let step = started.replace(started.get() + 1);
        let request = json!({"stream": stream, "seq": seq, "cause": {"step": step}, "answers": answers});
        let answer = match stage {
            Stage::Children => ctx.call("step", &request).await?,
            _ => post(ctx, request).await?,
        };
        answers.borrow_mut().push((step, answer));
        Ok::<_, Failure>(())
    };
    for stage in &stages {
        match stage {
            Stage::Single => call(stage).await?,
            Stage::Join | Stage::Children => _ = try_join(call(stage), call(stage)).await?,
            Stage::Race => future::select(pin!(call(stage)), pin!(call(stage))).await.factor_first().0?,
            Stage::Hold => _ = ctx.wait_for("release", &stream).await?,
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
    ctx.send(Message::json("ordered", &report)?.ordering_key(stream));
    Ok(())
}

async fn post(ctx: &Context, request: Value) -> Result<u64, Failure> {
    ctx.destination("api").post("/step").json(&request).await?.json()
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

/// Makes a step, and undoes it when the run is cancelled.
async fn await_cancellation(ctx: &Context, Cancellable { stream, seq, step }: Cancellable) -> Result<(), Failure> {
    let request = |cause: &str| json!({"stream": stream, "seq": seq, "cause": {cause: step}});
    let work = async {
        post(ctx, request("step")).await?;
        match step {
            0 => ctx.call("cancellable", &json!({"stream": stream, "seq": seq, "step": 1})).await,
            _ => ctx.sleep(Duration::from_secs(30 * 86_400)).await,
        }
    };
    let outcome = work.await;
    if outcome.as_ref().is_err_and(Failure::is_cancelled) {
        post(ctx, request("undo")).await?;
    }
    outcome
}
