//! Stores what stops a Destination Lane on all hosts at once.
//!
//! A *gate* says whether the lane is open, paused or closed. An operator or the owning tenant sets it.
//!
//! Only paused and closed gates and recent backoffs have rows. Every change increments one version number, which each
//! host polls. It reads all rows again when that has changed. Gates change rarely, so polling them is cheaper than
//! copying them into every shard's feed.

use std::time::Duration;

use forebay_api::GateStatus;
use forebay_core::model::destination_lane::{EndpointName, Gate};
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, from_row, query};

use crate::StoreError;
use crate::catalog::resources::OptionalTenant;
use crate::commit::transaction::Transaction;
use crate::commit::transaction::authority::retain_existing;
use crate::handles::Destinations;

/// Row limit when reading gates. Exceeds the number of tenant and destination pairs.
const GATES_MAX: u32 = 1 << 20;

/// Originator of a gate change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GateOrigin {
    /// An operator.
    Operator,
    /// The tenant that owns the destination. Never overrides a gate set by an operator.
    Tenant,
}

impl GateOrigin {
    /// Returns the value of the column `origin`.
    fn code(self) -> u32 {
        match self {
            Self::Operator => 0,
            Self::Tenant => 2,
        }
    }
}

/// A request to change a gate.
#[derive(Debug, Clone)]
pub struct GateChange {
    /// The destination.
    pub destination: DestinationName,
    /// The tenant; `None` for the whole destination.
    pub tenant: Option<TenantName>,
    /// The new state.
    pub gate: Gate,
    /// The reason, if one is given.
    pub reason: Option<String>,
    /// Originator of the change.
    pub origin: GateOrigin,
    /// Current time.
    pub now: Timestamp,
}

/// What a gate must be for a change to apply. The default accepts any gate.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExpectedGate {
    /// Its state.
    pub gate: Option<Gate>,
    /// When it was paused or closed.
    pub changed_at: Option<Timestamp>,
}

impl ExpectedGate {
    /// `current` is `None` for an open gate.
    fn accepts(self, current: Option<&GateStatus>) -> bool {
        self.gate.is_none_or(|gate| gate == current.map_or(Gate::Open, |row| row.gate))
            && self.changed_at.is_none_or(|at| current.is_some_and(|row| row.changed_at == at))
    }
}

/// Result of [`Destinations::set_gate_if`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GateOutcome {
    /// The gate has the new state.
    Set,
    /// Nothing was changed. Has the present gate, unless that is open.
    Unexpected(Option<GateStatus>),
}

/// A pause that a destination has asked for, with `Retry-After` or through a flow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backoff {
    /// The endpoint that pauses.
    pub endpoint: EndpointName,
    /// When it was asked for. If this is in the future, the clock was ahead then, and the pause is void.
    pub started_at: Timestamp,
    /// When requests may be sent again.
    pub ends_at: Timestamp,
}

