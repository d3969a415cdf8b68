//! The phases of connections. These tests play the part of the supervisor, and of the flows.

use forebay_core::model::ids::WorkItemId;

use super::*;
use crate::credentials::{Document, refresh};
use crate::{PendingPhase, PhaseKind, PostponementReason, Removal};

impl World {
    /// Like [`World::new`], but the app reveals no API URL, can revoke, and has flows.
    pub(super) async fn with_flows() -> Self {
        let world = Self::new().await;
        let revoke_url = format!("http://{}/revoke", world.provider.address);
        world.patch("", json!({"api_url": null, "revoke_url": revoke_url}), OPERATOR).await.unwrap();
        world.hosts.iter().for_each(|host| host.credentials.set_flow_check(|_, _| true));
        world
    }

    async fn phase(&self, tenant: &str) -> Option<PendingPhase> {
        self.hosts[1].resources.sync().await.unwrap();
        self.hosts[1].credentials.pending_phase(&id(tenant)).unwrap()
    }

    /// Ends the tenant's phase on both hosts.
    pub(super) async fn end(&self, tenant: &str, results: Result<Value, &str>) {
        let phase = self.phase(tenant).await.unwrap();
        let results = results.map(|results| results.as_array().unwrap().clone()).map_err(str::to_owned);
        for host in self.hosts.iter().rev() {
            host.credentials.end_phase(&id(tenant), &phase.id, results.clone()).await.unwrap();
        }
    }

    /// Gives consent for the account `1`, and calls `meanwhile` while the callback waits.
    pub(super) async fn connect_with(
        &self,
        tenant: &str,
        token: &str,
        meanwhile: impl AsyncFnOnce(PendingPhase),
    ) -> String {
        let flows = async {
            assert_eq!(self.hosts[0].credentials.watch_phases().next().await, id(tenant));
            meanwhile(self.phase(tenant).await.unwrap()).await;
        };
        let tokens = tokens(token, "1");
        tokio::join!(self.connect(tenant, &tokens), flows).0
    }

    pub(super) async fn connect_as(&self, tenant: &str, token: &str, results: Value) -> String {
        self.connect_with(tenant, token, async |_| self.end(tenant, Ok(results)).await).await
    }

    pub(super) async fn remove(&self, tenant: &str, removal: Removal) {
        self.hosts[0].credentials.remove(&id(tenant), removal).await.unwrap();
    }

    async fn exists(&self, tenant: &str) -> bool {
        self.hosts[1].resources.sync().await.unwrap();
        self.hosts[1].credentials.exists(&id(tenant))
    }

    fn revoked(&mut self) -> Vec<String> {
        let requests = std::iter::from_fn(|| self.provider.received.try_recv().ok());
        requests.filter_map(|request| parameters(&request.body).remove("token")).collect()
    }
}

