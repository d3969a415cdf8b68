//! The cost of a search does not depend on the size of the history.

use forebay_api::{RunStatus, SignalState};
use forebay_core::model::message::MessageKind;

use super::measure::start_measured;
use super::*;

/// Makes the oldest rows of a history differ from all others, in everything that can be searched.
const RARE_ROWS: [&str; 9] = [
    "UPDATE event SET tenant = 'rare', pack_name = 'rare', route = 'rare', source_key = 'rare', event_type = 'rare' WHERE ordinal = 1",
    "UPDATE receipt SET pack = 'rare' WHERE ordinal = 1",
    "UPDATE work_item SET state = {waiting}, finished_at = NULL, parent_id = id, tenant = 'rare', pack = 'rare' WHERE ordinal = 17",
    "UPDATE event SET chain_route = 'continued' WHERE ordinal = 2",
    "UPDATE work_item SET state = {dead}, failure_class = 'panic' WHERE ordinal = 33",
    "UPDATE work_item SET state = {waiting}, finished_at = NULL WHERE ordinal = 49",
    "UPDATE work_item SET conclusion = {conclusion_cancelled} WHERE ordinal = 65",
    "UPDATE message SET tenant = 'rare', destination = 'rare', ordering_key = 'rare' WHERE ordinal = 1",
    "UPDATE message SET state = {message_retry_wait}, step = 0, status = 500, failing_since = 1 WHERE ordinal = 3",
];

const FULL_PAGE: usize = 20;

fn oldest_id() -> [u8; 16] {
    let mut id = [u8::MAX; 16];
    id[..6].copy_from_slice(&START.as_millis().to_be_bytes()[2..]);
    id[6] = 0x7f;
    id
}

fn rare<T: std::str::FromStr>() -> Option<T> {
    "rare".parse().ok()
}

fn at(millis: u64) -> Option<Timestamp> {
    Some(START + Duration::from_millis(millis))
}

/// Returns searches with the lengths of their first pages.
fn event_searches() -> Vec<(EventFilter, usize)> {
    let any = EventFilter::default;
    let common = || EventFilter { tenant: Some(tenant()), pack: Some(pack()), ..any() };
    vec![
        (any(), FULL_PAGE),
        (EventFilter { status: Some(RunStatus::Succeeded), key: Some("repo".into()), ..common() }, FULL_PAGE),
        (EventFilter { since: at(100), until: at(110), ..common() }, 10),
        (EventFilter { tenant: rare(), ..any() }, 1),
        (EventFilter { pack: rare(), ..any() }, 1),
        (EventFilter { route: rare(), ..any() }, 1),
        (EventFilter { event_type: rare(), ..any() }, 1),
        (EventFilter { key: rare(), ..any() }, 1),
        (EventFilter { key: Some("7".into()), ..any() }, 1),
        (EventFilter { tag: Some("order:907".into()), ..common() }, 1),
        (EventFilter { status: Some(RunStatus::Waiting), ..any() }, 1),
        (EventFilter { status: Some(RunStatus::Retrying), ..common() }, 1),
        (EventFilter { status: Some(RunStatus::Failed), ..common() }, 1),
        (EventFilter { status: Some(RunStatus::Cancelled), ..common() }, 1),
        (EventFilter { status: Some(RunStatus::Queued), ..common() }, 0),
        (EventFilter { failure: Some(FailureClass::Panic), ..common() }, 1),
        (EventFilter { signal: Some((SignalState::Kept, START)), ..common() }, 0),
    ]
}

fn run_searches() -> Vec<(RunFilter, usize)> {
    let any = RunFilter::default;
    let common = || RunFilter { tenant: Some(tenant()), pack: Some(pack()), ..any() };
    vec![
        (any(), FULL_PAGE),
        (RunFilter { status: Some(RunStatus::Succeeded), source_key: Some("repo".into()), ..common() }, FULL_PAGE),
        (RunFilter { since: at(100), until: at(110), ..common() }, 10),
        (RunFilter { tenant: rare(), ..any() }, 1),
        (RunFilter { connection: "crm.2".parse().ok(), ..common() }, 0),
        (RunFilter { pack: rare(), ..any() }, 1),
        (RunFilter { flow: rare(), ..any() }, 1),
        (RunFilter { flow: "continued".parse().ok(), ..common() }, 1),
        (RunFilter { source_key: rare(), ..any() }, 1),
        (RunFilter { tag: rare(), ..common() }, 0),
        (RunFilter { status: Some(RunStatus::Waiting), ..any() }, 1),
        (RunFilter { status: Some(RunStatus::Retrying), ..common() }, 1),
        (RunFilter { status: Some(RunStatus::Failed), ..common() }, 1),
        (RunFilter { status: Some(RunStatus::Queued), ..common() }, 0),
        (RunFilter { stuck_at: at(0), ..common() }, 1),
        (RunFilter { stuck_at: Some(Timestamp::from_millis(60_000)), ..common() }, 0),
        (RunFilter { failure: Some(FailureClass::Panic), ..common() }, 1),
        (RunFilter { parent: Some(WorkItemId::from_bytes(oldest_id())), ..any() }, 1),
        (RunFilter { active_since: at(2_000_000), ..any() }, 2),
        (
            RunFilter {
                followed_by: Some(crate::RunFollower { offers: Vec::new(), reach: crate::Reach::Offered }),
                ..common()
            },
            0,
        ),
    ]
}

