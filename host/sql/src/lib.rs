//! Connections to SQLite, PostgreSQL and the MySQL family, portable statements, value encoding and the schema.
//!
//! This is the only crate that uses a database driver. What is stored, and how it changes, is up to `forebay-store`.
//!
//! # Statements
//!
//! A statement is one string literal with the whole text. [`query!`] binds values to its parameters by name, and checks
//! the names at compile time. Result columns are decoded by name too (see [`FromRow`]).
//!
//! ```ignore
//! const PAGE: &str = "SELECT ordinal, id FROM message WHERE tenant = :tenant AND ordinal > :after LIMIT :limit";
//!
//! let page: Vec<Entry> = connection.query_all(query!(PAGE, tenant, after, limit = PAGE_ROWS)).await?;
//! ```
//!
//! Write the SQL that SQLite and PostgreSQL share, with keywords in upper case and `` `name` `` for a quoted identifier.
//! `ON CONFLICT`, `greatest`, `least` and the locking clauses `FOR SHARE`, `FOR UPDATE` and `FOR UPDATE SKIP LOCKED` are
//! translated for each engine. `OF table` restricts a lock on PostgreSQL, whereas MySQL locks all joined rows.
//! Placeholders cover the remaining differences:
//!
//! | placeholder | meaning |
//! |---|---|
//! | `{ready}` and so on | an enum's code, or another constant from [`codes`] |
//! | `{join}` | an inner join in the order written |
//! | `{index:NAME}` | after a table: the index that MySQL must use. It would scan a small table, and lock every row |
//! | `{indexed_by:NAME}` | the same, for SQLite too |
//! | `SELECT {merge:NAME}` | makes MySQL merge the derived table `NAME` into the query, as the other engines do |
//! | `(SELECT {min}(column) FROM ..)` | the first value in an index range; `{max}` for the last |
//! | `{now}` | the database's clock in Unix milliseconds |
//! | `{div}` | integer division |
//! | `{int}(:name)` | an argument of a function that takes a 32-bit integer |
//!
//! # Batches
//!
//! Wherever a [`Query`] is expected, an iterator of queries can be passed. They share a round trip, and none is sent if
//! the iterator is empty. Consecutive queries are merged into one statement if it has one of these forms:
//!
//! ```sql
//! SELECT id, head FROM {batch} {join} lane ON id = :id FOR UPDATE OF lane
//! SELECT id FROM lane WHERE tenant = :tenant LIMIT :limit {union_all}
//! UPDATE lane SET head = :head FROM {batch} WHERE id = :id AND head = :old_head
//! INSERT INTO lane (id, head) VALUES {batch} ON CONFLICT (id) DO UPDATE SET head = excluded.head
//! DELETE FROM lane WHERE id IN {batch}
//! ```
//!
//! - `{batch}` is a table with a row for each query, and the parameters are its columns. In an `INSERT` or a `DELETE`,
//!   they have the names of the listed columns.
//! - A `SELECT` must not aggregate, sort or limit across the batch, because PostgreSQL runs it once for each row. Use
//!   `{union_all}` to give each row its own limit. Rows are locked in batch order, but returned in any order.
//! - After waiting for a lock, PostgreSQL reads only the locked row again. Read dependent rows in a later statement.
//! - PostgreSQL plans a statement without knowing its values. As on SQLite, one that needs a partial index must spell
//!   out the index's predicate.
//! - The condition of an `UPDATE` starts with `key = :parameter`, and rows are looked up by that column. A key of two
//!   columns is written in parentheses: `(a = :a AND b = :b)`.
//! - MySQL looks up the rows of a `{batch}` join by equalities only. Use `{union_all}` to read a range of a key.
//! - TiDB refuses a subquery in a join's `ON`, and the condition of an `UPDATE` becomes one. A subquery that filters a
//!   `SELECT` goes into its `WHERE`. One that finds the key to join on becomes a column of a derived table, because in
//!   the `WHERE` it would leave TiDB a join without a key, and so a scan.
//! - SQLite pads a batch with rows of NULLs, which must have no effect. An `INSERT` skips the rows whose first column is
//!   NULL.
//!
//! # Why there is no query builder
//!
//! A builder covers quoting and upserts, which are the easy differences between engines. Join order, row lists that
//! TiDB accepts, planner constraints and row count checks would still need code for each engine, and plain SQL can be
//! pasted into `EXPLAIN`.

// Statements and their results.
pub mod codes;
pub mod compression;
pub mod connection;
pub mod dialect;
pub mod encodings;
mod error;
pub mod headers;
mod literal;
mod postgres_types;
mod query;
mod read_batch;
mod request;
pub mod row;
mod syntax;
mod translate;
pub mod values;

// Every engine.
pub mod gauges;
pub mod migrations;
mod quota;
pub mod read_pool;
pub mod sequences;
pub mod transfer;
pub mod witness;

// SQLite.
pub mod backup;
mod blocking_sqlite;
pub mod file_identity;
mod file_pool;
pub mod file_writer;
pub mod schema;
mod scrub;
pub mod sync_failure;
pub mod wal_checkpoint;

// Database servers.
mod cluster;
pub mod destination;
mod driver;
pub mod heartbeats;
pub mod horizon;
mod meter;
mod node;
pub mod postgres;
pub mod primary;
mod probe;
pub mod replication;
pub mod server;
pub mod session;
pub mod settings;
pub mod side_connection;
pub mod timeouts;
pub mod url;
mod url_error;

use std::path::Path;

pub use self::connection::{Connection, LeaseClock, database_now};
pub use self::dialect::{Engine, Lock};
pub use self::error::{Class, SqlError, corrupt};
use self::migrations::MigrationReport;
pub use self::query::{Query, Sql};
pub use self::read_batch::{ReadBatch, ReadHandle, ReadResults, sorted};
pub use self::row::{FromRow, Row, Sum};
#[cfg(feature = "test-util")]
pub use self::translate::{explainable, translated};
pub use self::url::DatabaseUrl;
pub use self::url_error::DatabaseUrlError;
pub use self::values::Value;

/// Applies pending migrations to the database at `url`, or to the SQLite database in `data` if `url` is `None`.
///
/// A server database may be empty. A directory must already contain a database, so that a mistyped path does not create
/// one.
///
/// # Errors
///
/// Fails without making changes if another process has locked the directory, the schema is newer than this binary, or
/// the database is corrupt or belongs to another application.
pub async fn migrate(data: &Path, url: Option<&DatabaseUrl>) -> Result<MigrationReport, SqlError> {
    match url {
        Some(url) => server::migrate(url).await,
        None => schema::migrate(data).await,
    }
}
