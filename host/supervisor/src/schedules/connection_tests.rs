//! The schedules of a tenant with several connections to their app.

use forebay_api::ScheduleUpdate;
use forebay_core::model::connection::ConnectionId;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_store::testing::{Fixture, done, pack, tenant};
use forebay_tenants::{Author, Change, CredentialId, Removal, TenantError, Tenants};
use serde_json::{Value, json};

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);
const OPERATOR: Author = Author::Operator { force: false };

/// A host whose tenant has the connections `default`, `work` and `home`, which are `crm.1` to `crm.3`.
struct Host {
    fixture: Fixture,
    tenants: Tenants,
    planner: SchedulePlanner,
    runner: ScheduleRunner,
    active: [ActiveGeneration; 1],
}

fn grant(name: &str) -> CredentialId {
    CredentialId { tenant: Some(tenant()), name: "crm".parse().unwrap(), connection: name.parse().unwrap() }
}

fn schedule() -> ScheduleId {
    ScheduleId { tenant: tenant(), pack: pack(), name: "sync".parse().unwrap() }
}

fn owners(items: &[ClaimedWorkItem]) -> Vec<String> {
    Vec::from_iter(BTreeSet::from_iter(items.iter().map(|item| item.accounts.scope().to_string())))
}

impl Host {
    async fn start() -> Self {
        let fixture = Fixture::new().await;
        let tenants = forebay_tenants::testing::tenants(&fixture.store, fixture.directory.path(), &fixture.env).await;
        let directory = forebay_core::model::tenant::TenantDirectory::new([tenant()]);
        let planner = SchedulePlanner::new(directory, tenants.resources(), tenants.credentials());
        let runner = ScheduleRunner::new(fixture.store.clone(), fixture.env.clone(), Arc::default());
        let manifest =
            "name = 'github'\nversion = '1'\nschedules = [{ name = 'sync', every_seconds = 3600, app = 'crm' }]";
        let manifest = Arc::new(forebay_wasm::parse_manifest(manifest).unwrap());
        let active = [ActiveGeneration { pack: pack(), number: GenerationNumber(1), manifest }];
        let mut host = Self { fixture, tenants, planner, runner, active };
        let url = "https://crm.example/oauth";
        let app =
            json!({"type": "oauth2", "authorize_url": url, "token_url": url, "client_id": "c", "client_secret": "s"});
        host.set(&CredentialId::new(None, "crm".parse().unwrap()), app).await;
        for name in ["default", "work", "home"] {
            host.connect(name).await;
        }
        host.runner.poll(&host.active, &host.planner).await.unwrap();
        host
    }

    async fn set(&self, id: &CredentialId, spec: Value) {
        let spec = serde_json::from_value(spec).unwrap();
        self.tenants.credentials().submit(id, Change::Replace(&spec), OPERATOR).await.unwrap();
    }

    async fn connect(&self, name: &str) {
        self.set(&grant(name), json!({"type": "connection", "access_token": "token", "account": name})).await;
    }

    async fn patch(&self, connection: Option<&str>, mut update: Value, author: Author) -> Result<(), TenantError> {
        update["name"] = "sync".into();
        let update: ScheduleUpdate = serde_json::from_value(update).unwrap();
        let connection: Option<ConnectionId> = connection.map(|id| id.parse().unwrap());
        let manifest = &self.active[0].manifest;
        self.tenants.resources().patch_schedule(&schedule(), connection.as_ref(), &update, manifest, author).await
    }

    /// Lets an hour pass, and claims the runs that can start then.
    async fn claim_next_hour(&mut self) -> Vec<ClaimedWorkItem> {
        self.fixture.advance(HOUR);
        self.runner.poll(&self.active, &self.planner).await.unwrap();
        self.fixture.claim(10).await
    }

    /// Like [`Self::claim_next_hour`], but finishes the runs, and returns their connections.
    async fn run_next_hour(&mut self) -> Vec<String> {
        let items = self.claim_next_hour().await;
        for item in &items {
            self.fixture.finish(item, done(Vec::new())).await;
        }
        owners(&items)
    }

