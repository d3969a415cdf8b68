//! The route of an app: one URL for all tenants, and parked events.

mod connections;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::health::Severity;
use forebay_core::model::event::Event;
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_core::model::pack::Route;
use forebay_core::model::parking::{ACCOUNT_MAX, ParkedReason, UNKNOWN_MAX};
use forebay_core::model::storage::StorageQuota;
use forebay_core::model::tenant::{Tenant, TenantDirectory, TenantState};
use forebay_platform::outbound::Client;
use forebay_platform::secrets::Secrets;
use forebay_store::testing::{GENERATION, RawConnection, pack};
use forebay_store::{PARKED_PAGE_MAX, PageRequest};
use forebay_tenants::{Author, Change, CredentialId, Removal, Tenants};
use serde_json::{Value, json};

use super::client::{Reply, request};
use super::fixture::{Harness, NOW, SECRET, Setup, manifest, options, signature, tenants};
use crate::admit::distribute::UNKNOWN_EVENTS_MAX;
use crate::budget::{RequestPermit, holder_of};
use crate::validate::{Submission, resolve_aliases};
use crate::{ActiveGeneration, IntakeOptions, RouteEntry, hand_over};

const BATCHES: &str = "event_list = { pointer = '/events' }\naccount = { pointer = '/account' }\n";

fn app() -> CredentialName {
    "crm".parse().unwrap()
}

fn name(tenant: &str) -> TenantName {
    tenant.parse().unwrap()
}

fn route(path: &str, preset: &str, keys: &str) -> Route {
    let text =
        format!("name = 'p'\nversion = '1'\n[[routes]]\npath = '{path}'\nverify = '{preset}'\napp = 'crm'\n{keys}");
    forebay_wasm::parse_manifest(&text).unwrap().routes.remove(0)
}

/// An intake server, and a second host through which accounts are connected. The first has to notice that by itself.
struct Hosts {
    harness: Harness,
    directory: TenantDirectory,
    other: Tenants,
}

impl Hosts {
    async fn start(routes: Vec<Route>) -> Self {
        Self::start_with(routes, options()).await
    }

    async fn start_with(routes: Vec<Route>, options: IntakeOptions) -> Self {
        let directory = tenants(&["acme", "beta"]);
        let options = IntakeOptions { tenants: directory.clone(), ..options };
        let harness = Harness::start(Setup { routes, options, ..Setup::default() }).await;
        let (store, env) = (harness.store.clone(), harness.fixture.env.clone());
        store.packs().ensure_tenants(&directory.configured(), NOW).await.unwrap();
        let secrets = Secrets::open(&harness.fixture.directory.path().join("secrets"), env.clone()).unwrap();
        let other = Tenants::new(store, directory.clone(), secrets, Client::allowing(&[]).into(), env);
        let hosts = Self { harness, directory, other };
        let url = "https://crm.example/oauth";
        let spec = json!({"type": "oauth2", "authorize_url": url, "token_url": url, "client_id": "c", "client_secret": SECRET});
        hosts.set(None, spec).await;
        hosts.harness.intake.apps.sync().await.unwrap();
        hosts
    }

    async fn set(&self, tenant: Option<TenantName>, spec: Value) {
        let id = CredentialId::new(tenant, app());
        let spec = serde_json::from_value(spec).unwrap();
        self.other.credentials().submit(&id, Change::Replace(&spec), Author::Operator { force: false }).await.unwrap();
    }

    async fn connect(&self, tenant: &str, account: &str) {
        self.set(Some(name(tenant)), json!({"type": "connection", "access_token": "token", "account": account})).await;
    }

    fn change(&self, tenant: &str, change: impl FnOnce(&mut Tenant)) {
        let mut settings = self.directory.get(&name(tenant)).unwrap();
        change(&mut settings);
        self.directory.set(&name(tenant), Some(settings));
    }

    async fn post(&self, path: &str, id: &str, body: &str) -> Reply {
        let signature = signature(body.as_bytes());
        let headers = [("x-github-delivery", id), ("x-hub-signature-256", &signature), ("x-object", "7")];
        self.harness.send(&request("POST", path, &headers, body.as_bytes())).await
    }

