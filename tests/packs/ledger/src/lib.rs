//! A test guest for `make chaos`. It counts each source's flows in its state and reports them in order, so a receiver
//! can tell if a flow was skipped, repeated or reordered. Each request repeats the responses that the run has seen, in
//! the order in which it saw them.

use std::cell::{Cell, RefCell};
use std::pin::pin;

use forebay_sdk::{Connector, Context, Failure, Message, Timestamp, Trigger, future, try_join};
use serde::Deserialize;
use serde_json::json;

struct Ledger;

forebay_sdk::export!(Ledger);

/// The body of a webhook or tick, or the payload of a timer.
#[derive(Deserialize)]
struct Input {
    #[serde(alias = "schedule")]
    stream: String,
    #[serde(alias = "tick")]
    seq: u64,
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
}

#[derive(Deserialize)]
struct Timer {
    name: String,
    /// Unix time in milliseconds. `None` cancels the timer.
    due: Option<i64>,
}

impl Connector for Ledger {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let Input { stream, seq, stages, timer } = ctx.event().json()?;
        let (started, answers) = (Cell::new(0), RefCell::new(Vec::<(u32, u64)>::new()));
        let call = async || {
            let step = started.replace(started.get() + 1);
            let request = json!({"stream": stream, "seq": seq, "cause": {"step": step}, "answers": answers});
            let answer = ctx.destination("api").post("/step").json(&request).await?.json()?;
            answers.borrow_mut().push((step, answer));
            Ok::<_, Failure>(())
        };
        for stage in stages {
            match stage {
                Stage::Single => call().await?,
                Stage::Join => _ = try_join(call(), call()).await?,
                Stage::Race => future::select(pin!(call()), pin!(call())).await.factor_first().0?,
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
            Trigger::Webhook => "request",
            Trigger::Timer(_) => "timer",
            Trigger::Schedule => "tick",
            Trigger::Start => "start",
        };
        let report = json!({"stream": stream, "seq": seq, "cause": cause, "count": count, "answers": answers});
        ctx.send(Message::json("ordered", &report)?.ordering_key(stream));
        Ok(())
    }
}
