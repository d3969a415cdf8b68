//! Cancelling runs, with and without compensation.

use anyhow::ensure;
use serde_json::{Value, json};

use super::{Host, NEVER_MS, apply, assert_refused, call, child, continue_with, id, sleep, start, wait};
use crate::flows::{Reply, StatusCode, TestEnv, one_and_two_hosts, timer};

impl Host {
    pub(super) async fn cancel(&self, run: &str, query: &str) -> anyhow::Result<Value> {
        let response = self.api(&format!("runs/{run}/cancel{query}"), json!({})).await?;
        ensure!(response.status == 200, "{response:?}");
        response.json()
    }
}

/// Performs `ops`, and `undo` if one of them fails.
fn guarded(ops: &Value, undo: &Value) -> Value {
    json!([{"try": {"ops": ops, "catch": [{"compensate": [undo]}]}}])
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn cancelled_runs_compensate_or_end_at_once() -> anyhow::Result<()> {
        let host = &Host::start().await?;
        tokio::try_join!(
            family_compensates(host),
            request_in_flight_completes_first(host),
            force_ends_a_family_and_frees_its_lane(host),
            force_ends_a_compensation_that_hangs(host),
            search_cancels_a_lane_without_starting_its_runs(host),
        )?;
        Ok(())
    }
}

pub(super) async fn family_compensates(host: &Host) -> anyhow::Result<()> {
    let grandchild = guarded(&json!([wait("cancelled")]), &call("/undo/grandchild"));
    let middle = guarded(&json!([child(&grandchild)]), &call("/undo/child"));
    let ops = json!([{"join": [child(&middle), sleep(NEVER_MS)]}, call("/undo/unreachable")]);
    let mut family = vec![host.begin(guarded(&ops, &call("/undo/parent"))).await?];
    for generation in 0..2 {
        family.push(id(&host.waiting(&family[generation], "call").await?["children"][0]["id"])?);
    }
    host.waiting(&family[2], "wait").await?;

    host.cancel(&family[0], "").await?;
    for run in &family {
        host.ended(run, "cancelled").await?;
    }
    assert_eq!(host.cancel(&family[0], "").await?["status"], "cancelled");
    let undone =
        ["parent", "child", "grandchild", "unreachable"].map(|name| host.env.count(&format!("/undo/{name}")).0);
    assert_eq!(undone, [1, 1, 1, 0]);

    // The cancelled wait takes no signal, and a run that has succeeded cannot be cancelled.
    host.signal("cancelled", 1).await?;
    let next = host.begin(json!([wait("cancelled")])).await?;
    host.results(&next).await?;
    assert_refused(&host.api(&format!("runs/{next}/cancel"), json!({})).await?, 409, "already_ended");
    Ok(())
}

async fn request_in_flight_completes_first(host: &Host) -> anyhow::Result<()> {
    let latch = host.env.hold("/api/flight/booked");
    let run =
        host.begin(guarded(&json!([call("/flight/booked"), call("/flight/paid")]), &call("/flight/undone"))).await?;
    host.env.await_requests("/api/flight/booked", 1).await?;
    assert!(host.env.forebay(&format!("run cancel {run}")).await?.starts_with("cancelling"));
    assert_eq!(host.show(&run).await?["status"], "cancelling");
    latch.open();
    let steps = host.ended(&run, "cancelled").await?["steps"].take();
    assert_eq!([0, 1, 2].map(|step| &steps[step]["state"]), ["completed", "cancelled", "completed"]);
    assert_eq!(["booked", "paid", "undone"].map(|name| host.env.count(&format!("/flight/{name}")).0), [1, 0, 1]);
    Ok(())
}

