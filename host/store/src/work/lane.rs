//! Storage and locking of WorkItem lanes. The lane logic itself is in [`forebay_core::model::lane`].
//!
//! A lane's row allocates positions and points to the head. Enqueue and completion both lock it. Otherwise an enqueue
//! could block behind a head that is concurrently finishing without seeing a successor.
//!
//! Invariants:
//! - Any change to a lane or its membership locks the lane's row. A group's finishes lock all their lanes at once:
//!   delivery lanes first, then source lanes, each in id order. Drains, replays and sweeps in the same group lock
//!   further lanes afterwards. Two such groups can deadlock, in which case one is retried.
//! - Two transactions can promote the same item in its two lanes concurrently, so the item's row is locked while its
//!   blocker count is decremented.
//! - An item that has left its lanes (its lane ids are NULL) neither blocks nor is blocked.
//!
//! The `turn` column is the claim sort key: lane ordinal if ready, due time if delayed, lease expiry if processing.

use std::collections::{BTreeMap, HashMap, HashSet};

use forebay_core::model::lane::{self, BlockerUnderflow, Blockers, Lane, LaneKind, Successor};
use forebay_core::model::names::{Namespace, PackName};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;

use crate::engine::codes::sql;
use crate::engine::dialect::{Conflict, Engine, Lock};
use crate::engine::row::{Columns, FromColumns, corrupt};
use crate::engine::statement::{ReadBatch, ReadHandle, ReadResults, Statement};
use crate::engine::values::Values;
use crate::transaction::{Scope, Transaction};

/// Natural key of a lane. The derived ordering is the lock order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LaneKey {
    pub(crate) kind: LaneKind,
    pub(crate) namespace: Namespace,
    pub(crate) pack: PackName,
    /// The source key or route name.
    pub(crate) key: String,
}

/// Ids of the lanes that a WorkItem belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct LaneIds {
    pub(crate) delivery: Option<i64>,
    /// The source lane or projection lane.
    pub(crate) source: Option<i64>,
}

struct LaneRow {
    id: i64,
    lane: Lane,
    is_new: bool,
    dirty: bool,
}

/// The lanes that a transaction appends to.
#[derive(Default)]
pub(crate) struct Lanes {
    rows: HashMap<LaneKey, LaneRow>,
    /// Keys that have been looked up, whether or not the lane exists.
    loaded_keys: HashSet<LaneKey>,
}

/// A lane query that was added to a [`ReadBatch`].
pub(crate) struct LanePrefetch {
    keys: Vec<LaneKey>,
    handle: ReadHandle,
}

/// A WorkItem's position, which is the same in all its lanes.
pub(crate) struct LanePosition {
    pub(crate) lanes: LaneIds,
    pub(crate) ordinal: i64,
    pub(crate) blockers: Blockers,
}

const BY_KEY: &str = "\
    SELECT lane.kind, lane.namespace, lane.pack, lane.`key`, lane.id, lane.head, lane.last_ordinal \
    FROM requested {join} lane ON lane.namespace = requested.namespace AND lane.pack = requested.pack \
    AND lane.kind = requested.kind AND lane.`key` = requested.`key`";

static SELECT_BY_KEY: Statement = Statement::select("(namespace, pack, kind, `key`)", BY_KEY);

static LOCK_BY_KEY: Statement = Statement::lock("(namespace, pack, kind, `key`)", BY_KEY, Lock::Update);

static LOCK_BY_ID: Statement = Statement::lock(
    "(id)",
    "SELECT lane.kind, lane.namespace, lane.pack, lane.`key`, lane.id, lane.head, lane.last_ordinal \
     FROM requested {join} lane ON lane.id = requested.id",
    Lock::Update,
);

/// An existing lane is left unchanged, but is locked by the statement.
static CREATE: Statement = Statement::insert(
    "lane (id, namespace, pack, kind, `key`, head, last_ordinal)",
    Conflict::Ignore("namespace, pack, kind, `key`"),
);

static APPEND: Statement = Statement::update(
    "lane",
    "head = appended.head, last_ordinal = appended.last_ordinal",
    "appended (id, head, last_ordinal)",
    "lane.id = appended.id",
);

/// Locks lanes and reads their heads.
static LOCK_HEADS: Statement = Statement::lock(
    "(id)",
    "SELECT lane.id, lane.head FROM requested {join} lane ON lane.id = requested.id",
    Lock::Update,
);

