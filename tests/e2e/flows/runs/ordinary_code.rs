//! Flows that control their own timeouts, aborts, retries, clock, successors and records with ordinary code, in Rust
//! and in TypeScript.

use serde_json::{Value, json};

use super::{Host, NEVER_MS, call, child, id, post, sleep, time, wait};

fn timeout(ms: u64, ops: &Value) -> Value {
    json!({"timeout": {"ms": ms, "ops": ops}})
}

/// Returns a field of each of a run's steps.
fn of_steps<'a>(run: &'a Value, field: &str) -> Vec<&'a Value> {
    run["steps"].as_array().into_iter().flatten().map(|step| &step[field]).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn rust_code_decides() -> anyhow::Result<()> {
    let mut host = Host::start().await?;
    aborted_write_never_follows_a_newer_one(&host).await?;
    check_each_rule(&mut host).await
}

async fn check_each_rule(host: &mut Host) -> anyhow::Result<()> {
    host.check_timers_and_records().await?;
    tokio::try_join!(
        author_limits_the_retries(host),
        cancelled_loop_stops(host),
        clock_does_not_lag_behind_a_queue(host),
        replay_begins_at_a_chosen_step(host),
        signals_keep_their_order(host),
    )?;
    timeout_sees_neither_a_hold_nor_a_crash(host).await
}

impl Host {
    /// Runs the cases whose outcome also depends on the database, and on which host sends a request.
    pub(super) async fn check_timers_and_records(&self) -> anyhow::Result<()> {
        tokio::try_join!(timeout_ends_a_call(self), successors_keep_their_place(self), one_run_claims_a_record(self))?;
        Ok(())
    }
}

async fn timeout_ends_a_call(host: &Host) -> anyhow::Result<()> {
    let ops = json!([timeout(NEVER_MS, &json!([call("/in-time")])), timeout(200, &json!([post("/timeout/hang")]))]);
    let run = host.begin(ops).await?;
    assert_eq!(host.results(&run).await?, ["200 in-time", "elapsed"]);
    let shown = host.show(&run).await?;
    assert_eq!(of_steps(&shown, "kind"), ["request", "request", "timer"]);
    assert_eq!(of_steps(&shown, "state"), ["completed", "withdrawn", "completed"]);
    assert!(host.env.count("/timeout/hang").0 <= 1, "an aborted request is not retried");
    Ok(())
}

/// Each timeout is shorter than the time for which its request is held, and the second also sees its attempt die.
async fn timeout_sees_neither_a_hold_nor_a_crash(host: &mut Host) -> anyhow::Result<()> {
    const TIMEOUT_MS: u64 = 5_000;
    host.env.forebay("lane set sink paused").await?;
    let held = host.begin(json!([timeout(TIMEOUT_MS, &json!([{"call": {"to": "sink"}}]))])).await?;
    host.waiting(&held, "request").await?;
    let interrupted = host.begin(json!([timeout(TIMEOUT_MS, &json!([call("/interrupted/hang,ok")]))])).await?;
    host.env.await_requests("/api/interrupted", 1).await?;
    host.env.crash().await?;
    host.run(json!([sleep(TIMEOUT_MS + 500)])).await?;
    host.env.forebay("lane set sink open").await?;
    assert!(host.results(&held).await?[0].starts_with("20"));
    assert_eq!(host.results(&interrupted).await?, ["200 ok"]);
    Ok(())
}

/// The first run gives up on a request that the host holds.
async fn aborted_write_never_follows_a_newer_one(host: &Host) -> anyhow::Result<()> {
    let put = |body: &str| json!({"call": {"to": "sink", "method": "PUT", "body": body}});
    host.env.forebay("lane set sink paused").await?;
    let old = host.begin_ordered("put", json!([{"race": [timeout(NEVER_MS, &json!([put("old")])), sleep(1)]}])).await?;
    let new = host.begin_ordered("put", json!([put("new")])).await?;
    assert_eq!(host.results(&old).await?, ["slept"]);
    host.waiting(&new, "request").await?;
    host.env.forebay("lane set sink open").await?;
    host.results(&new).await?;
    assert_eq!(Vec::from_iter(host.env.harness.sink.received().into_iter().map(|request| request.body)), ["new"]);
    Ok(())
}

async fn author_limits_the_retries(host: &Host) -> anyhow::Result<()> {
    let calls = json!([
        {"call": {"path": "/limit/allowed/503", "allow": [503]}},
        {"call": {"path": "/limit/twice/500", "attempts": 2}},
        {"call": {"path": "/limit/throttled/429", "attempts": 1}},
        {"call": {"path": "/limit/own-login/401", "allow": [401]}},
    ]);
    assert_eq!(host.run(calls).await?, ["503 503", "500 500", "429 429", "401 401"]);
    let count = |name| host.env.count(&format!("/limit/{name}")).0;
    assert_eq!(["allowed", "twice", "throttled", "own-login"].map(count), [1, 2, 1, 1]);
    Ok(())
}

