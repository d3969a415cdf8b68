//! The last tick of each schedule.
//!
//! Deduplication of Events already makes concurrent hosts agree. This record outlives the Events, and tells a tick that
//! was missed from one that preceded the schedule.

use std::collections::HashMap;

use forebay_core::model::names::{Namespace, PackName, RouteName};
use forebay_core::model::time::Timestamp;

use crate::engine::dialect::Conflict;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::Values;
use crate::transaction::Transaction;
use crate::{Store, StoreError};

/// Identifies a pack's schedule in one namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ScheduleId {
    /// Namespace that receives the ticks.
    pub namespace: Namespace,
    /// Pack that declares the schedule.
    pub pack: PackName,
    /// Name in the manifest.
    pub name: RouteName,
}

static SELECT: Statement = Statement::select(
    "(namespace, pack, name)",
    "SELECT saved.namespace, saved.pack, saved.name, saved.tick FROM requested {join} schedule_tick AS saved \
     ON saved.namespace = requested.namespace AND saved.pack = requested.pack AND saved.name = requested.name",
);

static SET: Statement =
    Statement::insert("schedule_tick (namespace, pack, name, tick)", Conflict::Set("namespace, pack, name", "tick"));

impl Store {
    /// Returns the last recorded tick of each schedule. New schedules are omitted.
    pub async fn last_ticks(&self, ids: Vec<ScheduleId>) -> Result<HashMap<ScheduleId, Timestamp>, StoreError> {
        let mut reader = self.reader().await?;
        let ticks: Vec<(ScheduleId, Timestamp)> =
            SELECT.fetch(&mut reader.connection(), ids, ScheduleId::bind, FromColumns::read).await?;
        Ok(ticks.into_iter().collect())
    }

    /// Records the last tick of distinct schedules.
    pub async fn record_ticks(&self, mut ticks: Vec<(ScheduleId, Timestamp)>) -> Result<(), StoreError> {
        ticks.sort_unstable();
        self.write(ticks, |tx, ticks| Box::pin(record(tx, ticks))).await
    }
}

async fn record(tx: &mut Transaction<'_>, ticks: Vec<(ScheduleId, Timestamp)>) -> Result<(), sqlx::Error> {
    SET.write(&mut tx.connection, ticks, |values, (id, tick)| {
        ScheduleId::bind(values, id);
        values.push(tick);
    })
    .await
}

impl ScheduleId {
    fn bind(values: &mut Values, id: Self) {
        values.push(&id.namespace).push(&id.pack).push(&id.name);
    }
}

impl FromColumns for ScheduleId {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        columns.next().map(|(namespace, pack, name)| Self { namespace, pack, name })
    }
}
