//! Parses SQL for the MySQL family, and refuses what TiDB 8 lacks or silently ignores.
//!
//! The rules follow <https://docs.pingcap.com/tidb/stable/mysql-compatibility>, unless they name another source. Kinds
//! of statements, changes of a table and functions are refused unless they are listed, because the page's own lists of
//! those are open-ended. The parser is not TiDB's, and accepts some syntax of other databases.

use std::collections::BTreeSet;
use std::ops::ControlFlow::{self, Break, Continue};

use sqlparser::ast::{
    AlterTableOperation, ColumnOption, Expr, FromTable, GeneratedExpressionMode, Ident, Query, Select, Statement,
    TableConstraint, TableFactor, TableWithJoins, Visit, Visitor,
};
use sqlparser::dialect::MySqlDialect;
use sqlparser::parser::Parser;
use sqlparser::tokenizer::{Token, Tokenizer};

pub(super) const SUBQUERY_IN_ON: &str = "a subquery in a join's ON";
const UNPARSED: &str = "a syntax error";
const UNLISTED_STATEMENT: &str = "an unlisted kind of statement";
const UNLISTED_FUNCTION: &str = "an unlisted function";
const UNLISTED_CHANGE: &str = "an unlisted change of a table";

/// Constructs, each with the sequences of tokens that reveal it. The last token of a sequence may be a prefix, marked
/// with `*`.
const PHRASES: &[(&str, &[&str])] = &[
    ("full-text search", &["FULLTEXT", "AGAINST ("]),
    ("spatial data", &["SPATIAL", "GEOM*", "POINT", "LINESTRING", "POLYGON", "MULTIPOINT", "MULTILINE*", "MULTIPOLY*"]),
    ("the sys schema", &["SYS ."]),
    ("the performance schema", &["PERFORMANCE_SCHEMA ."]),
    ("a setting of MySQL's optimizer", &["OPTIMIZER_TRACE*", "OPTIMIZER_SWITCH"]),
    ("SKIP LOCKED", &["SKIP LOCKED"]),
    ("a lateral derived table", &["LATERAL"]),
    ("SELECT INTO a variable", &["INTO @*"]),
    ("WITH ROLLUP", &["WITH ROLLUP"]),
    ("a type of index", &["USING HASH", "USING BTREE", "USING RTREE"]),
    // TiDB has some kinds of partitions, and ignores others. Forebay uses none.
    ("partitioning", &["PARTITION BY KEY", "PARTITION BY LINEAR", "SUBPARTITION*"]),
    ("a type of MySQL only", &["SQL_TSI_*", "ZEROFILL", "FLOAT (", "DOUBLE (", "REAL (", "PRECISION ("]),
    // From the page on `tidb_enable_noop_functions`.
    ("a shared lock", &["LOCK IN SHARE MODE", "FOR SHARE"]),
    ("SQL_CALC_FOUND_ROWS", &["SQL_CALC_FOUND_ROWS"]),
    // From TiDB's list of keywords. MySQL does not reserve these.
    ("a reserved word", &["CURRENT_ROLE", "ILIKE", "TABLESPLIT", "TIDB_CURRENT_TSO", "UNTIL"]),
];

const CHARACTER_SETS: [&str; 6] = ["ASCII", "BINARY", "GBK", "LATIN1", "UTF8", "UTF8MB4"];

/// TiDB's own options of a table. An `ALTER TABLE` may change only one.
const TABLE_OPTIONS: [&str; 3] = ["AUTO_ID_CACHE", "SHARD_ROW_ID_BITS", "TIFLASH REPLICA"];

/// The functions that Forebay uses. Look a new one up in TiDB's reference before adding it.
const FUNCTIONS: &str = "
    abs char coalesce concat concat_ws connection_id count current_user database get_lock greatest json_extract
    json_remove least length max min now nullif release_all_locks replace right row_count sum unhex unix_timestamp uuid
    values version";

/// Returns the first unsupported construct in `sql`, which may be several statements.
pub(super) fn check(sql: &str) -> Result<(), String> {
    // The parser lacks this synonym, and the two statements below.
    let sql = &sql.trim().replace(" DROP KEY ", " DROP INDEX ");
    if let Some(expression) = sql.strip_prefix("DO ") {
        return check(&format!("SELECT {expression}"));
    }
    if let Some((_, prepared)) = sql.strip_prefix("PREPARE ").and_then(|rest| rest.split_once(" FROM ")) {
        return check(prepared.trim_matches('\''));
    }
    check_words(&words(sql)?)?;
    let statements = Parser::parse_sql(&MySqlDialect {}, sql).map_err(|error| format!("{UNPARSED}: {error}"))?;
    statements.visit(&mut Rules::default()).break_value().map_or(Ok(()), Err)
}