    /// Sends a batch with one event for each of `accounts`. Returns how many were stored, duplicates and parked.
    async fn send(&self, id: &str, accounts: &[u32]) -> [u64; 3] {
        let reply = self.post("/in/hooks", id, &batch(accounts)).await;
        assert_eq!(reply.status, 202, "{}", reply.body);
        ["stored", "duplicates", "parked"].map(|key| reply.json()[key].as_u64().unwrap())
    }

    /// Takes as much of the budget as the unknown `account` can get.
    fn flood(&self, account: &str) -> Vec<RequestPermit> {
        let holder = holder_of(&app(), account);
        Vec::from_iter(std::iter::from_fn(|| self.harness.intake.budget.admit_unknown(&holder, 1, 0).ok()))
    }

    async fn pass(&self) {
        hand_over::pass(&self.harness.intake.apps, &mut BTreeSet::new()).await.unwrap();
    }

    /// Returns the events of a tenant, oldest first.
    async fn events(&self, tenant: &str) -> Vec<Event> {
        self.harness.events().await.into_iter().rev().filter(|event| event.tenant.as_str() == tenant).collect()
    }

    async fn keys(&self, tenant: &str) -> Vec<String> {
        self.events(tenant).await.into_iter().map(|event| event.dedup_key).collect()
    }

    async fn parked(&self) -> Vec<(u64, ParkedReason)> {
        let page = self.harness.store.parked().list(0, PageRequest { after: None, limit: 10 }).await.unwrap();
        let described = page.items.into_iter().map(|parked| self.harness.intake.apps.describe(parked));
        described.map(|parked| (parked.events, parked.reason)).collect()
    }
}

fn batch(accounts: &[u32]) -> String {
    let events = Vec::from_iter(accounts.iter().map(|account| json!({ "account": account })));
    json!({ "accounts": accounts, "events": events }).to_string()
}

/// A tenant learns nothing of the other accounts in a request. Each account's events have their own receipt and
/// positions, and a body that may contain several accounts' events goes to no tenant. Nor does the JSON around the list
/// of events, unless the manifest shares it.
#[tokio::test]
async fn each_tenant_gets_only_its_own_part_of_a_batch() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    hosts.connect("acme", "9007199254740993").await;
    hosts.connect("beta", "9007199254740992").await;
    let body = r#"{"all":"x","events":[{"account":9007199254740992},{"account":9007199254740993},{"account":"9007199254740993"},{}]}"#;
    let reply = hosts.post("/in/hooks", "d", body).await;
    assert_eq!((reply.status, reply.json()), (202, json!({"stored": 3, "duplicates": 0, "parked": 1, "dropped": 0})));
    assert_eq!(hosts.keys("acme").await, ["d#0", "d#1"], "positions would reveal the other elements");
    let (acme, beta) = (hosts.events("acme").await, hosts.events("beta").await);
    assert_eq!((beta.len(), &beta[0].body[..]), (1, &br#"{"account":9007199254740992}"#[..]));
    assert_ne!(acme[0].receipt_id, beta[0].receipt_id);
    assert!(
        acme.iter().chain(&beta).flat_map(|event| &event.headers).all(|header| header.name.starts_with("x-github"))
    );

    // A body that cannot be split may hold anyone's events.
    let unsplit = r#"{"account":9007199254740993,"events":{"a":{"account":9007199254740992}}}"#;
    assert_eq!(hosts.post("/in/hooks", "e", unsplit).await.json()["parked"], 1);
    assert_eq!(hosts.parked().await, [(2, ParkedReason::AccountMissing)]);
}

#[tokio::test]
async fn long_batch_is_stored_or_parked_element_by_element() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    hosts.connect("acme", "1").await;
    let accounts = [vec![2; 5_001], vec![1; 2]].concat();
    assert_eq!(hosts.send("a", &accounts).await, [2, 0, 5_001]);
    assert_eq!(hosts.send("a", &accounts).await, [0, 5_003, 0]);
    assert_eq!(hosts.parked().await, [(5_001, ParkedReason::NotConnected)]);
}

