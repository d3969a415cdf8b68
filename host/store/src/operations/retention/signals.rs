//! Keeps a signal that no run has consumed for as long as one may still come to its wait.
//!
//! A run can take longer for that than Events are retained, for example while it is held or its tenant is suspended.
//! Nothing tells which signals a run will wait for, so any unfinished run of the same tenant and pack keeps them, if it
//! began before they expired. The maximum age of flows ends that.

use std::collections::HashSet;

use forebay_api::RunStatus;
use forebay_core::model::ids::EventId;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, SqlError, columns, query, row_struct};

use crate::operations::query::events::status_key;

const UNFINISHED: [RunStatus; 5] =
    [RunStatus::Queued, RunStatus::Running, RunStatus::Waiting, RunStatus::Retrying, RunStatus::Cancelling];

const UNCONSUMED: &str = "
    SELECT event.id, event.tenant, event.pack_name, signal_event.expire_at
    FROM {batch} {join} signal_event {index:PRIMARY} ON signal_event.event_id = :id AND signal_event.is_consumed = 0
    {join} event {index:event_id} ON event.id = signal_event.event_id";

/// Reads only the runs that are older than a signal which is due for deletion.
const OLDEST_RUNS: &str = "
    SELECT tenant, pack, min(created_at) AS created_at FROM work_item {indexed_by:work_item_status}
    WHERE status_key = :status_key AND event_id < :before GROUP BY tenant, pack";

row_struct! {
    struct Signal {
        id: EventId,
        tenant: TenantName,
        pack_name: PackName,
        expire_at: Timestamp,
    }
}

/// Returns those of `events` that are signals which a run could still receive.
pub(super) async fn awaitable(
    connection: &mut Connection<'_>,
    events: Vec<EventId>,
) -> Result<HashSet<EventId>, SqlError> {
    let signals: Vec<Signal> = connection.query_all(events.into_iter().map(|id| query!(UNCONSUMED, id))).await?;
    let Some(latest) = signals.iter().map(|signal| signal.expire_at).max() else { return Ok(HashSet::new()) };
    let before = EventId::new(latest, [0; 10]);
    let lookups = Vec::from(UNFINISHED.map(|status| query!(OLDEST_RUNS, status_key = status_key(status), before)));
    let runs: Vec<(TenantName, PackName, Timestamp)> =
        connection.query(lookups).await?.all(columns!(tenant, pack, created_at))?;
    let mut kept = HashSet::new();
    for Signal { id, tenant, pack_name, expire_at } in signals {
        if runs
            .iter()
            .any(|(owner, pack, created_at)| (owner, pack) == (&tenant, &pack_name) && *created_at < expire_at)
        {
            kept.insert(id);
        }
    }
    Ok(kept)
}
