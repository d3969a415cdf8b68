//! Reads the *followers* of claimed items: the blocked items behind them in their ordering lanes, which the same
//! executor may run next. A head and its followers form a *streak*, which `executor::streak` finishes in one
//! commit.
//!
//! Followers are not leased. They stay blocked behind the head, whose lease keeps everyone else away from them. This
//! read is only a prediction, and `finalize` checks under the lane locks that each follower really is next.

use std::collections::{HashMap, HashSet};

use forebay_core::model::account::AccountStamp;
use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::lane::{Blockers, LaneIds};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkType};
use forebay_sql::{query, row_struct};

use super::ordinal::is_replay;
use crate::StoreError;
use crate::handles::Work;

/// Selects the first blocked items of a route lane. `waiting_route` is a generated column, which has the lane's id only
/// while the item is blocked.
pub(crate) const IN_ROUTE_LANE: &str = "
    SELECT waiting_route AS lane_id, lane_ordinal, blockers, ordinal, id, event_id, work_type, generation, queue_class,
        attempt, failures, origin, seed_key, accounts, route_lane_id, source_lane_id,
        coalesces IS NULL AND source_rules IS NULL AND mirror = 0 AND journal_bytes = 0 AS is_eligible,
        (SELECT body_bytes FROM event WHERE event.id = event_id) AS body_bytes
    FROM work_item {index:work_item_waiting_route} WHERE waiting_route = :lane_id AND work_type IN ({any_work_type})
    ORDER BY lane_ordinal LIMIT :limit {union_all}";

/// Like [`IN_ROUTE_LANE`]. A projection lane, in which a source's later event replaces a queued one, uses the same
/// column. Its head never starts a streak, so such lanes are not read.
pub(crate) const IN_SOURCE_LANE: &str = "
    SELECT waiting_source AS lane_id, lane_ordinal, blockers, ordinal, id, event_id, work_type, generation, queue_class,
        attempt, failures, origin, seed_key, accounts, route_lane_id, source_lane_id,
        coalesces IS NULL AND source_rules IS NULL AND mirror = 0 AND journal_bytes = 0 AS is_eligible,
        (SELECT body_bytes FROM event WHERE event.id = event_id) AS body_bytes
    FROM work_item {index:work_item_waiting_source} WHERE waiting_source = :lane_id AND work_type IN ({any_work_type})
    ORDER BY lane_ordinal LIMIT :limit {union_all}";

/// An item that may be executed after a claimed head, and finished in the same [`Finish`](crate::Finish).
#[derive(Debug, Clone)]
pub struct Follower {
    /// The item as a claim would return it, but with the head's lease.
    pub item: ClaimedWorkItem,
    /// Size of its Event's body.
    pub body_bytes: u64,
}

row_struct! {
    struct WaitingItem {
        lane_id: i64,
        lane_ordinal: i64,
        /// The number of its lanes, at most two, of which it is not the head.
        blockers: Blockers,
        ordinal: i64,
        id: WorkItemId,
        event_id: EventId,
        work_type: WorkType,
        generation: GenerationNumber,
        queue_class: QueueClass,
        attempt: u32,
        failures: u32,
        origin: RunOrigin,
        seed_key: u32,
        accounts: AccountStamp,
        lanes: LaneIds,
        /// Whether it can be part of a streak. These cannot:
        /// - An item that `coalesces`, because a later event of its source may replace it.
        /// - An item with `source_rules`, which only a claim applies.
        /// - A mirror. Only a claim decides which side runs it.
        /// - An item that already has steps, because a follower is executed without loading a journal.
        is_eligible: bool,
        /// `None` if its Event is missing.
        body_bytes: Option<u64>,
    }
}

impl Work<'_> {
    /// Returns up to `limit` followers for each of `heads`, in lane order.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn followers(self, heads: &[&ClaimedWorkItem], limit: u32) -> Result<Vec<Vec<Follower>>, StoreError> {
        let mut route = Vec::new();
        let mut source = Vec::new();
        // The claim sets `backlog` to the head's lanes if items wait behind it, and it may start a streak.
        for lanes in heads.iter().filter_map(|head| head.backlog) {
            match lanes.route {
                Some(lane_id) => route.push(query!(IN_ROUTE_LANE, lane_id, limit)),
                None => source.extend(lanes.source.map(|lane_id| query!(IN_SOURCE_LANE, lane_id, limit))),
            }
        }
        let mut queues: HashMap<i64, Vec<WaitingItem>> = HashMap::new();
        for item in self.store.query_all::<WaitingItem, _>(route.into_iter().chain(source)).await? {
            queues.entry(item.lane_id).or_default().push(item);
        }
        Ok(heads.iter().map(|head| select(head, &mut queues).unwrap_or_default()).collect())
    }
}

/// Takes the leading items of the head's queue that need the same executor and wait only for earlier items of the streak.
fn select(head: &ClaimedWorkItem, queues: &mut HashMap<i64, Vec<WaitingItem>>) -> Option<Vec<Follower>> {
    let lanes = head.backlog?;
    let mut queue = queues.remove(&lanes.ids().next()?)?;
    queue.sort_unstable_by_key(|item| item.lane_ordinal);
    let mut held: HashSet<i64> = lanes.ids().collect();
    let mut followers = Vec::new();
    for row in queue {
        // Each lane that it shares with an earlier item of the streak accounts for one of its blockers.
        let mut blockers_in_streak = 0;
        for id in row.lanes.ids() {
            if !held.insert(id) {
                blockers_in_streak += 1;
            }
        }
        let needs = (row.work_type, row.generation, row.queue_class);
        let is_next = row.blockers.0 == blockers_in_streak && needs == (head.work_type, head.generation, head.class);
        // A streak passes a source's state on in memory, so all of its items must see the same scopes.
        if !is_next || !row.is_eligible || row.accounts != head.accounts {
            break;
        }
        let Some(body_bytes) = row.body_bytes else { break };
        let item = ClaimedWorkItem {
            id: row.id,
            event_id: row.event_id,
            attempt: row.attempt + 1,
            failures: row.failures,
            seed_key: row.seed_key,
            origin: row.origin,
            replay: is_replay(row.ordinal),
            backlog: None,
            journal_bytes: 0,
            cancellation: Cancellation::None,
            ..head.clone()
        };
        followers.push(Follower { item, body_bytes });
    }
    Some(followers)
}
