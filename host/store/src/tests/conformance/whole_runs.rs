//! A run as applications see it: one ID and one row for all of its executions.

use forebay_api::{Run, WaitReason};
use forebay_core::model::step::Operation;
use futures_util::future::join_all;

use super::execution::*;
use super::flows::{purge_everything, request};
use super::measure::start_measured;
use super::*;
use crate::operations::query::runs::RUN;

async fn run(fixture: &Fixture, id: WorkItemId) -> Run {
    fixture.store.queries().run(id).await.unwrap().expect("the run should exist").listed.run
}

/// Returns the IDs of all matches, which it reads one at a time.
async fn list(fixture: &Fixture, filter: &RunFilter) -> Vec<WorkItemId> {
    let mut ids = Vec::new();
    let mut after = None;
    loop {
        let page = fixture.store.queries().list_runs(filter, PageRequest { after, limit: 1 }).await.unwrap();
        ids.extend(page.items.iter().map(|stored| stored.listed.run.id));
        after = page.next;
        if after.is_none() {
            return ids;
        }
    }
}

/// Returns the IDs of all matches in two pages, of which the first has `limit`. `between` runs after that one.
async fn list_around(
    fixture: &Fixture,
    filter: &RunFilter,
    limit: u32,
    between: impl Future<Output = ()>,
) -> Vec<WorkItemId> {
    let first = fixture.store.queries().list_runs(filter, PageRequest { after: None, limit }).await.unwrap();
    between.await;
    let rest = fixture.store.queries().list_runs(filter, PageRequest { after: first.next, limit: 99 }).await.unwrap();
    first.items.iter().chain(&rest.items).map(|stored| stored.listed.run.id).collect()
}

async fn with_status(fixture: &Fixture, status: RunStatus) -> Vec<WorkItemId> {
    list(fixture, &RunFilter { status: Some(status), ..RunFilter::default() }).await
}

/// Lets a ready execution continue, and returns its successor.
async fn continue_run(fixture: &Fixture, id: WorkItemId) -> WorkItemId {
    fixture.advance(Duration::from_millis(1));
    Execution::claim(fixture, id).await.start([successor(None)]).complete("null").await;
    children(fixture, id).await[0]
}

async fn replay_target(fixture: &Fixture, id: WorkItemId) -> WorkItemId {
    fixture.store.runs().replay_targets(&[id]).await.unwrap()[&id]
}

#[apply(all_engines)]
#[tokio::test]
async fn run_keeps_its_id_across_successors_and_replays() {
    let fixture = start().await;
    let (_, first) = fixture.deliver("first", None).await;
    let begun = run(&fixture, first).await;
    let mut executions = vec![first];
    let mut latest = first;
    // The first execution fails twice, and so does a successor.
    for fails in [true, true, false, false, true, true, false] {
        if fails {
            Execution::claim(&fixture, latest).await.fail().await;
            let failed = run(&fixture, first).await;
            assert_eq!((failed.status, failed.error), (RunStatus::Failed, Some(failure())));
            assert_eq!(with_status(&fixture, RunStatus::Failed).await, [first]);
            assert_eq!(replay_target(&fixture, first).await, latest);
            latest = fixture.replay_first(latest).await;
        } else {
            latest = continue_run(&fixture, latest).await;
        }
        executions.push(latest);
        for &id in &executions {
            assert_eq!(run(&fixture, id).await, Run { execution_id: latest, ..begun.clone() });
            assert_eq!(fixture.store.runs().latest_execution(id).await.unwrap(), latest);
        }
        assert_eq!(
            list(&fixture, &RunFilter { flow: Some(begun.flow.clone()), ..RunFilter::default() }).await,
            [first]
        );
        assert_eq!(with_status(&fixture, RunStatus::Queued).await, [first]);
        assert_eq!(with_status(&fixture, RunStatus::Failed).await, []);
        assert_eq!(with_status(&fixture, RunStatus::Succeeded).await, []);
    }
    Execution::claim(&fixture, latest).await.complete("42").await;
    let ended = run(&fixture, first).await;
    assert_eq!((ended.status, ended.result.unwrap().to_string()), (RunStatus::Succeeded, "42".to_owned()));
    assert_eq!(list(&fixture, &RunFilter::default()).await, [first]);
    assert_eq!(list(&fixture, &RunFilter { flow: "job".parse().ok(), ..RunFilter::default() }).await, []);
}

