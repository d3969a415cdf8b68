//! Counts incidents in the transaction that causes them. The crate's `incidents` module reports them.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;

use forebay_core::model::ids::MessageId;
use forebay_core::model::time::Timestamp;
use strum::{EnumString, IntoStaticStr};

use crate::engine::connection::Connection;
use crate::engine::dialect::Conflict;
use crate::engine::row::{Column, Columns, FromColumns, corrupt};
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};

/// Kind of problem. Converts to the type of its operational event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, EnumString)]
pub enum IncidentKind {
    /// A pack's WorkItem failed for good.
    #[strum(serialize = "forebay.work_item.dead")]
    DeadWorkItem,
    /// A message to a destination failed for good.
    #[strum(serialize = "forebay.message.dead")]
    DeadMessage,
    /// A message to a destination is held until an operator resolves it.
    #[strum(serialize = "forebay.message.uncertain")]
    UncertainMessage,
    /// A destination's circuit is open.
    #[strum(serialize = "forebay.circuit.open")]
    OpenCircuit,
    /// Messages wait for a destination that is unknown or has returned `410 Gone`.
    #[strum(serialize = "forebay.destination.blocked")]
    BlockedDestination,
    /// A credential has lost its grant.
    #[strum(serialize = "forebay.credential.needs_authorization")]
    LostAuthorization,
}

/// Identity of an incident.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct IncidentKey {
    /// Kind of problem.
    pub kind: IncidentKind,
    /// The affected tenant. Empty for a shared credential.
    pub tenant: String,
    /// Name of the pack, destination or credential.
    pub subject: String,
}

impl IncidentKey {
    /// Creates a key.
    pub fn new(kind: IncidentKind, tenant: impl Display, subject: impl Display) -> Self {
        Self { kind, tenant: tenant.to_string(), subject: subject.to_string() }
    }
}

/// The unreported occurrences of an incident.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Occurrences {
    /// Number of failures, or 1 for a condition.
    pub count: i64,
    /// Start of the incident. If failures continue during a report, it keeps its start and its example.
    pub since: Timestamp,
    /// ID of the first WorkItem or message that failed.
    pub example: Option<String>,
}

const COLUMNS: &str = "incident (kind, tenant, subject, count, since, example, quiet_until)";
const KEY: &str = "tenant, kind, subject";
static ADD: Statement = Statement::insert(COLUMNS, Conflict::Add(KEY, "count"));
static RAISE: Statement = Statement::insert(COLUMNS, Conflict::Ignore(KEY));
static RECIPIENTS: Statement = Statement::select(
    "(id)",
    "SELECT message.id, message.tenant, message.destination FROM requested {join} message ON message.id = requested.id",
);

const PRUNE: &str = "DELETE FROM incident WHERE count <= 0 AND quiet_until <= ?";

/// A transaction's changes to the counts. Like counter deltas, they are written in key order just before the commit.
#[derive(Default)]
pub(crate) struct IncidentDeltas {
    deltas: BTreeMap<IncidentKey, Occurrences>,
    reported_at: Option<Timestamp>,
}

impl IncidentDeltas {
    /// Counts the failure of the WorkItem or message `id`.
    pub(crate) fn count(&mut self, key: IncidentKey, id: impl Display, at: Timestamp) {
        self.add(key, Occurrences { count: 1, since: at, example: Some(id.to_string()) });
    }

    /// Counts failed messages. Their names are read here, so that successful attempts need not load them.
    pub(crate) async fn count_messages(
        &mut self,
        connection: &mut Connection<'_>,
        failed: HashMap<MessageId, (IncidentKind, Timestamp)>,
    ) -> Result<(), sqlx::Error> {
        if failed.is_empty() {
            return Ok(());
        }
        let ids = failed.keys().copied().collect();
        let rows: Vec<(MessageId, String, String)> =
            RECIPIENTS.fetch(connection, ids, Values::bind_one, FromColumns::read).await?;
        for (id, tenant, subject) in rows {
            let (kind, at) = failed[&id];
            self.count(IncidentKey { kind, tenant, subject }, id, at);
        }
        Ok(())
    }

    /// Subtracts the occurrences that this transaction reports.
    pub(crate) fn subtract_reported(&mut self, reported: BTreeMap<IncidentKey, Occurrences>, now: Timestamp) {
        for (key, occurrences) in reported {
            self.add(key, Occurrences { count: -occurrences.count, ..occurrences });
        }
        self.reported_at = Some(now);
    }

    fn add(&mut self, key: IncidentKey, delta: Occurrences) {
        self.deltas.entry(key).and_modify(|total| total.count += delta.count).or_insert(delta);
    }

    pub(crate) async fn write(self, connection: &mut Connection<'_>) -> Result<(), sqlx::Error> {
        let rows = self.deltas.into_iter().collect();
        ADD.write(connection, rows, |values, row| bind(values, row, Timestamp::default())).await?;
        match self.reported_at {
            Some(now) => connection.write(PRUNE, values![now]).await,
            None => Ok(()),
        }
    }
}

/// Records conditions that have no row yet. Their rows stay until they are reported and `quiet_until` has passed.
pub(crate) async fn raise(
    connection: &mut Connection<'_>,
    keys: Vec<IncidentKey>,
    now: Timestamp,
    quiet_until: Timestamp,
) -> Result<(), sqlx::Error> {
    connection.write(PRUNE, values![now]).await?;
    let once = Occurrences { count: 1, since: now, example: None };
    RAISE.write(connection, keys, |values, key| bind(values, (key, once.clone()), quiet_until)).await
}

fn bind(values: &mut Values, (key, occurrences): (IncidentKey, Occurrences), quiet_until: Timestamp) {
    values.push(<&str>::from(key.kind)).push(key.tenant).push(key.subject);
    values.push(occurrences.count).push(occurrences.since).push(occurrences.example).push(quiet_until);
}

impl Column for IncidentKind {
    type Stored<'r> = &'r str;

    fn from_stored(stored: &str) -> Result<Self, sqlx::Error> {
        stored.parse().map_err(|_| corrupt("incident kind", stored))
    }
}

impl FromColumns for IncidentKey {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self { kind: columns.next()?, tenant: columns.next()?, subject: columns.next()? })
    }
}

impl FromColumns for Occurrences {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self { count: columns.next()?, since: columns.next()?, example: columns.next()? })
    }
}
