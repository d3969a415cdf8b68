//! Reads the *followers* of claimed heads: the blocked items that the same executor may run next (CLM-11).
//!
//! Followers are not leased. They stay blocked behind the head, whose lease keeps everyone else away from them. This
//! read is only a prediction, and `finalize` checks under the lane locks that each follower really is next.

use std::collections::{HashMap, HashSet};

use forebay_core::model::lane::Blockers;
use forebay_core::model::work_item::ClaimedWorkItem;

use super::candidate::{Candidate, candidate_columns};
use super::materialize::is_replay;
use crate::engine::codes::sql;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::{ReadBatch, Statement};
use crate::{Store, StoreError};

/// Selects the first blocked items of a lane.
macro_rules! waiting {
    ($lane:literal) => {
        sql!(concat!(
            "SELECT ",
            $lane,
            ", lane_ordinal, blockers, \
             (SELECT body_bytes FROM event WHERE event.id = work_item.event_id) AS body_bytes, ",
            candidate_columns!(),
            " FROM work_item {index:work_item_",
            $lane,
            "} WHERE ",
            $lane,
            " = ? AND work_type IN ({any_work_type}) ORDER BY lane_ordinal {limit}"
        ))
    };
}

pub(crate) static IN_ROUTE_LANE: Statement = Statement::union(waiting!("waiting_route"));
pub(crate) static IN_SOURCE_LANE: Statement = Statement::union(waiting!("waiting_source"));

/// An item that may be executed after a claimed head, and finished in the same [`Finish`](crate::Finish).
#[derive(Debug, Clone)]
pub struct Follower {
    /// The item as a claim would return it, but with the head's lease.
    pub item: ClaimedWorkItem,
    /// Size of its Event's body.
    pub body_bytes: u64,
}

struct WaitingItem {
    lane_id: i64,
    position: i64,
    blockers: Blockers,
    body_bytes: Option<u64>,
    row: Candidate,
}

impl Store {
    /// Returns up to `limit` followers for each of `heads`, in lane order.
    pub async fn followers(&self, heads: &[&ClaimedWorkItem], limit: u32) -> Result<Vec<Vec<Follower>>, StoreError> {
        let (mut route, mut source) = (Vec::new(), Vec::new());
        for backlog in heads.iter().filter_map(|head| head.backlog) {
            match backlog.lanes.route {
                Some(lane_id) => route.push(lane_id),
                None => source.extend(backlog.lanes.source),
            }
        }
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        let mut reads = ReadBatch::new(connection.engine());
        let handles = [(&IN_ROUTE_LANE, route), (&IN_SOURCE_LANE, source)].map(|(statement, lanes)| {
            reads.push(statement, lanes, |values, lane_id| {
                values.push(lane_id).push(limit);
            })
        });
        let results = reads.fetch(&mut connection).await?;
        let mut queues: HashMap<i64, Vec<WaitingItem>> = HashMap::new();
        for handle in handles {
            for item in results.decode(handle, WaitingItem::read)? {
                queues.entry(item.lane_id).or_default().push(item);
            }
        }
        Ok(heads.iter().map(|head| select(head, &mut queues).unwrap_or_default()).collect())
    }
}

/// Takes the leading items of the head's queue that need the same executor and wait only for earlier items of the run.
fn select(head: &ClaimedWorkItem, queues: &mut HashMap<i64, Vec<WaitingItem>>) -> Option<Vec<Follower>> {
    let backlog = head.backlog?;
    let mut queue = queues.remove(&backlog.lanes.ids().next()?)?;
    queue.sort_unstable_by_key(|item| item.position);
    let mut held: HashSet<i64> = backlog.lanes.ids().collect();
    let follow = |WaitingItem { blockers, body_bytes, row, .. }| {
        let lanes = row.run_lanes?;
        let waits_in_run: u32 = lanes.ids().map(|id| u32::from(!held.insert(id))).sum();
        let needs = (row.scope.work_type, row.scope.generation, row.class);
        let is_next = blockers.0 == waits_in_run && needs == (head.work_type, head.generation, backlog.class);
        let (id, event_id, attempt, replay) = (row.id, row.event_id, row.attempt + 1, is_replay(row.ordinal));
        let item = ClaimedWorkItem {
            id,
            event_id,
            attempt,
            failures: row.failures,
            replay,
            backlog: None,
            journal_bytes: 0,
            ..head.clone()
        };
        (is_next && row.journal_bytes == 0).then_some(Follower { item, body_bytes: body_bytes? })
    };
    Some(queue.into_iter().map_while(follow).collect())
}

impl FromColumns for WaitingItem {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        let (lane_id, position, blockers, body_bytes) = columns.next()?;
        Ok(Self { lane_id, position, blockers, body_bytes, row: columns.next()? })
    }
}