    /// Lets `hours` pass, and returns the number of runs of the first connection.
    async fn count_runs(&mut self, hours: u32) -> usize {
        let mut count = 0;
        for _ in 0..hours {
            count += self.run_next_hour().await.iter().filter(|owner| *owner == "crm.1").count();
        }
        count
    }

    fn describe(&self, connection: Option<&str>) -> forebay_api::TenantSchedule {
        let connection = connection.map(|id| id.parse().unwrap());
        let manifest = &self.active[0].manifest;
        self.planner.describe(&schedule(), connection, manifest, &manifest.schedules[0], self.fixture.now())
    }
}

#[tokio::test]
async fn each_connection_ticks_at_its_own_time_and_waits_only_for_its_own_run() {
    let mut host = Host::start().await;
    let times = BTreeSet::from(["crm.1", "crm.2", "crm.3"].map(|id| host.describe(Some(id)).next_at.unwrap()));
    assert_eq!((times.len(), host.describe(None).next_at), (3, times.first().copied()));

    let mut items = host.claim_next_hour().await;
    assert_eq!(owners(&items), ["crm.1", "crm.2", "crm.3"]);
    // The run of `default` never ends, although its lease does.
    let is_stuck = |item: &ClaimedWorkItem| item.accounts.scope().to_string() == "crm.1";
    for _ in 0..3 {
        for item in items.iter().filter(|item| !is_stuck(item)) {
            host.fixture.finish(item, done(Vec::new())).await;
        }
        items = host.claim_next_hour().await;
        assert_eq!(items.iter().filter(|item| !is_stuck(item)).count(), 2);
    }
    let runs: u64 = host.fixture.store.queries().stats().await.unwrap().work_items.values().sum();
    assert_eq!(runs, 2 * 4 + 2, "only one tick queues up behind the stuck run");
}

#[tokio::test]
async fn change_of_a_connection_replans_no_other() {
    let mut host = Host::start().await;
    let mut revision = host.runner.resource_revision;
    host.connect("work").await;
    host.patch(Some("crm.2"), json!({"every_seconds": 60}), OPERATOR).await.unwrap();
    let changes = BTreeSet::from_iter(host.tenants.resources().changed_schedules(&mut revision).unwrap());
    assert_eq!(changes, BTreeSet::from([(tenant(), Some("crm.2".parse().unwrap()))]));

    host.tenants.credentials().remove(&grant("work"), Removal::Forced).await.unwrap();
    host.connect("later").await;
    assert_eq!(host.run_next_hour().await, ["crm.1", "crm.3"], "the first tick of a new connection preceded it");
    assert_eq!(host.run_next_hour().await, ["crm.1", "crm.3", "crm.4"]);
    assert_eq!(host.describe(Some("crm.2")).state, ScheduleState::NotConnected);
}

#[tokio::test]
async fn pause_applies_to_all_connections_unless_it_names_one() {
    let mut host = Host::start().await;
    host.patch(Some("crm.1"), json!({"paused": true}), Author::Tenant).await.unwrap();
    assert_eq!(host.run_next_hour().await, ["crm.2", "crm.3"]);
    assert_eq!([None, Some("crm.1")].map(|id| host.describe(id).state), [ScheduleState::Active, ScheduleState::Paused]);

    host.patch(None, json!({"paused": true}), Author::Tenant).await.unwrap();
    assert!(host.run_next_hour().await.is_empty());
    assert_eq!(host.describe(None).state, ScheduleState::Paused);
    host.patch(None, json!({"paused": false}), Author::Tenant).await.unwrap();
    assert_eq!(host.run_next_hour().await, ["crm.2", "crm.3"]);
}

#[tokio::test]
async fn tenant_cannot_undo_for_one_connection_what_an_operator_has_set_for_all() {
    let host = Host::start().await;
    host.patch(Some("crm.2"), json!({"every_seconds": 7_200}), Author::Tenant).await.unwrap();
    assert_eq!([None, Some("crm.2")].map(|id| host.describe(id).every_seconds), [None, Some(7_200)]);

    host.patch(None, json!({"paused": true, "every_seconds": 9_000}), OPERATOR).await.unwrap();
    assert_eq!(host.describe(Some("crm.2")).every_seconds, Some(9_000));
    for update in [json!({"paused": false}), json!({"every_seconds": 7_200})] {
        let refusal = host.patch(Some("crm.2"), update, Author::Tenant).await;
        assert!(matches!(refusal, Err(TenantError::Forbidden(_))), "{refusal:?}");
    }
}

