//! Refuses digits that a server of the MySQL family would take for the index of a member of an `ENUM` or `SET`.
//!
//! Unless `1` is itself a member, such a column stores it as its first one, without a warning. MySQL also looks it up
//! so in an index, by which the tenant `1` would read another's rows. The server does not say to which column a
//! parameter goes, so we find that in the statement's text, and ask for the column's type. That costs a round trip for
//! each table, and only in a call with a text that looks like an index.
//!
//! Both the parameter and the column are followed through [derived columns](super::derived). Those are matched by their
//! bare names, so a name that is used twice can only add a check.

use std::collections::{HashMap, HashSet};

use super::connection::Connection;
use super::derived::{DerivedColumn, Part, derived_columns};
use super::inference::objection;
use super::syntax::{
    Insert, Token, Tokens, follows, leading_name, name_parts, render, starts_with, tail, tokenize, trailing_name,
};
use super::text;
use crate::destination::values::{Bound, Row};
use crate::destination::{CallError, Statement};

/// The servers take no longer text for the bits of a `SET`, or for the index in an `ENUM`.
const INDEX_BYTES_MAX: usize = 21;
/// The functions whose result can be the digits of an argument.
const PASSING_FUNCTIONS: [&str; 7] = ["COALESCE", "IF", "IFNULL", "LOWER", "NULLIF", "TRIM", "UPPER"];
/// The words after which a comma is followed by a table.
const TABLE_CLAUSES: [&str; 4] = ["FROM", "JOIN", "STRAIGHT_JOIN", "UPDATE"];
/// The words after which it is not.
const OTHER_CLAUSES: [&str; 8] = ["DUPLICATE", "GROUP", "LIMIT", "ORDER", "RETURNING", "SELECT", "SET", "WHERE"];

/// A column to which a placeholder is assigned, or with which it is compared.
#[derive(Debug)]
struct Target {
    placeholder: usize,
    /// What reaches the column of the placeholder's value.
    part: Part,
    /// As the statement spells it.
    table: String,
    column: ColumnId,
}

#[derive(Debug, Clone)]
enum ColumnId {
    /// In lower case.
    Name(String),
    /// Its index among the visible columns.
    Position(usize),
}

struct Column {
    /// In lower case.
    name: String,
    /// Such as `enum('a','b')`.
    kind: String,
    is_visible: bool,
}

/// Checks the rows of one call.
pub(super) struct MemberCheck<'a> {
    statement: &'a Statement,
    /// Found when they are first needed.
    targets: Option<Vec<Target>>,
    tables: HashMap<String, Vec<Column>>,
}

impl<'a> MemberCheck<'a> {
    pub(super) fn new(statement: &'a Statement) -> Self {
        Self { statement, targets: None, tables: HashMap::new() }
    }

    /// Refuses a row if one of its placeholders' `values` would be taken for an index.
    pub(super) async fn check(
        &mut self,
        connection: &mut Connection,
        row: &Row,
        values: &[Bound],
    ) -> Result<(), CallError> {
        let may_have_index = |text: &str| index_like(text).is_some() || text.trim_start().starts_with(['[', '{', '"']);
        if !values.iter().any(|value| matches!(value, Bound::Text(text) if may_have_index(text))) {
            return Ok(());
        }
        let statement = self.statement;
        let targets = &*self.targets.get_or_insert_with(|| find_targets(statement));
        for Target { placeholder, part, table, column } in targets {
            let Bound::Text(value) = &values[*placeholder] else { continue };
            let texts = part.of(value);
            let indexes = Vec::from_iter(texts.iter().map(String::as_str).filter_map(index_like));
            if indexes.is_empty() {
                continue;
            }
            if !self.tables.contains_key(table) {
                self.tables.insert(table.clone(), describe(connection, table).await?);
            }
            let mut columns = self.tables[table].iter();
            let found = match column {
                ColumnId::Name(name) => columns.find(|column| column.name == *name),
                ColumnId::Position(index) => columns.filter(|column| column.is_visible).nth(*index),
            };
            if found.is_some_and(|column| indexes.iter().any(|digits| lacks_member(&column.kind, digits))) {
                let expected = "a member of its ENUM or SET, because the server would take other digits for an index";
                return row.bind(&statement.parameters[*placeholder], |_| Err(expected));
            }
        }
        Ok(())
    }
}

/// Returns a text that the server can read as an index, without the trailing spaces that a member ignores.
fn index_like(text: &str) -> Option<&str> {
    let text = text.trim_end_matches(' ');
    (text.len() <= INDEX_BYTES_MAX && text.trim_start().parse::<i128>().is_ok()).then_some(text)
}

