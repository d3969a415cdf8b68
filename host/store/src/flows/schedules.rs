//! Stores the *cursors* of schedules: the latest tick that has been handled for each tenant and connection.
//! `supervisor::schedules` reads and records them.
//!
//! Hosts that handle the same tick at once need no coordination, because its Event is deduplicated. This record exists
//! because it outlives the Events, and distinguishes a missed tick from one that was due before the schedule existed.

use std::collections::HashMap;

use forebay_core::model::connection::{ConnectionId, StorageScope};
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, columns, from_row, query};

use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::commit::transaction::authority::retain_existing;
use crate::handles::Schedules;

/// Identifies a pack's schedule in one tenant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ScheduleId {
    /// Tenant that receives the ticks.
    pub tenant: TenantName,
    /// Pack that declares the schedule.
    pub pack: PackName,
    /// Name in the manifest.
    pub name: RouteName,
}

/// Identifies the ticks that a schedule has for its tenant, or for one connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CursorId {
    /// The [scope of its keys](StorageScope::of_keys).
    pub scope: StorageScope,
    /// The schedule.
    pub schedule: ScheduleId,
}

impl From<ScheduleId> for CursorId {
    /// Returns the cursor of a schedule without an app, or else that of the first connection.
    fn from(schedule: ScheduleId) -> Self {
        Self { scope: StorageScope::Tenant, schedule }
    }
}

/// A tick that was handled, by creating an Event or by skipping it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordedTick {
    /// Time of the tick.
    pub at: Timestamp,
    /// The schedule's period or cron expression at that time, as text.
    pub cadence: String,
}

/// The stored state that decides whether a schedule's next tick creates an Event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduleStatus {
    /// The last recorded tick.
    pub last: RecordedTick,
    /// When the pack's present version (its active generation) was activated. If the cadence differs from the recorded
    /// one, only ticks after this time fire, because earlier ticks of the new cadence were never due.
    pub activated_at: Option<Timestamp>,
    /// Whether an earlier tick is still blocked behind an unfinished run. The next tick is then skipped, because that
    /// one has yet to start and can stand in for it. This bounds the queue of a slow schedule.
    pub has_blocked_tick: bool,
}

/// The runs of a schedule execute one after another, in a queue (`lane`) whose key is the schedule's name.
/// `waiting_source` is set while a run is blocked in that queue, and `coalesces` has the schedule's name if it is the
/// run of a tick.
const SELECT: &str = "
    SELECT saved.tenant, saved.key_scope, saved.pack, saved.name, saved.tick, saved.cadence,
        (SELECT generation.activated_at
            FROM pack {join} generation ON generation.pack = pack.name AND generation.number = pack.active_generation
            WHERE pack.name = saved.pack) AS activated_at,
        (SELECT blocked.ordinal
            FROM lane {join} work_item AS blocked {index:work_item_waiting_source} ON blocked.waiting_source = lane.id
            WHERE lane.tenant = saved.tenant AND lane.pack = saved.pack AND lane.kind = {source_lane}
                AND lane.`key` = saved.name AND lane.lane_scope = :lane_scope AND blocked.coalesces = saved.name
            LIMIT 1) IS NOT NULL AS has_blocked_tick
    FROM {batch} {join} schedule_cursor AS saved
        ON saved.tenant = :tenant AND saved.key_scope = :scope AND saved.pack = :pack AND saved.name = :name";

const SET: &str = "
    INSERT INTO schedule_cursor (tenant, key_scope, pack, name, tick, cadence) VALUES {batch}
    ON CONFLICT (tenant, key_scope, pack, name) DO UPDATE SET tick = excluded.tick, cadence = excluded.cadence";

const DELETE: &str = "DELETE FROM schedule_cursor WHERE tenant = :tenant AND key_scope = :scope";

from_row!(ScheduleId { tenant, pack, name });
from_row!(|row| CursorId { scope: row.get("key_scope")?, schedule });
from_row!(|row| RecordedTick { at: row.get("tick")?, cadence });
from_row!(ScheduleStatus { last, activated_at, has_blocked_tick });

impl Schedules<'_> {
    /// Returns the status of each cursor that has a recorded tick. Each comes with the scope of its ordering lane.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn list(
        self,
        ids: Vec<(CursorId, StorageScope)>,
    ) -> Result<HashMap<CursorId, ScheduleStatus>, StoreError> {
        let rows = self.store.query(ids.iter().map(|(CursorId { scope, schedule }, lane_scope)| {
            let ScheduleId { tenant, pack, name } = schedule;
            query!(SELECT, tenant, scope, pack, name, lane_scope)
        }));
        Ok(rows.await?.all(columns!(id, status))?.into_iter().collect())
    }

    /// Records the last tick of distinct cursors.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn record_ticks(self, mut ticks: Vec<(CursorId, RecordedTick)>) -> Result<(), StoreError> {
        // Hosts then lock the rows in the same order.
        ticks.sort_unstable();
        self.store.write("record_ticks", move |tx| Box::pin(record(tx, ticks))).await
    }
}

async fn record(tx: &mut Transaction<'_>, mut ticks: Vec<(CursorId, RecordedTick)>) -> Result<(), SqlError> {
    // A tenant may have been deleted since its tick was handled, and must not get a new row.
    retain_existing(&mut tx.connection, &mut ticks, |(id, _)| &id.schedule.tenant).await?;
    tx.connection.buffer(ticks.into_iter().map(|(CursorId { scope, schedule: id }, RecordedTick { at, cadence })| {
        query!(SET, tenant = &id.tenant, key_scope = &scope, pack = &id.pack, name = &id.name, tick = at, cadence)
    }));
    Ok(())
}

/// Deletes the cursors of a connection. Those of a first connection are its tenant's, and stay.
pub(crate) fn delete_cursors(tx: &mut Transaction<'_>, tenant: &TenantName, connection: ConnectionId) {
    tx.connection.buffer(query!(DELETE, tenant, scope = &StorageScope::Connection(connection)));
}
