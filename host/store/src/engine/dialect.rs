//! SQL dialects. A [`Shape`] describes a batched statement once, and becomes a [template](super::template) per engine.
//!
//! | | SQLite | MySQL family | PostgreSQL |
//! |---|---|---|---|
//! | row list | `VALUES` | `SELECT .. UNION ALL ..` (TiDB has no table constructor) | `VALUES` |
//! | batch update | `UPDATE .. FROM` | `UPDATE list STRAIGHT_JOIN table` | `UPDATE .. FROM` |
//! | batch delete | `key IN (list)` | `DELETE table FROM list STRAIGHT_JOIN table` | `key IN (list)` |
//! | upsert | `ON CONFLICT` | `ON DUPLICATE KEY UPDATE` | `ON CONFLICT` |
//! | lock order | single writer | `STRAIGHT_JOIN` | `LATERAL` |

/// Database engine that a statement is rendered for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Engine {
    /// The embedded SQLite database.
    Sqlite,
    /// A MySQL-compatible server, with the features that the `probe` module found to work.
    MySql {
        /// Whether shared row locks block writers.
        shared_locks: bool,
        /// Whether `SKIP LOCKED` locks some rows and skips the others.
        skip_locked: bool,
    },
    /// PostgreSQL, possibly behind a transaction pooler.
    Postgres,
}

impl Engine {
    /// The dialect for TiDB, which is correct on every MySQL-compatible server.
    pub(crate) const MYSQL_BASIC: Self = Engine::MySql { shared_locks: false, skip_locked: false };

    /// Returns `true` if other hosts may write to the database.
    pub(crate) const fn is_server(self) -> bool {
        !matches!(self, Engine::Sqlite)
    }

    /// Returns `true` if [`Lock::SkipLocked`] skips rows instead of waiting for them.
    pub(crate) const fn skips_locked(self) -> bool {
        matches!(self, Engine::Postgres | Engine::MySql { skip_locked: true, .. })
    }

    /// Selects the variant for this engine when a statement cannot be shared.
    pub(crate) fn select<T>(self, sqlite: T, mysql: T, postgres: T) -> T {
        match self {
            Engine::Sqlite => sqlite,
            Engine::MySql { .. } => mysql,
            Engine::Postgres => postgres,
        }
    }

    /// Like [`Engine::select`], with one variant for all servers.
    pub(crate) fn pick<T>(self, sqlite: T, server: T) -> T {
        if self.is_server() { server } else { sqlite }
    }

    /// Like [`Engine::select`], with one variant for SQLite and PostgreSQL. These have partial indexes where the MySQL
    /// family indexes a generated column.
    pub(crate) fn unless_mysql<T>(self, standard: T, mysql: T) -> T {
        if matches!(self, Engine::MySql { .. }) { mysql } else { standard }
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
    /// Like `Update`, but omits rows that are already locked if the engine [can](Engine::skips_locked).
    SkipLocked,
}

impl Lock {
    /// Appends the locking clause of a `SELECT`. Only PostgreSQL can restrict it to one `table`.
    pub(super) fn render(self, sql: &mut String, engine: Engine, table: Option<&str>) {
        sql.push_str(match (self, engine) {
            (Lock::None, _) | (_, Engine::Sqlite) => return,
            (Lock::Share, Engine::MySql { shared_locks: true, .. }) => "LOCK IN SHARE MODE",
            (Lock::Share, Engine::Postgres) => "FOR SHARE",
            (Lock::Share | Lock::Update | Lock::SkipLocked, _) => "FOR UPDATE",
        });
        if let (Some(table), Engine::Postgres) = (table, engine) {
            sql.extend([" OF ", table]);
        }
        if self == Lock::SkipLocked && engine.skips_locked() {
            sql.push_str(" SKIP LOCKED");
        }
    }

    /// Returns the locking clause to append to a `SELECT`.
    pub(super) const fn clause(self, engine: Engine) -> &'static str {
        match (self, engine) {
            (Lock::None, _) | (_, Engine::Sqlite) => "",
            (Lock::Share, Engine::MySql { shared_locks: true, .. }) => "LOCK IN SHARE MODE",
            (Lock::Share, Engine::Postgres) => "FOR SHARE",
            (Lock::SkipLocked, _) if engine.skips_locked() => "FOR UPDATE SKIP LOCKED",
            (Lock::Share | Lock::Update | Lock::SkipLocked, _) => "FOR UPDATE",
        }
    }

