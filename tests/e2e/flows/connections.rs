//! The flows that run when a tenant connects to an app or disconnects from it.

use forebay_testkit::http as client;
use http::Request;
use http::header::{COOKIE, HOST, LOCATION};

use super::*;

const RETURN_URL: &str = "https://app.example/done";
const TOKEN: &str = "the-access-token";

/// Returns a result of a connect flow that makes the host refuse its grant.
fn refusal() -> Value {
    json!({"api_url": "https://unlisted.example"})
}

/// A host whose destination `api` uses the app `crm`. The API is also the provider.
struct Host(TestEnv);

impl Host {
    async fn start() -> anyhow::Result<Self> {
        let subscribe = json!({"ops": [call("/subscribe/ok"), {"set_state": "id-1"}]});
        let unsubscribe = json!({"ops": [call("/unsubscribe/{state}/ok"), "delete_state"]});
        let manifest = format!(
            "[settings]\nsubscribe = '{subscribe}'\nunsubscribe = '{unsubscribe}'\n\
             [[connections]]\napp = 'crm'\non_connect = 'subscribe'\non_disconnect = 'unsubscribe'"
        );
        let mut env = TestEnv::prepare(&manifest, "").await?;
        let (host, api) = (&mut env.harness.deployment.host, env.api.address);
        let config = std::fs::read_to_string(&host.config)?;
        let settings = format!("{API_SETTINGS}\ncredential = 'crm'\nordering = 'exact'");
        std::fs::write(&host.config, config.replace(API_SETTINGS, &settings))?;
        env.harness.restart().await?;
        let host = Self(env);
        let app = json!({
            "type": "oauth2", "client_id": "app", "client_secret": "secret", "return_urls": [RETURN_URL],
            "account": "{/org}",
            "authorize_url": "https://crm.example/authorize",
            "token_url": format!("http://{api}/token"), "revoke_url": format!("http://{api}/revoke"),
        });
        host.0.api("PUT", "credentials/crm?shared=true", app).await?;
        host.issue(StatusCode::OK, json!({"access_token": TOKEN, "refresh_token": "r", "expires_in": 3_600}));
        Ok(host)
    }

    /// Sets the response of the token endpoint, which is for the account 7 unless it names one.
    fn issue(&self, status: StatusCode, mut body: Value) {
        body["org"] = body.get("org").cloned().unwrap_or(json!(7));
        self.0.answer("/token", Reply::Custom { status, headers: HeaderMap::new(), body: body.to_string().into() });
    }

    /// Follows a new link as a browser would, and returns the query of the return URL.
    async fn connect(&self, tenant: &str) -> anyhow::Result<String> {
        let (intake, request) =
            (self.0.harness.deployment.host.intake, json!({"return_url": RETURN_URL, "origin": "*"}));
        let link = self.0.api("POST", &format!("connections/crm/links?tenant={tenant}"), request).await?;
        let link: http::Uri = link["url"].as_str().context("no URL")?.parse()?;
        let opened = client::get(intake, link.path()).await?;
        let state = opened.headers[LOCATION].to_str()?.split(['?', '&']).find(|pair| pair.starts_with("state="));
        let cookie = opened.headers[SET_COOKIE].to_str()?.split(';').next().unwrap_or_default();
        let callback = Request::get(format!("/connect/crm/callback?code=c&{}", state.context("no state")?));
        let callback = callback.header(HOST, intake.to_string()).header(COOKIE, cookie).body(Default::default())?;
        let returned = Connection::open(intake).await?.send(callback).await?;
        Ok(returned.headers[LOCATION].to_str()?.replace(RETURN_URL, ""))
    }

    /// Waits for the status of a tenant's connection, which has no `status` if there is none.
    async fn status(&self, tenant: &str, condition: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        let path = format!("/api/v1/connections/crm?tenant={tenant}");
        let fetch = async || client::get(self.0.harness.admin().address, &path).await?.json();
        wait::until("the connection changes", fetch, condition).await
    }

