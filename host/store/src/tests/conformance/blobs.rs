//! The catalog of blobs: their quota, and how long they are kept.

use forebay_core::model::blob::Blob;
use forebay_core::model::ids::BlobId;
use forebay_core::model::message::AfterAttempt;
use forebay_core::model::retention::{DAY, RetentionPeriods};
use forebay_core::model::step::Operation;
use forebay_core::model::step::StepResponse;
use forebay_core::model::storage::StorageQuota;
use forebay_core::model::tenant::TenantState;

use super::execution::{Execution, children, run_with, spawn, start_with_shard, successor};
use super::flows::{answer, request};
use super::publishing::{admit, outcome};
use super::quotas::{set_tenant, usage};
use super::*;
use crate::{BlobOrigin, BlobReservation, BlobRoom, CancelMode};

/// Returns the first attempt of the first step of `run`.
pub(super) async fn origin(fixture: &Fixture, run: WorkItemId) -> BlobOrigin {
    let message = fixture.store.journals().steps(run, 0..1).await.unwrap()[0].message;
    BlobOrigin { run, step: 0, message, failed_attempts: 0 }
}

async fn begin(fixture: &Fixture, origin: BlobOrigin, needed: u64) -> (BlobId, BlobReservation) {
    let id = BlobId::new(fixture.now(), fixture.entropy());
    (id, fixture.store.blobs().begin(id, origin, BlobRoom { needed, spare: 0 }).await.unwrap())
}

pub(super) async fn store_blob(fixture: &Fixture, origin: BlobOrigin, size: u64) -> Blob {
    let blob = Blob { id: begin(fixture, origin, size).await.0, size };
    assert!(fixture.store.blobs().complete(blob).await.unwrap());
    blob
}

/// Does what a host does with the discarded blobs, and returns them.
pub(super) async fn delete_discarded(fixture: &Fixture) -> Vec<BlobId> {
    let ids = Vec::from_iter(fixture.store.blobs().discarded(None).await.unwrap().into_iter().map(|(id, _)| id));
    fixture.store.blobs().forget(&ids).await.unwrap();
    fixture.assert_counters_match().await;
    ids
}

async fn sweep(fixture: &Fixture) -> Vec<BlobId> {
    assert_eq!(fixture.store.blobs().discard_unused(None, 128).await.unwrap(), None);
    delete_discarded(fixture).await
}

async fn record(fixture: &Fixture, lease: ShardLease, message: MessageId, blob: Blob) {
    let step_outcome = Some(Ok(StepResponse { blob: Some(blob), ..StepResponse::ok("") }));
    let outcomes = vec![OutcomeRecord { step_outcome, ..answer(message) }];
    assert_eq!(fixture.store.messages().record_outcomes(lease, outcomes, START).await.unwrap(), [true]);
}

/// Lets retention delete all that has finished, and returns the blobs that become unused.
async fn purge(fixture: &Fixture) -> Vec<BlobId> {
    // The newest rows are never deleted.
    let newest = Execution::begin(fixture, None).await;
    fixture.finish(&newest.item, done(vec![fixture.message("sink", START)])).await;
    fixture.store.sequence_all().await;
    fixture.advance(100 * DAY);
    for category in RetentionCategory::ALL {
        fixture
            .store
            .retention()
            .purge(category, &RetentionPeriods::from_days(7, 7, None), PurgeScan::after(None), fixture.now())
            .await
            .unwrap();
    }
    sweep(fixture).await
}

