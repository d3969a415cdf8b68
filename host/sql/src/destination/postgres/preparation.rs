//! Prepares a statement, and leaves nothing else prepared on the server (DST-11).
//!
//! tokio-postgres looks up an enum, a domain or any other type that it does not know with statements of its own. It
//! prepares those once, under a name, and never closes them. Behind a transaction pooler, they would stay on one of the
//! server's connections, and be missing on the next. So they are deallocated before the transaction goes on, and
//! prepared again under the same names whenever the client may need them.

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
    /// Whether the server may have prepared statements that nothing will close.
    pub(super) has_residue: bool,
}

impl Postgres {
    /// Prepares a statement in an open transaction. It is closed when it is dropped.
    pub(super) async fn prepare_alone(&mut self, sql: &str) -> Result<Statement, CallError> {
        self.types.has_residue = true;
        let is_new = !self.types.statements.contains(sql);
        if is_new {
            let mut script = "SAVEPOINT forebay_prepare;".to_owned();
            for (name, text) in &self.types.lookups {
                script.extend(["PREPARE ", name, " AS ", text, ";"]);
            }
            self.tidy(&script).await?;
        }

        self.meter.replace_replies(ROUND_TRIPS_MAX);
        let prepared = self.connection.run_until(self.client.prepare(sql)).await;
        let lookups = (ROUND_TRIPS_MAX - self.meter.replace_replies(usize::MAX)).saturating_sub(1);
        let prepared = match prepared {
            // A migration has changed what the statement refers to. Without a savepoint, only closing the connection
            // cleans up, and the call starts again on another.
            Err(error) if !is_new || error.as_db_error().is_none() => {
                return Err(CallError::Disconnected(error.into()));
            }
            prepared => prepared,
        };

        if is_new || lookups > 0 {
            let end = match &prepared {
                Err(_) => "ROLLBACK TO forebay_prepare; RELEASE forebay_prepare;",
                Ok(_) if is_new => "RELEASE forebay_prepare;",
                Ok(_) => "",
            };
            let mut script = String::new();
            for message in self.tidy(&format!("{end} {PREPARED}")).await? {
                let SimpleQueryMessage::Row(row) = message else { continue };
                let (Some(name), Some(text)) = (row.try_get(0)?, row.try_get(1)?) else { continue };
                if text != sql && self.types.lookups.len() < LOOKUPS_MAX {
                    self.types.lookups.entry(name.to_owned()).or_insert_with(|| text.to_owned());
                }
                if text != sql || prepared.is_err() {
                    script.extend(["DEALLOCATE ", name, ";"]);
                }
            }
            if !script.is_empty() {
                self.tidy(&script).await?;
            }
        }
        self.types.has_residue = false;

        // A new type can refer to a cached one, so their nesting would grow from call to call.
        self.types.round_trips += lookups;
        if self.types.round_trips > ROUND_TRIPS_MAX {
            self.client.clear_type_cache();
            self.types.statements.clear();
            self.types.round_trips = 0;
        } else if is_new && prepared.is_ok() {
            self.types.statements.insert(sql.to_owned());
        }
        Ok(prepared?)
    }

    /// Executes statements after whose failure the connection must be closed.
    async fn tidy(&mut self, script: &str) -> Result<Vec<SimpleQueryMessage>, CallError> {
        self.connection.drive(self.client.simple_query(script)).await.map_err(CallError::Disconnected)
    }
}
