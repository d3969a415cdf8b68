//! The limits on the size of a commit and of a journal hold for a replay as they do for a first execution. A run that
//! keeps killing its host is set aside without affecting others.

use forebay_testkit::receiver::Reply;
use forebay_testkit::residency::Residency;
use http::StatusCode;
use serde_json::{Value, json};
use sqlx::ConnectOptions;
use sqlx::sqlite::SqliteConnectOptions;

use super::{Host, NEVER_MS, child, id, post, sleep};
use crate::flows::{TestEnv, call};

impl Host {
    /// Activates a generation with wide limits, in which `{setting}` stands for `value`.
    async fn deploy_unlimited(&self, value: &str) -> anyhow::Result<String> {
        let limits = "steps = 20\nresponse_kib = 64";
        // By default, a segment cannot start more bytes than fit in a commit.
        let output = "output_kib = 8192";
        self.deploy("", |manifest| format!("{}\n[settings]\nvalue = '{value}'", manifest.replace(limits, output))).await
    }

    /// Returns the most steps on records that one run has submitted in the same millisecond. A step has the time
    /// at which its run asked for the commit, so the time does not show which runs have shared one.
    async fn most_record_steps_submitted_at_once(&self) -> anyhow::Result<i64> {
        let database = self.env.harness.deployment.host.data.join("forebay.sqlite");
        let mut connection = SqliteConnectOptions::new().filename(database).read_only(true).connect().await?;
        let most = "SELECT count(*) FROM step WHERE target IN ('get', 'list') \
                    GROUP BY work_item_id, finished_at ORDER BY 1 DESC LIMIT 1";
        Ok(sqlx::query_scalar(most).fetch_one(&mut connection).await?)
    }

    async fn store_large_record(&self) -> anyhow::Result<()> {
        self.run(json!([{"write_records": [{"key": "large", "value": "x".repeat(100_000)}]}])).await.map(drop)
    }
}

fn at_once(times: usize, op: &Value) -> Value {
    json!({"repeat": {"times": times, "width": times, "op": op}})
}

/// The number of new steps in a commit, and the records that they can read, are bounded as in a first execution.
#[tokio::test(flavor = "multi_thread")]
async fn first_commit_of_a_replay_is_bounded() -> anyhow::Result<()> {
    let host = Host::start().await?;
    host.deploy_unlimited("bad").await?;
    host.store_large_record().await?;
    let run = host
        .begin(json!([call("/ok"), {"reject_unless": "fixed"}, at_once(64, &json!({"get_records": ["large"]}))]))
        .await?;
    let event = id(&host.ended(&run, "failed").await?["event_id"])?;
    host.deploy_unlimited("fixed").await?;
    host.env.forebay(&format!("run replay {event}")).await?;
    assert_eq!(host.env.finished(&event, 1).await?["status"], "succeeded");
    assert_eq!(host.most_record_steps_submitted_at_once().await?, 16);
    Ok(())
}

