//! Verifying, previewing and exporting flows with steps, state, settings and timers, and inspecting long runs.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_testkit::database::Backend;
use forebay_testkit::deployment::destination;
use forebay_testkit::http::post;
use forebay_testkit::receiver::{Receiver, Reply};
use forebay_testkit::{all_but_oceanbase, apply};
use forebay_wasm::PackFile;
use http::{HeaderMap, StatusCode};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::support::harness::{Harness, event_ids};
use crate::support::{paths, wait};

async fn cli(host: &Harness, line: &str) -> anyhow::Result<String> {
    let mut command = Command::new(paths::binary());
    // There, `pack test` finds the pack already compiled.
    command.env("FOREBAY_GUEST_TARGET_DIR", paths::tools_directory());
    command.args(line.split(' ')).env("FOREBAY_ADMIN_URL", format!("http://{}", host.deployment.host.admin));
    let output = command.current_dir(host.deployment.path()).output().await?;
    ensure!(output.status.success(), "{line}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs a flow, and returns its event once that has `runs` finished work items.
async fn run(host: &Harness, ops: Value, runs: usize) -> anyhow::Result<Value> {
    run_for(host, "k", ops, runs).await
}

/// Like [`run`], for the source `key`.
async fn run_for(host: &Harness, key: &str, ops: Value, runs: usize) -> anyhow::Result<Value> {
    let response = post(host.deployment.host.intake, "/in/demo/ordered", &json!({"key": key, "ops": ops})).await?;
    let id = event_ids(&response)?.remove(0);
    let is_done = |event: &Value| (0..runs).all(|run| event["runs"][run]["finished_at"].is_string());
    wait::until("the flow ends", async || host.admin().event(&id).await, is_done).await
}

fn call(path: &str) -> Value {
    json!({"call": {"to": "sink", "path": path}})
}

/// Starts a host whose `scripted` pack has these `[limits]`. Its `api` never answers `/hang`, and has 1 MiB at `/big`.
async fn start_with_api(backend: Backend, limits: &str) -> anyhow::Result<(Harness, Receiver)> {
    let api = Receiver::start(|request| match &*request.path {
        path if path.ends_with("/hang") => Reply::Delayed(Duration::from_secs(600)),
        path if path.ends_with("/big") => {
            Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: vec![b'x'; 1 << 20].into() }
        }
        _ => Reply::Status(StatusCode::CREATED),
    })
    .await?;
    let database = match backend {
        Backend::Sqlite => String::new(),
        server => format!("[database]\nurl = '{}'\n[store]\nshards = 1\n", server.create_database()),
    };
    let mut host = Harness::prepare(&[], &(destination("api", api.address, "") + &database)).await?;
    let pack = PackFile::parse(&fs::read(paths::pack("scripted"))?)?;
    let tables = pack.manifest_text.split("\n\n").filter(|table| !table.contains("[limits]"));
    let manifest = format!("{}\n[limits]\n{limits}\n", tables.collect::<Vec<_>>().join("\n\n"));
    let dir = host.deployment.path().to_owned();
    fs::write(dir.join("old.fpk"), PackFile::encode(&manifest, &pack.component)?)?;
    let changed = manifest.replace(r#"value = """#, r#"value = "2""#);
    fs::write(dir.join("new.fpk"), PackFile::encode(&changed, &pack.component)?)?;
    host.deployment.host.packs = vec![dir.join("old.fpk")];
    host.restart().await?;
    Ok((host, api))
}

/// Writes the sources of the `scripted` pack to the directory `pack`, for `pack test`.
fn write_sources(host: &Harness) -> anyhow::Result<PathBuf> {
    let (pack, dir) = (PackFile::parse(&fs::read(paths::pack("scripted"))?)?, host.deployment.path().join("pack"));
    fs::create_dir_all(dir.join("fixtures"))?;
    fs::write(dir.join("pack.toml"), pack.manifest_text + "[build]\nkind = 'component'\n")?;
    fs::write(dir.join("component.wasm"), pack.component)?;
    Ok(dir)
}

async fn cli_json(host: &Harness, line: &str) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&cli(host, &format!("{line} --json")).await?)?)
}

