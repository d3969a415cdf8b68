//! Each figure and status is true, and means the same in the console, the API and the metrics.

use forebay_testkit::http::{Connection, post};

use super::*;
use crate::support::cli;
use crate::support::harness::UNREACHABLE_URL;

const HEALTHY: &str = "Nothing needs attention";

/// A host with the `scripted` pack, and a browser.
struct Screen {
    harness: Harness,
    browser: Browser,
}

impl Screen {
    async fn start() -> anyhow::Result<Self> {
        Ok(Self { browser: Browser::start().await?, harness: Harness::start(&["scripted"]).await? })
    }

    /// Sends a request to a path below `/api/v1/`, which must succeed.
    async fn call(&self, line: &str, body: Value) -> anyhow::Result<Value> {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        let mut connection = Connection::open(self.harness.deployment.host.admin).await?;
        let response = connection.call(method, &format!("/api/v1/{path}"), &body).await?;
        assert!(response.status.is_success(), "{line}: {response:?}");
        response.json()
    }

    /// Sends a webhook whose run performs `ops`, and returns the response.
    async fn script(&self, key: &str, ops: Value) -> anyhow::Result<Value> {
        post(self.harness.deployment.host.intake, "/in/demo/ordered", &json!({"key": key, "ops": ops})).await?.json()
    }

    /// Waits until `count` runs have `status`, and returns them.
    async fn runs(&self, status: &str, count: usize) -> anyhow::Result<Vec<Value>> {
        let list = async || self.harness.admin().list_all("/api/v1/runs", &format!("&status={status}")).await;
        wait::until(status, list, |runs| runs.len() == count).await
    }

    /// Loads a view in a new page, and returns the text of the element that `selector` selects.
    async fn read(&self, view: &str, selector: &str) -> anyhow::Result<String> {
        self.browser.open("about:blank").await?;
        self.browser.open(&format!("{}#/{view}", console_url(&self.harness))).await?;
        self.browser.wait_until(view, "return document.querySelector('main:not([aria-busy]) h1') !== null").await?;
        let text = self.browser.run(&format!("return document.querySelector('{selector}')?.innerText")).await?;
        Ok(Vec::from_iter(text.as_str().unwrap_or_default().split_whitespace()).join(" "))
    }

    /// Reloads a view until its text contains `expected`, and returns that text.
    async fn shows(&self, view: &str, expected: &str) -> anyhow::Result<String> {
        wait::until(expected, async || self.read(view, "main").await, |text| text.contains(expected)).await
    }

