//! Tests for restoring a shard from a checkpoint, a stale local index or SQL.

use std::path::Path;

use forebay_api::{RestoredFrom, ShardView};
use forebay_core::model::destination_lane::Gate;
use forebay_core::model::message::AfterAttempt;
use forebay_store::testing::RawConnection;
use forebay_store::{Admission, AdmissionRequest, CancelOutcome, OutcomeRecord, ShardLease};

use super::*;
use crate::tests::failpoint::{self, WritePhase};

pub(super) const SHARD: ShardId = ShardId(0);
const HOUR: Duration = Duration::from_secs(3_600);

pub(super) fn index_path(harness: &Harness) -> PathBuf {
    harness.fixture.directory.path().join("timeline/shard-00000")
}

pub(super) async fn create_checkpoint(host: &TestHost) -> CheckpointRow {
    match host.timeline.checkpoint(SHARD).await {
        CheckpointOutcome::Created(row) => row,
        other => panic!("{other:?}"),
    }
}

pub(super) async fn view(host: &TestHost) -> ShardView {
    loop {
        if let Some((view, _)) = host.timeline.inspect().await.pop() {
            return view;
        }
        // The session is restarting.
        host.wait_until_active().await;
    }
}

/// Emits messages due in an hour and waits until they are indexed.
async fn emit_indexed(harness: &mut Harness, count: usize) -> Vec<MessageId> {
    let due_at = harness.now() + HOUR;
    let ids = harness.emit((0..count).map(|_| harness.message("ok", due_at)).collect()).await;
    harness.barrier().await;
    ids
}

/// Advances by an hour and asserts that exactly `ids` are delivered.
async fn assert_all_delivered(harness: &mut Harness, host: &TestHost, mut ids: Vec<MessageId>) {
    host.advance(HOUR);
    ids.sort();
    assert_eq!(harness.receiver.next_sorted(ids.len()).await, ids);
    harness.barrier().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_from_checkpoint_reads_only_later_rows() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let mut ids = emit_indexed(&mut harness, 1_000).await;
    let checkpoint = create_checkpoint(&host).await;
    assert!(checkpoint.applied >= 1_000, "{checkpoint:?}");
    // After the checkpoint, add messages and cancel one that it contains.
    ids.extend(emit_indexed(&mut harness, 20).await);
    let cancelled = ids.swap_remove(7);
    harness.store.messages().cancel(cancelled, harness.now()).await.unwrap();
    host.stop().await;
    std::fs::remove_dir_all(index_path(&harness)).unwrap();

    let host = harness.start().await;
    let view = view(&host).await;
    assert_eq!((view.restored_from, view.pending), (RestoredFrom::Checkpoint, 1_019));
    assert!(view.rows_read <= 30, "{} rows were read", view.rows_read);
    assert_all_delivered(&mut harness, &host, ids).await;
    assert_eq!(harness.entry(cancelled).await.state, MessageState::Cancelled);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn terminal_rows_keep_index_and_checkpoint_reusable() {
    let mut harness = Harness::new().await;
    harness.add_destination("keyed", "ok", |destination| destination.ordering = Ordering::Exact);
    let keyed_message =
        |key: &str, due_at| NewMessage { ordering_key: Some(key.to_owned()), ..harness.message("keyed", due_at) };
    let due_at = harness.now() + HOUR;
    let host = harness.start().await;
    host.stop().await;
    // The first feed page holds two keys with only cancelled messages and one with a live message.
    let cancelled = harness.emit(vec![keyed_message("a", due_at), keyed_message("b", due_at)]).await;
    for id in cancelled {
        assert_eq!(harness.store.messages().cancel(id, harness.now()).await.unwrap(), CancelOutcome::Cancelled);
    }
    let live = harness.emit(vec![keyed_message("c", due_at)]).await;
    for delete_index in [false, true, false] {
        if delete_index {
            std::fs::remove_dir_all(index_path(&harness)).unwrap();
        }
        let host = harness.start().await;
        harness.barrier().await;
        let expected = if delete_index { RestoredFrom::Checkpoint } else { RestoredFrom::Local };
        assert_eq!(view(&host).await.restored_from, expected);
        create_checkpoint(&host).await;
        host.stop().await;
    }
    let host = harness.start().await;
    assert_all_delivered(&mut harness, &host, live).await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rebuilds_from_sql_without_index_or_checkpoint() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let ids = emit_indexed(&mut harness, 1_000).await;
    create_checkpoint(&host).await;
    host.stop().await;
    std::fs::remove_dir_all(index_path(&harness)).unwrap();
    std::fs::remove_dir_all(&harness.checkpoint_dir).unwrap();

    let host = harness.start().await;
    let view = view(&host).await;
    assert_eq!((view.restored_from, view.pending), (RestoredFrom::Store, 1_000));
    assert!(view.rows_read >= 1_000, "{} rows were read", view.rows_read);
    assert_all_delivered(&mut harness, &host, ids).await;
    host.stop().await;
}

/// Lists all files under `dir` recursively, sorted by path.
fn list_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { files.extend(list_files(&path)) } else { files.push(path) }
    }
    files.sort();
    files
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_checkpoint_falls_back_to_sql() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let ids = emit_indexed(&mut harness, 200).await;
    create_checkpoint(&host).await;
    host.stop().await;
    std::fs::remove_dir_all(index_path(&harness)).unwrap();
    for file in list_files(&harness.checkpoint_dir)
        .iter()
        .filter(|file| file.extension().is_some_and(|extension| extension == "file"))
    {
        let mut bytes = std::fs::read(file).unwrap();
        let middle = bytes.len() / 2;
        if let Some(byte) = bytes.get_mut(middle) {
            *byte ^= 0x10;
        }
        std::fs::write(file, bytes).unwrap();
    }
    let host = harness.start().await;
    assert_eq!(view(&host).await.restored_from, RestoredFrom::Store);
    assert_all_delivered(&mut harness, &host, ids).await;
    host.stop().await;
}