/// The route of an app has one URL for all tenants, and only the app's secrets verify its webhooks.
#[tokio::test]
async fn only_the_app_can_sign_and_only_at_the_shared_url() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    assert_eq!(hosts.post("/in/acme/hooks", "a", &batch(&[1])).await.status, 404);
    let rejections = hosts.harness.intake.rejections.list(None, None, 1);
    assert!(rejections[0].likely_cause.contains("exactly /in/hooks."), "{rejections:?}");
    assert_eq!(hosts.harness.intake.rejections.list(Some(&name("acme")), None, 1), []);

    let url = "https://crm.example/oauth";
    let spec =
        json!({"type": "oauth2", "authorize_url": url, "token_url": url, "client_id": "c", "webhook_secrets": ["new"]});
    hosts.set(None, spec).await;
    hosts.harness.intake.apps.sync().await.unwrap();
    std::fs::write(hosts.harness.fixture.directory.path().join("secrets/crm"), SECRET).unwrap();
    assert_eq!(hosts.post("/in/hooks", "a", &batch(&[1])).await.status, 401);
    assert_eq!(hosts.parked().await, []);
}

/// Once a tenant can take an account's parked events, each becomes one Event of that tenant, in order of arrival and
/// before any event that arrives later.
#[tokio::test]
async fn parked_events_run_once_and_before_later_ones() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES), route("more", "github", BATCHES)]).await;
    hosts.connect("acme", "1").await;
    assert_eq!(hosts.send("a", &[2, 1, 3]).await, [1, 0, 2]);
    assert_eq!(hosts.post("/in/more", "b", &batch(&[2])).await.json()["parked"], 1);
    assert_eq!(hosts.send("c", &[2]).await, [0, 0, 1]);
    hosts.connect("beta", "2").await;
    assert_eq!(hosts.send("d", &[2]).await, [1, 0, 0]);
    assert_eq!(hosts.keys("beta").await, ["a#0", "b#0", "c#0", "d#0"]);
    // One element was stored at once, one has been handed over, and one is still parked.
    assert_eq!(hosts.send("a", &[2, 1, 3, 1]).await, [1, 3, 0]);
    assert_eq!(hosts.parked().await, [(1, ParkedReason::NotConnected)]);
}

#[tokio::test]
async fn event_is_parked_behind_a_backlog_that_it_cannot_hand_over_at_once() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    let backlog = PARKED_PAGE_MAX as usize + 1;
    hosts.send("a", &vec![1; backlog]).await;
    hosts.connect("acme", "1").await;
    assert_eq!(hosts.send("b", &[1]).await, [0, 0, 1]);
    hosts.pass().await;
    let expected = (0..backlog).map(|position| format!("a#{position}")).chain(["b#0".to_owned()]);
    assert_eq!(hosts.keys("acme").await, Vec::from_iter(expected));
}

#[tokio::test]
async fn event_is_listed_after_those_that_its_request_has_handed_over() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    hosts.send("a", &[1]).await;
    hosts.connect("acme", "1").await;
    // The clock advances while the hand-over commits.
    let fixture = &hosts.harness.fixture;
    let paused = fixture.store.pause_sync().await;
    let (attempts, _) = fixture.store.attempts_and_conflicts();
    let advance_clock = async {
        fixture.store.wait_for_attempt_after(attempts).await;
        fixture.advance(Duration::from_secs(1));
        drop(paused);
    };
    tokio::join!(hosts.send("b", &[1]), advance_clock);

    assert_eq!(hosts.keys("acme").await, ["a#0", "b#0"]);
    // A search by time reads the IDs.
    for event in hosts.events("acme").await {
        assert_eq!(event.id.time(), event.received_at);
    }
}

#[tokio::test]
async fn reused_signature_counts_against_the_budget_of_unknown_accounts() {
    let hosts = Hosts::start(vec![route("hooks", "github", "account = { header = 'x-github-delivery' }")]).await;
    hosts.connect("acme", "1").await;
    hosts.connect("beta", "2").await;
    assert_eq!(hosts.send("1", &[]).await, [1, 0, 0]);
    let flood = hosts.flood("");
    assert_eq!(hosts.post("/in/hooks", "2", &batch(&[])).await.json()["dropped"], 1);
    drop(flood);
    assert_eq!(hosts.send("2", &[]).await, [0, 0, 1]);
}

