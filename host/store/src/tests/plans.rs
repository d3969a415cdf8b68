//! SQLite query plans of the queue statements. The store collects no statistics, so plans do not depend on the data.

use expect_test::{Expect, expect};
use forebay_sql::explainable;

use super::*;
use crate::catalog::packs;
use crate::flows::runs::wind_down;
use crate::flows::signals;
use crate::flows::{journal, resume};
use crate::operations::watchdog::{messages, runs};
use crate::queue::{candidate, claiming, drain, finalize, handoff, lane, owners, projection, promotion, supersede};

/// Returns the plan steps that access tables, omitting value lists and sorts.
async fn plan(raw: &mut RawConnection, sql: &str) -> Vec<String> {
    // SQLite treats the unbound parameters as NULL.
    let explain = Query::unchecked(&format!("EXPLAIN QUERY PLAN {}", explainable(sql)));
    let steps: Vec<String> = raw.connection().query(explain).await.unwrap().all(|row| row.get("detail")).unwrap();
    let tables = [
        "work_item",
        "waiting",
        "lane",
        "work_item_counter",
        "message",
        "step",
        "signal_event",
        "signal_wait",
        "wind_down",
    ];
    let mut steps: Vec<String> =
        steps.into_iter().filter(|step| step.split(' ').nth(1).is_some_and(|name| tables.contains(&name))).collect();
    // A union repeats its steps for each row of the batch.
    let mut seen = std::collections::HashSet::new();
    steps.retain(|step| seen.insert(step.clone()));
    steps
}

