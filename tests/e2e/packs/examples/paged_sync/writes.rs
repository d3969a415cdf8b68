//! A round writes only the records that have changed, and still repairs the table.

use anyhow::ensure;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_testkit::clock::ShiftedClock;
use forebay_testkit::database;
use serde_json::{Value, json};

use super::provider::Provider;
use super::{CONFIRMED, RUST, Setup, TYPESCRIPT};
use crate::support::wait;

/// More pages than get an execution each.
const ISSUES: usize = 45;
const PAGE_SIZE: usize = 3;

fn query_store(setup: &Setup, sql: &str) -> anyhow::Result<Vec<String>> {
    let file = setup.harness.deployment.host.data.join("forebay.sqlite");
    database::query(&format!("sqlite://{}", file.display()), sql)
}

/// Runs a round, and returns the keys of the records that it has written or deleted, apart from [`CONFIRMED`].
async fn written_by_round(setup: &Setup) -> anyhow::Result<Vec<String>> {
    let versions = "SELECT record_key || ' ' || version FROM scoped_record ORDER BY record_key";
    let before = query_store(setup, versions)?;
    setup.round().await?;
    setup.assert_equal(&[]).await?;
    let written = query_store(setup, versions)?.into_iter().filter(|record| !before.contains(record));
    let keys = written.filter_map(|record| Some(record.split_once(' ')?.0.to_owned()));
    Ok(keys.filter(|key| key != CONFIRMED).collect())
}

async fn round_writes_only_changes(pack: &str) -> anyhow::Result<()> {
    let setup = Setup::start(pack, Provider::new(ISSUES, PAGE_SIZE)).await?;
    setup.round().await?;
    setup.sql("UPDATE issue SET title = 'spoiled' WHERE id IN ('2', '40'); DELETE FROM issue WHERE id = '41'")?;
    let count_executions = || anyhow::Ok(query_store(&setup, "SELECT 'execution' FROM work_item")?.len());
    let executions = count_executions()?;
    assert_eq!(written_by_round(&setup).await?, [""; 0]);
    // Ten for the first pages, one for the others, and one for deletions.
    assert_eq!(count_executions()? - executions, 12);

    setup.provider.lock().edit("40", "edited");
    let expected =
        ["issue/40", "sync:issue/page/000000013", "sync:issue/seal", "sync:issue/seen/", "sync:issue/seen/40"];
    assert_eq!(written_by_round(&setup).await?, expected);
    assert_eq!(written_by_round(&setup).await?, [""; 0]);

    // The listing equals its summaries, but a webhook has added a row that it lacks.
    setup.provider.lock().create("unlisted", "new");
    setup.provider.lock().issues.pop();
    setup.send_all().await?;
    setup.harness.settle_all().await?;
    ensure!(setup.table()?.contains_key("unlisted"));
    written_by_round(&setup).await?;

    // The count is right, but a duplicate hides a deletion.
    setup.round().await?;
    setup.provider.lock().issues[37] = super::issue("35", "first", 0);
    written_by_round(&setup).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn round_writes_only_changes_in_rust() -> anyhow::Result<()> {
    round_writes_only_changes(RUST).await
}

/// Once retention has caught up, rounds without news add no more rows than it deletes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn month_of_unchanged_rounds_keeps_the_database_flat() -> anyhow::Result<()> {
    // Messages are left out, because a request becomes one only if it has to queue.
    const TABLES: [&str; 10] = [
        "event",
        "event_body",
        "receipt",
        "work_item",
        "continuation",
        "step",
        "flow_input",
        "run_log",
        "scoped_record",
        "scoped_feed",
    ];
    let clock = ShiftedClock::new()?;
    let mut setup = Setup::start(RUST, Provider::new(6, 50)).await?;
    setup.harness.stop().await?;
    let settings = [
        ("FOREBAY_RETENTION_START_AFTER_SECONDS", "0"),
        ("FOREBAY_TIMELINE_CLOCK_JUMP_SECONDS", "0"),
        ("FOREBAY_RETENTION_EVENTS_DAYS", "7"),
        ("FOREBAY_RETENTION_MESSAGES_DAYS", "7"),
    ];
    let env = &mut setup.harness.deployment.host.env;
    env.extend(clock.env());
    env.extend(settings.map(|(name, value)| (name, value.to_owned())));
    setup.harness.restart().await?;

    let counts = TABLES.map(|table| format!("SELECT '{table} ' || count(*) FROM {table}")).join(" UNION ALL ");
    let mut samples = Vec::new();
    for day in (0..=36_i64).step_by(4) {
        if day > 0 {
            clock.set_offset(day * 86_400)?;
            let now = Env::system().now().shifted(day * 86_400_000);
            let status =
                async || Ok(setup.harness.admin().get("/api/v1/stats?retention=true").await?["retention"].take());
            let has_passed = |status: &Value| {
                let last = serde_json::from_value::<Timestamp>(status["last_pass_at"].clone());
                status["phase"] == "idle" && last.is_ok_and(|at| at >= now)
            };
            wait::until("retention has passed", status, has_passed).await?;
        }
        // By then, the first round has expired, which did more than the others.
        if day >= 16 {
            samples.push(query_store(&setup, &counts)?);
        }
        for _ in 0..2 {
            assert_eq!(setup.round().await?["complete"], true, "day {day}");
        }
    }
    assert!(samples.iter().all(|sample| *sample == samples[0]), "{samples:#?}");
    setup.assert_equal(&[]).await
}

mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node postgres"]
    async fn round_writes_only_changes_in_typescript() -> anyhow::Result<()> {
        round_writes_only_changes(TYPESCRIPT).await
    }

    /// An earlier release kept no summaries, and its position has no listing.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs postgres"]
    async fn round_continues_from_an_earlier_release_in_rust() -> anyhow::Result<()> {
        let setup = Setup::start(RUST, Provider::new(6, PAGE_SIZE)).await?;
        setup.round().await?;
        query_store(&setup, "DELETE FROM scoped_record WHERE record_key NOT LIKE '%/_' RETURNING record_key")?;
        setup.provider.lock().edit("5", "edited");
        let pass = json!({"pages": 1, "listed": 3, "total": 6, "stalled": 0, "found": 0, "missing": 0});
        let report = json!({"saved": 3, "deleted": 0, "skipped": 0, "reasons": [], "complete": false});
        let sync =
            json!({"round": 1, "at": 1, "phase": "list", "cursor": 2, "pass": pass, "passes": 1, "report": report});
        let run = setup.await_round(&setup.begin_round_with(json!({"sync": sync})).await?).await?;
        assert_eq!((&run["result"]["deleted"], &run["result"]["complete"]), (&json!(0), &json!(true)), "{run}");
        setup.assert_equal(&[]).await?;

        setup.provider.lock().delete("2");
        written_by_round(&setup).await.map(drop)
    }
}