/// Checks that a preview and exported fixtures show the steps and the end of the first run of each event. One of its
/// requests must have `{setting}` in its query.
async fn assert_reproduced(host: &Harness, events: &[Value]) -> anyhow::Result<()> {
    let dir = write_sources(host)?.join("fixtures");
    for id in events.iter().map(|event| text(&event["id"])) {
        fs::write(dir.join(format!("{id}.request.json")), cli(host, &format!("event fixture {id}")).await?)?;
    }
    cli(host, "pack test pack --bless").await?;
    let preview = cli_json(host, "pack preview new.fpk").await?;
    for event in events {
        let expected = fs::read(dir.join(format!("{}.expected.json", text(&event["id"]))))?;
        let runs = serde_json::from_slice::<Value>(&expected)?[0]["events"].take();
        assert_eq!(runs.as_array().map(Vec::len), Some(1));
        let mut differences = preview["differences"].as_array().into_iter().flatten();
        let difference = differences.find(|other| other["event_id"] == event["id"]).context("no difference")?;
        assert_same_run(&event["runs"][0], &runs[0], &difference["before"]);
    }
    Ok(())
}

fn assert_same_run(real: &Value, fixture: &Value, preview: &Value) {
    let list = |run: &Value| run["steps"].as_array().cloned().unwrap_or_default();
    let describe = |step: Value| match (text(&step["kind"]), &step["request"]) {
        ("request", _) => format!("{} {}", text(&step["method"]), text(&step["path"])).trim_end().to_owned(),
        ("", request) => text(request).to_owned(),
        (kind, _) => kind.to_owned(),
    };
    let steps = |run: &Value| Vec::from_iter(list(run).into_iter().map(describe));
    for simulated in [fixture, preview] {
        let mut simulated_steps = steps(simulated);
        // A run that has failed has not stored its last timer.
        simulated_steps.truncate(if real["status"] == "failed" { list(real).len() } else { usize::MAX });
        assert_eq!(simulated_steps, steps(real), "{simulated}");
        assert_eq!(simulated["note"], real["note"], "{simulated}");
        assert_eq!(simulated["cancelled"] == true, real["status"] == "cancelled", "{simulated}");
        assert_eq!(simulated["failure"].is_string(), real["status"] == "failed", "{simulated}");
    }
    // The delay of a timer is what the earlier completions have left of it.
    let details =
        |run: &Value| Vec::from_iter(list(run).iter().map(|step| [step["due"].clone(), step["result"].clone()]));
    assert_eq!(details(fixture), details(preview));
}

#[tokio::test]
async fn tools_reproduce_clocks_timers_aborts_records_and_successors() -> anyhow::Result<()> {
    let (host, _api) = start_with_api(Backend::Sqlite, "").await?;
    let stamp = call("/{now}?v={setting}");
    let hang = json!({"call": {"path": "/hang"}});
    let timeout = |ms: u64, ops: Value| json!({"timeout": {"ms": ms, "ops": ops}});
    let claim = json!({"write_records": [{"key": "a", "value": 1, "if_unchanged": true}]});
    let mut events = Vec::new();
    for ops in [
        json!([
            stamp,
            timeout(300, json!([stamp, {"sleep": 20}, hang])),
            "now",
            stamp,
            timeout(0, json!([hang])),
            "now"
        ]),
        json!([claim, claim, {"get_records": ["a"]}, "now", stamp, {"continue": {"ops": [call("/next")]}}]),
        json!([{"race": [{"path": "/loser"}, {"sleep": 0}]}, {"call": {"url": "https://a.example/"}}, stamp, "now"]),
        json!([stamp, {"race": [timeout(20, json!([wait_for("never")])), {"sleep": 500}]}, stamp, {"reject_unless": "x"}]),
    ] {
        events.push(run(&host, ops, 1).await?);
    }

    // The host holds a request for longer than its timeout.
    cli(&host, "lane set sink paused").await?;
    let held = start_waiting(&host, "held", json!([timeout(2_000, json!([stamp])), "now"]), 1).await?;
    run(&host, json!([{"sleep": 2_100}]), 1).await?;
    cli(&host, "lane set sink open").await?;
    events.push(ended(&host, &held).await?);
    assert_eq!(events[4]["runs"][0]["step_count"], 1);

    let ops = json!([wait_for("a"), stamp, {"compensate": [stamp, {"sleep": 1}]}, "now", {"continue": {"ops": []}}]);
    let cancelled = start_waiting(&host, "k", ops, 1).await?;
    cli(&host, &format!("run cancel {}", text(&cancelled["id"]))).await?;
    events.push(ended(&host, &cancelled).await?);

    let verification = cli_json(&host, "event verify --last 100").await?;
    assert_eq!([&verification["same"], &verification["differing"], &verification["unknown"]], [7, 0, 1]);
    assert_reproduced(&host, &events).await?;

    // A rehearsal finds the same writes, although their paths have the clock.
    let pay = write("/pay/{now}");
    let ops = json!([pay, timeout(20, json!([hang])), pay, claim, {"reject_unless": "2"}]);
    let dead = run(&host, ops, 1).await?;
    cli(&host, "pack install new.fpk --activate").await?;
    let sent = host.sink.received().len();
    cli(&host, &format!("run replay {}", text(&dead["id"]))).await?;
    assert_eq!(ended(&host, &dead["runs"][0]).await?["runs"][1]["status"], "succeeded");
    assert_eq!(host.sink.received().len(), sent);
    Ok(())
}