/// Blobs count towards their tenant's storage quota from their first byte.
#[apply(all_engines)]
#[tokio::test]
async fn blob_counts_towards_the_quota_of_its_owner() {
    let fixture = start().await;
    let (store, origin) = (&fixture.store, origin(&fixture, run_with(&fixture, [request().into()]).await).await);
    let before = usage(&fixture).await;
    let quota = StorageQuota { rows: None, bytes: Some(before.bytes.cast_unsigned() + 1_000) };
    set_tenant(&fixture, TenantState::Active, quota);
    let granted = |bytes, other_bytes| BlobReservation::Granted { bytes, other_bytes };

    let (id, reservation) = begin(&fixture, origin, 100).await;
    assert_eq!(reservation, granted(100, 0));
    let room = BlobRoom { needed: 200, spare: 5_000 };
    assert_eq!(store.blobs().begin(id, origin, room).await.unwrap(), granted(600, 0));
    assert_eq!(
        store.blobs().reserve(id, BlobRoom { needed: 1_001, ..room }).await.unwrap(),
        BlobReservation::OverQuota
    );
    assert_eq!(store.blobs().find(&[id]).await.unwrap()[0].usable_by(&tenant(), &pack()), None);

    let blob = Blob { id, size: 300 };
    assert!(store.blobs().complete(blob).await.unwrap() && store.blobs().complete(blob).await.unwrap());
    let after = usage(&fixture).await;
    assert_eq!((after.rows - before.rows, after.bytes - before.bytes, after.blob_bytes), (1, 300, 300));
    let row = store.blobs().find(&[id]).await.unwrap().remove(0);
    assert_eq!(row.usable_by(&tenant(), &pack()), Some(blob));
    assert_eq!(row.usable_by(&"other".parse().unwrap(), &pack()), None);
    assert_eq!(row.usable_by(&tenant(), &"other".parse().unwrap()), None);
    assert_eq!(begin(&fixture, origin, 700).await.1, granted(700, 300));
    assert_eq!(begin(&fixture, origin, 1).await.1, BlobReservation::OverQuota);
    let deleted_run = BlobOrigin { run: WorkItemId::from_bytes([9; 16]), ..origin };
    assert_eq!(begin(&fixture, deleted_run, 0).await.1, BlobReservation::Abandoned);
}

/// A failure at any point leaks neither an object nor quota.
#[apply(all_engines)]
#[tokio::test]
async fn abandoned_attempts_leave_nothing_behind() {
    let (fixture, lease) = start_with_shard().await;
    let (store, first) = (&fixture.store, origin(&fixture, run_with(&fixture, [request().into()]).await).await);
    admit(&fixture, lease, first.message, 1).await;
    let (partial, _) = begin(&fixture, first, 10).await;
    store.blobs().set_upload(partial, "upload").await.unwrap();
    assert_eq!(sweep(&fixture).await, [], "the attempt is still in progress");

    // The next attempt discards it, but a host that is behind discards nothing.
    let kept = store_blob(&fixture, BlobOrigin { failed_attempts: 1, ..first }, 20).await;
    assert_eq!(store.blobs().discarded(None).await.unwrap(), [(partial, Some("upload".to_owned()))]);
    assert!(!store.blobs().complete(Blob { id: partial, size: 10 }).await.unwrap());
    let unrecorded = store_blob(&fixture, first, 40).await;
    assert_eq!(sweep(&fixture).await, [partial]);
    record(&fixture, lease, first.message, kept).await;
    assert_eq!(sweep(&fixture).await, [unrecorded.id]);

    let last = origin(&fixture, run_with(&fixture, [request().into()]).await).await;
    admit(&fixture, lease, last.message, 1).await;
    let (partial, _) = begin(&fixture, last, 80).await;
    store
        .messages()
        .record_outcomes(lease, vec![outcome(last.message, 1, 1, AfterAttempt::Uncertain)], START)
        .await
        .unwrap();
    assert_eq!(sweep(&fixture).await, [partial]);
    assert_eq!(usage(&fixture).await.blob_bytes, 20);
}

