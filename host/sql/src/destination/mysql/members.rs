//! Refuses digits that a server of the MySQL family would take for the index of a member of an `ENUM` or `SET` (DST-4,
//! DST-7).
//!
//! Unless `1` is itself a member, such a column stores it as its first one, without a warning. MySQL also looks it up
//! so in an index, by which the tenant `1` would read another's rows. The server does not say to which column a
//! parameter goes, so we find that in the statement's text, and ask for the column's type. That costs a round trip for
//! each table, and only in a call with a text that looks like an index.

use std::collections::HashMap;

use super::connection::Connection;
use super::inference::objection;
use super::syntax::{
    Insert, Token, Tokens, leading_name, name_parts, render, starts_with, tail, tokenize, trailing_name,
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
    /// As the statement spells it.
    table: String,
    column: ColumnId,
}

#[derive(Debug)]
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
        if values.iter().all(|value| index_like(value).is_none()) {
            return Ok(());
        }
        let statement = self.statement;
        for Target { placeholder, table, column } in &*self.targets.get_or_insert_with(|| find_targets(statement)) {
            let Some(digits) = index_like(&values[*placeholder]) else { continue };
            if !self.tables.contains_key(table) {
                self.tables.insert(table.clone(), describe(connection, table).await?);
            }
            let mut columns = self.tables[table].iter();
            let found = match column {
                ColumnId::Name(name) => columns.find(|column| column.name == *name),
                ColumnId::Position(index) => columns.filter(|column| column.is_visible).nth(*index),
            };
            if found.is_some_and(|column| lacks_member(&column.kind, digits)) {
                let expected = "a member of its ENUM or SET, because the server would take other digits for an index";
                return row.bind(&statement.parameters[*placeholder], |_| Err(expected));
            }
        }
        Ok(())
    }
}

/// Returns a text that the server can read as an index, without the trailing spaces that a member ignores.
fn index_like(value: &Bound) -> Option<&str> {
    let Bound::Text(text) = value else { return None };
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
    let mut targets = Vec::new();
    for token in &tokens {
        let Some(placeholder) = token.placeholder else { continue };
        let start = expression_start(&tokens, token.index);
        if let Some(insert) = &insert
            && let Some(position) = position_in_row(insert, start)
        {
            let name = insert.columns.get(position).and_then(|column| name_parts(column).next());
            let column = name.map_or(ColumnId::Position(position), ColumnId::Name);
            targets.push(Target { placeholder, table: render(insert.table), column });
            continue;
        }
        let mut parts = name_parts(other_operand(&tokens, start, token.index));
        let Some(name) = parts.next().filter(|name| !name.is_empty()) else { continue };
        let qualifier = parts.next();
        for (table, alias) in &tables {
            if qualifier.is_none() || [table, alias].iter().any(|name| name_parts(name).next() == qualifier) {
                targets.push(Target { placeholder, table: render(table), column: ColumnId::Name(name.clone()) });
            }
        }
    }
    targets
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
            if !table.is_empty() {
                tables.push((table, alias));
            }
        }
    }
    tables
}

/// Returns `true` if the token before `index` is one of `words`.
fn follows(tokens: Tokens<'_>, index: usize, words: &[&str]) -> bool {
    tokens[..index].last().is_some_and(|token| token.is(words))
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

    // DST-4, DST-7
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
            ("DELETE FROM t WHERE x NOT IN ('a', :a) AND f(:b) AND y = (SELECT :b)", "a t.x"),
        ] {
            let statement = example(sql);
            let describe = |Target { placeholder, table, column }| {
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

    // DST-4
    #[test]
    fn only_digits_that_are_no_member_are_refused() {
        let is_refused = |kind: &str, text: &str| {
            index_like(&Bound::Text(text.to_owned())).is_some_and(|digits| lacks_member(kind, digits))
        };
        for text in ["1", "02", " 2", "+2", "-0", "\t1", "1 "] {
            assert!(is_refused("enum('2','a,''1'',b')", text) && is_refused("set('2')", text), "{text:?}");
            assert!(!is_refused("varchar(9)", text), "{text:?}");
        }
        for text in ["2", "2 ", "a", "", "1.0"] {
            assert!(!is_refused("enum('a','2')", text), "{text:?}");
        }
    }
}
