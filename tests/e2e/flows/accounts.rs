//! When a tenant connects another account at a provider, the runs, state and records of the old account must not reach
//! the new one. These tests connect with keys. `runs::origins` and `connections` cover OAuth2.

mod origins;

use http::Request;

use super::*;

const SECRET: &str = "the-webhook-secret-of-the-app";
const MANIFEST: &str = "
[settings]
on_tick = '{}'
subscribe = '{}'
unsubscribe = '{}'
[[schedules]]
name = 'poll'
cron = '17 3 29 2 *'
app = 'crm'
[[schedules]]
name = 'digest'
cron = '17 3 29 2 *'
app = 'chat'
[[routes]]
path = 'hook'
verify = 'gitlab'
registered = true
ordering = 'source'
source_key = { pointer = '/key' }
failed_head = { failed = 'block' }
[[routes]]
path = 'go'
verify = 'gitlab'
app = 'crm'
account = { pointer = '/account' }
signal = 'go'
source_key = { pointer = '/key' }
";
const CONNECT_FLOW: &str = "[[connections]]\napp = 'crm'\non_connect = 'subscribe'\n";
const DESTINATION: &str = "credential = 'crm'
headers = { x-version = '2', accept = 'application/vnd.crm+json' }
response_rules = [{ statuses = [200], pointer = '/error', equals = ['invalid_auth'], means = 'unauthorized' }]";

/// A host with the apps `crm` and `chat`, both of them forms. The destination `api` uses `crm`.
struct Host(TestEnv);

fn wait_for(key: &str) -> Value {
    json!({"wait": {"name": "go", "key": key}})
}

fn post(path: &str) -> Value {
    json!({"call": {"method": "POST", "path": path}})
}

fn put_record(key: &str) -> Value {
    json!({"write_records": [{"key": key, "value": 1}]})
}

fn register_hook() -> Value {
    json!({"call": {"method": "POST", "path": "/hooks", "body": "FOREBAY_ROUTE_SECRET", "registers": "hook"}})
}

impl Host {
    /// `account` is the template of the apps' accounts, or null.
    async fn start(account: Value) -> anyhow::Result<Self> {
        Self::start_with(account, "").await
    }

    /// Like [`Self::start`], with further tables in the manifest.
    async fn start_with(account: Value, tables: &str) -> anyhow::Result<Self> {
        Self::start_with_retries(account, tables, API_SETTINGS).await
    }

    /// Like [`Self::start_with`], with `retries` in place of the [`API_SETTINGS`].
    async fn start_with_retries(account: Value, tables: &str, retries: &str) -> anyhow::Result<Self> {
        let mut env = TestEnv::prepare(&format!("{MANIFEST}{tables}"), "").await?;
        let path = &env.harness.deployment.host.config;
        let config = std::fs::read_to_string(path)?.replace(API_SETTINGS, &format!("{retries}\n{DESTINATION}"));
        std::fs::write(path, config)?;
        env.start_hosts().await?;
        let form = json!({
            "type": "form", "fields": [{"name": "key"}], "credential": {"type": "bearer", "token": "{key}"},
            "check": format!("http://{}/me", env.api.address), "account": account, "webhook_secrets": [SECRET],
        });
        for app in ["crm", "chat"] {
            env.api("PUT", &format!("credentials/{app}?shared=true"), form.clone()).await?;
        }
        Ok(Self(env))
    }