async fn force_ends_a_family_and_frees_its_lane(host: &Host) -> anyhow::Result<()> {
    let inner = guarded(&json!([sleep(NEVER_MS)]), &call("/forced/child"));
    let head =
        host.begin_ordered("forced", guarded(&json!(["increment", child(&inner)]), &call("/forced/parent"))).await?;
    let follower = host.begin_ordered("forced", json!(["increment"])).await?;
    let inner = id(&host.waiting(&head, "call").await?["children"][0]["id"])?;
    host.waiting(&inner, "sleep").await?;
    assert_eq!(host.cancel(&head, "?force=true").await?["status"], "cancelled");
    host.ended(&inner, "cancelled").await?;
    assert_eq!(host.results(&follower).await?, ["1"]);
    assert_eq!(host.env.count("/forced/"), (0, 0));
    Ok(())
}

async fn force_ends_a_compensation_that_hangs(host: &Host) -> anyhow::Result<()> {
    let run = host.begin(guarded(&json!([sleep(NEVER_MS)]), &wait("hangs"))).await?;
    host.waiting(&run, "sleep").await?;
    host.cancel(&run, "").await?;
    let is_compensating = |run: &Value| run["status"] == "cancelling" && run["waiting_for"][0]["kind"] == "wait";
    host.until(&run, "the compensation waits", is_compensating).await?;
    assert!(host.env.forebay(&format!("run cancel {run} --force")).await?.starts_with("cancelled"));
    Ok(())
}

async fn search_cancels_a_lane_without_starting_its_runs(host: &Host) -> anyhow::Result<()> {
    let script = |n: u32| guarded(&json!([call(&format!("/bulk/do/{n}")), sleep(NEVER_MS)]), &call("/bulk/undo"));
    let mut runs = Vec::new();
    for n in 0..4 {
        runs.push(host.begin_ordered("bulk", script(n)).await?);
    }
    let bystander = host.begin_ordered("bystander", json!([sleep(NEVER_MS)])).await?;
    host.waiting(&runs[0], "sleep").await?;
    let cancel = async |options: &str| {
        anyhow::Ok(serde_json::from_str::<Value>(
            &host
                .env
                .forebay(&format!("run cancel --key bulk --key-kind source --flow ordered --json{options}"))
                .await?,
        )?)
    };
    assert_eq!(cancel(" --dry-run").await?["matched"], 4);
    assert_eq!(host.show(&runs[0]).await?["status"], "waiting");
    assert_eq!(cancel("").await?["applied"], 4);
    for run in &runs {
        host.ended(run, "cancelled").await?;
    }
    assert_eq!([host.env.count("/bulk/do/"), host.env.count("/bulk/undo")], [(1, 1), (1, 1)]);
    host.waiting(&bystander, "sleep").await.map(drop)
}

