//! Webhooks for a tenant with several connections to one app, on its route and on a registered one.

use forebay_core::model::connection::{ConnectionEntry, ConnectionId, ConnectionState, StorageScope, Transition};
use forebay_core::model::names::SecretName;
use forebay_store::{CONNECTION_KIND, ResourceChange, ResourceKey, ResourceOp};
use forebay_tenants::RouteSecret;
use futures_util::future::join_all;

use super::*;
use crate::tests::fixture::signature_with;

const REGISTERED: &str = "registered-own";

fn grant(connection: &str) -> CredentialId {
    CredentialId { tenant: Some(name("acme")), name: app(), connection: connection.parse().unwrap() }
}

impl Hosts {
    /// Serves the app's route `hooks`, and the registered route `own`.
    async fn with_both_routes() -> Self {
        let own = "name = 'p'\nversion = '1'\n[[routes]]\npath = 'own'\nverify = 'github'\nregistered = true";
        let own = forebay_wasm::parse_manifest(own).unwrap().routes.remove(0);
        Self::start(vec![route("hooks", "github", BATCHES), own]).await
    }

    async fn connect_as(&self, connection: &str, account: &str) {
        let spec = json!({"type": "connection", "access_token": "token", "account": account});
        let spec = serde_json::from_value(spec).unwrap();
        let author = Author::Operator { force: false };
        self.other.credentials().submit(&grant(connection), Change::Replace(&spec), author).await.unwrap();
    }

    /// Gives the connection `trial` its first grant, as a link does. An imported grant is kept at once.
    async fn connect_on_trial(&self, account: &str) -> ConnectionId {
        self.connect_as("trial", account).await;
        let (tenant, owner) = self.other.credentials().account_owner(&app(), account).unwrap();
        let kept = self.other.credentials().connection_entry(&tenant, &owner.connection).unwrap();
        let entry = ConnectionEntry { state: ConnectionState::New, trial: Some(kept.name.clone()), ..kept };
        self.store(ResourceKey::new(CONNECTION_KIND, Some(&tenant), &owner.connection.to_string()), json!(entry)).await;
        owner.connection
    }

    async fn store(&self, key: ResourceKey, document: Value) {
        let op = ResourceOp::Set(document.to_string());
        let change = ResourceChange { key, op, expected: None, count_max: None, now: NOW };
        self.harness.store.resources().change(change).await.unwrap();
    }

    async fn disconnect(&self, connection: &str) {
        self.other.credentials().remove(&grant(connection), Removal::Forced).await.unwrap();
        self.harness.intake.apps.sync().await.unwrap();
    }

    /// Registers `own` through the connection `id`, at a provider that chooses `value`.
    async fn register(&self, id: Option<&str>, value: &str) -> RouteSecret {
        let id: Option<ConnectionId> = id.map(|id| id.parse().unwrap());
        let secret: SecretName = REGISTERED.parse().unwrap();
        let destination = "api".parse().unwrap();
        let secret = self.other.begin_registration(&name("acme"), id.as_ref(), &secret, &destination).await.unwrap();
        self.other.add_secret(&secret, value).await.unwrap();
        self.harness.intake.apps.sync().await.unwrap();
        secret
    }

    /// Returns whether a webhook that is signed with `secret` is accepted at the URL of `own` with this `suffix`.
    async fn accepts(&self, suffix: &str, secret: &str, id: &str) -> bool {
        let signature = signature_with(secret, b"{}");
        let headers = [("x-github-delivery", id), ("x-hub-signature-256", &signature)];
        let reply = self.harness.send(&request("POST", &format!("/in/acme/own{suffix}"), &headers, b"{}")).await;
        (200..300).contains(&reply.status)
    }

    /// Claims the runs that are ready, and returns the ID of the connection of each, sorted.
    async fn owners(&self) -> Vec<String> {
        let items = self.harness.fixture.claim(100).await;
        let mut owners = Vec::from_iter(items.iter().map(|item| item.accounts.scope().to_string()));
        owners.sort();
        owners
    }

