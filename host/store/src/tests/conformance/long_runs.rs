//! Journals that span several pages and transactions.

use forebay_core::model::journal::{JournalUpdate, PAGE_OUTCOME_BYTES_MAX, PAGE_STEPS, Reception, Step};
use forebay_core::model::run_log::{LogLevel, RunLog};
use forebay_core::model::step::{StepRequest, StepResponse};

use super::direct::Resident;
use super::execution::{Execution, run_with, send_signal, spawn, wait_for};
use super::flows::{errors, purge_everything, request, response, wait};
use super::measure::start_measured;
use super::*;
use crate::flows::journal;
use crate::operations::watchdog::runs;
use crate::testing::GENERATION;

/// Returns a step of a sequence, which has received a response with this body.
fn finished_step(fixture: &Fixture, number: u32, body_bytes: u64) -> Step {
    let message = MessageId::new(START, fixture.entropy());
    let response = StepResponse { body: vec![0; body_bytes as usize].into(), ..response() };
    Step {
        number,
        started_after: number,
        reception: Some(Reception { position: number, at: START, elapsed: Duration::from_millis(number.into()) }),
        is_shielded: false,
        sent_at: Some(START),
        message,
        idempotency_key: message,
        retries: 0,
        inherited: false,
        operation: request().into(),
        started_at: START,
        finished: Some((Ok(response), START)),
    }
}

/// Stores a waiting run with `steps`.
async fn store_run(fixture: &Fixture, key: &str, steps: Vec<Step>) -> WorkItemId {
    fixture.deliver(key, None).await;
    let bytes = steps.iter().filter_map(Step::response).map(|response| response.body.len() as i64).sum();
    fixture.finish_next(wait(None, JournalUpdate { steps, bytes, ..JournalUpdate::default() }, Vec::new())).await.id
}

async fn mark_dead(fixture: &Fixture) {
    fixture.store.work().drain_generation(&pack(), GENERATION, DrainTarget::DeadLetter, START).await.unwrap();
}

#[apply(all_engines)]
#[tokio::test]
async fn journal_is_read_in_pages_without_large_outcomes() {
    let fixture = start().await;
    let size = |number| if number % 100 == 1 { PAGE_OUTCOME_BYTES_MAX + 1 } else { 0 };
    let steps = Vec::from_iter((0..PAGE_STEPS + 2).map(|number| finished_step(&fixture, number, size(number))));
    let id = store_run(&fixture, "long", steps.clone()).await;
    let mut entries = Vec::from_iter(steps.iter().map(Step::entry));
    entries.iter_mut().skip(1).step_by(100).for_each(|entry| entry.finished.as_mut().unwrap().outcome = None);
    let (first, second) = entries.split_at(PAGE_STEPS as usize);
    let head = fixture.store.journals().head(id).await.unwrap();
    assert_eq!((&head.steps[..], head.handled), (first, PAGE_STEPS + 1));
    let selected = fixture.store.journals().entries(id, &[101, 9_999], PAGE_STEPS).await.unwrap();
    assert_eq!(selected, (vec![entries[101].clone()], second.to_vec()));
    assert_eq!(fixture.store.journals().steps(id, 101..102).await.unwrap(), steps[101..102]);
}

#[apply(all_but_oceanbase)]
#[tokio::test]
async fn cost_of_a_step_does_not_depend_on_the_journal() {
    let mut costs = Vec::new();
    for length in [300, 1_000] {
        let fixture = start_measured().await;
        let mut run = Resident::waiting(&fixture, length as usize).await;
        let finish = run.suspension(&fixture, &Vec::from_iter(0..length), 1);
        run.commit(&fixture, finish).await;
        let (id, mut finish) = (run.item.id, run.suspension(&fixture, &[length], 1));
        finish.admissions.clear();
        let reads = fixture.min_cost(async |tx| {
            let queries = [
                query!(journal::HEADS, id),
                query!(journal::ENTRIES, id, start = 1_u32, end = 1 + PAGE_STEPS, bytes_max = 0_u32),
                query!(runs::OPEN_STEP, id),
            ];
            tx.connection.query(queries).await.unwrap();
        });
        costs.push([reads.await, fixture.finish_cost(&finish).await]);
    }
    assert!(costs[0].iter().zip(costs[1]).all(|(short, long)| long <= short + short / 20 + 8), "{costs:?}");
}

