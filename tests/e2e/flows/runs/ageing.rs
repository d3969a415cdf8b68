//! What happens to a host over weeks and months: retention, the unloading of idle code, searches and erasure. The tests
//! set the clocks of the host and its database ahead.

mod campaign;
mod erasure;

use forebay_testkit::clock::ShiftedClock;
use forebay_testkit::database::{self, Backend, DatabaseServer, Product, ServerOptions};

use super::*;
use crate::operations::doctor::await_finding;

const DAY_MS: u64 = 86_400_000;

fn tag(tag: &str) -> Value {
    json!({"tag": tag})
}

/// A host whose clock, like that of its database, can be set ahead.
struct AgeingHost {
    host: Host,
    server: Option<DatabaseServer>,
    clock: ShiftedClock,
}

impl AgeingHost {
    /// Returns a host that has yet to be started.
    async fn prepare(manifest: &str, settings: &str) -> anyhow::Result<Self> {
        let clock = ShiftedClock::new()?;
        let mut env = TestEnv::prepare(&[LIMITS, ROUTES, manifest].concat(), settings).await?;
        env.harness.deployment.host.env.extend(clock.env());
        env.set_env(&[("FOREBAY_RETENTION_START_AFTER_SECONDS", "0"), ("FOREBAY_TIMELINE_CLOCK_JUMP_SECONDS", "0")]);
        let mut server = None;
        if Backend::current() == Backend::Postgres {
            let arguments = vec!["--shared_preload_libraries=pg_stat_statements".to_owned()];
            let options = ServerOptions { env: clock.env().into(), arguments, ..ServerOptions::default() };
            let server = server.insert(DatabaseServer::start_with(Product::Postgres, options)?);
            server.execute("CREATE EXTENSION pg_stat_statements")?;
            env.set_env(&[("FOREBAY_DATABASE_URL", &server.create_database()?)]);
        }
        Ok(Self { host: Host { env, pack: "scripted", peer: None }, server, clock })
    }

    async fn start(manifest: &str, settings: &str) -> anyhow::Result<Self> {
        let mut ageing = Self::prepare(manifest, settings).await?;
        ageing.host.env.harness.restart().await?;
        Ok(ageing)
    }

    /// Sets the clock this many days ahead of the real one, and waits for a pass of retention.
    async fn go_to_day(&self, day: u32) -> anyhow::Result<()> {
        self.clock.set_offset(i64::from(day) * 86_400)?;
        let now = Env::system().now().shifted(i64::from(day) * DAY_MS as i64);
        let has_passed =
            |status: &Value| status["phase"] == "idle" && time(&status["last_pass_at"]).is_ok_and(|at| at >= now);
        wait::until("retention has passed", async || self.host.retention().await, has_passed).await.map(drop)
    }
}

impl Host {
    async fn retention(&self) -> anyhow::Result<Value> {
        Ok(self.env.harness.admin().get("/api/v1/stats?retention=true").await?["retention"].take())
    }

    async fn search(&self, filter: &str) -> anyhow::Result<Vec<Value>> {
        Ok(serde_json::from_value(
            self.env.harness.admin().get(&format!("/api/v1/events?{filter}")).await?["items"].take(),
        )?)
    }

    fn database_url(&self) -> Option<&str> {
        let env = &self.env.harness.deployment.host.env;
        env.iter().find(|(name, _)| *name == "FOREBAY_DATABASE_URL").map(|(_, url)| url.as_str())
    }

    /// Returns the only column of a query's rows, which must be text.
    async fn query(&self, sql: &str) -> anyhow::Result<Vec<String>> {
        if let Some(url) = self.database_url() {
            return database::query(url, sql);
        }
        let file = self.env.harness.deployment.host.data.join("forebay.sqlite");
        let mut connection = SqliteConnectOptions::new().filename(file).read_only(true).connect().await?;
        Ok(sqlx::query_scalar(sqlx::AssertSqlSafe(sql)).fetch_all(&mut connection).await?)
    }

