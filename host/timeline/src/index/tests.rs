//! Tests of a shard's RocksDB index of queued messages: its order, its persistence, and the bounds on its writes and
//! memory.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination_lane::{LaneName, OrderingDomain};
use forebay_store::ShardId;
use forebay_testkit::paths::scratch_directory;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rocksdb::WriteBatch;
use tempfile::TempDir;

use super::*;
use crate::database::MemoryBudget;
use crate::tests::failpoint::{self, WritePhase};
use crate::values::EntryState;

const SHARD: ShardId = ShardId(3);
const DUE_AT: Timestamp = Timestamp::from_millis(1_700_000_000_000);

fn memory() -> MemoryBudget {
    MemoryBudget::new(1 << 20)
}

fn owner(epoch: u64) -> Owner {
    Owner { shard: SHARD, epoch }
}

fn create_index(dir: &TempDir) -> Index {
    Index::create(&dir.path().join("shard"), &memory(), owner(1)).unwrap()
}

fn reopen(dir: &TempDir, epoch: u64, feed_end: u64) -> Result<Index, RebuildReason> {
    Index::open(&dir.path().join("shard"), &memory(), owner(epoch), FeedBounds { trimmed: 0, end: feed_end })
}

fn name(destination: &str) -> LaneName {
    LaneName {
        tenant: "acme".parse().unwrap(),
        destination: destination.parse().unwrap(),
        connection: ConnectionNumber::FIRST,
        ordering: OrderingDomain::Unordered,
    }
}

fn entry(lane: LaneNumber, number: u64) -> Entry {
    let mut id = [0; 16];
    id[8..].copy_from_slice(&number.to_be_bytes());
    Entry {
        id: MessageId::from_bytes(id),
        lane,
        seq: number,
        generation: 1,
        bytes: 100,
        eligible_at: DUE_AT + Duration::from_millis(number),
        expire_at: Some(DUE_AT + Duration::from_secs(number)),
        order: None,
        is_read: number.is_multiple_of(2),
        head_start_ms: 0,
        ranked_attempts: 0,
        fingerprint: None,
        state: EntryState::Queued,
        retried: false,
    }
}

/// Queues the given messages in lane `sink` and updates its ready time.
fn schedule(index: &mut Index, numbers: impl Iterator<Item = u64>) -> LaneNumber {
    let mut batch = index.begin();
    let lane = batch.get_or_create_lane(&name("sink"));
    for number in numbers {
        batch.schedule(&entry(lane, number));
    }
    commit(batch);
    lane
}

/// Commits a batch, setting ready times as the scheduler would for unblocked lanes.
fn commit(mut batch: IndexBatch<'_>) {
    for number in batch.dirty_lanes() {
        let at = batch.lane(number).eligible_from();
        batch.set_ready(number, at);
    }
    batch.commit().unwrap();
}

/// Returns the sequence numbers in a queue, read from RocksDB rather than the cache.
fn queued_seqs(index: &Index, lane: LaneNumber) -> Vec<u64> {
    index.entries_after(lane, None, 1_000).unwrap().iter().map(|entry| entry.seq).collect()
}

fn count_keys(index: &Index, family: ColumnFamily) -> usize {
    let mut scan = index.database.scan(family, &[], vec![0xff]);
    let mut keys = 0;
    while scan.peek(|_, _| Some(())).unwrap().is_some() {
        keys += 1;
        scan.advance();
    }
    keys
}

fn ready(index: &Index) -> Vec<(Timestamp, LaneNumber)> {
    index.ready((Timestamp::from_millis(0), LaneNumber(0)), Timestamp::MAX, 100).items
}

#[test]
fn writes_per_message_are_independent_of_backlog() {
    let dir = scratch_directory();
    let mut index = create_index(&dir);
    let mut changes_before = None;
    for backlog in [0, 1_000, 10_000] {
        let lane = schedule(&mut index, backlog..backlog + 1);
        schedule(&mut index, backlog + 1..(backlog * 10).max(1_000));
        let claimed = entry(lane, backlog);
        let mut changes = Vec::new();
        for change in [
            |batch: &mut IndexBatch<'_>, entry: &Entry| batch.claim(entry).unwrap(),
            |batch: &mut IndexBatch<'_>, entry: &Entry| batch.requeue(1, entry, DUE_AT),
            |batch: &mut IndexBatch<'_>, entry: &Entry| {
                batch.remove(&Entry { eligible_at: DUE_AT, ..*entry }).unwrap();
            },
        ] {
            let mut batch = index.begin();
            change(&mut batch, &claimed);
            changes.push(batch.write_count());
            commit(batch);
        }
        assert!(changes.iter().all(|changes| *changes <= 4), "{changes:?}");
        assert_eq!(*changes_before.get_or_insert(changes.clone()), changes);
    }
}

