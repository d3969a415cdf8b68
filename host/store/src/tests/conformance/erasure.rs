//! Deletion and erasure of tenants.

use forebay_api::ServiceWindow;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::destination_lane::Gate;
use forebay_core::model::erasure_key::ErasureKey;
use forebay_core::model::flow::{FlowChanges, TimerKey};
use forebay_core::model::journal::RecordedInput;
use forebay_core::model::message::{AfterAttempt, NewMessage};
use forebay_core::model::names::TenantName;
use forebay_core::model::reading::RunRecord;
use forebay_core::model::record::{Record, RecordId, RecordKind};
use forebay_core::model::retention::DAY;
use forebay_core::model::tags::Tags;

use super::blobs::{delete_discarded, origin, store_blob};
use super::execution::{
    Execution, SLEEP, assert_settled, cancel, run_with, signal, successor, wait_for, wind_down_later,
};
use super::flows::{next_step, request};
use super::parking::parking;
use super::publishing::{admit, outcome};
use super::*;

/// Tables that outlive tenants, or that only a conversion fills. Every other table must gain rows in [`populate`], and
/// lose them again.
const HOST_TABLES: &str = "audit_entry claim_budget clock_jump commit_witness component_chunk cutover deleted_journal \
    generation host mark message_counter pack pack_record record_feed resource_purge scheduler_lease schema_migration \
    sequence shard shard_checkpoint shard_layout shard_trim shard_withdrawal signal_lock startup_file store_identity \
    traffic_history unconverted_tenant used_signature wind_down work_item_counter writer";

/// Returns the row count of every table in the schema, except for the host's.
pub(super) async fn row_counts(fixture: &Fixture) -> BTreeMap<String, i64> {
    let (mut raw, mut counts) = (RawConnection::open(fixture).await, BTreeMap::new());
    let list_tables = raw.connection().engine().select(
        "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite%'",
        "SELECT CAST(table_name AS CHAR) FROM information_schema.tables WHERE table_schema = DATABASE()",
        "SELECT CAST(tablename AS TEXT) FROM pg_tables WHERE schemaname = current_schema()",
    );
    let tables: Vec<String> = raw.connection().query_all(Query::unchecked(list_tables)).await.unwrap();
    for table in tables.into_iter().filter(|table| HOST_TABLES.split(' ').all(|host| host != table)) {
        // The number of a counter's stripes depends on which connections wrote it.
        let rows = if table == "usage_counter" { "DISTINCT tenant" } else { "*" };
        let count = raw.count(&format!("SELECT count({rows}) FROM {table}")).await;
        counts.insert(table, count);
    }
    counts
}

fn send_request(fixture: &Fixture, tenant: &TenantName, messages: Vec<NewMessage>) -> SendRequest {
    let items =
        vec![SendItem { key: Some(SendKey::new(tenant, "key", [0; 32])), messages, accounts: AccountStamp::default() }];
    SendRequest { tenant: tenant.clone(), items, now: fixture.now() }
}

/// Makes the writes that a host can still attempt long after a deletion.
async fn write_stragglers(fixture: &Fixture, tenant: &TenantName) {
    let (store, now, destination) = (&fixture.store, fixture.now(), || "api".parse().unwrap());
    let schedule = ScheduleId { tenant: tenant.clone(), pack: pack(), name: "poll".parse().unwrap() };
    let tick = RecordedTick { at: now, cadence: String::new() };
    store.schedules().record_ticks(vec![(schedule.into(), tick)]).await.unwrap();
    let window = ServiceWindow {
        shard: ShardId(0),
        started_at: now,
        ended_at: now,
        claims: 1,
        gap_max_ms: 1,
        discovery_max_ms: 1,
        load: Default::default(),
        tenant: tenant.clone(),
        destination: destination(),
    };
    store.shards().record_service_windows(vec![window]).await.unwrap();
    let incident = crate::IncidentKey::new(crate::IncidentKind::OpenCircuit, tenant, "api");
    store.incidents().raise(vec![incident], DAY, now).await.unwrap();
    let (name, op) = (format!("{tenant}.hooks").parse().unwrap(), ResourceOp::Set("{}".to_owned()));
    store.destinations().change(DestinationChange { name, op, expected: None, now }).await.unwrap();
}

