//! The database engines that a statement can be rendered for, and the row locks that it can ask for.
//!
//! The store uses [`Engine`] to choose between variants of the few statements that cannot be shared.

/// Database engine that a statement is rendered for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Engine {
    /// The embedded SQLite database.
    Sqlite,
    /// A MySQL-compatible server, with what has been found out about it when connecting.
    MySql {
        /// Whether shared row locks block writers.
        shared_locks: bool,
        /// Whether `SKIP LOCKED` locks some rows and skips the others.
        skip_locked: bool,
        /// Whether `NOW()` reads a cache, as on OceanBase. Its varying lag of up to 10 ms can pass for a clock's jump.
        caches_time: bool,
    },
    /// PostgreSQL, possibly behind a transaction pooler.
    Postgres,
}

impl Engine {
    /// The dialect for TiDB, which is correct on every MySQL-compatible server.
    pub const MYSQL_BASIC: Self = Engine::MySql { shared_locks: false, skip_locked: false, caches_time: false };

    /// Returns `true` if other hosts may write to the database.
    pub const fn is_server(self) -> bool {
        !matches!(self, Engine::Sqlite)
    }

    /// Returns `true` if [`Lock::SkipLocked`] skips rows instead of waiting for them.
    pub const fn skips_locked(self) -> bool {
        matches!(self, Engine::Postgres | Engine::MySql { skip_locked: true, .. })
    }

    /// Returns the SQL for `{now}`, the database's time in whole milliseconds.
    pub(crate) const fn now(self) -> &'static str {
        match self {
            Engine::Sqlite => "CAST(unixepoch('subsec') * 1000 AS INTEGER)",
            // `SYSDATE` is unsafe in a binary log of statements, so it is used only where it is needed.
            Engine::MySql { caches_time: true, .. } => "CAST(UNIX_TIMESTAMP(SYSDATE(3)) * 1000 AS SIGNED)",
            Engine::MySql { caches_time: false, .. } => "CAST(UNIX_TIMESTAMP(NOW(3)) * 1000 AS SIGNED)",
            // The subquery is evaluated once, so its result can bound an index scan.
            Engine::Postgres => "(SELECT floor(extract(epoch FROM clock_timestamp()) * 1000)::int8)",
        }
    }

    /// Selects the variant for this engine when a statement cannot be shared.
    pub fn select<T>(self, sqlite: T, mysql: T, postgres: T) -> T {
        match self {
            Engine::Sqlite => sqlite,
            Engine::MySql { .. } => mysql,
            Engine::Postgres => postgres,
        }
    }

    /// Like [`Engine::select`], with one variant for all servers.
    pub fn pick<T>(self, sqlite: T, server: T) -> T {
        if self.is_server() { server } else { sqlite }
    }

    /// Like [`Engine::select`], with one variant for SQLite and PostgreSQL. These have partial indexes where the MySQL
    /// family indexes a generated column.
    pub fn unless_mysql<T>(self, standard: T, mysql: T) -> T {
        if matches!(self, Engine::MySql { .. }) { mysql } else { standard }
    }
}

/// Row lock that a read holds until the transaction ends. Ignored on SQLite, which has a single writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lock {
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
    pub(crate) fn render(self, sql: &mut String, engine: Engine, table: Option<&str>) {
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
}