/// The script catches the error of each step, and goes on.
async fn cancelled_loop_stops(host: &Host) -> anyhow::Result<()> {
    let mails = |times| json!({"repeat": {"times": times, "op": post("/mail/{index}")}});
    let run = host.begin(json!([mails(5), wait("loop"), mails(12), {"compensate": [post("/unlock")]}])).await?;
    host.waiting(&run, "wait").await?;
    host.cancel(&run, "").await?;
    let shown = host.ended(&run, "cancelled").await?;
    let refused = of_steps(&shown, "error").into_iter().filter(|error| error.to_string().contains("refused")).count();
    assert_eq!((host.env.count("/mail").0, refused, host.env.count("/unlock").0), (5, 12, 1));
    Ok(())
}

async fn clock_does_not_lag_behind_a_queue(host: &Host) -> anyhow::Result<()> {
    let first = host.begin_ordered("clock", json!([wait("clock")])).await?;
    let second = host.begin_ordered("clock", json!(["now", sleep(1), "now"])).await?;
    host.signal("clock", 1).await?;
    let results = host.results(&second).await?;
    let reading = |index: usize| results[index].trim_start_matches("now ").parse::<i64>();
    let released_at = time(&host.show(&first).await?["finished_at"])?.as_millis();
    assert!(released_at <= reading(0)? && reading(0)? < reading(2)?, "{released_at}: {results:?}");
    Ok(())
}

/// The read has succeeded, so an ordinary replay would reuse the response because of which the run has failed.
async fn replay_begins_at_a_chosen_step(host: &Host) -> anyhow::Result<()> {
    let run = host.begin(json!([post("/step/write"), call("/step/error,fine"), post("/step/{last}")])).await?;
    host.results(&run).await?;
    let replay = async |query: &str| host.api(&format!("runs/replay?{query}"), json!({"ids": [run]})).await?.json();
    assert_eq!(replay("from_step=1").await?["replays"], json!([]), "step 2 would be written again");
    let replayed = replay("from_step=1&allow_repeats=true").await?;
    assert_eq!(host.results(&id(&replayed["replays"][0]["run_id"])?).await?, ["200 write", "200 fine", "200 fine"]);
    assert_eq!((host.env.count("/step/write").0, host.env.count("/step/error,fine").0), (1, 2));
    Ok(())
}

async fn signals_keep_their_order(host: &Host) -> anyhow::Result<()> {
    let send = |body: &str| json!({"signal": {"name": &body[..1], "key": "order", "body": body}});
    let race = json!({"race": (["a", "b"].map(|name| json!({"wait": {"name": name, "key": "order"}})))});
    let bodies = ["b1", "a1", "a2", "b2"];
    host.run(json!(bodies.map(send))).await?;
    let received = host.run(json!([race, race, race, race])).await?;
    assert_eq!(received, bodies.map(|body| format!(r#"signal "{body}""#)));
    Ok(())
}

/// There are more pages than the limits allow children, in depth or in number.
async fn successors_keep_their_place(host: &Host) -> anyhow::Result<()> {
    const PAGES: usize = 15;
    let chain = |name: &str, last: Value| {
        (0..PAGES).rev().fold(last, |ops, page| json!([call(&format!("/{name}/{page}")), {"continue": {"ops": ops}}]))
    };
    let first =
        host.begin_ordered("pages", json!([wait("pages"), {"continue": {"ops": chain("page", json!([]))}}])).await?;
    let next = host.begin_ordered("pages", json!([call("/page/next")])).await?;
    host.waiting(&first, "wait").await?;
    host.signal("pages", 1).await?;
    host.results(&next).await?;
    let paths = Vec::from_iter(host.env.requests.lock().iter().map(|request| request.path.clone()));
    let pages = Vec::from_iter(paths.iter().filter_map(|path| path.strip_prefix("/api/page/")));
    assert_eq!(pages, Vec::from_iter((0..PAGES).map(|page| page.to_string()).chain(["next".to_owned()])));

    assert_eq!(host.run(json!([child(&chain("called", json!([{"result": 7}])))])).await?, ["result 7"]);
    let endless = host.begin(chain("cancelled", json!([wait("never")]))).await?;
    host.env.await_requests("/api/cancelled/", PAGES).await?;
    host.cancel(&endless, "?force=true").await?;
    host.ended(&endless, "cancelled").await.map(drop)
}

async fn one_run_claims_a_record(host: &Host) -> anyhow::Result<()> {
    let claim = |value: usize| json!([{"write_records": [{"key": "claim/1", "value": value, "if_unchanged": true}]}]);
    let results = futures_util::future::try_join_all((0..8).map(|value| host.run(claim(value)))).await?;
    let winners = Vec::from_iter((0..8).filter(|value| results[*value] == ["written"]));
    assert_eq!(winners.len(), 1, "{results:?}");
    let listed = host.run(json!([{"list_records": {"prefix": "claim/"}}])).await?;
    assert_eq!(listed, [format!("records claim/1={}", winners[0])]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node"]
async fn typescript_code_decides() -> anyhow::Result<()> {
    let mut host = Host::start_typescript().await?;
    check_each_rule(&mut host).await
}
