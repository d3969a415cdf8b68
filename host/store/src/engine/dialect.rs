//! SQL dialect differences. Statements are written once in a common subset and rendered here for each engine.
//!
//! | | SQLite | MySQL family |
//! |---|---|---|
//! | row list | `VALUES` | `SELECT .. UNION ALL ..` (TiDB has no table constructor) |
//! | fixed join order | `CROSS JOIN` | `STRAIGHT_JOIN` |
//! | parameterized limit | `LIMIT ? + 0` (a bare parameter forces replanning) | `LIMIT ?` |
//! | batch update | `UPDATE .. FROM` | `UPDATE list STRAIGHT_JOIN table` |
//! | batch delete | `DELETE .. WHERE key IN (VALUES ..)` | `DELETE table FROM list STRAIGHT_JOIN table` |
//! | upsert | `ON CONFLICT` | `ON DUPLICATE KEY UPDATE` |
//! | locking read | not needed with a single writer | `FOR UPDATE`, `LOCK IN SHARE MODE` |
//!
//! The MySQL dialect avoids `RETURNING`, `SKIP LOCKED`, `CHECK` and partial indexes, because some compatible servers
//! silently ignore them.

use crate::error::is_unstorable;

/// Database engine that a statement is rendered for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Engine {
    /// The embedded SQLite database.
    Sqlite,
    /// A MySQL-compatible server.
    MySql {
        /// Whether shared row locks block writers. Detected at startup by the `probe` module.
        shared_locks: bool,
    },
}

impl Engine {
    /// Number of distinct dialects.
    pub(crate) const COUNT: usize = 3;

    /// Returns a unique index below [`Engine::COUNT`].
    pub(crate) const fn index(self) -> usize {
        match self {
            Engine::Sqlite => 0,
            Engine::MySql { shared_locks: true } => 1,
            Engine::MySql { shared_locks: false } => 2,
        }
    }

    /// Selects the variant for this engine when a statement cannot be shared.
    pub(crate) const fn pick<T: ?Sized>(self, sqlite: &'static T, mysql: &'static T) -> &'static T {
        match self {
            Engine::Sqlite => sqlite,
            Engine::MySql { .. } => mysql,
        }
    }
}

/// Row lock that a read holds until the transaction ends. Ignored on SQLite, which has a single writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lock {
    /// Reads the transaction's snapshot, which may be stale.
    None,
    /// Reads the latest version of the row and blocks writers.
    Share,
    /// Reads the latest version of the row and blocks writers and other locking reads.
    Update,
}

impl Lock {
    /// Returns the locking clause to append to a `SELECT`.
    const fn suffix(self, engine: Engine) -> &'static str {
        match (self, engine) {
            (Lock::None, _) | (_, Engine::Sqlite) => "",
            (Lock::Share, Engine::MySql { shared_locks: true }) => " LOCK IN SHARE MODE",
            (Lock::Share | Lock::Update, Engine::MySql { .. }) => " FOR UPDATE",
        }
    }
}

/// How an insert handles a duplicate key. The first field lists the key columns, the second is the column to update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// Fails the statement.
    Fail,
    /// Leaves the existing row unchanged.
    Ignore(&'static str),
    /// Adds the new value to the existing one.
    Add(&'static str, &'static str),
    /// Overwrites the existing values of a comma-separated list of columns.
    Set(&'static str, &'static str),
    /// Stores the larger of the two values.
    Max(&'static str, &'static str),
}

