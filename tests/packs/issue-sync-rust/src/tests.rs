//! What depends on time. `tests/e2e/packs/examples/paged_sync.rs` has the rest.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_sdk::Event;
use forebay_sdk::testing::{TestHost, event, start_event};
use serde_json::{Value, json};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);
/// More than any one round or webhook executes.
const STATEMENTS: usize = 10;

fn issue(id: &str, version: u32) -> Value {
    json!({"id": id, "title": format!("v{version}"), "updated_at": version.to_string()})
}

fn webhook(action: &str, issue: Value, delay_ms: u64) -> Event {
    event(&[], json!({"action": action, "issue": issue, "delay_ms": delay_ms}).to_string())
}

fn round() -> Event {
    start_event("round", &())
}

/// Queues the responses for a round that takes this many passes. Each page takes five seconds.
fn list(mut host: TestHost, passes: usize, pages: &[&[Value]]) -> TestHost {
    for _ in 0..passes {
        for page in pages {
            host = host.respond("gitea", 200, page).after(SECOND * 5);
        }
        host = host.respond("gitea", 200, &json!([]));
    }
    host
}

/// Runs the flow of an event, and lets all other runs end.
fn run(host: TestHost, event: &Event) -> TestHost {
    let mut host = (0..STATEMENTS).fold(host, |host, _| host.respond("app", 200, &json!({"rows": [], "count": 1})));
    host.flow(event).unwrap();
    host.advance(HOUR).unwrap();
    host
}

/// Returns the rows that the statements have left, as `KEY=TITLE`.
fn table(host: &TestHost) -> Vec<String> {
    let mut titles = BTreeMap::new();
    for request in host.requests().iter().filter(|request| request.destination == "app") {
        for row in request.json::<Vec<Value>>() {
            titles.insert(row["id"].as_str().unwrap().to_owned(), row["title"].as_str().map(str::to_owned));
        }
    }
    titles.into_iter().filter_map(|(id, title)| Some(format!("{id}={}", title?))).collect()
}

fn count(host: &TestHost, statement: &str) -> usize {
    host.requests().iter().filter(|request| request.path.ends_with(statement)).count()
}

fn synced(issues: &[Value]) -> TestHost {
    run(list(TestHost::new(), 1, &[issues]), &round())
}

#[test]
fn stale_duplicate_never_replaces_the_higher_version() {
    let (new, old): (&[Value], &[Value]) = (&[issue("a", 2)], &[issue("a", 1)]);
    let mut host = synced(new);
    for pages in [[new, old], [new, old], [old, new]] {
        host = run(list(host, 2, &pages), &round());
        assert_eq!(table(&host), ["a=v2"]);
    }
    assert_eq!(table(&run(list(host, 2, &[old]), &round())), ["a=v1"]);
}

#[test]
fn second_stale_duplicate_of_a_pass_is_not_saved() {
    let (new, old): (&[Value], &[Value]) = (&[issue("a", 2)], &[issue("a", 1)]);
    let host = run(list(synced(new), 2, &[new, old, old]), &round());
    let statements = host.requests().iter().filter(|request| request.destination == "app");
    let rows = statements.flat_map(|request| request.json::<Vec<Value>>());
    assert_eq!(rows.filter(|row| row["title"] != "v2").count(), 0);
}

#[test]
fn fractional_version_of_the_typescript_sdk_counts_as_unknown() {
    let host = TestHost::new().record("sync:issue/seen/a", &json!({"version": 1.5, "at": 1, "digest": "0"}));
    assert_eq!(table(&run(list(host, 1, &[&[issue("a", 1)]]), &round())), ["a=v1"]);
}

#[test]
fn rows_that_a_round_keeps_without_listing_them_keep_their_versions() {
    let host = run(list(synced(&[issue("a", 5), issue("b", 5)]), 2, &[]), &round());
    let host = run(host, &webhook("edited", issue("a", 3), 0));
    let host = run(host, &webhook("deleted", issue("b", 3), 0));
    assert_eq!(table(&host), ["a=v5", "b=v5"]);
}

#[test]
fn webhook_keeps_an_unlisted_row_only_if_it_arrived_after_the_round_began() {
    let host = list(synced(&[issue("a", 1), issue("b", 1)]), 2, &[&[issue("a", 1)]]);
    let host = host.event(&round()).after(SECOND).event(&webhook("edited", issue("c", 1), 0)).after(SECOND * 2);
    assert_eq!(table(&run(host, &webhook("edited", issue("b", 2), 3_000))), ["a=v1", "c=v1"]);
}

#[test]
fn round_saves_a_copy_whose_webhook_has_failed_meanwhile() {
    let host = list(TestHost::new(), 1, &[&[issue("a", 2)]]).respond("app", 403, &());
    let host = run(host.event(&webhook("edited", issue("a", 2), 0)).after(SECOND), &round());
    assert_eq!(count(&host, "save_issue"), 2);
}

#[test]
fn delayed_webhook_loses_a_tie_with_a_complete_round_that_began_later() {
    for version in [json!(null), json!("1")] {
        let copy = |title: &str| json!({"id": "a", "title": title, "updated_at": version});
        let host = list(synced(&[copy("listed")]), 1, &[&[copy("listed")]]).event(&round()).after(SECOND);
        let host = run(host, &webhook("edited", copy("delayed"), 60_000));
        assert_eq!(table(&host), ["a=listed"]);
        assert_eq!(table(&run(host, &webhook("edited", copy("later"), 0))), ["a=later"]);
    }
}

#[test]
fn each_round_repeats_a_recent_deletion() {
    let mut host = run(synced(&[issue("a", 1), issue("b", 1)]), &webhook("deleted", issue("b", 1), 0));
    for rounds in 1..=2 {
        host = run(list(host, 1, &[&[issue("a", 1)]]), &round());
        assert_eq!(count(&host, "delete_issue"), 1 + rounds);
    }
}

#[test]
fn round_that_an_earlier_release_has_swept_for_deletes_no_listed_row() {
    let issues = [issue("a", 1), issue("b", 1)];
    let pass = json!({"pages": 1, "listed": 2, "stalled": 0, "found": 2, "missing": 1});
    let report = json!({"saved": 2, "deleted": 0, "skipped": 0, "reasons": [], "complete": true});
    let sync = json!({"round": 1, "at": i64::MAX, "phase": "mark", "pass": pass, "passes": 2, "report": report});
    let host = run(list(synced(&issues), 1, &[&issues]), &start_event("round", &json!({"sync": sync})));
    assert_eq!(table(&host), ["a=v1", "b=v1"]);
}
