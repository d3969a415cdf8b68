//! Each change of a connection gives one notification, whichever hosts see it.

use forebay_api::ConnectionCause;
use forebay_core::model::ids::MessageId;

use super::*;
use crate::Removal;

const REJECTED: Verdict = Verdict::Unauthorized(None);
const NOTHING: [&str; 0] = [];

/// The application. It remembers which notifications it has seen.
struct Application(Vec<MessageId>);

impl Application {
    fn of(world: &World) -> Self {
        world.fixture.store.messages().set_notification_destination(Some("app".parse().unwrap()));
        Self(Vec::new())
    }

    /// Returns the new notifications in alphabetical order, each as `TENANT STATUS CAUSE`.
    async fn news(&mut self, world: &World) -> Vec<String> {
        for host in &world.hosts {
            host.credentials.drain().await;
        }
        let mut news = Vec::new();
        for (id, notification) in world.fixture.notifications().await {
            if self.0.contains(&id) {
                continue;
            }
            self.0.push(id);
            let body = json!(notification);
            let status = body["type"].as_str().unwrap().strip_prefix("forebay.connection.").unwrap();
            let [tenant, cause] = ["tenant", "cause"].map(|key| body["data"][key].as_str().unwrap());
            let id = body["data"]["id"].as_str().unwrap();
            assert_eq!(
                body["data"],
                json!({"tenant": tenant, "app": "crm", "id": id, "name": "default", "cause": cause})
            );
            news.push(format!("{tenant} {status} {cause}"));
        }
        news.sort();
        news
    }
}

impl World {
    /// Like [`World::new`], but the app is a form for a bearer token.
    pub(super) async fn with_form() -> Self {
        let world = Self::new().await;
        let form = json!({
            "type": "form", "check": format!("http://{}/me", world.provider.address), "fields": [{"name": "key"}],
            "credential": {"type": "bearer", "token": "{key}"}, "same_account": true,
        });
        world.put("", form, OPERATOR).await.unwrap();
        world
    }

    async fn enter(&self, tenant: &str, key: &str) {
        self.put(tenant, json!({"type": "connection", "fields": {"key": key}}), Author::Tenant).await.unwrap();
    }

    /// Gives both hosts these responses to requests that have all been sent already.
    async fn respond(&self, tenant: &str, verdicts: &[Verdict]) {
        let mut sent = Vec::new();
        for host in &self.hosts {
            host.resources.sync().await.unwrap();
            sent.push(
                host.try_access(
                    None,
                    &tenant.parse().unwrap(),
                    ConnectionNumber::FIRST,
                    &self.destination,
                    Traffic::Reads,
                )
                .unwrap(),
            );
        }
        for access in sent {
            for verdict in verdicts {
                access.report(*verdict);
            }
        }
    }

    /// Makes both hosts look for changes at the same time.
    async fn scan(&self) {
        let scan = async |host: &Tenants| {
            host.resources.sync().await.unwrap();
            host.credentials.report_changes(None).await.unwrap();
        };
        tokio::join!(scan(&self.hosts[0]), scan(&self.hosts[1]));
    }

    async fn cause(&self, tenant: &str) -> Option<ConnectionCause> {
        self.connection(tenant).await.cause
    }
}

/// A change of a connection causes exactly one notification, however many hosts see it. A token refresh causes none.
#[tokio::test]
async fn grant_is_reported_when_it_is_kept_revoked_or_removed() {
    let world = World::new().await;
    let mut application = Application::of(&world);
    world.connect("ada", &tokens("a1", "1")).await;
    assert_eq!(world.connect("bob", &tokens("b1", "1")).await, "account_taken");
    assert_eq!(application.news(&world).await, ["ada ready connected"]);

    for response in [tokens("a2", "1"), json!({"error": "server_error"})] {
        *world.refresh.lock() = response;
        world.fixture.clock.advance(HOUR);
        world.request("ada").await;
        assert_eq!(application.news(&world).await, NOTHING);
    }
    *world.refresh.lock() = json!({"error": "invalid_grant"});
    for expected in [&["ada rejected revoked"][..], &NOTHING] {
        world.fixture.clock.advance(HOUR);
        world.request("ada").await;
        assert_eq!(application.news(&world).await, expected);
        assert_eq!(world.cause("ada").await, Some(ConnectionCause::Revoked));
    }
    *world.refresh.lock() = tokens("a3", "1");
    world.fixture.clock.advance(HOUR);
    world.request("ada").await;
    assert_eq!(application.news(&world).await, ["ada ready recovered"]);

    world.remove("ada", Removal::Orderly).await;
    assert_eq!(application.news(&world).await, ["ada removed disconnected"]);
    world.put("ada", json!({"type": "connection", "refresh_token": "r", "account": "2"}), OPERATOR).await.unwrap();
    assert_eq!(application.news(&world).await, ["ada ready account_changed"]);
}