/// Returns the tokens in upper case, each between spaces. Those in the comments that only TiDB executes are included.
fn words(sql: &str) -> Result<String, String> {
    let sql = sql.replace("/*T!", " ");
    let tokens = Tokenizer::new(&MySqlDialect {}, &sql).tokenize().map_err(|error| format!("{UNPARSED}: {error}"))?;
    let words = tokens.into_iter().filter(|token| !matches!(token, Token::Whitespace(_))).map(|token| match token {
        // The words in a string are data.
        Token::SingleQuotedString(text) => format!("{} ", text.to_uppercase().replace(' ', "_")),
        token => format!("{} ", token.to_string().to_uppercase()),
    });
    Ok(format!(" {}", String::from_iter(words)))
}

fn check_words(words: &str) -> Result<(), String> {
    let has = |phrase: &str| words.contains(format!(" {phrase} ").trim_end_matches("* "));
    if let Some((construct, _)) = PHRASES.iter().find(|(_, phrases)| phrases.iter().any(|phrase| has(phrase))) {
        return Err((*construct).to_owned());
    }
    for introducer in [" CHARACTER SET ", " CHARSET ", " COLLATE ", " NAMES "] {
        for rest in words.split(introducer).skip(1) {
            let name = rest.trim_start_matches("= ").split([' ', '_']).next().unwrap_or_default();
            if !CHARACTER_SETS.contains(&name) {
                return Err("a character set".to_owned());
            }
        }
    }
    let is_alter = has("ALTER TABLE");
    if has("DESC") && (is_alter || has("CREATE")) {
        Err("a descending index".to_owned())
    } else if is_alter && (has("DROP PRIMARY KEY") || has("PRIMARY KEY") && has("CLUSTERED")) {
        // A primary key is clustered unless its table says otherwise.
        Err("a change of a clustered primary key".to_owned())
    } else if is_alter && has("AUTO_INCREMENT") && !has("AUTO_INCREMENT =") {
        Err("adding AUTO_INCREMENT".to_owned())
    } else if is_alter && TABLE_OPTIONS.into_iter().filter(|option| has(option)).count() > 1 {
        Err("several of TiDB's options in one ALTER TABLE".to_owned())
    } else {
        Ok(())
    }
}

/// The rules that need the structure of a statement.
#[derive(Default)]
struct Rules {
    /// Whether the statement may define indexes, in which the parser takes a prefix such as `name(9)` for a call.
    has_indexes: bool,
}

impl Visitor for Rules {
    type Break = String;

    fn pre_visit_statement(&mut self, statement: &Statement) -> ControlFlow<String> {
        self.has_indexes =
            matches!(statement, Statement::CreateTable(_) | Statement::CreateIndex(_) | Statement::AlterTable(_));
        match statement {
            Statement::Update(update) => check_joins([&update.table]),
            Statement::Delete(delete) => {
                let (FromTable::WithFromKeyword(from) | FromTable::WithoutKeyword(from)) = &delete.from;
                check_joins(from.iter().chain(delete.using.iter().flatten()))
            }
            Statement::CreateTable(table) if table.query.is_some() => Break("CREATE TABLE AS SELECT".to_owned()),
            Statement::AlterTable(table) => check_changes(&table.operations),
            Statement::Query(_)
            | Statement::Insert(_)
            | Statement::CreateTable(_)
            | Statement::CreateIndex(_)
            | Statement::Drop { .. }
            | Statement::Truncate(_)
            | Statement::Set(_)
            | Statement::ShowStatus { .. }
            | Statement::ShowVariables { .. }
            | Statement::StartTransaction { .. }
            | Statement::Commit { .. }
            | Statement::Rollback { .. }
            | Statement::Savepoint { .. }
            | Statement::ReleaseSavepoint { .. } => Continue(()),
            _ => Break(UNLISTED_STATEMENT.to_owned()),
        }
    }

    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<String> {
        check_joins(&select.from)
    }

    fn pre_visit_table_factor(&mut self, factor: &TableFactor) -> ControlFlow<String> {
        match factor {
            TableFactor::NestedJoin { table_with_joins, .. } => check_joins([&**table_with_joins]),
            TableFactor::Table { args: None, .. } | TableFactor::Derived { .. } => Continue(()),
            _ => Break(format!("{UNLISTED_FUNCTION}: {factor}")),
        }
    }

