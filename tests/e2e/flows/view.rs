//! A run as its author sees it in the API, the CLI and the console.

use anyhow::Context;
use forebay_store::testing::create_database_url;
use forebay_testkit::{apply, local_servers};
use serde_json::{Value, json};

use super::{TestEnv, call};
use crate::support::browser::Browser;
use crate::support::wait;

/// Longer than any test.
const NEVER_MS: u64 = 3_600_000;

fn wait_for(key: &str) -> Value {
    json!({"wait": {"name": "decision", "key": key, "timeout_ms": NEVER_MS}})
}

fn log(line: &str) -> Value {
    json!({"log": line})
}

fn repeat(times: usize, op: &Value) -> Value {
    json!({"repeat": {"times": times, "op": op}})
}

/// Returns the values of one field of a list of objects.
fn column(list: &Value, field: &str) -> Value {
    list.as_array().into_iter().flatten().map(|item| item[field].clone()).collect()
}

impl TestEnv {
    /// Starts a host whose pack may take many steps.
    async fn start_long(settings: &str) -> anyhow::Result<Self> {
        let mut env = Self::prepare("", settings).await?;
        let path = &env.harness.deployment.host.packs[0];
        let pack = forebay_wasm::PackFile::parse(&std::fs::read(path)?)?;
        let manifest = pack.manifest_text.replace("steps = 20", "steps = 1000");
        std::fs::write(path, forebay_wasm::PackFile::encode(&manifest, &pack.component)?)?;
        env.harness.restart().await?;
        Ok(env)
    }

    /// Runs `ops` until the run satisfies `condition`, and returns its resource.
    async fn view(&self, key: &str, ops: Value, condition: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        let run = self.item(&self.send(key, ops).await?, 0, condition).await?;
        self.resource(&run["id"], "").await
    }

    async fn resource(&self, id: &Value, query: &str) -> anyhow::Result<Value> {
        self.harness.admin().get(&format!("/api/v1/executions/{}{query}", id.as_str().context("no ID")?)).await
    }

    async fn list(&self, query: &str) -> anyhow::Result<Value> {
        Ok(self.harness.admin().get(&format!("/api/v1/events?{query}")).await?["items"].take())
    }

    async fn open(&self, browser: &Browser, run: &Value) -> anyhow::Result<()> {
        let id = run["id"].as_str().context("no ID")?;
        browser.open(&format!("http://{}/console/#/runs/{id}", self.harness.deployment.host.admin)).await?;
        browser.wait_for_text(id).await
    }
}

fn has_ended(run: &Value) -> bool {
    run["finished_at"].is_string()
}

fn waits_for_signal(run: &Value) -> bool {
    run["status"] == "waiting" && run["waiting_for"][0]["kind"] == "wait"
}

