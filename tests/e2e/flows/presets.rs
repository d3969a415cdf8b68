//! An API preset against a fake server that behaves as that API does.

use forebay_testkit::http::Connection;

use super::*;
use crate::support::harness::edit_config;

/// Answers as Marketo does. Its first token expires long before the `expires_in` that it came with.
fn marketo(request: &ReceivedRequest, log: &[ReceivedRequest]) -> Reply {
    let error = |code: &str| json!({"success": false, "errors": [{"code": code}]});
    let earlier = log.iter().filter(|earlier| earlier.path == request.path).count();
    let body = match request.path.as_str() {
        "/identity/oauth/token" => json!({"access_token": format!("token-{earlier}"), "expires_in": 3599}),
        _ if request.headers["authorization"] == "Bearer token-0" => error("602"),
        "/rest/busy" if earlier == 0 => error("615"),
        "/rest/broken" => error("611"),
        _ => json!({"success": true}),
    };
    Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: body.to_string().into() }
}

#[tokio::test(flavor = "multi_thread")]
async fn token_that_expires_in_a_200_is_replaced_once() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("", "").await?;
    let log = Arc::clone(&env.requests);
    let server = Receiver::start(move |request| {
        let mut log = log.lock();
        let reply = marketo(&request, &log);
        log.push(request);
        reply
    })
    .await?;
    // This makes room for a destination `api` that is set at runtime.
    edit_config(&env.harness, |text| text.replace("[destinations.api]", "[destinations.unused]\npreset = 'marketo'"))?;
    env.harness.allow_loopback_for_tenants();
    env.harness.restart().await?;
    let address = server.address;
    let keys = "retry_initial_ms=500 retry_max_ms=500";
    env.forebay(&format!("destination set api preset=marketo url=http://{address}/rest {keys}")).await?;
    let token_url = format!("http://{address}/identity/oauth/token");
    let credential = json!({"preset": "marketo", "token_url": token_url, "client_id": "id", "client_secret": "secret"});
    let mut admin = Connection::open(env.harness.deployment.host.admin).await?;
    let path = format!("/api/v1/credentials/marketo?tenant={TENANT}");
    ensure!(admin.call("PUT", &path, &credential).await?.status.is_success());
    let count = |path: &str| env.requests.lock().iter().filter(|request| request.path == path).count();

    // The host does not replace a token in its first seconds, however many responses reject it.
    let success = r#"200 {"success":true}"#;
    assert_eq!(env.run("k", json!([call("/leads"), call("/busy")])).await?, [success; 2]);
    assert_eq!([count("/identity/oauth/token"), count("/rest/busy")], [2, 2]);

    let changed = env.forebay("destination set api preset=marketo attempts_max=2 in_flight_messages=4").await?;
    assert!(!changed.contains("note:"), "{changed}");
    assert_eq!(env.run("k", json!([call("/broken")])).await?, [r#"200 {"errors":[{"code":"611"}],"success":false}"#]);
    assert_eq!([count("/identity/oauth/token"), count("/rest/broken")], [2, 2]);

    let kept = env.forebay("destination set api preset=marketo").await?;
    assert!(kept.contains("kept the destination's own `in_flight_messages`"), "{kept}");
    Ok(())
}