    async fn enter(&self, app: &str, key: &str, checked: Value) -> anyhow::Result<HttpResponse> {
        let body = checked.to_string().into();
        self.0.answer("/me", Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body });
        let connection = json!({"fields": {"key": key}});
        self.0.try_api("PUT", &format!("connections/{app}?tenant={TENANT}"), connection).await
    }

    async fn connect(&self, app: &str, account: &str) -> anyhow::Result<()> {
        let response = self.enter(app, &format!("key-of-{account}"), json!({"id": account})).await?;
        ensure!(response.status == 200, "{response:?}");
        Ok(())
    }

    /// Connects `account` to `crm` under the name `work`.
    async fn connect_work(&self, account: &str) -> anyhow::Result<()> {
        let body = json!({"id": account}).to_string().into();
        self.0.answer("/me", Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body });
        let connection = json!({"fields": {"key": format!("key-of-{account}")}});
        self.0.api("PUT", &format!("connections/crm?tenant={TENANT}&connection=work"), connection).await.map(drop)
    }

    async fn set_connect_flow(&self, ops: Value) -> anyhow::Result<()> {
        let script = json!({"ops": ops});
        self.0.forebay(&format!("pack settings scripted --tenant {TENANT} subscribe={script}")).await.map(drop)
    }

    /// Waits until the connection to `crm` has no flows running, and returns its state, which is null if it is gone.
    async fn settled(&self) -> anyhow::Result<Value> {
        let path = format!("connections/crm?tenant={TENANT}");
        let state = async || Ok(self.0.try_api("GET", &path, Value::Null).await?.json()?["status"].clone());
        wait::until("the flows end", state, |state| *state != "connecting" && *state != "disconnecting").await
    }

    /// Returns the secret that was last registered.
    fn registered_secret(&self) -> anyhow::Result<String> {
        let requests = self.0.requests.lock();
        let request = requests.iter().rfind(|request| request.path == "/api/hooks").context("no registration")?;
        Ok(String::from_utf8(request.body.to_vec())?)
    }

    /// Sends a script to the registered route, and returns its event.
    async fn deliver(&self, secret: &str, ops: Value) -> anyhow::Result<String> {
        self.webhook(&format!("/in/{TENANT}/hook"), secret, json!({"key": "1", "ops": ops})).await?;
        // The response of this provider's preset names no events.
        let events = self.0.harness.admin().events().await?;
        let newest = events.iter().find(|event| event["route"] == "hook").context("no event")?;
        Ok(newest["id"].as_str().context("no ID")?.to_owned())
    }

    async fn disconnect(&self) -> anyhow::Result<()> {
        self.0.api("DELETE", &format!("connections/crm?tenant={TENANT}"), Value::Null).await.map(drop)
    }

    async fn switch_to(&self, account: &str) -> anyhow::Result<()> {
        self.disconnect().await?;
        self.connect("crm", account).await
    }

    async fn signal(&self, key: &str) -> anyhow::Result<()> {
        self.0.forebay(&format!("run signal scripted go {key} --tenant {TENANT}")).await.map(drop)
    }

    /// Runs a tick of a schedule with this script, and returns its results.
    async fn tick(&self, schedule: &str, ops: Value) -> anyhow::Result<Vec<String>> {
        let script = json!({"ops": ops});
        self.0.forebay(&format!("pack settings scripted --tenant {TENANT} on_tick={script}")).await?;
        // Any host may run it. This request makes each of them reload its settings.
        for host in self.0.hosts() {
            host.admin().get(&format!("/api/v1/packs/scripted/settings/{TENANT}")).await?;
        }
        let start = json!({"pack": "scripted", "flow": schedule});
        let run = self.0.api("POST", &format!("runs?tenant={TENANT}"), start).await?;
        let run = self.ended(&run["id"]).await?;
        Ok(serde_json::from_str(run["note"].as_str().with_context(|| run.to_string())?)?)
    }

    async fn ended(&self, run: &Value) -> anyhow::Result<Value> {
        let path = format!("/api/v1/executions/{}", run.as_str().context("no run")?);
        let show = async || self.0.harness.admin().get(&path).await;
        wait::until("the run ends", show, |run| run["finished_at"].is_string()).await
    }

    async fn webhook(&self, path: &str, secret: &str, body: Value) -> anyhow::Result<()> {
        let request = Request::post(path).header("host", "forebay").header("x-gitlab-token", secret);
        let mut connection = Connection::open(self.0.harness.deployment.host.intake).await?;
        let response = connection.send(request.body(body.to_string().into())?).await?;
        ensure!(response.status.is_success(), "{response:?}");
        Ok(())
    }

    /// Returns the paths that have been requested with the key of `account`, apart from the checks.
    fn paths_of(&self, account: &str) -> Vec<String> {
        let key = format!("Bearer key-of-{account}");
        let mut requests = self.0.requests.lock().clone();
        requests.retain(|request| request.path != "/me" && request.headers["authorization"] == key);
        requests.into_iter().map(|request| request.path).collect()
    }
}