#[tokio::test]
async fn own_cron_begins_with_its_next_tick_and_repeats_none() {
    let mut host = Host::start().await;
    let daily = |hour: u32, zone: &str| json!({"cron": format!("0 {hour} * * *"), "time_zone": zone});
    host.patch(None, daily(9, "Asia/Tokyo"), Author::Tenant).await.unwrap();
    host.runner.poll(&host.active, &host.planner).await.unwrap();
    let due = host.describe(Some("crm.1")).next_at.unwrap();
    assert!(due.as_millis() % 86_400_000 < 15 * 60_000, "9:00 in Tokyo is midnight in UTC: {due}");
    host.fixture.advance(due.since(host.fixture.now()));
    assert_eq!(host.count_runs(3).await, 1);

    // Each of these would already have ticked today, and all but the first at the time of the run above.
    for update in [daily(10, "Asia/Tokyo"), daily(0, "UTC"), daily(8, "Asia/Shanghai"), daily(9, "Asia/Tokyo")] {
        host.patch(None, update.clone(), Author::Tenant).await.unwrap();
        assert_eq!(host.count_runs(1).await, 0, "{update}");
    }
    assert_eq!(host.count_runs(24).await, 1);

    // The ticks that a frequent cron expression would have had before the change are not made up for.
    host.patch(None, json!({"cron": "* * * * *"}), Author::Tenant).await.unwrap();
    host.runner.poll(&host.active, &host.planner).await.unwrap();
    assert!(host.fixture.claim(10).await.is_empty());
    assert_eq!(host.claim_next_hour().await.len(), 3);
}

#[tokio::test]
async fn time_zone_is_removed_with_the_last_cron_expression() {
    let host = Host::start().await;
    for connection in [None, Some("crm.2")] {
        for removal in [json!({"cron": ""}), json!({"every_seconds": 7_200})] {
            host.patch(connection, json!({"cron": "@daily", "time_zone": "CET"}), Author::Tenant).await.unwrap();
            host.patch(connection, removal.clone(), Author::Tenant).await.unwrap();
            assert_eq!(host.describe(connection).time_zone, None, "{connection:?} {removal}");
        }
    }
}

#[tokio::test]
async fn time_zone_of_a_connection_is_removed_with_the_cron_expression_of_its_tenant() {
    let host = Host::start().await;
    let cadences = || ["crm.1", "crm.2", "crm.3"].map(|id| host.describe(Some(id)).cadence).join(", ");
    for removal in [json!({"cron": ""}), json!({"every_seconds": 7_200})] {
        host.patch(None, json!({"cron": "@daily"}), Author::Tenant).await.unwrap();
        host.patch(Some("crm.1"), json!({"time_zone": "CET"}), Author::Tenant).await.unwrap();
        host.patch(Some("crm.2"), json!({"cron": "@weekly", "time_zone": "CET"}), Author::Tenant).await.unwrap();
        host.patch(Some("crm.3"), json!({"time_zone": "CET"}), OPERATOR).await.unwrap();
        host.patch(None, removal.clone(), Author::Tenant).await.unwrap();
        assert_eq!(host.describe(Some("crm.1")).time_zone, None, "{removal}");

        // The second connection has its own cron expression, and an operator has set the third one's time zone.
        host.patch(None, json!({"cron": "@daily", "time_zone": "EET"}), Author::Tenant).await.unwrap();
        assert_eq!(cadences(), "@daily in EET, @weekly in CET, @daily in CET", "{removal}");
    }
}

