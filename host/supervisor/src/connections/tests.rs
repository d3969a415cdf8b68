//! Two hosts that disconnect a tenant. No executor runs, so the tests decide when runs end.

use bytes::Bytes;
use forebay_admission::RouteTable;
use forebay_core::model::pack::GenerationNumber;
use forebay_platform::outbound::Client;
use forebay_platform::secrets::Secrets;
use forebay_store::testing::{Fixture, done};
use forebay_store::{ClaimRequest, InstallMode};
use forebay_tenants::{Author, Change, Removal, TenantUpdate, Tenants};
use serde_json::json;

use super::*;

struct Cluster {
    fixture: Fixture,
    hosts: Vec<(Tenants, ConnectionRunner)>,
    id: CredentialId,
}

impl Cluster {
    /// The tenant uses two of the three packs that have a flow for its app, and is over its quota.
    async fn disconnecting() -> Self {
        let fixture = Fixture::new().await;
        let (store, env) = (&fixture.store, &fixture.env);
        for (digest, name, app) in [(11, "github", "crm"), (12, "b", "crm"), (13, "unused", "crm"), (14, "c", "chat")] {
            let text = format!("name='{name}'\nversion='1'\nconnections=[{{app='{app}',on_disconnect='leave'}}]");
            let (pack, component) = (name.parse().unwrap(), Bytes::from_static(b"\0asm"));
            store
                .packs()
                .install(
                    &pack,
                    [digest; 32],
                    forebay_store::StoredManifest { text, ..Default::default() },
                    component,
                    InstallMode::Active,
                    env.now(),
                )
                .await
                .unwrap();
        }
        let mut hosts = Vec::new();
        for public_url in [None, Some("https://hooks.example".to_owned())] {
            let (directory, secrets) = (TenantDirectory::new([]), Secrets::open(fixture.directory.path(), env.clone()));
            let clients = Client::allowing(&[]).into();
            let tenants = Tenants::new(store.clone(), directory.clone(), secrets.unwrap(), clients, env.clone());
            let routes = Arc::new(Routes::new(store.clone(), RouteTable::empty(), directory.clone()));
            routes.update(&store.packs().serving_generations().await.unwrap()).await.unwrap();
            let credentials = Arc::clone(tenants.credentials());
            let runner = ConnectionRunner::new(store.clone(), env.clone(), credentials, routes, directory, public_url);
            hosts.push((tenants, runner));
        }
        let id = CredentialId::new("ada".parse().ok(), "crm".parse().unwrap());
        let cluster = Self { fixture, hosts, id };
        let packs = Some(Some(["github", "b", "c"].map(|name| name.parse().unwrap()).into()));
        cluster.update(TenantUpdate { create: true, packs, quota_rows: Some(Some(1)), ..Default::default() }).await;
        let (credentials, url) = (cluster.hosts[0].0.credentials(), "https://localhost:9/");
        let app = json!({"type": "oauth2", "client_id": "app", "authorize_url": url, "token_url": url});
        let grant = json!({"type": "connection", "access_token": "token", "account": "7"});
        for (tenant, spec) in [(None, app), (cluster.id.tenant.clone(), grant)] {
            let id = CredentialId { tenant, ..cluster.id.clone() };
            credentials
                .submit(&id, Change::Replace(&serde_json::from_value(spec).unwrap()), Author::Operator { force: false })
                .await
                .unwrap();
        }
        credentials.remove(&cluster.id, Removal::Orderly).await.unwrap();
        cluster
    }

    async fn update(&self, update: TenantUpdate) {
        self.hosts[0].0.resources().update_tenant(self.id.tenant.as_ref().unwrap(), &update).await.unwrap();
    }

    async fn phase(&self) -> Option<PendingPhase> {
        self.hosts[1].0.resources().sync().await.unwrap();
        self.hosts[1].0.credentials().pending_phase(&self.id).unwrap()
    }

    async fn advance(&self, phase: &PendingPhase, age: Duration) {
        try_join_all(self.hosts.iter().map(|(_, runner)| runner.advance(&self.id, phase, age))).await.unwrap();
    }

    /// Returns the statuses of all runs.
    async fn statuses(&self, runs: &[WorkItemId]) -> Vec<RunStatus> {
        let store = &self.fixture.store;
        assert_eq!(store.queries().stats().await.unwrap().work_items.values().sum::<u64>(), runs.len() as u64);
        let runs = try_join_all(runs.iter().map(|run| store.queries().work_item(*run))).await.unwrap();
        runs.into_iter().map(|run| run.unwrap().status).collect()
    }
}