#[apply(all_engines)]
#[tokio::test]
async fn repeated_replay_of_a_run_does_not_start_it_over() {
    let fixture = start().await;
    let (_, first) = fixture.deliver("first", None).await;
    let second = continue_run(&fixture, first).await;
    let outcome = fixture.replay(replay_target(&fixture, first).await).await;
    assert_eq!(outcome, ReplayOutcome::NotFinished(WorkState::Ready));

    Execution::claim(&fixture, second).await.fail().await;
    let replay = fixture.replay_first(replay_target(&fixture, first).await).await;
    assert_eq!(fixture.replay(replay_target(&fixture, first).await).await, ReplayOutcome::AlreadyReplayed(replay));
    Execution::claim(&fixture, replay).await.complete("1").await;
    assert_eq!(fixture.replay(replay_target(&fixture, first).await).await, ReplayOutcome::AlreadyReplayed(replay));
    assert_eq!(replay_target(&fixture, replay).await, replay);
}

// The ID of a run that has failed and was then given up stands for its last execution, also in a repeated request.
#[apply(all_engines)]
#[tokio::test]
async fn run_that_was_given_up_is_replayed_by_its_id() {
    let fixture = start().await;
    let mut reached = Vec::new();
    for history in ["replayed, dismissed", "replayed, cancelled", "continued, dismissed"] {
        let (_, first) = fixture.deliver(history, None).await;
        let last = if history.starts_with("replayed") {
            Execution::claim(&fixture, first).await.fail().await;
            fixture.replay_first(first).await
        } else {
            continue_run(&fixture, first).await
        };
        if history.ends_with("dismissed") {
            Execution::claim(&fixture, last).await.fail().await;
            assert!(fixture.store.work().dismiss_dead(last).await.unwrap());
        } else {
            cancel(&fixture, first, CancelMode::Force).await;
        }
        assert_eq!(run(&fixture, first).await.status, RunStatus::Cancelled, "{history}");
        reached.push(replay_target(&fixture, first).await == last);

        let replay = fixture.replay_first(last).await;
        assert_eq!(fixture.replay(last).await, ReplayOutcome::AlreadyReplayed(replay), "{history}");
        Execution::claim(&fixture, replay).await.complete("1").await;
        reached.push(replay_target(&fixture, first).await == last);
    }
    assert_eq!(reached, [true; 6]);

    // A run that was cancelled without having failed is still left out.
    let (_, first) = fixture.deliver("continued, cancelled", None).await;
    continue_run(&fixture, first).await;
    cancel(&fixture, first, CancelMode::Force).await;
    assert_eq!(fixture.replay(replay_target(&fixture, first).await).await, ReplayOutcome::Cancelled(first));
}

#[apply(all_engines)]
#[tokio::test]
async fn replay_of_a_run_that_has_succeeded_is_another_run() {
    let fixture = start().await;
    let (_, older) = fixture.deliver("older", None).await;
    fixture.advance(Duration::from_millis(1));
    let mut runs = vec![older, Execution::begin(&fixture, None).await.complete("1").await];
    for _ in 0..2 {
        fixture.advance(Duration::from_millis(1));
        let replay = fixture.replay_first(runs[runs.len() - 1]).await;
        runs.push(Execution::claim(&fixture, replay).await.complete("2").await);
    }
    for &id in &runs {
        assert_eq!(run(&fixture, id).await.execution_id, id);
    }
    // Three of them share an Event, and each page ends among those.
    runs.reverse();
    assert_eq!(list(&fixture, &RunFilter::default()).await, runs);
}