    /// Returns the PostgreSQL clause that locks only the first table which `select` joins to the batch.
    fn postgres_clause(self, select: &str) -> String {
        let table = || {
            let joined = select.split_once("{join}").and_then(|(_, joined)| joined.split_once(" ON "));
            joined
                .and_then(|(table, _)| table.split_whitespace().rfind(|word| !word.starts_with('{')))
                .expect("a locking read must join a table")
        };
        match self {
            Lock::None => String::new(),
            Lock::Share => format!("FOR SHARE OF {}", table()),
            Lock::Update => format!("FOR UPDATE OF {}", table()),
            Lock::SkipLocked => format!("FOR UPDATE OF {} SKIP LOCKED", table()),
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
    fn clause(self, engine: Engine, table: &str) -> String {
        let is_mysql = matches!(engine, Engine::MySql { .. });
        // MySQL deprecates `VALUES()` in favour of a row alias, which MariaDB and TiDB lack.
        let new = |column: &str| if is_mysql { format!("VALUES({column})") } else { format!("excluded.{column}") };
        let (key, set) = match self {
            Conflict::Fail => return String::new(),
            Conflict::Ignore(key) if is_mysql => (key, format!("{0} = {0}", key.split(',').next().unwrap_or(key))),
            Conflict::Ignore(key) => return format!(" ON CONFLICT ({key}) DO NOTHING"),
            Conflict::Add(key, column) => (key, format!("{column} = {table}.{column} + {}", new(column))),
            Conflict::Max(key, column) => (key, format!("{column} = {{greatest}}({table}.{column}, {})", new(column))),
            Conflict::Set(key, columns) => {
                (key, comma_separated(names(columns).map(|column| format!("{column} = {}", new(column)))))
            }
        };
        if is_mysql {
            format!(" ON DUPLICATE KEY UPDATE {set}")
        } else {
            format!(" ON CONFLICT ({key}) DO UPDATE SET {set}")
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
    /// Returns the template for a batch of `size` rows.
    pub(crate) fn render(self, engine: Engine, size: usize) -> String {
        match self {
            // A lateral subquery runs once per key, in order, whatever the planner believes about the table.
            Shape::Select { key_columns, select, lock } if engine == Engine::Postgres => format!(
                "SELECT found.* FROM ({}) AS batch {key_columns}, \
                 LATERAL (WITH requested AS (SELECT batch.*) {select} OFFSET 0 {}) AS found",
                values(key_columns, size),
                lock.postgres_clause(select)
            ),
            Shape::Select { key_columns, select, lock } => {
                let list = list(engine, key_columns, size);
                format!("WITH requested {key_columns} AS ({list}) {select} {}", lock.clause(engine))
            }
            Shape::Union { select } => vec![format!("SELECT * FROM ({select}) AS part"); size].join(" UNION ALL "),
            Shape::Insert { into, conflict } => {
                let (table, columns) = split_name(into);
                let (values, conflict) = (values(columns, size), conflict.clause(engine, table));
                match engine {
                    // Filter out the NULL padding rows.
                    Engine::Sqlite => {
                        format!("INSERT INTO {into} SELECT * FROM ({values}) WHERE column1 IS NOT NULL{conflict}")
                    }
                    Engine::MySql { .. } | Engine::Postgres => format!("INSERT INTO {into} {values}{conflict}"),
                }
            }
            Shape::Update { table, set, rows, on } => {
                let (name, columns) = split_name(rows);
                let list = list(engine, columns, size);
                match engine {
                    Engine::Sqlite => {
                        let (set, on) = (to_positional(name, columns, set), to_positional(name, columns, on));
                        format!("UPDATE {table} SET {set} FROM ({list}) AS {name} WHERE {on}")
                    }
                    Engine::MySql { .. } => {
                        // Only MySQL needs, and accepts, qualified targets.
                        let target = without_hint(table);
                        let set = comma_separated(assignments(set).map(|assignment| format!("{target}.{assignment}")));
                        format!("UPDATE ({list}) AS {name} STRAIGHT_JOIN {table} ON {on} SET {set}")
                    }
                    Engine::Postgres => {
                        format!("UPDATE {table} SET {set} FROM ({list}) AS {rows} WHERE {}", by_key(table, name, on))
                    }
                }
            }
            Shape::Delete { table, key } => {
                let list = list(engine, key, size);
                match engine {
                    Engine::Sqlite => format!("DELETE FROM {table} WHERE {key} IN ({list})"),
                    Engine::Postgres => format!("DELETE FROM {table} WHERE {key} IN (?{})", ", ?".repeat(size - 1)),
                    // With an `IN` list, the planner may choose to scan and lock the whole table.
                    Engine::MySql { .. } => format!(
                        "DELETE {table} FROM ({list}) AS deleted STRAIGHT_JOIN {table} ON {table}.{key} = deleted.{key}"
                    ),
                }
            }
        }
    }
}

/// Leaves PostgreSQL one plan for a join condition that starts with a row's key: a lookup for each batch row.
///
/// With outdated statistics, it would scan an index that it believes to be empty. `IS TRUE` hides the other columns
/// from the planner, and `ANY` keeps it from starting with the table.
fn by_key(table: &str, batch: &str, on: &str) -> String {
    let table = without_hint(table);
    match ["ordinal", "id", "work_item_id"].iter().find(|key| on.starts_with(&format!("{table}.{key} = {batch}.{key}")))
    {
        Some(key) => format!("{table}.{key} = ANY (ARRAY[{batch}.{key}]) AND ({on}) IS TRUE"),
        None => on.to_owned(),
    }
}

fn without_hint(table: &str) -> &str {
    table.split(' ').next().unwrap_or(table)
}

/// Splits `name (a, b)` into the name and the column list.
fn split_name(declaration: &str) -> (&str, &str) {
    declaration.split_once(' ').expect("expected a name followed by a column list")
}

/// Returns the names in a column list.
fn names(columns: &str) -> impl Iterator<Item = &str> {
    columns.split(',').map(|name| name.trim_matches(['(', ')', ' ']))
}

/// Returns the assignments in a `SET` list.
fn assignments(set: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0;
    let is_separator = move |character: char| {
        depth += i32::from(character == '(') - i32::from(character == ')');
        character == ',' && depth == 0
    };
    set.split(is_separator).map(str::trim_start)
}

/// Resolves each identifier `batch.column` in `expression` to SQLite's positional name. SQLite materializes a `VALUES`
/// list with named columns, but streams an unnamed one.
fn to_positional(batch: &str, columns: &str, expression: &str) -> String {
    let is_delimiter = |character: char| !character.is_alphanumeric() && !matches!(character, '_' | '.' | '`');
    let resolve = |token: &str| {
        let identifier = token.trim_end_matches(is_delimiter);
        let column = identifier.strip_prefix(batch)?.strip_prefix('.')?;
        let position = names(columns).position(|name| name == column)? + 1;
        Some(format!("{batch}.column{position}{}", &token[identifier.len()..]))
    };
    expression.split_inclusive(is_delimiter).map(|token| resolve(token).unwrap_or_else(|| token.to_owned())).collect()
}

/// Returns a table of `size` rows of placeholders.
fn list(engine: Engine, columns: &str, size: usize) -> String {
    if !matches!(engine, Engine::MySql { .. }) {
        return values(columns, size);
    }
    let first = comma_separated(names(columns).map(|column| format!("? AS {column}")));
    format!("SELECT {first}{}", format!(" UNION ALL SELECT {}", placeholders(columns)).repeat(size - 1))
}

fn values(columns: &str, size: usize) -> String {
    let row = placeholders(columns);
    format!("VALUES ({row}){}", format!(", ({row})").repeat(size - 1))
}

fn placeholders(columns: &str) -> String {
    vec!["?"; names(columns).count()].join(", ")
}

fn comma_separated(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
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
        assert_eq!(
            UPDATE.render(Engine::Sqlite, 2),
            "UPDATE lane SET head = coalesce(moved.column2, lane.head), last = moved.column3 \
             FROM (VALUES (?, ?, ?), (?, ?, ?)) AS moved WHERE lane.id = moved.column1"
        );
        assert_eq!(
            UPDATE.render(Engine::MYSQL_BASIC, 2),
            "UPDATE (SELECT ? AS id, ? AS head, ? AS head_before UNION ALL SELECT ?, ?, ?) AS moved \
             STRAIGHT_JOIN lane ON lane.id = moved.id \
             SET lane.head = coalesce(moved.head, lane.head), lane.last = moved.head_before"
        );
    }

    #[test]
    fn delete_renders_for_each_engine() {
        let delete = Shape::Delete { table: "message", key: "ordinal" };
        assert_eq!(delete.render(Engine::Sqlite, 2), "DELETE FROM message WHERE ordinal IN (VALUES (?), (?))");
        assert_eq!(
            delete.render(Engine::MYSQL_BASIC, 2),
            "DELETE message FROM (SELECT ? AS ordinal UNION ALL SELECT ?) AS deleted \
             STRAIGHT_JOIN message ON message.ordinal = deleted.ordinal"
        );
    }
}
