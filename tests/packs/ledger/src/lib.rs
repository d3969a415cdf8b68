//! A test guest for `make chaos`. It counts each source's flows in its state and reports them in order, so a receiver
//! can tell if a flow was skipped, repeated or reordered.

use forebay_sdk::{Connector, Context, Failure, Message, Timestamp, Trigger};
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
    #[serde(default)]
    steps: u32,
    timer: Option<Timer>,
}

#[derive(Deserialize)]
struct Timer {
    name: String,
    /// Unix time in milliseconds. `None` cancels the timer.
    due: Option<i64>,
}

impl Connector for Ledger {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let Input { stream, seq, steps, timer } = ctx.event().json()?;
        let mut answers: Vec<Value> = Vec::new();
        for step in 0..steps {
            let request = json!({"stream": stream, "seq": seq, "cause": {"step": step}, "answers": answers});
            answers.push(ctx.destination("api").post("/step").json(&request).await?.json()?);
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
        };
        let report = json!({"stream": stream, "seq": seq, "cause": cause, "count": count, "answers": answers});
        ctx.send(Message::json("ordered", &report)?.ordering_key(stream));
        Ok(())
    }
}
