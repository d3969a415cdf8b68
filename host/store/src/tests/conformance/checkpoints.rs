//! Tests of the catalog of checkpoints, the store's identity and the count of a message's uncertain attempts.

use forebay_core::model::message::AfterAttempt;

use super::publishing::{acquire, admit, record, schedule_message};
use super::*;

fn checkpoint(lease: &ShardLease, number: u64) -> CheckpointRow {
    let (shard, epoch) = (lease.shard, lease.epoch);
    CheckpointRow { shard, epoch, number, applied: 70 + number, bytes: 1 << 33, digest: [7; 32], created_at: START }
}

fn keys(rows: &[CheckpointRow]) -> Vec<(u64, u64)> {
    rows.iter().map(|row| (row.epoch, row.number)).collect()
}

#[apply(all_engines)]
#[tokio::test]
async fn checkpoints_are_pruned_and_fenced_by_lease() {
    let fixture = start().await;
    let store = &fixture.store;
    let (old, other) = (acquire(&fixture, 0).await, acquire(&fixture, 1).await);
    for number in 1..=3 {
        store.shards().record_checkpoint(old, checkpoint(&old, number), 2).await.unwrap().unwrap();
    }
    assert_eq!(keys(&store.shards().shard_checkpoints(old.shard).await.unwrap()), [(1, 3), (1, 2)]);
    let repeated = store.shards().record_checkpoint(old, checkpoint(&old, 3), 2).await.unwrap().unwrap();
    assert_eq!(keys(&repeated), [(1, 3), (1, 2)], "recording a checkpoint is idempotent");
    store.shards().record_checkpoint(other, checkpoint(&other, 1), 2).await.unwrap().unwrap();

    fixture.advance(LEASE);
    let new = acquire(&fixture, 0).await;
    assert_eq!(store.shards().record_checkpoint(old, checkpoint(&old, 4), 2).await.unwrap(), None);
    let retained = store.shards().record_checkpoint(new, checkpoint(&new, 1), 2).await.unwrap().unwrap();
    assert_eq!(keys(&retained), [(2, 1), (1, 3)]);
    assert_eq!(retained[0], checkpoint(&new, 1), "the checkpoint should round-trip");

    assert!(!store.shards().clear_checkpoints(old).await.unwrap());
    assert!(store.shards().clear_checkpoints(new).await.unwrap());
    let remaining: Vec<ShardId> = store.shards().checkpoints().await.unwrap().iter().map(|row| row.shard).collect();
    assert_eq!(remaining, [other.shard]);
}

#[apply(all_engines)]
#[tokio::test]
async fn store_identity_is_stable_and_unique() {
    // Fixtures on a server are copies of one template, so migrate the second database from scratch.
    let empty = |_| Backend::current().create_database().parse().unwrap();
    let first = start().await;
    let second = Fixture::with(|options| options.database_url = first.options.database_url.as_ref().map(empty)).await;
    let identity = first.store.identity().await.unwrap();
    assert_eq!(first.store.identity().await.unwrap(), identity);
    assert_ne!(second.store.identity().await.unwrap(), identity);
}

#[apply(all_engines)]
#[tokio::test]
async fn uncertain_attempts_accumulate_across_generations() {
    let fixture = start().await;
    let (id, lease) = schedule_message(&fixture).await;
    let count = async || fixture.store.queries().message(id).await.unwrap().unwrap().detail.uncertain_attempts;
    admit(&fixture, lease, id, 1).await;
    record(&fixture, lease, id, 1, AfterAttempt::RetryAt(START)).await;
    assert_eq!(count().await, 0);
    admit(&fixture, lease, id, 1).await;
    record(&fixture, lease, id, 2, AfterAttempt::Uncertain).await;
    assert_eq!(count().await, 1);
    fixture.store.messages().resolve(id, Resolution::Retry, START).await.unwrap();
    admit(&fixture, lease, id, 1).await;
    record(&fixture, lease, id, 3, AfterAttempt::Dead).await;
    fixture.store.messages().redrive(vec![id], START).await.unwrap();
    assert_eq!(count().await, 1, "redrive preserves the count");
}