/// On any host, each event goes to the connection that has the event's account, which is looked up after the request
/// has arrived.
#[tokio::test]
async fn events_follow_an_account_that_has_moved_on_another_host() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    hosts.connect("acme", "1").await;
    hosts.send("a", &[1]).await;
    let connection = CredentialId::new(Some(name("acme")), app());
    hosts.other.credentials().remove(&connection, Removal::Orderly).await.unwrap();
    hosts.connect("beta", "1").await;
    hosts.send("b", &[1]).await;
    assert_eq!([hosts.keys("acme").await, hosts.keys("beta").await], [["a#0"], ["b#0"]]);
}

/// A tenant takes no parked events while it is disabled, being deleted or over its quota, or does not use the pack.
#[tokio::test]
async fn events_wait_for_a_tenant_that_cannot_take_them() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    hosts.connect("acme", "1").await;
    hosts.connect("beta", "2").await;
    hosts.change("acme", |tenant| tenant.state = TenantState::Suspended);
    assert_eq!(hosts.send("first", &[1]).await, [1, 0, 0]);
    let original = hosts.directory.get(&name("acme")).unwrap();
    let quota = StorageQuota { rows: Some(1), ..StorageQuota::NONE };
    for (obstacle, reason) in [
        (Tenant { state: TenantState::Disabled, ..original.clone() }, ParkedReason::TenantDisabled),
        (Tenant { packs: Some(Arc::default()), ..original.clone() }, ParkedReason::PackNotUsed),
        (Tenant { state: TenantState::Deleting, ..original.clone() }, ParkedReason::NotConnected),
        // The store refuses the event before any host has measured the tenant's usage.
        (Tenant { quota, ..original.clone() }, ParkedReason::HandingOver),
    ] {
        hosts.change("acme", |tenant| *tenant = obstacle);
        assert_eq!(hosts.send(reason.as_str(), &[1, 2]).await, [1, 0, 1]);
        hosts.pass().await;
        assert_eq!(hosts.parked().await, [(1, reason)]);
        hosts.change("acme", |tenant| *tenant = original.clone());
        hosts.pass().await;
        assert_eq!(hosts.parked().await, []);
    }
    assert_eq!(hosts.events("acme").await.len(), 5);
}

#[tokio::test]
async fn parked_events_get_the_rules_of_the_active_generation() {
    let by_header = format!("{BATCHES}ordering = 'source'\nsource_key = {{ header = 'x-object' }}");
    let by_body = format!("{BATCHES}ordering = 'source'\nsource_key = {{ pointer = '/account' }}");
    let hosts = Hosts::start(vec![route("hooks", "github", &by_header)]).await;
    let activate = |routes| {
        let active = ActiveGeneration { pack: pack(), number: GENERATION, manifest: Arc::new(manifest("p", routes)) };
        hosts.harness.intake.apps.routes.replace(&hosts.directory, &[active]).unwrap();
    };
    hosts.send("a", &[1, 2]).await;
    hosts.connect("acme", "1").await;
    hosts.pass().await;
    activate(Vec::new());
    hosts.connect("beta", "2").await;
    hosts.pass().await;
    assert_eq!(hosts.parked().await, [(1, ParkedReason::RouteClosed)]);
    activate(vec![route("hooks", "github", &by_body)]);
    hosts.pass().await;
    for (tenant, source) in [("acme", "7"), ("beta", "2")] {
        let event = hosts.events(tenant).await.remove(0);
        assert_eq!(event.source_key.as_deref(), Some(source));
        assert_eq!(
            Vec::from_iter(event.headers.iter().map(|header| &header.name)),
            ["x-github-delivery", "forebay-parked-at"]
        );
    }
}

