//! Translates a statement into the SQL of one engine. The [crate's documentation](super) describes the source language.
//!
//! A statement is translated once, on first use, into a [`Template`] with gaps for its values. Most of the work
//! concerns *batched* statements, in which `{batch}` stands for a table with one row of parameters for each merged
//! query:
//!
//! | | SQLite | MySQL family | PostgreSQL |
//! |---|---|---|---|
//! | batch | `VALUES` | `SELECT .. UNION ALL ..` (TiDB has no table constructor) | `unnest` of arrays |
//! | batched update | `UPDATE .. FROM` | `UPDATE batch STRAIGHT_JOIN table` | `UPDATE .. FROM` |
//! | batched delete | `key IN (batch)` | `DELETE table FROM batch STRAIGHT_JOIN table` | `key = ANY (array)` |
//! | upsert | `ON CONFLICT` | `ON DUPLICATE KEY UPDATE` | `ON CONFLICT` |
//! | lock order | single writer | `STRAIGHT_JOIN` | `LATERAL` |
//!
//! The columns of a batch are called `column1`, `column2` and so on. They cannot clash with those of a table, and
//! SQLite streams a `VALUES` list only if it keeps these default names.
//!
//! SQLite caches statements by their text, so its batches are filled up to a few fixed sizes with *padding rows* of
//! NULLs, which must have no effect.
//!
//! A failed statement rolls back its whole transaction. `OR FAIL` tells SQLite so. It would otherwise copy each page
//! that a batch changes, in order to undo that statement alone.

use std::ops::Range;

use crate::dialect::{Engine, Lock};
use crate::syntax::{self, BATCH};

/// With an offset, a lateral subquery runs once per row, in order, whatever the planner believes about the tables.
/// PostgreSQL would otherwise turn it into a join, and might read its tables first.
const LATERAL_END: &str = " OFFSET 0) AS found";

/// A statement in one engine's SQL, with gaps for the values.
#[derive(Default)]
pub(crate) struct Template(Vec<Piece>);

enum Piece {
    Text(String),
    /// The value of the parameter with this index.
    Value(usize),
    /// The values of that parameter in all rows.
    Array(usize),
    /// Repeated for each row of a batch after the first.
    OtherRows(Template),
    /// A locking clause, and the table that it is restricted to.
    Lock(Lock, Option<String>),
    /// The database's time.
    Now,
}

/// What belongs in a gap of a [`Template`]. `index` is that of a parameter.
#[derive(Clone, Copy)]
pub(crate) enum Gap {
    Value {
        row: usize,
        index: usize,
    },
    /// The values of all rows. PostgreSQL only.
    Array {
        index: usize,
    },
}

impl Gap {
    /// Returns the position of the gap's first value, among rows of `columns` values each.
    pub(crate) fn first_value(self, columns: usize) -> usize {
        match self {
            Self::Value { row, index } => row * columns + index,
            Self::Array { index } => index,
        }
    }
}

/// What varies between executions of a [`Template`].
#[derive(Clone, Copy)]
pub(crate) struct Execution {
    pub(crate) engine: Engine,
    pub(crate) rows: usize,
    /// Replaces the lock that the statement asks for.
    pub(crate) lock: Option<Lock>,
}

impl Template {
    /// Appends the SQL. `value` fills each gap.
    pub(crate) fn render(&self, sql: &mut String, execution: Execution, value: &mut impl FnMut(&mut String, Gap)) {
        self.render_row(sql, execution, 0, value);
    }

    fn render_row(&self, sql: &mut String, execution: Execution, row: usize, value: &mut impl FnMut(&mut String, Gap)) {
        for piece in &self.0 {
            match piece {
                Piece::Text(text) => sql.push_str(text),
                Piece::Value(index) => value(sql, Gap::Value { row, index: *index }),
                Piece::Array(index) => value(sql, Gap::Array { index: *index }),
                Piece::OtherRows(other) => {
                    (1..execution.rows).for_each(|row| other.render_row(sql, execution, row, value))
                }
                Piece::Lock(lock, table) => {
                    execution.lock.unwrap_or(*lock).render(sql, execution.engine, table.as_deref())
                }
                Piece::Now => sql.push_str(execution.engine.now()),
            }
        }
    }