#[tokio::test]
async fn timing_comes_from_the_connection_or_else_its_tenant() {
    let host = Host::start().await;
    let cadences = || [None, Some("crm.2")].map(|id| host.describe(id).cadence).join(", ");
    let refusal = host.patch(None, json!({"time_zone": "Asia/Tokyo"}), Author::Tenant).await;
    assert!(matches!(refusal, Err(TenantError::Invalid(_))), "{refusal:?}");
    let work = Some("crm.2");
    for (connection, update, author, expected) in [
        (None, json!({"cron": "@daily"}), Author::Tenant, "@daily in UTC, @daily in UTC"),
        (work, json!({"time_zone": "CET"}), Author::Tenant, "@daily in UTC, @daily in CET"),
        (work, json!({"every_seconds": 7_200}), Author::Tenant, "@daily in UTC, every 7200 s"),
        (work, json!({"cron": "@weekly"}), Author::Tenant, "@daily in UTC, @weekly in UTC"),
        (work, json!({"time_zone": "CET"}), Author::Tenant, "@daily in UTC, @weekly in CET"),
        (None, json!({"time_zone": "EET"}), OPERATOR, "@daily in EET, @daily in EET"),
        (None, json!({"cron": ""}), OPERATOR, "every 3600 s, @weekly in CET"),
        (work, json!({"time_zone": ""}), Author::Tenant, "every 3600 s, @weekly in UTC"),
        (None, json!({"cron": "@daily", "time_zone": "EET"}), Author::Tenant, "@daily in EET, @weekly in EET"),
        (None, json!({"every_seconds": 9_000}), OPERATOR, "every 9000 s, every 9000 s"),
    ] {
        host.patch(connection, update.clone(), author).await.unwrap();
        assert_eq!(cadences(), expected, "{update}");
    }
    for update in [json!({"cron": "@daily"}), json!({"time_zone": ""})] {
        let refusal = host.patch(work, update, Author::Tenant).await;
        assert!(matches!(refusal, Err(TenantError::Forbidden(_))), "{refusal:?}");
    }
}

#[tokio::test]
async fn timing_is_fixed_while_anything_that_an_operator_has_set_remains() {
    let host = Host::start().await;
    let work = Some("crm.2");
    for (connection, update, author, is_fixed) in [
        (None, json!({"cron": "@daily"}), Author::Tenant, false),
        (None, json!({"time_zone": "CET"}), OPERATOR, true),
        (None, json!({"time_zone": ""}), OPERATOR, false),
        (None, json!({"time_zone": "EET"}), Author::Tenant, false),
        (None, json!({"cron": "@weekly"}), OPERATOR, true),
        (None, json!({"time_zone": ""}), OPERATOR, true),
        (None, json!({"time_zone": "CET"}), OPERATOR, true),
        // The manifest has a period, so the time zone goes too.
        (None, json!({"cron": ""}), OPERATOR, false),
        (None, json!({"cron": "@daily"}), Author::Tenant, false),
        // Here the time zone stays, for the tenant's cron expression.
        (work, json!({"cron": "@weekly", "time_zone": "CET"}), OPERATOR, true),
        (work, json!({"cron": ""}), OPERATOR, true),
        (work, json!({"time_zone": ""}), OPERATOR, false),
    ] {
        host.patch(connection, update.clone(), author).await.unwrap();
        assert_eq!(!host.describe(connection).operator_keys.is_empty(), is_fixed, "{connection:?} {update}");
    }
}

#[tokio::test]
async fn refusal_names_the_keys_that_an_operator_has_set() {
    let host = Host::start().await;
    host.patch(None, json!({"cron": "@daily"}), Author::Tenant).await.unwrap();
    for (update, keys) in [
        (json!({"time_zone": "CET"}), "`time_zone`"),
        (json!({"cron": "@weekly"}), "`cron` and `time_zone`"),
        (json!({"every_seconds": 9_000}), "`every_seconds`"),
    ] {
        host.patch(None, update, OPERATOR).await.unwrap();
        for connection in [None, Some("crm.2")] {
            let refusal = host.patch(connection, json!({"cron": "@monthly"}), Author::Tenant).await;
            let expected = format!("an operator has set {keys}, which fixes the timing: ask one to change that");
            assert!(matches!(&refusal, Err(TenantError::Forbidden(message)) if *message == expected), "{refusal:?}");
        }
    }
}
