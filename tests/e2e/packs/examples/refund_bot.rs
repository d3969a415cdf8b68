//! Runs the README's example, `refund-bot`, on a host with default settings, which is killed during each request.
//! `extended::gitea` runs it against third-party servers.

use forebay_testkit::deployment::{LOOPBACK_ALLOWED, TENANT};
use forebay_testkit::http::Connection;
use forebay_testkit::receiver::{Latch, Reply};
use forebay_testkit::sink::Sink;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, StatusCode};
use serde_json::{Value, json};

use crate::support::harness::{Harness, edit_config, event_ids, signed};
use crate::support::wait;

const PACK: &str = "refund-bot";

/// Starts a host whose destinations have only a URL and a credential, and respond to nothing yet.
async fn start_host(apis: [(&str, &Sink); 2]) -> anyhow::Result<Harness> {
    let mut harness = Harness::prepare(&[PACK], "").await?;
    let destinations = apis
        .map(|(name, api)| format!("[destinations.{name}]\nurl = 'http://{}'\ncredential = '{name}'\n", api.address()));
    edit_config(&harness, |_| format!("tenants = ['{TENANT}']\n{LOOPBACK_ALLOWED}{}", destinations.concat()))?;
    harness.restart().await?;
    let mut admin = Connection::open(harness.admin().address).await?;
    for (name, api) in apis {
        api.set_reply(Reply::After(Latch::default(), Box::new(Reply::OK)));
        let credential = json!({"type": "bearer", "token": format!("the-token-of-{name}")});
        let response = admin.call("PUT", &format!("/api/v1/credentials/{name}?tenant={TENANT}"), &credential).await?;
        assert!(response.status.is_success(), "{response:?}");
    }
    Ok(harness)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node"]
async fn refund_bot_survives_a_kill_during_each_request() -> anyhow::Result<()> {
    let stripe = Sink::start().await?;
    let github = Sink::start().await?;
    let apis = [("stripe", &stripe), ("github", &github)];
    let mut harness = start_host(apis).await?;
    let body = json!({
        "action": "labeled",
        "label": {"name": "refund"},
        "issue": {"number": 7, "title": "Charged twice: ch_1"},
        "repository": {"name": "support", "owner": {"login": "acme"}},
    });
    let webhook = signed("1", "issues", body.to_string());
    let mut forged = webhook.clone();
    forged.body = body.to_string().replace("ch_1", "ch_2").into();
    assert_eq!(harness.deliver_to(PACK, &forged).await?.status, StatusCode::UNAUTHORIZED);
    let event = event_ids(&harness.deliver_to(PACK, &webhook).await?)?.remove(0);

    for (api, response) in [(&stripe, r#"{"id": "re_1"}"#), (&github, "{}")] {
        wait::until("the request is in flight", async || Ok(api.received().len()), |count| *count > 0).await?;
        harness.kill().await?;
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/json"))]);
        api.set_reply(Reply::Custom { status: StatusCode::OK, headers, body: response.into() });
        harness.restart().await?;
        assert_eq!(harness.deliver_to(PACK, &webhook).await?.json()?["duplicate"], true);
    }
    let has_ended = |event: &Value| event["runs"][0]["finished_at"].is_string();
    let ended = wait::until("the run ends", async || harness.admin().event(&event).await, has_ended).await?;
    assert_eq!(ended["runs"][0]["status"], "succeeded", "{ended}");
    assert_eq!(harness.admin().events().await?.len(), 1);

    // Each kill repeats only the request that it has interrupted, so the second does not repeat the refund.
    for (name, api) in apis {
        let sent = api.received();
        assert_eq!(sent.len(), 2, "{sent:?}");
        assert_eq!(sent[0].headers["idempotency-key"], sent[1].headers["idempotency-key"]);
        assert_eq!(sent[0].body, sent[1].body);
        assert_eq!(sent[1].headers["authorization"], format!("Bearer the-token-of-{name}"));
    }
    assert_eq!(stripe.received()[1].path, "/v1/refunds");
    let update = github.received().remove(1);
    assert_eq!(update.path, "/repos/acme/support/issues/7");
    let changes: Value = serde_json::from_slice(&update.body)?;
    assert_eq!(changes, json!({"state": "closed", "title": "Charged twice: ch_1 (re_1)"}));
    Ok(())
}