#[test]
fn memory_scales_with_lanes_not_messages() {
    let dir = scratch_directory();
    let mut index = create_index(&dir);
    for chunk in 0..10 {
        schedule(&mut index, chunk * 1_000..(chunk + 1) * 1_000);
    }
    assert_eq!((index.lanes().len(), index.lanes()[0].pending()), (1, 10_000));
    // One DUE key and one EXPIRY key per message.
    assert_eq!(count_keys(&index, ColumnFamily::Timeline), 20_000);
    assert_eq!(ready(&index).len(), 1);
    assert_eq!(count_keys(&index, ColumnFamily::Id), 10_000);
    assert_eq!(count_keys(&index, ColumnFamily::Meta), 2);
}

#[test]
fn queue_is_sorted_by_eligibility_and_survives_reopen() {
    let dir = scratch_directory();
    let mut index = create_index(&dir);
    let lane = schedule(&mut index, [5, 2, 9, 1].into_iter());
    let mut batch = index.begin();
    batch.claim(&entry(lane, 1)).unwrap();
    batch.set_applied(9);
    commit(batch);
    assert_eq!(queued_seqs(&index, lane), [2, 5, 9]);
    drop(index);

    let index = reopen(&dir, 2, 9).unwrap();
    assert_eq!(queued_seqs(&index, lane), [2, 5, 9]);
    assert_eq!(index.applied(), 9);
    assert_eq!(index.in_flight().unwrap(), [(1, entry(lane, 1).claim_key())]);
    assert_eq!((index.lanes()[0].pending(), index.lanes()[0].eligible_from()), (3, Some(entry(lane, 2).eligible_at)));
}

#[test]
fn nonempty_lane_is_in_ready_set_exactly_once() {
    let dir = scratch_directory();
    let mut index = create_index(&dir);
    let lane = schedule(&mut index, [4, 3].into_iter());
    assert_eq!(ready(&index), [(entry(lane, 3).eligible_at, lane)]);
    schedule(&mut index, [1].into_iter());
    assert_eq!(ready(&index), [(entry(lane, 1).eligible_at, lane)]);
    for number in [1, 3, 4] {
        let mut batch = index.begin();
        batch.remove(&entry(lane, number)).unwrap();
        commit(batch);
        assert_eq!(ready(&index).len(), usize::from(number != 4), "after {number}");
    }
    assert_eq!(count_keys(&index, ColumnFamily::Timeline), 0);
    assert_eq!(count_keys(&index, ColumnFamily::Id), 0);
}

#[test]
fn expiry_scan_is_bounded_and_reports_more() {
    let dir = scratch_directory();
    let mut index = create_index(&dir);
    schedule(&mut index, 0..10);
    let until = DUE_AT + Duration::from_secs(7);
    let page = index.expiring(until, 3).unwrap();
    assert_eq!((page.items.len(), page.has_more, page.next_at), (3, true, None));
    let page = index.expiring(until, 100).unwrap();
    let next_at = Some(DUE_AT + Duration::from_secs(8));
    assert_eq!((page.items.len(), page.has_more, page.next_at), (8, false, next_at));
    assert_eq!(index.expiring(Timestamp::from_millis(0), 100).unwrap().next_at, Some(DUE_AT));
}

#[test]
fn empty_batch_writes_nothing() {
    let dir = scratch_directory();
    let mut index = create_index(&dir);
    let lane = schedule(&mut index, 0..1);
    let mut batch = index.begin();
    batch.mark_dirty(lane);
    batch.set_applied(0);
    for number in batch.dirty_lanes() {
        let at = batch.lane(number).eligible_from();
        batch.set_ready(number, at);
    }
    assert_eq!(batch.write_count(), 0);
    batch.commit().unwrap();
}