/// A replay or redrive leaves out the executions and messages of a cancelled run, of its descendants and of their
/// timers, unless the operator includes them. It names what it has left out. A child that compensates is left out only
/// after a forced cancellation.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn failed_work_of_a_cancelled_order_is_left_out_and_named() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("", "permanent_statuses = ['400']").await?;
    env.start_hosts().await?;
    let host = Host { env, pack: "scripted", peer: None };
    let admin = host.env.harness.admin();
    let await_failed = async |path: &str, count: usize| {
        let has_count = |list: &Value| list["items"].as_array().is_some_and(|items| items.len() == count);
        wait::until("the work has failed", async || admin.get(path).await, has_count).await
    };
    let refusal = Reply::Custom { status: StatusCode::BAD_REQUEST, headers: Default::default(), body: "no".into() };
    host.env.overrides.lock().push(("/api".to_owned(), refusal));
    let failing = |path: &str| json!([{"reject_unless": "fixed"}, call(path)]);
    let sets_timer = json!([timer("later", 0, &failing("/ship/timer")), {"emit": "api"}]);
    let last = guarded(&json!([sleep(NEVER_MS)]), &start(&failing("/refund")));
    let order = host
        .begin(json!([
            start(&failing("/ship/child")),
            start(&json!([start(&failing("/ship/grandchild"))])),
            start(&json!([continue_with(&failing("/ship/successor"))])),
            {"start": {"ops": sets_timer, "source_key": "order"}},
            continue_with(&last),
        ]))
        .await?;
    host.begin(failing("/other")).await?;
    host.waiting(&host.successor(&order).await?, "sleep").await?;
    await_failed("/api/v1/events?status=failed", 5).await?;
    let messages = await_failed("/api/v1/messages?state=failed", 1).await?;
    host.cancel(&order, "").await?;
    await_failed("/api/v1/events?status=failed", 6).await?;
    host.env.overrides.lock().clear();
    host.deploy_value("fixed").await?;

    let bulk = async |command: &str| {
        let output = host.env.try_forebay(&format!("{command} --json")).await?;
        anyhow::Ok(serde_json::from_slice::<Value>(&output.stdout)?)
    };
    let plan = bulk("run replay --status failed --dry-run").await?;
    let report = bulk("run replay --status failed").await?;
    assert_eq!((&report["applied"], &report["skipped"]), (&json!(2), &json!({"run_cancelled": 4})), "{report}");
    assert_eq!(report["left_out"], plan["left_out"]);
    assert!(report["left_out"][3]["error"]["message"].to_string().contains(&order), "{report}");
    host.env.await_requests("/api/refund", 1).await?;
    host.env.await_requests("/api/other", 1).await?;
    assert_eq!(host.env.count("/ship/").0, 0);
    for command in ["message redrive --state failed --dry-run", "message redrive --state failed"] {
        let report = bulk(command).await?;
        assert_eq!((&report["applied"], &report["left_out"][0]["id"]), (&json!(0), &messages["items"][0]["id"]));
    }

    assert_eq!(bulk("message redrive --state failed --include-cancelled").await?["applied"], 1);
    assert_eq!(bulk("run replay --status failed --include-cancelled").await?["applied"], 4);
    host.env.await_requests("/api/ship/", 4).await.map(drop)
}

/// The timers that a run or its descendants have set, and the runs of those timers, count as descendants.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn cancellation_reaches_timers_and_what_they_have_started() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    let admin = host.env.harness.admin();
    let await_timers = async |count: usize| {
        let list = async || admin.get("/api/v1/messages?destination=timer:scripted&kind=message&state=scheduled").await;
        let has_count = |list: &Value| list["items"].as_array().is_some_and(|items| items.len() == count);
        wait::until(&format!("{count} timers are pending"), list, has_count).await.map(drop)
    };
    let await_runs = async |count: u64| {
        wait::until(&format!("{count} runs are left"), async || host.unfinished().await, |runs| *runs == count).await
    };
    let pending = timer("pending", NEVER_MS, &json!([]));
    let stays = |path: &str| json!([call(path), sleep(NEVER_MS)]);
    let repeated = timer("again", 0, &json!([start(&stays("/fired/child")), pending]));
    let last = json!([sleep(NEVER_MS)]);
    // This timer belongs to no order.
    host.run(json!([pending])).await?;
    let latch = host.env.hold("/api/held");
    let order = host
        .begin(json!([
            start(&json!([pending])),
            start(&json!([timer("now", 0, &stays("/fired/run"))])),
            start(&json!([timer("now", 0, &json!([repeated]))])),
            start(&json!([call("/held"), pending])),
            {"compensate": [start(&json!([pending]))]},
            pending,
            continue_with(&last),
        ]))
        .await?;
    host.env.await_requests("/api/fired/", 2).await?;
    host.env.await_requests("/api/held", 1).await?;
    host.waiting(&host.successor(&order).await?, "sleep").await?;
    await_runs(4).await?;
    await_timers(5).await?;

    host.cancel(&order, "").await?;
    await_runs(1).await?;
    // This child succeeds, because it needs no further step.
    latch.open();
    await_runs(0).await?;
    await_timers(2).await?;
    host.cancel(&order, "?force=true").await?;
    await_timers(1).await
}