impl Destinations<'_> {
    /// Returns a number that changes whenever a gate or a backoff does.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn gates_version(self) -> Result<u64, StoreError> {
        self.store.read_with_timeout("gates", async |connection| Ok(connection.query_one(query!(VERSION)).await?)).await
    }

    /// Returns all paused and closed gates.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn gates(self) -> Result<Vec<GateStatus>, StoreError> {
        self.store
            .read_with_timeout("gates", async |connection| {
                Ok(connection.query_all(query!(GATES, limit = GATES_MAX)).await?)
            })
            .await
    }

    /// Like [`Destinations::gates`], but witnessed. The caller may therefore cache the result.
    ///
    /// Also returns the version. It is read before the gates, so a change in between causes another reload instead of
    /// being missed.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) on a server, where the writer performs
    /// the read.
    pub async fn witnessed_gates(self) -> Result<(u64, Vec<GateStatus>), StoreError> {
        self.store
            .read_witnessed("gates", |connection| {
                Box::pin(async {
                    let version = connection.query_one(query!(VERSION)).await?;
                    Ok((version, connection.query_all(query!(GATES, limit = GATES_MAX)).await?))
                })
            })
            .await
    }

    /// Returns `true` if an operator has paused or closed the destination, for any tenant.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn has_operator_gate(self, destination: &DestinationName) -> Result<bool, StoreError> {
        let tenant: Option<String> = self.store.query_optional(query!(OPERATOR_GATE, destination)).await?;
        Ok(tenant.is_some())
    }

    /// Sets one gate. Other hosts see the change within a second.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn set_gate(self, change: GateChange) -> Result<(), StoreError> {
        self.set_gate_if(change, ExpectedGate::default()).await.map(drop)
    }

    /// Like [`Destinations::set_gate`], if the gate is as `expected`. Opening an open gate always succeeds.
    ///
    /// # Errors
    ///
    /// As for [`Destinations::set_gate`].
    pub async fn set_gate_if(self, change: GateChange, expected: ExpectedGate) -> Result<GateOutcome, StoreError> {
        self.store.write_urgent("set_gate", move |tx| Box::pin(set(tx, change, expected))).await
    }

    /// Opens the gate of a destination, and those of all its tenants.
    ///
    /// # Errors
    ///
    /// As for [`Destinations::set_gate`].
    pub async fn open_all_gates(self, destination: DestinationName) -> Result<(), StoreError> {
        self.store.write_urgent("set_gate", move |tx| Box::pin(open_all(tx, destination))).await
    }

    /// Returns the stored backoffs, some of which may have ended.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn backoffs(self) -> Result<Vec<Backoff>, StoreError> {
        self.store.query_all(query!(BACKOFFS, limit = GATES_MAX)).await
    }

    /// Stores or extends backoffs, of which each endpoint may have one, and deletes those that are over.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn back_off(self, backoffs: Vec<Backoff>) -> Result<(), StoreError> {
        self.store.write_urgent("back_off", move |tx| Box::pin(back_off(tx, backoffs))).await
    }
}

const VERSION: &str = "SELECT value FROM mark WHERE name = 'gates'";

const INCREMENT_VERSION: &str = "UPDATE mark SET value = value + 1 WHERE name = 'gates'";

/// In these statements, `origin` is a `GateOrigin::code`, and an empty `tenant` stands for the whole destination.
///
/// Origin 1 marks a pause that an earlier release has stored after a `410`. It is ignored.
const GATES: &str = "
    SELECT destination, tenant, gate, reason, changed_at, origin FROM destination_gate WHERE origin <> 1
    ORDER BY destination, tenant LIMIT :limit";

const LOCK_GATE: &str = "
    SELECT destination, tenant, gate, reason, changed_at, origin FROM destination_gate
    WHERE destination = :destination AND tenant = :tenant AND origin <> 1 FOR UPDATE";

const OPEN: &str = "DELETE FROM destination_gate WHERE destination = :destination AND tenant = :tenant";

const OPERATOR_GATE: &str = "
    SELECT tenant FROM destination_gate WHERE destination = :destination AND origin = 0 ORDER BY tenant LIMIT 1";

const OPEN_AS_TENANT: &str =
    "DELETE FROM destination_gate WHERE destination = :destination AND tenant = :tenant AND origin <> 0";

const OPEN_ALL: &str = "DELETE FROM destination_gate WHERE destination = :destination";

const INSERT: &str = "
    INSERT INTO destination_gate (destination, tenant, gate, reason, origin, changed_at) VALUES {batch}
    ON CONFLICT (destination, tenant) DO NOTHING";

const BACKOFFS: &str = "
    SELECT tenant, destination, connection_number, started_at, ends_at FROM endpoint_backoff
    ORDER BY tenant, destination, connection_number LIMIT :limit";

const DELETE_BACKOFFS: &str = "DELETE FROM endpoint_backoff WHERE ends_at < :now OR started_at > :void_after";