async fn use_rate_limit(fixture: &Fixture, tenant: &TenantName) {
    let reservation = RateReservation::of_one(tenant.as_str(), "api", "1/s", fixture.now());
    fixture.store.rate_limits().reserve(vec![reservation]).await.unwrap();
}

/// Gives `tenant` rows in every table and in many states. Returns a WorkItem that is still running.
pub(super) async fn populate(fixture: &Fixture, tenant: &TenantName, lease: ShardLease) -> ClaimedWorkItem {
    fixture.advance(Duration::from_secs(1));
    let (store, now) = (&fixture.store, fixture.now());
    store.tenants().directory().set_erasure_key(ErasureKey::derive([7; 32]));
    store.packs().ensure_tenants(std::slice::from_ref(tenant), now).await.unwrap();
    for (key, source) in [("a", "a"), ("a", "a"), ("b", "b"), ("c", "c"), ("blocked", "c")] {
        let events = vec![fixture.event(key, Some(source), key)];
        store.work().enqueue(Webhook { tenant: tenant.clone(), ..fixture.webhook(events) }).await.unwrap();
    }
    let [finished, waiting, running] = <[_; 3]>::try_from(fixture.claim(3).await).unwrap();
    fixture.finish(&waiting, next_step(fixture, &waiting).await.0).await;
    store_blob(fixture, origin(fixture, waiting.id).await, 10).await;

    let events = vec![fixture.event("waits", None, "")];
    let waits = events[0].work_item_id;
    store.work().enqueue(Webhook { tenant: tenant.clone(), ..fixture.webhook(events) }).await.unwrap();
    Execution::claim(fixture, waits).await.start([wait_for("a")]).suspend().await;
    store.work().enqueue(Webhook { tenant: tenant.clone(), ..signal(fixture, "b", "1") }).await.unwrap();

    let events = vec![fixture.event("continues", None, "")];
    let continues = events[0].work_item_id;
    store.work().enqueue(Webhook { tenant: tenant.clone(), ..fixture.webhook(events) }).await.unwrap();
    Execution::claim(fixture, continues).await.start([successor(None)]).complete("null").await;
    Execution::claim(fixture, store.runs().latest_execution(continues).await.unwrap()).await.complete("null").await;

    let large = NewMessage { body: vec![0; (1 << 20) + 1].into(), ..fixture.message("api", now) };
    let messages = vec![fixture.action("timer", now), fixture.message("api", now), large];
    let ids: Vec<_> = messages.iter().map(|message| message.id).collect();
    let source = RecordId { tenant: tenant.clone(), kind: RecordKind::State, ..super::records::record_id("a") };
    let changes = FlowChanges {
        input: Some(RecordedInput { started_at: now, state: None, settings: None }),
        state: Some((source, Some(Record { value: "1".into(), version: 0, updated_at: now, expire_at: None }))),
        timers: vec![(TimerKey(digest(tenant.as_str().as_bytes())), Some(ids[0]))],
        tags: Tags::decode(b"a"),
        ..FlowChanges::default()
    };
    let (run, changes) = (RunRecord::empty(), changes.boxed());
    fixture.finish(&finished, Disposition::Done { note: None, ignored: false, messages, record: run, changes }).await;
    for id in &ids {
        admit(fixture, lease, *id, 1).await;
    }
    let outcomes = vec![outcome(ids[0], 1, 1, AfterAttempt::HandedOff), outcome(ids[1], 1, 1, AfterAttempt::Uncertain)];
    assert_eq!(store.messages().record_outcomes(lease, outcomes, now).await.unwrap(), [true, true]);
    fixture.replay(finished.id).await;
    // The next tenant must not claim the replay.
    fixture.claim(1).await;
    store
        .messages()
        .send(send_request(fixture, tenant, (0..150).map(|_| fixture.message("api", now + DAY)).collect()))
        .await
        .unwrap();
    write_stragglers(fixture, tenant).await;
    use_rate_limit(fixture, tenant).await;
    let parked = parking(fixture, Some(tenant.clone()), "1", vec![fixture.event("parked", None, "")]);
    store.parked().park(crate::ParkRequest { app: tenant.as_str().parse().unwrap(), ..parked }).await.unwrap();
    let pause = GateChange {
        destination: "api".parse().unwrap(),
        tenant: Some(tenant.clone()),
        gate: Gate::Paused,
        reason: None,
        origin: GateOrigin::Operator,
        now: fixture.now(),
    };
    store.destinations().set_gate(pause).await.unwrap();
    insert_other_rows(fixture, tenant).await;
    running
}

