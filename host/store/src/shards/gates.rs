//! Destination Lane gates. Only paused and closed gates have a row, and every host reads all of them.

use forebay_core::model::destination_lane::Gate;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;

use crate::engine::dialect::Conflict;
use crate::engine::row::{Column, Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::{Value, Values, values};
use crate::transaction::Transaction;
use crate::transaction::authority::retain_existing;
use crate::{Store, StoreError};

/// Row limit when reading gates. Exceeds the number of tenant and destination pairs.
const GATES_MAX: u32 = 1 << 20;

/// A paused or closed gate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GateRow {
    /// The destination.
    pub destination: DestinationName,
    /// The tenant; `None` for the whole destination.
    pub tenant: Option<TenantName>,
    /// The state of the gate.
    pub gate: Gate,
    /// The reason, if one was given.
    pub reason: Option<String>,
    /// The time of the change.
    pub changed_at: Timestamp,
}

/// Originator of a gate change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GateOrigin {
    /// An operator. Opening a whole destination also opens the gates of all its tenants.
    Operator,
    /// A response from the destination. Never overrides a gate set by an operator.
    Destination,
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

impl Store {
    /// Returns a number that changes whenever a gate does.
    pub async fn gates_version(&self) -> Result<u64, StoreError> {
        self.read_with_timeout("gates", async |connection| Ok(connection.read_one(VERSION, values![]).await?)).await
    }

    /// Returns all paused and closed gates.
    pub async fn gates(&self) -> Result<Vec<GateRow>, StoreError> {
        self.read_with_timeout("gates", async |connection| Ok(connection.read_all(GATES, values![GATES_MAX]).await?))
            .await
    }

    /// Sets a gate. Other hosts see the change within a second.
    pub async fn set_gate(&self, change: GateChange) -> Result<(), StoreError> {
        self.write_urgent("set_gate", move |tx| Box::pin(set(tx, change))).await
    }
}

const VERSION: &str = "SELECT version FROM gate_head WHERE id = 1";
const INCREMENT_VERSION: &str = "UPDATE gate_head SET version = version + 1 WHERE id = 1";

const GATES: &str = "SELECT destination, tenant, gate, reason, changed_at FROM destination_gate \
                     ORDER BY destination, tenant {limit}";

const OPEN: &str = "DELETE FROM destination_gate WHERE destination = ? AND tenant = ?";

const OPEN_ALL: &str = "DELETE FROM destination_gate WHERE destination = ?";

static INSERT: Statement = Statement::insert(
    "destination_gate (destination, tenant, gate, reason, changed_at)",
    Conflict::Ignore("destination, tenant"),
);

impl FromColumns for GateRow {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self {
            destination: columns.next()?,
            tenant: columns.next::<GateTenant>()?.0,
            gate: columns.next()?,
            reason: columns.next()?,
            changed_at: columns.next()?,
        })
    }
}

/// Decodes a gate's tenant column, where the empty string means the whole destination.
struct GateTenant(Option<TenantName>);

impl Column for GateTenant {
    type Stored<'r> = &'r str;

    fn from_stored(stored: &str) -> Result<Self, sqlx::Error> {
        Ok(Self(if stored.is_empty() { None } else { Some(TenantName::from_stored(stored)?) }))
    }
}

const PAUSED: i64 = 1;
const CLOSED: i64 = 2;

impl Column for Gate {
    type Stored<'r> = i64;

    fn from_stored(stored: i64) -> Result<Self, sqlx::Error> {
        // Fail closed on unknown values.
        Ok(if stored == PAUSED { Gate::Paused } else { Gate::Closed })
    }
}

impl From<Gate> for Value {
    fn from(gate: Gate) -> Self {
        match gate {
            // An open gate has no row.
            Gate::Open => Value::Integer(0),
            Gate::Paused => Value::Integer(PAUSED),
            Gate::Closed => Value::Integer(CLOSED),
        }
    }
}

/// Makes all hosts reload the gates after this transaction. The version precedes the gates in the lock order.
pub(crate) async fn begin_change(tx: &mut Transaction<'_>) -> Result<(), sqlx::Error> {
    tx.gates_changed = true;
    tx.connection.write(INCREMENT_VERSION, values![]).await
}

async fn set(tx: &mut Transaction<'_>, change: GateChange) -> Result<(), sqlx::Error> {
    if let (GateOrigin::Destination, Some(tenant)) = (change.origin, &change.tenant) {
        let mut senders = vec![tenant.clone()];
        retain_existing(&mut tx.connection, &mut senders, |sender| sender).await?;
        if senders.is_empty() {
            return Ok(());
        }
    }
    begin_change(tx).await?;
    let destination = &change.destination;
    let tenant = change.tenant.as_ref().map_or("", |tenant| tenant.as_str());
    match (change.origin, change.gate, tenant) {
        (GateOrigin::Destination, _, _) => {}
        (GateOrigin::Operator, Gate::Open, "") => {
            tx.connection.execute(OPEN_ALL, values![destination]).await.map(drop)?
        }
        (GateOrigin::Operator, _, _) => tx.connection.execute(OPEN, values![destination, tenant]).await.map(drop)?,
    }
    if change.gate == Gate::Open {
        return Ok(());
    }
    let bind = |values: &mut Values, change: GateChange| {
        values.push(&change.destination);
        values.push(change.tenant.as_ref().map_or("", |tenant| tenant.as_str()));
        values.push(change.gate).push(change.reason).push(change.now);
    };
    INSERT.write(&mut tx.connection, vec![change], bind).await?;
    Ok(())
}
