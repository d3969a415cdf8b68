//! The erasure of one person's runs.

use super::*;

/// What identifies the person, in every place where a flow can put it.
const MARKER: &str = "zq7marker";

impl Host {
    /// Returns the columns and the files in which the marker occurs.
    async fn traces(&self) -> anyhow::Result<Vec<String>> {
        let hex = String::from_iter(MARKER.bytes().map(|byte| format!("{byte:02x}")));
        let mut searches = Vec::new();
        for name in self.columns().await? {
            let (table, column) = name.split_once('.').context("no column")?;
            let condition = match Backend::current() {
                Backend::Postgres => format!("{name}::text ~ '{MARKER}|{hex}'"),
                _ => format!("instr(lower(hex(`{column}`)), '{hex}') > 0"),
            };
            searches.push(format!("SELECT DISTINCT '{name}' FROM {table} WHERE {condition}"));
        }
        let mut traces = Vec::new();
        for searches in searches.chunks(50) {
            traces.extend(self.query(&searches.join(" UNION ALL ")).await?);
        }
        // These are the shards' indexes and the object store. SQLite's own files keep deleted rows until it reuses them.
        for path in self.env.hosts().flat_map(|host| files(&host.deployment.host.data)) {
            let name = path.display().to_string();
            let is_searched = !name.contains("forebay.sqlite") && !name.ends_with(".compiled");
            if is_searched && String::from_utf8_lossy(&std::fs::read(&path).unwrap_or_default()).contains(MARKER) {
                traces.push(name);
            }
        }
        Ok(traces)
    }

    async fn erase(&self, arguments: &str) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.env.forebay(&format!("run erase {arguments} --json")).await?)?)
    }
}

/// A script that spreads the marker over a family, a signal, a timer, messages and a blob, and then goes on waiting.
fn spread() -> Value {
    let path = format!("/{MARKER}");
    let grandchild = start(&json!([{"log": MARKER}, wait(MARKER)]));
    json!({"ops": [
        tag(MARKER),
        {"log": MARKER},
        call(&format!("/500,{MARKER}")),
        {"call": {"path": path, "store": true}},
        child(&json!([grandchild, {"result": MARKER}])),
        start(&json!([call(&path), {"reject_unless": MARKER}])),
        {"signal": {"name": "go", "key": "nobody", "body": MARKER}},
        {"set_timer": {"name": "later", "ms": NEVER_MS, "ops": [{"log": MARKER}]}},
        {"emit": "sink"},
        continue_with(&json!([call(&path), sleep(NEVER_MS)])),
    ]})
}

// ERA-1, ERA-2, ERA-3
#[apply(crate::flows::only_server_in_ci)]
#[tokio::test(flavor = "multi_thread")]
async fn erasure_leaves_no_trace_even_if_its_host_is_killed() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare(&[LIMITS, ROUTES].concat(), "").await?;
    if Backend::current() != Backend::Sqlite {
        env.set_env(&[("FOREBAY_DATABASE_URL", &create_database_url())]);
    }
    let mut host = Host::launch(env, "scripted").await?;
    let bystander = host.begin(json!([tag("bystander"), wait("bystander")])).await?;
    let webhook = json!({"key": MARKER, "ops": spread()["ops"]});
    let intake = host.env.harness.deployment.host.intake;
    let send = async || http::post(intake, &format!("/in/{TENANT}/constant"), &webhook).await;
    send().await?;
    host.env.await_requests(&format!("/api/{MARKER}"), 3).await?;
    wait::until("only the waits are left", async || host.unfinished().await, |runs| *runs == 3).await?;
    let selector = format!("--tenant {TENANT} --tag {MARKER}");
    assert_eq!(host.erase(&format!("--tenant other --tag {MARKER} --yes")).await?["events"], 0);
    let plan = host.erase(&format!("{selector} --dry-run")).await?;
    assert_eq!(["events", "runs", "unfinished_runs", "blobs"].map(|name| &plan[name]), [6, 5, 2, 1], "{plan}");
    let before = host.traces().await?.join(" ");
    for place in [
        "event.source_key",
        "lane.key",
        "run_log.",
        "run_tag.",
        "step.",
        "message_payload.",
        "work_item.result",
        "blobs",
    ] {
        assert!(before.contains(place), "{place}: {before}");
    }

    tokio::select! {
        response = host.api("runs/erase", json!({"tenant": TENANT, "tag": MARKER})) => panic!("{response:?}"),
        // The cancelled timer keeps the erasure from completing for a few seconds.
        listed = wait::until("it has begun", async || host.count("erasure").await, |rows| *rows > 0) => listed?,
    };
    host.env.crash().await?;
    wait::until("the host has completed it", async || host.count("erasure").await, |rows| *rows == 0).await?;
    assert_eq!(host.erase(&format!("{selector} --yes")).await?["complete"], true);
    assert_eq!(send().await?.status, 200);
    assert_eq!(host.traces().await?, [""; 0]);
    // Bodies and headers can be compressed, which hides them from a search.
    for (table, rows) in [("event_body", 1), ("receipt", 1), ("message_payload", 1), ("step", 1), ("stored_blob", 0)] {
        assert_eq!(host.count(table).await?, rows, "{table}");
    }
    assert!(host.env.forebay("audit --json").await?.contains("erase_runs"));
    host.signal("bystander", 1).await?;
    host.ended(&bystander, "succeeded").await.map(drop)
}