/// An unknown account loses only the events that exceed its own share. The response counts them, and a finding reports
/// them.
#[tokio::test]
async fn full_account_loses_its_events_and_fails_no_request() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    hosts.connect("acme", "1").await;
    let half = vec![9; ACCOUNT_MAX.events as usize / 2];
    for id in ["a", "b"] {
        hosts.send(id, &half).await;
    }
    let reply = hosts.post("/in/hooks", "c", &batch(&[9, 1, 8])).await;
    assert_eq!((reply.status, reply.json()), (202, json!({"stored": 1, "duplicates": 0, "parked": 1, "dropped": 1})));
    assert_eq!(hosts.send("c", &[1, 8]).await, [0, 2, 0]);
    assert_eq!(hosts.send("a", &[9]).await, [0, 1, 0]);
    hosts.pass().await;
    let findings = hosts.harness.intake.apps.findings();
    assert_eq!(Vec::from_iter(findings.iter().map(|finding| finding.severity)), [Severity::Failure, Severity::Warning]);
}

#[tokio::test]
async fn strangers_that_have_filled_the_app_fail_no_request() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    hosts.connect("acme", "1").await;
    hosts.connect("beta", "2").await;
    hosts.change("beta", |tenant| tenant.state = TenantState::Disabled);
    hosts.send("a", &[9]).await;
    let mut raw = RawConnection::open(&hosts.harness.fixture).await;
    raw.execute(&format!("UPDATE parked_app SET event_count = {}", UNKNOWN_MAX.events)).await;
    let reply = hosts.post("/in/hooks", "b", &batch(&[8, 1, 2, 9])).await;
    assert_eq!((reply.status, reply.json()), (202, json!({"stored": 1, "duplicates": 0, "parked": 1, "dropped": 2})));
    let findings = hosts.harness.intake.apps.findings();
    assert!(findings.iter().any(|finding| finding.detail.contains("dropped 2 events")), "{findings:?}");
}

#[tokio::test]
async fn floods_of_others_leave_an_unknown_account_its_share() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    hosts.send("a", &[9]).await;
    let mut raw = RawConnection::open(&hosts.harness.fixture).await;
    raw.execute("UPDATE parked_app SET event_count = 100000").await;
    let reply = hosts.post("/in/hooks", "b", &batch(&[vec![7; 1_002], vec![8]].concat())).await;
    assert_eq!(
        (reply.status, reply.json()),
        (202, json!({"stored": 0, "duplicates": 0, "parked": 1_001, "dropped": 2}))
    );
}

#[tokio::test]
async fn events_of_connected_accounts_take_no_room_from_unknown_ones() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    hosts.connect("acme", "1").await;
    hosts.change("acme", |tenant| tenant.state = TenantState::Disabled);
    hosts.send("a", &[1]).await;
    let mut raw = RawConnection::open(&hosts.harness.fixture).await;
    for table in ["parked_app", "parked_account"] {
        raw.execute(&format!("UPDATE {table} SET event_count = 400000")).await;
    }
    hosts.pass().await;
    assert_eq!(hosts.send("b", &[8, 8]).await, [0, 0, 2]);
}

#[tokio::test]
async fn requests_of_unknown_accounts_leave_budget_for_another() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    let _floods = Vec::from_iter((10..30).map(|account| hosts.flood(&account.to_string())));
    let reply = hosts.post("/in/hooks", "a", &batch(&[10, 10, 8])).await;
    assert_eq!((reply.status, reply.json()), (202, json!({"stored": 0, "duplicates": 0, "parked": 1, "dropped": 2})));
}

#[tokio::test]
async fn strangers_that_have_used_up_their_budget_fail_no_request() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    hosts.connect("acme", "1").await;
    hosts.send("a", &[1]).await;
    let budget = &hosts.harness.intake.budget;
    let _floods = [hosts.flood("7"), hosts.flood("2")];
    let reply = hosts.post("/in/hooks", "b", &batch(&[7, 1])).await;
    assert_eq!((reply.status, reply.json()), (202, json!({"stored": 1, "duplicates": 0, "parked": 0, "dropped": 1})));

    // The tenant has used up its share of the budget on other routes.
    let burst = Vec::from_iter(std::iter::from_fn(|| budget.admit(&name("acme"), 0).ok()));
    assert_eq!(hosts.send("c", &[1]).await, [1, 0, 0]);
    drop(burst);

    // This host has yet to hear of the connection, and must not drop the customer's event.
    hosts.connect("beta", "2").await;
    assert_eq!(hosts.post("/in/hooks", "d", &batch(&[2])).await.status, 503);
    assert_eq!(hosts.send("d", &[2]).await, [1, 0, 0]);
}