/// Like `all_but_oceanbase`, for a test that is too heavy for CI to repeat on a server.
macro_rules! servers_in_extended {
    ($($test:tt)*) => {
        forebay_testkit::on_backends! {
            [on_sqlite Sqlite; extended: on_mariadb MariaDb, on_mysql MySql, on_tidb Tidb, on_postgres Postgres,
             on_pgbouncer PgBouncer, on_external External] $($test)*
        }
    };
}

#[apply(servers_in_extended)]
#[tokio::test(flavor = "multi_thread")]
async fn views_of_a_long_run_are_bounded() -> anyhow::Result<()> {
    let (host, _api) = start_with_api(Backend::current(), "").await?;
    let race = json!({"race": [{"sleep": 600_000}, {"path": "/"}]});
    let join = json!({"join": vec![json!({"to": "sink"}); 1_200]});
    // Only the steps that have to wait for their lane get messages, and how many do would depend on the machine's speed.
    cli(&host, "lane set sink paused").await?;
    let ops = json!([race, join, call("/last?v={setting}"), {"emit": "sink"}]);
    let waiting = start_waiting(&host, "k", ops, 1_202).await?;
    cli(&host, "lane set sink open").await?;
    let event = ended(&host, &waiting).await?;
    let (id, real) = (event["id"].as_str().context("no ID")?, &event["runs"][0]);
    let run_id = real["id"].as_str().context("no ID")?;
    assert_eq!(numbers(&real["steps"]), Vec::from_iter(1_103..1_203));
    assert_eq!((&real["step_count"], &real["step_destinations"]), (&json!(1_203), &json!(["api", "sink"])));
    let messages = event["message_count"].as_u64().context("no count")?;
    assert!(messages > 1_200 && event["messages"].as_array().is_some_and(|all| all.len() == 1), "{messages}");
    let text = cli(&host, &format!("event show {id}")).await?;
    let omitted = format!("{} of {messages} messages are not", messages - 1);
    assert!(text.contains("1103 of 1203 steps are not") && text.contains(&omitted), "{text}");
    let page = cli_json(&host, &format!("run show {run_id} --from-step 250")).await?;
    assert_eq!(numbers(&page["execution"]["steps"]), Vec::from_iter(250..350));
    for (start, end, next) in [(0, 100, Some(100)), (1_200, 1_203, None), (u32::MAX.into(), 0, None)] {
        let page = host.admin().get(&format!("/api/v1/executions/{run_id}?journal=true&from_step={start}")).await?;
        assert_eq!(numbers(&page["journal"]["steps"]), Vec::from_iter(start..end));
        assert_eq!(page["journal"]["next_step"].as_u64(), next);
    }

    assert_eq!(cli_json(&host, &format!("event verify {id}")).await?["same"], 1);
    let after = cli_json(&host, "pack preview new.fpk").await?["differences"][0]["after"].take();
    assert!(after["earlier_steps"] == 1_202 && after["steps"][0]["request"] == "GET /last?v=2", "{after}");
    Ok(())
}