fn message_searches() -> Vec<(MessageFilter, usize)> {
    let any = MessageFilter::default;
    let common = || MessageFilter { tenant: Some(tenant()), destination: "sink".parse().ok(), ..any() };
    vec![
        (any(), FULL_PAGE),
        (MessageFilter { state: Some(MessageState::Published), ..common() }, FULL_PAGE),
        (MessageFilter { since: at(100), until: at(110), ..common() }, 10),
        (MessageFilter { tenant: rare(), ..any() }, 1),
        (MessageFilter { destination: rare(), ..any() }, 1),
        (MessageFilter { event_id: Some(EventId::from_bytes(oldest_id())), ..any() }, 1),
        (MessageFilter { event_type: rare(), ..any() }, 1),
        (MessageFilter { key: rare(), ..any() }, 1),
        (MessageFilter { key: Some("7".into()), ..any() }, 1),
        (MessageFilter { key: Some("7".into()), ..common() }, 1),
        (MessageFilter { kind: Some(MessageKind::Request), ..common() }, 1),
        (MessageFilter { state: Some(MessageState::RetryWait), ..common() }, 1),
        (MessageFilter { failure: "500".parse().ok(), ..common() }, 1),
    ]
}

/// Returns the cost of each search in a history of `rows` runs, and checks that one request answers it.
async fn costs(rows: u32) -> Vec<(String, u64)> {
    let fixture = start_measured().await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.add_history(rows).await;
    for statement in RARE_ROWS {
        raw.execute(statement).await;
    }
    let mut costs = Vec::new();
    for is_analyzed in [false, true] {
        if is_analyzed {
            // PostgreSQL has no index hints, so the bound must hold both before and after it has statistics.
            if raw.connection().engine() != Engine::Postgres {
                break;
            }
            raw.connection().execute_raw("ANALYZE").await.unwrap();
        }
        let mut pages = Vec::new();
        for (filter, expected) in event_searches() {
            pages.push((format!("{filter:?}"), fixture.first_events(&filter).await, expected));
        }
        for (filter, expected) in run_searches() {
            pages.push((format!("{filter:?}"), fixture.first_runs(&filter).await, expected));
        }
        for (filter, expected) in message_searches() {
            pages.push((format!("{filter:?}"), fixture.first_messages(&filter).await, expected));
        }
        for (name, (found, is_last, cost), expected) in pages {
            assert_eq!((found, is_last), (expected, expected < FULL_PAGE), "{name}");
            costs.push((name, cost));
        }
    }
    costs
}

/// A page reads a bounded number of rows, whatever the size of the store. Every filter of the lists of runs, events and
/// messages has an index.
#[apply(all_but_oceanbase)]
#[tokio::test]
async fn search_cost_is_independent_of_history_size() {
    compare_costs(1_000, 6_000).await;
}

async fn compare_costs(young_rows: u32, old_rows: u32) {
    let young = costs(young_rows).await;
    for ((name, young), (_, old)) in young.into_iter().zip(costs(old_rows).await) {
        assert!(old <= young + young / 10 + 10, "{name}: {young} and then {old}");
    }
}

/// Each host numbers its rows from a block of its own.
#[apply(server_engines)]
#[tokio::test]
async fn rows_of_several_hosts_are_listed_in_the_order_of_time() {
    let first = start().await;
    let second = first.peer(0).await;
    let mut messages = Vec::new();
    for (seconds, host) in (1..).zip([&first, &second, &first, &second]) {
        host.clock.jump_to(START + Duration::from_secs(seconds));
        messages.insert(0, host.emit(vec![host.message("sink", START)]).await[0]);
    }
    let queries = first.store.queries();
    let listed =
        queries.list_messages(&MessageFilter::default(), PageRequest { after: None, limit: 9 }).await.unwrap().items;
    assert_eq!(Vec::from_iter(listed.iter().map(|message| message.id)), messages);
    let events =
        queries.list_events(&EventFilter::default(), PageRequest { after: None, limit: 9 }).await.unwrap().items;
    assert!(events.iter().map(|event| Some(event.id)).eq(listed.iter().map(|message| message.event_id)));
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn common_filters_that_never_match_together_are_searched_in_bounded_pages() {
        let fixture = start_measured().await;
        let mut raw = RawConnection::open(&fixture).await;
        raw.add_history(2 * SCAN_ROWS_MAX as u32 + 2_000).await;
        raw.execute("UPDATE event SET tenant = 'rare' WHERE ordinal % 2 = 1").await;
        raw.execute("UPDATE event SET route = 'rare' WHERE ordinal % 2 = 0 OR ordinal = 1").await;
        let (found, costs) =
            fixture.event_search_costs(&EventFilter { tenant: rare(), route: rare(), ..EventFilter::default() }).await;
        assert_eq!((found, costs.len()), (1, 2));
    }
}

mod extended {
    use super::*;

    /// `make campaign NAME=recovery` compares 30,000 runs with a million.
    #[apply(all_but_oceanbase)]
    #[tokio::test]
    async fn search_costs_the_same_at_any_age() {
        let rows: u32 = std::env::var("FOREBAY_SEARCH_ROWS").map_or(33_334, |rows| rows.parse().unwrap());
        compare_costs(rows * 3 / 100, rows).await;
    }
}