    /// Returns `true` if one execution takes several rows of values.
    pub(crate) fn is_batched(&self) -> bool {
        self.0.iter().any(|piece| matches!(piece, Piece::OtherRows(_)))
    }
}

/// Translates `text`, whose parameters are `names`.
///
/// # Panics
///
/// Panics if a batched statement has none of the documented forms.
pub(crate) fn translate(engine: Engine, text: &str, names: &[&str]) -> Template {
    let mut tokens = Vec::new();
    let mut is_spaced = Vec::new();
    let mut rest = text;
    while let (token, after) = syntax::next_token(rest)
        && !token.is_empty()
    {
        tokens.push(token);
        is_spaced.push(token.len() + after.len() < rest.len());
        rest = after;
    }
    let output = Template::default();
    let mut translator =
        Translator { engine, tokens: &tokens, is_spaced: &is_spaced, names, joins_batch: false, output };
    translator.statement().unwrap_or_else(|| panic!("unsupported form of batched statement: {text}"));
    translator.output
}

/// Returns the SQLite statement for `text`, with a batch of 32 rows and unbound parameters, for `EXPLAIN QUERY PLAN`.
#[cfg(feature = "test-util")]
pub fn explainable(text: &str) -> &'static str {
    translated(Engine::Sqlite, text, 32).leak()
}

/// Returns what `engine` receives for `text` with a batch of `rows`, but with a `?` for each value.
#[cfg(feature = "test-util")]
pub fn translated(engine: Engine, text: &str, rows: usize) -> String {
    let words = text.split(|character: char| !character.is_alphanumeric() && !"_:".contains(character));
    let mut names: std::collections::BTreeSet<_> = words.clone().filter_map(syntax::parameter).collect();
    // The parameters of a batched `INSERT` or `DELETE` are named after its columns, which are among its words.
    if text.contains("VALUES {batch}") || text.contains("IN {batch}") {
        names.extend(words);
    }
    let mut sql = String::new();
    let execution = Execution { engine, rows, lock: None };
    translate(engine, text, &Vec::from_iter(names)).render(&mut sql, execution, &mut |sql, _| sql.push('?'));
    sql
}

struct Translator<'a> {
    engine: Engine,
    tokens: &'a [&'a str],
    /// Whether white space precedes each token.
    is_spaced: &'a [bool],
    names: &'a [&'a str],
    /// Whether parameters are columns of the table `batch`.
    joins_batch: bool,
    output: Template,
}