    async fn count(&self, rows: &str) -> anyhow::Result<u64> {
        Ok(self.query(&format!("SELECT concat(count(*)) FROM {rows}")).await?[0].parse()?)
    }

    /// Returns the name of each table with each of its columns, as `table.column`.
    async fn columns(&self) -> anyhow::Result<Vec<String>> {
        let of_server =
            "SELECT concat(table_name, '.', column_name) FROM information_schema.columns WHERE table_schema";
        self.query(&match Backend::current() {
            Backend::Sqlite => {
                "SELECT t.name || '.' || c.name FROM sqlite_schema t, pragma_table_info(t.name) c".to_owned()
            }
            Backend::Postgres => format!("{of_server} = current_schema()"),
            _ => format!("{of_server} = database()"),
        })
        .await
    }

    /// Installs and activates the same component as another pack, which has no routes.
    async fn add_pack(&self, name: &str) -> anyhow::Result<()> {
        let head = |manifest: &str| manifest.split("[[routes]]").next().unwrap_or_default().replace("scripted", name);
        self.deploy("", head).await.map(drop)
    }

    async fn generations(&self) -> anyhow::Result<Vec<String>> {
        let packs = self.env.harness.admin().get("/api/v1/packs").await?;
        let items = packs["items"].as_array().into_iter().flatten();
        Ok(items.map(|item| format!("{} {}", item["generation"], item["stage"]).replace('"', "")).collect())
    }
}