/// A new grant is kept only if all of its connect flows succeed, and their results agree and are acceptable. Otherwise
/// the previous grant is restored, the new one is not revoked, and the connection's status says why.
#[tokio::test]
async fn refused_result_restores_the_previous_grant() {
    let mut world = World::with_flows().await;
    assert_eq!(world.connect_as("ada", "a0", json!([{"api_url": "https://evil.example"}])).await, "invalid_api_url");
    let connection = world.connection("ada").await;
    assert_eq!((connection.status, connection.id, connection.account), (ConnectionStatus::Rejected, None, None));
    assert!(!world.request("ada").await.contains("a0") && world.owner("1").await.is_empty());

    // The app names the account, so what the flows say about it is ignored.
    let results = json!([{"account": 2}, null, "text", {"account": 1.5, "api_url": "https://a.crm.example"}]);
    assert_eq!(world.connect_as("ada", "a1", results).await, "connected");
    let connection = world.connection("ada").await;
    assert_eq!((connection.id, connection.error), ("crm.1".parse().ok(), None));

    for (results, expected) in [
        (json!([{"api_url": "https://a.crm.example"}, {"api_url": "https://b.crm.example"}]), "invalid_api_url"),
        (json!([{"api_url": "https://evil.example"}]), "invalid_api_url"),
        (json!([{"api_url": "http://169.254.169.254"}]), "invalid_api_url"),
    ] {
        assert_eq!(world.connect_as("ada", "a2", results).await, expected);
        assert_eq!(world.request("ada").await, "https://a.crm.example/v3 Bearer a1");
    }
    let fail = async |phase: PendingPhase| {
        assert!(phase.input.reconnected && phase.input.account.as_deref() == Some("1"));
        assert_eq!(world.request("ada").await, PostponementReason::Refresh.to_string());
        let (host, [own, other]) = (&world.hosts[1], [1, 2].map(|byte| WorkItemId::from_bytes([byte; 16])));
        host.credentials.record_runs(&id("ada"), &phase.id, &[own]).await.unwrap();
        assert_eq!(world.request("ada").await, PostponementReason::Connecting.to_string());
        let read = |run| {
            host.try_access(
                Some(run),
                &"ada".parse().unwrap(),
                ConnectionNumber::FIRST,
                &world.destination,
                Traffic::Reads,
            )
        };
        assert_eq!(read(other).err().map(|hold| hold.reason), Some(PostponementReason::Connecting));
        let mut headers = HeaderMap::new();
        read(own).unwrap().authenticate(&mut headers);
        assert_eq!(headers["authorization"], "Bearer a3");
        world.end("ada", Err("the flow failed")).await;
    };
    assert_eq!(world.connect_with("ada", "a3", fail).await, "flow_failed");
    let connection = world.connection("ada").await;
    assert!(connection.status == ConnectionStatus::Ready && connection.error.unwrap().contains("the flow failed"));
    assert_eq!([world.owner("1").await, world.owner("2").await], ["ada", ""]);
    assert!(world.revoked().is_empty());
}

#[tokio::test]
async fn refresh_that_a_consent_overtakes_is_restored() {
    let world = World::with_flows().await;
    world.connect_as("ada", "a1", json!([])).await;
    let (credentials, key) = (&world.hosts[0].credentials, id("ada").key());
    let old: Document = credentials.keyring.open(&credentials.entry(&id("ada")).unwrap()).unwrap();
    let next = Session { id: "next".to_owned(), refresh_token: Some("rotated".to_owned()), ..Session::default() };
    let meanwhile = async |_| {
        let save = |document: &mut Document| {
            assert!(!document.replace_session(&old.session.id, &next));
            Ok(())
        };
        credentials.modify(&key, save).await.unwrap();
        world.end("ada", Err("the flow failed")).await;
    };
    world.connect_with("ada", "a2", meanwhile).await;
    let restored: Document = credentials.keyring.open(&credentials.entry(&id("ada")).unwrap()).unwrap();
    assert_eq!(restored.session.refresh_token, next.refresh_token);
}

#[tokio::test]
async fn flow_that_names_the_account_is_told_how_to_upgrade() {
    let world = World::with_flows().await;
    world.patch("", json!({"account": null, "same_account": true}), OPERATOR).await.unwrap();
    assert_eq!(world.connect_as("ada", "a1", json!([{"account": 1}])).await, "invalid_account");
    assert!(world.connection("ada").await.error.unwrap().contains("forebay app set crm account="));
    assert_eq!(world.connect_as("ada", "a1", json!([])).await, "connected");
}

/// Connecting and disconnecting do not overlap: a consent during either is refused, and disconnecting waits for
/// connecting.
#[tokio::test]
async fn phases_follow_each_other_and_keep_consents_out() {
    let mut world = World::with_flows().await;
    let meanwhile = async |phase: PendingPhase| {
        assert_eq!(world.connection("ada").await.status, ConnectionStatus::Connecting);
        assert_eq!(world.connect("ada", &tokens("a2", "1")).await, "busy");
        world.remove("ada", Removal::Orderly).await;
        assert_eq!(world.connection("ada").await.status, ConnectionStatus::Disconnecting);
        assert_eq!(world.phase("ada").await.unwrap().id, phase.id);
        world.end("ada", Ok(json!([]))).await;
    };
    assert_eq!(world.connect_with("ada", "a1", meanwhile).await, "pending");
    let phase = world.phase("ada").await.unwrap();
    assert_eq!((phase.kind, phase.input.account.as_deref()), (PhaseKind::Disconnecting, Some("1")));
    world.remove("ada", Removal::Orderly).await;
    assert_eq!(world.phase("ada").await.unwrap().id, phase.id);
    assert_eq!(world.connect("ada", &tokens("a3", "1")).await, "busy");
    assert!(world.put("ada", json!({"type": "connection", "access_token": "a4"}), OPERATOR).await.is_err());
    assert!(world.request("ada").await.ends_with("Bearer a1"));

    world.end("ada", Err("the flow failed")).await;
    assert!(!world.exists("ada").await && world.owner("1").await.is_empty());
    assert_eq!(world.revoked(), ["refresh-a1"]);
    assert!(!world.hosts[1].credentials.record_runs(&id("ada"), &phase.id, &[]).await.unwrap());
}