    async fn disconnect(&self, tenant: &str) -> anyhow::Result<Value> {
        self.0.api("DELETE", &format!("connections/crm?tenant={tenant}"), Value::Null).await
    }

    /// Disconnects [`TENANT`] with a flow that performs `ops`, and waits until the connection is gone.
    async fn disconnect_with(&self, ops: Value) -> anyhow::Result<()> {
        let script = json!({"ops": ops});
        self.0.forebay(&format!("pack settings scripted --tenant {TENANT} unsubscribe={script}")).await?;
        self.disconnect(TENANT).await?;
        self.status(TENANT, |status| status["status"].is_null()).await.map(drop)
    }

    /// Connects [`TENANT`] with this response of the token endpoint, and waits until the grant has been kept.
    async fn grant(&self, tokens: Value) -> anyhow::Result<()> {
        self.issue(StatusCode::OK, tokens);
        self.connect(TENANT).await?;
        self.status(TENANT, |status| status["status"] == "ready").await.map(drop)
    }

    /// Returns the run that a connection waits for, and its input.
    async fn pending_run(&self, tenant: &str) -> anyhow::Result<(String, Value)> {
        let status = self.status(tenant, |status| status["runs"][0].is_string()).await?;
        let (admin, id) = (self.0.harness.admin(), status["runs"][0].as_str().unwrap_or_default());
        let run = admin.get(&format!("/api/v1/executions/{id}")).await?;
        let event = admin.event(run["event_id"].as_str().context("no event")?).await?;
        Ok((id.to_owned(), serde_json::from_str(event["body"]["data"].as_str().with_context(|| event.to_string())?)?))
    }