/// Gives `tenant` a row in each of the tables that [`populate`] does not reach through the store.
async fn insert_other_rows(fixture: &Fixture, tenant: &TenantName) {
    let mut raw = RawConnection::open(fixture).await;
    for insert in [
        "destination_gate (destination, tenant, gate, changed_at) SELECT 'NAME.hooks', '', 1, 0",
        "endpoint_backoff (tenant, destination, connection_number, started_at, ends_at) SELECT tenant, 'api', 2, 0, 0",
        "blob_reference (holder_id, blob_id) SELECT id, id",
        "work_hold (tenant, pack, origin, claims) SELECT tenant, 'p', 1, 1",
        "run_log (work_item_id, segment, logged_at, bytes, entries) \
         SELECT (SELECT id FROM work_item WHERE tenant = 'NAME' AND has_timers = 1), 0, 0, 0, id",
        "run_feed (chain_id, number, work_item_id) \
         SELECT id, 1, (SELECT id FROM work_item WHERE tenant = 'NAME' AND has_timers = 1)",
        "run_feed_chunk (work_item_id, step_number, end_offset, opened_at, content) \
         SELECT (SELECT id FROM work_item WHERE tenant = 'NAME' AND has_timers = 1), 0, 16, 0, id",
        "scoped_feed (tenant, pack, created_at, last_number, pruned_number, last_round) SELECT tenant, 'p', 0, 0, 0, 0",
        "erasure (chain_id, tenant) SELECT id, tenant",
        "erased_event (key_hash, payload_hash, source_hash, id, receipt_id, tenant, pack, generation, erased_at) \
         SELECT (SELECT timer.id FROM timer JOIN message ON message.id = message_id WHERE message.tenant = 'NAME'), \
         payload_digest, payload_digest, id, id, tenant, 'p', 1, 0",
        "work_item_read (ordinal, total, bytes, records) SELECT ordinal * 16 + 1, 0, 0, id",
        "legacy_event (ordinal, id, pack, tenant, route, dedup_key, received_at, mirror, queue_class, \
         in_route_lane, content_type, headers, body) SELECT ordinal, '', '', tenant, '', '', 0, 'none', 1, 0, '', '', id",
    ] {
        let sql = format!("INSERT INTO {insert} FROM event WHERE tenant = 'NAME' AND dedup_key = 'a'");
        raw.execute(&sql.replace("NAME", tenant.as_str())).await;
    }
}

async fn create(fixture: &Fixture) -> ResourceOutcome {
    fixture.change_tenant(ResourceOp::Set("{}".to_owned())).await
}

async fn erase(fixture: &Fixture) -> bool {
    let erased = fixture.store.retention().erase(&[tenant(), "acme-2".parse().unwrap()], &fixture.env).await.unwrap();
    fixture.store.sequence_all().await;
    fixture.assert_counters_match().await;
    erased == [tenant()]
}