    fn pre_visit_expr(&mut self, expression: &Expr) -> ControlFlow<String> {
        let Expr::Function(function) = expression else { return Continue(()) };
        let name = function.name.to_string().to_lowercase();
        let is_listed = FUNCTIONS.split_whitespace().any(|listed| listed == name);
        let is_prefix = self.has_indexes && function.args.to_string().trim_matches(['(', ')']).parse::<u16>().is_ok();
        if is_listed || is_prefix { Continue(()) } else { Break(format!("{UNLISTED_FUNCTION}: {name}")) }
    }
}

fn check_joins<'a>(tables: impl IntoIterator<Item = &'a TableWithJoins>) -> ControlFlow<String> {
    struct NoSubquery;

    impl Visitor for NoSubquery {
        type Break = String;

        fn pre_visit_query(&mut self, _: &Query) -> ControlFlow<String> {
            Break(SUBQUERY_IN_ON.to_owned())
        }
    }

    tables.into_iter().flat_map(|table| &table.joins).try_for_each(|join| join.join_operator.visit(&mut NoSubquery))
}

/// Checks the changes of one `ALTER TABLE`.
fn check_changes(changes: &[AlterTableOperation]) -> ControlFlow<String> {
    let column = |name: &Ident| format!("column {}", name.value.to_lowercase());
    let index = |name: &Ident| format!("index {}", name.value.to_lowercase());
    let mut objects = Vec::new();
    for change in changes {
        match change {
            AlterTableOperation::AddColumn { column_def, .. } => {
                // From the page on generated columns.
                if column_def.options.iter().any(|option| is_stored(&option.option)) {
                    return Break("adding a stored generated column".to_owned());
                }
                objects.push(column(&column_def.name));
            }
            AlterTableOperation::ModifyColumn { options, .. } if options.iter().any(is_stored) => {
                return Break("changing a stored generated column".to_owned());
            }
            AlterTableOperation::ModifyColumn { col_name: name, .. }
            | AlterTableOperation::AlterColumn { column_name: name, .. } => objects.push(column(name)),
            AlterTableOperation::DropColumn { column_names, .. } => objects.extend(column_names.iter().map(column)),
            AlterTableOperation::DropIndex { name } => objects.push(index(name)),
            AlterTableOperation::AddConstraint { constraint, .. } => match constraint {
                TableConstraint::Index(added) => objects.extend(added.name.iter().map(index)),
                TableConstraint::Unique(added) => objects.extend(added.index_name.iter().map(index)),
                _ => {}
            },
            AlterTableOperation::Algorithm { .. } | AlterTableOperation::Lock { .. } => {}
            _ => return Break(format!("{UNLISTED_CHANGE}: {change}")),
        }
    }
    if BTreeSet::from_iter(&objects).len() < objects.len() {
        return Break("two changes of one column or index".to_owned());
    }
    Continue(())
}

fn is_stored(option: &ColumnOption) -> bool {
    matches!(option, ColumnOption::Generated { generation_expr_mode: Some(GeneratedExpressionMode::Stored), .. })
}