/// Selects the first blocked item of each lane. The item cannot leave a locked lane, but another transaction may be
/// promoting it in its other lane, so the locking read waits for that.
macro_rules! successors {
    ($waiting:literal) => {
        concat!(
            ", successor (lane_id, ordinal) AS (SELECT requested.lane_id, (SELECT waiting.ordinal FROM work_item AS waiting \
             WHERE waiting.",
            $waiting,
            " = requested.lane_id ORDER BY waiting.lane_ordinal LIMIT 1) FROM requested) \
             SELECT successor.lane_id, work_item.ordinal, work_item.blockers, work_item.pack, work_item.work_type, \
             work_item.generation FROM successor {join} work_item ON work_item.ordinal = successor.ordinal"
        )
    };
}

pub(crate) static DELIVERY_SUCCESSORS: Statement =
    Statement::lock("(lane_id)", successors!("waiting_delivery"), Lock::Update);

pub(crate) static SOURCE_SUCCESSORS: Statement =
    Statement::lock("(lane_id)", successors!("waiting_source"), Lock::Update);

/// Updates blocker counts and states. A projection item is activated when it becomes ready.
pub(crate) static SET_BLOCKERS: Statement = Statement::update(
    "work_item",
    sql!(
        "blockers = waiting.blockers, state = waiting.state, turn = lane_ordinal, \
         projection_active_key = CASE WHEN waiting.state = {ready} THEN projection_key END"
    ),
    "waiting (ordinal, blockers, state)",
    sql!("work_item.ordinal = waiting.ordinal AND work_item.state = {blocked}"),
);

pub(crate) static SET_HEAD: Statement =
    Statement::update("lane", "head = moved.head", "moved (id, head)", "lane.id = moved.id");

impl Lanes {
    /// Adds a query for these lanes to `reads`. Only valid when there are no concurrent writers.
    pub(crate) fn prefetch(reads: &mut ReadBatch, keys: Vec<LaneKey>) -> LanePrefetch {
        let handle = reads.push(&LOCK_BY_KEY, keys.clone(), LaneKey::bind);
        LanePrefetch { keys, handle }
    }

    pub(crate) fn from_prefetch(
        results: &ReadResults,
        LanePrefetch { keys, handle }: LanePrefetch,
    ) -> Result<Self, sqlx::Error> {
        let rows = results.decode(handle, decode_lane)?.into_iter().collect();
        Ok(Self { rows, loaded_keys: keys.into_iter().collect() })
    }

    /// Loads the lanes that are not loaded yet, and locks them in order until the transaction ends.
    pub(crate) async fn load(&mut self, tx: &mut Transaction<'_>, mut keys: Vec<LaneKey>) -> Result<(), sqlx::Error> {
        keys.retain(|key| !self.loaded_keys.contains(key));
        keys.sort_unstable();
        keys.dedup();
        let loaded = match tx.connection.engine() {
            Engine::Sqlite => LOCK_BY_KEY.fetch(&mut tx.connection, keys.clone(), LaneKey::bind, decode_lane).await?,
            Engine::MySql { .. } | Engine::Postgres => load_shared(tx, &keys).await?,
        };
        self.rows.extend(loaded);
        self.loaded_keys.extend(keys);
        Ok(())
    }

    /// Appends `item` to its lanes, at most one of each kind. If they are all empty, it becomes their head and is
    /// ready.
    pub(crate) fn append(
        &mut self,
        tx: &mut Transaction<'_>,
        keys: Vec<LaneKey>,
        item: i64,
        now: Timestamp,
    ) -> LanePosition {
        let existing = keys.iter().filter_map(|key| self.rows.get(key));
        let last = existing.map(|row| row.lane.last).max().unwrap_or(0);
        let ordinal = tx.sequences.turn(last, now);
        let mut position = LanePosition { lanes: LaneIds::default(), ordinal, blockers: Blockers::NONE };
        for key in keys {
            let kind = key.kind;
            let sequences = &mut tx.sequences;
            let row = self.rows.entry(key).or_insert_with(|| LaneRow {
                id: sequences.lane(),
                lane: Lane::default(),
                is_new: true,
                dirty: true,
            });
            row.dirty = true;
            position.blockers += row.lane.append(item, ordinal);
            *position.lanes.get_mut(kind) = Some(row.id);
        }
        position
    }

    /// Writes back the modified lanes.
    pub(crate) async fn save(self, tx: &mut Transaction<'_>) -> Result<(), sqlx::Error> {
        let changed = self.rows.into_iter().filter(|(_, row)| row.dirty);
        let (new, old): (Vec<_>, Vec<_>) = changed.partition(|(_, row)| row.is_new);
        CREATE
            .write(&mut tx.connection, new, |values, (key, row)| {
                values.push(row.id);
                LaneKey::bind(values, key);
                values.push(row.lane.head).push(row.lane.last);
            })
            .await?;
        APPEND
            .write(&mut tx.connection, old, |values, (_, row)| {
                values.push(row.id).push(row.lane.head).push(row.lane.last);
            })
            .await?;
        Ok(())
    }
}

