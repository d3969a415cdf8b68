//! Tests of the steps that read and write records.

use forebay_core::model::connection::StorageScope;
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::record::{Reach, Record, RecordCall, RecordId, RecordKind, RecordRange, RecordWrite};
use forebay_core::model::step::Operation;
use futures_util::FutureExt;
use futures_util::future::join_all;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::execution::*;
use super::flows::done_with;
use super::quotas::usage;
use super::*;

pub(super) fn operation(call: &RecordCall) -> Operation {
    Operation::Records { verb: call.verb(), body: call.encode(&Reach::Visible), is_sync: false }
}

pub(super) fn get(keys: &[&str]) -> Operation {
    operation(&RecordCall::Get(keys.iter().map(ToString::to_string).collect()))
}

pub(super) fn list(prefix: &str, after: Option<&str>, limit: u32) -> Operation {
    operation(&RecordCall::List(RecordRange { prefix: prefix.to_owned(), after: after.map(str::to_owned), limit }))
}

/// Each change has a key, the new value and the required version.
pub(super) fn write<'a>(changes: impl IntoIterator<Item = (&'a str, Option<&'a str>, Option<u64>)>) -> Operation {
    let change = |(key, value, version): (&str, Option<&str>, _)| {
        let value = value.map(|value| RawValue::from_string(value.to_owned()).unwrap());
        RecordWrite { key: key.to_owned(), value, version }
    };
    operation(&RecordCall::Write(changes.into_iter().map(change).collect()))
}

pub(super) fn set(key: &str, value: &str) -> Operation {
    write([(key, Some(value), None)])
}

pub(super) fn record_id(key: &str) -> RecordId {
    RecordId {
        tenant: tenant(),
        pack: pack(),
        kind: RecordKind::Shared,
        key: key.to_owned(),
        scope: StorageScope::Tenant,
    }
}

/// Returns the body of the response that a new run gets.
async fn perform(fixture: &Fixture, operation: Operation) -> Value {
    serde_json::from_str(&outcomes(fixture, run_with(fixture, [operation]).await).await[0]).unwrap()
}

pub(super) fn keys(page: &Value) -> Vec<&str> {
    page["records"].as_array().unwrap().iter().map(|record| record["key"].as_str().unwrap()).collect()
}

