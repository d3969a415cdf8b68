//! Lane lock order on database servers. An inconsistent order would cause deadlocks.

use forebay_core::model::pack::Coalescing;
use forebay_sql::sequences::Sequences;

use super::multi_host::start_host;
use super::*;
use crate::commit::transaction::{Transaction, TxClock, TxContext};
use crate::queue::contention::Attempt;
use crate::queue::finalize;

const ROUTE_LANE_ID: &str = "SELECT id FROM lane WHERE kind = {route_lane}";
const SOURCE_LANE_ID: &str = "SELECT id FROM lane WHERE kind = {source_lane}";

/// Builds a finish that requests a successor.
fn finish_with_successor(fixture: &Fixture, item: &ClaimedWorkItem) -> Finish {
    let lease = LeaseToken::new(fixture.now(), fixture.entropy());
    let successor = Some(SuccessorLease { lease, lease_duration: LEASE });
    Finish { successor, ..fixture.finish_request(item, done(vec![])) }
}

#[apply(local_servers)]
#[tokio::test]
async fn finish_locks_route_lanes_before_source_lanes() {
    let fixture = start_host(LeaseClock::Host).await;
    let coalescing = |key: &str| Webhook {
        coalescing: Coalescing::LatestBySource,
        ..fixture.webhook(vec![fixture.event(key, Some("repo"), key)])
    };
    fixture.deliver_strict("strict", "s-1", None).await;
    fixture.store.work().enqueue(coalescing("c-1")).await.unwrap();
    let items = fixture.claim(2).await;
    fixture.store.work().enqueue(coalescing("c-2")).await.unwrap();
    let mut holder = RawConnection::open(&fixture).await;
    let (route, source) = (holder.count(ROUTE_LANE_ID).await, holder.count(SOURCE_LANE_ID).await);

    holder.connection().begin();
    holder.count(&format!("SELECT id FROM lane WHERE id = {route} FOR UPDATE")).await;
    let mut finisher = RawConnection::open(&fixture).await;
    let mut watcher = RawConnection::open(&fixture).await;
    let mut connection = finisher.connection();
    connection.begin();
    let context = TxContext { shard_count: 2, stripe: 0, clock: TxClock::Host { jump_ms: 0 } };
    let mut tx = Transaction::new(connection, Sequences::default(), context, 0);
    let finishes = items.iter().map(|item| Attempt::last(finish_with_successor(&fixture, item))).collect();
    let mut shards = ShardSet::default();
    let check = async {
        super::interleavings::wait_for_waiters(1, &mut watcher).await;
        // `NOWAIT` fails if the waiting finish has already locked the source lane.
        holder.count(&format!("SELECT id FROM lane WHERE id = {source} FOR UPDATE NOWAIT")).await;
    };
    tokio::select! {
    _ = finalize::finish(&mut tx, &mut shards, finishes) => panic!("the route lane is locked"),
    () = check => assert_eq!(items.len(), 2),
    }
}
