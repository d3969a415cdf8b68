//! The ID that an application gets when it starts a run is all that it needs: on any host, it leads to the run's
//! successors and replays, and to the reason why the run waits.

use super::*;
use crate::flows::{API_SETTINGS, HeaderMap, Reply, StatusCode, call_sink, one_and_two_hosts};
use crate::support::harness::edit_config;

impl Host {
    /// Waits until every host says that the run waits for this reason, and returns the last one's `waiting`.
    async fn waits_for(&self, run: &str, reason: &str) -> anyhow::Result<Value> {
        let mut waiting = Value::Null;
        for host in self.env.hosts() {
            let show = async || Ok(host.admin().get(&format!("/api/v1/runs/{run}")).await?["waiting"].take());
            waiting = wait::until(reason, show, |waiting| waiting["reason"] == reason).await?;
        }
        Ok(waiting)
    }

    async fn listed(&self, filter: &str) -> anyhow::Result<Vec<String>> {
        self.find_runs(filter).await?.iter().map(|run| id(&run["id"])).collect()
    }
}

/// Reading, waiting and replaying by the ID of a start reach the latest execution. The ID never shows the outcome of an
/// earlier one.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn id_of_a_start_follows_successors_and_replays() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    let other = host.env.peer.as_ref().unwrap_or(&host.env.harness).admin();
    let last = continue_with(&json!([{"reject_unless": "fixed"}, {"result": 7}]));
    let ops = json!([{"progress": {"pages": 1}}, continue_with(&json!([wait("page"), last]))]);
    let request = json!({"pack": "scripted", "flow": "child", "input": {"ops": ops}, "idempotency_key": "sync"});
    let run = id(&host.api("runs?tenant=demo", request.clone()).await?.json()?["id"])?;
    let path = format!("/api/v1/runs/{run}?wait_ms=60000");

    assert_eq!(host.waits_for(&run, "signal").await?["target"], "go");
    let repeated = host.api("runs?tenant=demo", request).await?.json()?;
    assert!(repeated["id"] == run && repeated["execution_id"] != run && repeated["status"] == "waiting", "{repeated}");
    assert_eq!(repeated["progress"], json!({"pages": 1}));
    assert!(host.listed("status=succeeded").await?.is_empty());

    let (failed, _) = tokio::try_join!(other.get(&path), host.signal("page", 1))?;
    assert!(failed["status"] == "failed" && failed["error"]["class"] == "rejected", "{failed}");
    assert_eq!(host.listed("status=failed&flow=child").await?, [run.as_str()]);

    host.deploy_value("fixed").await?;
    for is_repeated in [false, true] {
        let replays = host.api("runs/replay", json!({"ids": [run]})).await?.json()?;
        assert_eq!(replays["replays"][0]["already_replayed"], is_repeated, "{replays}");
        let ended = other.get(&path).await?;
        assert!(ended["id"] == run && ended["result"] == 7 && ended["error"].is_null(), "{ended}");
        assert_eq!(ended["execution_id"], replays["replays"][0]["run_id"]);
    }
    assert!(host.listed("status=failed").await?.is_empty());
    assert_eq!(host.listed("tenant=demo").await?, [run]);
    Ok(())
}

/// A waiting run reports one reason from a closed set, and at most one point in time, whichever host is asked.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn every_host_says_why_a_request_waits() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    let _latch = host.env.hold("/api/slow");
    let in_flight = host.begin(json!([call("/slow")])).await?;
    host.env.await_requests("/api/slow", 1).await?;
    assert_eq!(host.waits_for(&in_flight, "request").await?["target"], "api");

    host.env.forebay("lane set sink paused").await?;
    let paused = host.begin(json!([call_sink()])).await?;
    host.waits_for(&paused, "destination_paused").await?;

    let headers = HeaderMap::from_iter([(::http::header::RETRY_AFTER, "3600".parse()?)]);
    host.env.answer("/api/busy", Reply::Custom { status: StatusCode::TOO_MANY_REQUESTS, headers, body: "".into() });
    let throttled = host.begin(json!([call("/busy")])).await?;
    time(&host.waits_for(&throttled, "rate_limit").await?["until"])?;

    host.env.api("PATCH", "rewinds", json!({"held": true})).await?;
    host.waits_for(&paused, "hold").await?;
    host.waits_for(&host.begin(json!([])).await?, "hold").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn run_says_that_the_outcome_of_its_write_is_uncertain() -> anyhow::Result<()> {
    let host = Host { env: TestEnv::start_with("", "uncertain = 'hold'").await?, pack: "scripted", peer: None };
    let run = host.begin(json!([post("/hangup")])).await?;
    assert_eq!(host.waits_for(&run, "uncertain").await?["target"], "api");
    Ok(())
}

/// If a run's request needs a connection that is missing or rejected, the run says so and names the app.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn run_says_that_its_connection_is_missing_or_rejected() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("", "").await?;
    let settings = API_SETTINGS.replace("attempts_max = 4", "attempts_max = 1000") + "\ncredential = 'crm'";
    edit_config(&env.harness, |text| text.replace(API_SETTINGS, &settings))?;
    env.start_hosts().await?;
    let host = Host { env, pack: "scripted", peer: None };
    let reply = |status| Reply::Custom { status, headers: HeaderMap::new(), body: "{}".into() };
    let form = json!({
        "type": "form", "fields": [{"name": "key"}], "credential": {"type": "bearer", "token": "{key}"},
        "check": format!("http://{}/me", host.env.api.address), "same_account": true,
    });
    host.env.api("PUT", "credentials/crm?shared=true", form).await?;
    host.env.answer("/me", reply(StatusCode::OK));
    host.env.answer("/api/items", reply(StatusCode::UNAUTHORIZED));
    let connect = async |key: &str| {
        host.env.api("PUT", &format!("connections/crm?tenant={TENANT}"), json!({"fields": {"key": key}})).await
    };

    let run = host.begin(json!([call("/items")])).await?;
    assert_eq!(host.waits_for(&run, "connection_missing").await?["target"], "crm");
    connect("a-key-that-gets-revoked").await?;
    assert_eq!(host.waits_for(&run, "connection_rejected").await?["target"], "crm");
    host.env.answer("/api/items", reply(StatusCode::OK));
    connect("a-key-that-works").await?;
    host.ended(&run, "succeeded").await.map(drop)
}