impl Translator<'_> {
    /// Translates the whole statement. Returns `None` if it is batched, but has none of the supported forms.
    fn statement(&mut self) -> Option<()> {
        let tokens = self.tokens;
        let end = self.tokens.len();
        let batch = tokens.iter().position(|token| *token == BATCH);
        match (tokens, batch) {
            // A query that ends with `{union_all}` runs once for each row of parameters, so that each has its own
            // limit.
            ([.., "{union_all}"], None) if self.engine == Engine::Postgres => {
                self.joins_batch = true;
                self.text("SELECT found.* FROM (").batch().text(") AS batch, LATERAL (");
                // `LATERAL_END` is left out after `LIMIT .. FOR UPDATE SKIP LOCKED`, where an offset is not allowed.
                // The lock also keeps the subquery from becoming a join.
                let is_locking = tokens.ends_with(&["SKIP", "LOCKED", "{union_all}"]);
                self.copy(0..end - 1).text(if is_locking { ") AS found" } else { LATERAL_END });
            }
            ([.., "{union_all}"], None) => self.rows("", " UNION ALL ", |this| {
                this.text("SELECT * FROM (").copy(0..end - 1).text(") AS part");
            }),
            (_, None) => _ = self.copy(0..end),
            (["SELECT", ..], Some(_)) => self.select(),
            (["INSERT", ..], Some(batch)) => self.insert(batch)?,
            (["UPDATE", ..], Some(batch)) => self.update(batch)?,
            (["DELETE", "FROM", table, "WHERE", key, "IN", BATCH], _) => self.delete(table, key),
            _ => return None,
        }
        Some(())
    }

    /// Translates a `SELECT` that joins `{batch}`, which becomes a common table expression.
    fn select(&mut self) {
        let all = 0..self.tokens.len();
        self.joins_batch = true;
        if self.engine == Engine::Postgres {
            self.text("SELECT found.* FROM (").batch().text(") AS input, LATERAL (WITH batch AS (SELECT input.*) ");
            self.copy(all).text(LATERAL_END);
        } else {
            let columns: Vec<_> = (0..self.names.len()).map(column).collect();
            self.text(&format!("WITH batch ({}) AS (", columns.join(", "))).batch().text(") ").copy(all);
        }
    }

    /// Returns the index of the parameter for each column of an `INSERT`.
    fn inserted_row(&self, batch: usize) -> Option<Vec<usize>> {
        let ["INSERT", "INTO", _, "(", columns @ .., ")", "VALUES"] = &self.tokens[..batch] else { return None };
        Some(columns.iter().step_by(2).map(|column| syntax::position(self.names, syntax::unquote(column))).collect())
    }

    /// Translates `INSERT INTO table (columns) VALUES {batch} ..`. `batch` is the position of that token.
    fn insert(&mut self, batch: usize) -> Option<()> {
        let row = self.inserted_row(batch)?;
        if self.engine == Engine::Sqlite {
            self.text("INSERT OR FAIL").copy(1..batch - 1);
            // Filter out the padding rows.
            self.text(" SELECT * FROM (").values(&row).text(") WHERE column1 IS NOT NULL");
        } else {
            self.copy(0..batch - 1).text(" ").values(&row);
        }
        self.copy(batch + 1..self.tokens.len());
        Some(())
    }

    /// Translates `UPDATE table SET .. FROM {batch} WHERE key = :parameter ..`. `batch` is the position of that token.
    fn update(&mut self, batch: usize) -> Option<()> {
        let keys = match self.tokens[batch - 1..] {
            ["FROM", BATCH, "WHERE", "(", a, "=", x, "AND", b, "=", y, ")", ..] => vec![(a, x), (b, y)],
            ["FROM", BATCH, "WHERE", key, "=", value, ..] => vec![(key, value)],
            _ => return None,
        };
        // Only PostgreSQL uses this repetition of the condition on the key, for the reason given below.
        let mut lookup = String::new();
        for (key, value) in keys {
            let column = column(syntax::position(self.names, syntax::parameter(value)?));
            lookup += &format!("{key} = ANY (ARRAY[batch.{column}]) AND ");
        }
        let set = self.tokens.iter().position(|token| *token == "SET")?;
        let condition = batch + 2..self.tokens.len();
        self.joins_batch = true;
        match self.engine {
            Engine::Sqlite => {
                self.text("UPDATE OR FAIL").copy(1..batch).text(" (").batch().text(") AS batch WHERE").copy(condition)
            }
            Engine::MySql { .. } => {
                self.text("UPDATE (").batch().text(") AS batch STRAIGHT_JOIN").copy(1..set);
                self.text(" ON").copy(condition).copy(set..batch - 1)
            }
            // With outdated statistics, the planner would scan an index that it believes to be empty. `IS TRUE` hides
            // all columns but the key from it, and `ANY` keeps it from starting with the table.
            Engine::Postgres => {
                self.copy(0..batch).text(" (").batch().text(") AS batch WHERE ");
                self.text(&lookup).text("(").copy(condition).text(") IS TRUE")
            }
        };
        Some(())
    }

    /// Translates `DELETE FROM table WHERE key IN {batch}`.
    fn delete(&mut self, table: &str, key: &str) {
        match self.engine {
            Engine::Sqlite => self.text(&format!("DELETE FROM {table} WHERE {key} IN (")).batch().text(")"),
            // With an `IN` list, the planner may choose to scan and lock the whole table.
            Engine::MySql { .. } => {
                self.text(&format!("DELETE {table} FROM (")).batch();
                self.text(&format!(") AS batch STRAIGHT_JOIN {table} ON {table}.{key} = batch.column1"))
            }
            Engine::Postgres => self.text(&format!("DELETE FROM {table} WHERE {key} = ANY (")).array(0).text(")"),
        };
    }

    /// Appends a query that returns the batch, with one column for each parameter.
    fn batch(&mut self) -> &mut Self {
        let row: Vec<_> = (0..self.names.len()).collect();
        if !matches!(self.engine, Engine::MySql { .. }) {
            return self.values(&row);
        }
        for &index in &row {
            self.text(if index == 0 { "SELECT " } else { ", " }).list(&[index]);
            self.text(" AS ").text(&column(index));
        }
        self.other_rows(|this| this.text(" UNION ALL SELECT ").list(&row));
        self
    }

    /// Appends a `VALUES` list, or its equivalent, whose rows consist of the parameters with the indexes `row`.
    fn values(&mut self, row: &[usize]) -> &mut Self {
        if self.engine == Engine::Postgres {
            // In a select list, the arrays are read in parallel. In `FROM`, each would first be copied, and spill to
            // disk.
            for (position, &index) in row.iter().enumerate() {
                self.text(if position == 0 { "SELECT unnest(" } else { ", unnest(" }).array(index);
                self.text(") AS ").text(&column(position));
            }
            return self;
        }
        self.rows("VALUES ", ", ", |this| {
            this.text("(").list(row);
            this.text(")");
        });
        self
    }

    fn array(&mut self, index: usize) -> &mut Self {
        self.output.0.push(Piece::Array(index));
        self
    }

    /// Appends gaps for the parameters with these indexes, separated by commas.
    fn list(&mut self, parameters: &[usize]) {
        for (position, index) in parameters.iter().enumerate() {
            self.text(if position == 0 { "" } else { ", " }).output.0.push(Piece::Value(*index));
        }
    }

    /// Appends `prefix`, and then `row` once for each row of the batch.
    fn rows(&mut self, prefix: &str, separator: &str, row: impl Fn(&mut Self)) {
        row(self.text(prefix));
        self.other_rows(|this| row(this.text(separator)));
    }

    /// Collects what `row` appends into a nested template, which is repeated for each row after the first.
    fn other_rows(&mut self, row: impl FnOnce(&mut Self)) {
        let outer = std::mem::take(&mut self.output);
        row(self);
        let row = std::mem::replace(&mut self.output, outer);
        self.output.0.push(Piece::OtherRows(row));
    }

    fn text(&mut self, text: &str) -> &mut Self {
        match self.output.0.last_mut() {
            Some(Piece::Text(last)) => last.push_str(text),
            _ => self.output.0.push(Piece::Text(text.to_owned())),
        }
        self
    }

    /// Appends the translation of a range of tokens.
    fn copy(&mut self, Range { mut start, end }: Range<usize>) -> &mut Self {
        // On PostgreSQL, `{min}` and `{max}` become an `ORDER BY` at the end of their subquery. This stack has the
        // pending clause for each open parenthesis.
        let mut suffixes = vec![""];
        while start < end {
            let tokens = &self.tokens[start..end];
            self.text(if self.is_spaced[start] { " " } else { "" });
            match (tokens[0], suffixes.last_mut(), self.engine) {
                ("(", ..) => suffixes.push(""),
                (")", ..) => _ = self.text(suffixes.pop().unwrap_or_default()),
                ("{min}", Some(suffix), Engine::Postgres) => *suffix = " ORDER BY 1 LIMIT 1",
                ("{max}", Some(suffix), Engine::Postgres) => *suffix = " ORDER BY 1 DESC LIMIT 1",
                _ => {}
            }
            if let Some(consumed) = self.clause(tokens) {
                start += consumed;
            } else {
                self.token(tokens[0]);
                start += 1;
            }
        }
        self.text(suffixes.pop().unwrap_or_default())
    }

    /// Translates the clause at the start of `tokens`, if it differs between engines. Returns its number of tokens.
    fn clause(&mut self, tokens: &[&str]) -> Option<usize> {
        let rest = match (tokens, self.engine) {
            (["FOR", strength @ ("UPDATE" | "SHARE"), rest @ ..], _) => {
                let (table, rest) = match rest {
                    ["OF", table, rest @ ..] => (Some(table.to_string()), rest),
                    _ => (None, rest),
                };
                let (lock, rest) = match (*strength, rest) {
                    ("UPDATE", ["SKIP", "LOCKED", rest @ ..]) => (Lock::SkipLocked, rest),
                    ("UPDATE", _) => (Lock::Update, rest),
                    _ => (Lock::Share, rest),
                };
                self.output.0.push(Piece::Lock(lock, table));
                rest
            }
            (["ON", "CONFLICT", "(", key, rest @ ..], Engine::MySql { .. }) => {
                self.text("ON DUPLICATE KEY UPDATE");
                match &rest[rest.iter().position(|token| *token == "DO")?..] {
                    ["DO", "UPDATE", "SET", rest @ ..] => rest,
                    rest => {
                        // MySQL has no `DO NOTHING`, but assigning the key to itself has that effect.
                        self.text(&format!(" {key} = {key}"));
                        rest.strip_prefix(&["DO", "NOTHING"])?
                    }
                }
            }
            // MySQL deprecates `VALUES()` in favour of a row alias, which MariaDB and TiDB lack.
            (["excluded", ".", column, rest @ ..], Engine::MySql { .. }) => {
                self.text(&format!("VALUES({column})"));
                rest
            }
            // SQLite replans a statement whenever a value is bound to a bare `LIMIT ?`. `coalesce` avoids that, and
            // also turns the NULL of a padding row into a valid limit.
            (["LIMIT", limit, rest @ ..], Engine::Sqlite) if syntax::parameter(limit).is_some() => {
                self.text("LIMIT coalesce(").token(limit);
                self.text(", 0)");
                rest
            }
            // The `+` removes the affinity of the batch's column. SQLite would otherwise not trust the equality to fix a
            // term of an `ORDER BY`, and would sort a whole range to find its first row.
            (["=", value, rest @ ..], Engine::Sqlite) if self.joins_batch && syntax::parameter(value).is_some() => {
                self.text("= +").token(value);
                rest
            }
            _ => return None,
        };
        Some(tokens.len() - rest.len())
    }

    /// Appends the translation of a single token.
    fn token(&mut self, token: &str) {
        let engine = self.engine;
        let name = syntax::unquote(token);
        if let Some(name) = syntax::parameter(token) {
            let index = syntax::position(self.names, name);
            if self.joins_batch {
                self.text("batch.").text(&column(index));
            } else {
                self.list(&[index]);
            }
            return;
        }
        if token == "{now}" {
            return self.output.0.push(Piece::Now);
        }
        match (token, engine) {
            ("greatest", Engine::Sqlite) => self.text("max"),
            ("least", Engine::Sqlite) => self.text("min"),
            (_, Engine::Postgres) if token.starts_with('`') => self.text(&format!("\"{name}\"")),
            _ if token.starts_with('{') => self.text(&placeholder(engine, name)),
            _ => self.text(token),
        };
    }
}