    /// Stores connections that have registered `own`, without the cost of connecting each.
    async fn add_connections(&self, numbers: std::ops::RangeInclusive<u32>) {
        let tenant = name("acme");
        let mut resources = Vec::new();
        for number in numbers {
            let id = format!("crm.{number}");
            let entry = ConnectionEntry {
                name: format!("c{number}").parse().unwrap(),
                account: Some(id.clone()),
                state: ConnectionState::Connected,
                trial: None,
                site: None,
                last_grant: 1,
                first_grant: 1,
                needs_cleanup: false,
                is_leaving: false,
                route_secrets: vec![REGISTERED.parse().unwrap()],
            };
            let scope: StorageScope = id.parse().unwrap();
            resources.push((ResourceKey::new(CONNECTION_KIND, Some(&tenant), &id), json!(entry)));
            resources.push((ResourceKey::route_secret(&tenant, REGISTERED, &scope), json!({})));
        }
        for chunk in resources.chunks(16) {
            join_all(chunk.iter().cloned().map(|(key, document)| self.store(key, document))).await;
        }
        self.harness.intake.apps.sync().await.unwrap();
    }
}

#[tokio::test]
async fn each_connection_gets_its_own_part_of_a_batch() {
    // The tenant has more accounts in the request than it may have requests.
    let options = IntakeOptions { requests_max: 8, ..options() };
    let hosts = Hosts::start_with(vec![route("hooks", "github", BATCHES)], options).await;
    let accounts = Vec::from_iter(1..=20);
    for account in &accounts {
        hosts.connect_as(&format!("c{account}"), &account.to_string()).await;
    }
    hosts.harness.intake.apps.sync().await.unwrap();
    // Each account's event has the same dedup key.
    assert_eq!(hosts.send("a", &accounts).await, [20, 0, 0]);
    assert_eq!(hosts.send("a", &accounts).await, [0, 20, 0]);
    let expected = BTreeSet::from_iter(accounts.iter().map(|number| format!("crm.{number}")));
    assert_eq!(hosts.owners().await, Vec::from_iter(expected));
}

#[tokio::test]
async fn parked_events_go_to_their_connection_and_delay_no_other() {
    let hosts = Hosts::with_both_routes().await;
    hosts.connect_as("default", "1").await;
    assert_eq!(hosts.send("a", &[1, 2, 3]).await, [1, 0, 2]);
    hosts.connect_as("work", "2").await;
    let trial = hosts.connect_on_trial("3").await;
    hosts.pass().await;
    assert_eq!(hosts.owners().await, ["crm.1", "crm.2"]);

    hosts.disconnect("default").await;
    assert_eq!(hosts.send("b", &[1, 2, 3]).await, [1, 0, 2]);
    assert_eq!(hosts.owners().await, ["crm.2"]);

    assert!(hosts.harness.store.resources().transition(&name("acme"), &trial, Transition::Keep, NOW).await.unwrap());
    hosts.pass().await;
    assert_eq!(hosts.owners().await, ["crm.3", "crm.3"]);
}

/// When a connected account or its tenant is at its bound, the request gets a `503`. The events of the request's other
/// accounts are still stored.
#[tokio::test]
async fn accounts_of_a_tenant_share_its_room_for_parked_events() {
    let hosts = Hosts::with_both_routes().await;
    hosts.connect_as("default", "1").await;
    hosts.connect_as("work", "2").await;
    hosts.connect("beta", "3").await;
    for tenant in ["acme", "beta"] {
        hosts.change(tenant, |tenant| tenant.state = TenantState::Disabled);
    }
    assert_eq!(hosts.send("a", &[1, 2, 3]).await, [0, 0, 3]);
    RawConnection::open(&hosts.harness.fixture).await.execute("UPDATE parked_account SET event_count = 25000").await;
    hosts.pass().await;
    assert_eq!(hosts.post("/in/hooks", "b", &batch(&[2])).await.json()["error"]["code"], "parking_full");
    assert_eq!(hosts.send("c", &[3]).await, [0, 0, 1]);
}

