//! Erasing one person's runs must leave no trace of that person's data, even if the host is killed meanwhile.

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
        // These are SQLite's files, the shards' indexes and the object store.
        for path in self.env.hosts().flat_map(|host| files(&host.deployment.host.data)) {
            let name = path.display().to_string();
            let is_searched = !name.ends_with(".compiled");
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
        {"feed": ["note", MARKER]},
        {"call": {"path": format!("/500,{MARKER}"), "headers": {"forebay-stream": "answer"}}},
        {"call": {"path": path, "store": true}},
        child(&json!([grandchild, {"result": MARKER}])),
        start(&json!([call(&path), {"reject_unless": MARKER}])),
        {"signal": {"name": "go", "key": "nobody", "body": MARKER}},
        {"set_timer": {"name": "later", "ms": NEVER_MS, "ops": [{"log": MARKER}]}},
        {"emit": "sink"},
        continue_with(&json!([call(&path), sleep(NEVER_MS)])),
    ]})
}

/// One audited operation cancels and deletes the runs that an ID, key or tag selects, with all their executions,
/// descendants, events, journals, logs, messages and blobs. An erasure can be interrupted at any point, and any host
/// completes it.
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
        "run_feed.",
        "run_feed_chunk.",
        "run_log.",
        "run_tag.",
        "step.",
        "message_payload.",
        "work_item.result",
        if Backend::current() == Backend::Sqlite { "blobs" } else { "component_chunk.bytes" },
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

/// No replay repeats an erased child without `allow_repeats`. The report of an erasure lists what remains.
#[tokio::test(flavor = "multi_thread")]
async fn erased_child_ends_its_parents_wait_and_is_never_started_again() -> anyhow::Result<()> {
    let host = Host::start().await?;
    host.env.run("ada", json!([{"set_state": "1"}, {"write_records": [{"key": "k", "value": 1}]}])).await?;
    let ops = json!([post("/once"), sleep(NEVER_MS)]);
    let parent = host.begin(json!([{"try": {"ops": [{"child": {"ops": ops, "source_key": "ada"}}]}}])).await?;
    host.env.await_requests("/api/once", 1).await?;
    let other = id(&host.search("route=ordered").await?[0]["id"])?;
    let by_key = |route: &str| format!("--tenant {TENANT} --key ada --key-kind source --route {route} --yes");
    let report = host.erase(&by_key("child")).await?;
    let remains =
        [("parent_journal", &*parent), ("records", "scripted"), ("state", "scripted/ada"), ("same_key", &*other)];
    assert_eq!(report["remains"], json!(remains.map(|(kind, subject)| json!({"kind": kind, "subject": subject}))));
    host.erase(&by_key("ordered")).await?;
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
        json!({"tenant": TENANT, "tag": "a", "route": "child"}),
        json!({"tenant": TENANT, "key": "a", "route": "child"}),
        json!({"tenant": TENANT, "key": "a", "route": "child", "key_kind": "ordering"}),
    ] {
        assert_eq!(host.api("runs/erase", body).await?.status, 422);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn erasure_by_key_covers_a_reused_key_and_leaves_no_ordering_key_in_the_index() -> anyhow::Result<()> {
    let settings =
        "ordering = 'exact'\n[forward.relay]\nverify = 'plain'\ndedup_key = 'none'\nto = ['api']\norder_by = '/id'";
    let route = "[[routes]]\npath = 'keyed'\nverify = 'plain'\ndedup_key = { pointer = '/key' }\n\
        ordering = 'source'\nsource_key = { pointer = '/ops/0/result' }";
    let host = Host::launch(TestEnv::prepare(route, settings).await?, "scripted").await?;
    let intake = host.env.harness.deployment.host.intake;
    // A reused key of this length has no room for its suffix.
    let [long, similar] = ["a", "b"].map(|end| "k".repeat(500) + end);
    let short = [(MARKER, 1), (MARKER, 2), ("repo", 1), ("repo#1", 1)];
    for (id, version) in short.into_iter().chain([(&*long, 1), (&*long, 2), (&*similar, 1), (&*similar, 2)]) {
        http::post(intake, &format!("/in/{TENANT}/keyed"), &json!({"key": id, "ops": [{"result": version}]})).await?;
    }
    http::post(intake, &format!("/in/{TENANT}/relay"), &json!({"id": MARKER})).await?;
    host.env.harness.settle_all().await?;
    assert_eq!(host.search(&format!("key={long}")).await?.len(), 2);
    for (key, kind, route, events) in [
        ("repo", "dedup", "keyed", 1),
        (&*long, "dedup", "keyed", 2),
        (MARKER, "dedup", "keyed", 2),
        (MARKER, "source", "relay", 1),
    ] {
        let report =
            host.erase(&format!("--tenant {TENANT} --key {key} --key-kind {kind} --route {route} --yes")).await?;
        assert_eq!(report["events"], events, "{key} on {route}");
    }
    assert_eq!(host.traces().await?, [""; 0]);
    let lanes = async || host.env.forebay("lane show").await;
    wait::until("the lane has ended", lanes, |lanes| !lanes.contains(MARKER)).await.map(drop)
}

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

/// Events that an erased run has superseded are erased with it. The other events of its source, and unfinished runs
/// that have no tag, are listed as remaining.
#[apply(crate::flows::one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn erasure_by_tag_covers_superseded_events_and_lists_those_that_have_no_tag_yet() -> anyhow::Result<()> {
    let route = |path: &str, rules: &str| {
        format!(
            "[[routes]]\npath = '{path}'\nverify = 'plain'\ndedup_key = 'body'\nsource_key = {{ pointer = '/key' }}\n{rules}\n"
        )
    };
    let routes = route("latest", "ordering = 'source'\ncoalescing = 'latest_by_source'")
        + &route("projected", "coalescing = 'source_projection'");
    let mut env = TestEnv::prepare("", "").await?;
    // A pack with state cannot have a projection.
    env.edit_manifest("[state]\nttl_seconds = 3600\nmax_kib = 1", &routes)?;
    env.start_hosts().await?;
    let host = Host { env, pack: "scripted", peer: None };
    let intake = host.env.harness.deployment.host.intake;
    let send = async |route: &str, key: &str, ops: Value| {
        let response = http::post(intake, &format!("/in/{TENANT}/{route}"), &json!({"key": key, "ops": ops})).await?;
        anyhow::Ok(event_ids(&response)?.remove(0))
    };
    let latch = host.env.hold("/api/first");
    for (count, route) in [(1, "latest"), (2, "projected")] {
        send(route, route, json!([tag("ada"), call("/first")])).await?;
        host.env.await_requests("/api/first", count).await?;
        for number in 1..10 {
            send(route, route, json!([tag("ada"), {"log": number.to_string()}])).await?;
        }
    }
    let erase = async |mode: &str| host.erase(&format!("--tenant {TENANT} --tag ada {mode}")).await;
    let early = erase("--dry-run").await?;
    latch.open();
    wait::until("all runs have ended", async || host.unfinished().await, |runs| *runs == 0).await?;
    let untagged = send("latest", "latest", json!([])).await?;
    send("latest", "bystander", json!([])).await?;
    wait::until("all runs have ended", async || host.unfinished().await, |runs| *runs == 0).await?;

    let report = erase("--yes").await?;
    assert_eq!((&report["events"], host.count("event").await?), (&json!(20), 2), "{report}");
    assert_eq!(report["remains"], json!([{"kind": "same_source", "subject": untagged}]));
    let kinds = Vec::from_iter(early["remains"].as_array().into_iter().flatten().map(|remnant| &remnant["kind"]));
    assert_eq!(kinds, [["same_source"; 18].as_slice(), &["untagged_runs"]].concat(), "{early}");
    Ok(())
}

