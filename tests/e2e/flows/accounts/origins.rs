//! Each origin of a run brings its connection, if the tenant has several to one app.

use super::*;

impl Host {
    /// Starts a host whose tenant has connected the accounts `a` as `default` and `b` as `work`.
    async fn with_two_connections() -> anyhow::Result<Self> {
        let host = Self::start("{/id}".into()).await?;
        host.connect("crm", "a").await?;
        host.connect_work("b").await?;
        Ok(host)
    }

    /// Starts a flow or schedule of the pack, and waits for its end.
    async fn start_run(&self, mut request: Value) -> anyhow::Result<HttpResponse> {
        request["pack"] = "scripted".into();
        self.0.try_api("POST", &format!("runs?tenant={TENANT}&wait_ms=30000"), request).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn registered_route_has_a_url_and_a_secret_for_each_connection() -> anyhow::Result<()> {
    let host = Host::with_two_connections().await?;
    let mut secrets = Vec::new();
    for connection in ["default", "work"] {
        let request = json!({"flow": "child", "connection": connection, "input": {"ops": [register_hook()]}});
        assert_eq!(host.start_run(request).await?.json()?["status"], "succeeded");
        secrets.push(host.registered_secret()?);
    }
    let routes = host.0.forebay(&format!("routes --tenant {TENANT}")).await?;
    assert!(routes.contains(&format!("/in/{TENANT}/hook/{{connection}}")), "{routes}");

    let urls = [format!("/in/{TENANT}/hook"), format!("/in/{TENANT}/hook/crm.2")];
    let deliver = async |url: usize, secret: usize| {
        host.webhook(&urls[url], &secrets[secret], json!({"key": "1", "ops": [post(&format!("/from-{url}"))]})).await
    };
    assert!(deliver(0, 1).await.is_err() && deliver(1, 0).await.is_err());
    for index in [0, 1] {
        deliver(index, index).await?;
        host.0.await_requests(&format!("/api/from-{index}"), 1).await?;
    }
    assert_eq!(
        [host.paths_of("a"), host.paths_of("b")],
        [["/api/hooks", "/api/from-0"], ["/api/hooks", "/api/from-1"]]
    );

    host.0.answer(
        "/api/list",
        Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: secrets[1].clone().into() },
    );
    let input = json!({"ops": [call("/list"), "return_results"]});
    let run = host.start_run(json!({"flow": "child", "connection": "work", "input": input})).await?.json()?;
    assert_eq!(run["result"], json!([format!("200 {}", "*".repeat(48))]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn started_run_belongs_to_the_connection_that_it_names() -> anyhow::Result<()> {
    let host = Host::with_two_connections().await?;
    // The idempotency key counts separately for the tenant and for each connection, however that is named.
    for (connection, expected) in [
        (Value::Null, json!([null, false])),
        (json!("default"), json!(["crm.1", false])),
        (json!("work"), json!(["crm.2", false])),
        (json!("crm.2"), json!(["crm.2", true])),
    ] {
        let request = json!({"flow": "child", "connection": connection, "input": {"ops": []}, "idempotency_key": "k"});
        let run = host.start_run(request).await?.json()?;
        assert_eq!(json!([run["connection"], run["duplicate"]]), expected, "{run}");
    }
    let unnamed = host.start_run(json!({"flow": "poll"})).await?;
    assert!(unnamed.status == 422 && unnamed.json()?.to_string().contains("name one"), "{unnamed:?}");
    assert_eq!(host.start_run(json!({"flow": "poll", "connection": "work"})).await?.json()?["connection"], "crm.2");
    assert_eq!(host.start_run(json!({"flow": "digest", "connection": "work"})).await?.status, 404);

    let schedule = format!("pack schedule scripted poll --tenant {TENANT} --connection work --pause");
    assert!(host.0.forebay(&schedule).await?.contains("crm.2"));
    for (query, state) in [("", "active"), ("?connection=default", "active"), ("?connection=work", "paused")] {
        let schedules = host.0.api("GET", &format!("packs/scripted/schedules/{TENANT}{query}"), Value::Null).await?;
        let poll = schedules["items"].as_array().into_iter().flatten().find(|item| item["name"] == "poll");
        assert_eq!(poll.context("not listed")?["state"], state, "{query}");
    }

    // A connection without a grant has no schedules, but a flow can still clean up after it.
    host.disconnect().await?;
    assert_eq!(host.start_run(json!({"flow": "poll", "connection": "default"})).await?.status, 409);
    assert_eq!(host.start_run(json!({"flow": "poll"})).await?.json()?["connection"], "crm.2");
    host.connect("crm", "c").await?;
    let start = format!(
        r#"run start scripted child --tenant {TENANT} --connection crm.1 --wait --input {{"ops":["connection","return_results"]}}"#
    );
    assert!(host.0.forebay(&start).await?.contains("connection crm.1"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn signal_that_names_a_connection_reaches_no_other_account() -> anyhow::Result<()> {
    let host = Host::with_two_connections().await?;
    for connection in ["default", "work"] {
        let signal =
            format!(r#"run signal scripted go k --tenant {TENANT} --connection {connection} --body "{connection}""#);
        host.0.forebay(&signal).await?;
    }
    let input = json!({"ops": [wait_for("k"), "return_results"]});
    let run = host.start_run(json!({"flow": "child", "connection": "work", "input": input})).await?.json()?;
    assert_eq!(run["result"], json!([r#"signal "work""#]));
    Ok(())
}