#[apply(all_engines)]
#[tokio::test]
async fn blob_is_not_wanted_once_its_run_is_cancelled_by_force() {
    let (fixture, lease) = start_with_shard().await;
    let (store, origin) = (&fixture.store, origin(&fixture, run_with(&fixture, [request().into()]).await).await);
    admit(&fixture, lease, origin.message, 1).await;
    let (id, _) = begin(&fixture, origin, 10).await;
    for (mode, is_wanted) in [(CancelMode::Compensate, true), (CancelMode::Force, false)] {
        store.runs().cancel(vec![origin.run], mode, fixture.now()).await.unwrap();
        assert_eq!(store.blobs().is_wanted(id).await.unwrap(), is_wanted);
    }
}

/// A blob is kept until all of these have been deleted: the execution that stored it, that execution's replays, and all
/// of its ancestors and their descendants. Successors and timers do not count among those.
#[apply(all_engines)]
#[tokio::test]
async fn blob_is_kept_until_its_whole_family_is_deleted() {
    let (fixture, lease) = start_with_shard().await;
    let parent = run_with(&fixture, [request().into(), spawn(None)]).await;
    let child = children(&fixture, parent).await[0];
    Execution::claim(&fixture, child).await.start([request().into()]).suspend().await;
    let mut ids = Vec::new();
    for run in [parent, child] {
        let origin = origin(&fixture, run).await;
        admit(&fixture, lease, origin.message, 1).await;
        let blob = store_blob(&fixture, origin, 10).await;
        record(&fixture, lease, origin.message, blob).await;
        ids.push(blob.id);
    }
    Execution::resume(&fixture, parent).await.complete("1").await;
    // The grandchild is started by a replay.
    Execution::resume(&fixture, child).await.fail().await;
    let replay = fixture.replay_first(child).await;
    let mut execution = Execution::resume(&fixture, replay).await;
    assert!(execution.receive().is_some());
    execution.start([spawn(None)]).complete("1").await;
    let grandchild = children(&fixture, replay).await[0];
    // The newest replay is never deleted.
    fixture.replay(Execution::begin(&fixture, None).await.fail().await).await;

    assert_eq!(purge(&fixture).await, []);
    Execution::claim(&fixture, grandchild).await.complete("1").await;
    ids.sort_unstable();
    // One pass deletes the expired root with its child, and the next the grandchild.
    for (deleted, discarded) in [(vec![parent, child], Vec::new()), (vec![grandchild], ids)] {
        assert!(fixture.store.blobs().pack_of_run(grandchild).await.unwrap().is_some());
        assert_eq!(purge(&fixture).await, discarded);
        for run in deleted {
            assert_eq!(fixture.store.blobs().pack_of_run(run).await.unwrap(), None);
        }
    }
    assert_eq!(usage(&fixture).await.blob_bytes, 0);
}

/// A blob is kept as long as any execution that has received its ID in an input, a result, a signal or a timer's
/// payload.
#[apply(all_engines)]
#[tokio::test]
async fn blob_is_kept_for_the_successors_whose_input_names_it() {
    let (fixture, lease) = start_with_shard().await;
    // The run that begins a chain is kept with its blobs.
    let root = Execution::begin(&fixture, None).await.start([successor(None)]).complete("null").await;
    let first =
        Execution::claim(&fixture, children(&fixture, root).await[0]).await.start([request().into()]).suspend().await;
    let origin = origin(&fixture, first).await;
    admit(&fixture, lease, origin.message, 1).await;
    let blob = store_blob(&fixture, origin, 10).await;
    record(&fixture, lease, origin.message, blob).await;
    let mut passing = successor(None);
    if let Operation::Child(child) = &mut passing {
        child.input = format!(r#"{{"id":"{}"}}"#, blob.id).into();
    }
    let mut run = first;
    for _ in 0..2 {
        let ended = Execution::resume(&fixture, run).await.start([passing.clone()]).complete("null").await;
        run = children(&fixture, ended).await[0];
        assert_eq!(purge(&fixture).await, []);
        assert_eq!(fixture.store.blobs().pack_of_run(ended).await.unwrap(), None);
    }
    Execution::claim(&fixture, run).await.start([successor(None)]).complete("null").await;
    assert_eq!(purge(&fixture).await, [blob.id]);
}
