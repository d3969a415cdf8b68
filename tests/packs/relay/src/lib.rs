//! Standard Webhooks relay. Forwards the body unchanged, re-signed with the destination's secret.

use forebay_sdk::{Connector, Context, Event, Failure, Message, config};
use serde_json::Value;

const DESTINATION: &str = "relayed";

struct Relay;

forebay_sdk::export!(Relay);

impl Connector for Relay {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let event = ctx.event();
        let kind = kind(event);
        let filter = config::get("types").unwrap_or_default();
        match &kind {
            _ if filter.trim().is_empty() => {}
            Some(kind) if filter.split_whitespace().any(|pattern| matches_pattern(pattern, kind)) => {}
            Some(kind) => return ctx.ignore(format!("`{kind}` does not match the `types` filter")),
            None => return ctx.ignore("the event has no type to match against the `types` filter"),
        }
        // Preserve the ID, so that the receiver detects duplicates from both the sender and this relay.
        let message = Message::new(DESTINATION, event.content_type.as_str(), event.body.as_slice())
            .idempotency_key(event.dedup_key.as_str());
        ctx.note(kind.as_deref().unwrap_or("forwarded"));
        ctx.send(message);
        Ok(())
    }
}

/// Returns the `type` field recommended by the specification, or `None` if it is missing or the body is not JSON.
fn kind(event: &Event) -> Option<String> {
    let payload: Value = serde_json::from_slice(&event.body).ok()?;
    payload["type"].as_str().map(str::to_owned)
}

/// Returns whether `kind` matches `pattern`, in which a trailing `*` matches any suffix.
fn matches_pattern(pattern: &str, kind: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => kind.starts_with(prefix),
        None => kind == pattern,
    }
}

#[cfg(test)]
mod tests {
    use forebay_sdk::testing::{TestHost, event};

    const BODY: &str = "{ \"type\":\"invoice.paid\",\n\t\"data\": {\"id\": 1.0} }";

    #[test]
    fn preserves_body_and_id() {
        let output = TestHost::new().flow(&event(&[("webhook-id", "webhook-1")], BODY)).unwrap().unwrap();
        let [message] = &output.messages[..] else { panic!("{output:?}") };
        assert_eq!(message.body, BODY.as_bytes());
        assert_eq!(message.content_type, "application/json");
        assert_eq!(message.idempotency_key.as_deref(), Some("webhook-1"));
    }

    #[test]
    fn forwards_only_matching_types() {
        let run = |types: &str| TestHost::new().setting("types", types).flow(&event(&[], BODY)).unwrap();
        for filter in ["", " ", "invoice.*", "user.created invoice.paid", "*"] {
            assert!(run(filter).is_some(), "{filter:?}");
        }
        for other in ["invoice", "invoice.", "invoice.payed", "user.*"] {
            assert!(run(other).is_none(), "{other:?}");
        }
    }

    #[test]
    fn untyped_event_is_forwarded_only_without_filter() {
        let opaque = event(&[], vec![0xff, 0x00]);
        let output = TestHost::new().setting("types", "").flow(&opaque).unwrap().unwrap();
        assert_eq!(output.messages[0].body, [0xff, 0x00]);
        assert!(TestHost::new().setting("types", "*").flow(&opaque).unwrap().is_none());
    }
}