/// An erasure or a bulk command changes nothing if its key lacks a kind, and a route or a destination.
#[tokio::test(flavor = "multi_thread")]
async fn key_without_its_kind_and_route_changes_nothing() -> anyhow::Result<()> {
    let host = Host::start().await?;
    host.env.run("42", json!([])).await?;
    let start = json!({"pack": "scripted", "flow": "child", "idempotency_key": "42", "input": {"ops": [wait("paid")]}});
    let order = id(&host.api(&format!("runs?tenant={TENANT}"), start).await?.json()?["id"])?;
    host.waiting(&order, "wait").await?;
    let erase = format!("run erase --tenant {TENANT} --yes");
    for command in [&*erase, "run cancel", "run replay --status succeeded", "message cancel", "message redrive"] {
        let output = host.env.try_forebay(&format!("{command} --key 42")).await?;
        assert_eq!(host.show(&order).await?["status"], "waiting");
        assert!(String::from_utf8_lossy(&output.stderr).contains("--key-kind"), "{command}: {output:?}");
    }

    let plan = host.erase(&format!("--tenant {TENANT} --key 42 --dry-run")).await?;
    let selected = [0, 1].map(|index| ["route", "key_kind"].map(|name| &plan["selected"][index][name]));
    assert_eq!(selected, [["child", "idempotency"], ["ordered", "source"]], "{plan}");
    for (kind, route, events) in [("source", "child", 0), ("idempotency", "ordered", 0), ("source", "ordered", 1)] {
        let selector = format!("--tenant {TENANT} --key 42 --key-kind {kind}");
        host.env.forebay(&format!("run cancel {selector} --flow {route}")).await?;
        assert_eq!(host.erase(&format!("{selector} --route {route} --yes")).await?["events"], events);
    }
    assert_eq!(host.show(&order).await?["status"], "waiting");
    Ok(())
}

/// On SQLite, an erasure of runs or of a tenant is complete only once the deleted data is in neither the database file
/// nor its write-ahead log.
#[tokio::test(flavor = "multi_thread")]
async fn no_file_of_an_sqlite_host_keeps_an_erased_person_or_tenant() -> anyhow::Result<()> {
    let mut host = Host::start().await?;
    host.env.forebay("tenant create acme").await?;
    for tenant in [TENANT, "acme"] {
        // Rows of many sizes between those of others make SQLite move them among its pages.
        for number in 0..24 {
            let owner = if number % 2 == 0 { MARKER } else { "bystander" };
            let text = format!("{owner}{}{owner}", "x".repeat(number * 397 % 1_900));
            let ops = json!([tag(owner), {"log": text}, call(&format!("/{owner}")), {"result": text}]);
            let tenant = if owner == MARKER { tenant } else { TENANT };
            let event = host.env.send_to(tenant, json!({"key": format!("{number}{owner}"), "ops": ops})).await?;
            host.env.results(&event).await?;
        }
        assert!(host.traces().await?.join(" ").contains("forebay.sqlite"));
        if tenant == TENANT {
            assert_eq!(host.erase(&format!("--tenant {TENANT} --tag {MARKER} --yes")).await?["events"], 12);
        } else {
            let records = json!({"write_records": [{"key": MARKER, "value": MARKER}]});
            let ops = json!([records, {"set_state": json!(MARKER).to_string()}, {"emit": "sink"}]);
            host.env.results(&host.env.send_to(tenant, json!({"key": MARKER, "ops": ops})).await?).await?;
            host.env.forebay("tenant delete acme --yes").await?;
        }
        assert_eq!(host.traces().await?, [""; 0], "{tenant}");
        host.env.crash().await?;
        assert_eq!(host.traces().await?, [""; 0], "{tenant}, after a restart");
    }
    Ok(())
}
