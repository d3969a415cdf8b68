//! SQL templates. A template is one statement in the subset that all engines share, with explicit placeholders:
//!
//! | placeholder | meaning |
//! |---|---|
//! | `?` | the next value |
//! | `` `name` `` | a quoted identifier |
//! | `{join}` | an inner join in the order written |
//! | `{index:NAME}` | after a table: the index that MySQL must use. It would scan a small table, and lock every row |
//! | `{limit}` | `LIMIT` with the next value |
//! | `{int}` | the next value, for a function that takes a 32-bit integer |
//! | `{for_update}`, `{for_share}`, `{skip_locked}` | the clause for a [`Lock`] |
//! | `(SELECT {min}(column) .. {min_end})` | the first value in an index range; `{max}` and `{max_end}` for the last |
//! | `{now}` | the database's clock in Unix milliseconds |
//! | `{greatest}`, `{least}`, `{div}` | the larger and the smaller of two values; integer division |
//!
//! A template is expanded in one pass, and the output is never scanned again.

use super::dialect::{Engine, Lock};
use super::literal;
use super::values::Value;

/// Names of the placeholders in braces.
pub(super) const PLACEHOLDERS: &[&str] = &[
    "join",
    "limit",
    "int",
    "for_update",
    "for_share",
    "skip_locked",
    "now",
    "greatest",
    "least",
    "div",
    "min",
    "min_end",
    "max",
    "max_end",
];

/// Prefix of the placeholder that names an index.
pub(super) const INDEX_HINT: &str = "index:";

/// Appends the SQL for `template` to `sql`. Values become literals, except on SQLite, where the caller binds them.
pub(super) fn render(sql: &mut String, engine: Engine, template: &str, values: &[Value]) -> Result<(), sqlx::Error> {
    let mut values = values.iter();
    match expand(sql, engine, template, &mut values) {
        Some(()) if values.len() == 0 => Ok(()),
        _ => Err(sqlx::Error::InvalidArgument(format!("placeholders do not match the values in: {template:.200}"))),
    }
}

fn expand(sql: &mut String, engine: Engine, mut rest: &str, values: &mut std::slice::Iter<'_, Value>) -> Option<()> {
    while let Some(start) = rest.bytes().position(|byte| matches!(byte, b'?' | b'{' | b'`' | b'\'')) {
        sql.push_str(&rest[..start]);
        let opening = rest.as_bytes()[start];
        rest = &rest[start + 1..];
        if opening == b'?' {
            let value = values.next()?;
            match engine {
                Engine::Sqlite => sql.push('?'),
                Engine::MySql { .. } => literal::push_mysql(sql, value),
                Engine::Postgres => literal::push_postgres(sql, value),
            }
            continue;
        }
        let (inner, after) = rest.split_once(if opening == b'{' { '}' } else { char::from(opening) })?;
        rest = after;
        match opening {
            b'{' => match (inner.strip_prefix(INDEX_HINT), engine) {
                (Some(index), Engine::MySql { .. }) => sql.extend(["FORCE INDEX (", index, ")"]),
                (Some(_), Engine::Sqlite | Engine::Postgres) => {}
                (None, _) => expand(sql, engine, expansion(engine, inner)?, values)?,
            },
            b'`' if engine == Engine::Postgres => sql.extend(["\"", inner, "\""]),
            b'`' => sql.extend(["`", inner, "`"]),
            _ => sql.extend(["'", inner, "'"]),
        }
    }
    sql.push_str(rest);
    Some(())
}

fn expansion(engine: Engine, name: &str) -> Option<&'static str> {
    Some(match name {
        "join" => engine.select("CROSS JOIN", "STRAIGHT_JOIN", "JOIN"),
        // SQLite replans a statement whenever a value is bound to a bare `LIMIT ?`.
        "limit" => engine.pick("LIMIT ? + 0", "LIMIT ?"),
        "int" => engine.select("?", "?", "?::int4"),
        "for_update" => Lock::Update.clause(engine),
        "for_share" => Lock::Share.clause(engine),
        "skip_locked" => Lock::SkipLocked.clause(engine),
        "now" => engine.select(
            "CAST(unixepoch('subsec') * 1000 AS INTEGER)",
            "CAST(UNIX_TIMESTAMP(NOW(3)) * 1000 AS SIGNED)",
            // The subquery is evaluated once, so its result can bound an index scan.
            "(SELECT floor(extract(epoch FROM clock_timestamp()) * 1000)::int8)",
        ),
        "greatest" => engine.pick("max", "GREATEST"),
        "least" => engine.pick("min", "LEAST"),
        // PostgreSQL computes an aggregate by reading the whole range if it believes the range to be small.
        "min" => engine.select("min", "min", ""),
        "max" => engine.select("max", "max", ""),
        "min_end" => engine.select("", "", "ORDER BY 1 LIMIT 1"),
        "max_end" => engine.select("", "", "ORDER BY 1 DESC LIMIT 1"),
        "div" => engine.select("/", "DIV", "/"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rendered(engine: Engine, template: &str, values: &[Value]) -> Option<String> {
        let mut sql = String::new();
        render(&mut sql, engine, template, values).ok().map(|()| sql)
    }

    #[test]
    fn placeholders_in_values_and_strings_are_not_expanded() {
        let sql = |engine| rendered(engine, "`key` IN (?, '?{x}') {limit}", &["?{now}`".into(), 2_i64.into()]).unwrap();
        assert_eq!(sql(Engine::Sqlite), "`key` IN (?, '?{x}') LIMIT ? + 0");
        assert_eq!(sql(Engine::MYSQL_BASIC), "`key` IN ('?{now}`', '?{x}') LIMIT 2");
        assert_eq!(sql(Engine::Postgres), "\"key\" IN (E'?{now}`'::text, '?{x}') LIMIT '2'::int8");
    }

    #[test]
    fn malformed_template_is_an_error() {
        for template in ["1", "?, ?", "? {unknown}", "? {join", "? 'open"] {
            assert_eq!(rendered(Engine::Postgres, template, &[1_i64.into()]), None, "{template}");
        }
        assert!(PLACEHOLDERS.iter().all(|name| expansion(Engine::Sqlite, name).is_some()));
    }
}