#[apply(all_engines)]
#[tokio::test]
async fn drain_cancels_a_large_join_in_pages() {
    let fixture = start().await;
    fixture.deliver("other", None).await;
    let other = fixture.claim(1).await.remove(0);
    fixture.finish(&other, super::flows::next_step(&fixture, &other).await.0).await;
    let mut run = Resident::waiting(&fixture, 1).await;
    let mut finish = run.suspension(&fixture, &[0], 1_024);
    finish.admissions.clear();
    run.commit(&fixture, finish).await;
    mark_dead(&fixture).await;
    assert_eq!(super::execution::wind_down(&fixture).await, 1);
    assert_eq!((errors(&fixture, run.item.id).await.len(), errors(&fixture, other.id).await.len()), (1_025, 1));
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn long_journals_are_copied_and_deleted_in_pages() {
    let fixture = start().await;
    let mut replays = Vec::new();
    for (key, length, body_bytes) in [("long", 1_100, 1), ("large", 2, 1 << 20), ("short", 2, 1)] {
        let steps = (0..length).map(|number| finished_step(&fixture, number, body_bytes)).collect();
        replays.push(fixture.replay_request(store_run(&fixture, key, steps).await));
    }
    mark_dead(&fixture).await;
    let long = replays[0].child;
    let children = Vec::from_iter(replays.iter().map(|replay| ReplayOutcome::Replayed(replay.child)));
    assert_eq!(fixture.store.work().replay(replays).await.unwrap(), children);
    let mut raw = RawConnection::open(&fixture).await;
    let copied = "SELECT count(*) FROM step WHERE inherited = 1";
    assert_eq!(raw.count(copied).await, 4);
    let before = fixture.store.attempts_and_conflicts().0;
    assert_eq!(fixture.store.journals().head(long).await.unwrap().steps.len(), 256);
    assert_eq!((raw.count(copied).await, fixture.store.attempts_and_conflicts().0 - before), (1_104, 3));
    // The newest replay is never deleted.
    let (_, newest) = fixture.deliver("newest", None).await;
    fixture.drain().await;
    fixture.replay_first(newest).await;
    fixture.drain().await;

    purge_everything(&fixture).await;
    let mut left = raw.count("SELECT count(*) FROM step").await;
    assert_eq!(left, 2 * 1_102);
    while fixture.store.journals().purge(1).await.unwrap() {
        let before = std::mem::replace(&mut left, raw.count("SELECT count(*) FROM step").await);
        assert!(before - left <= 1_024);
    }
    assert_eq!(left, 0);
}

#[apply(all_engines)]
#[tokio::test]
async fn large_request_is_copied_and_deleted_with_its_step() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    let parts = "SELECT count(*) FROM component_chunk WHERE position > 4095";
    let mut steps = Vec::from_iter((0..3).map(|number| finished_step(&fixture, number, 1)));
    let body = Vec::from_iter((0..=5_u32 << 20).map(|index| (index % 251) as u8));
    steps[1].operation = StepRequest { body: body.into(), ..request() }.into();
    fixture.deliver("large", None).await;
    let update = JournalUpdate { steps: steps.clone(), bytes: 5 << 20, ..JournalUpdate::default() };
    let id = fixture.finish_next(wait(None, update, Vec::new())).await.id;
    assert!(fixture.store.journals().steps(id, 0..3).await.unwrap() == steps);
    assert_eq!((fixture.store.journals().step_page(id, 0).await.unwrap().len(), raw.count(parts).await), (2, 6));

    mark_dead(&fixture).await;
    let replay = fixture.replay_request(id);
    let child = replay.child;
    fixture.store.work().replay(vec![replay]).await.unwrap();
    assert!(fixture.store.journals().steps(child, 1..2).await.unwrap()[0].operation == steps[1].operation);
    assert_eq!(raw.count(parts).await, 12);
    let truncation = JournalUpdate { truncate: Some(1), ..JournalUpdate::default() };
    fixture.finish_next(wait(None, truncation, Vec::new())).await;
    assert_eq!(raw.count(parts).await, 6);

    // A failed run is kept until it has been replayed, and the newest replay is never deleted.
    mark_dead(&fixture).await;
    fixture.store.work().replay(vec![fixture.replay_request(child)]).await.unwrap();
    let (_, newest) = fixture.deliver("newest", None).await;
    fixture.drain().await;
    fixture.replay_first(newest).await;
    fixture.drain().await;
    purge_everything(&fixture).await;
    while fixture.store.journals().purge(1).await.unwrap() {}
    assert_eq!(raw.count(parts).await, 0);
}

#[apply(all_engines)]
#[tokio::test]
async fn wide_join_reads_only_the_steps_that_have_changed() {
    let fixture = start().await;
    let id = run_with(&fixture, (0..600).map(|number| wait_for(&number.to_string()))).await;
    send_signal(&fixture, "300", "1").await;
    let epoch = fixture.claim(1).await[0].epoch;
    send_signal(&fixture, "500", "1").await;
    let changed = async |epoch| fixture.store.journals().changed_steps(id, epoch).await.unwrap().map(Vec::from_iter);
    assert_eq!([changed(epoch - 1).await, changed(epoch).await], [Some(vec![300, 500]), Some(vec![500])]);
}

#[apply(all_engines)]
#[tokio::test]
async fn log_keeps_its_latest_segments_and_reports_the_loss_of_others() {
    let fixture = start().await;
    let (_, id) = fixture.deliver("logs", None).await;
    let mut raw = RawConnection::open(&fixture).await;
    for (commit, logged, shown, rows) in
        [(1, 0..200, 0..200, 200), (2, 199..201, 1..201, 201), (3, 201..210, 10..210, 201)]
    {
        let mut log = RunLog::default();
        for number in logged {
            log.push(number, START, LogLevel::Info, "line");
        }
        // Each commit adds a step that ends at once, which makes the run ready again.
        let mut finish = Execution::claim(&fixture, id).await.start(vec![spawn(None); commit]).suspension();
        finish.disposition.set_diagnostics(Some(START), log, Default::default(), None);
        assert_eq!(fixture.store.leases().finish(finish).await.unwrap(), FinishOutcome::Applied);
        let stored = fixture.store.journals().logs(id).await.unwrap();
        assert_eq!(Vec::from_iter(stored.lines.iter().map(|line| line.completed_steps)), Vec::<u32>::from_iter(shown));
        assert_eq!(stored.truncated, commit > 1);
        assert_eq!(raw.count("SELECT count(*) FROM run_log").await, rows);
    }
    fixture.assert_counters_match().await;
}
