//! The conversion of a database of format 0, which counts as schema version 0.
//!
//! Such a database records a first migration too, but with the checksum of an earlier script. [`CONVERSION`] takes the
//! place of the first migration and of its row in the history. Afterwards, both are those of any other database.
//!
//! The scripts cannot read what is encrypted or hashed. They leave the mark `format_0_until`, by which a host knows that
//! it has such data to convert or to look up.

use super::{Migration, MigrationError, Started, checksum};
use crate::connection::Connection;
use crate::dialect::Engine;
use crate::query;

pub(super) const CONVERSION: Migration = Migration {
    version: 1,
    description: "conversion of format 0",
    compatible_from: 1,
    sqlite: include_str!("../../../../migrations/sqlite/0001_from_format_0.sql"),
    mysql: include_str!("../../../../migrations/mysql/0001_from_format_0.sql"),
    postgres: include_str!("../../../../migrations/postgres/0001_from_format_0.sql"),
};

/// Format 1 needs the last character for the pseudo-tenant that owns a tenant's notifications. A name is part of
/// digests and ciphertexts, so it cannot be changed.
const TOO_LONG_NAME: &str = "SELECT name FROM tenant WHERE length(name) > 62 ORDER BY name LIMIT 1";

/// Returns `true` if `history` is that of format 0, or of an interrupted conversion.
pub(super) fn is_recorded(history: &[Started], engine: Engine) -> bool {
    let [first] = history else { return false };
    let original = engine.select(
        "934d07acfdc5d9aa4fa9e50d5fd67590bea77c050bb4bed08f3b8d25ba10aa1a",
        "dc2c535c00dd69a5385ab8bdb502eec0deb225c36b20eccca50280c8f544363e",
        "fa99d8c367dbe79de9f4017b537301c3a67d82d996b318352f92ec45d91f1461",
    );
    if first.finished { first.checksum == original } else { first.checksum == checksum(CONVERSION.script(engine)) }
}

/// Fails if the conversion must not begin.
pub(super) async fn require_convertible(connection: &mut Connection<'_>) -> Result<(), MigrationError> {
    if let Some(tenant) = connection.query_optional(query!(TOO_LONG_NAME)).await? {
        return Err(MigrationError::TenantNameTooLong(tenant));
    }
    Ok(())
}