#[apply(all_engines)]
#[tokio::test]
async fn values_are_returned_as_they_were_written() {
    let fixture = start().await;
    for value in ["null", r#""\ud83d""#, r#"{"b":9007199254740993, "a":"\u0000é"}"#] {
        let id = run_with(&fixture, [set("k\"\\", value), get(&["missing", "k\"\\", "k\"\\"])]).await;
        let [written, read] = &outcomes(&fixture, id).await[..] else { panic!("expected two steps") };
        let version = &serde_json::from_str::<Value>(written).unwrap()["version"];
        assert_eq!(*read, format!(r#"{{"records":[{{"key":"k\"\\","version":{version},"value":{value}}}]}}"#));
        assert_eq!(Execution::claim(&fixture, id).await.item.attempt, 1);
    }
    for nothing in [get(&[]), get(&["missing"]), list("missing", None, 1)] {
        assert_eq!(perform(&fixture, nothing).await, json!({"records": []}));
    }
    assert!(perform(&fixture, write([])).await["version"].is_u64());
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn one_read_returns_small_and_large_values() {
    let fixture = start().await;
    let values = [1_024, 1_025, 2, 50_000].map(|bytes| json!("x".repeat(bytes - 2)).to_string());
    let keys = ["a", "b", "c", "d"];
    perform(&fixture, write(keys.into_iter().zip(&values).map(|(key, value)| (key, Some(&**value), None)))).await;
    let page = perform(&fixture, get(&keys)).await;
    let found = page["records"].as_array().unwrap().iter().map(|record| record["value"].to_string());
    assert_eq!(Vec::from_iter(found), values);
}

#[apply(all_engines)]
#[tokio::test]
async fn large_finishes_wait_for_the_share_of_their_tenant() {
    let fixture = start().await;
    let execution = Execution::begin(&fixture, None).await.start([set("k", "1")]);
    let small = execution.suspension();
    // This one is large only because its list may read 1 MiB. With the few bytes that it writes, five fit in the 6 MiB
    // of `LARGE_FINISHES_BYTES_MAX`.
    let large = execution.start([list("", None, 1_000)]).suspension();
    let (busy, quiet) = (tenant(), "umbrella".parse().unwrap());
    let request = || Box::pin(fixture.store.leases().share_for(&busy, &large));

    let mut permits: Vec<_> = (0..5).map(|_| request().now_or_never().flatten().expect("there is room")).collect();
    let mut backlog = [request(), request()];
    assert!(backlog.iter_mut().all(|waiting| waiting.now_or_never().is_none()));

    // Neither a small finish nor another tenant's large one waits for the backlog.
    assert!(matches!(fixture.store.leases().share_for(&busy, &small).now_or_never(), Some(None)));
    let other = fixture.store.leases().share_for(&quiet, &large).now_or_never().flatten();
    assert!(other.is_some());
    drop(other);
    assert!(backlog.iter_mut().all(|waiting| waiting.now_or_never().is_none()));

    // A finish that has been committed makes room for the next one only.
    drop(permits.pop());
    let granted = backlog.each_mut().map(|waiting| waiting.now_or_never().flatten());
    assert!(matches!(granted, [Some(_), None]));
}

#[apply(all_engines)]
#[tokio::test]
async fn pages_have_the_keys_with_a_prefix_in_the_order_of_their_bytes() {
    let fixture = start().await;
    let all = ["%", "A/1", "a", "a ", "a/", "a/1", "a/10", "a/2", "a/é", "a/\u{ffff}", "a/😀", "a0", "b"];
    perform(&fixture, write(all.map(|key| (key, Some("1"), None)).into_iter().rev())).await;
    for (prefix, limit) in [("", 1_000), ("", 5), ("a/", 1), ("a/", 7), ("a/1", 2), ("%", 3), ("_", 3)] {
        let expected = Vec::from_iter(all.into_iter().filter(|key| key.starts_with(prefix)));
        let mut pages = vec![perform(&fixture, list(prefix, None, limit)).await];
        while let Some(next) = pages.last().unwrap()["next"].as_str() {
            pages.push(perform(&fixture, list(prefix, Some(next), limit)).await);
        }
        assert_eq!(Vec::from_iter(pages.iter().flat_map(keys)), expected, "{prefix}");
        assert_eq!(pages.len(), expected.len().div_ceil(limit as usize).max(1), "{prefix}");

        let page = PageRequest { after: None, limit: 100 };
        let listed = fixture.store.records().list(&record_id(prefix), page, START).await.unwrap().items;
        assert_eq!(Vec::from_iter(listed.iter().map(|record| &record.key)), expected);
    }
    assert_eq!(keys(&perform(&fixture, list("a0", Some("A"), 9)).await), ["a0"]);
    assert_eq!(keys(&perform(&fixture, get(&["b", "a ", "A/1", "B"])).await), ["A/1", "a ", "b"]);
}

#[apply(all_engines)]
#[tokio::test]
async fn response_never_exceeds_its_limit() {
    let fixture = start().await;
    let value = json!("x".repeat(400)).to_string();
    perform(&fixture, write(["a", "b", "c"].map(|key| (key, Some(&*value), None)))).await;
    let mut run = Execution::begin(&fixture, None).await;
    run.limits.response_bytes = 1_024;
    let reads = [list("", None, 9), list("", Some("b"), 9), get(&["a", "c"]), get(&["a", "b", "c"])];
    let mut bodies = outcomes(&fixture, run.start(reads).suspend().await).await;
    assert_eq!(bodies.pop().unwrap(), "too_large");
    for (body, expected) in bodies.iter().zip([(&["a", "b"][..], Some("b")), (&["c"], None), (&["a", "c"], None)]) {
        let page: Value = serde_json::from_str(body).unwrap();
        assert_eq!((&keys(&page)[..], page["next"].as_str()), expected);
        assert!(body.len() <= 1_024);
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn write_changes_nothing_unless_all_of_its_conditions_hold() {
    let fixture = start().await;
    let attempt = async |value, version| perform(&fixture, write([("a", value, version)])).await["version"].as_u64();
    let first = attempt(Some("1"), Some(0)).await;
    assert!(first.is_some());
    assert_eq!([attempt(Some("2"), Some(0)).await, attempt(None, Some(0)).await], [None; 2]);
    let second = attempt(Some("2"), first).await;
    assert!(second.is_some());

    let before = perform(&fixture, list("", None, 9)).await;
    let mixed = write([("new", Some("1"), None), ("a", None, first), ("b", Some("1"), second), ("c", None, Some(0))]);
    let id = run_with(&fixture, [mixed]).await;
    assert_eq!(steps(&fixture, id).await[0].response().unwrap().status, 409);
    assert_eq!(outcomes(&fixture, id).await, [r#"{"conflicts":["a","b"]}"#]);
    assert_eq!(perform(&fixture, list("", None, 9)).await, before);

    // A record that is created again has none of its earlier versions.
    assert!(attempt(None, second).await.is_some());
    assert_eq!(attempt(Some("3"), second).await, None);
    assert!(attempt(Some("3"), Some(0)).await.is_some());
    assert_eq!([attempt(Some("4"), first).await, attempt(Some("4"), second).await], [None; 2]);
    assert_settled(&fixture).await;
}

/// A step on records takes effect once, in the transaction that stores it.
#[apply(all_engines)]
#[tokio::test]
async fn write_happens_once_with_its_step() {
    let fixture = start().await;
    for (key, completes) in [("suspends", false), ("completes", true)] {
        let run = Execution::begin(&fixture, None).await.start([write([(key, Some("1"), Some(0))])]);
        let finish = if completes { run.completion("1") } else { run.suspension() };
        for fault in CommitFault::ALL {
            fixture.store.inject_fault(fault);
            fixture.store.leases().finish(finish.clone()).await.unwrap_err();
        }
        let written = perform(&fixture, get(&[key])).await["records"][0]["version"].clone();
        assert_eq!(outcomes(&fixture, run.item.id).await, [json!({"version": written}).to_string()]);
        fixture.store.records().delete(record_id(key), START).await.unwrap();
        assert_eq!(fixture.store.leases().finish(finish).await.unwrap(), FinishOutcome::NotRecorded);
        assert_eq!(fixture.store.records().get(&record_id(key), START).await.unwrap(), None);
    }

    let dead = Execution::resume(&fixture, run_with(&fixture, [set("a", "1")]).await).await.fail().await;
    perform(&fixture, set("a", "2")).await;
    let from_start = Replay { from_step: Some(0), ..fixture.replay_request(dead) };
    assert_eq!(fixture.store.work().replay(vec![from_start]).await.unwrap(), [ReplayOutcome::WouldRepeat(0)]);
    Execution::resume(&fixture, fixture.replay_first(dead).await).await.complete("1").await;
    assert_eq!(perform(&fixture, get(&["a"])).await["records"][0]["value"], 2);
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn step_reaches_no_record_of_another_tenant_or_pack_and_no_state() {
    let fixture = start().await;
    fixture.store.packs().ensure_tenants(&["other".parse().unwrap()], START).await.unwrap();
    let record = Record { value: "0".into(), version: 7, updated_at: START, expire_at: None };
    let foreign = [
        RecordId { tenant: "other".parse().unwrap(), ..record_id("a") },
        RecordId { pack: "other".parse().unwrap(), ..record_id("a") },
        RecordId { kind: RecordKind::State, ..record_id("a") },
    ];
    for id in foreign.clone() {
        let changes = FlowChanges { state: Some((id, Some(record.clone()))), ..FlowChanges::default() };
        fixture.finish(&Execution::begin(&fixture, None).await.item, done_with(Vec::new(), changes)).await;
    }
    for read in [get(&["a"]), list("", None, 9)] {
        assert_eq!(perform(&fixture, read).await, json!({"records": []}));
    }
    for change in [("a", Some("1"), Some(0)), ("a", None, None)] {
        assert!(perform(&fixture, write([change])).await["version"].is_u64());
    }
    for id in foreign {
        assert_eq!(fixture.store.records().get(&id, START).await.unwrap().as_ref(), Some(&record));
    }
    let neighbour = fixture.enqueue_for("other", QueueClass::Default, 1).await[0];
    Execution::claim(&fixture, neighbour).await.start([get(&["a"])]).suspend().await;
    assert_eq!(outcomes(&fixture, neighbour).await, [r#"{"records":[{"key":"a","version":7,"value":0}]}"#]);
}

#[apply(all_engines)]
#[tokio::test]
async fn records_are_counted_and_erased_with_their_tenant() {
    let fixture = start().await;
    fixture.change_tenant(ResourceOp::Set("{}".to_owned())).await;
    let names = Vec::from_iter((0..1_000).map(|number| number.to_string()));
    let many = write(names.iter().map(|key| (&**key, Some("1"), None)));
    let same_record = vec![set("a", "1"), set("a", "4444"), write([("a", None, None)]), set("a", "22")];
    for (operations, rows) in [(vec![many.clone()], 1_000), (vec![many], 0), (same_record, 1)] {
        let run = Execution::begin(&fixture, None).await.start(operations);
        let before = usage(&fixture).await;
        run.suspend().await;
        assert_eq!(usage(&fixture).await.rows - before.rows, rows);
    }
    assert_eq!(keys(&perform(&fixture, list("", None, 1_000)).await).len(), 1_000);
    let before = usage(&fixture).await;
    fixture.store.records().delete(record_id("a"), START).await.unwrap();
    assert_eq!(before.bytes - usage(&fixture).await.bytes, 2);

    fixture.change_tenant(ResourceOp::Remove).await;
    assert_eq!(fixture.store.retention().erase(&[tenant()], &fixture.env).await.unwrap(), [tenant()]);
    assert_eq!(RawConnection::open(&fixture).await.count("SELECT count(*) FROM scoped_record").await, 0);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn one_of_concurrent_conditional_writes_succeeds() {
    let fixture = start().await;
    let peer = if fixture.store.is_shared() { Some(fixture.peer(0).await) } else { None };
    let hosts = [&fixture, peer.as_ref().unwrap_or(&fixture)];
    let mut version = 0;
    // The record is created, replaced, deleted and created again.
    for value in [Some("1"), Some("2"), None, Some("3")] {
        let runs = join_all((0..12).map(|index| Execution::begin(hosts[index % 2], None))).await;
        let race = runs.into_iter().map(|run| run.start([write([("a", value, Some(version))])]).suspend());
        let bodies = join_all(join_all(race).await.into_iter().map(|id| outcomes(&fixture, id))).await.concat();
        assert_eq!(bodies.iter().filter(|body| body.contains("version")).count(), 1, "{bodies:?}");
        version = fixture.store.records().get(&record_id("a"), START).await.unwrap().map_or(0, |record| record.version);
    }
    assert_settled(&fixture).await;
}

/// A cursor that has missed a deletion is refused.
#[apply(all_engines)]
#[tokio::test]
async fn cursor_ends_only_when_a_deletion_that_it_needs_has_expired() {
    let fixture = start().await;
    let read = async |cursor: &str| {
        fixture.store.records().changes(&record_id(""), cursor.parse().unwrap_or_default(), 1).await.unwrap()
    };
    for key in ["a", "b", "c"] {
        perform(&fixture, set(key, "1")).await;
    }
    let behind = read("").await.unwrap().cursor;
    perform(&fixture, write([("a", None, None)])).await;
    let mut current = behind.clone();
    for key in ["b", "c", "a"] {
        let page = read(&current).await.unwrap();
        assert_eq!(page.items[0].key, key);
        current = page.cursor;
    }
    for (days, purged) in [(29, 0), (31, 1)] {
        assert!(read(&behind).await.is_some());
        assert_eq!(fixture.store.records().purge_states(9, START.shifted(days * 86_400_000)).await.unwrap(), purged);
    }
    assert!(read(&behind).await.is_none() && read(&current).await.is_some());
    // A new reader passes the numbers before the lost deletion, and has never had its record.
    assert_eq!(read(&read("").await.unwrap().cursor).await.unwrap().items[0].key, "c");
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn sweep_spares_what_its_round_has_written_even_if_unchanged() {
    let fixture = start().await;
    perform(&fixture, write(["a/changed", "a/same", "a/unseen", "b"].map(|key| (key, Some("1"), None)))).await;
    let round = perform(&fixture, operation(&RecordCall::BeginRound)).await["round"].as_u64();
    run_with(&fixture, [set("a/changed", "2"), set("a/new", "1"), set("a/same", "1")]).await;
    let range = RecordRange { prefix: "a/".to_owned(), after: None, limit: 9 };
    perform(&fixture, operation(&RecordCall::Delete { range, round })).await;
    assert_eq!(keys(&perform(&fixture, list("", None, 9)).await), ["a/changed", "a/new", "a/same", "b"]);
}

#[tokio::test]
async fn deletion_of_a_prefix_spares_the_keys_around_it() {
    let fixture = start().await;
    perform(&fixture, write(["a", "a/1", "a/2", "b"].map(|key| (key, Some("1"), None)))).await;
    assert_eq!(fixture.store.records().delete_prefix(&record_id("a/"), 9, START).await.unwrap(), 2);
    assert_eq!(keys(&perform(&fixture, list("", None, 9)).await), ["a", "b"]);
}