#[tokio::test]
async fn queue_statements_use_indexes() {
    let statements: [(&str, &str, Expect); 12] = [
        (
            "claim: candidates",
            candidate::READY,
            expect![[r#"
            SEARCH work_item USING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=? AND queue_class=?)
            SEARCH lane USING INTEGER PRIMARY KEY (rowid=?)"#]],
        ),
        (
            "claim: due",
            candidate::EXPIRED,
            expect![[r#"
            SEARCH work_item USING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=? AND queue_class=? AND ready_tenant=? AND sort_key<?)
            SEARCH lane USING INTEGER PRIMARY KEY (rowid=?)"#]],
        ),
        ("claim: lease", claiming::ACQUIRE, expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"]),
        (
            "claim: bounds",
            candidate::BOUNDS,
            expect![[r#"
            SEARCH work_item USING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=? AND queue_class=? AND ready_tenant=?)
            SEARCH work_item USING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=? AND queue_class=?)"#]],
        ),
        (
            "finish: load",
            finalize::LOAD,
            expect![[r#"
                SEARCH work_item USING INDEX sqlite_autoindex_work_item_1 (id=?)
                SEARCH lane USING INTEGER PRIMARY KEY (rowid=?)"#]],
        ),
        (
            "finish: update",
            finalize::item_update::FINALIZE,
            expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"],
        ),
        (
            "renew",
            finalize::renewal::RENEW,
            expect!["SEARCH work_item USING INDEX sqlite_autoindex_work_item_1 (id=?)"],
        ),
        (
            "renew: read back",
            finalize::renewal::SELECT_OWNED,
            expect!["SEARCH work_item USING INDEX sqlite_autoindex_work_item_1 (id=?)"],
        ),
        (
            "promote: route lanes",
            promotion::ROUTE_SUCCESSORS,
            expect![[r#"
            SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)
            SEARCH waiting USING INDEX work_item_waiting_route (waiting_route=? AND lane_ordinal>?)"#]],
        ),
        (
            "promote: source lanes",
            promotion::SOURCE_SUCCESSORS,
            expect![[r#"
            SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)
            SEARCH waiting USING INDEX work_item_waiting_source (waiting_source=? AND lane_ordinal>?)"#]],
        ),
        ("promote: blockers", promotion::SET_BLOCKERS, expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"]),
        ("promote: heads", lane::SAVE, expect!["SEARCH lane USING INTEGER PRIMARY KEY (rowid=?)"]),
    ];
    assert_plans(statements).await;
}

#[tokio::test]
async fn handoff_projection_and_drain_use_indexes() {
    let statements: [(&str, &str, Expect); 7] = [
        (
            "handoff: waiters",
            handoff::WAITING,
            expect!["SEARCH work_item USING INDEX work_item_waiting_source (waiting_source=?)"],
        ),
        (
            "projection: queued",
            projection::QUEUED,
            expect!["SEARCH work_item USING INDEX work_item_waiting_source (waiting_source=?)"],
        ),
        ("supersede", supersede::SUPERSEDE, expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"]),
        (
            "drain: load",
            crate::queue::unfinished::LOAD,
            expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"],
        ),
        ("drain: move", drain::MOVE, expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"]),
        ("drain: dead-letter", drain::MARK_DEAD, expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"]),
        (
            "serving generations",
            packs::SERVING,
            expect![[r#"
            SEARCH work_item USING COVERING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=?)
            SEARCH message USING INDEX message_actions (action_pack=? AND open_action=?)"#]],
        ),
    ];
    assert_plans(statements).await;
}

#[tokio::test]
async fn tenant_reads_use_claim_index() {
    let search = expect![[r#"
        SEARCH work_item USING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=? AND queue_class=? AND ready_tenant>?)"#]];
    let rows = expect![[r#"
            SEARCH work_item USING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=? AND queue_class=? AND ready_tenant=?)
            SEARCH lane USING INTEGER PRIMARY KEY (rowid=?)"#]];
    let statements = [("search", candidate::TENANTS_AFTER, search), ("rows", candidate::READY_OF_TENANT, rows)];
    assert_plans(statements).await;
}

/// The watchdog's cost per round does not grow with the backlog.
#[tokio::test]
async fn watchdog_reads_index_ranges() {
    assert_plans([
        ("first run", runs::FIRST, expect!["SEARCH work_item USING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=? AND queue_class=?)"]),
        ("last runs", runs::LAST, expect!["SEARCH work_item USING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=? AND queue_class=? AND ready_tenant=? AND sort_key>? AND sort_key<?)"]),
        ("waiting runs", runs::WAITING, expect![[r#"
            SEARCH work_item USING INDEX work_item_suspended (pack=? AND work_type=? AND generation=? AND queue_class=? AND ready_tenant=? AND sort_key>?)
            SEARCH step USING INDEX sqlite_autoindex_step_1 (work_item_id=?)"#]]),
        ("open messages", messages::OPEN, expect!["SEARCH message USING INDEX message_open (shard=? AND seq>?)"]),
    ])
    .await;
}

#[tokio::test]
async fn journal_statements_use_keys() {
    assert_plans([
        (
            "entries",
            journal::ENTRIES,
            expect![[r#"
            SEARCH step USING INDEX sqlite_autoindex_step_1 (work_item_id=? AND number>? AND number<?)
            SEARCH signal_event USING PRIMARY KEY (event_id=?) LEFT-JOIN"#]],
        ),
        (
            "heads",
            journal::HEADS,
            expect![[r#"
            SEARCH work_item USING INDEX sqlite_autoindex_work_item_1 (id=?)
            SEARCH step USING INDEX sqlite_autoindex_step_1 (work_item_id=?)"#]],
        ),
        (
            "position",
            journal::SET_POSITION,
            expect![[r#"
                SEARCH step USING INDEX sqlite_autoindex_step_1 (work_item_id=? AND number=?)
                SEARCH work_item USING INDEX sqlite_autoindex_work_item_1 (id=?)"#]],
        ),
        (
            "outcome",
            journal::RECORD,
            expect![[r#"
                SEARCH step USING INDEX sqlite_autoindex_step_1 (work_item_id=? AND number=?)
                SEARCH work_item USING INDEX sqlite_autoindex_work_item_1 (id=?)"#]],
        ),
        ("wake", resume::WAKE, expect!["SEARCH work_item USING INDEX sqlite_autoindex_work_item_1 (id=?)"]),
        (
            "resize",
            finalize::item_update::RESIZE_JOURNAL,
            expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"],
        ),
    ])
    .await;
}

#[tokio::test]
async fn signals_and_wind_downs_read_index_ranges() {
    assert_plans([
        (
            "signals of an app",
            signals::SIGNALS_OF_APP,
            expect!["SEARCH signal_event USING INDEX signal_event_by_app (address=? AND sender_app=? AND is_consumed=? AND expire_at>?)"],
        ),
        (
            "signals of a connection",
            signals::SIGNALS_OF_CONNECTION,
            expect!["SEARCH signal_event USING INDEX signal_event_by_owner (sender_id=? AND address=? AND is_consumed=? AND expire_at>?)"],
        ),
        (
            "waits of an app",
            signals::WAITS_OF_APP,
            expect![[r#"
            SEARCH signal_wait USING INDEX signal_wait_by_app (address=? AND waiter_app=?)
            SEARCH work_item USING INDEX sqlite_autoindex_work_item_1 (id=?)"#]],
        ),
        (
            "waits of a connection",
            signals::WAITS_OF_CONNECTION,
            expect![[r#"
            SEARCH signal_wait USING INDEX signal_wait_by_owner (waiter_id=? AND address=?)
            SEARCH work_item USING INDEX sqlite_autoindex_work_item_1 (id=?)"#]],
        ),
        (
            "runs of a connection",
            owners::LIVE,
            expect!["SEARCH work_item USING INDEX work_item_owner (live_owner=? AND owner_grant<?)"],
        ),
        (
            "consumed signals",
            signals::CONSUMED,
            expect![[r#"
            SEARCH step USING INDEX sqlite_autoindex_step_1 (work_item_id=? AND number=?)
            SEARCH signal_event USING PRIMARY KEY (event_id=?) LEFT-JOIN
            SEARCH work_item USING INDEX sqlite_autoindex_work_item_1 (id=?)"#]],
        ),
        (
            "outstanding steps",
            resume::OUTSTANDING,
            expect!["SEARCH step USING INDEX sqlite_autoindex_step_1 (work_item_id=? AND number=?)"],
        ),
        ("due wind-downs", wind_down::LOCK_DUE, expect!["SEARCH wind_down USING INDEX wind_down_due (due_at<?)"]),
        (
            "steps to end",
            wind_down::STEPS,
            expect![[r#"
            SEARCH step USING INDEX sqlite_autoindex_step_1 (work_item_id=? AND number>? AND number<?)
            SEARCH message USING INDEX sqlite_autoindex_message_1 (id=?)"#]],
        ),
    ])
    .await;
}

#[tokio::test]
async fn timers_read_index_ranges() {
    assert_plans([
        (
            "next wake-up",
            resume::NEXT_WAKE,
            expect!["SEARCH work_item USING COVERING INDEX work_item_wake (wake_at>?)"],
        ),
        ("due runs", resume::LOCK_DUE, expect!["SEARCH work_item USING INDEX work_item_wake (wake_at<?)"]),
    ])
    .await;
}

async fn assert_plans<const N: usize>(statements: [(&str, &str, Expect); N]) {
    let fixture = Fixture::new().await;
    let mut raw = RawConnection::open(&fixture).await;
    for (name, sql, expected) in statements {
        let steps = plan(&mut raw, sql).await;
        assert!(!steps.is_empty(), "{name}");
        assert!(steps.iter().all(|step| step.starts_with("SEARCH ")), "{name}: {steps:?}");
        expected.assert_eq(&steps.join("\n"));
    }
    raw.close().await;
}