#[test]
fn empty_lanes_keep_their_numbers_after_reopen() {
    let dir = scratch_directory();
    let mut index = create_index(&dir);
    let mut batch = index.begin();
    let numbers = ["first", "second", "third"].map(|destination| batch.get_or_create_lane(&name(destination)));
    batch.schedule(&entry(numbers[2], 1));
    commit(batch);
    drop(index);
    let mut index = reopen(&dir, 2, 100).unwrap();
    let mut batch = index.begin();
    assert_eq!(["first", "second", "third"].map(|destination| batch.get_or_create_lane(&name(destination))), numbers);
    drop(batch);
    assert_eq!(queued_seqs(&index, numbers[2]), [1]);
}

#[test]
fn corrupt_values_are_detected() {
    type KeyFn = fn(LaneNumber) -> Vec<u8>;
    let cases: [(ColumnFamily, KeyFn); 3] = [
        (ColumnFamily::Timeline, |lane| keys::due(lane, entry(lane, 1).position())),
        (ColumnFamily::Id, |lane| keys::entry(entry(lane, 1).id)),
        (ColumnFamily::Meta, keys::lane),
    ];
    for (family, key) in cases {
        let dir = scratch_directory();
        let mut index = create_index(&dir);
        let lane = schedule(&mut index, 1..2);
        // Flip one bit in the last byte of the frame.
        let mut batch = WriteBatch::new();
        let mut value = index.database.get_raw(family, &key(lane));
        let last = value.len() - 1;
        value[last] ^= 1;
        index.database.put_raw(&mut batch, family, &key(lane), &value);
        index.database.write(batch).unwrap();

        let read_all = |index: &mut Index| -> Result<(), IndexError> {
            index.entry(entry(lane, 1).id)?;
            index.lanes.get_mut(lane).queue.clear_cache();
            index.head(lane).map(|_| ())
        };
        match family {
            ColumnFamily::Meta => {}
            ColumnFamily::Timeline | ColumnFamily::Id | ColumnFamily::InFlight => {
                assert!(matches!(read_all(&mut index), Err(IndexError::Corrupt { .. })), "{family:?}");
            }
        }
        drop(index);
        let is_detected = match reopen(&dir, 2, 0) {
            Ok(mut index) => read_all(&mut index).is_err(),
            Err(reason) => reason == RebuildReason::Corrupt,
        };
        assert!(is_detected, "{family:?}");
    }
}

#[test]
fn open_rejects_incompatible_index() {
    let dir = scratch_directory();
    assert_eq!(reopen(&dir, 1, 0).err(), Some(RebuildReason::Missing));
    let mut index = create_index(&dir);
    let mut batch = index.begin();
    batch.set_applied(7);
    batch.commit().unwrap();
    drop(index);
    assert_eq!(
        reopen(&dir, 1, 7).err(),
        Some(RebuildReason::EpochMismatch),
        "index epoch must be older than the owner's"
    );
    assert_eq!(reopen(&dir, 2, 6).err(), Some(RebuildReason::AheadOfStore));
    let path = dir.path().join("shard");
    let feed = FeedBounds { trimmed: 7, end: 7 };
    let trimmed_feed = FeedBounds { trimmed: 8, end: 9 };
    assert_eq!(Index::open(&path, &memory(), owner(2), trimmed_feed).err(), Some(RebuildReason::Trimmed));
    let other_shard = Owner { shard: ShardId(4), ..owner(2) };
    assert_eq!(Index::open(&path, &memory(), other_shard, feed).err(), Some(RebuildReason::VersionMismatch));
    assert_eq!(reopen(&dir, 2, 7).unwrap().applied(), 7);
    let mut index = reopen(&dir, 5, 7).expect("skipped epochs are allowed");
    assert!(!index.is_from_previous_epoch(5));
    index.set_epoch(5).unwrap();
    drop(index);
    assert_eq!(reopen(&dir, 5, 7).err(), Some(RebuildReason::EpochMismatch), "index is already at epoch 5");

    let mut batch = WriteBatch::new();
    let database = Database::open(&path, &memory()).unwrap();
    database.put(&mut batch, ColumnFamily::Meta, &keys::state(), &[keys::VERSION + 1, 0, 0]);
    database.write(batch).unwrap();
    drop(database);
    assert_eq!(reopen(&dir, 6, 7).err(), Some(RebuildReason::VersionMismatch));
    std::fs::write(path.join("CURRENT"), "garbage").unwrap();
    assert_eq!(reopen(&dir, 6, 7).err(), Some(RebuildReason::Corrupt));
    assert_eq!(Index::create(&path, &memory(), owner(6)).unwrap().applied(), 0);
}