async fn check_resource(settings: &str, child_count: usize) -> anyhow::Result<()> {
    let env = TestEnv::start_long(settings).await?;
    let race = json!({"race": [{"sleep": NEVER_MS}, call("/fast")]});
    let child = json!({"child": {"ops": [{"result": 7}]}});
    let ops = json!([log("start"), call("/503,503,200"), race, child, {"respond": {"body": "hi"}}, log("end"), wait_for("a")]);
    let run = env.view("a", ops, waits_for_signal).await?;
    let steps = &run["steps"];
    assert_eq!(column(steps, "kind"), json!(["request", "sleep", "request", "call", "respond", "wait"]));
    assert_eq!(
        column(steps, "state"),
        json!(["completed", "withdrawn", "completed", "completed", "completed", "pending"])
    );
    assert_eq!(column(steps, "attempts"), json!([3, null, 1, null, null, null]));
    assert_eq!(column(&steps[0]["failed_attempts"], "status"), json!([503, 503]));
    assert!(steps[1]["error"].is_null() && run["waiting_for"][0]["until"].is_string(), "{run}");
    assert_eq!((&run["waiting_for"][0]["key"], &run["response"]["body"]["data"]), (&json!("a"), &json!("hi")));
    assert_eq!(column(&run["logs"]["lines"], "message"), json!(["start", "end"]));
    assert_eq!(column(&run["children"], "status"), json!(["succeeded"]));
    let child = env.resource(&run["children"][0]["id"], "").await?;
    assert_eq!((&child["parent_id"], &child["result"]), (&run["id"], &json!(7)));
    let children = format!("runs?parent={}", run["id"].as_str().context("no ID")?);
    assert_eq!(column(&env.api("GET", &children, Value::Null).await?["items"], "id"), json!([child["id"]]));
    let event = env.harness.admin().event(run["event_id"].as_str().context("no event")?).await?;
    assert_eq!((column(&event["messages"], "step"), &event["message_count"]), (json!([0]), &json!(1)));

    let listed = env.api("GET", "runs?status=waiting", Value::Null).await?;
    let waiting = json!({"reason": "signal", "target": "decision", "until": run["waiting_for"][0]["until"]});
    assert_eq!(column(&listed["items"], "waiting"), json!([waiting]));
    let text = env.forebay(&format!("run show {}", run["id"].as_str().context("no ID")?)).await?;
    for expected in ["signal decision (key a) until", "3 attempts", "attempt 2 at", "withdrawn", "info  end"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert!(text.contains(" of 50000000000 between two awaits") && text.contains(" KiB of 256 MiB"), "{text}");

    let signal = |key| json!({"signal": {"name": "decision", "key": key}});
    env.view("b", json!([signal("a"), signal("nobody")]), has_ended).await?;
    wait::until("the run ends", async || env.resource(&run["id"], "").await, has_ended).await?;
    assert_eq!(column(&env.list("signal=kept").await?, "source_key"), json!(["nobody"]));
    assert_eq!(env.list("signal=consumed").await?[0]["signal"]["consumed_by"], run["id"]);
    assert_eq!(env.list("signal=expired").await?, json!([]));
    assert_eq!(column(&env.list("status=succeeded").await?, "signal"), json!([null, null, null]));

    // A retry replaces the lines of its segment, and a failure keeps them.
    let ops = json!([log("before"), call("/ok"), log("after"), {"retry_until": 2}, {"reject_unless": "never"}]);
    let failed = env.view("c", ops, has_ended).await?;
    assert_eq!(column(&failed["logs"]["lines"], "message"), json!(["before", "after"]));
    assert_eq!(column(&env.list("status=failed").await?, "id"), json!([failed["event_id"]]));

    let op = json!({"seq": [{"start": {"ops": []}}, log("line {index}")]});
    let event = env.send("d", json!([repeat(child_count, &op)])).await?;
    // With RESIDENCY=never, each step replays all earlier ones, which is too much for one wait on a busy machine.
    for count in (100..child_count as u64).step_by(50) {
        env.item(&event, 0, |run| run["child_count"].as_u64() >= Some(count)).await?;
    }
    let long = env.resource(&env.item(&event, 0, has_ended).await?["id"], "").await?;
    let lines = long["logs"]["lines"].as_array().context("no lines")?;
    let dropped = child_count.saturating_sub(200);
    assert_eq!((lines.len(), &lines[0]["message"]), (child_count - dropped, &json!(format!("line {dropped}"))));
    assert_eq!(long["logs"]["truncated"], dropped > 0);
    assert_eq!((&long["child_count"], &long["next_child"]), (&json!(child_count), &json!(100)));
    let last_page = child_count / 100 * 100;
    let last = env.resource(&long["id"], &format!("?from_child={last_page}")).await?;
    assert_eq!(
        (column(&last["children"], "step"), &last["next_child"]),
        (Value::from_iter(last_page..child_count), &Value::Null)
    );
    check_timers_records_and_successors(&env).await?;
    env.forebay("status --exact").await.map(drop)
}

/// Returns a run that has used records, aborted a request and continued twice, and one with a refused step.
async fn eventful_runs(env: &TestEnv) -> anyhow::Result<[Value; 2]> {
    let claim =
        json!({"write_records": [{"key": "a/1", "value": [1], "if_unchanged": true}, {"key": "b", "value": 2}]});
    let timeout = json!({"timeout": {"ms": 20, "ops": [call("/hang")]}});
    let successor = json!({"continue": {"ops": [{"continue": {"ops": [wait_for("last"), {"result": 7}]}}]}});
    let continued = env.view("e", json!([claim, claim, timeout, successor]), has_ended).await?;
    let ops = json!([wait_for("f"), call("/forgotten"), {"compensate": [call("/undo")]}]);
    let cancelled = env.view("f", ops, waits_for_signal).await?;
    env.forebay(&format!("run cancel {}", cancelled["id"].as_str().context("no ID")?)).await?;
    let cancelled = wait::until("the run ends", async || env.resource(&cancelled["id"], "").await, has_ended).await?;
    Ok([continued, cancelled])
}

async fn check_timers_records_and_successors(env: &TestEnv) -> anyhow::Result<()> {
    let [continued, cancelled] = eventful_runs(env).await?;
    assert_eq!(column(&cancelled["steps"], "refused"), json!([false, true, false]));
    for (run, lines) in [
        (&continued, &["records write", "conflict, so", "the flow aborted", "fired", "continued as "][..]),
        (&cancelled, &["the cancellation refused 1 step", "refused, because"]),
    ] {
        let text = env.forebay(&format!("run show {} --first", run["id"].as_str().context("no ID")?)).await?;
        assert!(lines.iter().all(|line| text.contains(line)), "{text}");
    }

    // A wait follows the chain, even if it ends before the last execution has.
    let path = format!("runs/{}", continued["id"].as_str().context("no ID")?);
    let follow = async |wait_ms: u32| env.api("GET", &format!("{path}?wait_ms={wait_ms}"), Value::Null).await;
    let last = wait::until("it waits", async || follow(1).await, |run| run["waiting"]["reason"] == "signal").await?;
    assert_ne!(last["execution_id"], continued["continued_as"]);
    assert_eq!(env.resource(&continued["id"], "").await?["latest_execution"], last["execution_id"]);
    env.forebay("run signal scripted decision last --tenant demo").await?;
    assert_eq!(follow(60_000).await?["result"], 7);
    let input = json!({"ops": [{"continue": {"ops": [{"sleep": 1}, {"result": 8}]}}]});
    let result = env.forebay(&format!("run start scripted child --tenant demo --wait --input {input}")).await?;
    assert!(result.lines().any(|line| line == "8"), "{result}");

    let keys = async |query| {
        let page = env.harness.admin().get(&format!("/api/v1/records?pack=scripted&{query}")).await?;
        anyhow::Ok(column(&page["items"], "key"))
    };
    assert_eq!(
        [keys("tenant=demo").await?, keys("tenant=demo&prefix=a/").await?],
        [json!(["a/1", "b"]), json!(["a/1"])]
    );
    assert_eq!([keys("tenant=other").await?, keys("tenant=demo&kind=state").await?], [json!([]), json!([])]);
    assert!(env.forebay("record delete scripted a/1 --state --tenant demo").await.is_err());
    assert!(env.forebay("record delete scripted a/1 --tenant demo").await?.contains("[1]"));
    assert!(!env.forebay("record show scripted --prefix a --tenant demo").await?.contains("a/1"));
    Ok(())
}

/// One API resource shows an execution's status, what it is waiting for and until when, its result or failure, its fuel
/// and memory, its children, and its steps with their attempts. The size of that resource is bounded for any execution.
#[tokio::test(flavor = "multi_thread")]
async fn resource_shows_a_run_as_its_author_sees_it() -> anyhow::Result<()> {
    check_resource("", 205).await
}

async fn console_shows_what_a_flow_waits_for(browser: &Browser, env: &TestEnv) -> anyhow::Result<()> {
    env.forebay("lane set sink paused").await?;
    let event = env.send("k", json!([call("/ok"), call("/huge"), {"call": {"to": "sink", "path": "/held"}}])).await?;
    let step = env.waiting_at(&event, 2).await?;
    env.open(browser, &env.item(&event, 0, |_| true).await?).await?;
    browser.wait_for_text("GET /held").await?;
    browser.click("//summary[contains(., 'GET /huge')]").await?;
    browser.wait_for_text("blob_").await?;
    browser.click("//summary[contains(., 'GET /huge')]").await?;
    browser.screenshot("steps").await?;
    browser.click("//summary[contains(., 'GET /ok')]").await?;
    browser.click_button("Inspect").await?;
    browser.wait_for_text("Response 200").await?;
    browser.click_dialog_button("Close").await?;
    browser.click("//summary[contains(., 'GET /held')]").await?;
    browser.click(&format!("//a[@title={}]", step["message_id"])).await?;
    browser.wait_for_text("paused").await?;
    assert_eq!(browser.take_errors().await?, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn console_folds_a_long_run_and_follows_it_to_its_end() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let env = TestEnv::start_long("").await?;
    console_shows_what_a_flow_waits_for(&browser, &env).await?;
    let ops = json!([
        repeat(118, &call("/page/{index}/ok")),
        call("/503,503,200"),
        log("<b>"),
        wait_for("a"),
        "return_results"
    ]);
    env.open(&browser, &env.view("a", ops, waits_for_signal).await?).await?;
    for text in ["signal decision with the key a", "3 attempts", "119 of 120 finished", "<b>"] {
        browser.wait_for_text(text).await?;
    }
    assert!(browser.run("return document.documentElement.scrollHeight").await?.as_u64() < Some(2_000));
    browser.screenshot("long-run").await?;
    browser.click("//summary[contains(., '3 attempts')]").await?;
    browser.wait_for_text("Attempt 2").await?;
    browser.click("//a[.='First']").await?;
    browser.wait_for_text("Steps 0 to 99").await?;

    browser.run("window.scrollTo(0, 0)").await?;
    browser.click_button("Send signal…").await?;
    browser.fill("body", "12345678901234567890").await?;
    browser.click_dialog_button("Send signal").await?;
    browser.wait_for_text("Sent as").await?;
    browser.click_dialog_button("Close").await?;
    browser.wait_for_text("signal 12345678901234567890").await?;

    let waiting = env.view("b", json!([wait_for("b")]), waits_for_signal).await?;
    env.open(&browser, &waiting).await?;
    browser.click_button("Cancel…").await?;
    browser.click_dialog_button("Cancel run").await?;
    browser.wait_for_text("The run is").await?;
    browser.click_dialog_button("Close").await?;
    browser.wait_until("cancelled", "return document.querySelector('h1').innerText.includes('cancelled')").await?;
    assert_eq!(column(&env.list("status=cancelled").await?, "id"), json!([waiting["event_id"]]));
    assert_eq!(browser.take_errors().await?, [""; 0]);
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn console_shows_refusals_successors_and_records() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let env = TestEnv::start("").await?;
    console_lists_runs_with_their_tenants_whole_names(&browser, &env).await?;
    let [continued, cancelled] = eventful_runs(&env).await?;
    env.open(&browser, &continued).await?;
    browser.wait_for_text("Waiting for the signal decision with the key last").await?;
    browser.click("//a[.='First execution']").await?;
    for text in ["Next execution", "Write records", "conflict", "aborted", "fired", "Continue as child"] {
        browser.wait_for_text(text).await?;
    }
    for (name, value) in [("Fuel", "of 50,000,000,000 between two awaits"), ("Memory", "of 256")] {
        let row = format!("[...document.querySelectorAll('dt')].find((term) => term.textContent === '{name}')");
        let text = browser.run(&format!("return {row}.nextElementSibling.innerText")).await?;
        assert!(text.as_str().is_some_and(|text| text.contains(value)), "{name}: {text}");
    }
    browser.screenshot("continued-run").await?;

    env.open(&browser, &cancelled).await?;
    browser.wait_for_text("The cancellation refused 1 step").await?;
    browser.screenshot("refused-steps").await?;
    browser.click_button("Replay…").await?;
    browser.fill("from_step", "2").await?;
    browser.wait_for_text("--from-step 2").await?;
    browser.screenshot("replay-from-step").await?;
    browser.click_dialog_button("Replay").await?;
    browser.wait_for_text("Replayed as").await?;
    browser.click_dialog_button("Close").await?;

    browser.run("location.hash = '#/tenants/demo'").await?;
    browser.click("//td/a[.='Records']").await?;
    browser.fill("prefix", "a/").await?;
    browser.click_button("Filter").await?;
    browser.wait_until("one row", "return document.querySelectorAll('tbody tr').length === 1").await?;
    browser.screenshot("records").await?;
    browser.click("//a[.='a/1']").await?;
    browser.wait_for_text("Version").await?;
    browser.screenshot("record").await?;
    assert_eq!(browser.take_errors().await?, [""; 0]);
    browser.click_button("Delete…").await?;
    browser.click_dialog_button("Delete").await?;
    browser.wait_for_text("The record is deleted").await?;

    browser.run("location.hash = '#/records?tenant=demo&pack=scripted'").await?;
    browser.click("//a[.='Feed of changes']").await?;
    let last_row = "document.querySelector('tbody tr:last-child')?.innerText";
    browser.wait_until("the deletion is last", &format!(r"return /^a\/1\s+deleted/.test({last_row})")).await?;
    browser.screenshot("changes").await?;
    browser.close().await
}

async fn console_lists_runs_with_their_tenants_whole_names(browser: &Browser, env: &TestEnv) -> anyhow::Result<()> {
    const LONG_NAME: &str = "international-freight-and-logistics-emea-staging";
    env.forebay(&format!("tenant create {LONG_NAME}")).await?;
    // The list names tenants only if it has several.
    for tenant in ["demo", LONG_NAME] {
        env.send_to(tenant, json!({"key": "k", "ops": []})).await?;
    }
    browser.open(&format!("http://{}/console/#/runs", env.harness.deployment.host.admin)).await?;
    browser.wait_for_text(LONG_NAME).await?;
    browser.screenshot("runs-of-tenants").await?;
    let is_cut = format!(
        "return [...document.querySelectorAll('td, td *')]
            .some((box) => box.textContent.includes('{LONG_NAME}') && box.scrollWidth > box.clientWidth)"
    );
    assert_eq!(browser.run(&is_cut).await?, false);
    Ok(())
}

/// The other tests have a shorter run, on SQLite.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn resource_shows_a_run_as_its_author_sees_it() -> anyhow::Result<()> {
        check_resource("", 250).await
    }

    #[apply(local_servers)]
    #[tokio::test(flavor = "multi_thread")]
    async fn resource_is_the_same_on_servers() -> anyhow::Result<()> {
        check_resource(&format!("[database]\nurl = '{}'\n[store]\nshards = 1\n", create_database_url()), 250).await
    }
}
