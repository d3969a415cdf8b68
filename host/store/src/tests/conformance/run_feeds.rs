//! The streams of runs' feeds, when the store fails and at their limit.

use std::fmt::Write as _;

use forebay_core::model::journal::JournalPrefix;

use super::execution::{Execution, outcomes, run_with, start_with_shard, steps};
use super::flows::{request, respond};
use super::quotas::usage;
use super::*;
use crate::testing::GENERATION;

/// Stores a run whose first step is a request with a stream.
async fn streaming_run(fixture: &Fixture) -> WorkItemId {
    let mut request = request();
    request.options.stream = Some("answer".parse().unwrap());
    run_with(fixture, [request.into()]).await
}

async fn open_stream(fixture: &Fixture, run: WorkItemId) -> StreamWriter {
    fixture.store.run_feeds().open_stream(run, 0, fixture.now()).await.unwrap().unwrap()
}

async fn follow(fixture: &Fixture, run: WorkItemId) -> RunFeedReader {
    fixture.store.run_feeds().follow(run, RunFeedCursor::default(), None).await.unwrap()
}

async fn end_step(fixture: &Fixture, lease: ShardLease, run: WorkItemId) {
    assert!(respond(fixture, lease, steps(fixture, run).await[0].message).await);
}

/// Returns the text that is new to `reader`, with the other events in brackets.
async fn transcript(reader: &mut RunFeedReader) -> String {
    let mut text = String::new();
    loop {
        let page = reader.read().await.unwrap();
        for (item, _) in page.items {
            match item {
                FeedItem::Chunk(chunk) => text += &chunk.text,
                FeedItem::Reset(_) => text += "[reset]",
                FeedItem::End(end) => write!(text, "[end {}]", end.complete).unwrap(),
                FeedItem::Emit(emit) => panic!("{emit:?}"),
            }
        }
        if !page.has_more {
            return text;
        }
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn text_is_stored_and_counted_once_although_commits_fail() {
    let (fixture, lease) = start_with_shard().await;
    for fault in CommitFault::ALL {
        let run = streaming_run(&fixture).await;
        let before = usage(&fixture).await;
        let mut writer = open_stream(&fixture, run).await;
        // It is more than a writer may have in memory, so text is added between the failures.
        let text = String::from_iter((0..30_000).map(|word| format!("{word}é")));
        fixture.store.inject_faults(fault, 2);
        writer.write(&text).await;
        fixture.store.inject_fault(fault);
        writer.finish().await;
        assert_eq!(usage(&fixture).await.bytes - before.bytes, text.len() as i64, "{fault:?}");
        end_step(&fixture, lease, run).await;
        assert!(transcript(&mut follow(&fixture, run).await).await == text + "[end true]", "{fault:?}");
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn stream_of_a_step_that_a_drain_has_removed_ends_as_incomplete() {
    let (fixture, lease) = start_with_shard().await;
    let run = streaming_run(&fixture).await;
    let mut writer = open_stream(&fixture, run).await;
    writer.write("old").await;
    writer.finish().await;
    end_step(&fixture, lease, run).await;

    let positions = fixture.store.work().unfinished_positions(&pack(), GENERATION, None, 1).await.unwrap();
    let checked = fixture.store.work().runs_at(&positions).await.unwrap().pop().unwrap();
    let keep = Some(JournalPrefix { steps: 0, completions: 0 });
    let drain =
        RunMove { run: checked, to: GENERATION, keep, allows_repeats: true, same_writes: false, now: fixture.now() };
    assert!(fixture.store.work().move_run(drain).await.unwrap() == MoveOutcome::Moved);
    // The ID of a step's message depends on the time.
    fixture.advance(Duration::from_secs(1));
    Execution::claim(&fixture, run).await.start([request().into()]).suspend().await;
    end_step(&fixture, lease, run).await;
    assert_eq!(transcript(&mut follow(&fixture, run).await).await, "old[end false]");
}

/// The next attempt is then the first again.
#[tokio::test]
async fn reader_discards_an_attempt_that_the_database_has_lost() {
    let fixture = start().await;
    let run = streaming_run(&fixture).await;
    let mut reader = follow(&fixture, run).await;
    let mut lost = open_stream(&fixture, run).await;
    lost.write("lost").await;
    assert_eq!(transcript(&mut reader).await, "lost");
    drop(lost);
    RawConnection::open(&fixture).await.execute("UPDATE run_feed SET attempt = 0, opened_at = 0").await;
    fixture.advance(Duration::from_secs(1));
    let mut writer = open_stream(&fixture, run).await;
    writer.write("whole").await;
    assert_eq!(transcript(&mut reader).await, "[reset]whole");
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn stream_beyond_its_limit_ends_as_incomplete_and_its_step_succeeds() {
        const LIMIT_BYTES: usize = 16 << 20;
        let (fixture, lease) = start_with_shard().await;
        let run = streaming_run(&fixture).await;
        let before = usage(&fixture).await;
        let mut reader = follow(&fixture, run).await;
        let mut writer = open_stream(&fixture, run).await;
        writer.write(&"x".repeat(LIMIT_BYTES)).await;
        assert_eq!(transcript(&mut reader).await.len(), LIMIT_BYTES);
        writer.write("x").await;
        writer.finish().await;
        assert!(usage(&fixture).await.bytes - before.bytes <= LIMIT_BYTES as i64);
        end_step(&fixture, lease, run).await;
        assert_eq!(transcript(&mut reader).await, "[end false]");
        assert_eq!(outcomes(&fixture, run).await, ["response"]);
    }
}
