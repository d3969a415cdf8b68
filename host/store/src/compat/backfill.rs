//! Creates the mirrors of Events that were received in `legacy` mode.

use forebay_core::compat::LegacyStatus;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{PackName, RouteName};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env::Env;

use super::ownership::{self, Finished, SET_MIRROR};
use crate::engine::dialect::Lock;
use crate::engine::row::{Columns, corrupt};
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::transaction::{Scope, Transaction};
use crate::work::lane::Lanes;
use crate::work::materialize::{PlannedWorkItem, WORK_TYPE, item_ordinal, store_work_items};
use crate::work::projection::{Projection, ProjectionRole};
use crate::{Store, StoreError};

/// Maximum number of Events per transaction.
pub(super) const BATCH_EVENTS: u32 = 256;

/// Maximum number of transactions per call.
pub(super) const BATCHES_MAX: u32 = 16;

const OLDEST: &str =
    "SELECT ordinal FROM legacy_event WHERE mirror = 'none' AND pack = ? ORDER BY received_at, ordinal {limit}";

const COMPLETED: &str = "SELECT ordinal FROM legacy_event WHERE mirror = 'none' AND pack = ? \
    AND status IN ('processed', 'skipped') ORDER BY received_at, ordinal {limit}";

/// The active generation, or else the newest. The pack has not run in `legacy` mode, so the generation that admitted an
/// Event may be a placeholder.
const GENERATION: &str = "SELECT coalesce(nullif(active_generation, 0), \
    (SELECT max(number) FROM generation WHERE generation.pack = pack.name)) FROM pack WHERE name = ?";

static LOCK: Statement = Statement::lock(
    "(ordinal)",
    "SELECT event.received_at, event.ordinal, event.status, event.id, event.tenant, event.route, event.source_key, \
     event.queue_class, event.in_route_lane, event.coalesces, event.projection_lane IS NOT NULL, event.mirror = 'none' \
     FROM requested {join} legacy_event AS event {index:PRIMARY} ON event.ordinal = requested.ordinal",
    Lock::Update,
);

struct Mirror {
    /// The Event's time of admission and ordinal. Ordinals alone are not ordered across hosts.
    position: (Timestamp, i64),
    status: LegacyStatus,
    item: PlannedWorkItem,
}

impl Store {
    /// Gives a finished WorkItem to a few thousand Events that legacy workers have completed, so that retention deletes
    /// them and the backfill stays short. Dead Events are left for the legacy worker's operator to retry.
    pub async fn record_legacy_completions(&self, pack: &PackName, env: &Env) -> Result<(), StoreError> {
        for _ in 0..BATCHES_MAX {
            let ordinals: Vec<i64> =
                self.reader().await?.connection().read_all(COMPLETED, values![pack, BATCH_EVENTS]).await?;
            let count = ordinals.len();
            if count > 0 {
                let pack = pack.clone();
                let env = env.clone();
                self.write("backfill", move |tx| Box::pin(create(tx, pack, ordinals, env))).await?;
            }
            if count < BATCH_EVENTS as usize {
                break;
            }
        }
        Ok(())
    }
}

/// Returns the ordinals of the next batch of Events without a WorkItem.
pub(super) async fn oldest(tx: &mut Transaction<'_>, pack: &PackName) -> Result<Vec<i64>, sqlx::Error> {
    tx.connection.read_all(OLDEST, values![pack, BATCH_EVENTS]).await
}

/// Creates the missing mirrors of the given Events, in arrival order. Those of finished Events are converged at once.
pub(super) async fn create(
    tx: &mut Transaction<'_>,
    pack: PackName,
    ordinals: Vec<i64>,
    env: Env,
) -> Result<(), sqlx::Error> {
    let generation = tx.connection.read_one(GENERATION, values![&pack]).await?;
    let scope = Scope { pack, work_type: WORK_TYPE, generation };
    let rows = LOCK.fetch(&mut tx.connection, ordinals, Values::bind_one, |row| decode(row, &scope, &env)).await?;
    let mut rows: Vec<Mirror> = rows.into_iter().flatten().collect();
    rows.sort_unstable_by_key(|row| row.position);
    let (mut events, mut items, mut finished) = (Vec::new(), Vec::new(), Vec::new());
    for Mirror { position: (_, ordinal), status, mut item } in rows {
        if status.work_state().is_terminal() {
            (item.source_key, item.route_lane, item.projection) = (None, None, None);
            finished.push(Finished { item: item.ordinal, scope: scope.clone(), state: WorkState::Ready, status });
        } else {
            events.push(ordinal);
        }
        items.push(item);
    }
    SET_MIRROR.write(&mut tx.connection, events, |values, ordinal| _ = values.push(ordinal).push("open")).await?;
    store_work_items(tx, Lanes::default(), items).await?;
    ownership::converge(tx, finished, env.now()).await
}

/// Returns `None` if another host has created the mirror.
fn decode(columns: &mut Columns<'_>, scope: &Scope, env: &Env) -> Result<Option<Mirror>, sqlx::Error> {
    let (position, status, id): ((Timestamp, i64), _, String) = columns.next()?;
    let (tenant, route, source_key, queue_class): (_, RouteName, _, _) = columns.next()?;
    let (in_route_lane, coalesces, is_projected, is_missing): (bool, _, bool, bool) = columns.next()?;
    let item = PlannedWorkItem {
        ordinal: item_ordinal(position.1, WORK_TYPE),
        id: WorkItemId::new(env.now(), env.id_entropy()),
        event_id: id.parse().map_err(|_| corrupt("id", &id))?,
        tenant,
        scope: scope.clone(),
        source_key,
        route_lane: in_route_lane.then(|| route.clone()),
        queue_class,
        coalesces,
        projection: is_projected.then_some(Projection { route, role: ProjectionRole::Generation }),
        created_at: env.now(),
        replay_of: None,
        action: None,
        is_mirror: true,
    };
    Ok(is_missing.then_some(Mirror { position, status, item }))
}
