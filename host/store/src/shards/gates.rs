//! Destination Lane gates. Only paused and closed gates have a row, and every host reads all of them.

use forebay_api::GateStatus;
use forebay_core::model::destination_lane::Gate;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, from_row, query};

use crate::StoreError;
use crate::handles::Destinations;
use crate::resources::OptionalTenant;
use crate::transaction::Transaction;
use crate::transaction::authority::retain_existing;

/// Row limit when reading gates. Exceeds the number of tenant and destination pairs.
const GATES_MAX: u32 = 1 << 20;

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

impl Destinations<'_> {
    /// Returns a number that changes whenever a gate does.
    pub async fn gates_version(self) -> Result<u64, StoreError> {
        self.store.read_with_timeout("gates", async |connection| Ok(connection.query_one(query!(VERSION)).await?)).await
    }

    /// Returns all paused and closed gates.
    pub async fn gates(self) -> Result<Vec<GateStatus>, StoreError> {
        self.store
            .read_with_timeout("gates", async |connection| {
                Ok(connection.query_all(query!(GATES, limit = GATES_MAX)).await?)
            })
            .await
    }

    /// Like [`Destinations::gates`](crate::handles::Destinations::gates), but witnessed, and with a version that is not newer than the gates.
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

    /// Sets a gate. Other hosts see the change within a second.
    pub async fn set_gate(self, change: GateChange) -> Result<(), StoreError> {
        self.store.write_urgent("set_gate", move |tx| Box::pin(set(tx, change))).await
    }
}

const VERSION: &str = "SELECT value FROM mark WHERE name = 'gates'";

const INCREMENT_VERSION: &str = "UPDATE mark SET value = value + 1 WHERE name = 'gates'";

const GATES: &str = "
    SELECT destination, tenant, gate, reason, gone, changed_at FROM destination_gate
    ORDER BY destination, tenant LIMIT :limit";

const OPEN: &str = "DELETE FROM destination_gate WHERE destination = :destination AND tenant = :tenant";

const OPEN_ALL: &str = "DELETE FROM destination_gate WHERE destination = :destination";

const INSERT: &str = "
    INSERT INTO destination_gate (destination, tenant, gate, reason, gone, changed_at) VALUES {batch}
    ON CONFLICT (destination, tenant) DO NOTHING";

from_row!(|row| GateStatus {
    destination,
    tenant: row.get::<OptionalTenant>("tenant")?.0,
    gate,
    reason,
    gone,
    changed_at
});

/// Makes all hosts reload the gates after this transaction. The version precedes the gates in the lock order.
pub(crate) fn begin_change(tx: &mut Transaction<'_>) {
    tx.gates_changed = true;
    tx.connection.buffer(query!(INCREMENT_VERSION));
}

async fn set(tx: &mut Transaction<'_>, change: GateChange) -> Result<(), SqlError> {
    if let (GateOrigin::Destination, Some(tenant)) = (change.origin, &change.tenant) {
        let mut senders = vec![tenant.clone()];
        retain_existing(&mut tx.connection, &mut senders, |sender| sender).await?;
        if senders.is_empty() {
            return Ok(());
        }
    }
    begin_change(tx);
    let GateChange { ref destination, tenant, gate, reason, origin, now } = change;
    let tenant = tenant.as_ref().map_or("", TenantName::as_str);
    match (origin, gate, tenant) {
        (GateOrigin::Destination, _, _) => {}
        (GateOrigin::Operator, Gate::Open, "") => tx.connection.buffer(query!(OPEN_ALL, destination)),
        (GateOrigin::Operator, _, _) => tx.connection.buffer(query!(OPEN, destination, tenant)),
    }
    if gate != Gate::Open {
        let gone = origin == GateOrigin::Destination;
        tx.connection.buffer(query!(INSERT, destination, tenant, gate, reason, gone, changed_at = now));
    }
    Ok(())
}