/// Returns the paths of all files below `directory`.
fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// A run that waits for a request which is being retried has the status `retrying`, and is listed with the last error.
/// After a minute, it is reported as *stuck* in a finding, a metric and a notification.
#[tokio::test(flavor = "multi_thread")]
async fn run_whose_request_keeps_failing_is_listed_and_reported() -> anyhow::Result<()> {
    let mut ageing = AgeingHost::prepare("", "[notifications]\ndestination = 'sink'").await?;
    crate::support::harness::edit_config(&ageing.host.env.harness, |text| {
        text.replace("attempts_max = 4", "attempts_max = 1000")
    })?;
    ageing.host.env.harness.restart().await?;
    let host = &ageing.host;
    let run = host.begin(json!([call("/500")])).await?;
    let found =
        wait::until("the run is listed", async || host.find_runs("status=retrying").await, |runs| runs.len() == 1);
    let found = found.await?.remove(0);
    assert!(found["id"] == run && found["request_error"] == "`api` responded with 500", "{found}");
    assert_eq!(host.find_runs("status=waiting").await?.len(), 0);

    ageing.clock.set_offset(90)?;
    await_finding(&host.env.harness, "stuck runs", "status 500").await?;
    assert_eq!(host.find_runs("stuck=true").await?[0]["id"], run);
    host.env.await_sum("forebay_stuck_runs", "", 1).await?;
    let reports = async || {
        Ok(String::from_iter(host.env.harness.sink.received().iter().map(|sent| String::from_utf8_lossy(&sent.body))))
    };
    let report = wait::until("it is reported", reports, |bodies| bodies.contains("forebay.run.stuck")).await?;
    assert!(report.contains(&run) && report.contains(r#""cause":"failing""#), "{report}");
    host.api(&format!("runs/{run}/cancel?force=true"), json!({})).await?;
    host.env.await_sum("forebay_stuck_runs", "", 0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn runs_wait_for_forty_days_through_retention_and_a_kill() -> anyhow::Result<()> {
    let mut ageing = AgeingHost::start("", "").await?;
    let sleeping = ageing.host.begin(json!([call("/before"), sleep(40 * DAY_MS), call("/woke")])).await?;
    let waiting = ageing.host.begin(json!([call("/before"), wait("late")])).await?;
    ageing.host.waiting(&sleeping, "sleep").await?;
    ageing.host.waiting(&waiting, "wait").await?;
    ageing.go_to_day(39).await?;
    assert_eq!(ageing.host.run(json!([sleep(1), call("/other")])).await?, ["slept", "200 other"]);
    assert_eq!(ageing.host.env.count("/woke"), (0, 0));

    ageing.host.env.harness.kill().await?;
    ageing.clock.set_offset(41 * 86_400)?;
    ageing.host.env.harness.restart().await?;
    let host = &ageing.host;
    host.signal("late", 1).await?;
    assert_eq!(host.results(&sleeping).await?, ["200 before", "slept", "200 woke"]);
    assert_eq!(host.results(&waiting).await?, ["200 before".to_owned(), signals::received("late", 1)]);
    assert_eq!(host.env.count("/before"), (2, 2));
    Ok(())
}

/// The journal of a successful execution is deleted after `retention.journals_days`. Its result and its response stay.
/// Such an execution is never mistaken for one without steps, so its replay needs `allow_repeats`.
#[tokio::test(flavor = "multi_thread")]
async fn pruned_run_keeps_its_answer_and_is_not_taken_for_one_without_steps() -> anyhow::Result<()> {
    let ageing = AgeingHost::start("", "").await?;
    let host = &ageing.host;
    let streamed = json!({"call": {"method": "POST", "path": "/answered", "headers": {"forebay-stream": "answer"}}});
    let question = json!({"ops": [{"respond": {"status": 201, "body": "hello"}}, streamed]});
    host.webhook("answering", &question).await?;
    let first = host
        .begin(json!([post("/pay"), {"log": "paid"}, continue_with(&json!([post("/next"), {"result": 7}]))]))
        .await?;
    let last = host.successor(&first).await?;
    let parent =
        host.begin(json!([child(&json!([post("/child"), {"result": 8}])), {"reject_unless": "fixed"}])).await?;
    host.ended(&parent, "failed").await?;
    wait::until("all have ended", async || host.unfinished().await, |runs| *runs == 0).await?;
    ageing.go_to_day(2).await?;
    assert_eq!(host.show(&first).await?["step_count"], 2);
    assert_eq!([host.count("run_feed").await?, host.count("run_feed_chunk").await?], [1, 1]);

    ageing.go_to_day(4).await?;
    assert_eq!([host.count("run_feed").await?, host.count("run_feed_chunk").await?], [0, 0]);
    assert_eq!([host.count("step").await?, host.count("run_log").await?], [2, 0], "the response and the failure stay");
    let pruned = host.show(&first).await?;
    assert_eq!([&pruned["journal_pruned"], &pruned["latest_execution"]], [&json!(true), &json!(last)]);
    assert_eq!(host.env.api("GET", &format!("runs/{first}"), Value::Null).await?["result"], 7);
    assert_eq!(host.webhook("answering", &question).await?.body, "hello");
    for options in ["", "?from_start=true", "?dry_run=true", "?from_step=1&allow_repeats=true"] {
        let result = host.api(&format!("runs/replay{options}"), json!({"ids": [last]})).await?.json()?;
        assert!(result["skipped"][0].to_string().contains("retention.journals_days"), "{options}: {result}");
    }
    host.env.forebay(&format!("run replay {last} --allow-repeats")).await?;
    host.env.await_requests("/api/next", 2).await?;

    ageing.go_to_day(90).await?;
    host.deploy_value("fixed").await?;
    let replays = host.api("runs/replay", json!({"ids": [parent]})).await?.json()?;
    assert_eq!(host.results(&id(&replays["replays"][0]["run_id"])?).await?, ["result 8"]);
    assert_eq!(host.env.count("/child"), (1, 1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn old_generations_and_a_removed_pack_leave_nothing() -> anyhow::Result<()> {
    let mut ageing = AgeingHost::start("[[schedules]]\nname = 'poll'\ncron = '0 0 29 2 *'", "").await?;
    ageing.host.env.run("order-1", json!([{"write_records": [{"key": "k", "value": 1}]}])).await?;
    for value in ["2", "3", "4"] {
        ageing.host.deploy_value(value).await?;
    }
    ageing.go_to_day(31).await?;
    assert_eq!(ageing.host.count("lane").await?, 0);
    // The host is still configured with the first file, which must not undo the deploys.
    ageing.host.env.crash().await?;
    let host = &ageing.host;
    assert_eq!(host.generations().await?, ["4 active", "3 retired"]);

    assert_eq!(host.env.try_forebay("pack remove scripted --yes").await?.status.code(), Some(4));
    host.env.forebay("pack activate scripted@none").await?;
    host.env.forebay("pack remove scripted --yes").await?;
    for day in [62, 93] {
        ageing.go_to_day(day).await?;
    }
    for table in [
        "pack",
        "generation",
        "component_chunk",
        "scoped_record",
        "schedule_cursor",
        "startup_file",
        "work_item_counter",
    ] {
        assert_eq!(host.count(table).await?, 0, "{table}");
    }
    Ok(())
}

/// A generation is loaded when it has work, and unloaded when it has none, even if runs are sleeping on it.
#[apply(super::super::one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn code_is_loaded_only_while_it_has_work() -> anyhow::Result<()> {
    let mut host = Host::start_hosts().await?;
    let mut sleepers = Vec::new();
    for number in 0..6 {
        let run = host.begin(json!([wait(&number.to_string())])).await?;
        host.waiting(&run, "wait").await?;
        sleepers.push(run);
        host.deploy_value(&number.to_string()).await?;
        host.add_pack(&format!("unused-{number}")).await?;
    }
    host.env.await_sum("forebay_guest_generations", "", 4 * host.env.hosts().count() as u32).await?;
    for (number, run) in sleepers.iter().enumerate() {
        host.signal(&number.to_string(), 0).await?;
        assert_eq!(host.ended(run, "succeeded").await?["generation"], number + 1);
    }
    host.pack = "unused-0";
    assert_eq!(host.run(json!([call("/cold")])).await?, ["200 cold"]);
    Ok(())
}

mod smoke {
    use super::*;

    /// The tags are stored even if the flow fails, and pass to successors and replays.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node"]
    async fn tags_find_a_run_its_successor_and_its_replay() -> anyhow::Result<()> {
        for host in [Host::start().await?, Host::start_typescript().await?] {
            let last = json!([tag("stage:2"), {"reject_unless": "never"}]);
            let first = host.begin(json!([tag("order:9007"), child(&json!([])), continue_with(&last)])).await?;
            let failed = host.successor(&first).await?;
            assert_eq!(host.ended(&failed, "failed").await?["tags"], json!(["order:9007", "stage:2"]));
            let found = host.find_runs("tag=order:9007").await?;
            assert!(found.len() == 1 && found[0]["id"] == first && found[0]["execution_id"] == failed, "{found:?}");
            assert!(host.env.forebay("run list --tag stage:2").await?.contains("scripted rejection"));
            assert_eq!(host.find_runs("tag=order:9007&tenant=other").await?.len(), 0);
            let replays = host.api("runs/replay", json!({"ids": [failed]})).await?.json()?;
            assert_eq!(host.show(&id(&replays["replays"][0]["run_id"])?).await?["tags"][0], "order:9007");

            let too_many = Value::from_iter((0..17).map(|number| tag(&number.to_string())));
            assert!(host.failure(too_many).await?.contains("at most 16 tags"));
            assert!(host.failure(json!([tag("a\nb")])).await?.contains("no control characters"));
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn search_cancels_the_child_of_a_run_whose_journal_is_gone() -> anyhow::Result<()> {
    let ageing = AgeingHost::start("", "").await?;
    let host = &ageing.host;
    let parent = host.begin(json!([tag("order"), start(&json!([sleep(20 * DAY_MS)]))])).await?;
    let child = id(&host.ended(&parent, "succeeded").await?["children"][0]["id"])?;
    host.waiting(&child, "sleep").await?;
    ageing.go_to_day(4).await?;
    assert_eq!(host.show(&parent).await?["journal_pruned"], true);
    host.env.forebay("run cancel --tag order").await?;
    assert_ne!(host.show(&child).await?["status"], "waiting");
    Ok(())
}