impl LaneKey {
    fn bind(values: &mut Values, key: Self) {
        values.push(&key.namespace).push(&key.pack).push(key.kind).push(key.key);
    }
}

impl FromColumns for LaneIds {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self { delivery: columns.next()?, source: columns.next()? })
    }
}

impl LaneIds {
    fn single(kind: LaneKind, id: i64) -> Self {
        let mut ids = Self::default();
        *ids.get_mut(kind) = Some(id);
        ids
    }

    fn get_mut(&mut self, kind: LaneKind) -> &mut Option<i64> {
        match kind {
            LaneKind::Delivery => &mut self.delivery,
            LaneKind::Source | LaneKind::Projection => &mut self.source,
        }
    }

    /// Returns `true` if the item is not in any lane.
    pub(crate) fn is_empty(self) -> bool {
        self.delivery.is_none() && self.source.is_none()
    }
}

fn decode_lane(columns: &mut Columns<'_>) -> Result<(LaneKey, LaneRow), sqlx::Error> {
    let (kind, namespace, pack, key) = columns.next()?;
    let (id, head, last) = columns.next()?;
    let row = LaneRow { id, lane: Lane { head, last }, is_new: false, dirty: false };
    Ok((LaneKey { kind, namespace, pack, key }, row))
}

/// Loads and locks lanes on a shared database.
///
/// Lane ids are immutable, so they are resolved without locks and the rows are then locked by id, in the global order.
/// Locking by key would take the secondary index lock first and could deadlock with a transaction that has the row
/// lock.
async fn load_shared(tx: &mut Transaction<'_>, keys: &[LaneKey]) -> Result<Vec<(LaneKey, LaneRow)>, sqlx::Error> {
    let existing = SELECT_BY_KEY.fetch(&mut tx.connection, keys.to_vec(), LaneKey::bind, decode_lane).await?;
    let lanes: LaneSet = existing.iter().map(|(key, row)| LaneIds::single(key.kind, row.id)).collect();
    let mut loaded = LOCK_BY_ID.fetch(&mut tx.connection, lanes.ids(), Values::bind_one, decode_lane).await?;
    let existing: HashSet<LaneKey> = existing.into_iter().map(|(key, _)| key).collect();
    let missing: Vec<LaneKey> = keys.iter().filter(|key| !existing.contains(key)).cloned().collect();
    create(tx, missing.clone()).await?;
    loaded.extend(LOCK_BY_KEY.fetch(&mut tx.connection, missing, LaneKey::bind, decode_lane).await?);
    Ok(loaded)
}

/// Inserts missing lanes as empty rows before they are locked. Locking a nonexistent row would take a gap lock and
/// block inserts of neighbouring lanes.
async fn create(tx: &mut Transaction<'_>, missing: Vec<LaneKey>) -> Result<(), sqlx::Error> {
    let missing = missing.into_iter().map(|key| (tx.sequences.lane(), key)).collect();
    CREATE
        .write(&mut tx.connection, missing, |values, (id, key)| {
            values.push(id);
            LaneKey::bind(values, key);
            values.push(None::<i64>).push(0_u32);
        })
        .await?;
    Ok(())
}

/// Locks lanes until the transaction ends. A no-op on SQLite, which has a single writer.
pub(crate) async fn lock(tx: &mut Transaction<'_>, lanes: LaneSet) -> Result<LockedLanes, sqlx::Error> {
    if tx.connection.engine() != Engine::Sqlite {
        LOCK_HEADS.execute(&mut tx.connection, lanes.ids(), Values::bind_one).await?;
    }
    Ok(LockedLanes(lanes))
}

/// Distinct lane ids in lock order.
#[derive(Default)]
pub(crate) struct LaneSet {
    delivery: Vec<i64>,
    source: Vec<i64>,
}

impl LaneSet {
    fn ids(&self) -> Vec<i64> {
        self.delivery.iter().chain(&self.source).copied().collect()
    }
}

impl FromIterator<LaneIds> for LaneSet {
    fn from_iter<I: IntoIterator<Item = LaneIds>>(lanes: I) -> Self {
        let mut set = Self::default();
        for ids in lanes {
            set.delivery.extend(ids.delivery);
            set.source.extend(ids.source);
        }
        for ids in [&mut set.delivery, &mut set.source] {
            ids.sort_unstable();
            ids.dedup();
        }
        set
    }
}