/// Replays a join of which every other step has failed. A commit is full at 1,024 new steps, or at 4 MiB of them.
async fn replace_every_other_step(pairs: usize, body_bytes: usize) -> anyhow::Result<()> {
    let mut host = Host::start().await?;
    // Each commit is followed by a replay, which must find out what has yet to be replaced.
    host.env.harness.deployment.host.env.push(("FOREBAY_MEMORY_RESIDENT_MIB", "0".to_owned()));
    // On a busy machine, replaying 2,200 steps can take longer than the harness's short deadline.
    host.env.set_env(&[("FOREBAY_FLOW_DEADLINE_MS", "30000")]);
    host.env.crash().await?;
    host.deploy_unlimited("bad").await?;
    let answer = |status| Reply::Custom { status, headers: Default::default(), body: Default::default() };
    host.env.answer("/api/flaky", answer(StatusCode::CONFLICT));
    let mut flaky = post("/flaky/{index}/ok");
    flaky["call"]["body"] = "x".repeat(body_bytes).into();
    let pair = json!({"join": [flaky, post("/fine/{index}/ok")]});
    let run = host.begin(json!([at_once(pairs, &pair), {"reject_unless": "fixed"}])).await?;
    let failed = host.ended(&run, "failed").await?;
    assert_eq!(failed["failure"]["class"], "rejected", "{}", failed["failure"]);
    let event = id(&failed["event_id"])?;
    host.env.answer("/api/flaky", answer(StatusCode::OK));
    host.deploy_unlimited("fixed").await?;
    host.env.forebay(&format!("run replay {event}")).await?;
    let replay = host.env.finished(&event, 1).await?;
    assert_eq!(replay["status"], "succeeded", "{}", replay["failure"]);
    assert_eq!([host.env.count("/flaky"), host.env.count("/fine")], [(2 * pairs, pairs), (pairs, pairs)]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_replaces_steps_between_reused_ones_over_several_commits() -> anyhow::Result<()> {
    replace_every_other_step(48, 100_000).await
}

#[tokio::test(flavor = "multi_thread")]
async fn large_reads_of_a_run_are_split_over_several_commits() -> anyhow::Result<()> {
    let host = Host::start().await?;
    host.deploy_unlimited("").await?;
    host.store_large_record().await?;
    let starts = (0..8).map(|_| host.begin(json!([at_once(16, &json!({"list_records": {}}))])));
    for run in futures_util::future::try_join_all(starts).await? {
        host.ended(&run, "succeeded").await?;
    }
    // Each list can return 1 MiB, and a run submits 4 MiB at once. It can do so twice in a millisecond.
    assert!(host.most_record_steps_submitted_at_once().await? <= 8);
    Ok(())
}

/// A WorkItem whose lease has expired during five attempts in a row fails as `host_crash`, and is not executed again.
#[tokio::test(flavor = "multi_thread")]
async fn run_whose_host_keeps_dying_is_set_aside_alone() -> anyhow::Result<()> {
    let mut host = Host::start().await?;
    let culprit = host.begin(json!([{"spin_until": 100}])).await?;
    // This one ends only if it is given a third attempt.
    let neighbour = host.begin(json!([{"spin_until": 3}])).await?;
    for attempt in 1..=5 {
        let is_running = |run: &Value| run["status"] == "running" && run["attempt"] == attempt;
        host.until(&culprit, "the culprit executes", is_running).await?;
        if attempt < 3 {
            host.until(&neighbour, "its neighbour executes", is_running).await?;
        }
        host.env.crash().await?;
    }
    let run = host.until(&culprit, "the culprit fails", |run| run["failure"].is_object()).await?;
    assert!(run["status"] == "failed" && run["failure"]["class"] == "host_crash", "{run}");
    host.ended(&neighbour, "succeeded").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_reads_stop_at_the_limit_of_the_journal() -> anyhow::Result<()> {
    let host = Host::start().await?;
    host.deploy("", |manifest| manifest.replace("steps = 20\nresponse_kib = 64", "journal_kib = 1024")).await?;
    host.store_large_record().await?;
    let run = host.begin(json!([at_once(200, &json!({"get_records": ["large"]}))])).await?;
    let run = host.ended(&run, "failed").await?;
    assert!(run["failure"].to_string().contains("journal_kib"), "{}", run["failure"]);
    assert!(run["step_count"].as_u64().is_some_and(|steps| steps <= 32), "{}", run["step_count"]);
    Ok(())
}

/// An execution whose journal is full fails, and its unsent requests are cancelled.
#[tokio::test(flavor = "multi_thread")]
async fn unsent_requests_are_cancelled_at_the_limit_of_the_journal() -> anyhow::Result<()> {
    for residency in [Residency::Always, Residency::Never] {
        let mut env = TestEnv::prepare("journal_kib = 256", "in_flight_messages = 2\ndeadline_ms = 300_000").await?;
        residency.apply(&mut env.harness.deployment.host);
        let host = Host::launch(env, "scripted").await?;
        let latch = host.env.hold("/api/held");
        let large = at_once(4, &call("/first/{index}/large"));
        let held = at_once(12, &post("/held/{index}/ok"));
        let event = host.env.send("k", json!([{"join": [large, held, child(&json!([sleep(NEVER_MS)]))]}])).await?;

        let count_cancelled = |run: &Value| {
            let steps = run["steps"].as_array().into_iter().flatten();
            steps.filter(|step| step.to_string().contains("cancelled")).count()
        };
        host.env.item(&event, 0, |run| count_cancelled(run) >= 10).await?;
        latch.open();
        let run = host.env.finished(&event, 0).await?;
        assert!(run["failure"].to_string().contains("journal_kib"), "{}", run["failure"]);
        assert!(host.env.count("/held").0 <= 2, "{run}");

        // The requests that were in flight have their responses, so a replay sends only the others.
        host.deploy("", |manifest| manifest.replace("journal_kib = 256", "")).await?;
        host.env.forebay(&format!("run replay {event}")).await?;
        host.env.await_requests("/api/held", 12).await?;
        assert_eq!([host.env.count("/first"), host.env.count("/held")], [(4, 4), (12, 12)]);
    }
    Ok(())
}

/// In CI, fewer steps fill the commit with their size.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn replay_replaces_more_steps_than_fit_in_a_commit() -> anyhow::Result<()> {
        replace_every_other_step(1_100, 0).await
    }
}