fn column(index: usize) -> String {
    format!("column{}", index + 1)
}

/// Returns the SQL for `{name}`.
fn placeholder(engine: Engine, name: &str) -> String {
    let text = match (name.split_once(':').unwrap_or((name, "")), engine) {
        (("index" | "indexed_by", index), Engine::MySql { .. }) => return format!("FORCE INDEX ({index})"),
        // An integer primary key is SQLite's row ID, which has no index to name. `NOT INDEXED` leaves only that.
        (("indexed_by", "PRIMARY"), Engine::Sqlite) => "NOT INDEXED",
        (("indexed_by", index), Engine::Sqlite) => return format!("INDEXED BY {index}"),
        // MySQL would copy a derived table that selects a subquery into a temporary one. The others ignore the hint.
        (("merge", table), Engine::MySql { .. }) => return format!("/*+ MERGE({table}) */"),
        (("index" | "indexed_by" | "merge", _), _) => "",
        (("batch", _), _) => "batch",
        (("join", _), _) => engine.select("CROSS JOIN", "STRAIGHT_JOIN", "JOIN"),
        // PostgreSQL computes an aggregate by reading the whole range if it believes the range to be small. There, the
        // function is dropped, and `copy` adds an `ORDER BY .. LIMIT 1` instead.
        (("min" | "max", _), _) => engine.select(name, name, ""),
        (("div", _), _) => engine.select("/", "DIV", "/"),
        (("int", _), _) => engine.select("", "", "int4"),
        _ => {
            let constant = syntax::constant(name).unwrap_or_else(|| panic!("unknown placeholder {name}"));
            // A constant may contain further placeholders. Splitting it at the braces yields text and their names in
            // turn.
            let expand = |(index, part)| if index % 2 == 0 { String::from(part) } else { placeholder(engine, part) };
            return constant.split(['{', '}']).enumerate().map(expand).collect();
        }
    };
    text.to_owned()
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    /// Renders two rows for each engine. A value is shown as its parameter's name and its row.
    fn rendered(text: &str, names: &[&str]) -> String {
        let mut sql = String::new();
        let mysql = Engine::MySql { shared_locks: true, skip_locked: true, caches_time: false };
        for engine in [Engine::Sqlite, mysql, Engine::Postgres] {
            let execution = Execution { engine, rows: 2, lock: None };
            translate(engine, text, names).render(&mut sql, execution, &mut |sql, gap| match gap {
                Gap::Value { row, index } => sql.push_str(&format!("${}{row}", names[index])),
                Gap::Array { index } => sql.push_str(&format!("${}[]", names[index])),
            });
            sql.push('\n');
        }
        sql.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ") + "\n").collect()
    }

    #[test]
    fn plain_statement() {
        let text = "SELECT (SELECT {min}(a) FROM t WHERE a > :a), ':a {now}' FROM t {index:i} WHERE `key` = :a \
                    LIMIT :n FOR UPDATE SKIP LOCKED";
        expect![[r#"
            SELECT (SELECT min(a) FROM t WHERE a > $a0), ':a {now}' FROM t WHERE `key` = $a0 LIMIT coalesce($n0, 0)
            SELECT (SELECT min(a) FROM t WHERE a > $a0), ':a {now}' FROM t FORCE INDEX (i) WHERE `key` = $a0 LIMIT $n0 FOR UPDATE SKIP LOCKED
            SELECT (SELECT (a) FROM t WHERE a > $a0 ORDER BY 1 LIMIT 1), ':a {now}' FROM t WHERE "key" = $a0 LIMIT $n0 FOR UPDATE SKIP LOCKED
        "#]].assert_eq(&rendered(text, &["n", "a"]));
    }

    #[test]
    fn batched_select() {
        expect![[r#"
            WITH batch (column1) AS (VALUES ($a0), ($a1)) SELECT b FROM batch CROSS JOIN t ON a = +batch.column1
            WITH batch (column1) AS (SELECT $a0 AS column1 UNION ALL SELECT $a1) SELECT b FROM batch STRAIGHT_JOIN t ON a = batch.column1 LOCK IN SHARE MODE
            SELECT found.* FROM (SELECT unnest($a[]) AS column1) AS input, LATERAL (WITH batch AS (SELECT input.*) SELECT b FROM batch JOIN t ON a = batch.column1 FOR SHARE OF t OFFSET 0) AS found
        "#]].assert_eq(&rendered("SELECT b FROM {batch} {join} t ON a = :a FOR SHARE OF t", &["a"]));
        expect![[r#"
            SELECT * FROM (SELECT b FROM t LIMIT coalesce($n0, 0)) AS part UNION ALL SELECT * FROM (SELECT b FROM t LIMIT coalesce($n1, 0)) AS part
            SELECT * FROM (SELECT b FROM t LIMIT $n0) AS part UNION ALL SELECT * FROM (SELECT b FROM t LIMIT $n1) AS part
            SELECT found.* FROM (SELECT unnest($n[]) AS column1) AS batch, LATERAL (SELECT b FROM t LIMIT batch.column1 OFFSET 0) AS found
        "#]].assert_eq(&rendered("SELECT b FROM t LIMIT :n {union_all}", &["n"]));
    }

    #[test]
    fn batched_insert() {
        let upsert = "INSERT INTO t (a, b) VALUES {batch} ON CONFLICT (a) DO UPDATE SET b = greatest(t.b, excluded.b)";
        expect![[r#"
            INSERT OR FAIL INTO t (a, b) SELECT * FROM (VALUES ($a0, $b0), ($a1, $b1)) WHERE column1 IS NOT NULL ON CONFLICT (a) DO UPDATE SET b = max(t.b, excluded.b)
            INSERT INTO t (a, b) VALUES ($a0, $b0), ($a1, $b1) ON DUPLICATE KEY UPDATE b = greatest(t.b, VALUES(b))
            INSERT INTO t (a, b) SELECT unnest($a[]) AS column1, unnest($b[]) AS column2 ON CONFLICT (a) DO UPDATE SET b = greatest(t.b, excluded.b)
        "#]].assert_eq(&rendered(upsert, &["b", "a"]));
        expect![[r#"
            INSERT OR FAIL INTO t (a) SELECT * FROM (VALUES ($a0), ($a1)) WHERE column1 IS NOT NULL ON CONFLICT (a, b) DO NOTHING
            INSERT INTO t (a) VALUES ($a0), ($a1) ON DUPLICATE KEY UPDATE a = a
            INSERT INTO t (a) SELECT unnest($a[]) AS column1 ON CONFLICT (a, b) DO NOTHING
        "#]].assert_eq(&rendered("INSERT INTO t (a) VALUES {batch} ON CONFLICT (a, b) DO NOTHING", &["a"]));
    }

    #[test]
    fn batched_update() {
        let text = "UPDATE t {index:PRIMARY} SET b = :b FROM {batch} WHERE a = :a AND b < :b";
        expect![[r#"
            UPDATE OR FAIL t SET b = +batch.column2 FROM (VALUES ($a0, $b0), ($a1, $b1)) AS batch WHERE a = +batch.column1 AND b < batch.column2
            UPDATE (SELECT $a0 AS column1, $b0 AS column2 UNION ALL SELECT $a1, $b1) AS batch STRAIGHT_JOIN t FORCE INDEX (PRIMARY) ON a = batch.column1 AND b < batch.column2 SET b = batch.column2
            UPDATE t SET b = batch.column2 FROM (SELECT unnest($a[]) AS column1, unnest($b[]) AS column2) AS batch WHERE a = ANY (ARRAY[batch.column1]) AND ( a = batch.column1 AND b < batch.column2) IS TRUE
        "#]].assert_eq(&rendered(text, &["a", "b"]));
    }

    #[test]
    fn batched_delete() {
        expect![[r#"
            DELETE FROM t WHERE a IN (VALUES ($a0), ($a1))
            DELETE t FROM (SELECT $a0 AS column1 UNION ALL SELECT $a1) AS batch STRAIGHT_JOIN t ON t.a = batch.column1
            DELETE FROM t WHERE a = ANY ($a[])
        "#]]
        .assert_eq(&rendered("DELETE FROM t WHERE a IN {batch}", &["a"]));
    }
}