/// Returns `true` if `kind` is an `ENUM` or `SET` that does not have `digits` as a member.
fn lacks_member(kind: &str, digits: &str) -> bool {
    let members = kind.strip_prefix("enum(").or_else(|| kind.strip_prefix("set("));
    members.is_some_and(|members| !format!(",{},", members.trim_end_matches(')')).contains(&format!(",'{digits}',")))
}

/// Returns the columns of a table or view. There are none if the name stands for something else, such as a subquery.
async fn describe(connection: &mut Connection, table: &str) -> Result<Vec<Column>, CallError> {
    connection.allow(0);
    let rows = match connection.query(&format!("SHOW COLUMNS FROM {table}")).await {
        Ok(rows) => rows,
        Err(error) => return objection(Err(error)).map(|_| Vec::new()),
    };
    Ok(Vec::from_iter(rows.iter().map(|row| Column {
        name: text(row, 0).to_lowercase(),
        kind: text(row, 1).to_owned(),
        is_visible: !text(row, 5).contains("INVISIBLE"),
    })))
}

/// Returns the columns that each placeholder may stand for. A name without a table is tried in all of them.
fn find_targets(statement: &Statement) -> Vec<Target> {
    let tokens = tokenize(statement);
    let insert = Insert::parse(&tokens);
    let mut tables = find_tables(&tokens);
    tables.extend(insert.iter().map(|insert| (insert.table, insert.table)));
    let names = find_names(&tokens);
    let outline = Outline { tokens: &tokens, insert, tables, names, derived: derived_columns(&tokens) };
    let mut targets = Vec::new();
    for token in &tokens {
        let Some(placeholder) = token.placeholder else { continue };
        // The expressions that have the placeholder's value, or a part of it.
        let mut carriers = vec![(&tokens[token.index..=token.index], Part::Whole)];
        let mut reached = HashSet::new();
        while let Some((carrier, part)) = carriers.pop() {
            let start = expression_start(&tokens, carrier[0].index);
            let mut add = |columns: Vec<(String, ColumnId)>, part: &Part| {
                let target = |(table, column)| Target { placeholder, part: part.clone(), table, column };
                targets.extend(columns.into_iter().map(target));
            };
            add(outline.columns_beside(start, carrier[carrier.len() - 1].index), &part);
            for (index, column) in outline.derived.iter().enumerate() {
                if column.source == start && reached.insert(index) {
                    let part = if matches!(column.part, Part::Whole) { &part } else { &column.part };
                    add(outline.columns_implied_by(column), part);
                    let uses = outline.names.iter().filter(|(name, _)| *name == column.name);
                    carriers.extend(uses.map(|(_, name)| (*name, part.clone())));
                }
            }
        }
    }
    targets
}

/// The parts of a statement that decide where a value goes. Its methods return each column with its table.
struct Outline<'a> {
    tokens: Tokens<'a>,
    insert: Option<Insert<'a>>,
    tables: Vec<(Tokens<'a>, Tokens<'a>)>,
    names: Vec<(String, Tokens<'a>)>,
    derived: Vec<DerivedColumn>,
}

impl Outline<'_> {
    /// Returns the columns that the expression at `start` goes to. The operand that supplies it ends at `last`.
    fn columns_beside(&self, start: usize, last: usize) -> Vec<(String, ColumnId)> {
        if let Some(insert) = &self.insert
            && let Some(position) = position_in_row(insert, start)
        {
            return vec![inserted_column(insert, position)];
        }
        let mut parts = name_parts(other_operand(self.tokens, start, last));
        let Some(name) = parts.next().filter(|name| !name.is_empty()) else { return Vec::new() };
        // A qualifier may name a derived table, which can have the columns of any other.
        let qualifier = if self.derived.is_empty() { parts.next() } else { None };
        self.columns_named(name, qualifier.as_deref())
    }

    /// Returns the columns that a derived one meets without being an operand: through `SELECT *`, or a join by name.
    fn columns_implied_by(&self, column: &DerivedColumn) -> Vec<(String, ColumnId)> {
        let mut columns = Vec::new();
        if let Some(insert) = &self.insert {
            let is_star = |item: &Tokens<'_>| item.last().is_some_and(|last| last.text == "*");
            let stars = insert.rows.iter().filter_map(|row| row.iter().position(is_star));
            columns.extend(stars.map(|star| inserted_column(insert, star + column.position)));
        }
        if self.tokens.iter().any(|token| token.is(&["NATURAL", "USING"])) {
            columns.extend(self.columns_named(column.name.clone(), None));
        }
        columns
    }

    /// Returns the columns that have this name, or that a derived column of this name stands for.
    fn columns_named(&self, name: String, qualifier: Option<&str>) -> Vec<(String, ColumnId)> {
        let mut names = vec![name];
        let mut columns = Vec::new();
        let mut next = 0;
        while let Some(name) = names.get(next).cloned() {
            next += 1;
            for derived in self.derived.iter().filter(|derived| derived.name == name) {
                for (source, tokens) in &self.names {
                    if expression_start(self.tokens, tokens[0].index) == derived.source && !names.contains(source) {
                        names.push(source.clone());
                    }
                }
            }
            for (table, alias) in &self.tables {
                let is_named = |name: Tokens<'_>| name_parts(name).next().as_deref() == qualifier;
                if qualifier.is_none() || is_named(table) || is_named(alias) {
                    columns.push((render(table), ColumnId::Name(name.clone())));
                }
            }
        }
        columns
    }
}