/// A part of the reason for a refusal, with examples that must get it.
const EXAMPLES: &[(&str, &[&str])] = &[
    (
        SUBQUERY_IN_ON,
        &[
            "SELECT 1 FROM t STRAIGHT_JOIN u ON u.a = (SELECT max(a) FROM v WHERE v.b = t.b)",
            "SELECT 1 FROM t LEFT JOIN u ON u.a = t.a AND NOT EXISTS (SELECT 1 FROM v)",
            "SELECT 1 FROM t JOIN u ON coalesce(u.a IN (SELECT a FROM v), 0)",
            "SELECT 1 FROM s, (t JOIN u ON u.a = (SELECT 1))",
            "SELECT 1 UNION ALL SELECT (SELECT 1 FROM t JOIN u ON u.a = (SELECT 1))",
            "WITH c AS (SELECT 1 FROM t JOIN u ON u.a = (SELECT 1)) SELECT * FROM c",
            "INSERT INTO s SELECT 1 FROM t JOIN u ON u.a = (SELECT 1)",
            "UPDATE t JOIN u ON u.a = (SELECT 1) SET b = 1",
            "DELETE t FROM t JOIN u ON u.a = (SELECT 1)",
        ],
    ),
    ("full-text", &["CREATE TABLE t (a TEXT, FULLTEXT KEY i (a))", "SELECT MATCH (a) AGAINST ('b') FROM t"]),
    ("spatial", &["CREATE TABLE t (a GEOMETRY)", "CREATE SPATIAL INDEX i ON t (a)"]),
    ("character set", &["CREATE TABLE t (a TEXT) CHARSET = utf16", "SELECT a COLLATE latin2_bin FROM t"]),
    ("schema", &["SELECT * FROM sys.version", "SELECT * FROM performance_schema.threads"]),
    ("optimizer", &["SET optimizer_trace = 'enabled=on'", "SET SESSION optimizer_switch = 'semijoin=off'"]),
    ("SKIP LOCKED", &["SELECT a FROM t FOR UPDATE SKIP LOCKED"]),
    ("shared lock", &["SELECT a FROM t LOCK IN SHARE MODE", "SELECT a FROM t FOR SHARE"]),
    ("lateral", &["SELECT 1 FROM t, LATERAL (SELECT t.a) AS u"]),
    ("INTO", &["SELECT a INTO @a FROM t"]),
    ("ROLLUP", &["SELECT a FROM t GROUP BY a WITH ROLLUP"]),
    ("FOUND_ROWS", &["SELECT SQL_CALC_FOUND_ROWS a FROM t"]),
    ("reserved", &["SELECT until FROM t"]),
    ("AS SELECT", &["CREATE TABLE t AS SELECT 1"]),
    ("descending", &["CREATE INDEX i ON t (a DESC)", "ALTER TABLE t ADD KEY i (a, b DESC)"]),
    ("type of index", &["CREATE INDEX i USING HASH ON t (a)"]),
    ("partitioning", &["CREATE TABLE t (a INT) PARTITION BY RANGE (a) SUBPARTITION BY HASH (a)"]),
    (
        "type of MySQL",
        &["CREATE TABLE t (a INT ZEROFILL)", "CREATE TABLE t (a FLOAT(7, 4))", "CREATE TABLE t (a SQL_TSI_DAY)"],
    ),
    (
        "two changes",
        &["ALTER TABLE t MODIFY COLUMN a INT, DROP COLUMN a", "ALTER TABLE t DROP INDEX i, ADD UNIQUE KEY i (a)"],
    ),
    ("several of", &["ALTER TABLE t /*T! SHARD_ROW_ID_BITS = 4, AUTO_ID_CACHE = 1 */"]),
    ("clustered", &["ALTER TABLE t DROP PRIMARY KEY", "ALTER TABLE t ADD PRIMARY KEY (a) /*T! CLUSTERED */"]),
    ("AUTO_INCREMENT", &["ALTER TABLE t MODIFY a BIGINT AUTO_INCREMENT"]),
    ("stored", &["ALTER TABLE t ADD COLUMN a INT AS (b) STORED", "ALTER TABLE t MODIFY a INT AS (b) STORED"]),
    (UNLISTED_CHANGE, &["ALTER TABLE t RENAME TO u"]),
    (UNLISTED_FUNCTION, &["SELECT ExtractValue(a, '/b') FROM t", "SELECT ST_Area(a) FROM t", "DO our_function()"]),
    (
        UNLISTED_STATEMENT,
        &[
            "CALL our_procedure()",
            "CREATE TRIGGER r BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION f()",
            "CREATE VIEW v AS SELECT 1",
            "GRANT SELECT (a) ON t TO u",
        ],
    ),
    // The parser does not know these, which refuses them just as well.
    (
        UNPARSED,
        &[
            "SELECT a FROM t WHERE",
            "CREATE PROCEDURE p() SELECT 1",
            "CREATE FUNCTION f RETURNS STRING SONAME 'f.so'",
            "CREATE EVENT e ON SCHEDULE EVERY 1 DAY DO SELECT 1",
            "CREATE TABLESPACE s ADD DATAFILE 's.ibd'",
            "XA START 'a'",
            "CHECK TABLE t",
            "CHECKSUM TABLE t",
            "REPAIR TABLE t",
            "OPTIMIZE TABLE t",
            "HANDLER t OPEN",
            "ALTER TABLE t REBUILD PARTITION p",
        ],
    ),
];

#[test]
fn each_unsupported_construct_is_refused() {
    let mut wrong = Vec::new();
    for (reason, examples) in EXAMPLES {
        let results = examples.iter().map(|example| (example, check(example)));
        wrong.extend(results.filter(|(_, result)| !result.as_ref().is_err_and(|actual| actual.contains(reason))));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn similar_supported_constructs_pass() {
    for sql in [
        "SELECT (SELECT 1) FROM t JOIN (SELECT (SELECT 1) AS a) AS u ON u.a = t.a WHERE EXISTS (SELECT 1 FROM v)",
        "SELECT `until`, 'no SKIP LOCKED' FROM t ORDER BY a DESC FOR UPDATE",
        "ALTER TABLE t ADD COLUMN a INT AS (b) VIRTUAL, MODIFY b BIGINT, DROP COLUMN c, DROP INDEX i, ADD KEY a (b)",
    ] {
        assert_eq!(check(sql), Ok(()), "{sql}");
    }
}