/// A connection is `rejected` once a host sees its key rejected three times in a row. It becomes `ready` again with a
/// new key, or if the old one works again.
#[tokio::test]
async fn key_that_two_hosts_see_rejected_is_reported_once() {
    let world = World::with_form().await;
    let mut application = Application::of(&world);
    world.enter("ada", "first-key").await;
    assert_eq!(application.news(&world).await, ["ada ready connected"]);
    for expected in [&["ada rejected key_rejected"][..], &NOTHING] {
        world.respond("ada", &[REJECTED; 10]).await;
        assert_eq!(application.news(&world).await, expected);
    }
    assert_eq!(world.cause("ada").await, Some(ConnectionCause::KeyRejected));
    world.respond("ada", &[Verdict::Success; 10]).await;
    assert_eq!(application.news(&world).await, ["ada ready recovered"]);

    world.respond("ada", &[REJECTED; 3]).await;
    assert_eq!(application.news(&world).await, ["ada rejected key_rejected"]);
    world.enter("ada", "second-key").await;
    assert_eq!(application.news(&world).await, ["ada ready connected"]);
    assert_eq!(world.cause("ada").await, None);
}

/// The operator's digest lists only 50 subjects.
#[tokio::test]
async fn each_of_many_rejected_keys_is_reported() {
    let world = World::with_form().await;
    let tenants = Vec::from_iter((10..70).map(|number| format!("t{number}")));
    for tenant in &tenants {
        world.set_state(tenant, TenantState::Active).await;
        world.enter(tenant, "a-key").await;
    }
    let mut application = Application::of(&world);
    for tenant in &tenants {
        world.respond(tenant, &[REJECTED; 3]).await;
    }
    let expected = Vec::from_iter(tenants.iter().map(|tenant| format!("{tenant} rejected key_rejected")));
    assert_eq!(application.news(&world).await, expected);
}

/// After its first rejection, a key that works only intermittently changes the status at most six times in an hour.
#[tokio::test]
async fn key_that_only_sometimes_works_causes_no_flood() {
    let world = World::with_form().await;
    world.enter("ada", "a-key").await;
    let mut application = Application::of(&world);
    let mut count = 0;
    for _ in 0..10 {
        for verdict in [REJECTED, Verdict::Success] {
            world.respond("ada", &[verdict; 3]).await;
            count += application.news(&world).await.len();
        }
    }
    assert_eq!((count, world.cause("ada").await), (6, None));
    world.fixture.clock.advance(HOUR);
    world.respond("ada", &[REJECTED; 3]).await;
    assert_eq!(application.news(&world).await, ["ada rejected key_rejected"]);
}

#[tokio::test]
async fn customers_client_secret_is_rejected_by_the_token_endpoint() {
    let world = World::new().await;
    let answer = Arc::new(Mutex::new(("200 OK", tokens("a1", "1"))));
    let next = Arc::clone(&answer);
    let endpoint = Sink::start(move |_| {
        let (status, body) = next.lock().clone();
        SinkResponse::Raw(format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.to_string().len()))
    })
    .await;
    let token_url = format!("http://{}/token", endpoint.address);
    let client = json!({"type": "oauth2", "token_url": token_url, "client_id": "app", "client_secret": "{key}"});
    world.put("", json!({"type": "form", "fields": [{"name": "key"}], "credential": client}), OPERATOR).await.unwrap();
    world.enter("ada", "a-client-secret").await;
    let mut application = Application::of(&world);
    *answer.lock() = ("401 Unauthorized", json!({"error": "invalid_client"}));
    world.fixture.clock.advance(HOUR);
    world.request("ada").await;
    assert_eq!(application.news(&world).await, ["ada rejected revoked"]);
}