fn inserted_column(insert: &Insert<'_>, position: usize) -> (String, ColumnId) {
    let name = insert.columns.get(position).and_then(|column| name_parts(column).next());
    (render(insert.table), name.map_or(ColumnId::Position(position), ColumnId::Name))
}

/// Returns everything that can be the name of a column, after its last part.
fn find_names(tokens: Tokens<'_>) -> Vec<(String, Tokens<'_>)> {
    let mut names = Vec::new();
    let mut rest = tokens;
    while !rest.is_empty() {
        let (name, after) = leading_name(rest);
        if name.is_empty() {
            rest = tail(after);
            continue;
        }
        if !starts_with(after, &["("]) && !starts_with(name, &["CASE"]) {
            let last = name_parts(name).next().filter(|last| last.parse::<u64>().is_err());
            names.extend(last.map(|last| (last, name)));
        }
        rest = after;
    }
    names
}

/// Returns the tables that the statement and its subqueries read, update or delete from. Each comes with the word after
/// it, which may be its alias.
fn find_tables(tokens: Tokens<'_>) -> Vec<(Tokens<'_>, Tokens<'_>)> {
    let mut tables = Vec::new();
    // For each depth, whether its present clause lists tables.
    let mut is_in_tables = Vec::new();
    for token in tokens {
        is_in_tables.resize(token.depth + 1, false);
        let is_clause = token.is(&TABLE_CLAUSES) && !follows(tokens, token.index, &["KEY", "FOR"]);
        if is_clause || token.is(&OTHER_CLAUSES) {
            is_in_tables[token.depth] = is_clause;
        }
        if is_clause || (token.is(&[","]) && is_in_tables[token.depth]) {
            let (table, rest) = leading_name(tail(&tokens[token.index..]));
            let (alias, _) = leading_name(if starts_with(rest, &["AS"]) { tail(rest) } else { rest });
            if !table.is_empty() && !starts_with(rest, &["("]) {
                tables.push((table, alias));
            }
        }
    }
    tables
}

/// Returns the index of the parenthesis whose list has an item that starts at `start`.
fn list_start(tokens: Tokens<'_>, start: usize) -> Option<usize> {
    let open = tokens[..start].iter().rposition(|token| token.depth < tokens[start].depth)?;
    (follows(tokens, start, &["(", ","]) && !starts_with(tail(&tokens[open..]), &["SELECT", "WITH"])).then_some(open)
}

/// Returns the start of the largest expression whose value can be that of the token at `start`.
fn expression_start(tokens: Tokens<'_>, mut start: usize) -> usize {
    loop {
        start = match list_start(tokens, start) {
            Some(open) if follows(tokens, open, &PASSING_FUNCTIONS) => open - 1,
            Some(open) if follows(tokens, open, &["="]) => open,
            // The result of a subquery that is an operand.
            _ if follows(tokens, start, &["SELECT"])
                && follows(tokens, start - 1, &["("])
                && follows(tokens, start - 2, &["=", "IN"]) =>
            {
                start - 2
            }
            _ if follows(tokens, start, &["THEN", "ELSE"]) => {
                let is_case = |token: &Token<'_>| token.depth == tokens[start].depth && token.is(&["CASE"]);
                let Some(case) = tokens[..start].iter().rposition(is_case) else { return start };
                case
            }
            _ => return start,
        };
    }
}

/// Returns the position in its row of the inserted expression that starts at `start`.
fn position_in_row(insert: &Insert<'_>, start: usize) -> Option<usize> {
    let is_at_start = |value: &Tokens<'_>| value.first().is_some_and(|first| first.index == start);
    insert.rows.iter().find_map(|row| row.iter().position(is_at_start))
}