/// Destroys the database at `path`, and returns the names of its files in the order of their deletion.
#[cfg(target_os = "linux")]
fn record_deletions(path: &Path) -> Vec<String> {
    use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

    let watcher = inotify::init(CreateFlags::NONBLOCK).unwrap();
    inotify::add_watch(&watcher, path, WatchFlags::DELETE).unwrap();
    Database::destroy(path).unwrap();
    let mut buffer = [std::mem::MaybeUninit::uninit(); 4_096];
    let mut events = inotify::Reader::new(watcher, &mut buffer);
    let mut names = Vec::new();
    while let Ok(event) = events.next() {
        names.extend(event.file_name().map(|name| name.to_string_lossy().into_owned()));
    }
    names
}

#[cfg(target_os = "linux")]
#[test]
fn partly_deleted_index_counts_as_missing() {
    let create_files = || {
        let dir = scratch_directory();
        drop(create_index(&dir));
        // Opening an index moves its log to a table file.
        drop(reopen(&dir, 2, 0).unwrap());
        dir
    };
    let names = record_deletions(&create_files().path().join("shard"));
    assert!(names.iter().any(|name| name.ends_with(".sst")), "{names:?}");

    let mut reasons = Vec::new();
    for deleted in 1..=names.len() {
        let dir = create_files();
        for name in &names[..deleted] {
            // The name of an old info log contains the time.
            if !name.starts_with("LOG.old") {
                std::fs::remove_file(dir.path().join("shard").join(name)).unwrap();
            }
        }
        reasons.push(reopen(&dir, 2, 0).err());
        assert_eq!(create_index(&dir).applied(), 0, "the remains are replaced");
    }
    assert_eq!(reasons, vec![Some(RebuildReason::Missing); names.len()], "{names:?}");
}

#[test]
fn clean_marker_is_valid_only_for_next_epoch() {
    let dir = scratch_directory();
    let index = create_index(&dir);
    drop(index);
    assert!(!reopen(&dir, 2, 0).unwrap().is_clean(), "no marker was written");
    let mut index = reopen(&dir, 2, 0).unwrap();
    index.set_epoch(2).unwrap();
    index.mark_clean().unwrap();
    drop(index);
    assert!(reopen(&dir, 3, 0).unwrap().is_clean());
    assert!(!reopen(&dir, 4, 0).unwrap().is_clean(), "another owner intervened");
    let mut index = reopen(&dir, 3, 0).unwrap();
    index.set_epoch(3).unwrap();
    drop(index);
    assert!(!reopen(&dir, 4, 0).unwrap().is_clean(), "the last owner wrote no marker");
}

#[test]
fn clean_marker_write_is_atomic() {
    for (phase, is_marked) in [(WritePhase::Before, false), (WritePhase::After, true)] {
        let dir = scratch_directory();
        let path = dir.path().join("shard");
        let index = create_index(&dir);
        let (database, batches_before) = (index.database(), index.database().batches_written());
        failpoint::arm_crash(&path, 0, phase);
        let result = catch_unwind(AssertUnwindSafe(move || index.mark_clean()));
        assert!(result.is_err() && !failpoint::disarm(&path), "failpoint should trigger on the marker write");
        assert_eq!(database.batches_written() - batches_before, u64::from(is_marked), "the marker counts as one batch");
        drop(database);
        assert_eq!(reopen(&dir, 2, 0).unwrap().is_clean(), is_marked, "{phase:?}");
    }
}

