//! Every order of the transactions that can end a wait: its signal, its timeout, a sleep that it races, a cancellation,
//! and the claim and commit of its run. `forebay-core` explores more events, but against a model of the store.

use forebay_core::model::step::Operation;
use futures_util::future::join_all;

use super::execution::*;
use super::*;

/// Number of orders that run at once, each with a run and an address of its own. They share group commits.
const CONCURRENT_ORDERS: usize = 64;
/// Every engine runs one in this many orders. The extended tier runs them all on SQLite.
const SAMPLING: usize = 13;
/// More than any run needs.
const EXECUTIONS_MAX: u32 = 10;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Event {
    /// The run executes and commits.
    Run,
    Signal,
    Timeout,
    Alarm,
    Cancel(CancelMode),
    /// The run executes. Its host crashes unless [`Event::Commit`] follows.
    Claim,
    Commit,
}

fn permutations(events: &[Event]) -> Vec<Vec<Event>> {
    let Some((&first, rest)) = events.split_first() else { return vec![Vec::new()] };
    let insert = |order: Vec<Event>| (0..=order.len()).map(move |at| [&order[..at], &[first], &order[at..]].concat());
    permutations(rest).into_iter().flat_map(insert).collect()
}

fn orders() -> Vec<Vec<Event>> {
    use Event::{Alarm, Cancel, Claim, Commit, Run, Signal, Timeout};
    let mut orders = Vec::new();
    for cancel in [&[][..], &[Cancel(CancelMode::Compensate)], &[Cancel(CancelMode::Force)]] {
        for commit in [&[][..], &[Commit]] {
            let after_start = permutations(&[&[Signal, Timeout, Alarm, Claim], cancel, commit].concat());
            orders.extend(after_start.into_iter().map(|order| [vec![Run], order].concat()));
            orders.extend(permutations(&[&[Signal, Claim], cancel, commit].concat()));
        }
    }
    orders.retain(|order| {
        order.iter().rfind(|event| matches!(event, Claim | Commit)) == Some(&Commit) || !order.contains(&Commit)
    });
    orders
}

/// Races a wait against a sleep, and announces the winner. Returns that, or `None` if the run must suspend.
fn flow<'f>(run: Execution<'f>, key: &str) -> (Execution<'f>, Option<String>) {
    let announce = |text: &str| Operation::Signal { address: address(&format!("{key} {text}")), body: "1".into() };
    let mut run = run.start([wait_for(key), SLEEP]);
    let Some((winner, mut verdict)) = run.receive() else { return (run, None) };
    run.cursor.withdraw(1 - winner);
    if verdict != "run_cancelled" {
        run = run.start([announce(&verdict)]);
        match run.receive() {
            None => return (run, None),
            Some((_, outcome)) if outcome == "run_cancelled" => verdict = outcome,
            Some(_) => return (run, Some(verdict)),
        }
    }
    run = run.start_shielded([announce("compensation")]);
    let outcome = run.receive();
    assert!(outcome.as_ref().is_none_or(|(_, outcome)| outcome.is_empty()), "the compensation has failed");
    (run, outcome.map(|_| verdict))
}

/// Claims and executes the run if it can be claimed at `now`, and returns what it would commit.
async fn execute(fixture: &Fixture, id: WorkItemId, now: Timestamp) -> Option<Finish> {
    Some(match flow(Execution::try_claim(fixture, id, now).await?, &id.to_string()) {
        (run, Some(verdict)) => run.completion(&verdict),
        (run, None) => run.suspension(),
    })
}

async fn commit(fixture: &Fixture, finish: Option<Finish>) {
    if let Some(finish) = finish {
        fixture.store.leases().finish(finish).await.unwrap();
    }
}

/// Returns how the wait has ended.
async fn check(fixture: &Fixture, lease: ShardLease, order: &[Event]) -> Option<String> {
    let (_, id) = fixture.deliver(&format!("{order:?}"), None).await;
    let (key, mut claimed) = (id.to_string(), None);
    for event in order {
        match event {
            Event::Run => commit(fixture, execute(fixture, id, fixture.now()).await).await,
            Event::Signal => send_signal(fixture, &key, "yes").await,
            Event::Timeout => fire(fixture, lease, id, 0).await,
            Event::Alarm => fire(fixture, lease, id, 1).await,
            Event::Cancel(mode) => _ = cancel(fixture, id, *mode).await,
            Event::Claim => claimed = execute(fixture, id, fixture.now()).await,
            Event::Commit => commit(fixture, claimed.take()).await,
        }
    }
    // Everything that could wake the run has happened.
    for _ in 0..EXECUTIONS_MAX {
        let Some(finish) = execute(fixture, id, fixture.now() + 2 * LEASE).await else { break };
        commit(fixture, Some(finish)).await;
    }
    assert_eq!(fixture.state(id).await, WorkState::Done, "{order:?}");

    let (journal, ends) = (steps(fixture, id).await, outcomes(fixture, id).await);
    let is_received = journal.first().is_some_and(|wait| wait.reception.is_some() && wait.response().is_some());
    assert!(journal.iter().take(2).filter(|step| step.reception.is_some()).count() <= 1, "{order:?}: {ends:?}");
    assert!(ends.iter().all(|outcome| outcome != OPEN), "{order:?}: {ends:?}");
    send_signal(fixture, &key, "next").await;
    let next = outcomes(fixture, run_with(fixture, [wait_for(&key)]).await).await;
    assert_eq!(next, [if is_received { "next" } else { "yes" }], "{order:?}: {ends:?}");
    ends.into_iter().next()
}

#[apply(all_engines)]
#[tokio::test]
async fn no_order_loses_a_signal_or_leaves_a_run_waiting() {
    check_orders(SAMPLING).await;
}

async fn check_orders(sampling: usize) {
    let (fixture, lease) = start_with_shard().await;
    let mut ends = std::collections::BTreeSet::new();
    for batch in Vec::from_iter(orders().into_iter().step_by(sampling)).chunks(CONCURRENT_ORDERS) {
        ends.extend(join_all(batch.iter().map(|order| check(&fixture, lease, order))).await.into_iter().flatten());
    }
    assert_eq!(Vec::from_iter(ends), ["run_cancelled", "timed_out", "withdrawn", "yes"]);
    wind_down_later(&fixture).await;
    assert_settled(&fixture).await;
}

mod extended {
    #[tokio::test]
    async fn no_order_loses_a_signal_or_leaves_a_run_waiting() {
        super::check_orders(1).await;
    }
}