#[tokio::test]
async fn strangers_that_wait_to_be_parked_hold_up_no_customer() {
    let options = IntakeOptions { deadline: Duration::from_secs(4), ..options() };
    let hosts = Hosts::start_with(vec![route("hooks", "github", BATCHES)], options).await;
    hosts.connect("acme", "1").await;
    hosts.change("acme", |tenant| tenant.state = TenantState::Disabled);
    let _flood = hosts.harness.intake.parking_unknown.try_acquire(None, UNKNOWN_EVENTS_MAX as u64).unwrap();
    let reply = hosts.post("/in/hooks", "a", &batch(&[7, 1])).await;
    assert_eq!((reply.status, reply.json()), (202, json!({"stored": 0, "duplicates": 0, "parked": 1, "dropped": 1})));
}

#[tokio::test]
async fn stranger_that_waits_for_a_stalled_store_is_refused_and_not_dropped() {
    let options = IntakeOptions { deadline: Duration::from_secs(2), ..options() };
    let hosts = Hosts::start_with(vec![route("hooks", "github", BATCHES)], options).await;
    let stalled_writes = hosts.harness.intake.parking_unknown.try_acquire(None, UNKNOWN_EVENTS_MAX as u64).unwrap();
    let reply = hosts.post("/in/hooks", "a", &batch(&[7])).await;
    assert_eq!((reply.status, hosts.harness.intake.apps.dropped().len()), (503, 0));
    drop(stalled_writes);
    assert_eq!(hosts.send("a", &[7]).await, [0, 0, 1]);
}

#[tokio::test]
async fn quiet_stranger_is_parked_ahead_of_a_flood() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    let slots = &hosts.harness.intake.parking_unknown;
    let noisy = holder_of(&app(), "7");
    let capacity = UNKNOWN_EVENTS_MAX as u64;
    let _writing = slots.try_acquire(Some(&noisy), capacity / 4 * 3).unwrap();
    let mut waiting = std::pin::pin!(slots.acquire(Some(&noisy), capacity));
    assert!(futures_util::FutureExt::now_or_never(&mut waiting).is_none());
    let _flood = hosts.flood("7");
    assert_eq!(hosts.send("a", &[8]).await, [0, 0, 1]);
}

#[tokio::test]
async fn any_number_of_strangers_in_a_batch_takes_one_commit() {
    let hosts = Hosts::start(vec![route("hooks", "github", BATCHES)]).await;
    let store = &hosts.harness.store;
    let (before, _) = store.attempts_and_conflicts();
    assert_eq!(hosts.send("a", &Vec::from_iter(0..2_000)).await, [0, 0, 2_000]);
    let (after, _) = store.attempts_and_conflicts();
    assert!(after - before < 10, "{before}, {after}");
}