#[tokio::test]
async fn large_journal_is_paged_by_size_and_refused_as_a_fixture() -> anyhow::Result<()> {
    let (host, _api) = start_with_api(Backend::Sqlite, "steps = 33").await?;
    let event = run(&host, json!([{"forever": {"path": "/big"}}]), 1).await?;
    let path = format!("/api/v1/executions/{}?journal=true", event["runs"][0]["id"].as_str().context("no ID")?);
    let journal = host.admin().get(&path).await?["journal"].take();
    assert_eq!((numbers(&journal["steps"]), journal["next_step"].as_u64()), (vec![0, 1, 2, 3], Some(4)));
    let refusal = cli(&host, &format!("event fixture {}", event["id"].as_str().context("no ID")?)).await.unwrap_err();
    assert!(refusal.to_string().contains("exceed 32 MiB"), "{refusal}");
    let preview = cli_json(&host, "pack preview new.fpk").await?;
    assert!(preview["changed"] == 0 && preview["after"]["failures"] == 1, "{preview}");
    Ok(())
}

fn numbers(steps: &Value) -> Vec<u64> {
    steps.as_array().into_iter().flatten().filter_map(|step| step["number"].as_u64()).collect()
}

/// Starts a flow, and returns its run once that has `steps` steps and is waiting.
async fn start_waiting(host: &Harness, key: &str, ops: Value, steps: u32) -> anyhow::Result<Value> {
    let response = post(host.deployment.host.intake, "/in/demo/ordered", &json!({"key": key, "ops": ops})).await?;
    let id = event_ids(&response)?.remove(0);
    let is_waiting = |event: &Value| event["runs"][0]["status"] == "waiting" && event["runs"][0]["step_count"] == steps;
    Ok(wait::until("the flow waits", async || host.admin().event(&id).await, is_waiting).await?["runs"][0].take())
}

/// Returns the event of `run` once its latest run has ended.
async fn ended(host: &Harness, run: &Value) -> anyhow::Result<Value> {
    let id = text(&run["event_id"]);
    let has_ended = |event: &Value| latest_run(event)["finished_at"].is_string();
    wait::until("the flow ends", async || host.admin().event(id).await, has_ended).await
}

