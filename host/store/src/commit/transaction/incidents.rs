//! Counts incidents in the transaction that causes them.
//!
//! An *incident* is a problem that the operator should hear of, such as the failed messages of one destination. Its row
//! in `incident` accumulates occurrences until `operations::incidents` reports them in an operational event and
//! subtracts them.
//!
//! An incident is either a *failure*, which is counted each time that it happens, or a *condition*, such as an open
//! circuit breaker, which hosts raise again and again while it lasts. The row of a condition stays after its report,
//! until `quiet_until`, so that it is not reported again at once.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;

use forebay_core::model::ids::MessageId;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::{CLOCK_TOLERANCE, Timestamp};
use forebay_sql::row::Column;
use forebay_sql::{Connection, SqlError, columns, corrupt, from_row, query};
use strum::{EnumString, IntoStaticStr};

/// Kind of problem. Converts to the type of its operational event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, EnumString)]
pub enum IncidentKind {
    /// A message to a destination failed for good.
    #[strum(serialize = "forebay.message.failed")]
    DeadMessage,
    /// A message may or may not have reached its destination, and is held until an operator resolves that.
    #[strum(serialize = "forebay.message.uncertain")]
    UncertainMessage,
    /// A destination's circuit is open.
    #[strum(serialize = "forebay.circuit.open")]
    OpenCircuit,
    /// Messages wait for a destination that is unknown.
    #[strum(serialize = "forebay.destination.blocked")]
    BlockedDestination,
    /// The provider no longer accepts a credential's OAuth2 grant, so someone has to authorize it again.
    #[strum(serialize = "forebay.credential.needs_authorization")]
    LostAuthorization,
    /// The database has gone back in time and lost commits, as when a lagging replica is promoted.
    #[strum(serialize = "forebay.database.rewound")]
    Rewind,
    /// A tenant is near its storage quota, or over it.
    #[strum(serialize = "forebay.tenant.quota")]
    Quota,
    /// Events of accounts that no tenant has connected were dropped. Each host counts and reports its own, so this is
    /// never stored.
    #[strum(serialize = "forebay.event.dropped")]
    DroppedEvent,
}

/// Identity of an incident.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct IncidentKey {
    /// Kind of problem.
    pub kind: IncidentKind,
    /// The affected tenant. Empty for a shared credential, for notifications and for the database.
    pub tenant: String,
    /// Name of the destination, credential or quota level, or the identity of the store.
    pub subject: String,
}

impl IncidentKey {
    /// Creates a key.
    pub fn new(kind: IncidentKind, tenant: impl Display, subject: impl Display) -> Self {
        Self { kind, tenant: tenant.to_string(), subject: subject.to_string() }
    }

    /// Creates the key of a problem with delivery.
    ///
    /// The notifications that Forebay sends to the application belong to reserved tenants, one for each real one. They
    /// all share one key, because they share their receiver.
    pub fn of_lane(kind: IncidentKind, tenant: &TenantName, destination: &DestinationName) -> Self {
        Self::new(kind, if tenant.is_reserved() { "" } else { tenant.as_str() }, destination)
    }
}

/// The unreported occurrences of an incident.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Occurrences {
    /// Number of failures, or 1 for a condition.
    pub count: i64,
    /// Start of the incident. If failures continue during a report, it keeps its start and its example.
    pub since: Timestamp,
    /// ID of the first message that failed.
    pub example: Option<String>,
}

const ADD: &str = "
    INSERT INTO incident (kind, tenant, subject, count, since, example, quiet_until) VALUES {batch}
    ON CONFLICT (tenant, kind, subject) DO UPDATE SET count = incident.count + excluded.count";

const RAISE: &str = "
    INSERT INTO incident (kind, tenant, subject, count, since, quiet_until) VALUES {batch}
    ON CONFLICT (tenant, kind, subject) DO NOTHING";

/// Deletes the rows that have been reported and are no longer quiet. A row from the future was raised while the clock
/// was ahead, and must not silence its condition until then.
const PRUNE: &str = "DELETE FROM incident WHERE count <= 0 AND (quiet_until <= :now OR since > :latest)";

const RECIPIENTS: &str = "SELECT id, tenant, destination FROM {batch} {join} message ON id = :id";

/// A transaction's changes to the counts. Like counter deltas, they are written in key order just before the commit.
#[derive(Default)]
pub(crate) struct IncidentDeltas {
    deltas: BTreeMap<IncidentKey, Occurrences>,
    reported_at: Option<Timestamp>,
}

impl IncidentDeltas {
    /// Counts the failure of the message `id`.
    fn count(&mut self, key: IncidentKey, id: MessageId, at: Timestamp) {
        self.add(key, Occurrences { count: 1, since: at, example: Some(id.to_string()) });
    }

    /// Counts an occurrence that concerns no single row.
    pub(crate) fn count_without_example(&mut self, key: IncidentKey, at: Timestamp) {
        self.add(key, Occurrences { count: 1, since: at, example: None });
    }

    /// Counts failed messages. Their names are read here, so that successful attempts need not load them.
    pub(crate) async fn count_messages(
        &mut self,
        connection: &mut Connection<'_>,
        failed: HashMap<MessageId, (IncidentKind, Timestamp)>,
    ) -> Result<(), SqlError> {
        let rows = connection.query(failed.keys().map(|&id| query!(RECIPIENTS, id))).await?;
        let rows: Vec<(MessageId, TenantName, DestinationName)> = rows.all(columns!(id, tenant, destination))?;
        for (id, tenant, destination) in rows {
            let (kind, at) = failed[&id];
            self.count(IncidentKey::of_lane(kind, &tenant, &destination), id, at);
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

    pub(crate) fn write(self, connection: &mut Connection<'_>) {
        connection.buffer(self.deltas.into_iter().map(|(key, Occurrences { count, since, example })| {
            let IncidentKey { kind, tenant, subject } = key;
            query!(ADD, kind = <&str>::from(kind), tenant, subject, count, since, example, quiet_until = 0_i64)
        }));
        connection.buffer(self.reported_at.map(|now| query!(PRUNE, now, latest = now + CLOCK_TOLERANCE)));
    }
}

/// Records conditions that have no row yet. Their rows stay until they are reported and `quiet_until` has passed.
pub(crate) fn raise(connection: &mut Connection<'_>, keys: Vec<IncidentKey>, now: Timestamp, quiet_until: Timestamp) {
    connection.buffer(query!(PRUNE, now, latest = now + CLOCK_TOLERANCE));
    connection.buffer(keys.into_iter().map(|IncidentKey { kind, tenant, subject }| {
        query!(RAISE, kind = <&str>::from(kind), tenant, subject, count = 1_i64, since = now, quiet_until)
    }));
}

impl Column for IncidentKind {
    type Stored<'r> = &'r str;

    fn from_stored(stored: &str) -> Result<Self, SqlError> {
        stored.parse().map_err(|_| corrupt("incident kind", stored))
    }
}

from_row!(IncidentKey { kind, tenant, subject });
from_row!(Occurrences { count, since, example });
