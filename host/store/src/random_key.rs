//! The database's secret key, from which the secure random bytes of all runs are derived (RND-1).
//!
//! Deriving them saves a write for each run. The key never changes, because replays must get the same bytes, and it
//! never leaves the host.

use forebay_platform::env::Env;
use forebay_sql::{Connection, SqlError, query};

use crate::Store;

const SELECT: &str = "SELECT random_key FROM store_identity WHERE random_key IS NOT NULL";

const CREATE: &str = "UPDATE store_identity SET random_key = :key WHERE random_key IS NULL";

/// Returns the key, creating it in a new database. If hosts race to do so, one wins.
///
/// The migration cannot create it, because not every engine has a secure generator.
pub(crate) async fn open(connection: &mut Connection<'_>, env: &Env) -> Result<[u8; 32], SqlError> {
    if let Some(key) = connection.query_optional(query!(SELECT)).await? {
        return Ok(key);
    }
    let mut key = [0; 32];
    env.entropy.fill(&mut key);
    connection.modify(query!(CREATE, key)).await?;
    connection.query_one(query!(SELECT)).await
}

impl Store {
    /// Returns the key for secure random bytes. It must not be logged or returned by the API.
    pub fn random_key(&self) -> &[u8; 32] {
        &self.random_key
    }
}
