//! Checks the statements of the TiDB dialect without a server, because no test runs on TiDB itself.
//!
//! `literals` finds the SQL in the source, and `rules` parses its translation and refuses what TiDB lacks. Each literal
//! must pass as a statement, be part of one of the [`composed`] statements, or be listed in [`NOT_FOR_TIDB`]. A new
//! statement therefore fails the test until it is checked or exempted.

mod costs;
mod literals;
mod rules;

use std::fs;

use forebay_core::model::ids::EventId;
use forebay_core::model::restored::RestoredWork;
use forebay_sql::{Engine, Query, query, translated};
use forebay_testkit::paths::root;

use self::literals::Literal;
use crate::MessageFilter;
use crate::operations::query::scan::{Listing as _, Range};
use crate::operations::query::stats::Precision;
use crate::operations::query::{inspect, live, messages};
use crate::queue::compat::guard::SchemaStage;
use crate::queue::compat::{LegacyScan, stats, worker};
use crate::testing::{START, pack};

const RESTORED: RestoredWork =
    RestoredWork { first_run: 0, last_run: 0, last_message: 0, created_until: START, noticed_at: START };

/// Paths in `host` whose SQL is not checked by itself.
const SKIPPED_PATHS: &[&str] = &[
    // These make up the translator, whose output is checked.
    "sql/src/codes.rs",
    "sql/src/dialect.rs",
    "sql/src/translate.rs",
    // SQL destinations are not the store.
    "sql/src/destination",
    // These serve only SQLite or only PostgreSQL.
    "sql/src/backup.rs",
    "sql/src/horizon.rs",
    "sql/src/postgres",
];

/// The literals that look like SQL, but that TiDB never receives, each given by a part. `PRAGMA`s need no entry, and
/// neither do constants whose names start with `POSTGRES` or `SQLITE`.
const NOT_FOR_TIDB: &[&str] = &[
    // SQLite.
    "BEGIN IMMEDIATE",
    "pragma_table_info(",
    "SELECT abs(-9223372036854775807",
    // PostgreSQL.
    "FROM pg_stat_activity",
    "FROM pg_notify(",
    "SELECT current_setting(",
    "SELECT num_nulls(",
    "SELECT set_config(",
    "SELECT txid_current()",
    "current_schema()",
    "matched_rows",
    "AS opening WHERE",
    "HAVING count(*) <>",
    "DISCARD PLANS",
    "LISTEN forebay",
    "LOCK TABLE cutover",
    // Other servers of the MySQL family.
    "group_replication_get_communication_protocol()",
    "SET SESSION optimizer_switch = '",
    // Not SQL.
    " CERTIFICATE-----",
    "SELECT, INSERT, UPDATE, DELETE",
    "CREATE on the ",
    "USAGE on the ",
    " ON SCHEMA ",
];

/// Whole literals that are searched for, or that become part of a statement without [`Query::then`].
const NOT_STATEMENTS: &[&str] =
    &["CREATE TABLE ", "CREATE TABLE name (", "READ COMMITTED", "REPEATABLE READ", "SELECT * FROM (", ") IS NOT NULL"];

/// Returns the statements that are assembled at run time, in each of their forms.
fn composed() -> Vec<Query> {
    let engine = Engine::MYSQL_BASIC;
    let pack = pack();
    let id = EventId::from_bytes([0; 16]);
    let mut queries = vec![
        inspect::runs(0, query!(inspect::WORK_ITEM, id)),
        inspect::runs(0, query!(inspect::WORK_ITEMS_BY_EVENT, id)),
        inspect::runs(0, query!(inspect::REPLAYS_BY_EVENT, id, limit = 1_u32)),
    ];
    for prefix in [None, Some(("tenant", "acme".into()))] {
        let range = Range { table: "message {indexed_by:message_by_tenant}", prefix, key: "created_at" };
        queries.push(range.ids_below(engine, id, 1));
        queries.push(MessageFilter::read(engine, &range, messages::Position::first_at(START), 1));
    }
    for precision in [Precision::Exact, Precision::Cheap] {
        queries.push(stats::with_corrections(live::counts(None, precision, START, START), None, precision, START));
        queries.push(stats::by_status(None, precision, START));
    }
    for stage in [SchemaStage::Complete, SchemaStage::NoGenerations, SchemaStage::NoWorkItems] {
        queries.extend(
            [LegacyScan::List, LegacyScan::Peek]
                .map(|scan| worker::unfinished(stage, &pack, scan, Some(RESTORED), 1, START)),
        );
        queries.push(worker::is_claimable(&pack, 1, stage.guard().then(stage.is_head()), START));
    }
    queries
}

