//! SQLite query plans of the queue statements. The store collects no statistics, so plans do not depend on the data.

use expect_test::{Expect, expect};

use super::*;
use crate::engine::statement::Statement;
use crate::engine::values::values;
use crate::packs;
use crate::work::{claiming, drain, fairness, finalize, handoff, lane, projection, promotion, supersede};

/// Returns the plan steps that access tables, omitting value lists and sorts.
async fn plan(raw: &mut RawConnection, sql: &str) -> Vec<String> {
    let explain = format!("EXPLAIN QUERY PLAN {sql}");
    let mut nulls = values![];
    nulls.pad(sql.matches('?').count() + sql.matches("{limit}").count());
    let rows: Vec<(i64, i64, i64, String)> = raw.connection().read_all(&explain, nulls).await.unwrap();
    let steps = rows.into_iter().map(|(_, _, _, step)| step);
    let tables = ["work_item", "waiting", "lane", "work_item_counter"];
    let mut steps: Vec<String> =
        steps.filter(|step| step.split(' ').nth(1).is_some_and(|name| tables.contains(&name))).collect();
    steps.dedup();
    steps
}

// CLM-9
#[tokio::test]
async fn queue_statements_use_indexes() {
    let engine = Engine::Sqlite;
    let batch_sql = |statement: &'static Statement| statement.sql(engine, 32);
    let statements: [(&str, &str, Expect); 12] = [
        (
            "claim: candidates",
            claiming::READY,
            expect![[r#"
            SEARCH work_item USING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=? AND queue_class=?)
            SEARCH lane USING INTEGER PRIMARY KEY (rowid=?)"#]],
        ),
        (
            "claim: due",
            claiming::DUE,
            expect![[r#"
            SEARCH work_item USING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=? AND queue_class=? AND ready_tenant=? AND sort_key<?)
            SEARCH lane USING INTEGER PRIMARY KEY (rowid=?)"#]],
        ),
        (
            "claim: lease",
            batch_sql(&claiming::ACQUIRE),
            expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"],
        ),
        (
            "claim: bounds",
            claiming::BOUNDS,
            expect![[r#"
            SEARCH work_item USING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=? AND queue_class=? AND ready_tenant=?)
            SEARCH work_item USING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=? AND queue_class=?)"#]],
        ),
        (
            "finish: load",
            batch_sql(&finalize::LOAD),
            expect![[r#"
                SEARCH work_item USING INDEX sqlite_autoindex_work_item_1 (id=?)
                SEARCH lane USING INTEGER PRIMARY KEY (rowid=?)"#]],
        ),
        (
            "finish: update",
            batch_sql(&finalize::FINALIZE),
            expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"],
        ),
        (
            "renew",
            batch_sql(&finalize::RENEW),
            expect!["SEARCH work_item USING INDEX sqlite_autoindex_work_item_1 (id=?)"],
        ),
        (
            "renew: read back",
            batch_sql(&finalize::SELECT_OWNED),
            expect!["SEARCH work_item USING INDEX sqlite_autoindex_work_item_1 (id=?)"],
        ),
        (
            "promote: route lanes",
            batch_sql(&promotion::ROUTE_SUCCESSORS),
            expect![[r#"
            SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)
            SEARCH waiting USING INDEX work_item_waiting_route (waiting_route=? AND lane_ordinal>?)"#]],
        ),
        (
            "promote: source lanes",
            batch_sql(&promotion::SOURCE_SUCCESSORS),
            expect![[r#"
            SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)
            SEARCH waiting USING INDEX work_item_waiting_source (waiting_source=? AND lane_ordinal>?)"#]],
        ),
        (
            "promote: blockers",
            batch_sql(&promotion::SET_BLOCKERS),
            expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"],
        ),
        ("promote: heads", batch_sql(&lane::SAVE), expect!["SEARCH lane USING INTEGER PRIMARY KEY (rowid=?)"]),
    ];
    assert_plans(statements).await;
}

// CLM-9
#[tokio::test]
async fn handoff_projection_and_drain_use_indexes() {
    let batch_sql = |statement: &'static Statement| statement.sql(Engine::Sqlite, 32);
    let statements: [(&str, &str, Expect); 7] = [
        (
            "handoff: waiters",
            handoff::WAITING,
            expect![[r#"
            SEARCH work_item USING INDEX work_item_waiting_source (waiting_source=?)
            SEARCH lane USING INTEGER PRIMARY KEY (rowid=?)"#]],
        ),
        (
            "projection: queued",
            batch_sql(&projection::QUEUED),
            expect!["SEARCH work_item USING INDEX work_item_waiting_source (waiting_source=?)"],
        ),
        (
            "supersede",
            batch_sql(&supersede::SUPERSEDE),
            expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"],
        ),
        (
            "drain: load",
            crate::engine::explainable(drain::LOAD),
            expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"],
        ),
        (
            "drain: move",
            crate::engine::explainable(drain::MOVE),
            expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"],
        ),
        (
            "drain: dead-letter",
            crate::engine::explainable(drain::MARK_DEAD),
            expect!["SEARCH work_item USING INTEGER PRIMARY KEY (rowid=?)"],
        ),
        (
            "serving generations",
            packs::SERVING,
            expect![
                "SEARCH work_item USING COVERING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=?)"
            ],
        ),
    ];
    assert_plans(statements).await;
}

// CLM-9, CLM-10
#[tokio::test]
async fn tenant_reads_use_claim_index() {
    let search = expect![[r#"
        SEARCH work_item USING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=? AND queue_class=? AND ready_tenant>?)"#]];
    let rows = expect![[r#"
            SEARCH work_item USING INDEX work_item_claim (pack=? AND work_type=? AND generation=? AND state=? AND queue_class=? AND ready_tenant=?)
            SEARCH lane USING INTEGER PRIMARY KEY (rowid=?)"#]];
    let statements = [("search", fairness::TENANTS_AFTER, search), ("rows", fairness::TENANT_ROWS, rows)];
    assert_plans(statements).await;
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