#[tokio::test]
async fn each_connection_has_its_own_url_and_secret() {
    let hosts = Hosts::with_both_routes().await;
    for (connection, account) in [("default", "1"), ("work", "2"), ("idle", "3")] {
        hosts.connect_as(connection, account).await;
    }
    hosts.connect_on_trial("4").await;
    let registered = [("", "crm.1"), ("/crm.2", "crm.2"), ("/crm.4", "crm.4")];
    for (_, id) in registered {
        hosts.register(Some(id), id).await;
    }
    for suffix in ["", "/crm.1", "/crm.2", "/crm.3", "/crm.4", "/crm.5", "/crm.02", "/other.1", "/work", "/crm.2/"] {
        for (own, id) in registered {
            assert_eq!(hosts.accepts(suffix, id, "a").await, suffix == own, "the secret of {id} at `{suffix}`");
        }
    }
    assert_eq!(hosts.owners().await, ["crm.1", "crm.2", "crm.4"]);

    // One is disconnected, and one refused.
    hosts.disconnect("default").await;
    hosts.disconnect("trial").await;
    for (suffix, id) in registered {
        assert_eq!(hosts.accepts(suffix, id, "b").await, id == "crm.2", "{id}");
    }
    let resources = hosts.harness.store.resources().since(0).await.unwrap().changed;
    let secrets = resources.iter().map(|resource| &resource.key.name).filter(|name| name.ends_with(REGISTERED));
    assert_eq!(Vec::from_iter(secrets), ["connection.crm.2.registered-own"]);
}

#[tokio::test]
async fn route_that_is_registered_through_no_connection_is_the_tenants() {
    let hosts = Hosts::with_both_routes().await;
    hosts.connect_as("work", "1").await;
    hosts.register(None, "plain").await;
    assert!(hosts.accepts("", "plain", "a").await && hosts.accepts("/crm.1", "plain", "b").await);
    assert!(!hosts.accepts("/crm.2", "plain", "c").await);
    assert_eq!(hosts.owners().await, ["", ""]);
}

#[tokio::test]
async fn secret_that_arrives_after_a_disconnect_is_not_stored() {
    let hosts = Hosts::with_both_routes().await;
    hosts.connect_as("default", "1").await;
    let secret = hosts.register(Some("crm.1"), "early").await;
    hosts.disconnect("default").await;
    let error = hosts.other.add_secret(&secret, "late").await.unwrap_err();
    assert!(error.to_string().contains("`crm.1` has been disconnected"), "{error}");
    assert!(!hosts.other.has_secret(&secret));
}

mod slow {
    use super::*;

    #[test]
    fn webhook_costs_the_same_with_a_thousand_connections() {
        // Allocations are counted on one thread, which runs the client, intake and the store's writer.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _context = runtime.enter();
        let hosts = runtime.block_on(Hosts::with_both_routes());
        runtime.block_on(hosts.connect_as("default", "1"));
        runtime.block_on(hosts.register(Some("crm.1"), SECRET));
        let mut sent = 0;
        // Returns the statements and allocations of the cheapest of some webhooks. The others fill caches.
        let mut cost_of = |path: &str| {
            let mut least = (u64::MAX, u64::MAX);
            for _ in 0..16 {
                sent += 1;
                let before = hosts.harness.store.committed_statements();
                let allocated = allocation_counter::measure(|| {
                    assert_eq!(runtime.block_on(hosts.post(path, &sent.to_string(), &batch(&[1]))).status, 202);
                });
                let statements = hosts.harness.store.committed_statements() - before;
                least = (least.0.min(statements), least.1.min(allocated.count_total));
            }
            least
        };
        let with_one = ["/in/hooks", "/in/acme/own"].map(&mut cost_of);

        runtime.block_on(async {
            hosts.connect_as("work", "2").await;
            hosts.register(Some("crm.2"), SECRET).await;
            hosts.add_connections(3..=1_000).await;
        });
        let with_many = ["/in/hooks", "/in/acme/own", "/in/acme/own/crm.2"].map(&mut cost_of);
        for (one, many) in [with_one[0], with_one[1], with_one[1]].into_iter().zip(with_many) {
            // The driver of SQLite allocates whenever it has to wait for its thread.
            assert!(one.0 > 0 && many.0 == one.0 && many.1 < one.1 + 100, "{with_one:?} against {with_many:?}");
        }
    }
}