/// Proof that the transaction has locked a set of lanes.
pub(crate) struct LockedLanes(LaneSet);

impl LockedLanes {
    /// Returns `true` if all of `lanes` are locked.
    pub(crate) fn contains(&self, lanes: LaneIds) -> bool {
        let is_locked = |ids: &[i64], id: Option<i64>| id.is_none_or(|id| ids.binary_search(&id).is_ok());
        is_locked(&self.0.delivery, lanes.delivery) && is_locked(&self.0.source, lanes.source)
    }
}

/// The item that becomes a lane's new head.
struct NextHead {
    lane_id: i64,
    successor: Successor,
    scope: Scope,
}

/// Advances locked lanes whose heads have left. The next item, if any, becomes the head.
pub(crate) async fn advance(
    tx: &mut Transaction<'_>,
    locked: &LockedLanes,
    removed: impl IntoIterator<Item = LaneIds>,
) -> Result<(), sqlx::Error> {
    let lanes: LaneSet =
        removed.into_iter().inspect(|lanes| assert!(locked.contains(*lanes), "{lanes:?} must be locked")).collect();
    let mut next = DELIVERY_SUCCESSORS
        .fetch(&mut tx.connection, lanes.delivery.clone(), Values::bind_one, decode_successor)
        .await?;
    next.extend(
        SOURCE_SUCCESSORS.fetch(&mut tx.connection, lanes.source.clone(), Values::bind_one, decode_successor).await?,
    );
    promote(tx, &next).await?;
    let heads: HashMap<i64, i64> = next.iter().map(|next| (next.lane_id, next.successor.item)).collect();
    set_heads(tx, lanes.ids().into_iter().map(|lane_id| (lane_id, heads.get(&lane_id).copied())).collect()).await
}

/// Locks the lanes of the removed items, given by ordinal, and advances those in which such an item was the head.
pub(crate) async fn leave(tx: &mut Transaction<'_>, removed: Vec<(i64, LaneIds)>) -> Result<(), sqlx::Error> {
    let lanes: LaneSet = removed.iter().map(|(_, lanes)| *lanes).collect();
    let heads = LOCK_HEADS
        .fetch(&mut tx.connection, lanes.ids(), Values::bind_one, FromColumns::read)
        .await?
        .into_iter()
        .collect::<HashMap<i64, Option<i64>>>();
    let locked = LockedLanes(lanes);
    let if_head = |item, lane_id: Option<i64>| lane_id.filter(|id| heads.get(id) == Some(&Some(item)));
    let vacated = removed
        .into_iter()
        .map(|(item, lanes)| LaneIds { delivery: if_head(item, lanes.delivery), source: if_head(item, lanes.source) });
    advance(tx, &locked, vacated).await
}

async fn promote(tx: &mut Transaction<'_>, next: &[NextHead]) -> Result<(), sqlx::Error> {
    let scopes: BTreeMap<i64, &Scope> = next.iter().map(|next| (next.successor.item, &next.scope)).collect();
    let promoted = lane::promote(next.iter().map(|next| next.successor))
        .map_err(|BlockerUnderflow(item)| corrupt("blocker count", format_args!("work item {item}")))?;
    for (item, blockers) in &promoted {
        if blockers.state() == WorkState::Ready {
            tx.count_work_items(scopes[item], Some(WorkState::Blocked), WorkState::Ready, 1);
            tx.work_changed = true;
        }
    }
    set_blockers(tx, promoted.into_iter().collect()).await
}

/// Updates the heads of locked lanes.
pub(crate) async fn set_heads(tx: &mut Transaction<'_>, heads: Vec<(i64, Option<i64>)>) -> Result<(), sqlx::Error> {
    let bind = |values: &mut Values, (lane_id, head): (i64, Option<i64>)| {
        values.push(lane_id).push(head);
    };
    SET_HEAD.write(&mut tx.connection, heads, bind).await
}

/// Updates the blocker counts of items, and the states derived from them.
pub(crate) async fn set_blockers(tx: &mut Transaction<'_>, items: Vec<(i64, Blockers)>) -> Result<(), sqlx::Error> {
    let bind = |values: &mut Values, (item, blockers): (i64, Blockers)| {
        values.push(item).push(blockers).push(blockers.state());
    };
    SET_BLOCKERS.write(&mut tx.connection, items, bind).await
}

fn decode_successor(columns: &mut Columns<'_>) -> Result<NextHead, sqlx::Error> {
    Ok(NextHead {
        lane_id: columns.next()?,
        successor: Successor { item: columns.next()?, blockers: columns.next()? },
        scope: columns.next()?,
    })
}
