//! Prepares a statement on a destination's PostgreSQL server, and leaves nothing else prepared there.
//!
//! tokio-postgres resolves an enum, a domain or any other type that it does not know with statements of its own, which
//! we call *lookups*. It prepares each once, under a name, and never closes it. Behind a transaction pooler, a lookup
//! would stay on one of the server's connections, and be missing on the next. So we deallocate the lookups before the
//! transaction goes on, and prepare them again under the same names whenever the client may need them.

use std::collections::{BTreeMap, HashSet};

use tokio_postgres::{SimpleQueryMessage, Statement};

use super::Postgres;
use crate::destination::CallError;

/// Number of round trips in which a statement must be prepared. tokio-postgres takes one or two for each unknown type,
/// and recurses into the types that it refers to, so a server could otherwise overflow the stack.
const ROUND_TRIPS_MAX: usize = 128;
/// tokio-postgres has one statement for any type, one for enums and one for composite types.
const LOOKUPS_MAX: usize = 3;

/// Lists what tokio-postgres has prepared in this transaction. A pooler that tracks prepared statements gives them other
/// names, and looks after them itself.
const PREPARED: &str = "
    SELECT name, statement FROM pg_catalog.pg_prepared_statements
    WHERE name ~ '^s[0-9]+$' AND prepare_time >= pg_catalog.now() LIMIT 8";

/// What a client knows about types.
#[derive(Default)]
pub(super) struct TypeCache {
    /// The statements whose types are all cached.
    statements: HashSet<String>,
    /// The text of the statements that the client believes to be prepared, by name.
    lookups: BTreeMap<String, String>,
    /// Number of round trips that have added to the cache.
    round_trips: usize,
    /// Whether the server may have prepared statements that nothing will close. It stays set if preparing fails or is
    /// cancelled. The session then ends without a rollback, which makes a pooler discard the server's connection.
    pub(super) has_residue: bool,
}

impl Postgres {
    /// Prepares a statement in an open transaction. It is closed when it is dropped.
    pub(super) async fn prepare_alone(&mut self, sql: &str) -> Result<Statement, CallError> {
        self.types.has_residue = true;
        let is_new = !self.types.statements.contains(sql);
        // A new statement may have unknown types, so the client's lookups must exist. The savepoint lets us clean up
        // even if the statement is invalid.
        if is_new {
            let mut script = "SAVEPOINT forebay_prepare;".to_owned();
            for (name, text) in &self.types.lookups {
                script.extend(["PREPARE ", name, " AS ", text, ";"]);
            }
            self.tidy(&script).await?;
        }

        // The meter, which bounds what the server sends, fails the connection after this many replies.
        self.meter.replace_replies(ROUND_TRIPS_MAX);
        let prepared = self.connection.run_until(self.client.prepare(sql)).await;
        // One round trip prepares the statement itself. Any others have looked up types.
        let lookup_trips = (ROUND_TRIPS_MAX - self.meter.replace_replies(usize::MAX)).saturating_sub(1);
        let prepared = match prepared {
            // A migration has changed what the statement refers to. Without a savepoint, only closing the connection
            // cleans up, and the call starts again on another.
            Err(error) if !is_new || error.as_db_error().is_none() => {
                return Err(CallError::Disconnected(error.into()));
            }
            prepared => prepared,
        };

        if is_new || lookup_trips > 0 {
            let end = match &prepared {
                Err(_) => "ROLLBACK TO forebay_prepare; RELEASE forebay_prepare;",
                Ok(_) if is_new => "RELEASE forebay_prepare;",
                Ok(_) => "",
            };
            self.deallocate_lookups(end, sql, prepared.is_ok()).await?;
        }
        self.types.has_residue = false;

        // A new type can refer to a cached one, so a server could deepen their nesting from call to call. Clearing the
        // cache bounds that.
        self.types.round_trips += lookup_trips;
        if self.types.round_trips > ROUND_TRIPS_MAX {
            self.client.clear_type_cache();
            self.types.statements.clear();
            self.types.round_trips = 0;
        } else if is_new && prepared.is_ok() {
            self.types.statements.insert(sql.to_owned());
        }
        Ok(prepared?)
    }

    /// Executes `end_savepoint`, and then deallocates the lookups on the server and remembers their text.
    ///
    /// The caller's statement `sql` stays on the server only if `is_prepared`.
    async fn deallocate_lookups(&mut self, end_savepoint: &str, sql: &str, is_prepared: bool) -> Result<(), CallError> {
        let mut script = String::new();
        for message in self.tidy(&format!("{end_savepoint} {PREPARED}")).await? {
            let SimpleQueryMessage::Row(row) = message else { continue };
            let (Some(name), Some(text)) = (row.try_get(0)?, row.try_get(1)?) else { continue };
            let is_lookup = text != sql;
            if is_lookup && self.types.lookups.len() < LOOKUPS_MAX {
                self.types.lookups.entry(name.to_owned()).or_insert_with(|| text.to_owned());
            }
            if is_lookup || !is_prepared {
                script.extend(["DEALLOCATE ", name, ";"]);
            }
        }
        if !script.is_empty() {
            self.tidy(&script).await?;
        }
        Ok(())
    }

    /// Executes statements after whose failure the connection must be closed.
    async fn tidy(&mut self, script: &str) -> Result<Vec<SimpleQueryMessage>, CallError> {
        self.connection.drive(self.client.simple_query(script)).await.map_err(CallError::Disconnected)
    }
}