    async fn send(&self, destination: &str) -> anyhow::Result<()> {
        self.call("POST messages?tenant=demo", json!({"destination": destination, "body": 1})).await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn replayed_and_continued_runs_are_counted_once() -> anyhow::Result<()> {
    let screen = Screen::start().await?;
    for (key, setting) in [("a", "fixed"), ("b", "fixed"), ("c", "never")] {
        screen.script(key, json!([{"continue": {"ops": [{"reject_unless": setting}]}}])).await?;
    }
    let failed = Vec::from_iter(screen.runs("failed", 3).await?.iter().map(|run| run["id"].clone()));
    screen.call("PATCH packs/scripted/settings/demo", json!({"overrides": {"value": "fixed"}})).await?;
    screen.call("POST runs/replay", json!({"ids": failed})).await?;
    screen.runs("succeeded", 2).await?;
    screen.runs("failed", 1).await?;

    let counts = screen.read("", ".states").await?;
    assert!(counts.contains("succeeded 2") && counts.contains("failed 1"), "{counts}");
    screen.browser.screenshot("counts").await?;
    assert_eq!(screen.harness.admin().metric(r#"forebay_runs{status="failed"}"#).await?, Some(1.0));
    assert_eq!(cli::json(&screen.harness, &["status", "--json"]).1["runs"]["failed"], 1);
    screen.browser.close().await
}

/// The unfinished runs of timers that the list of runs omits are counted separately.
#[tokio::test(flavor = "multi_thread")]
async fn runs_of_timers_are_counted_as_they_are_listed() -> anyhow::Result<()> {
    let harness = Harness::start(&["scripted"]).await?;
    let timer = |name: &str, op: Value| json!({"set_timer": {"name": name, "ms": 1, "ops": [op]}});
    let ops = [json!({"result": 1}), json!({"reject_unless": "never"}), json!({"sleep": 600_000})];
    for (key, op) in ops.into_iter().enumerate() {
        let body = json!({"key": format!("k{key}"), "ops": [timer("t", op)]});
        post(harness.deployment.host.intake, "/in/demo/ordered", &body).await?;
    }
    let expected = json!({"queued": 0, "running": 0, "waiting": 1});
    let has_fired = |stats: &Value| {
        stats["messages"]["handed_off"] == 3 && stats["timer_runs"] == expected && stats["runs"]["failed"] == 1
    };
    let stats = wait::until("the timers have fired", async || harness.admin().stats().await, has_fired).await?;
    assert_eq!(harness.admin().get("/api/v1/stats?exact=true").await?["runs"], stats["runs"]);
    for (status, count) in stats["runs"].as_object().into_iter().flatten() {
        assert_eq!(*count, harness.admin().list_all("/api/v1/runs", &format!("&status={status}")).await?.len());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn event_shows_the_status_of_its_run() -> anyhow::Result<()> {
    let screen = Screen::start().await?;
    let accepted = screen.script("a", json!([{"continue": {"ops": [{"reject_unless": "fixed"}]}}])).await?;
    let run = screen.runs("failed", 1).await?.remove(0);
    let title = screen.read(&format!("events/{}", accepted["events"][0].as_str().unwrap_or_default()), "h1").await?;
    assert!(title.contains("failed"), "{title}");
    screen.browser.screenshot("event").await?;
    screen.browser.click_button("Replay…").await?;
    screen.browser.wait_for_text(run["execution_id"].as_str().unwrap_or_default()).await?;
    let list = screen.read("events", "table").await?;
    assert_eq!(list.matches("failed").count(), 2, "{list}");
    screen.browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn lane_is_failing_until_it_delivers() -> anyhow::Result<()> {
    let screen = Screen::start().await?;
    let url = format!("http://{}/", screen.harness.sink.address());
    let mut spec = json!({"url": url, "retry_initial_ms": 20, "retry_max_ms": 50, "attempts_max": 1_000});
    // The message that gets this status ends at once, which leaves its lane empty.
    spec["permanent_statuses"] = json!(["410"]);
    screen.call("PUT destinations/crm", spec).await?;
    for status in [StatusCode::INTERNAL_SERVER_ERROR, StatusCode::GONE] {
        let error = format!("HTTP {}", status.as_u16());
        screen.harness.sink.set_reply(Reply::Status(status));
        screen.send("crm").await?;
        screen.shows("operations", &error).await?;
        screen.browser.screenshot("failing-lane").await?;
        assert!(screen.shows("", "Delivery to demo/crm is failing").await?.contains(&error));
        assert!(screen.read("destinations/crm", "h1").await?.contains("failing"));
        let failing = async || screen.harness.admin().series("forebay_timeline_lane_failing", "crm").await;
        if status != StatusCode::GONE {
            wait::until("the metric", failing, |series| *series == [1.0]).await?;
        }

        screen.harness.sink.set_reply(Reply::OK);
        screen.send("crm").await?;
        screen.harness.settle().await?;
        screen.shows("operations?destination=crm", "healthy").await?;
    }

    screen.call("PUT destinations/erp", json!({"url": UNREACHABLE_URL, "credential": "missing-key"})).await?;
    screen.send("erp").await?;
    assert!(screen.shows("operations?destination=erp", "missing-key").await?.contains("failing"));
    screen.shows("destinations/erp", "Delivery for demo is failing").await?;
    screen.browser.screenshot("failing-destination").await?;

    let app = json!({"type": "form", "fields": [{"name": "key"}], "credential": {"type": "bearer", "token": "{key}"}});
    screen.call("PUT credentials/chat?shared=true", app).await?;
    screen.call("PUT destinations/rooms", json!({"url": UNREACHABLE_URL, "credential": "chat"})).await?;
    screen.send("rooms").await?;
    let text = screen.shows("operations?destination=rooms", "not connected to chat").await?;
    assert!(text.contains("failing"), "{text}");
    screen.browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn destination_is_healthy_once_it_has_recovered() -> anyhow::Result<()> {
    let screen = Screen::start().await?;
    let url = format!("http://{}/", screen.harness.sink.address());
    let spec = json!({"url": url, "retry_initial_ms": 20, "retry_max_ms": 50, "in_flight_messages": 64});
    screen.call("PUT destinations/crm", spec).await?;
    screen.harness.sink.set_reply(Reply::Status(StatusCode::INTERNAL_SERVER_ERROR));
    let messages = vec![json!({"destination": "crm", "body": 1}); 12];
    screen.call("POST messages?tenant=demo", json!({"messages": messages})).await?;
    let lane = async || Ok(screen.harness.admin().get("/api/v1/lanes?destination=crm").await?["items"][0].take());
    wait::until("the circuit opens", lane, |lane| lane.is_object() && lane["circuit"] != "closed").await?;
    screen.harness.sink.set_reply(Reply::OK);
    screen.harness.settle().await?;
    // Too few messages have succeeded to end the circuit's ramp.
    wait::until("the lane is empty", lane, |lane| lane["pending"] == 0 && lane["circuit"] == "ramping").await?;
    let title = screen.read("destinations/crm", "h1").await?;
    assert!(title.contains("enabled"), "{title}");
    screen.browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn overview_says_what_is_held() -> anyhow::Result<()> {
    let screen = Screen::start().await?;
    for state in ["suspended", "disabled"] {
        screen.call("PATCH tenants/demo", json!({"state": state})).await?;
        let text = screen.read("", "main").await?;
        assert!(text.contains(&format!("Tenant demo is {state}")) && !text.contains(HEALTHY), "{text}");
    }
    screen.browser.screenshot("held").await?;
    screen.call("PATCH tenants/demo", json!({"state": "active"})).await?;
    screen.shows("", HEALTHY).await?;

    screen.call("PATCH rewinds", json!({"held": true})).await?;
    let text = screen.shows("", "Delivery and flows are held").await?;
    assert!(!text.contains(HEALTHY), "{text}");
    screen.browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn each_unknown_url_has_its_own_row() -> anyhow::Result<()> {
    let screen = Screen::start().await?;
    for route in ["first", "second", "second", "second"] {
        post(screen.harness.deployment.host.intake, &format!("/in/demo/{route}"), &json!({})).await?;
    }
    screen.read("rejections?tenant=demo", "main").await?;
    let rows = "return [...document.querySelectorAll('tbody tr')].map((row) => \
        `${row.cells[1].innerText} ${row.cells[4].innerText}`).sort()";
    assert_eq!(screen.browser.run(rows).await?, json!(["demo/first 1", "demo/second 3"]));
    screen.browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn search_finds_waits_and_receipts_or_says_that_it_may_not() -> anyhow::Result<()> {
    let mut screen = Screen::start().await?;
    let wait_for = |key: &str| json!([{"wait": {"name": "approved", "key": key}}]);
    let accepted = screen.script("source-a", wait_for("order-7")).await?;
    screen.script("source-b", wait_for("order-8")).await?;
    screen.runs("waiting", 2).await?;
    let receipt = accepted["receipt"].as_str().unwrap_or_default();
    for (text, title) in [("order-7", "Runs that wait for this key"), (receipt, "Events of this receipt")] {
        let found = screen.read(&format!("search?q={text}"), "main").await?;
        assert!(found.contains(title) && found.contains("source-a") && !found.contains("source-b"), "{found}");
    }
    screen.browser.screenshot("search").await?;

    let token = screen.call("POST tokens", json!({"name": "watcher", "roles": ["monitor"]})).await?["token"].take();
    let reader = json!({"name": "reader", "roles": ["read"]});
    let tenant_token = screen.call("POST tokens?tenant=demo", reader).await?["token"].take();
    screen.harness.kill().await?;
    screen.harness.deployment.host.env.push(("FOREBAY_ADMIN_TOKEN", TOKEN.to_owned()));
    screen.harness.restart().await?;
    screen.browser.open("about:blank").await?;
    screen.browser.open(&console_url(&screen.harness)).await?;
    screen.browser.run(&format!("sessionStorage.setItem('forebay.token', {token})")).await?;
    let found = screen.read("search?q=order-7", "main").await?;
    assert!(found.contains("This token may not search by tags or keys") && !found.contains("nothing has"), "{found}");

    screen.browser.run(&format!("sessionStorage.setItem('forebay.token', {tenant_token})")).await?;
    screen.shows("search?q=order-7", "Runs that wait for this key").await?;
    screen.shows(&format!("search?q={receipt}"), "Events of this receipt").await?;
    screen.shows("", "Recent activity of demo").await?;
    screen.browser.close().await
}