/// Messages that another owner attempts after the checkpoint.
struct Scenario {
    published: MessageId,
    /// Fails, with its retry due in an hour.
    retried: MessageId,
    /// Messages of one ordered lane. The first becomes uncertain.
    ordered_ids: Vec<MessageId>,
}

/// Emits the scenario's messages, due in ten seconds, and waits until they are indexed.
async fn prepare(harness: &mut Harness) -> Scenario {
    let due_at = harness.now() + 10 * SECOND;
    let ordered =
        |harness: &Harness| NewMessage { ordering_key: Some("one".to_owned()), ..harness.message("ordered", due_at) };
    let ordered_ids = harness.emit((0..3).map(|_| ordered(harness)).collect()).await;
    let published = harness.emit_one("ok", due_at).await;
    let retried = harness.emit_one("ok", due_at).await;
    harness.barrier().await;
    Scenario { published, retried, ordered_ids }
}

/// Simulates another host that acquires the shard, records outcomes and releases it.
async fn run_other_owner(harness: &Harness, scenario: &Scenario) {
    harness.clock.advance(2 * LEASE);
    let host_id = harness.fixture.host_id();
    let lease: ShardLease =
        harness.store.shards().acquire(SHARD, host_id, SECOND, harness.now()).await.unwrap().unwrap();
    let ids = [scenario.published, scenario.retried, scenario.ordered_ids[0]];
    let requests = ids.iter().map(|id| AdmissionRequest { id: *id, generation: 1 }).collect();
    let admissions = harness.store.messages().admit(lease, requests, harness.now()).await.unwrap();
    assert!(admissions.iter().all(|admission| *admission == Admission::Admitted { attempt: 1 }), "{admissions:?}");
    let transitions = [AfterAttempt::Published, AfterAttempt::RetryAt(harness.now() + HOUR), AfterAttempt::Uncertain];
    let outcomes = ids.into_iter().zip(transitions).map(|(id, after)| OutcomeRecord {
        id,
        generation: 1,
        attempt: 1,
        after,
        uncertain: after == AfterAttempt::Uncertain,
        refunded: false,
        status: None,
        error: None,
        trace: None,
        step_outcome: None,
        rejected_with: None,
        ended_at: START,
    });
    let recorded = harness.store.messages().record_outcomes(lease, outcomes.collect(), harness.now()).await.unwrap();
    assert_eq!(recorded, [true; 3]);
    harness.store.shards().release(lease).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoint_is_reconciled_with_later_outcomes() {
    let mut harness = Harness::new().await;
    harness.add_destination("ordered", "ok", |destination| destination.ordering = Ordering::Exact);
    let host = harness.start().await;
    let scenario = prepare(&mut harness).await;
    let later = emit_indexed(&mut harness, 500).await;
    create_checkpoint(&host).await;
    host.stop().await;
    run_other_owner(&harness, &scenario).await;
    std::fs::remove_dir_all(index_path(&harness)).unwrap();

    let host = harness.start().await;
    // Reconciliation removes the published message and keeps the others queued.
    let is_reconciled = async || {
        let view = view(&host).await;
        assert_eq!(view.restored_from, RestoredFrom::Checkpoint);
        assert!(view.rows_read <= 20, "{} rows were read", view.rows_read);
        view.pending == 500 + 1 + 3
    };
    wait_until(is_reconciled).await;
    assert_scenario_completes(&mut harness, &host, scenario, later).await;
    host.stop().await;
}

/// Asserts that the uncertain head blocks its lane until resolved, and that the retry is not sent early.
async fn assert_scenario_completes(harness: &mut Harness, host: &TestHost, scenario: Scenario, later: Vec<MessageId>) {
    harness.barrier().await;
    harness
        .store
        .messages()
        .resolve(scenario.ordered_ids[0], forebay_core::model::message::Resolution::Published, harness.now())
        .await
        .unwrap();
    assert_eq!([harness.receiver.next().await, harness.receiver.next().await], scenario.ordered_ids[1..]);
    let mut rest = later;
    rest.push(scenario.retried);
    assert_all_delivered(harness, host, rest).await;
    harness.wait_for_state(scenario.retried, MessageState::Published).await;
    assert_eq!(harness.entry(scenario.retried).await.attempt, 2);
    assert_eq!(harness.entry(scenario.published).await.attempt, 1, "published message should not be resent");
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpointed_claim_is_resolved_from_store() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let id = harness.emit_one("hold", harness.now()).await;
    harness.receiver.wait_for_hanging(1).await;
    create_checkpoint(&host).await;
    harness.receiver.release();
    assert_eq!(harness.receiver.next().await, id);
    harness.wait_for_state(id, MessageState::Published).await;
    host.stop().await;
    std::fs::remove_dir_all(index_path(&harness)).unwrap();

    let host = harness.start().await;
    let view = view(&host).await;
    assert_eq!((view.restored_from, view.pending, view.in_flight), (RestoredFrom::Checkpoint, 0, 0));
    harness.barrier().await;
    assert_eq!(harness.entry(id).await.attempt, 1);
    host.stop().await;
}

/// Restores from a checkpoint with a failpoint armed and verifies recovery. Returns `true` if it triggered.
async fn crash_while_restoring(batches: usize, phase: WritePhase) -> bool {
    let mut harness = Harness::new().await;
    harness.add_destination("ordered", "ok", |destination| destination.ordering = Ordering::Exact);
    let host = harness.start().await;
    let scenario = prepare(&mut harness).await;
    create_checkpoint(&host).await;
    host.stop().await;
    run_other_owner(&harness, &scenario).await;
    std::fs::remove_dir_all(index_path(&harness)).unwrap();

    failpoint::arm_crash(&index_path(&harness), batches, phase);
    let host = harness.start_with("timeline", Arc::clone(&harness.clock), 16).await;
    let reconciled = async {
        host.wait_until_active().await;
        wait_until(async || view(&host).await.pending == 1 + 3).await;
    };
    tokio::select! {
        () = reconciled => {}
        () = host.timeline.stopped() => {}
    }
    let crashed = !failpoint::disarm(&index_path(&harness));
    host.stop().await;

    harness.clock.advance(2 * LEASE);
    let host = harness.start().await;
    harness.barrier().await;
    let context = format!("{phase:?} batch {batches}");
    assert_eq!(harness.entry(scenario.retried).await.attempt, 1, "{context}: retry is not due yet");
    assert_eq!(harness.entry(scenario.published).await.attempt, 1, "{context}");
    harness
        .store
        .messages()
        .resolve(scenario.ordered_ids[0], forebay_core::model::message::Resolution::Published, harness.now())
        .await
        .unwrap();
    assert_eq!([harness.receiver.next().await, harness.receiver.next().await], scenario.ordered_ids[1..], "{context}");
    assert_all_delivered(&mut harness, &host, vec![scenario.retried]).await;
    host.stop().await;
    crashed
}

#[tokio::test(flavor = "multi_thread")]
async fn periodic_checkpoints_skip_unchanged_index() {
    let mut harness = Harness::new().await;
    harness.checkpoint_interval = Some(60 * SECOND);
    let host = harness.start().await;
    emit_indexed(&mut harness, 10).await;
    // Wait for the barrier's outcome, so that the index stops changing.
    let is_settled = async || view(&host).await.in_flight == 0;
    wait_until(is_settled).await;
    assert_eq!(harness.store.shards().shard_checkpoints(SHARD).await.unwrap(), []);
    let count = async |count: usize| {
        wait_until(async || {
            host.timeline.wake();
            harness.store.shards().shard_checkpoints(SHARD).await.unwrap().len() == count
        })
        .await;
    };
    host.advance(60 * SECOND);
    count(1).await;
    // An unchanged index gets no periodic checkpoint, so the manual one is number 2.
    host.advance(60 * SECOND);
    view(&host).await;
    host.advance(60 * SECOND);
    view(&host).await;
    let manual = create_checkpoint(&host).await;
    assert_eq!(manual.number, 2);
    emit_indexed(&mut harness, 10).await;
    wait_until(is_settled).await;
    host.advance(60 * SECOND);
    wait_until(async || {
        host.timeline.wake();
        harness.store.shards().shard_checkpoints(SHARD).await.unwrap()[0].number == 3
    })
    .await;
    assert_eq!(
        harness.store.shards().shard_checkpoints(SHARD).await.unwrap().len(),
        2,
        "only two checkpoints are retained"
    );
    host.stop().await;
}

/// Simulates a host that acquires the lease but never opens the index.
async fn acquire_and_crash(harness: &Harness) {
    let host_id = harness.fixture.host_id();
    let lease = harness.store.shards().acquire(SHARD, host_id, SECOND, harness.now()).await.unwrap();
    assert!(lease.is_some());
    harness.clock.advance(2 * LEASE);
}

#[tokio::test(flavor = "multi_thread")]
async fn skipped_epochs_do_not_force_a_rebuild() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let mut ids = emit_indexed(&mut harness, 1_000).await;
    host.stop().await;
    acquire_and_crash(&harness).await;
    acquire_and_crash(&harness).await;
    ids.extend(emit_unindexed(&harness, 3).await);

    let host = harness.start().await;
    let view = view(&host).await;
    assert_eq!((view.restored_from, view.pending), (RestoredFrom::Local, 1_003));
    assert!(view.rows_read <= 10, "{} rows were read", view.rows_read);
    assert_all_delivered(&mut harness, &host, ids).await;
    host.stop().await;
}