#[tokio::test]
async fn signals_and_flow_responses_work_on_the_route_of_an_app() {
    let signals = format!("{BATCHES}signal = 'paid'");
    let answers = "response = { flow = { fallback = { status = 204 } } }";
    let hosts = Hosts::start(vec![route("hooks", "github", &signals), route("ask", "github", answers)]).await;
    assert_eq!(hosts.send("a", &[1]).await, [0, 0, 1]);
    assert_eq!(hosts.post("/in/ask", "b", r#"{"installation":{"id":1}}"#).await.status, 204);
    assert_eq!(hosts.harness.metric(r#"forebay_intake_fallbacks_total{reason="parked"}"#), 1.0);
    hosts.connect("acme", "1").await;
    hosts.pass().await;
    assert_eq!((hosts.events("acme").await.len(), hosts.harness.fixture.claim(10).await.len()), (2, 1));
}

/// Returns the account of each event in a request, and whether it gets the companion context.
fn accounts(preset: &str, keys: &str, body: &str) -> Vec<(String, bool)> {
    accounts_on(route("hooks", preset, keys), body)
}

fn accounts_on(route: Route, body: &str) -> Vec<(String, bool)> {
    let shop = ("shopify-shop-domain".parse().unwrap(), "a.myshopify.com".parse().unwrap());
    let submission = Submission {
        headers: resolve_aliases(&route, [shop].into_iter().collect()),
        entry: Arc::new(RouteEntry {
            tenant: None,
            connection: None,
            pack: pack(),
            generation: GENERATION,
            route: Arc::new(route),
        }),
        uri: String::new(),
        query: String::new(),
        body: body.to_owned().into(),
        secrets: Arc::new([]),
        issuer_key: None,
        time: NOW.into(),
        entropy: Default::default(),
    };
    let groups = submission.to_accounts(submission.entry.route.app.as_ref().unwrap()).unwrap();
    let describe = |group: forebay_store::AccountEvents| {
        let has_companion = group.headers.iter().any(|header| header.name == "forebay-companion");
        vec![(group.account, has_companion); group.events.len()]
    };
    groups.into_iter().flat_map(describe).collect()
}

#[test]
fn accounts_are_found_where_providers_put_them() {
    let shared_channel = r#"{"team_id":"T2","authorizations":[{"team_id":"T1","enterprise_id":"E1"}]}"#;
    for (preset, body, expected) in [
        ("github", r#"{"installation":{"id":5}}"#, &["5"][..]),
        ("github", r#"{"zen":"ping"}"#, &[""]),
        ("hubspot", r#"[{"portalId":1},{"portalId":2},{"portalId":"1"},{"portalId":null}]"#, &["1", "1", "2", ""]),
        ("hubspot", r#"{"portalId":1}"#, &["1"]),
        ("intercom", r#"{"app_id":"a"}"#, &["a"]),
        ("linear", r#"{"organizationId":"o"}"#, &["o"]),
        ("meta", r#"{"object":"page","entry":[{"id":"1"},{"id":"2"}]}"#, &["1", "2"]),
        ("shopify", "{}", &["a.myshopify.com"]),
        ("slack", shared_channel, &["T1"]),
        ("slack", &shared_channel.replace(r#""T1""#, "null"), &["E1"]),
        ("slack", "command=%2Fdeploy&team_id=T1", &["T1"]),
        ("slack", "payload=%7B%22team%22%3A%7B%22id%22%3A%22T1%22%7D%7D", &["T1"]),
        ("slack", r#"{"text":"&team_id=T1&"}"#, &[""]),
        ("square", r#"{"merchant_id":"m"}"#, &["m"]),
        ("stripe", r#"{"account":"acct_1"}"#, &["acct_1"]),
        ("x", r#"{"for_user_id":"1"}"#, &["1"]),
        ("zoom", r#"{"payload":{"account_id":"z"}}"#, &["z"]),
        ("zoom", r#"{"event":"bot_notification","payload":{"accountId":"z"}}"#, &["z"]),
    ] {
        let expected = Vec::from_iter(expected.iter().map(|account| ((*account).to_owned(), preset == "meta")));
        assert_eq!(accounts(preset, "", body), expected, "{preset}: {body}");
    }
    let outer = "event_list = { pointer = '/events' }\naccount = { outer = '/team' }";
    assert_eq!(accounts("github", outer, r#"{"team":1,"events":[{"team":2}]}"#), [("1".to_owned(), true)]);
}

#[test]
fn slack_interaction_without_a_workspace_belongs_to_the_organization() {
    for (team, expected) in [("null", "E1"), (r#"{"id":"T1"}"#, "T1")] {
        let payload = format!(r#"{{"type":"block_actions","team":{team},"enterprise":{{"id":"E1"}}}}"#);
        let body = format!("payload={}", String::from_iter(form_urlencoded::byte_serialize(payload.as_bytes())));
        assert_eq!(accounts("slack", "", &body), [(expected.to_owned(), false)], "{payload}");
    }
}

#[test]
fn slack_request_of_an_enterprise_install_belongs_to_the_organization() {
    for (flag, expected) in [("true", "E1"), ("false", "T1")] {
        let interaction = |rest: &str| {
            let payload = format!(r#"{{"is_enterprise_install":{flag},"enterprise":{{"id":"E1"}},{rest}}}"#);
            format!("payload={}", String::from_iter(form_urlencoded::byte_serialize(payload.as_bytes())))
        };
        for body in [
            format!("command=%2Fdeploy&team_id=T1&enterprise_id=E1&is_enterprise_install={flag}"),
            interaction(r#""team":{"id":"T1"}"#),
            interaction(r#""team":{"id":"T2"},"view":{"app_installed_team_id":"T1"}"#),
            format!(r#"{{"authorizations":[{{"team_id":"T1","enterprise_id":"E1","is_enterprise_install":{flag}}}]}}"#),
        ] {
            assert_eq!(accounts("slack", "", &body), [(expected.to_owned(), false)], "{body}");
        }
    }
    // A user's text cannot choose the account.
    let message = r#"{"team_id":"T1","text":"&is_enterprise_install=true&enterprise_id=E2&"}"#;
    assert_eq!(accounts("slack", "", message), [("T1".to_owned(), false)]);
}

#[test]
fn stripe_event_without_an_account_belongs_to_its_context() {
    for (body, expected) in [
        (r#"{"object":"v2.core.event","context":"acct_1"}"#, "acct_1"),
        (r#"{"object":"event","account":"acct_1","context":"acct_2"}"#, "acct_1"),
        (r#"{"object":"v2.core.event","context":null}"#, ""),
    ] {
        assert_eq!(accounts("stripe", "", body), [(expected.to_owned(), false)], "{body}");
    }
}

#[test]
fn x_activity_belongs_to_the_user_of_its_filter() {
    for (filter, expected) in [(r#"{"user_id":"1"}"#, "1"), (r#"{"keyword":"a"}"#, "")] {
        let body = format!(r#"{{"data":{{"filter":{filter}}}}}"#);
        assert_eq!(accounts("x", "", &body), [(expected.to_owned(), false)], "{body}");
    }
}

/// If a request names its account in a header that its signature does not cover, its body goes to a tenant only if it
/// is a JSON object or array.
#[test]
fn other_signed_text_cannot_name_an_account_in_an_unsigned_header() {
    let header = "{ header = 'shopify-shop-domain' }";
    let alternatives = format!("account = {{ first = [{{ pointer = '/shop' }}, {header}] }}");
    let batches = format!("event_list = {{ pointer = '' }}\naccount = {header}");
    for (preset, keys) in [("shopify", ""), ("github", &alternatives), ("github", &batches)] {
        let account = |body| accounts(preset, keys, body).remove(0).0;
        for foreign in [
            "code=1&shop=mallory.myshopify.com&state=2&timestamp=3",
            "path_prefix=/apps/ashop=mallory.myshopify.comtimestamp=3",
            "[]=1&shop=mallory.myshopify.com",
            "payload=%7B%7D",
            "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxIn0",
            "1234567890",
            "",
        ] {
            assert_eq!(account(foreign), "", "{keys}: {foreign}");
        }
        assert_eq!([account(" {}"), account("[{}]")], ["a.myshopify.com"; 2], "{keys}");
    }

    // A signature that covers the header, and a secret that signs nothing, allow any body.
    let signed = format!("{{ scheme = 'hmac', header = 'x-mac', encoding = 'hex', signed = [{header}, 'body'] }}");
    for verify in [&signed, "'gitlab'"] {
        let route = format!("{{ path = 'a', verify = {verify}, app = 'crm', account = {header} }}");
        let manifest = forebay_wasm::parse_manifest(&format!("name = 'p'\nversion = '1'\nroutes = [{route}]"));
        assert_eq!(accounts_on(manifest.unwrap().routes.remove(0), "<order/>")[0].0, "a.myshopify.com");
    }
}
