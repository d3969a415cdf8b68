//! The examples that compute the most, with the default limits and a kill in the middle.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use anyhow::Context;
use bytes::Bytes;
use forebay_testkit::deployment::{TENANT, destination};
use forebay_testkit::receiver::{Latch, ReceivedRequest, Receiver, Reply};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, StatusCode};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::sync::ContactSync;
use crate::support::harness::{DESTINATION_SETTINGS, Harness, edit_config};
use crate::support::wait;

/// A run of an example's flow.
struct Scenario {
    pack: &'static str,
    flow: &'static str,
    input: Value,
    destinations: [&'static str; 2],
    /// The host is killed while the request with this index has no response.
    interrupted: usize,
}

impl Scenario {
    /// Returns the run's result and its distinct requests, or `None` if the pack is not built.
    async fn run(
        self,
        respond: impl Fn(&ReceivedRequest) -> Reply + Send + Sync + 'static,
    ) -> anyhow::Result<(Value, Vec<ReceivedRequest>)> {
        let (sender, mut requests) = watch::channel(Vec::new());
        let server = Receiver::start(move |request| {
            let reply = respond(&request);
            let is_interrupted = sender.borrow().len() == self.interrupted;
            sender.send_modify(|requests| requests.push(request));
            if is_interrupted { Reply::After(Latch::default(), Box::new(reply)) } else { reply }
        })
        .await?;
        // The second is the operator's own API, of which the manifest can declare nothing.
        let [first, second] = self.destinations;
        let honours_keys = format!("{DESTINATION_SETTINGS}\nidempotency_key_hours = 24");
        let settings = destination(first, server.address, DESTINATION_SETTINGS)
            + &destination(second, server.address, &honours_keys);
        let mut harness = Harness::prepare(&[self.pack], &settings).await?;
        // The harness shortens the deadline of all flows.
        edit_config(&harness, |text| text.replace("deadline_ms = 2_000", ""))?;
        harness.restart().await?;

        let request = json!({"pack": self.pack, "flow": self.flow, "input": self.input});
        let started = harness.admin().post(&format!("/api/v1/runs?tenant={TENANT}"), request).await?.json()?;
        let id = started["id"].as_str().with_context(|| started.to_string())?;
        follow(&harness, id, &requests, self.interrupted).await?;
        harness.kill().await?;
        harness.restart().await?;
        let latest = follow(&harness, id, &requests, usize::MAX).await?["execution_id"].take();
        let mut run = harness.admin().get(&format!("/api/v1/executions/{}", latest.as_str().context("no ID")?)).await?;
        assert_eq!((&run["status"], &run["failures"]), (&json!("succeeded"), &json!(0)), "{}", run["failure"]);

        let mut requests = requests.borrow_and_update().clone();
        let repeat = requests.remove(self.interrupted + 1);
        let identity = |request: &ReceivedRequest| (request.headers["idempotency-key"].clone(), request.body.clone());
        assert_eq!(identity(&repeat), identity(&requests[self.interrupted]));
        Ok((run["result"].take(), requests))
    }
}

/// Returns a run once it has ended, or has made the request with the index `last`. Only a standstill times out.
async fn follow(
    harness: &Harness,
    id: &str,
    requests: &watch::Receiver<Vec<ReceivedRequest>>,
    last: usize,
) -> anyhow::Result<Value> {
    let show = async || harness.admin().get(&format!("/api/v1/runs/{id}?wait_ms=1000")).await;
    let has_ended = |run: &Value| run["finished_at"].is_string();
    let count = || requests.borrow().len();
    loop {
        let before = count();
        let run = wait::until("progress", show, |run| has_ended(run) || count() > before.min(last)).await?;
        if has_ended(&run) || count() > last {
            return Ok(run);
        }
    }
}

fn reply(content_type: &'static str, body: impl Into<Bytes>) -> Reply {
    let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(content_type))]);
    Reply::Custom { status: StatusCode::OK, headers, body: body.into() }
}

/// Returns a turn of a model, as OpenAI streams it.
fn turn(deltas: impl IntoIterator<Item = Value>, finish_reason: &str) -> Reply {
    let choices = deltas.into_iter().map(|delta| json!({"index": 0, "delta": delta, "finish_reason": null}));
    let mut body = String::new();
    for choice in choices.chain([json!({"index": 0, "delta": {}, "finish_reason": finish_reason})]) {
        let chunk =
            json!({"id": "c", "object": "chat.completion.chunk", "created": 1, "model": "m", "choices": [choice]});
        let _ = write!(body, "data: {chunk}\n\n");
    }
    reply("text/event-stream", body + "data: [DONE]\n\n")
}

