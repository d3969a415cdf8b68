//! Stores the last *tick* of each schedule: the latest of its scheduled times that has been handled.
//! `supervisor::schedules` reads and records it.
//!
//! Hosts that handle the same tick at once need no coordination, because its Event is deduplicated. This record exists
//! because it outlives the Events, and distinguishes a missed tick from one that was due before the schedule existed.

use std::collections::HashMap;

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
    SELECT saved.tenant, saved.pack, saved.name, saved.tick, saved.cadence,
        (SELECT generation.activated_at
            FROM pack {join} generation ON generation.pack = pack.name AND generation.number = pack.active_generation
            WHERE pack.name = saved.pack) AS activated_at,
        (SELECT blocked.ordinal
            FROM lane {join} work_item AS blocked {index:work_item_waiting_source} ON blocked.waiting_source = lane.id
            WHERE lane.tenant = saved.tenant AND lane.pack = saved.pack AND lane.kind = {source_lane}
                AND lane.`key` = saved.name AND blocked.coalesces = saved.name
            LIMIT 1) IS NOT NULL AS has_blocked_tick
    FROM {batch} {join} schedule_tick AS saved ON saved.tenant = :tenant AND saved.pack = :pack AND saved.name = :name";

const SET: &str = "
    INSERT INTO schedule_tick (tenant, pack, name, tick, cadence) VALUES {batch}
    ON CONFLICT (tenant, pack, name) DO UPDATE SET tick = excluded.tick, cadence = excluded.cadence";

from_row!(ScheduleId { tenant, pack, name });
from_row!(|row| RecordedTick { at: row.get("tick")?, cadence });
from_row!(ScheduleStatus { last, activated_at, has_blocked_tick });

impl Schedules<'_> {
    /// Returns the status of each schedule that has a recorded tick.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn list(self, ids: Vec<ScheduleId>) -> Result<HashMap<ScheduleId, ScheduleStatus>, StoreError> {
        let rows =
            self.store.query(ids.iter().map(|ScheduleId { tenant, pack, name }| query!(SELECT, tenant, pack, name)));
        Ok(rows.await?.all(columns!(id, status))?.into_iter().collect())
    }

    /// Records the last tick of distinct schedules.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn record_ticks(self, mut ticks: Vec<(ScheduleId, RecordedTick)>) -> Result<(), StoreError> {
        // Hosts then lock the rows in the same order.
        ticks.sort_unstable();
        self.store.write("record_ticks", move |tx| Box::pin(record(tx, ticks))).await
    }
}

async fn record(tx: &mut Transaction<'_>, mut ticks: Vec<(ScheduleId, RecordedTick)>) -> Result<(), SqlError> {
    // A tenant may have been deleted since its tick was handled, and must not get a new row.
    retain_existing(&mut tx.connection, &mut ticks, |(id, _)| &id.tenant).await?;
    tx.connection.buffer(ticks.into_iter().map(|(id, RecordedTick { at, cadence })| {
        query!(SET, tenant = &id.tenant, pack = &id.pack, name = &id.name, tick = at, cadence)
    }));
    Ok(())
}