/// Returns the name on the other side of the `=`, `<=>` or `IN` of the expression that starts at `start`, and has the
/// placeholder at `index`. It is empty if there is none.
fn other_operand(tokens: Tokens<'_>, start: usize, index: usize) -> Tokens<'_> {
    let is_operator = |token: &&Token<'_>| token.is(&["=", "<", ">", "!", "IN", "NOT"]);
    let end = list_start(tokens, start).filter(|open| follows(tokens, *open, &["IN"])).unwrap_or(start);
    let before = tokens[..end].iter().rev().take_while(is_operator).count();
    let rest = tail(&tokens[index..]);
    match rest.iter().take_while(is_operator).count() {
        0 if before == 0 => &[],
        0 => trailing_name(&tokens[..end - before]),
        after => leading_name(&rest[after..]).0,
    }
}

#[cfg(test)]
mod tests {
    use super::super::syntax::example;
    use super::*;

    #[test]
    fn columns_of_parameters_are_found() {
        for (sql, expected) in [
            ("INSERT INTO t VALUES (1, :a), (COALESCE(x, :b), f(:a))", "a t.1, b t.0"),
            ("insert ignore app.`t`(`X`, y) value (:a, /* , */ :b) returning x", "a app.`t`.x, b app.`t`.y"),
            ("INSERT t SET x = :a AS new ON DUPLICATE KEY UPDATE y = 1, z = (:b)", "a t.x, b t.z"),
            ("REPLACE INTO t (x, y) SELECT 1, :a AS y UNION ALL (SELECT :b, 2)", "a t.y, b t.x"),
            ("UPDATE t SET x = CASE WHEN y THEN :a ELSE IF(y, :b, x) END", "a t.x, b t.x"),
            ("UPDATE t AS l JOIN u r ON l.x = r.x SET r.größe = :a WHERE t.y <=> :b", "a u.größe, b t.y"),
            ("SELECT x, y FROM t, u WHERE :a = x ORDER BY x, y", "a t.x, a u.x"),
            ("DELETE FROM t WHERE x NOT IN ('a', :a) AND f(:b) AND y = (SELECT :b)", "a t.x, b t.y"),
            ("INSERT INTO t (x, y) SELECT d.q, p FROM (SELECT :a AS p, :b q) AS d", "a t.y, b t.x"),
            ("INSERT INTO t SELECT 1, d.* FROM (SELECT :a, 1 UNION SELECT 1, :b) d", "a t.1, b t.2"),
            ("UPDATE t JOIN (VALUES ROW(1, :a)) d (p, q) SET t.x = d.q", "a t.x"),
            ("UPDATE t, (SELECT p AS q FROM (SELECT :a AS p) c) d SET x = q", "a t.x"),
            ("WITH c (p) AS (SELECT :a) SELECT 1 FROM t WHERE x IN (SELECT p FROM c)", "a t.x, a c.x"),
            ("SELECT 1 FROM t JOIN (SELECT :a AS x) d USING (x)", "a t.x"),
            ("SELECT 1 FROM (SELECT * FROM t) d WHERE d.x = :a", "a t.x"),
            ("SELECT 1 FROM (SELECT t.x AS p FROM t) d WHERE d.p = :a", "a t.p, a t.x"),
            ("INSERT INTO t SELECT * FROM JSON_TABLE(:a, '$' COLUMNS (p int PATH '$.p', q text PATH '$')) j", "a t.1"),
        ] {
            let statement = example(sql);
            let describe = |Target { placeholder, table, column, .. }| {
                let parameter: &String = &statement.parameters[placeholder];
                match column {
                    ColumnId::Name(name) => format!("{parameter} {table}.{name}"),
                    ColumnId::Position(index) => format!("{parameter} {table}.{index}"),
                }
            };
            let found = Vec::from_iter(find_targets(&statement).into_iter().map(describe));
            assert_eq!(found.join(", "), expected, "{sql}");
        }
    }

    #[test]
    fn column_of_a_json_table_gets_only_the_values_at_its_key() {
        let statement = example(
            "INSERT INTO t (x, y) SELECT p, q FROM JSON_TABLE(:a, '$[*]' COLUMNS (
                 p varchar(9) PATH '$.id', NESTED PATH '$.all[*]' COLUMNS (q varchar(9) PATH '$.kind'))) AS j",
        );
        let document = r#"[{"id": 1, "other": "2", "all": [{"kind": "3"}]}]"#;
        let texts = Vec::from_iter(find_targets(&statement).iter().map(|target| target.part.of(document)));
        assert_eq!(texts, [["3"], ["1"]]);
    }

    #[test]
    fn only_digits_that_are_no_member_are_refused() {
        let is_refused = |kind: &str, text: &str| index_like(text).is_some_and(|digits| lacks_member(kind, digits));
        for text in ["1", "02", " 2", "+2", "-0", "\t1", "1 "] {
            assert!(is_refused("enum('2','a,''1'',b')", text) && is_refused("set('2')", text), "{text:?}");
            assert!(!is_refused("varchar(9)", text), "{text:?}");
        }
        for text in ["2", "2 ", "a", "", "1.0"] {
            assert!(!is_refused("enum('a','2')", text), "{text:?}");
        }
    }
}