/// Each of these takes minutes.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node"]
    async fn agent_streams_and_calls_tools_across_a_kill() -> anyhow::Result<()> {
        const CHUNKS: usize = 4_000;
        let call = |name: &str| {
            let function = json!({"name": name, "arguments": r#"{"id":"7"}"#});
            turn(
                [json!({"tool_calls": [{"index": 0, "id": name, "type": "function", "function": function}]})],
                "tool_calls",
            )
        };
        let respond = move |request: &ReceivedRequest| {
            let results = String::from_utf8_lossy(&request.body).matches("tool_call_id").count();
            match (request.path.as_str(), results) {
                ("/openai/chat/completions", 0) => call("findOrder"),
                ("/openai/chat/completions", 1) => call("refundOrder"),
                ("/openai/chat/completions", _) => turn(vec![json!({"content": "sorry 😀 "}); CHUNKS], "stop"),
                _ => reply("application/json", r#"{"parcel":"lost"}"#),
            }
        };
        let input = json!({"question": "Where is order 7?"});
        let scenario =
            Scenario { pack: "agent", flow: "support", input, destinations: ["openai", "shop"], interrupted: 3 };
        let (result, requests) = scenario.run(respond).await?;
        assert!(result["answer"] == "sorry 😀 ".repeat(CHUNKS), "{result}");
        let model = "/openai/chat/completions";
        let paths = Vec::from_iter(requests.iter().map(|request| &request.path));
        assert_eq!(paths, [model, "/shop/orders/7", model, "/shop/orders/7/refund", model]);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node"]
    async fn csv_of_20_mb_is_imported_across_a_kill() -> anyhow::Result<()> {
        const ROWS: usize = 200_000;
        // Chunks end within quotes and within characters.
        const NOTE: &str = "Said \"yes\", then left.\nCall again in the spring 😀😀😀";
        let mut file = "id,email,note\r\n".to_owned();
        for id in 0..ROWS {
            let _ = write!(file, "{id},contact.number.{id}@example.com,\"{}\"\r\n", NOTE.replace('"', "\"\""));
        }
        assert!(file.len() >= 20_000_000, "{}", file.len());
        let file = Bytes::from(file);
        let respond = move |request: &ReceivedRequest| match request.path.as_str() {
            "/files/contacts.csv" => reply("text/csv", file.clone()),
            _ => Reply::Status(StatusCode::NO_CONTENT),
        };
        let input = json!({"path": "/contacts.csv"});
        let scenario =
            Scenario { pack: "csv-import", flow: "contacts", input, destinations: ["files", "crm"], interrupted: 200 };
        let (result, requests) = scenario.run(respond).await?;
        assert_eq!(result, json!({"imported": ROWS}));

        let mut ids = 0..ROWS;
        for request in &requests[1..] {
            let batch: BTreeMap<String, Vec<Value>> = serde_json::from_slice(&request.body)?;
            for contact in &batch["contacts"] {
                let id = ids.next().context("too many contacts")?.to_string();
                assert_eq!(
                    *contact,
                    json!({"id": id, "email": format!("contact.number.{id}@example.com"), "note": NOTE})
                );
            }
        }
        let keys = BTreeSet::from_iter(requests[1..].iter().map(|request| &request.headers["idempotency-key"]));
        assert_eq!((ids.len(), keys.len()), (0, ROWS / 500));
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node"]
    async fn sync_of_100_000_contacts_survives_kills() -> anyhow::Result<()> {
        const CONTACTS: usize = 100_000;
        const EDITS: usize = 3_000;
        let mut sync = ContactSync::start(CONTACTS, |apis| apis.edits_after_round = EDITS).await?;
        // The first round makes about 4,700 requests, and the second one begins with about 50 for the changes.
        for _ in 0..4 {
            sync.kill_after(500..1_000).await?;
        }
        let first = sync.round(0).await?;
        assert_eq!((first.writes, first.is_in_sync), (CONTACTS, true));
        sync.kill_after(1..40).await?;
        sync.kill_after(100..1_000).await?;
        let second = sync.round(1).await?;
        assert!(second.is_in_sync && (EDITS / 2..=EDITS).contains(&second.writes), "{second:?}");
        sync.assert_idle(2).await?;

        let runs = sync.runs().await?;
        assert_eq!(runs.iter().find(|run| run["status"] != "succeeded" || run["failures"] != 0), None);
        let figures = |pointer| runs.iter().filter_map(move |run| run.pointer(pointer)?.as_u64());
        println!("{} runs with {} steps", runs.len(), figures("/step_count").sum::<u64>());
        for pointer in ["/usage/fuel", "/usage/fuel_limit", "/usage/memory_bytes", "/usage/memory_limit_bytes"] {
            println!("{pointer}: at most {}", figures(pointer).max().context(pointer)?);
        }
        Ok(())
    }
}