/// Erasure removes a deleted tenant from every table and shard index, and removes nothing of any other tenant. It works
/// in pages, reports progress, and can be resumed by any host.
#[apply(all_engines)]
#[tokio::test]
async fn erasure_covers_every_table_and_resumes_after_a_restart() {
    let fixture = start_with(|options| options.shards = Some(1)).await;
    let lease = fixture.store.shards().acquire(ShardId(0), fixture.host_id(), LEASE, START).await.unwrap().unwrap();
    for neighbour in ["acme-2", "acme0"] {
        populate(&fixture, &neighbour.parse().unwrap(), lease).await;
    }
    fixture.store.sequence_all().await;
    let mut before = row_counts(&fixture).await;
    *before.get_mut("tenant").unwrap() -= 1;
    create(&fixture).await;
    let running = populate(&fixture, &tenant(), lease).await;
    let backlog = (0..300).map(|number| number.to_string()).map(|key| fixture.event(&key, Some(&key), ""));
    fixture.enqueue(backlog.collect()).await;
    let mut untested = row_counts(&fixture).await;
    untested.retain(|table, count| *count == before[table] && (fixture.store.is_shared() || table != "message_outbox"));
    assert!(untested.is_empty(), "erase and populate these tables, or list them in HOST_TABLES: {untested:?}");
    let newest = RawConnection::open(&fixture).await.count("SELECT max(ordinal) FROM event").await;

    fixture.change_tenant(ResourceOp::Remove).await;
    assert!(!erase(&fixture).await, "live messages must first leave the index");
    assert_eq!(fixture.store.retention().erasures(&[tenant()]).await.unwrap()[&tenant()].events, 308);
    assert_eq!(fixture.finish(&running, done(vec![fixture.message("api", START)])).await, FinishOutcome::NotRecorded);
    assert_eq!(create(&fixture).await, ResourceOutcome::NoTenant);
    let fixture = fixture.into_reopened().await;
    fixture.advance(LEASE);
    assert!(!erase(&fixture).await, "the objects of its blobs must be deleted first");
    assert_eq!(delete_discarded(&fixture).await.len(), 1);
    let gates_version = fixture.store.destinations().gates_version().await.unwrap();
    assert!(erase(&fixture).await);
    assert!((1..fixture.store.destinations().gates_version().await.unwrap()).contains(&gates_version));
    write_stragglers(&fixture, &tenant()).await;
    assert_eq!(row_counts(&fixture).await, before);

    create(&fixture).await;
    fixture.deliver("a", None).await;
    assert!(!erase(&fixture).await, "a host that is behind must not erase the new tenant");
    assert!(RawConnection::open(&fixture).await.count("SELECT max(ordinal) FROM event").await > newest);
}

