//! The last tick of each schedule.
//!
//! Deduplication of Events already makes concurrent hosts agree. This record outlives the Events, and tells a tick that
//! was missed from one that preceded the schedule.

use std::collections::HashMap;

use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::time::Timestamp;

use crate::engine::codes::sql;
use crate::engine::dialect::Conflict;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::Values;
use crate::transaction::Transaction;
use crate::transaction::authority::retain_existing;
use crate::{Store, StoreError};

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
    /// The schedule's cadence at that time, as text.
    pub cadence: String,
}

/// The stored state that decides whether a schedule's next tick creates an Event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduleStatus {
    /// The last recorded tick.
    pub last: RecordedTick,
    /// Activation time of the pack's active generation.
    pub activated_at: Option<Timestamp>,
    /// Whether an earlier tick is still blocked behind an unfinished run.
    pub has_blocked_tick: bool,
}

static SELECT: Statement = Statement::select(
    "(tenant, pack, name)",
    sql!(
        "SELECT saved.tenant, saved.pack, saved.name, saved.tick, saved.cadence, \
         (SELECT generation.activated_at FROM pack {join} generation \
          ON generation.pack = pack.name AND generation.number = pack.active_generation WHERE pack.name = saved.pack), \
         (SELECT blocked.ordinal FROM lane {join} work_item AS blocked {index:work_item_waiting_source} \
          ON blocked.waiting_source = lane.id \
          WHERE lane.tenant = saved.tenant AND lane.pack = saved.pack AND lane.kind = {source_lane} \
          AND lane.`key` = saved.name AND blocked.coalesces = saved.name LIMIT 1) \
         FROM requested {join} schedule_tick AS saved \
         ON saved.tenant = requested.tenant AND saved.pack = requested.pack AND saved.name = requested.name"
    ),
);

static SET: Statement = Statement::insert(
    "schedule_tick (tenant, pack, name, tick, cadence)",
    Conflict::Set("tenant, pack, name", "tick, cadence"),
);

impl Store {
    /// Returns the status of each schedule that has a recorded tick.
    pub async fn schedules(&self, ids: Vec<ScheduleId>) -> Result<HashMap<ScheduleId, ScheduleStatus>, StoreError> {
        let mut reader = self.reader().await?;
        let schedules: Vec<(ScheduleId, ScheduleStatus)> =
            SELECT.fetch(&mut reader.connection(), ids, ScheduleId::bind, FromColumns::read).await?;
        Ok(schedules.into_iter().collect())
    }

    /// Records the last tick of distinct schedules.
    pub async fn record_ticks(&self, mut ticks: Vec<(ScheduleId, RecordedTick)>) -> Result<(), StoreError> {
        ticks.sort_unstable();
        self.write("record_ticks", move |tx| Box::pin(record(tx, ticks))).await
    }
}

async fn record(tx: &mut Transaction<'_>, mut ticks: Vec<(ScheduleId, RecordedTick)>) -> Result<(), sqlx::Error> {
    retain_existing(&mut tx.connection, &mut ticks, |(id, _)| &id.tenant).await?;
    SET.write(&mut tx.connection, ticks, |values, (id, tick)| {
        ScheduleId::bind(values, id);
        values.push(tick.at).push(tick.cadence);
    })
    .await
}

impl ScheduleId {
    fn bind(values: &mut Values, id: Self) {
        values.push(&id.tenant).push(&id.pack).push(&id.name);
    }
}

impl FromColumns for ScheduleStatus {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        let (at, cadence, activated_at, blocked): (_, _, _, Option<i64>) = columns.next()?;
        Ok(Self { last: RecordedTick { at, cadence }, activated_at, has_blocked_tick: blocked.is_some() })
    }
}

impl FromColumns for ScheduleId {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        columns.next().map(|(tenant, pack, name)| Self { tenant, pack, name })
    }
}