const INSERT_BACKOFF: &str = "
    INSERT INTO endpoint_backoff (tenant, destination, connection_number, started_at, ends_at) VALUES {batch}
    ON CONFLICT (tenant, destination, connection_number)
    DO UPDATE SET ends_at = greatest(endpoint_backoff.ends_at, excluded.ends_at)";

impl Backoff {
    /// Cap on the backoff that a destination can request.
    pub const REQUESTED_MAX: Duration = Duration::from_secs(3_600);

    /// Hosts disagree about the time by less than this, and take less to store a backoff. One that starts further in
    /// the future was therefore computed from a wrong clock, and is ignored.
    const SKEW_MAX: Duration = Duration::from_secs(10);

    /// Returns `true` if no request may be sent at `now`.
    pub fn applies_at(&self, now: Timestamp) -> bool {
        now < self.ends_at && self.started_at <= now + Self::SKEW_MAX
    }
}

from_row!(|row| EndpointName { tenant, destination, connection: row.get("connection_number")? });
from_row!(|row| Backoff { endpoint: row.read()?, started_at, ends_at });
from_row!(|row| GateStatus {
    destination,
    tenant: row.get::<OptionalTenant>("tenant")?.0,
    gate,
    reason,
    changed_at,
    by_operator: row.get::<u32>("origin")? == GateOrigin::Operator.code(),
});

/// Makes all hosts reload the gates after this transaction. Call it before changing any gate, so that all transactions
/// lock the version's row first and cannot deadlock.
pub(crate) fn begin_change(tx: &mut Transaction<'_>) {
    tx.gates_changed = true;
    tx.connection.buffer(query!(INCREMENT_VERSION));
}

async fn open_all(tx: &mut Transaction<'_>, name: DestinationName) -> Result<(), SqlError> {
    begin_change(tx);
    tx.connection.buffer(query!(OPEN_ALL, destination = &name));
    Ok(())
}

async fn set(tx: &mut Transaction<'_>, change: GateChange, expected: ExpectedGate) -> Result<GateOutcome, SqlError> {
    begin_change(tx);
    let GateChange { ref destination, tenant, gate, reason, origin, now } = change;
    let tenant = tenant.as_ref().map_or("", TenantName::as_str);
    let current: Option<GateStatus> = tx.connection.query_optional(query!(LOCK_GATE, destination, tenant)).await?;
    let stays_open = gate == Gate::Open && current.is_none();
    if !stays_open && !expected.accepts(current.as_ref()) {
        return Ok(GateOutcome::Unexpected(current));
    }
    // `INSERT` leaves an existing row alone, so each origin first deletes the rows that it may override.
    match origin {
        GateOrigin::Tenant => tx.connection.buffer(query!(OPEN_AS_TENANT, destination, tenant)),
        GateOrigin::Operator => tx.connection.buffer(query!(OPEN, destination, tenant)),
    }
    if gate != Gate::Open {
        let origin = origin.code();
        tx.connection.buffer(query!(INSERT, destination, tenant, gate, reason, origin, changed_at = now));
    }
    Ok(GateOutcome::Set)
}

async fn back_off(tx: &mut Transaction<'_>, mut backoffs: Vec<Backoff>) -> Result<(), SqlError> {
    // A response can arrive after its tenant was deleted, and must not leave a row behind then.
    retain_existing(&mut tx.connection, &mut backoffs, |backoff| &backoff.endpoint.tenant).await?;
    let Some(now) = backoffs.iter().map(|backoff| backoff.started_at).max() else { return Ok(()) };
    begin_change(tx);
    tx.connection.buffer(query!(DELETE_BACKOFFS, now, void_after = now + Backoff::SKEW_MAX));
    tx.connection.buffer(backoffs.iter().map(|Backoff { endpoint, started_at, ends_at }| {
        let EndpointName { tenant, destination, connection } = endpoint;
        query!(
            INSERT_BACKOFF,
            tenant,
            destination,
            connection_number = *connection,
            started_at = *started_at,
            ends_at = *ends_at
        )
    }));
    Ok(())
}
