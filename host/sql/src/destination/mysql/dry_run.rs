//! Rewrites a statement for the MySQL family so that it affects no row, but still opens all of its tables.
//!
//! The server opens the tables of a statement's views, triggers and functions before it evaluates anything. So a *dry
//! run* reveals a table without transactions as `EXPLAIN` does, but needs no privilege on what is behind a view.
//!
//! Every form has the condition `FALSE AND (..)`. If the statement is misunderstood, its dry run is therefore invalid
//! at worst.

use super::syntax::{Insert, Tokens, name_parts, render, split, starts_with, tail, tokenize};
use crate::destination::Statement;

/// Returns the text of a statement's dry run, which has no placeholders.
pub(super) fn dry_run(statement: &Statement) -> String {
    let tokens = tokenize(statement);
    if let Some(insert) = Insert::parse(&tokens) {
        return of_insert(tokens[0].text, &insert);
    }
    // The verb can follow a `WITH` clause.
    if !starts_with(split(&tokens, &["SELECT", "UPDATE", "DELETE"]).1, &["UPDATE", "DELETE"]) {
        return format!("SELECT 1 FROM DUAL WHERE FALSE AND EXISTS ({})", render(&tokens));
    }
    let (change, condition) = split(&tokens, &["WHERE"]);
    let without_end = |tokens| render(split(tokens, &["ORDER", "LIMIT", "RETURNING"]).0);
    if condition.is_empty() {
        format!("{} WHERE FALSE", without_end(change))
    } else {
        format!("{} WHERE FALSE AND ({})", render(change), without_end(tail(condition)))
    }
}

fn of_insert(verb: &str, insert: &Insert<'_>) -> String {
    let columns = Vec::from_iter(insert.columns.iter().map(|column| render(column))).join(", ");
    let count = if insert.columns.is_empty() { insert.rows.first().map_or(0, Vec::len) } else { insert.columns.len() };
    let nulls = vec!["NULL"; count].join(", ");
    let mut sql = format!("{verb} INTO {} ({columns}) SELECT {nulls} FROM DUAL WHERE FALSE", render(insert.table));
    // The expressions stay in the statement, because a function that they call can write.
    if insert.query.is_empty() {
        for value in insert.rows.iter().flatten().filter(|value| value.len() > 1) {
            sql.extend([" AND (", &render(value), ") IS NULL"]);
        }
    } else {
        sql.extend([" AND EXISTS (", &render(insert.query), ")"]);
    }
    format!("{sql} {}", without_alias(insert.updates, insert.alias)).trim_ascii_end().to_owned()
}

/// Replaces each `ALIAS.column` with `NULL`.
fn without_alias(mut updates: Tokens<'_>, alias: Tokens<'_>) -> String {
    let mut kept = Vec::new();
    while let Some(mut token) = updates.first().copied() {
        let is_reference = starts_with(tail(updates), &["."]) && name_parts(&updates[..1]).eq(name_parts(alias));
        if is_reference {
            token.text = "NULL";
        }
        kept.push(token);
        updates = updates.get(if is_reference { 3 } else { 1 }..).unwrap_or_default();
    }
    render(&kept)
}

#[cfg(test)]
mod tests {
    use super::super::syntax::example;
    use super::*;

    #[test]
    fn dry_run_keeps_tables_and_functions_and_matches_no_row() {
        for (sql, expected) in [
            ("UPDATE v SET x = f(:a) -- note", "UPDATE v SET x = f( NULL ) WHERE FALSE"),
            (
                "UPDATE v SET x = (SELECT 1 FROM t WHERE y LIMIT 1) WHERE v.order OR z ORDER BY x LIMIT :n",
                "UPDATE v SET x = (SELECT 1 FROM t WHERE y LIMIT 1) WHERE FALSE AND (v.order OR z)",
            ),
            ("WITH c AS (SELECT 1) DELETE FROM v LIMIT 1", "WITH c AS (SELECT 1) DELETE FROM v WHERE FALSE"),
            ("SELECT f() FROM v", "SELECT 1 FROM DUAL WHERE FALSE AND EXISTS (SELECT f() FROM v)"),
            (
                "insert ignore app.`v` values (DEFAULT, f()) returning x",
                "insert INTO app.`v` () SELECT NULL, NULL FROM DUAL WHERE FALSE AND (f()) IS NULL",
            ),
            (
                "INSERT INTO v SET x = :a AS new ON DUPLICATE KEY UPDATE x = v.x + new.x",
                "INSERT INTO v (x) SELECT NULL FROM DUAL WHERE FALSE ON DUPLICATE KEY UPDATE x = v.x + NULL",
            ),
            (
                "REPLACE INTO v (x, y) SELECT * FROM t",
                "REPLACE INTO v (x, y) SELECT NULL, NULL FROM DUAL WHERE FALSE AND EXISTS (SELECT * FROM t)",
            ),
        ] {
            assert_eq!(dry_run(&example(sql)), expected);
        }
    }
}
