//! A minimal connector that greets the subject of an event, immediately or after a delay.

use std::time::Duration;

use forebay_sdk::{Connector, Context, Failure};
use serde::Deserialize;

struct Pack;

forebay_sdk::export!(Pack);

/// The body of an event.
#[derive(Deserialize)]
struct Greeting {
    kind: String,
    subject: String,
    #[serde(default)]
    after_ms: u64,
}

impl Connector for Pack {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        if ctx.timer() == Some("greet") {
            ctx.note(format!("hello again, {}", ctx.event().json::<String>()?));
            return Ok(());
        }
        let Greeting { kind, subject, after_ms } = ctx.event().json()?;
        // To call an API, list its destination in pack.toml and write:
        // let response = ctx.destination("warehouse").post("/picks").json(&body).await?;
        match kind.as_str() {
            "greeting" => ctx.note(format!("hello, {subject}")),
            "reminder" => {
                ctx.set_timer("greet", Duration::from_millis(after_ms), &subject)?;
                ctx.note(format!("later, {subject}"));
            }
            other => return ctx.ignore(format!("`{other}` is not handled")),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use forebay_sdk::testing::{TestHost, event};

    use super::*;

    #[test]
    fn reminder_greets_later() {
        let mut host = TestHost::new();
        host.flow(&event(&[], r#"{"kind":"reminder","subject":"world","after_ms":5}"#)).unwrap();
        let outputs = host.advance(Duration::from_millis(5)).unwrap();
        assert_eq!(outputs[0].note.as_deref(), Some("hello again, world"));
    }
}