    fn revocations(&self) -> usize {
        self.0.requests.lock().iter().filter(|request| request.path == "/revoke").count()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_command_reports_a_failed_flow() -> anyhow::Result<()> {
    let host = Host::start().await?;
    host.0
        .api("PUT", &format!("connections/crm?tenant={TENANT}"), json!({"refresh_token": "r", "account": "7"}))
        .await?;
    host.0.forebay(&format!("pack settings scripted --tenant {TENANT} unsubscribe=invalid")).await?;
    let output = host.0.try_forebay(&format!("connection delete crm --tenant {TENANT}")).await?;
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("flow `unsubscribe` of pack `scripted` failed: see `forebay run show "), "{output:?}");
    assert_eq!((output.status.code(), host.revocations()), (Some(1), 1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_flow_and_revoked_grant_end_their_phases() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let latch = host.0.hold("/api/subscribe/ok");
    let cancel = async {
        let (run, _) = host.pending_run(TENANT).await?;
        host.0.forebay(&format!("run cancel {run} --force")).await.map(|_| run)
    };
    let (_, run) = tokio::try_join!(host.connect(TENANT), cancel)?;
    let failed = host.status(TENANT, |status| status["status"] == "rejected").await?;
    assert!(failed["error"].as_str().is_some_and(|error| error.contains(&run)), "{failed}");
    latch.open();

    let grant = json!({"refresh_token": "ended", "account": "7"});
    host.0.api("PUT", &format!("connections/crm?tenant={TENANT}"), grant).await?;
    host.issue(StatusCode::BAD_REQUEST, json!({"error": "invalid_grant"}));
    host.disconnect(TENANT).await?;
    host.status(TENANT, |status| status["status"].is_null()).await?;
    assert_eq!(host.0.count("/unsubscribe").0, 0);
    host.0.harness.admin().wait_for_metric("forebay_connection_timeouts_total", 1.0).await
}

/// Until a grant is accepted, only the connect flows' own runs use it. Other requests wait, in order and without
/// spending attempts, and do not block the flows.
#[tokio::test(flavor = "multi_thread")]
async fn backlog_waits_until_a_new_grant_is_accepted() -> anyhow::Result<()> {
    const ORDERED: usize = 20;
    const BACKLOG: usize = 200;
    let host = Host::start().await?;
    let sign_in = async |grant: u32, result: Value| {
        host.issue(StatusCode::OK, json!({"access_token": format!("token-{grant}"), "refresh_token": "r"}));
        let script = json!({"ops": [call("/first"), call("/me"), {"result": result}]});
        host.0.forebay(&format!("pack settings scripted --tenant {TENANT} subscribe={script}")).await
    };
    let sent_with = |grant: u32| {
        let (token, mut requests) = (format!("Bearer token-{grant}"), host.0.requests.lock().clone());
        requests.retain(|request| request.headers.get("authorization").is_some_and(|value| *value == token));
        requests
    };
    let revoked = json!({"refresh_token": "ended", "account": "7"});
    host.issue(StatusCode::BAD_REQUEST, json!({"error": "invalid_grant"}));
    host.0.api("PUT", &format!("connections/crm?tenant={TENANT}"), revoked).await?;
    let message = |n| json!({"destination": "api", "body": n, "ordering_key": (n < ORDERED).then_some("k")});
    let backlog = json!({"messages": Value::from_iter((0..BACKLOG).map(message))});
    let sent = host.0.api("POST", &format!("messages?tenant={TENANT}"), backlog).await?;
    let head = sent["items"][0]["messages"][0]["id"].as_str().with_context(|| sent.to_string())?;
    let other_run = host.0.send("k", json!([call("/other")])).await?;
    host.0.waiting_at(&other_run, 0).await?;
    host.status(TENANT, |status| status["status"] == "rejected").await?;

    sign_in(8, refusal()).await?;
    let latch = host.0.hold("/api/first");
    let explain = async {
        host.0.await_requests("/api/first", 1).await?;
        let why = async || host.0.forebay(&format!("message show {head}")).await;
        wait::until("the message waits for the flow", why, |text| text.contains("is connecting")).await?;
        latch.open();
        anyhow::Ok(())
    };
    tokio::try_join!(host.connect(TENANT), explain)?;
    let refused = host.status(TENANT, |status| status["status"] == "rejected").await?;
    assert_eq!(Vec::from_iter(sent_with(8).into_iter().map(|request| request.path)), ["/api/first", "/api/me"]);
    assert_eq!(refused["account"], "7");

    sign_in(7, json!({})).await?;
    host.connect(TENANT).await?;
    assert_eq!(host.0.results(&other_run).await?, ["200 other"]);
    let numbers = async || {
        let number = |request: ReceivedRequest| serde_json::from_slice::<usize>(&request.body).ok();
        Ok(Vec::from_iter(sent_with(7).into_iter().filter_map(number)))
    };
    let mut numbers = wait::until("the backlog arrives", numbers, |numbers| numbers.len() >= BACKLOG).await?;
    assert!(numbers.iter().filter(|number| **number < ORDERED).is_sorted(), "{numbers:?}");
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..BACKLOG));
    assert_eq!(host.0.harness.admin().get(&format!("/api/v1/messages/{head}")).await?["attempt"], 1);

    let _latch = host.0.hold("/api/unsubscribe");
    host.disconnect(TENANT).await?;
    let (run, _) = host.pending_run(TENANT).await?;
    host.0.api("DELETE", &format!("connections/crm?tenant={TENANT}&force=true"), Value::Null).await?;
    host.status(TENANT, |status| status["status"].is_null()).await?;
    assert_eq!(host.0.harness.admin().get(&format!("/api/v1/runs/{run}")).await?["status"], "cancelled");
    assert_eq!(host.revocations(), 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnect_flow_retries_a_401_only_if_its_token_can_be_refreshed() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let cases = [
        ("fixed", json!({"access_token": TOKEN}), 1),
        ("refreshable", json!({"access_token": TOKEN, "refresh_token": "r"}), 2),
    ];
    for (name, tokens, attempts) in cases {
        host.grant(tokens).await?;
        let child = json!({"child": {"ops": [call(&format!("/{name}/child/401,ok"))]}});
        host.disconnect_with(json!([call(&format!("/{name}/flow/401,ok")), child])).await?;
        assert_eq!(host.0.count(&format!("/{name}/flow")).0, attempts, "{name}");
        assert_eq!(host.0.count(&format!("/{name}/child")).0, attempts, "{name}");
    }
    Ok(())
}

/// No request that a disconnect flow has caused uses a later grant, even of the same account.
#[tokio::test(flavor = "multi_thread")]
async fn timer_replay_and_redrive_of_a_disconnect_flow_cannot_use_the_next_grant() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let (env, admin) = (&host.0, host.0.harness.admin());
    // Messages go to the base URL and fail, so that there is one to redrive. Steps go to the paths below it.
    env.answer("/api", reply("/400", &[]));
    env.answer("/api/", reply("/ok", &[]));
    host.grant(json!({"access_token": TOKEN, "refresh_token": "r"})).await?;
    let late = json!([{"wait": {"name": "go", "key": "timer"}}, call("/from-timer")]);
    host.disconnect_with(json!([call("/unsubscribe"), timer("late", 0, &late), {"emit": "api"}])).await?;
    host.grant(json!({"access_token": "next-token", "refresh_token": "r"})).await?;

    let events = env.api("GET", "events?route=unsubscribe", Value::Null).await?;
    let event = events["items"][0]["id"].as_str().context("no event")?;
    env.forebay(&format!("run signal scripted go timer --tenant {TENANT}")).await?;
    let timer_run = env.finished(event, 1).await?;
    let flow = env.finished(event, 0).await?;
    let replay = env.try_forebay(&format!("run replay {} --from-start", flow["id"].as_str().context("no ID")?)).await?;
    assert!(String::from_utf8_lossy(&replay.stderr).contains("account_changed"), "{replay:?}");

    let is_message = |message: &&Value| message["kind"] == "message";
    let oldest_message = async || Ok(admin.messages().await?.iter().rfind(is_message).cloned().unwrap_or_default());
    let has_failed = |message: &Value| message["state"] == "failed";
    let message = wait::until("the message fails", oldest_message, has_failed).await?;
    assert_eq!(env.api("POST", "messages/redrive", json!({"ids": [message["id"]]})).await?["applied"], 1);
    let path = format!("messages/{}", message["id"].as_str().context("no ID")?);
    let show = async || env.api("GET", &path, Value::Null).await;
    let redriven = wait::until("the message fails again", show, has_failed).await?;

    let mut requests = env.requests.lock().clone();
    requests.retain(|request| request.headers.get("authorization").is_some_and(|value| value == "Bearer next-token"));
    assert_eq!(Vec::from_iter(requests.into_iter().map(|request| request.path)), ["/api/subscribe/ok"]);
    for refused in [timer_run, redriven] {
        assert!(refused.to_string().contains("account_changed"), "{refused}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn flow_of_a_connection_cannot_continue() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let script = json!({"ops": [{"continue": {"ops": []}}]});
    host.0.forebay(&format!("pack settings scripted --tenant {TENANT} subscribe={script}")).await?;
    host.connect(TENANT).await?;
    host.status(TENANT, |status| status["status"] == "rejected").await?;
    let event = host.0.api("GET", "events?route=subscribe", Value::Null).await?["items"][0].take();
    let run = host.0.finished(event["id"].as_str().context("no event")?, 0).await?;
    assert!(run["failure"].to_string().contains("cannot continue as a new execution"), "{run}");
    Ok(())
}

mod smoke {
    use super::*;

    /// A disconnected grant stays usable until its disconnect flows have ended. It is then revoked, if the app supports
    /// that, and removed. Connecting and disconnecting continue after a crash, on any host.
    #[tokio::test(flavor = "multi_thread")]
    async fn flows_subscribe_and_unsubscribe_across_kills() -> anyhow::Result<()> {
        let mut host = Host::start().await?;
        let latch = host.0.hold("/api/subscribe/ok");
        assert!(host.connect(TENANT).await?.starts_with("?status=pending&"));
        let route = format!("http://{}/in/{TENANT}/ordered", host.0.harness.deployment.host.intake);
        let input = json!({
            "app": "crm", "connection": "crm.1", "name": "default", "account": "7", "api_url": null,
            "reconnected": false, "revoked": false, "routes": {"ordered": route},
        });
        assert_eq!(host.pending_run(TENANT).await?.1, input);
        host.0.await_requests("/api/subscribe", 1).await?;
        host.0.harness.kill().await?;
        latch.open();
        host.0.harness.restart().await?;
        assert_eq!(host.status(TENANT, |status| status["status"] == "ready").await?["account"], "7");
        assert_eq!(host.0.count("/subscribe").1, 1, "the flow should have run once");

        let start = json!({"pack": "scripted", "flow": "subscribe"});
        assert_eq!(host.0.try_api("POST", &format!("runs?tenant={TENANT}"), start).await?.status, 404);
        assert!(host.connect("other").await?.starts_with("?status=failed&error=account_taken&"));
        host.status("other", |status| status["status"].is_null()).await?;
        assert_eq!((host.0.count("/unsubscribe").0, host.revocations()), (0, 0));

        let latch = host.0.hold("/api/unsubscribe/id-1/ok");
        assert_eq!(host.disconnect(TENANT).await?["status"], "disconnecting");
        host.0.await_requests("/api/unsubscribe/id-1", 1).await?;
        host.0.harness.kill().await?;
        assert_eq!(host.revocations(), 0);
        latch.open();
        host.0.harness.restart().await?;
        host.status(TENANT, |status| status["status"].is_null()).await?;
        assert_eq!((host.0.count("/unsubscribe/id-1").1, host.revocations()), (1, 1));
        let requests = host.0.requests.lock().clone();
        let mut calls = requests.iter().filter(|request| request.path.starts_with("/api/"));
        assert!(calls.all(|request| request.headers["authorization"] == format!("Bearer {TOKEN}").as_str()));
        host.connect("other").await?;
        assert_eq!(host.status("other", |status| status["status"] == "ready").await?["account"], "7");
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn children_of_a_connect_flow_belong_to_its_grant() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.0;
    let connect = async |account: u32, result: Value, status: &str| {
        host.issue(StatusCode::OK, json!({"access_token": TOKEN, "refresh_token": "r", "org": account}));
        let sync = json!([{"wait": {"name": "go", "key": "sync"}}, call(&format!("/sync/{account}/ok"))]);
        let script = json!({"ops": [{"start": {"ops": sync}}, {"result": result}]});
        env.forebay(&format!("pack settings scripted --tenant {TENANT} subscribe={script}")).await?;
        host.connect(TENANT).await?;
        host.status(TENANT, |connection| connection["status"] == status).await?;
        let events = env.harness.admin().events().await?;
        let child = events.iter().find(|event| event["route"] == "child").context("no child")?;
        anyhow::Ok(child["id"].as_str().context("no ID")?.to_owned())
    };
    let disconnect = async || {
        host.disconnect(TENANT).await?;
        host.status(TENANT, |status| status["status"].is_null()).await
    };
    let result = async |child: &str| {
        env.forebay(&format!("run signal scripted go sync --tenant {TENANT}")).await?;
        anyhow::Ok(env.results(child).await?.remove(1))
    };
    let assert_ended = async |child: &str| {
        let run = env.finished(child, 0).await?;
        assert!(run["failure"].to_string().contains("account_changed"), "{run}");
        anyhow::Ok(())
    };
    let first = connect(7, json!({}), "ready").await?;
    disconnect().await?;
    let again = connect(7, json!({}), "ready").await?;
    assert_eq!([result(&first).await?, result(&again).await?], ["200 ok"; 2]);
    let old = connect(7, json!({}), "ready").await?;
    disconnect().await?;
    assert_ended(&connect(8, refusal(), "rejected").await?).await?;
    let new = connect(8, json!({}), "ready").await?;
    assert_ended(&old).await?;
    assert_eq!(result(&new).await?, "200 ok");
    assert_eq!([env.count("/sync/7").0, env.count("/sync/8").0], [2, 1]);
    Ok(())
}