#[apply(all_engines)]
#[tokio::test]
async fn run_that_continues_between_pages_is_listed_once() {
    let fixture = start().await;
    let mut runs = Vec::new();
    for key in ["a", "b", "c", "d"] {
        fixture.advance(Duration::from_millis(1));
        runs.push(fixture.deliver(key, None).await.1);
    }
    runs.reverse();
    let mut executions = runs.clone();
    for status in [None, Some(RunStatus::Queued)] {
        let filter = RunFilter { status, ..RunFilter::default() };
        let mut listed = Vec::new();
        let mut after = None;
        loop {
            let page = fixture.store.queries().list_runs(&filter, PageRequest { after, limit: 1 }).await.unwrap();
            listed.extend(page.items.iter().map(|stored| stored.listed.run.id));
            after = page.next;
            if after.is_none() {
                break;
            }
            for execution in executions.iter_mut().rev() {
                *execution = continue_run(&fixture, *execution).await;
            }
        }
        assert_eq!(listed, runs, "{status:?}");
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn replay_that_continues_between_pages_is_listed_once() {
    let fixture = start().await;
    let older = Execution::begin(&fixture, None).await.fail().await;
    let replay = fixture.replay_first(older).await;
    fixture.advance(Duration::from_secs(60));
    let (_, newer) = fixture.deliver("newer", None).await;

    let filter = RunFilter { status: Some(RunStatus::Queued), ..RunFilter::default() };
    let listed = list_around(&fixture, &filter, 1, async { _ = continue_run(&fixture, replay).await }).await;
    assert_eq!(listed, [newer, older]);
}

#[apply(server_dialects)]
#[tokio::test]
async fn run_whose_continuation_commits_late_is_listed_once() {
    for (delay_ms, status) in [(10, None), (20_000, None), (20_000, Some(RunStatus::Queued))] {
        let fixture = start().await;
        // Without this run, the first page of the queued ones would be the last.
        let (_, oldest) = fixture.deliver("oldest", None).await;
        let (_, continuing) = fixture.deliver("continuing", None).await;
        // The peer's ordinals are higher than all that the first host allocates.
        let peer = fixture.peer(1).await;
        let (_, older) = peer.deliver("older", None).await;
        fixture.advance(Duration::from_millis(5));
        let finish = Execution::claim(&fixture, continuing).await.start([successor(None)]).completion("null");
        peer.advance(Duration::from_millis(delay_ms));
        let (_, newer) = peer.deliver("newer", None).await;

        let commit = async { assert_eq!(fixture.store.leases().finish(finish).await.unwrap(), FinishOutcome::Applied) };
        let listed = list_around(&peer, &RunFilter { status, ..RunFilter::default() }, 2, commit).await;
        assert_eq!(listed, [newer, older, continuing, oldest], "{delay_ms} ms, {status:?}");
    }
}

#[apply(server_dialects)]
#[tokio::test]
async fn runs_that_continue_on_hosts_with_different_clocks_are_listed_once() {
    let fixture = start().await;
    let peer = fixture.peer(20_000).await;
    let mut runs = fixture.enqueue_for("acme", QueueClass::Default, 12).await;
    runs.sort_unstable();
    let mut executions = runs.clone();
    for round in 0..6 {
        // The runs change hosts, so half of the successors are dated before their predecessors.
        let mut finishes = Vec::new();
        for (&id, host) in executions.iter().zip([&fixture, &peer].into_iter().cycle().skip(round)) {
            host.advance(Duration::from_millis(1));
            let finish = Execution::claim(host, id).await.start([successor(None)]).completion("null");
            finishes.push(async move { host.store.leases().finish(finish).await.unwrap() });
        }
        let filter = RunFilter::default();
        let commits = async { assert_eq!(join_all(finishes).await, vec![FinishOutcome::Applied; 12]) };
        let mut listed = if round % 2 == 0 {
            list_around(&fixture, &filter, 3, commits).await
        } else {
            tokio::join!(list(&fixture, &filter), commits).0
        };
        listed.sort_unstable();
        assert_eq!(listed, runs, "round {round}");
        for execution in &mut executions {
            *execution = fixture.store.runs().latest_execution(*execution).await.unwrap();
        }
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn run_says_what_it_waits_for() {
    let fixture = start().await;
    let send = || Operation::from(request());
    let cases = [
        (vec![SLEEP], WaitReason::Sleep, None),
        (vec![wait_for("key"), SLEEP], WaitReason::Signal, Some("decision")),
        (vec![call(None)], WaitReason::Child, Some("job")),
        (vec![SLEEP, send()], WaitReason::Request, Some("api")),
    ];
    for (operations, reason, target) in cases {
        let id = run_with(&fixture, operations).await;
        let StoredRun { listed, request, .. } = fixture.store.queries().run(id).await.unwrap().unwrap();
        let waiting = listed.run.waiting.unwrap();
        assert_eq!((waiting.reason, waiting.target.as_deref()), (reason, target));
        assert_eq!(request.is_some(), reason == WaitReason::Request);
        assert_eq!(waiting.until.is_some(), reason != WaitReason::Request);
    }
    for (key, reason) in [("head", WaitReason::Queued), ("behind", WaitReason::EarlierRun)] {
        let (_, id) = fixture.deliver(key, Some("s")).await;
        assert_eq!(run(&fixture, id).await.waiting.unwrap().reason, reason);
    }
    send_signal(&fixture, "other", "{}").await;
    assert_eq!(list(&fixture, &RunFilter::default()).await.len(), 7, "a child is a run, and a signal is none");
}

/// A run's last execution, with its status and tags, is kept while the run has such a descendant, or an execution
/// between the first and the last.
#[apply(all_engines)]
#[tokio::test]
async fn run_has_its_status_while_an_earlier_execution_is_kept() {
    let fixture = start().await;
    let (_, first) = fixture.deliver("first", None).await;
    Execution::claim(&fixture, first).await.start([spawn(None), successor(None)]).complete("null").await;
    let [child, middle] = children(&fixture, first).await[..] else { panic!("expected two runs") };
    let latest = continue_run(&fixture, middle).await;
    cancel(&fixture, latest, CancelMode::Force).await;
    wind_down(&fixture).await;
    // The replay of the child is unfinished, and keeps the first execution.
    let replay = Replay { includes_cancelled: true, ..fixture.replay_request(child) };
    let child = replay.child;
    assert_eq!(fixture.store.work().replay(vec![replay]).await.unwrap(), [ReplayOutcome::Replayed(child)]);
    Execution::claim(&fixture, child).await.start([SLEEP]).suspend().await;
    for _ in 0..3 {
        purge_everything(&fixture).await;
        assert_eq!(run(&fixture, first).await.status, RunStatus::Cancelled);
    }
    assert!(fixture.store.queries().work_item(middle).await.unwrap().is_none());

    cancel(&fixture, child, CancelMode::Force).await;
    wind_down(&fixture).await;
    for _ in 0..3 {
        purge_everything(&fixture).await;
        assert!(fixture.store.queries().run(first).await.unwrap().is_none(), "it must never appear to have succeeded");
    }
    assert!(fixture.store.queries().work_item(first).await.unwrap().is_none());
}

#[apply(all_engines)]
#[tokio::test]
async fn latest_execution_outlasts_those_in_between() {
    let fixture = start().await;
    let first = Execution::begin(&fixture, None).await.fail().await;
    let middle = continue_run(&fixture, fixture.replay_first(first).await).await;
    Execution::claim(&fixture, middle).await.fail().await;
    let latest = continue_run(&fixture, fixture.replay_first(middle).await).await;
    Execution::claim(&fixture, latest).await.complete("1").await;
    for expected in [[true, false, true], [true, false, false], [false; 3]] {
        purge_everything(&fixture).await;
        for (id, is_kept) in [first, middle, latest].into_iter().zip(expected) {
            assert_eq!(fixture.store.queries().work_item(id).await.unwrap().is_some(), is_kept, "{expected:?}");
        }
    }
}

#[apply(all_but_oceanbase)]
#[tokio::test]
async fn cost_of_finding_a_run_is_independent_of_its_length() {
    let fixture = start_measured().await;
    let (_, first) = fixture.deliver("first", None).await;
    let mut latest = first;
    let mut costs = Vec::new();
    for successors in [2, 40] {
        for _ in 0..successors {
            latest = continue_run(&fixture, latest).await;
        }
        // PostgreSQL forgets the earlier versions of rows only when it comes across them.
        run(&fixture, first).await;
        costs.push(fixture.read_cost(query!(RUN, id = first)).await);
    }
    assert!(costs[1] <= costs[0] + 10, "{costs:?}");
}