#[apply(all_engines)]
#[tokio::test]
async fn wind_down_does_not_outlast_an_erased_run() {
    let (fixture, lease) = super::execution::start_with_shard().await;
    create(&fixture).await;
    let id = run_with(&fixture, [request().into(), SLEEP]).await;
    admit(&fixture, lease, fixture.store.journals().steps(id, 0..1).await.unwrap()[0].message, 1).await;
    cancel(&fixture, id, CancelMode::Compensate).await;
    fixture.change_tenant(ResourceOp::Remove).await;
    assert!(!erase(&fixture).await);
    wind_down_later(&fixture).await;
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn small_tenants_share_the_transactions_of_their_erasure() {
    let fixture = start().await;
    let (store, before) = (&fixture.store, row_counts(&fixture).await);
    let names: Vec<TenantName> = (0..130).map(|number| format!("t{number}").parse().unwrap()).collect();
    let create_and_delete = async |name: &TenantName| {
        let key = crate::ResourceKey::new(crate::TENANT_KIND, Some(name), name.as_str());
        let change = |op| crate::ResourceChange { key: key.clone(), op, expected: None, count_max: None, now: START };
        store.resources().change(change(ResourceOp::Set("{}".to_owned()))).await.unwrap();
        let events = ["a", "b"].map(|key| fixture.event(key, Some(key), "")).into();
        store.work().enqueue(Webhook { tenant: name.clone(), ..fixture.webhook(events) }).await.unwrap();
        store.messages().send(send_request(&fixture, name, vec![fixture.message("api", START + DAY)])).await.unwrap();
        store.resources().change(change(ResourceOp::Remove)).await.unwrap();
    };
    for batch in names.chunks(16) {
        futures_util::future::join_all(batch.iter().map(&create_and_delete)).await;
    }
    let round_trips = || fixture.options.database_url.as_ref().map_or(0, crate::DatabaseUrl::round_trips);
    let mark = round_trips();
    assert_eq!(store.retention().erase(&names, &fixture.env).await.unwrap(), []);
    assert!(store.retention().erasures(&names).await.unwrap().values().all(|erasure| erasure.events == 2));
    let mut spent = round_trips() - mark;
    store.sequence_all().await;
    fixture.advance(LEASE);
    let mark = round_trips();
    assert_eq!(store.retention().erase(&names, &fixture.env).await.unwrap().len(), names.len());
    spent += round_trips() - mark;
    assert!(spent < 2 * names.len() as u64, "{spent} round trips");
    assert_eq!(row_counts(&fixture).await, before);
}

#[apply(all_engines)]
#[tokio::test]
async fn small_tenant_does_not_wait_for_large_ones() {
    let fixture = start().await;
    let store = &fixture.store;
    let names: [TenantName; 3] = ["events", "messages", "small"].map(|name| name.parse().unwrap());
    for (name, (events, messages)) in names.iter().zip([(1_200, 0), (1, 1_200), (1, 0)]) {
        let key = crate::ResourceKey::new(crate::TENANT_KIND, Some(name), name.as_str());
        let change = |op| crate::ResourceChange { key: key.clone(), op, expected: None, count_max: None, now: START };
        store.resources().change(change(ResourceOp::Set("{}".to_owned()))).await.unwrap();
        let events = (0..events).map(|number: u32| fixture.event(&number.to_string(), None, "")).collect();
        store.work().enqueue(Webhook { tenant: name.clone(), ..fixture.webhook(events) }).await.unwrap();
        if messages > 0 {
            let messages = (0..messages).map(|_| fixture.message("api", START + DAY)).collect();
            store.messages().send(send_request(&fixture, name, messages)).await.unwrap();
        }
        store.resources().change(change(ResourceOp::Remove)).await.unwrap();
    }
    let (erased, large) = store.retention().erase_small(&names, &fixture.env).await.unwrap();
    assert_eq!((&erased[..], &Vec::from_iter(large)[..]), (&names[2..], &names[..2]));
    assert!(store.retention().erasures(&names).await.unwrap()[&names[0]].events < 1_200);
    assert_eq!(store.retention().erase(&names[..1], &fixture.env).await.unwrap(), names[..1]);
}

/// Once a tenant's deletion has committed, the store refuses new input for the tenant, even from a host that has not
/// noticed.
#[apply(all_engines)]
#[tokio::test]
async fn deleted_tenant_refuses_hosts_that_have_not_noticed() {
    let fixture = start().await;
    let peer = if fixture.store.is_shared() { Some(fixture.peer(0).await) } else { None };
    let host = peer.as_ref().unwrap_or(&fixture);
    create(&fixture).await;
    host.deliver("before", None).await;
    fixture.change_tenant(ResourceOp::Remove).await;
    host.store.packs().ensure_tenants(&[tenant()], START).await.unwrap();
    let enqueued = host.store.work().enqueue(host.webhook(vec![host.event("after", None, "")])).await;
    assert!(matches!(enqueued, Err(StoreError::Rejected(_))), "{enqueued:?}");
    let sent = host.store.messages().send(send_request(host, &tenant(), vec![host.message("api", START)])).await;
    assert!(matches!(sent, Err(StoreError::Rejected(_))), "{sent:?}");
}

#[apply(all_engines)]
#[tokio::test]
async fn unused_rate_buckets_are_deleted() {
    let fixture = start().await;
    use_rate_limit(&fixture, &tenant()).await;
    for (days, purged) in [(6, 0), (8, 2), (9, 0)] {
        assert_eq!(fixture.store.rate_limits().purge(64, START + days * DAY).await.unwrap(), purged);
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn backoff_and_service_window_of_a_notifier_are_stored_until_its_tenant_is_deleted() {
    let fixture = start().await;
    fixture.change_tenant(ResourceOp::Set("{}".to_owned())).await;
    let (destinations, shards) = (fixture.store.destinations(), fixture.store.shards());
    let backoff = Backoff {
        endpoint: EndpointName::first(tenant().notifier(), "app".parse().unwrap()),
        started_at: START,
        ends_at: START + Backoff::REQUESTED_MAX,
    };
    let window = ServiceWindow {
        shard: ShardId(0),
        started_at: START,
        ended_at: START,
        claims: 1,
        gap_max_ms: 1,
        discovery_max_ms: 1,
        load: Default::default(),
        tenant: backoff.endpoint.tenant.clone(),
        destination: backoff.endpoint.destination.clone(),
    };
    let write_and_count = async || {
        destinations.back_off(vec![backoff.clone()]).await.unwrap();
        shards.record_service_windows(vec![window.clone()]).await.unwrap();
        (destinations.backoffs().await.unwrap().len(), shards.service_windows(START, 10).await.unwrap().len())
    };
    assert_eq!(write_and_count().await, (1, 1));

    fixture.change_tenant(ResourceOp::Remove).await;
    assert_eq!(fixture.store.retention().erase(&[tenant()], &fixture.env).await.unwrap(), [tenant()]);
    assert_eq!(write_and_count().await, (0, 0), "the erasure deletes the rows, and later writes add none");
}