impl Conflict {
    fn clause(self, engine: Engine) -> String {
        match (self, engine) {
            (Conflict::Fail, _) => String::new(),
            (Conflict::Ignore(key), Engine::Sqlite) => format!(" ON CONFLICT ({key}) DO NOTHING"),
            (Conflict::Add(key, column), Engine::Sqlite) => {
                format!(" ON CONFLICT ({key}) DO UPDATE SET {column} = {column} + excluded.{column}")
            }
            (Conflict::Set(key, columns), Engine::Sqlite) => {
                let set: Vec<_> = columns.split(", ").map(|column| format!("{column} = excluded.{column}")).collect();
                format!(" ON CONFLICT ({key}) DO UPDATE SET {}", set.join(", "))
            }
            (Conflict::Max(key, column), Engine::Sqlite) => {
                format!(" ON CONFLICT ({key}) DO UPDATE SET {column} = max({column}, excluded.{column})")
            }
            (Conflict::Ignore(key), Engine::MySql { .. }) => {
                let first = key.split(',').next().unwrap_or(key);
                format!(" ON DUPLICATE KEY UPDATE {first} = {first}")
            }
            (Conflict::Add(_, column), Engine::MySql { .. }) => {
                format!(" ON DUPLICATE KEY UPDATE {column} = {column} + VALUES({column})")
            }
            (Conflict::Set(_, columns), Engine::MySql { .. }) => {
                let set: Vec<_> = columns.split(", ").map(|column| format!("{column} = VALUES({column})")).collect();
                format!(" ON DUPLICATE KEY UPDATE {}", set.join(", "))
            }
            (Conflict::Max(_, column), Engine::MySql { .. }) => {
                format!(" ON DUPLICATE KEY UPDATE {column} = GREATEST({column}, VALUES({column}))")
            }
        }
    }
}

