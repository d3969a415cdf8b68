//! Creates the missing WorkItems of Events that were received while only legacy workers processed their pack (`legacy`
//! mode).
//!
//! `cutover` calls this in batches before the pack starts to run. The supervisor also calls it for the Events that
//! legacy workers have completed.
//!
//! The column `mirror` is `none` until the WorkItem exists, `open` while either side may run the Event, and then
//! `closed`.

use forebay_core::compat::LegacyStatus;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{PackName, RouteName};
use forebay_core::model::pack::Coalescing;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env::Env;
use forebay_sql::{Row, SqlError, corrupt, query};

use crate::StoreError;
use crate::commit::transaction::{Scope, Transaction};
use crate::handles::Cutovers;
use crate::queue::create::{EventOrdering, NewRun, Origin, create_runs};
use crate::queue::lane::Lanes;
use crate::queue::mirrors::{self, Finished, SET_MIRROR};
use crate::queue::ordinal::{WORK_TYPE, item_ordinal};

/// Maximum number of Events per transaction.
pub(super) const BATCH_EVENTS: u32 = 256;

/// Maximum number of transactions per call.
pub(super) const BATCHES_MAX: u32 = 16;

const OLDEST: &str = "SELECT ordinal FROM legacy_event WHERE mirror = 'none' AND pack = :pack ORDER BY received_at, ordinal LIMIT :limit";

const COMPLETED: &str = "
    SELECT ordinal FROM legacy_event WHERE mirror = 'none' AND pack = :pack AND status IN ('processed', 'skipped')
    ORDER BY received_at, ordinal LIMIT :limit";

/// Selects the active generation of the pack, or else the newest. The generation that admitted an Event is not used: a
/// pack does not run in `legacy` mode, so that one may be a placeholder without the real code.
const GENERATION: &str = "
    SELECT coalesce(nullif(active_generation, 0), (SELECT max(number) FROM generation WHERE generation.pack = pack.name))
    FROM pack WHERE name = :pack";

/// The row has the ordering rules that the Event's route had at its admission, and the mirror follows those.
const LOCK: &str = "
    SELECT ordinal, received_at, status, id, tenant, route, source_key, queue_class, in_route_lane, coalesces,
        projection_lane IS NOT NULL AS is_projected, mirror = 'none' AS lacks_mirror,
        (SELECT owner_stamp FROM event WHERE event.ordinal = legacy_event.ordinal) AS owner_stamp,
        (SELECT current_accounts FROM tenant WHERE tenant.name = legacy_event.tenant) AS current_accounts
    FROM {batch} {join} legacy_event {index:PRIMARY} ON ordinal = :ordinal FOR UPDATE OF legacy_event";

struct Mirror {
    /// The Event's time of admission and ordinal. Ordinals alone are not ordered across hosts.
    position: (Timestamp, i64),
    status: LegacyStatus,
    item: NewRun,
}

impl Cutovers<'_> {
    /// Gives a finished WorkItem to a few thousand Events that legacy workers have completed, so that retention deletes
    /// them and the backfill stays short. Dead Events are left for the legacy worker's operator to retry.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). Earlier batches stay committed.
    pub async fn record_legacy_completions(self, pack: &PackName, env: &Env) -> Result<(), StoreError> {
        for _ in 0..BATCHES_MAX {
            let completed = query!(COMPLETED, pack, limit = BATCH_EVENTS);
            let ordinals: Vec<i64> = self.store.query_all(completed).await?;
            let count = ordinals.len();
            if count > 0 {
                let pack = pack.clone();
                let env = env.clone();
                self.store.write("backfill", move |tx| Box::pin(create(tx, pack, ordinals, env))).await?;
            }
            if count < BATCH_EVENTS as usize {
                break;
            }
        }
        Ok(())
    }
}

/// Returns the ordinals of the next batch of Events without a WorkItem.
pub(super) async fn oldest(tx: &mut Transaction<'_>, pack: &PackName) -> Result<Vec<i64>, SqlError> {
    tx.connection.query_all(query!(OLDEST, pack, limit = BATCH_EVENTS)).await
}

/// Creates the missing mirrors of the given Events, in arrival order. If a legacy worker has finished the Event, its
/// mirror ends at once with the same outcome.
pub(super) async fn create(
    tx: &mut Transaction<'_>,
    pack: PackName,
    ordinals: Vec<i64>,
    env: Env,
) -> Result<(), SqlError> {
    let generation = tx.connection.query_one(query!(GENERATION, pack = &pack)).await?;
    let scope = Scope { pack, work_type: WORK_TYPE, generation };
    let rows = tx.connection.query(ordinals.into_iter().map(|ordinal| query!(LOCK, ordinal))).await?;
    let mut rows: Vec<Mirror> = rows.all(|row| decode(row, &scope, &env))?.into_iter().flatten().collect();
    rows.sort_unstable_by_key(|row| row.position);
    let mut items = Vec::new();
    let mut unfinished = Vec::new();
    let mut finished = Vec::new();
    for Mirror { position: (_, ordinal), status, mut item } in rows {
        if status.work_state().is_terminal() {
            // A finished Event joins no ordering lane, because its mirror will not execute. That mirror is thus created
            // ready, and `converge` below ends it with the legacy worker's outcome.
            item.ordering = EventOrdering { source_key: None, in_route_lane: false, ..item.ordering };
            finished.push(Finished {
                item: item_ordinal(ordinal, WORK_TYPE),
                scope: scope.clone(),
                state: WorkState::Ready,
                status,
            });
        } else {
            unfinished.push(ordinal);
        }
        items.push(item);
    }
    tx.connection.buffer(unfinished.into_iter().map(|ordinal| query!(SET_MIRROR, ordinal, mirror = "open")));
    create_runs(tx, Lanes::default(), items).await?;
    mirrors::converge(tx, finished, env.now()).await
}

/// Returns `None` if another host has created the mirror.
fn decode(row: &Row, scope: &Scope, env: &Env) -> Result<Option<Mirror>, SqlError> {
    if !row.get::<bool>("lacks_mirror")? {
        return Ok(None);
    }
    let ordinal = row.get("ordinal")?;
    let id: String = row.get("id")?;
    let route: RouteName = row.get("route")?;
    // Both kinds of coalescing skip a waiting run once a later event of its source has arrived.
    let coalescing = match (row.get::<bool>("is_projected")?, row.get::<Option<RouteName>>("coalesces")?) {
        (true, _) => Coalescing::SourceProjection,
        (false, Some(_)) => Coalescing::LatestBySource,
        (false, None) => Coalescing::None,
    };
    let item = NewRun {
        event_ordinal: ordinal,
        id: WorkItemId::new(env.now(), env.id_entropy()),
        event_id: id.parse().map_err(|_| corrupt("id", &id))?,
        tenant: row.get("tenant")?,
        scope: scope.clone(),
        queue_class: row.get("queue_class")?,
        ordering: EventOrdering {
            route,
            source_key: row.get("source_key")?,
            in_route_lane: row.get("in_route_lane")?,
            coalescing,
        },
        origin: Origin::Route { is_mirror: true },
        accounts: row.get::<AccountStamp>("owner_stamp")?.completed(&row.get("current_accounts")?),
        created_at: env.now(),
    };
    Ok(Some(Mirror { position: (row.get("received_at")?, ordinal), status: row.get("status")?, item }))
}
