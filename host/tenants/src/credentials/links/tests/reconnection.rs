//! When a connection needs a new grant, and what becomes of the old one.

use super::*;

/// A failed or refused callback leaves the credential as it was.
#[tokio::test]
async fn failed_reconnection_leaves_the_old_grant() {
    let world = World::new().await;
    world.connect("ada", &tokens("a1", "1")).await;
    let with = |key: &str, value: Value| {
        let mut tokens = tokens("a-long-access-token", "1");
        tokens[key] = value;
        tokens
    };
    let mut cases = vec![
        (json!({"error": "invalid_grant"}), "token_request_failed"),
        (with("org", json!("2")), "account_mismatch"),
        (with("org", Value::Null), "invalid_account"),
        (with("org", json!("1\n")), "invalid_account"),
        (with("org", json!("a-long-access-token")), "invalid_account"),
    ];
    for url in [
        "https://evil.example",
        "https://evilcrm.example",
        "https://eu.crm.example.evil.example",
        "https://eu.crm.example@evil.example",
        "https://evil.example\\.crm.example",
        "https://evil.example#.crm.example",
        "https://eu.crm.example/a/../b",
        "https://eu.crm.example/?a=b",
        "http://169.254.169.254",
        "eu.crm.example",
        "",
    ] {
        cases.push((with("instance_url", json!(url)), "invalid_api_url"));
    }
    let before = world.connection("ada").await;
    for (response, error) in cases {
        assert_eq!(world.connect("ada", &response).await, error, "{response}");
    }
    world.patch("", json!({"issuer": "https://id.crm.example"}), OPERATOR).await.unwrap();
    let (exchanges, issuer) = (world.provider.received.len(), ("iss", "https://id.crm.example"));
    for (parameters, error) in [
        (&[issuer, ("error", "access_denied"), ("code", "c")][..], "access_denied"),
        (&[issuer, ("error", "<script>")], "provider_error"),
        (&[issuer], "provider_error"),
        (&[("iss", "https://evil.example"), ("code", "c")], "wrong_issuer"),
        (&[("code", "c")], "wrong_issuer"),
    ] {
        let tab = world.open(&world.link("ada").await).await;
        assert_eq!(outcome(&world.callback(0, &tab, parameters).await), error);
    }
    assert_eq!((world.connection("ada").await, world.provider.received.len()), (before, exchanges));
    assert_eq!(world.request("ada").await, "https://eu.crm.example/v3 Bearer a1");
}

#[tokio::test]
async fn reconnecting_ends_a_revocation_and_keeps_a_working_refresh_token() {
    let mut world = World::new().await;
    world.connect("ada", &tokens("a1", "1")).await;
    *world.refresh.lock() = json!({"error": "invalid_grant"});
    world.fixture.clock.advance(HOUR);
    assert!(world.request("ada").await.contains("is rejected"));
    assert_eq!(world.connect("ada", &tokens("a2", "1")).await, "connected");
    assert!(world.request("ada").await.ends_with("a2"));
    assert_eq!(world.connection("ada").await.status, ConnectionStatus::Ready);

    let mut again = tokens("a3", "1");
    again["refresh_token"].take();
    world.connect("ada", &again).await;
    world.fixture.clock.advance(HOUR);
    world.request("ada").await;
    assert_eq!(world.last_form()["refresh_token"], "refresh-a2");
}

/// An OAuth2 token that cannot be refreshed also needs authorization once a host has seen it rejected several times
/// with no success in between. That lasts until a request succeeds or the grant is replaced. Its requests are not
/// postponed meanwhile.
#[tokio::test]
async fn rejected_token_that_cannot_be_refreshed_is_reported_but_still_sent() {
    use ConnectionStatus::{Ready, Rejected};
    const REJECTED: Verdict = Verdict::Unauthorized(None);
    let world = World::new().await;
    let permanent = |token: &str| json!({"access_token": token, "org": "1", "instance_url": "https://eu.crm.example"});
    world.connect("ada", &permanent("a1")).await;
    world.connect("bob", &tokens("b1", "2")).await;
    let host = &world.hosts[0];
    let access = |tenant: &str| {
        host.try_access(None, &tenant.parse().unwrap(), ConnectionNumber::FIRST, &world.destination, Traffic::Reads)
            .unwrap()
    };
    let state_after = async |tenant: &str, verdicts: &[Verdict]| {
        verdicts.iter().for_each(|verdict| assert!(!access(tenant).report(*verdict)));
        host.credentials.drain().await;
        world.connection(tenant).await.status
    };
    let version = world.version().await;
    assert_eq!(state_after("ada", &[REJECTED, REJECTED, Verdict::Success, REJECTED, REJECTED]).await, Ready);
    assert_eq!(state_after("bob", &[REJECTED; 3]).await, Ready, "a refresh decides about this grant");
    assert_eq!(world.version().await, version);
    assert_eq!(state_after("ada", &[Verdict::Transient(None), REJECTED]).await, Rejected);
    assert_eq!(state_after("ada", &[REJECTED; 5]).await, Rejected);
    assert_eq!(world.version().await, version + 1);
    assert!(world.connection("ada").await.error.unwrap().contains("connect again"));
    assert!(world.request("ada").await.ends_with("Bearer a1"));
    assert_eq!(state_after("ada", &[Verdict::Success]).await, Ready);

    let late = access("ada");
    assert_eq!(state_after("ada", &[REJECTED; 3]).await, Rejected);
    world.connect("ada", &permanent("a2")).await;
    late.report(REJECTED);
    assert_eq!((state_after("ada", &[]).await, world.connection("ada").await.error), (Ready, None));
}