/// Template for a statement that takes a batch of parameter rows.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Shape {
    /// A query driven by the batch, which `select` sees as the table `requested` with the columns `key_columns`.
    Select { key_columns: &'static str, select: &'static str, lock: Lock },
    /// Runs `select` once per row. Unlike a join, this gives each row its own `LIMIT`, the last parameter.
    Union { select: &'static str },
    /// Inserts the batch. `into` is the table name and column list.
    Insert { into: &'static str, conflict: Conflict },
    /// Updates rows joined to the batch. `rows` is the batch's alias and column list, as used in `set` and `on`.
    Update { table: &'static str, set: &'static str, rows: &'static str, on: &'static str },
    /// Deletes rows by the primary key column `key`.
    Delete { table: &'static str, key: &'static str },
}

impl Shape {
    /// Returns the number of parameters per row.
    pub(crate) const fn columns(self) -> usize {
        match self {
            Shape::Select { key_columns: columns, .. }
            | Shape::Insert { into: columns, .. }
            | Shape::Update { rows: columns, .. }
            | Shape::Delete { key: columns, .. } => count_byte(columns, b',') + 1,
            Shape::Union { select } => count_byte(select, b'?') + 1,
        }
    }

    /// Renders the SQL for a batch of `size` rows.
    pub(crate) fn render(self, engine: Engine, size: usize) -> String {
        let columns = self.columns();
        match self {
            Shape::Select { key_columns, select, lock } => {
                let list = list(engine, &vec!["?"; columns], size);
                let select = self::select(engine, select);
                format!("WITH requested {key_columns} AS ({list}) {select}{}", lock.suffix(engine))
            }
            Shape::Union { select } => {
                vec![format!("SELECT * FROM ({}) AS part", self::select(engine, select)); size].join(" UNION ALL ")
            }
            Shape::Insert { into, conflict } => {
                let values = repeat_row(&row(columns), size);
                let conflict = conflict.clause(engine);
                match engine {
                    // Filter out the NULL padding rows.
                    Engine::Sqlite => format!(
                        "INSERT INTO {into} SELECT * FROM (VALUES {values}) WHERE column1 IS NOT NULL{conflict}"
                    ),
                    Engine::MySql { .. } => format!("INSERT INTO {into} VALUES {values}{conflict}"),
                }
            }
            Shape::Update { table, set, rows, on } => {
                let (name, columns) = rows.split_once(' ').expect("`rows` must be an alias followed by a column list");
                let columns: Vec<&str> = columns.trim_matches(['(', ')']).split(", ").collect();
                match engine {
                    Engine::Sqlite => {
                        let list = list(engine, &columns, size);
                        let (set, on) = (to_positional(name, &columns, set), to_positional(name, &columns, on));
                        format!("UPDATE {table} SET {set} FROM ({list}) AS {name} WHERE {on}")
                    }
                    Engine::MySql { .. } => {
                        let aliases: Vec<String> = columns.iter().map(|column| format!("? AS {column}")).collect();
                        let (list, set) = (list(engine, &aliases, size), qualify_targets(table, set));
                        format!("UPDATE ({list}) AS {name} STRAIGHT_JOIN {table} ON {on} SET {set}")
                    }
                }
            }
            Shape::Delete { table, key } => match engine {
                Engine::Sqlite => format!("DELETE FROM {table} WHERE {key} IN ({})", list(engine, &["?"], size)),
                // With an `IN` list, the planner may choose to scan and lock the whole table.
                Engine::MySql { .. } => {
                    let list = list(engine, &[format!("? AS {key}")], size);
                    format!(
                        "DELETE {table} FROM ({list}) AS deleted STRAIGHT_JOIN {table} ON {table}.{key} = deleted.{key}"
                    )
                }
            },
        }
    }

    /// Returns `true` if the batch cannot be padded with NULL rows.
    pub(crate) const fn requires_exact_size(self, engine: Engine) -> bool {
        matches!((self, engine), (Shape::Insert { .. }, Engine::MySql { .. }))
    }
}

/// Renders a query so that tables are joined in the order written and the prepared plan is reused.
///
/// SQLite replans a statement whenever a value is bound to a bare `LIMIT ?`. Using an expression prevents that.
pub(crate) fn select(engine: Engine, select: &str) -> String {
    match engine {
        Engine::Sqlite => select.replace("{limit}", "LIMIT ? + 0").replace("{join}", "CROSS JOIN"),
        Engine::MySql { .. } => select.replace("{limit}", "LIMIT ?").replace("{join}", "STRAIGHT_JOIN"),
    }
}

/// Counts the occurrences of `byte` in `text`.
const fn count_byte(text: &str, byte: u8) -> usize {
    let text = text.as_bytes();
    let (mut index, mut count) = (0, 0);
    while index < text.len() {
        count += (text[index] == byte) as usize;
        index += 1;
    }
    count
}

/// Rewrites references to the batch's columns to SQLite's positional names (`column1`, ...). SQLite materializes a
/// `VALUES` list with named columns, but streams an unnamed one.
fn to_positional(list: &str, columns: &[&str], sql: &str) -> String {
    let mut positions: Vec<(usize, &str)> = columns.iter().copied().enumerate().collect();
    // Replace longer names first, since one name may be a prefix of another.
    positions.sort_by_key(|(_, column)| std::cmp::Reverse(column.len()));
    positions.into_iter().fold(sql.to_owned(), |sql, (index, column)| {
        sql.replace(&format!("{list}.{column}"), &format!("{list}.column{}", index + 1))
    })
}

/// Prefixes each assignment target in `set` with the table name. MySQL needs this when the batch has a column of the
/// same name, whereas SQLite only accepts unqualified targets.
fn qualify_targets(table: &str, set: &str) -> String {
    let mut depth = 0_usize;
    let assignments = set.split(|character| {
        match character {
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => {}
        }
        character == ',' && depth == 0
    });
    assignments.map(|assignment| format!("{table}.{}", assignment.trim_start())).collect::<Vec<_>>().join(", ")
}

/// Renders `size` rows of placeholders as a table. On MySQL, `columns` forms the first row and may contain aliases.
fn list(engine: Engine, columns: &[impl AsRef<str>], size: usize) -> String {
    match engine {
        Engine::Sqlite => format!("VALUES {}", repeat_row(&row(columns.len()), size)),
        Engine::MySql { .. } => {
            let first = columns.iter().map(AsRef::as_ref).collect::<Vec<&str>>().join(", ");
            let other = format!(" UNION ALL SELECT {}", vec!["?"; columns.len()].join(", "));
            format!("SELECT {first}{}", other.repeat(size - 1))
        }
    }
}

fn row(columns: usize) -> String {
    format!("({})", vec!["?"; columns].join(", "))
}

fn repeat_row(row: &str, size: usize) -> String {
    vec![row; size].join(", ")
}

/// Returns `true` if the transaction conflicted with another one and can be retried.
///
/// - MariaDB and MySQL: 1020 (stale snapshot), 1062 (duplicate key), 1205 (lock wait timeout), 1213 (deadlock).
/// - TiDB: 8002, 8022, 8028 and 9007 (write conflict or concurrent schema change).
pub(crate) fn is_conflict(error: &sqlx::Error) -> bool {
    const CODES: [u16; 8] = [1020, 1062, 1205, 1213, 8002, 8022, 8028, 9007];
    let sqlx::Error::Database(error) = error else { return false };
    error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>().is_some_and(|error| CODES.contains(&error.number()))
}

/// Returns `true` if a single request caused the error, because its data cannot be stored or it refers to a corrupt
/// row.
pub(crate) fn is_request_error(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Decode(_) | sqlx::Error::ColumnDecode { .. } | sqlx::Error::AnyDriverError(_) => true,
        _ => is_unstorable(error),
    }
}

