//! Low-level database access: connections, portable statements, value encoding and the schema.
//!
//! The logic for WorkItems, messages and shards builds on this module, which must not depend on it.

pub(super) mod codes;
pub(super) mod connection;
pub(super) mod dialect;
pub(super) mod errors;
pub(super) mod row;
pub(super) mod statement;
pub(super) mod values;

pub(super) mod compression;
pub(super) mod headers;
mod literal;
mod probe;
mod request;
mod template;

pub(super) mod file_identity;
pub(super) mod migrations;
mod quota;
pub(super) mod readers;
pub(super) mod schema;
pub(super) mod sequences;
pub(super) mod server;
pub(super) mod session;
pub(super) mod timeouts;
pub(super) mod url;

use self::migrations::MigrationReport;
use self::url::DatabaseUrl;
use crate::error::StoreError;
use std::path::Path;

/// Applies pending migrations to the database at `url`, or to the SQLite database in `data` if `url` is `None`.
///
/// A server database may be empty. A directory must already contain a database, so that a mistyped path does not create
/// one.
///
/// # Errors
///
/// Fails without making changes if another process has locked the directory, the schema is newer than this binary, or
/// the database is corrupt or belongs to another application.
pub async fn migrate(data: &Path, url: Option<&DatabaseUrl>) -> Result<MigrationReport, StoreError> {
    match url {
        Some(url) => server::migrate(url).await,
        None => schema::migrate(data).await,
    }
}