#[test]
fn vacant_lane_is_reused_within_its_destination() {
    let dir = scratch_directory();
    let mut index = create_index(&dir);
    let key =
        |destination: &str, key: &str| LaneName { ordering: OrderingDomain::Key(key.into()), ..name(destination) };
    let number = |index: &mut Index, name: &LaneName| {
        let mut batch = index.begin();
        let number = batch.get_or_create_lane(name);
        commit(batch);
        number
    };
    let (idle, busy) = (number(&mut index, &key("sink", "a")), number(&mut index, &key("sink", "b")));
    let plain = number(&mut index, &name("sink"));
    let mut batch = index.begin();
    batch.schedule(&Entry { order: Some(7), ..entry(busy, 7) });
    commit(batch);
    assert_eq!(index.vacate(LaneNumber(0), 2, |_| false).unwrap(), (2, LaneNumber(2)), "two lanes should be visited");
    assert_eq!(number(&mut index, &key("sink", "c")), LaneNumber(3), "no lane should be vacant");
    assert_eq!(index.vacate(LaneNumber(0), 10, |_| true).unwrap(), (4, LaneNumber(0)));
    let other_lane = number(&mut index, &key("other", "a"));
    assert!(![idle, busy, plain, LaneNumber(3)].contains(&other_lane), "numbers are not reused across destinations");
    drop(index);

    let mut index = reopen(&dir, 2, 100).unwrap();
    assert_eq!(index.lanes().iter().map(|lane| lane.is_vacant).collect::<Vec<_>>(), [true, false, false, true, false]);
    let reused = number(&mut index, &key("sink", "d"));
    assert!([idle, LaneNumber(3)].contains(&reused));
    let mut batch = index.begin();
    batch.schedule(&Entry { order: Some(8), ..entry(reused, 8) });
    commit(batch);
    assert_eq!(number(&mut index, &key("sink", "d")), reused, "the assignment should be stable");
    assert_ne!(number(&mut index, &key("sink", "a")), busy);
    drop(index);
    let mut index = reopen(&dir, 3, 100).unwrap();
    assert_eq!(number(&mut index, &key("sink", "d")), reused);
    assert_eq!((queued_seqs(&index, busy), queued_seqs(&index, reused)), (vec![7], vec![8]));
}

#[test]
fn cached_head_matches_model() {
    compare_head_with_model(2);
}

/// Checks the head cache against a model under random inserts, removals and restarts, in ordered and unordered lanes.
fn compare_head_with_model(seeds: u64) {
    for seed in 0..seeds {
        let dir = scratch_directory();
        let mut index = create_index(&dir);
        let mut rng = SmallRng::seed_from_u64(seed);
        let (mut epoch, mut next) = (1, 0);
        let is_ordered = seed % 2 == 0;
        let lane = schedule(&mut index, 0..0);
        let mut model: BTreeMap<Position, Entry> = BTreeMap::new();
        for _ in 0..250 {
            match rng.random_range(0..10) {
                0..=4 => {
                    let mut batch = index.begin();
                    for _ in 0..rng.random_range(1..=12) {
                        next += 1;
                        let eligible_at = DUE_AT + Duration::from_millis(rng.random_range(0..50));
                        let order = is_ordered.then(|| rng.random_range(0..30));
                        let new_entry = Entry { eligible_at, order, expire_at: None, ..entry(lane, next) };
                        batch.schedule(&new_entry);
                        model.insert(new_entry.position(), new_entry);
                    }
                    commit(batch);
                }
                5..=7 => {
                    let mut batch = index.begin();
                    let mut cursor = batch.cursor(lane);
                    for _ in 0..rng.random_range(1..=20) {
                        let first = model.pop_first().map(|(_, entry)| entry);
                        assert_eq!(cursor.head(&mut batch).unwrap(), first, "seed {seed}");
                        let Some(first) = first else { break };
                        batch.claim(&first).unwrap();
                    }
                    commit(batch);
                }
                8 => {
                    let removed: Vec<Position> =
                        model.keys().copied().filter(|_| rng.random_bool(0.3)).take(10).collect();
                    let mut batch = index.begin();
                    for position in removed {
                        batch.remove(&model.remove(&position).unwrap()).unwrap();
                    }
                    commit(batch);
                }
                _ => {
                    drop(index);
                    epoch += 1;
                    index = reopen(&dir, epoch, 0).unwrap();
                    index.lanes.get_mut(lane).ready_at = None;
                    let mut batch = index.begin();
                    batch.mark_dirty(lane);
                    commit(batch);
                }
            }
            assert_eq!(index.lanes()[0].pending(), model.len() as u64, "seed {seed}");
            assert_eq!(index.head(lane).unwrap(), model.values().next().copied(), "seed {seed}");
            let from = index.lanes()[0].eligible_from();
            assert_eq!(
                from,
                model.values().next().map(|head| head.eligible_at),
                "seed {seed}: eligibility of the cached head"
            );
        }
    }
}

mod extended {
    use super::*;

    #[test]
    fn cached_head_matches_model_with_more_seeds() {
        compare_head_with_model(8);
    }
}