// ERA-1, ERA-4
#[tokio::test(flavor = "multi_thread")]
async fn erased_child_ends_its_parents_wait_and_is_never_started_again() -> anyhow::Result<()> {
    let host = Host::start().await?;
    host.env.run("ada", json!([{"set_state": "1"}, {"write_records": [{"key": "k", "value": 1}]}])).await?;
    let ops = json!([post("/once"), sleep(NEVER_MS)]);
    let parent = host.begin(json!([{"try": {"ops": [{"child": {"ops": ops, "source_key": "ada"}}]}}])).await?;
    host.env.await_requests("/api/once", 1).await?;
    let report = host.erase(&format!("--tenant {TENANT} --key ada --yes")).await?;
    let remains = [("parent_journal", &*parent), ("records", "scripted"), ("state", "scripted/ada")];
    assert_eq!(report["remains"], json!(remains.map(|(kind, subject)| json!({"kind": kind, "subject": subject}))));
    host.ended(&parent, "failed").await?;

    let replays = host.api("runs/replay", json!({"ids": [parent]})).await?.json()?;
    let replay = id(&replays["replays"][0]["run_id"])?;
    assert!(host.ended(&replay, "failed").await?["failure"].to_string().contains("was erased"));
    assert_eq!(host.env.count("/once"), (1, 1));
    assert_eq!(host.erase(&format!("{replay} --yes")).await?["runs"], 2);
    assert_eq!(host.count("work_item").await?, 0);
    for body in [
        json!({}),
        json!({"key": "ada"}),
        json!({"tenant": TENANT, "key": "a", "tag": "b"}),
        json!({"tenant": TENANT, "tag": ""}),
    ] {
        assert_eq!(host.api("runs/erase", body).await?.status, 422);
    }
    Ok(())
}

// ERA-1
#[tokio::test(flavor = "multi_thread")]
async fn erasure_by_key_covers_a_reused_key_and_leaves_no_ordering_key_in_the_index() -> anyhow::Result<()> {
    let settings = "ordering = 'exact'\n[forward.relay]\nverify = 'plain'\nto = ['api']\norder_by = '/id'";
    let route = "[[routes]]\npath = 'keyed'\nverify = 'plain'\ndedup_key = { pointer = '/key' }\n\
        ordering = 'source'\nsource_key = { pointer = '/ops/0/result' }";
    let host = Host::launch(TestEnv::prepare(route, settings).await?, "scripted").await?;
    let intake = host.env.harness.deployment.host.intake;
    for (id, version) in [(MARKER, 1), (MARKER, 2), ("repo", 1), ("repo#1", 1)] {
        http::post(intake, &format!("/in/{TENANT}/keyed"), &json!({"key": id, "ops": [{"result": version}]})).await?;
    }
    http::post(intake, &format!("/in/{TENANT}/relay"), &json!({"id": MARKER})).await?;
    host.env.harness.settle_all().await?;
    assert_eq!(host.erase(&format!("--tenant {TENANT} --key repo --yes")).await?["events"], 1);
    assert_eq!(host.erase(&format!("--tenant {TENANT} --key {MARKER} --yes")).await?["events"], 3);
    assert_eq!(host.traces().await?, [""; 0]);
    let lanes = async || host.env.forebay("lane show").await;
    wait::until("the lane has ended", lanes, |lanes| !lanes.contains(MARKER)).await.map(drop)
}

// ERA-1, RET-6
#[tokio::test(flavor = "multi_thread")]
async fn erasure_finds_a_descendant_that_outlives_the_period_of_its_parent() -> anyhow::Result<()> {
    let ageing = AgeingHost::start("", "").await?;
    let host = &ageing.host;
    let failing = start(&json!([{"reject_unless": MARKER}]));
    let late = start(&json!([sleep(20 * DAY_MS), {"result": MARKER}]));
    host.begin(json!([tag("ada"), failing, child(&json!([]))])).await?;
    host.begin(json!([tag("ada"), late])).await?;
    host.begin(json!([failing, continue_with(&json!([tag("ada")]))])).await?;
    let ended = async || host.count("work_item WHERE finished_at IS NOT NULL").await;
    for (runs, day) in [(7, 21), (8, 36)] {
        wait::until("the runs have ended", ended, |count| *count == runs).await?;
        ageing.go_to_day(day).await?;
    }
    assert_eq!(host.count("work_item").await?, 7, "a failed child does not keep its sibling");
    assert_eq!(host.erase(&format!("--tenant {TENANT} --tag ada --yes")).await?["runs"], 7);
    assert_eq!(host.traces().await?, [""; 0]);
    Ok(())
}