fn latest_run(event: &Value) -> &Value {
    event["runs"].as_array().and_then(|runs| runs.last()).unwrap_or(&Value::Null)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn write(path: &str) -> Value {
    json!({"call": {"to": "sink", "method": "POST", "path": path}})
}

fn wait_for(key: &str) -> Value {
    json!({"wait": {"name": "go", "key": key}})
}

#[tokio::test]
async fn tools_reproduce_waits_children_and_cancellation() -> anyhow::Result<()> {
    let (host, _api) = start_with_api(Backend::Sqlite, "").await?;
    let ops = json!([
        {"race": [wait_for("never"), {"sleep": 1}]},
        {"signal": {"name": "go", "key": "own", "body": 1}},
        wait_for("own"),
        {"child": {"ops": [{"result": 2}]}},
        {"start": {"ops": []}},
        {"respond": {"body": "ok"}},
        "return_results",
    ]);
    let finished = run(&host, ops, 1).await?;
    let compensating = json!([{"try": {"ops": [wait_for("a")], "catch": [{"compensate": [call("/undo")]}]}}]);
    let mut events = vec![finished];
    for (ops, flag) in [(compensating, ""), (json!([{"sleep": 600_000}, call("/late")]), " --force")] {
        let waiting = start_waiting(&host, "k", ops, 1).await?;
        cli(&host, &format!("run cancel {}{flag}", text(&waiting["id"]))).await?;
        events.push(ended(&host, &waiting).await?);
    }

    let verification = cli_json(&host, "event verify --last 100").await?;
    assert_eq!([&verification["same"], &verification["differing"], &verification["unknown"]], [3, 0, 2]);
    let preview = cli_json(&host, "pack preview new.fpk").await?;
    assert_eq!([&preview["events"], &preview["changed"], &preview["after"]["failures"]], [5, 0, 0], "{preview}");

    let dir = write_sources(&host)?;
    for (index, event) in events.iter().enumerate() {
        let fixture = cli(&host, &format!("event fixture {}", text(&event["id"]))).await?;
        fs::write(dir.join(format!("fixtures/{index}.request.json")), fixture)?;
    }
    cli(&host, "pack test pack --bless").await?;
    for (index, event) in events.iter().enumerate() {
        let expected: Value = serde_json::from_slice(&fs::read(dir.join(format!("fixtures/{index}.expected.json")))?)?;
        let (simulated, real) = (&expected[0]["events"][0], &event["runs"][0]);
        assert_eq!(simulated["result"], real["result"]);
        assert_eq!(simulated["cancelled"] == true, real["status"] == "cancelled");
        assert_eq!(simulated["steps"].as_array().map(|steps| steps.len() as u64), real["step_count"].as_u64());
    }
    Ok(())
}

/// Writes `old.fpk` with a changed manifest to `new.fpk`.
fn change_manifest(host: &Harness, change: impl FnOnce(&str) -> String) -> anyhow::Result<()> {
    let dir = host.deployment.path();
    let pack = PackFile::parse(&fs::read(dir.join("old.fpk"))?)?;
    let manifest = change(&pack.manifest_text);
    ensure!(manifest != pack.manifest_text, "the manifest has not changed");
    Ok(fs::write(dir.join("new.fpk"), PackFile::encode(&manifest, &pack.component)?)?)
}

#[tokio::test]
async fn preview_applies_the_maximum_age() -> anyhow::Result<()> {
    let (host, _api) = start_with_api(Backend::Sqlite, "").await?;
    start_waiting(&host, "k", json!([{"sleep": 600_000}]), 1).await?;
    change_manifest(&host, |text| text.replace("[limits]", "[limits]\nflow_age_seconds = 60"))?;
    let preview = cli_json(&host, "pack preview new.fpk").await?;
    assert!(text(&preview["differences"][0]["after"]["failure"]).contains("flow_age_seconds"), "{preview}");
    Ok(())
}

#[tokio::test]
async fn preview_counts_the_failures_that_the_executor_finds() -> anyhow::Result<()> {
    let (host, _api) = start_with_api(Backend::Sqlite, "").await?;
    // This child has no source key, and so cannot have state.
    let stateless = run(&host, json!([{"child": {"ops": [{"set_state": "1"}]}}]), 1).await?;
    assert_eq!(stateless["runs"][0]["note"], r#"["error failed"]"#);
    // This parent gives up because its child is cancelled, but is not cancelled itself.
    let parent = start_waiting(&host, "k", json!([{"try": {"ops": [{"child": {"ops": [wait_for("a")]}}]}}]), 1).await?;
    let waiting = async || host.admin().get("/api/v1/runs?flow=child&status=waiting").await;
    let children = wait::until("the child waits", waiting, |list| list["items"][0].is_object()).await?;
    cli(&host, &format!("run cancel {} --force", text(&children["items"][0]["id"]))).await?;
    assert_eq!(ended(&host, &parent).await?["runs"][0]["failure"]["class"], "rejected");

    let preview = cli_json(&host, "pack preview new.fpk").await?;
    assert_eq!([&preview["changed"], &preview["after"]["failures"]], [0, 2], "{preview}");
    Ok(())
}

#[tokio::test]
async fn preview_runs_a_timer_whose_route_is_gone() -> anyhow::Result<()> {
    let (host, _api) = start_with_api(Backend::Sqlite, "").await?;
    let timer = json!({"set_timer": {"name": "t", "ms": 0, "ops": []}});
    run(&host, json!([timer]), 2).await?;
    change_manifest(&host, |text| text.replace(r#"path = "ordered""#, r#"path = "renamed""#))?;
    cli(&host, "pack install new.fpk").await?;
    // The event's own run fails in both, so the comparison comes to its timer.
    let preview = cli_json(&host, "pack preview scripted@2 --against 2").await?;
    assert_eq!([&preview["changed"], &preview["after"]["failures"]], [0, 1], "{preview}");
    Ok(())
}

#[tokio::test]
async fn preview_shows_a_new_sleep_that_loses_its_race_as_withdrawn() -> anyhow::Result<()> {
    let (host, _api) = start_with_api(Backend::Sqlite, "").await?;
    run(&host, json!([{"reject_unless": "2"}, {"race": [{"sleep": 9_000}, {"sleep": 5}]}, {"sleep": 20_000}]), 1)
        .await?;
    let after = cli_json(&host, "pack preview new.fpk").await?["differences"][0]["after"].take();
    assert_eq!([0, 1, 2].map(|step| text(&after["steps"][step]["result"])), ["withdrawn", "ok", "ok"], "{after}");
    Ok(())
}

#[tokio::test]
async fn fixture_of_a_replay_measures_its_age_from_the_replay() -> anyhow::Result<()> {
    let (host, _api) = start_with_api(Backend::Sqlite, "").await?;
    let dead = run(&host, json!([{"reject_unless": "2"}, call("/a")]), 1).await?;
    cli(&host, "pack install new.fpk --activate").await?;
    cli(&host, &format!("run replay {}", text(&dead["id"]))).await?;
    let replay = ended(&host, &dead["runs"][0]).await?["runs"][1].take();
    let fixture: Value = serde_json::from_str(&cli(&host, &format!("event fixture {}", text(&dead["id"]))).await?)?;
    assert!(replay["step_count"] == 1 && text(&fixture["start"]) >= text(&replay["created_at"]), "{fixture}");
    Ok(())
}

#[tokio::test]
async fn drain_checks_a_run_with_the_state_that_it_has_recorded() -> anyhow::Result<()> {
    let (host, _api) = start_with_api(Backend::Sqlite, "").await?;
    run(&host, json!(["increment"]), 1).await?;
    let waiting = start_waiting(&host, "k", json!([write("/pay{state}"), wait_for("a")]), 2).await?;
    change_manifest(&host, |text| text.replace("[state]\nmax_kib = 1", ""))?;
    cli(&host, "pack install new.fpk --activate").await?;
    assert_eq!(cli_json(&host, "pack drain scripted@1 --to 2").await?["rows"], 1);
    cli(&host, "run signal scripted go a --tenant demo").await?;
    let run = ended(&host, &waiting).await?["runs"][0].take();
    assert!(run["status"] == "succeeded" && run["generation"] == 2, "{run}");
    Ok(())
}

#[tokio::test]
async fn drain_blames_the_changed_write_of_a_race() -> anyhow::Result<()> {
    let (host, _api) = start_with_api(Backend::Sqlite, "").await?;
    // The wait loses the race and is withdrawn. The write changes within the race, or after it.
    let mut pay = write("/pay{setting}");
    pay["call"]["body"] = "amount=7".into();
    let within = json!([{"race": [wait_for("a"), pay]}, wait_for("b")]);
    let after = json!([{"race": [wait_for("c"), write("/same")]}, write("/pay{setting}"), wait_for("d")]);
    start_waiting(&host, "within", within, 3).await?;
    start_waiting(&host, "after", after, 4).await?;
    cli(&host, "pack install new.fpk --activate").await?;
    let report = cli_json(&host, "pack drain scripted@1 --to 2 --dry-run").await?;
    let conflicts = report["conflicts"].as_array().into_iter().flatten();
    let shown =
        Vec::from_iter(conflicts.map(|it| json!([it["step"], it["recorded"]["request"], it["requested"]["request"]])));
    assert_eq!(shown, [json!([1, "POST /pay", "POST /pay2"]), json!([2, "POST /pay", "POST /pay2"])], "{report}");
    for side in ["recorded", "requested"] {
        assert!(report["conflicts"][0][side]["body"].to_string().contains("amount=7"), "{report}");
    }
    Ok(())
}

#[tokio::test]
async fn drain_shows_the_old_body_against_the_new() -> anyhow::Result<()> {
    let (host, _api) = start_with_api(Backend::Sqlite, "").await?;
    let pay = json!({"call": {"to": "sink", "method": "POST", "path": "/pay", "body": "amount=7{setting};"}});
    start_waiting(&host, "k", json!([{"race": [wait_for("a"), pay]}, wait_for("b")]), 3).await?;
    cli(&host, "pack install new.fpk --activate").await?;
    let report = cli(&host, "pack drain scripted@1 --to 2 --dry-run").await?;
    assert!(report.contains("POST /pay to sink"), "{report}");
    for (sign, body) in [('-', "amount=7;"), ('+', "amount=72;")] {
        assert!(report.lines().any(|line| line.trim_start().starts_with(sign) && line.contains(body)), "{report}");
    }
    Ok(())
}

#[tokio::test]
async fn replay_shows_the_write_that_it_would_repeat() -> anyhow::Result<()> {
    let (host, _api) = start_with_api(Backend::Sqlite, "").await?;
    let changed = run(&host, json!([write("/pay{setting}"), {"reject_unless": "2"}]), 1).await?;
    let same = run_for(&host, "other", json!([write("/same"), {"reject_unless": "2"}]), 1).await?;
    cli(&host, "pack install new.fpk --activate").await?;

    let counted = cli_json(&host, "run replay --status failed --dry-run").await?;
    assert_eq!((&counted["matched"], &counted["skipped"]), (&json!(2), &json!({"would_repeat": 1})));
    let conflict = &counted["conflicts"][0];
    assert_eq!([&conflict["recorded"]["request"], &conflict["requested"]["request"]], ["POST /pay", "POST /pay2"]);
    let refusal = cli(&host, &format!("run replay {} --from-start", text(&same["id"]))).await.unwrap_err().to_string();
    assert!(refusal.contains("starts over") && refusal.contains("--allow-repeats"), "{refusal}");
    let refusal = cli(&host, "run replay --status failed").await.unwrap_err().to_string();
    assert!(refusal.contains("1 of 2 runs replayed") && refusal.contains("POST /pay2"), "{refusal}");
    assert_eq!(ended(&host, &same["runs"][0]).await?["runs"][1]["status"], "succeeded");

    // The executor agrees with the dry run.
    post(host.deployment.host.admin, "/api/v1/runs/replay", &json!({"ids": [changed["runs"][0]["id"]]})).await?;
    assert_eq!(ended(&host, &changed["runs"][0]).await?["runs"][1]["failure"]["class"], "repeated_write");
    assert_eq!(host.sink.received().len(), 2);
    cli(&host, &format!("run replay {} --allow-repeats", text(&changed["id"]))).await?;
    assert_eq!(ended(&host, &changed["runs"][0]).await?["runs"][2]["status"], "succeeded");
    assert_eq!(host.sink.received().len(), 3);
    Ok(())
}

#[tokio::test]
async fn forecast_of_a_replay_from_a_step_guards_the_writes_on_both_sides() -> anyhow::Result<()> {
    let (host, _api) = start_with_api(Backend::Sqlite, "").await?;
    let changed = run(&host, json!([write("/pay{setting}"), call("/read")]), 1).await?;
    let ops = json!([call("/read"), write("/same"), call("/read"), write("/late{setting}")]);
    let same = run_for(&host, "other", ops, 1).await?;
    cli(&host, "pack install new.fpk --activate").await?;
    let replay = async |event: &Value, flags| cli(&host, &format!("run replay {} {flags}", text(&event["id"]))).await;

    let refusal = replay(&changed, "--from-step 1").await.unwrap_err().to_string();
    assert!(refusal.contains("step 0 may have taken effect") && refusal.contains("POST /pay2"), "{refusal}");
    let refusal = replay(&same, "--from-step 2").await.unwrap_err().to_string();
    assert!(refusal.contains("step 3 may have taken effect, and the replay starts over from step 2"), "{refusal}");
    replay(&same, "--from-step 2 --allow-repeats").await?;
    assert_eq!(ended(&host, &same["runs"][0]).await?["runs"][1]["status"], "succeeded");
    assert_eq!(host.sink.received().len(), 8);
    Ok(())
}

mod smoke {
    use super::*;

    #[tokio::test]
    async fn preview_diffs_requests_without_sending() -> anyhow::Result<()> {
        let host = Harness::start(&["scripted"]).await?;
        run(&host, json!(["increment", call("/same")]), 1).await?;
        run(&host, json!([call("/{state}?v={setting}"), call("/same"), call("/x{setting}"), "increment"]), 1).await?;
        run(&host, json!([{"set_timer": {"name": "t", "ms": 0, "ops": [call("/t{setting}")]}}]), 2).await?;
        let pack = PackFile::parse(&fs::read(paths::pack("scripted"))?)?;
        let manifest = pack.manifest_text.replace(r#"value = """#, r#"value = "2""#);
        fs::write(host.deployment.path().join("new.fpk"), PackFile::encode(&manifest, &pack.component)?)?;

        let preview = cli_json(&host, "pack preview new.fpk").await?;
        assert!(
            preview["events"] == 3 && preview["changed"] == 2 && preview["differences"][0]["timer"] == "t",
            "{preview}"
        );
        let Value::Object(difference) = &preview["differences"][1] else { panic!("{preview}") };
        let requests = |side: &str| [0, 1, 2].map(|step| difference[side]["steps"][step]["request"].clone());
        assert_eq!(requests("before"), ["GET /1?v=", "GET /same", "GET /x"]);
        assert_eq!(requests("after"), ["GET /1?v=2", "GET /same", "GET /x2"]);
        assert!(difference["before"]["note"].is_string() && difference["after"]["waiting"].is_string());
        assert_eq!(host.sink.received().len(), 5);
        Ok(())
    }

    #[tokio::test]
    async fn verify_and_exported_fixtures_reproduce_a_run() -> anyhow::Result<()> {
        let host = Harness::start(&["scripted"]).await?;
        cli(&host, "pack settings scripted --tenant demo value=old").await?;
        run(&host, json!(["increment"]), 1).await?;
        let step = call("/{state}/{setting}/{random}/{now}");
        let timer = json!({"set_timer": {"name": "t", "ms": 0, "ops": [step, step, "increment"]}});
        let event = run(&host, json!([step, step, "increment", timer]), 2).await?;
        let id = event["id"].as_str().context("no ID")?;
        cli(&host, "pack settings scripted --tenant demo value=new").await?;
        let verification = cli_json(&host, &format!("event verify {id}")).await?;
        assert_eq!(verification["same"], 2, "{verification}");

        let dir = write_sources(&host)?;
        let timer_run = event["runs"][1]["id"].as_str().context("no ID")?;
        for (run, target) in [id, timer_run].into_iter().enumerate() {
            let fixture = cli(&host, &format!("event fixture {target}")).await?;
            fs::write(dir.join(format!("fixtures/{run}.request.json")), fixture)?;
        }
        cli(&host, "pack test pack --bless").await?;
        for run in 0..2 {
            let expected: Value =
                serde_json::from_slice(&fs::read(dir.join(format!("fixtures/{run}.expected.json")))?)?;
            let (simulated, real) = (&expected[0]["events"][0], &event["runs"][run]);
            assert_eq!(simulated["note"], real["note"]);
            assert_eq!(
                simulated["steps"][1]["request"],
                format!("GET {}", real["steps"][1]["path"].as_str().context("no step")?)
            );
        }
        assert_eq!(host.sink.received().len(), 4);
        Ok(())
    }

    /// A drain does not move an execution that would have to start over, change a write that has succeeded or go on
    /// without it.
    #[apply(all_but_oceanbase)]
    #[tokio::test(flavor = "multi_thread")]
    async fn drain_moves_only_runs_that_can_go_on() -> anyhow::Result<()> {
        let (host, _api) = start_with_api(Backend::current(), "").await?;
        let same = start_waiting(&host, "a", json!([write("/same"), wait_for("a")]), 2).await?;
        let changed = start_waiting(&host, "b", json!([write("/pay{setting}"), wait_for("b")]), 2).await?;
        let child = json!({"child": {"ops": [call("/read{setting}"), wait_for("c"), {"result": 3}]}});
        let parent = start_waiting(&host, "c", json!([child]), 1).await?;
        let waiting = async || host.admin().get("/api/v1/runs?flow=child").await;
        wait::until("the child waits", waiting, |list| list["items"][0]["waiting"]["reason"] == "signal").await?;
        cli(&host, "pack install new.fpk --activate").await?;

        let counts =
            |report: Value| ["rows", "replayed", "would_repeat", "remaining"].map(|name| report[name].as_u64());
        let drain = "pack drain scripted@1 --to 2";
        assert_eq!(counts(cli_json(&host, &format!("{drain} --dry-run")).await?), [2, 1, 1, 4].map(Some));
        let refusal = cli(&host, drain).await.unwrap_err().to_string();
        assert!(refusal.contains("POST /pay2") && refusal.contains("1 remain on scripted@1"), "{refusal}");
        assert_eq!(counts(cli_json(&host, &format!("{drain} --allow-repeats")).await?), [0, 1, 0, 0].map(Some));

        for (key, run) in [("a", &same), ("b", &changed), ("c", &parent)] {
            cli(&host, &format!("run signal scripted go {key} --tenant demo")).await?;
            let event = ended(&host, run).await?;
            assert!(latest_run(&event)["status"] == "succeeded" && latest_run(&event)["generation"] == 2, "{event}");
            assert_eq!(event["runs"].as_array().map(Vec::len), Some(1), "a drain creates no run");
        }
        assert_eq!(ended(&host, &parent).await?["runs"][0]["note"], r#"["result 3"]"#);
        assert_eq!(host.sink.received().len(), 5);
        Ok(())
    }
}