/// Checks the translation of `text`. Two rows have every part of a batch.
fn check(text: &str) -> Result<(), String> {
    rules::check(&translated(Engine::MYSQL_BASIC, text, 2))
}

fn is_exempt(Literal { path, name, text }: &Literal) -> bool {
    SKIPPED_PATHS.iter().any(|skipped| path.starts_with(skipped))
        || ["POSTGRES", "SQLITE"].iter().any(|engine| name.starts_with(engine))
        || text.starts_with("PRAGMA ")
        || NOT_STATEMENTS.contains(&text.as_str())
        || NOT_FOR_TIDB.iter().any(|part| text.contains(part))
}

fn assert_none_refused(refusals: &[String], remedy: &str) {
    assert!(refusals.is_empty(), "{remedy}\n  {}\n", refusals.join("\n  "));
}

#[test]
fn statements_use_nothing_that_tidb_lacks() {
    let composed = composed();
    let mut refusals = Vec::new();
    for text in composed.iter().map(Query::text) {
        refusals.extend(check(text).err().map(|reason| format!("{reason}: {text}")));
    }
    let literals = literals::find();
    let mut passed = 0;
    for Literal { path, name, text } in literals.iter().filter(|literal| !is_exempt(literal)) {
        match check(text) {
            Ok(()) => passed += 1,
            Err(_) if composed.iter().any(|query| query.text().contains(text)) => {}
            Err(reason) => refusals.push(format!("{path} {name}: {reason}: {:.80}", text.trim().replace('\n', " "))),
        }
    }
    assert_none_refused(
        &refusals,
        "rewrite these statements, cover a fragment in `composed`, or list other engines' SQL in `NOT_FOR_TIDB`:",
    );
    println!("{passed} statements and {} composed ones have passed", composed.len());
    assert!(passed > 500, "only {passed} statements were found");
    for part in NOT_FOR_TIDB {
        assert!(literals.iter().any(|literal| literal.text.contains(part)), "nothing needs the exemption `{part}`");
    }
}

#[test]
fn migrations_use_nothing_that_tidb_lacks() {
    let mut refusals = Vec::new();
    let mut statements = 0;
    for entry in fs::read_dir(root().join("migrations/mysql")).unwrap() {
        let path = entry.unwrap().path();
        let script = fs::read_to_string(&path).unwrap();
        let lines = Vec::from_iter(script.lines().map(str::trim_end).filter(|line| !line.trim().starts_with("--")));
        for statement in lines.join("\n").trim().split(";\n") {
            statements += 1;
            let refusal = rules::check(statement).err();
            refusals.extend(refusal.map(|reason| format!("{}: {reason}: {:.80}", path.display(), statement.trim())));
        }
    }
    assert_none_refused(&refusals, "rewrite these statements:");
    assert!(statements > 50, "only {statements} statements were found");
}

/// Any lower limit turns off TiDB's fast path for lookups by key. This includes the sessions of SQL destinations.
#[test]
fn sessions_have_the_largest_row_limit() {
    let literals = literals::find();
    let limits = literals.iter().filter_map(|literal| literal.text.rsplit_once("sql_select_limit = "));
    let limits = Vec::from_iter(limits.map(|(_, rest)| rest.split([' ', ',']).next().unwrap().parse()));
    assert_eq!(limits, [Ok(u64::MAX), Ok(u64::MAX)]);
}

#[test]
fn subquery_that_only_the_translation_puts_into_a_join_is_refused() {
    for text in [
        "UPDATE t SET a = 1 FROM {batch} WHERE id = :id AND a = (SELECT b FROM u)",
        "SELECT 1 FROM {batch} {join} generation ON number = :number AND {has_claimable}",
    ] {
        assert_eq!(check(text), Err(rules::SUBQUERY_IN_ON.to_owned()), "{text}");
    }
}