/// Work never uses another account than the one that it has bound. This includes its children, successors, timers,
/// messages and compensations.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn nothing_that_began_under_one_account_reaches_the_next() -> anyhow::Result<()> {
    let host = Host::start("{/id}".into()).await?;
    let env = &host.0;
    host.connect("crm", "a").await?;
    let old = json!([post("/old")]);
    let rest = json!([post("/old"), {"child": {"ops": [post("/old"), "return_results"]}}, {"compensate": old}]);
    let ops = json!([post("/first"), wait_for("job"), {"seq": rest}, {"emit": "api"}, {"continue": {"ops": old}}]);
    let job = env.send("job", ops).await?;
    let timed = env.send("timed", json!([timer("later", 0, &json!([wait_for("timer"), post("/old")]))])).await?;
    env.finished(&timed, 0).await?;
    let latch = Latch::default();
    env.answer("/api/lost", Reply::After(latch.clone(), Box::new(Reply::Hangup)));
    let in_flight = env.send("lost", json!([post("/lost")])).await?;
    env.await_requests("/api/first", 1).await?;
    env.await_requests("/api/lost", 1).await?;
    let delayed = env.send_messages(TENANT, 1, json!({"destination": "api", "delay_ms": 3_600_000})).await?;

    host.switch_to("b").await?;
    // A host that still has the old key must not use it for this, and has the new one afterwards.
    assert_eq!(env.run("new", json!([post("/new")])).await?, ["200 new"]);
    // Until it has loaded the change, the other host may send old work to the old account. This request makes it load.
    for host in env.hosts() {
        host.admin().get(&format!("/api/v1/connections/crm?tenant={TENANT}")).await?;
    }
    latch.open();
    host.signal("job").await?;
    host.signal("timer").await?;
    env.api("POST", &format!("messages/{}/reschedule", delayed[0]), json!({"delay_ms": 0})).await?;

    assert_eq!(env.results(&job).await?[2..], ["error refused", r#"result ["error refused"]"#, "error refused"]);
    let job = env.finished(&job, 0).await?;
    assert_eq!(job["steps"][2]["error"]["kind"], "account_changed", "{job}");
    let successor = host.ended(&host.ended(&job["id"]).await?["continued_as"]).await?;
    for run in [successor, env.finished(&timed, 1).await?] {
        assert!(run["note"].to_string().contains("error refused"), "{run}");
    }
    // The lost write is held. Sending it again must not reach the new account either.
    let lost = env.item(&in_flight, 0, Value::is_object).await?;
    let resolve = format!("runs/{}/resolve", lost["id"].as_str().unwrap_or_default());
    wait::until("it is resolved", async || env.api("POST", &resolve, json!({"as": "retry"})).await, |_| true).await?;
    assert_eq!(env.results(&in_flight).await?, ["error uncertain"]);
    let is_refused = |message: &&Value| message["state"] == "failed" && message["kind"] == "message";
    let messages = async || env.harness.admin().messages().await;
    wait::until("both messages fail", messages, |all| all.iter().filter(is_refused).count() == 2).await?;
    let message = env.api("GET", &format!("messages/{}", delayed[0]), Value::Null).await?;
    assert!(message["error"].to_string().contains("account_changed"), "{message}");
    assert_eq!(host.paths_of("b"), ["/api/new"]);
    assert_eq!(host.paths_of("a").len(), 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_found_by_name_or_id_until_they_are_erased() -> anyhow::Result<()> {
    let host = Host::start("{/id}".into()).await?;
    let env = &host.0;
    let path = |query: &str| format!("connections/crm?tenant={TENANT}{query}");
    let set = async |name: &str, account: &str| {
        let body = json!({"id": account}).to_string().into();
        env.answer("/me", Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body });
        let file = env.harness.deployment.host.config.with_file_name("key");
        std::fs::write(&file, format!("key-{name}"))?;
        let target = format!("crm --tenant {TENANT} --connection {name}");
        env.forebay(&format!("connection set {target} fields.key=@{}", file.display())).await
    };
    // Pages through the list one connection at a time.
    let listed = async |filter: &str| {
        let mut found = Vec::new();
        let mut after = String::new();
        loop {
            let page =
                env.api("GET", &format!("connections?tenant={TENANT}&limit=1{filter}{after}"), Value::Null).await?;
            found.extend(page["items"].as_array().into_iter().flatten().map(|item| item["id"].clone()));
            let Some(next) = page["next"].as_str() else { return anyhow::Ok(found) };
            after = format!("&after={next}");
        }
    };
    for (name, account) in [("home", "a"), ("shop", "b"), ("work", "c")] {
        set(name, account).await?;
    }
    assert!(set("other", "a").await?.contains("home"), "a known account renews its connection");
    assert_eq!(listed("").await?, ["crm.1", "crm.2", "crm.3"]);
    assert_eq!(listed("&app=crm&account=b").await?, ["crm.2"]);
    assert_eq!(env.api("GET", &path("&connection=crm.3"), Value::Null).await?["name"], "work");
    for method in ["GET", "DELETE"] {
        let missing = env.try_api(method, &path(""), Value::Null).await?;
        assert!(
            missing.status == 404 && String::from_utf8_lossy(&missing.body).contains("`home`, `shop`"),
            "{missing:?}"
        );
    }

    for name in ["shop", "work"] {
        env.forebay(&format!("connection delete crm --tenant {TENANT} --connection {name}")).await?;
    }
    assert_eq!(env.try_api("GET", &path("&connection=shop"), Value::Null).await?.status, 404);
    assert_eq!(env.api("GET", &path("&connection=crm.2"), Value::Null).await?["status"], "removed");
    assert_eq!(listed("&status=removed").await?, ["crm.2", "crm.3"]);
    env.forebay(&format!("connection delete crm --tenant {TENANT} --connection crm.2 --erase")).await?;
    assert_eq!(listed("&status=removed").await?, ["crm.3"]);
    assert_eq!(env.try_api("PUT", &path("&connection=crm.2"), json!({"fields": {"key": "k"}})).await?.status, 404);
    set("crm.3", "c").await?;
    assert_eq!(listed("").await?, ["crm.1", "crm.3"]);
    Ok(())
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn message_goes_through_its_connection_while_another_is_throttled() -> anyhow::Result<()> {
    let host = Host::start_with_retries("{/id}".into(), "", "retry_max_ms = 3_600_000").await?;
    let env = &host.0;
    host.connect("crm", "a").await?;
    host.connect_work("b").await?;
    let send = async |connection: Value| {
        let message = json!({"destination": "api", "body": {}, "connection": connection});
        env.try_api("POST", &format!("messages?tenant={TENANT}"), message).await
    };
    for (connection, expected) in
        [(Value::Null, "several connections"), ("home".into(), "home"), ("chat.1".into(), "chat.1")]
    {
        let refusal = send(connection).await?;
        assert!(refusal.status == 422 && String::from_utf8_lossy(&refusal.body).contains(expected), "{refusal:?}");
    }

    let headers = HeaderMap::from_iter([(http::header::RETRY_AFTER, 3_600.into())]);
    env.answer("/api", Reply::Custom { status: StatusCode::TOO_MANY_REQUESTS, headers, body: "".into() });
    env.forebay(&format!("message send --tenant {TENANT} --to api --connection work --body 1")).await?;
    let messages = async || env.harness.admin().messages().await;
    let all = wait::until("it is throttled", messages, |all| all.iter().any(|one| one["state"] == "retrying")).await?;
    let throttled =
        env.api("GET", &format!("messages/{}?why=true", all[0]["id"].as_str().context("no ID")?), Value::Null).await?;
    assert_eq!(throttled["connection"], 2);
    assert_eq!(throttled["diagnosis"]["lane"], format!("{TENANT}/api@2"));

    env.answer("/api", Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: "".into() });
    send("crm.2".into()).await?;
    send("default".into()).await?;
    wait::until("the other is sent", messages, |all| all.iter().any(|one| one["state"] == "published")).await?;
    assert_eq!([host.paths_of("a").len(), host.paths_of("b").len()], [1, 1]);
    Ok(())
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn new_account_starts_afresh_and_leaves_the_old_records() -> anyhow::Result<()> {
    let host = Host::start("{/id}".into()).await?;
    let env = &host.0;
    host.connect("crm", "a").await?;
    host.connect("chat", "a").await?;
    host.tick("poll", json!(["increment", put_record("r/1"), put_record("r/2"), put_record("r/3")])).await?;
    host.tick("digest", json!(["increment", put_record("chat")])).await?;
    env.run("own", json!(["increment", put_record("own")])).await?;
    host.switch_to("a").await?;
    assert_eq!(host.tick("poll", json!(["get_state", {"get_records": ["r/1"]}])).await?, ["1", "records r/1=1"]);
    let feed = format!("records/changes?tenant={TENANT}&pack=scripted");
    let page = env.api("GET", &feed, Value::Null).await?;
    let feed = format!("{feed}&cursor={}", page["cursor"].as_str().context("no cursor")?);
    let writer = env.send("writer", json!([wait_for("late"), put_record("r/4")])).await?;
    let counter = env.send("own", json!([wait_for("late"), "increment"])).await?;

    host.switch_to("b").await?;
    host.signal("late").await?;
    host.signal("late").await?;
    assert_eq!(env.results(&writer).await?[1], "error refused");
    assert_eq!(env.finished(&counter, 0).await?["failure"]["class"], "account_changed");
    env.await_sum("forebay_executions_total", "account_changed", 1).await?;
    let create = json!({"write_records": [{"key": "r/2", "value": 1, "if_unchanged": true}]});
    let list = json!({"list_records": {"prefix": "r/", "limit": 1}});
    let round = |ops: Value| json!({"round": {"prefix": "r/", "ops": ops}});
    let ops = json!(["increment", list, round(json!([create])), round(json!([]))]);
    assert_eq!(host.tick("poll", ops).await?, ["1", "records", "written", "deleted 0", "deleted 1"]);
    let listed = async |options: &str| {
        let table = env.forebay(&format!("record {options} scripted --tenant {TENANT}")).await?;
        anyhow::Ok(["r/1", "r/2", "r/4", "own"].map(|key| table.contains(key)))
    };
    // The feed has the deletion of the new account's own `r/2`.
    for command in ["show", "changes"] {
        assert_eq!(listed(command).await?, [false, command == "changes", false, true]);
        assert_eq!(listed(&format!("{command} --connection crm.1")).await?, [true, true, false, false]);
    }
    assert_eq!(env.try_api("GET", &feed, Value::Null).await?.json()?["error"]["code"], "cursor_expired");
    env.forebay(&format!("record delete scripted r/2 --tenant {TENANT} --connection crm.1")).await?;
    assert_eq!(listed("show --connection crm.1").await?, [true, false, false, false]);
    // Both apps have a `default`.
    for (selector, status) in [("default", 422), ("work", 404), ("crm.3", 404)] {
        let path = format!("records?tenant={TENANT}&pack=scripted&connection={selector}");
        let response = env.try_api("GET", &path, Value::Null).await?;
        assert_eq!(response.status, status, "{response:?}");
    }

    let others = json!(["get_state", {"get_records": ["chat", "own"]}]);
    assert_eq!(host.tick("digest", others.clone()).await?, ["1", "records chat=1 own=1"]);
    assert_eq!(env.run("own", others).await?, ["1", "records chat=1 own=1"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_name_only_a_disconnect_changes_the_account() -> anyhow::Result<()> {
    let host = Host::start(Value::Null).await?;
    let env = &host.0;
    let begin = async |key: &str| env.send(key, json!([wait_for(key), post("/old")])).await;
    let result = async |key: &str, event: &str| {
        host.signal(key).await?;
        anyhow::Ok(env.results(event).await?.remove(1))
    };
    let before_first = begin("first").await?;
    host.connect("crm", "a").await?;
    let before_second = begin("second").await?;
    let renewal = json!({"fields": {"key": "key-of-b"}, "same_account": true});
    env.api("PUT", &format!("connections/crm?tenant={TENANT}"), renewal).await?;
    assert_eq!(result("first", &before_first).await?, "200 old");
    host.switch_to("b").await?;
    assert_eq!(result("second", &before_second).await?, "error refused");

    let before_key = begin("key").await?;
    host.disconnect().await?;
    let key = json!({"type": "bearer", "token": "key-of-c"});
    env.api("PUT", &format!("credentials/crm?tenant={TENANT}"), key).await?;
    assert_eq!(result("key", &before_key).await?, "error refused");
    assert_eq!(env.run("new", json!([post("/new")])).await?, ["200 new"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_key_under_the_name_of_an_app_is_an_account() -> anyhow::Result<()> {
    let host = Host::start("{/id}".into()).await?;
    let env = &host.0;
    let old = env.send("old", json!([post("/first"), wait_for("old"), post("/old")])).await?;
    let key = json!({"type": "bearer", "token": "key-of-a"});
    env.api("PUT", &format!("credentials/crm?tenant={TENANT}"), key).await?;
    env.await_requests("/api/first", 1).await?;
    env.api("DELETE", &format!("credentials/crm?tenant={TENANT}"), Value::Null).await?;
    host.connect("crm", "b").await?;
    host.signal("old").await?;
    assert_eq!(env.results(&old).await?[2], "error refused");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_reconnect_of_the_same_account_hides_no_records() -> anyhow::Result<()> {
    let host = Host::start_with("{/id}".into(), CONNECT_FLOW).await?;
    host.set_connect_flow(json!([put_record("cursor")])).await?;
    host.connect("crm", "a").await?;
    host.settled().await?;
    host.set_connect_flow(json!([put_record("cursor"), {"reject_unless": "never"}])).await?;
    host.enter("crm", "another-key", json!({"id": "a"})).await?;
    host.settled().await?;
    assert_eq!(host.tick("poll", json!([{"get_records": ["cursor"]}])).await?, ["records cursor=1"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_connect_of_another_account_loses_no_records() -> anyhow::Result<()> {
    let host = Host::start_with("{/id}".into(), CONNECT_FLOW).await?;
    host.set_connect_flow(json!([])).await?;
    host.connect("crm", "a").await?;
    host.settled().await?;
    host.tick("poll", json!([put_record("cursor")])).await?;
    host.disconnect().await?;
    host.settled().await?;
    let overwrite = json!({"write_records": [{"key": "cursor", "value": 2}]});
    host.set_connect_flow(json!([overwrite, {"reject_unless": "never"}])).await?;
    host.enter("crm", "key-of-b", json!({"id": "b"})).await?;
    host.settled().await?;

    host.set_connect_flow(json!([])).await?;
    host.connect("crm", "a").await?;
    host.settled().await?;
    assert_eq!(host.tick("poll", json!([{"get_records": ["cursor"]}])).await?, ["records cursor=1"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_grant_leaves_no_secret_on_a_route_of_the_next_account() -> anyhow::Result<()> {
    let host = Host::start_with("{/id}".into(), CONNECT_FLOW).await?;
    let register = json!({"call": {"method": "POST", "path": "/hooks", "registers": "hook", "pointer": "/secret"}});
    for (account, ops) in [("b", json!([register, {"reject_unless": "never"}])), ("a", json!([register]))] {
        let body = json!({"secret": format!("the-long-secret-of-{account}")}).to_string().into();
        host.0.answer("/api/hooks", Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body });
        host.set_connect_flow(ops).await?;
        host.enter("crm", &format!("key-of-{account}"), json!({"id": account})).await?;
        host.settled().await?;
    }
    assert_eq!(host.paths_of("b"), ["/api/hooks"]);
    host.deliver("the-long-secret-of-a", json!([])).await?;
    let refusal = host.deliver("the-long-secret-of-b", json!([])).await.unwrap_err();
    assert!(refusal.to_string().contains("401"), "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn timer_of_a_connect_flow_holds_up_neither_reconnecting_nor_disconnecting() -> anyhow::Result<()> {
    let host = Host::start_with("{/id}".into(), &format!("{CONNECT_FLOW}on_disconnect = 'unsubscribe'\n")).await?;
    let env = &host.0;
    let renew = json!([post("/renewing"), wait_for("renew"), post("/renewed")]);
    host.set_connect_flow(json!([timer("renew", 0, &renew)])).await?;
    host.connect("crm", "a").await?;
    env.await_requests("/api/renewing", 1).await?;

    host.set_connect_flow(json!([post("/subscribe")])).await?;
    host.connect("crm", "a").await?;
    assert_eq!(host.settled().await?, "ready");
    let script = json!({"ops": [post("/unsubscribe")]});
    env.forebay(&format!("pack settings scripted --tenant {TENANT} unsubscribe={script}")).await?;
    host.disconnect().await?;
    host.settled().await?;

    // Now the timer's request waits for a connection.
    host.signal("renew").await?;
    host.connect("crm", "a").await?;
    env.await_requests("/api/renewed", 1).await?;
    let paths = ["/api/renewing", "/api/subscribe", "/api/unsubscribe", "/api/subscribe", "/api/renewed"];
    assert_eq!(host.paths_of("a"), paths);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn late_cleanup_of_a_disconnect_flow_leaves_the_next_connection_alone() -> anyhow::Result<()> {
    const HOUR_MS: u64 = 3_600_000;
    let host = Host::start_with("{/id}".into(), &format!("{CONNECT_FLOW}on_disconnect = 'unsubscribe'\n")).await?;
    let (env, admin) = (&host.0, host.0.harness.admin());
    let renew = timer("renew", HOUR_MS, &json!([post("/renew/{state}")]));
    host.set_connect_flow(json!([{"set_state": "id"}, put_record("subscription"), renew])).await?;
    let script = json!({"ops": [
        {"start": {"ops": [wait_for("child"), {"write_records": [{"key": "subscription"}]}]}},
        {"signal": {"name": "go", "key": "stop"}},
        timer("cleanup", HOUR_MS, &json!(["delete_state", {"cancel_timer": "renew"}])),
    ]});
    env.forebay(&format!("pack settings scripted --tenant {TENANT} unsubscribe={script}")).await?;
    host.connect("crm", "a").await?;
    host.settled().await?;
    host.disconnect().await?;
    host.settled().await?;
    host.connect("crm", "a").await?;
    assert_eq!(host.settled().await?, "ready");

    // The timeout of the child's wait is scheduled too, but has a kind of its own.
    let mut timers = admin.scheduled_messages().await?;
    timers.retain(|message| message["kind"] == "message");
    let [renewal, cleanup] = &timers[..] else { anyhow::bail!("expected two timers: {timers:?}") };
    let fire = async |timer: &Value| {
        let id = timer["id"].as_str().context("no ID")?;
        env.api("POST", &format!("messages/{id}/reschedule"), json!({"delay_ms": 0})).await
    };
    let event_of = async |route: &str| {
        let events = env.api("GET", &format!("events?route={route}"), Value::Null).await?;
        anyhow::Ok(events["items"][0]["id"].as_str().context("no event")?.to_owned())
    };
    fire(cleanup).await?;
    let timer_run = env.finished(&event_of("unsubscribe").await?, 1).await?;
    host.signal("child").await?;
    let child = env.results(&event_of("child").await?).await?;
    assert_eq!(timer_run["status"], "ignored", "{timer_run}");
    assert_eq!(child[1], "error refused");

    fire(renewal).await?;
    env.await_requests("/api/renew/id", 1).await?;
    // The flow has sent its signal in time, so that is still delivered.
    let results = env.run("k", json!([{"get_records": ["subscription"]}, wait_for("stop")])).await?;
    assert_eq!(results, ["records subscription=1", "signal null"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn run_of_a_timer_that_a_connection_has_replaced_does_not_set_it_again() -> anyhow::Result<()> {
    let host = Host::start_with("{/id}".into(), &format!("{CONNECT_FLOW}on_disconnect = 'unsubscribe'\n")).await?;
    let env = &host.0;
    let script = json!({"ops": [{"cancel_timer": "renew"}]});
    env.forebay(&format!("pack settings scripted --tenant {TENANT} unsubscribe={script}")).await?;
    let renew = json!([post("/renewing"), wait_for("renew"), timer("renew", 0, &json!([post("/stale")]))]);
    host.set_connect_flow(json!([timer("renew", 0, &renew)])).await?;
    let release = async |count: usize| {
        host.settled().await?;
        host.signal("renew").await?;
        let failed =
            async || env.harness.admin().list_all("/api/v1/runs", "&status=failed&failure=account_changed").await;
        wait::until("the timer's run fails", failed, |runs| runs.len() == count).await
    };
    host.connect("crm", "a").await?;
    env.await_requests("/api/renewing", 1).await?;

    host.connect("crm", "a").await?;
    release(1).await?;
    env.await_requests("/api/renewing", 2).await?;
    host.disconnect().await?;
    release(2).await?;
    assert_eq!(host.paths_of("a"), ["/api/renewing"; 2]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn early_webhook_changes_only_the_state_of_its_own_account() -> anyhow::Result<()> {
    let host = Host::start_with("{/id}".into(), CONNECT_FLOW).await?;
    let env = &host.0;
    // Connects `account`, whose flow goes on with `last_ops` once an early webhook has changed the state. Returns the
    // webhook's results.
    let connect = async |account: &str, attempt: usize, last_ops: Vec<Value>| {
        host.set_connect_flow([vec![register_hook(), wait_for(account)], last_ops].concat().into()).await?;
        let deliver = async {
            env.await_requests("/api/hooks", attempt).await?;
            let event = host.deliver(&host.registered_secret()?, json!(["increment"])).await?;
            let results = env.results(&event).await?;
            host.signal(account).await.map(|()| results)
        };
        let key = format!("key-of-{account}");
        let (_, results) = tokio::try_join!(host.enter("crm", &key, json!({"id": account})), deliver)?;
        host.settled().await.map(|_| results)
    };
    assert_eq!(connect("account-a", 1, Vec::new()).await?, ["1"]);
    host.disconnect().await?;
    host.settled().await?;

    assert_eq!(connect("account-b", 2, vec![json!({"reject_unless": "never"})]).await?, ["1"]);

    host.set_connect_flow(json!([register_hook()])).await?;
    host.connect("crm", "account-a").await?;
    host.settled().await?;
    assert_eq!(env.results(&host.deliver(&host.registered_secret()?, json!(["increment"])).await?).await?, ["2"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn account_that_is_named_by_its_key_is_refused() -> anyhow::Result<()> {
    let host = Host::start("{/id}".into()).await?;
    let key = "the-key-of-the-customer";
    for account in [key.to_owned(), format!("user:{key}")] {
        let response = host.enter("crm", key, json!({"id": account})).await?;
        assert!(String::from_utf8_lossy(&response.body).contains("must not contain a key"), "{response:?}");
        assert_eq!(host.settled().await?, Value::Null);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn route_that_a_connect_flow_registers_belongs_to_its_grant() -> anyhow::Result<()> {
    let host = Host::start_with("{/id}".into(), CONNECT_FLOW).await?;
    let env = &host.0;
    host.set_connect_flow(json!([])).await?;
    host.connect("crm", "a").await?;
    host.settled().await?;
    host.disconnect().await?;
    host.settled().await?;
    host.set_connect_flow(json!([register_hook(), {"reject_unless": "never"}])).await?;
    host.enter("crm", "key-of-b", json!({"id": "b"})).await?;
    host.settled().await?;
    let refused = host.registered_secret()?;

    host.set_connect_flow(json!([register_hook(), wait_for("delivered")])).await?;
    let deliver = async {
        env.await_requests("/api/hooks", 2).await?;
        let event = host.deliver(&host.registered_secret()?, json!([post("/early")])).await?;
        host.signal("delivered").await.map(|()| event)
    };
    let ((), early) = tokio::try_join!(host.connect("crm", "c"), deliver)?;
    assert_eq!(env.results(&early).await?, ["200 early"]);
    assert!(host.deliver(&refused, json!([post("/refused")])).await.is_err());
    assert_eq!(host.paths_of("c"), ["/api/hooks", "/api/early"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn registered_route_starts_afresh_and_is_not_blocked_by_old_runs() -> anyhow::Result<()> {
    let host = Host::start("{/id}".into()).await?;
    let env = &host.0;
    let register = async || {
        env.run("register", json!([register_hook()])).await?;
        host.registered_secret()
    };
    host.connect("crm", "a").await?;
    let secret = register().await?;
    assert_eq!(env.results(&host.deliver(&secret, json!(["increment"])).await?).await?, ["1"]);
    let failing = host.deliver(&secret, json!([wait_for("old"), {"try": {"ops": [post("/old")]}}])).await?;
    host.switch_to("b").await?;
    let next = host.deliver(&register().await?, json!(["increment"])).await?;
    let failure = env.finished(&failing, 0).await?["failure"].to_string();
    assert!(failure.contains("account_changed"), "{failure}");
    assert_eq!(env.results(&next).await?, ["1"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn other_site_needs_a_disconnect() -> anyhow::Result<()> {
    let host = Host::start(Value::Null).await?;
    let env = &host.0;
    let form = json!({
        "type": "form", "fields": [{"name": "key"}, {"name": "site", "kind": "subdomain"}],
        "credential": {"type": "bearer", "token": "{key}"}, "check": format!("http://{}/me/{{site}}", env.api.address),
    });
    env.api("PUT", "credentials/crm?shared=true", form).await?;
    env.answer("/me", Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: "{}".into() });
    let enter = async |site: &str| {
        let connection = json!({"fields": {"key": "a-working-key", "site": site}, "same_account": true});
        anyhow::Ok(env.try_api("PUT", &format!("connections/crm?tenant={TENANT}"), connection).await?.status.as_u16())
    };
    assert_eq!([enter("b").await?, enter("b").await?, enter("c").await?], [200, 200, 409]);
    host.disconnect().await?;
    assert_eq!(enter("c").await?, 200);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_accounts_with_equal_keys_and_timers_do_not_touch_each_other() -> anyhow::Result<()> {
    let host = Host::start("{/id}".into()).await?;
    let env = &host.0;
    host.connect("crm", "a").await?;
    host.connect_work("b").await?;
    let ops = json!([post("/began"), wait_for("both"), timer("later", 3_600_000, &json!([post("/timer")]))]);
    let mut runs = Vec::new();
    for connection in ["default", "work"] {
        let start = json!({
            "pack": "scripted", "flow": "child", "input": {"ops": ops}, "connection": connection,
            "source_key": "same", "idempotency_key": "same",
        });
        runs.push(env.api("POST", &format!("runs?tenant={TENANT}"), start).await?);
    }
    assert_eq!([&runs[0]["connection"], &runs[1]["connection"]], ["crm.1", "crm.2"]);
    env.await_requests("/api/began", 2).await?;
    host.signal("both").await?;
    host.signal("both").await?;
    for run in &runs {
        host.ended(&run["id"]).await?;
    }
    for timer in env.harness.admin().scheduled_messages().await?.iter().filter(|one| one["kind"] == "message") {
        let id = timer["id"].as_str().context("no ID")?;
        env.api("POST", &format!("messages/{id}/reschedule"), json!({"delay_ms": 0})).await?;
    }
    env.await_requests("/api/timer", 2).await?;
    assert_eq!([host.paths_of("a"), host.paths_of("b")], [["/api/began", "/api/timer"]; 2]);

    let listed = env.forebay(&format!("run list --tenant {TENANT} --connection crm.2")).await?;
    assert!(listed.contains(&format!("{TENANT}/crm.2")) && !listed.contains("crm.1"), "{listed}");
    assert_eq!(env.try_api("GET", "runs?connection=crm.2", Value::Null).await?.status, 422);
    Ok(())
}

/// A signal from a connection's route or run is never given to a run of another account at the same app.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn signals_stay_with_their_account() -> anyhow::Result<()> {
    let host = Host::start("{/id}".into()).await?;
    let env = &host.0;
    let signal = async |account: &str, key: &str| {
        let body = json!({"account": account, "key": key});
        host.webhook("/in/go", SECRET, body.clone()).await.map(|()| format!("signal {body}"))
    };
    host.connect("crm", "a").await?;
    signal("a", "left").await?;
    let old = env.send("old", json!([wait_for("awaited")])).await?;
    env.item(&old, 0, |run| run["status"] == "waiting").await?;
    host.switch_to("b").await?;
    signal("a", "awaited").await?;
    let expected = [signal("b", "left").await?, signal("b", "awaited").await?];
    assert_eq!(env.run("new", json!([wait_for("left"), wait_for("awaited")])).await?, expected);
    host.signal("awaited").await?;
    assert_eq!(env.results(&old).await?, ["signal null"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_of_a_key_has_the_headers_and_rules_of_its_destination() -> anyhow::Result<()> {
    let host = Host::start(Value::Null).await?;
    assert_eq!(host.enter("crm", "a-wrong-key", json!({"error": "invalid_auth"})).await?.status, 422);
    host.connect("crm", "a").await?;
    let headers = host.0.requests.lock()[1].headers.clone();
    assert_eq!(headers.get("x-version").context("the check has no version")?, "2");
    assert_eq!(headers["accept"], "application/vnd.crm+json");
    host.connect("chat", "a").await?;
    assert!(!host.0.requests.lock()[2].headers.contains_key("x-version"));
    Ok(())
}