#[tokio::test]
async fn forced_removal_cancels_runs_and_revokes_only_a_kept_grant() {
    let mut world = World::with_flows().await;
    world.connect_as("ada", "a1", json!([])).await;
    let (_, run) = world.fixture.deliver("key", None).await;
    let meanwhile = async |phase: PendingPhase| {
        for runs in [[run], [WorkItemId::from_bytes([1; 16])]] {
            assert!(world.hosts[1].credentials.record_runs(&id("ada"), &phase.id, &runs).await.unwrap());
        }
        assert_eq!(world.connection("ada").await.runs, [run]);
        world.remove("ada", Removal::Forced).await;
    };
    world.connect_with("ada", "a2", meanwhile).await;
    assert!(!world.exists("ada").await);
    assert_eq!(world.revoked(), ["refresh-a1"]);
    assert_eq!(world.fixture.store.queries().work_item(run).await.unwrap().unwrap().status, api::RunStatus::Cancelled);
}

#[tokio::test]
async fn removal_during_a_refresh_revokes_the_new_token() {
    let mut world = World::with_flows().await;
    world.connect_as("ada", "a1", json!([])).await;
    let set_session = async |phase, token: &str| {
        let change = |document: &mut Document| {
            (document.session.phase, document.session.refresh_token) = (phase, Some(token.to_owned()));
            Ok(())
        };
        world.hosts[1].credentials.modify(&id("ada").key(), change).await.unwrap();
    };
    set_session(refresh::Phase::Refreshing, "spent").await;
    let finish_refresh = async {
        while world.phase("ada").await.is_none() {
            tokio::task::yield_now().await;
        }
        set_session(refresh::Phase::Idle, "rotated").await;
    };
    tokio::join!(world.remove("ada", Removal::Forced), finish_refresh);
    assert_eq!(world.revoked(), ["rotated"]);
}

#[tokio::test]
async fn another_host_finishes_an_abandoned_revocation() {
    let mut world = World::with_flows().await;
    world.connect_as("ada", "a1", json!([])).await;
    let mut hanging = Sink::start(|_| SinkResponse::Hang).await;
    let token_url = format!("http://{}/token", world.provider.address);
    let revoke_at = |sink: &Sink| json!({"revoke_url": format!("http://{}/", sink.address), "token_url": token_url});
    world.patch("", revoke_at(&hanging), OPERATOR).await.unwrap();
    tokio::select! {
        () = world.remove("ada", Removal::Forced) => panic!("the provider should not have responded"),
        _ = hanging.next() => {}
    }
    world.patch("", revoke_at(&world.provider), OPERATOR).await.unwrap();
    assert_eq!(world.connect("ada", &tokens("a2", "1")).await, "busy");
    for (seconds, exists) in [(14, true), (1, false)] {
        assert_eq!(world.phase("ada").await.unwrap().kind, PhaseKind::Revoking);
        world.fixture.advance(Duration::from_secs(seconds));
        world.hosts[1].credentials.resume_revoking(&id("ada")).await.unwrap();
        assert_eq!(world.exists("ada").await, exists);
    }
    assert_eq!(world.revoked(), ["refresh-a1"]);
}

#[tokio::test]
async fn connection_without_flows_has_no_phase() {
    let world = World::new().await;
    assert_eq!(world.connect("ada", &tokens("a1", "1")).await, "connected");
    assert!(world.phase("ada").await.is_none());
    let version = world.version().await;
    world.remove("ada", Removal::Orderly).await;
    assert!(!world.exists("ada").await);
    assert_eq!(world.version().await, version + 2, "only the credential and its entry should change");
}