/// Returns `true` if the statement refers to a missing table or column.
///
/// MariaDB and MySQL report 1054 (column) or 1146 (table). SQLite uses a generic code, so its message is matched.
pub(crate) fn is_missing_object(error: &sqlx::Error) -> bool {
    let sqlx::Error::Database(error) = error else { return false };
    match error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        Some(error) => [1054, 1146].contains(&error.number()),
        None => ["no such table: ", "no such column: "].iter().any(|pattern| error.message().contains(pattern)),
    }
}

/// Returns `true` if the user lacks a table or column privilege (1142, 1143) or the server is read-only (1290, 1836).
pub(crate) fn is_forbidden(error: &sqlx::Error) -> bool {
    const CODES: [u16; 4] = [1142, 1143, 1290, 1836];
    let sqlx::Error::Database(error) = error else { return false };
    error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>().is_some_and(|error| CODES.contains(&error.number()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UPDATE: Shape = Shape::Update {
        table: "lane",
        set: "head = coalesce(moved.head, lane.head), last = moved.head_before",
        rows: "moved (id, head, head_before)",
        on: "lane.id = moved.id",
    };

    #[test]
    fn update_renders_for_each_engine() {
        assert_eq!(UPDATE.columns(), 3);
        assert_eq!(
            UPDATE.render(Engine::Sqlite, 2),
            "UPDATE lane SET head = coalesce(moved.column2, lane.head), last = moved.column3 \
             FROM (VALUES (?, ?, ?), (?, ?, ?)) AS moved WHERE lane.id = moved.column1"
        );
        assert_eq!(
            UPDATE.render(Engine::MySql { shared_locks: true }, 2),
            "UPDATE (SELECT ? AS id, ? AS head, ? AS head_before UNION ALL SELECT ?, ?, ?) AS moved \
             STRAIGHT_JOIN lane ON lane.id = moved.id \
             SET lane.head = coalesce(moved.head, lane.head), lane.last = moved.head_before"
        );
    }

    #[test]
    fn delete_renders_for_each_engine() {
        let delete = Shape::Delete { table: "message", key: "ordinal" };
        assert_eq!(delete.columns(), 1);
        assert_eq!(delete.render(Engine::Sqlite, 2), "DELETE FROM message WHERE ordinal IN (VALUES (?), (?))");
        assert_eq!(
            delete.render(Engine::MySql { shared_locks: true }, 2),
            "DELETE message FROM (SELECT ? AS ordinal UNION ALL SELECT ?) AS deleted \
             STRAIGHT_JOIN message ON message.ordinal = deleted.ordinal"
        );
    }
}