#[tokio::test]
async fn only_the_end_of_a_phase_is_reported() {
    let world = World::with_flows().await;
    let mut application = Application::of(&world);
    for (result, expected) in [
        (Err("the flow failed"), "ada rejected not_kept"),
        (Ok(json!([])), "ada ready connected"),
        (Err("the flow failed"), "ada ready not_kept"),
    ] {
        let meanwhile = async |_| {
            // The callback is still waiting, so its task cannot be drained.
            assert_eq!(world.fixture.notifications().await.len(), application.0.len());
            world.end("ada", result).await;
        };
        world.connect_with("ada", "a1", meanwhile).await;
        assert_eq!(application.news(&world).await, [expected]);
    }

    world.remove("ada", Removal::Orderly).await;
    assert_eq!(application.news(&world).await, NOTHING);
    world.end("ada", Ok(json!([]))).await;
    assert_eq!(application.news(&world).await, ["ada removed disconnected"]);
}

/// The first host that notices an expiry stores its notification.
#[tokio::test]
async fn expiry_is_reported_by_a_request_or_a_scan() {
    let world = World::new().await;
    for (tenant, account) in [("ada", "1"), ("bob", "2")] {
        let mut response = tokens("a1", account);
        response["refresh_token"].take();
        world.connect(tenant, &response).await;
    }
    let mut application = Application::of(&world);
    world.scan().await;
    assert_eq!(application.news(&world).await, NOTHING);
    world.fixture.clock.advance(HOUR);
    world.request("ada").await;
    assert_eq!(application.news(&world).await, ["ada rejected expired"]);
    world.scan().await;
    assert_eq!(application.news(&world).await, ["bob rejected expired"]);
}

#[tokio::test]
async fn change_of_the_app_is_reported_for_its_connections() {
    let world = World::new().await;
    world.connect("ada", &tokens("a1", "1")).await;
    world.connect("bob", &tokens("b1", "2")).await;
    let mut application = Application::of(&world);
    world.patch("", json!({"client_secret": "second"}), OPERATOR).await.unwrap();
    world.scan().await;
    assert_eq!(application.news(&world).await, NOTHING);

    let change = async {
        world.remove("", Removal::Forced).await;
        while world.fixture.notifications().await.len() < 2 {
            tokio::task::yield_now().await;
        }
    };
    // The watch has made its first scan by the time of the change.
    tokio::select! {
        biased;
        () = world.hosts[0].credentials.watch_connections() => panic!("the watch should not end"),
        () = change => {}
    }
    world.scan().await;
    assert_eq!(application.news(&world).await, ["ada rejected app_changed", "bob rejected app_changed"]);
    world.put("", world.app(), OPERATOR).await.unwrap();
    world.scan().await;
    assert_eq!(application.news(&world).await, ["ada ready recovered", "bob ready recovered"]);
}

#[tokio::test]
async fn credential_under_the_name_of_an_app_is_not_reported() {
    let world = World::with_form().await;
    world.enter("ada", "a-key").await;
    world.enter("bob", "a-key").await;
    world.remove("bob", Removal::Orderly).await;
    let mut application = Application::of(&world);
    world.put("bob", json!({"type": "bearer", "token": "a-token"}), OPERATOR).await.unwrap();
    world.respond("bob", &[REJECTED; 3]).await;
    assert_eq!(application.news(&world).await, NOTHING);
    for tenant in ["ada", "bob"] {
        world.hosts[0].resources.delete_tenant(&tenant.parse().unwrap(), OPERATOR).await.unwrap();
    }
    assert_eq!(application.news(&world).await, ["ada removed tenant_deleted"]);
    assert!(matches!(world.hosts[0].credentials.connection(&id("ada")), Err(TenantError::NotFound(_))));
}