/// Each pack that the tenant uses gets one run of its flow, however many hosts try to start it.
#[tokio::test]
async fn hosts_start_each_flow_once_and_cancel_it_if_it_never_ends() {
    let cluster = Cluster::disconnecting().await;
    let (fixture, unstarted) = (&cluster.fixture, cluster.phase().await.unwrap());
    // This host is killed before it has recorded its first run.
    let runner = &cluster.hosts[0].1;
    let flow = flows(&runner.routes, &runner.tenants, &cluster.id, unstarted.kind).remove(0);
    let first = runner.enqueue(cluster.id.tenant.as_ref().unwrap(), flow, &unstarted).await.unwrap();
    cluster.advance(&unstarted, Duration::ZERO).await;
    let started = cluster.phase().await.unwrap();
    let runs = started.runs.clone().unwrap();
    assert_eq!((runs[0], cluster.statuses(&runs).await), (first, vec![RunStatus::Queued; 2]));
    let start = fixture.store.queries().run_start(first).await.unwrap().unwrap();
    assert!(!start.is_from_api(), "the `send` role could cancel the run");

    let request = ClaimRequest { generations: vec![GenerationNumber(2)], ..fixture.claim_request(1) };
    let claimed = fixture.store.leases().claim(request).await.unwrap().remove(0);
    fixture.finish(&claimed, done(Vec::new())).await;
    let revoked = PendingPhase { input: ConnectionInput { revoked: true, ..started.input.clone() }, ..started.clone() };
    cluster.advance(&revoked, REVOKED_TIMEOUT).await;
    assert_eq!(cluster.statuses(&runs).await, [RunStatus::Queued, RunStatus::Succeeded]);
    cluster.advance(&started, FLOW_TIMEOUT).await;
    assert_eq!(cluster.statuses(&runs).await, [RunStatus::Cancelled, RunStatus::Succeeded]);
    cluster.advance(&started, FLOW_TIMEOUT).await;
    assert!(cluster.phase().await.is_none());

    cluster.advance(&unstarted, Duration::ZERO).await;
    assert_eq!(cluster.statuses(&runs).await.len(), 2, "a host that is late should only store duplicates");
}

#[tokio::test]
async fn host_that_a_forced_removal_overtakes_cancels_its_runs() {
    let cluster = Cluster::disconnecting().await;
    let phase = cluster.phase().await.unwrap();
    cluster.hosts[0].0.credentials().remove(&cluster.id, Removal::Forced).await.unwrap();
    cluster.advance(&phase, Duration::ZERO).await;
    let counts = cluster.fixture.store.queries().stats().await.unwrap().work_items;
    assert_eq!(Vec::from_iter(counts.into_values().filter(|count| *count > 0)), [2]);
    let request = ClaimRequest { generations: vec![GenerationNumber(2)], ..cluster.fixture.claim_request(1) };
    assert!(cluster.fixture.store.leases().claim(request).await.unwrap().is_empty());
}

/// The time limit for connecting does not run while the tenant is suspended or disabled.
#[tokio::test]
async fn outage_or_suspension_does_not_end_connecting() {
    let cluster = Cluster::disconnecting().await;
    let disconnecting = cluster.phase().await.unwrap();
    let connecting = PendingPhase { kind: PhaseKind::Connecting, is_ending: false, ..disconnecting.clone() };
    let abandoned = PendingPhase { is_ending: true, ..connecting.clone() };
    let age_after_a_minute = |phase: &PendingPhase| {
        let (runner, mut watched) = (&cluster.hosts[0].1, None);
        runner.age(&cluster.id, phase, &mut watched);
        cluster.fixture.advance(Duration::from_secs(60));
        runner.age(&cluster.id, phase, &mut watched).as_secs()
    };
    assert_eq!(age_after_a_minute(&connecting), 60);
    let store_failed_at = cluster.fixture.env.clock.monotonic() + Duration::from_secs(50);
    assert_eq!(age_after_a_minute(&PendingPhase { store_failed_at, ..connecting.clone() }), 10);
    cluster.update(TenantUpdate { state: Some(TenantState::Suspended), ..Default::default() }).await;
    assert_eq!([&connecting, &abandoned, &disconnecting].map(age_after_a_minute), [0, 60, 60]);
    cluster.hosts[0]
        .0
        .resources()
        .delete_tenant(cluster.id.tenant.as_ref().unwrap(), forebay_tenants::Author::Operator { force: false })
        .await
        .unwrap();
    assert!(cluster.phase().await.is_none());
}