/// Emits messages due in an hour without waiting for them to be indexed.
async fn emit_unindexed(harness: &Harness, count: usize) -> Vec<MessageId> {
    let due_at = harness.now() + HOUR;
    harness.emit((0..count).map(|_| harness.message("ok", due_at)).collect()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_local_index_is_reused_and_reconciled() {
    let mut harness = Harness::new().await;
    harness.add_destination("ordered", "ok", |destination| destination.ordering = Ordering::Exact);
    let host = harness.start().await;
    let scenario = prepare(&mut harness).await;
    let later = emit_indexed(&mut harness, 500).await;
    host.stop().await;
    run_other_owner(&harness, &scenario).await;

    let host = harness.start().await;
    let is_reconciled = async || {
        let view = view(&host).await;
        assert_eq!(view.restored_from, RestoredFrom::Local);
        assert!(view.rows_read <= 20, "{} rows were read", view.rows_read);
        view.pending == 500 + 1 + 3
    };
    wait_until(is_reconciled).await;
    assert_scenario_completes(&mut harness, &host, scenario, later).await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_lanes_are_not_reconciled_until_opened() {
    let mut harness = Harness::new().await;
    harness.add_destination("paused", "ok", |_| {});
    harness.set_gate("paused", None, Gate::Paused).await;
    let host = harness.start().await;
    let paused = harness.emit((0..700).map(|_| harness.message("paused", harness.now())).collect()).await;
    harness.barrier().await;
    wait_until(async || view(&host).await.in_flight == 0).await;
    host.stop().await;
    // A clean index needs no reconciliation. After another owner, only the lanes being served do.
    for had_other_owner in [false, true] {
        if had_other_owner {
            acquire_and_crash(&harness).await;
        }
        let host = harness.start().await;
        harness.barrier().await;
        let view = view(&host).await;
        assert_eq!((view.restored_from, view.pending), (RestoredFrom::Local, 700));
        assert!(view.rows_read <= 20, "{} rows were read", view.rows_read);
        wait_until(async || self::view(&host).await.in_flight == 0).await;
        host.stop().await;
    }
    acquire_and_crash(&harness).await;
    let host = harness.start().await;
    harness.set_gate("paused", None, Gate::Open).await;
    let mut paused = paused;
    paused.sort();
    assert_eq!(harness.receiver.next_sorted(700).await, paused, "all pages should be reconciled and sent");
    harness.barrier().await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn suspect_checkpoint_is_not_restored_if_it_cannot_be_discarded() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let ids = emit_indexed(&mut harness, 10).await;
    create_checkpoint(&host).await;
    host.stop().await;
    std::fs::write(index_path(&harness).join("CURRENT"), "corrupt").unwrap();
    let mut connection = RawConnection::open(&harness.fixture).await;
    let refuse = "CREATE TRIGGER refuse BEFORE DELETE ON shard_checkpoint BEGIN SELECT RAISE(ABORT, 'refused'); END";
    connection.execute(refuse).await;

    let host = harness.start().await;
    assert_eq!(view(&host).await.restored_from, RestoredFrom::Store);
    assert_all_delivered(&mut harness, &host, ids).await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn start_deletes_temporary_copies_and_indexes_of_removed_shards() {
    let harness = Harness::new().await;
    harness.start().await.stop().await;
    let path = |name: &str| index_path(&harness).with_file_name(name);
    let leftovers = ["shard-00000.copy", "shard-00000.copy.tmp", "shard-00000.download", "shard-00001"];
    let others = ["shard-00000.corrupt-1-0", "lost+found"];
    for name in leftovers.iter().chain(&others) {
        std::fs::create_dir(path(name)).unwrap();
        std::fs::write(path(name).join("000001.sst"), "table").unwrap();
    }

    let host = harness.start().await;
    assert_eq!(view(&host).await.restored_from, RestoredFrom::Local);
    assert_eq!(leftovers.map(|name| path(name).exists()), [false; 4]);
    assert_eq!(others.map(|name| path(name).exists()), [true; 2]);
    host.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn crash_at_any_restore_batch_loses_nothing() {
        for phase in [WritePhase::Before, WritePhase::After] {
            let mut batches = 0;
            while crash_while_restoring(batches, phase).await {
                batches += 1;
                assert!(batches < 32, "restore should take fewer than 32 batches");
            }
            assert!(batches >= 2, "only {batches} crash points were tested");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn index_file_corruption_causes_no_loss_or_early_send() {
        let mut harness = Harness::new().await;
        let host = harness.start().await;
        let ids = emit_indexed(&mut harness, 300).await;
        host.stop().await;
        let mut rebuilds = 0;
        for round in 0..12_usize {
            let mut files = list_files(&index_path(&harness));
            files.retain(|file| {
                let name = file.file_name().unwrap().to_str().unwrap();
                name.ends_with(".sst") || name.ends_with(".log") || name.starts_with("MANIFEST") || name == "CURRENT"
            });
            files.retain(|file| std::fs::metadata(file).unwrap().len() > 0);
            let file = &files[round % files.len()];
            let mut bytes = std::fs::read(file).unwrap();
            let offset = bytes.len() * (round * 5 % 12) / 12;
            bytes[offset] ^= 0x04;
            std::fs::write(file, bytes).unwrap();

            let host = harness.start().await;
            let view = view(&host).await;
            assert_eq!(view.pending, 300, "{} at {offset}", file.display());
            rebuilds += usize::from(view.restored_from == RestoredFrom::Store);
            harness.barrier().await;
            host.stop().await;
        }
        assert!(rebuilds > 0, "no corruption was detected");
        let dir = harness.fixture.directory.path().join("timeline");
        let quarantined = std::fs::read_dir(dir)
            .unwrap()
            .filter(|entry| entry.as_ref().unwrap().file_name().to_str().unwrap().contains(".corrupt-"));
        assert!((1..=2).contains(&quarantined.count()), "the newest corrupt indexes should be quarantined");
        let host = harness.start().await;
        host.advance(HOUR);
        // Latent corruption may restart the shard now. Keep advancing so that its clock can stabilize.
        let mut arrived = Vec::new();
        wait_until(async || {
            host.advance(SECOND / 10);
            while let Ok((id, _)) = harness.receiver.received.try_recv() {
                arrived.push(id);
            }
            arrived.len() >= ids.len()
        })
        .await;
        arrived.sort();
        assert_eq!(arrived, ids);
        host.stop().await;
    }
}
