//! Stress test: eight hosts run every kind of work transaction on the same lanes. The store must retry all conflicts
//! without surfacing an error.
//!
//! Set `FOREBAY_CONTENTION_SECONDS` to run for a fixed time instead of a few rounds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use futures_util::future::join_all;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio_util::sync::CancellationToken;

use super::multi_host::start_host;
use super::*;

const WRITERS: u32 = 8;
/// Default number of rounds per writer.
const ROUNDS: u32 = 12;
/// Rounds between lane sweeps.
const SWEEP_ROUNDS: u32 = 4;
const FEED_PAGE_ROWS: u32 = 64;
/// Number of source lanes shared by the writers.
const SOURCES: u32 = 9;

/// Operation counts and errors of one host.
#[derive(Default)]
struct Tally {
    operations: BTreeMap<&'static str, u64>,
    errors: Vec<String>,
    stored: usize,
    /// WorkItems that reached a terminal state.
    finished: usize,
    replays: usize,
}

impl Tally {
    fn count<T>(&mut self, operation: &'static str, result: Result<T, StoreError>) -> Option<T> {
        *self.operations.entry(operation).or_default() += 1;
        result.map_err(|error| self.errors.push(format!("{operation}: {error}"))).ok()
    }

    fn add(&mut self, other: Tally) {
        for (operation, count) in other.operations {
            *self.operations.entry(operation).or_default() += count;
        }
        self.errors.extend(other.errors);
        self.stored += other.stored;
        self.finished += other.finished;
        self.replays += other.replays;
    }
}

enum StopAfter {
    Rounds(u32),
    /// Deadline on the monotonic clock.
    Time(Duration),
}

/// The workload of one host.
struct Worker {
    host: Arc<Fixture>,
    writer: u32,
    rng: StdRng,
    tally: Tally,
    dead: Vec<WorkItemId>,
}

impl Worker {
    fn new(host: Arc<Fixture>, writer: u32) -> Self {
        let rng = StdRng::seed_from_u64(u64::from(writer));
        Self { host, writer, rng, tally: Tally::default(), dead: Vec::new() }
    }

    async fn run(mut self, stop_after: &StopAfter) -> Tally {
        let clock = Env::system().clock;
        for round in 0.. {
            match stop_after {
                StopAfter::Rounds(rounds) if round == *rounds => break,
                StopAfter::Time(end) if clock.monotonic() >= *end => break,
                StopAfter::Rounds(_) | StopAfter::Time(_) => self.round(round).await,
            }
        }
        self.tally
    }

    async fn round(&mut self, round: u32) {
        let store = self.host.store.clone();
        let claim = store.leases().claim(self.host.claim_request(16));
        let (stored, strict, claimed) = tokio::join!(
            store.work().enqueue(self.webhook(round)),
            store.work().enqueue(self.strict_webhook(round)),
            claim
        );
        for (stored, events) in [(stored, 12), (strict, 2)] {
            if let Some(EnqueueOutcome::Stored { .. }) = self.tally.count("webhook", stored) {
                self.tally.stored += events;
            }
        }
        let items = self.tally.count("claim", claimed).unwrap_or_default();
        let rows = items.iter().map(|item| (item.id, item.lease, item.epoch)).collect();
        let renewal = Renewal { rows, lease_duration: LEASE, now: self.host.now() };
        let renewed = store.leases().renew(renewal).await;
        if let Some(renewed) = self.tally.count("renewal", renewed) {
            assert_eq!(renewed.len(), items.len(), "no lease should expire");
        }
        let finishes: Vec<Finish> = items.iter().map(|item| self.finish(item)).collect();
        let results = join_all(finishes.iter().map(|finish| store.leases().finish(finish.clone()))).await;
        for (finish, result) in finishes.into_iter().zip(results) {
            if let Some(finished) = self.tally.count("finish", result) {
                assert_eq!(finished, FinishOutcome::Applied, "the lease should be valid");
                self.tally.finished += usize::from(is_terminal(&finish.disposition));
                self.dead.extend(matches!(finish.disposition, Disposition::Dead { .. }).then_some(finish.work_item_id));
            }
        }
        self.replay_dead().await;
        if round.is_multiple_of(SWEEP_ROUNDS) {
            let swept = store.work().sweep_lanes(SweepCursor::default()).await;
            if let Some(sweep) = self.tally.count("sweep", swept) {
                assert_eq!(sweep.repaired, 0, "a head promotion was lost");
            }
        }
    }

    /// Builds a webhook of twelve events from the shared sources.
    fn webhook(&self, round: u32) -> Webhook {
        let events = (0..12).map(|n| {
            let source = format!("repo-{}", (n * 5 + self.writer + round) % SOURCES);
            self.host.event(&format!("d-{}-{round}-{n}", self.writer), Some(&source), "body")
        });
        self.host.webhook(events.collect())
    }

    /// Builds a webhook of two events that are each in a route lane and a source lane.
    fn strict_webhook(&self, round: u32) -> Webhook {
        let event = |n: u32| {
            let source = format!("repo-{}", (round + n) % SOURCES);
            self.host.event(&format!("s-{}-{round}-{n}", self.writer), Some(&source), "body")
        };
        let webhook = self.host.webhook(vec![event(0), event(1)]);
        Webhook { route: "strict".parse().unwrap(), ordering: Ordering::Route, ..webhook }
    }

    fn finish(&mut self, item: &ClaimedWorkItem) -> Finish {
        let leaves_lane = self.rng.random();
        let disposition = match self.rng.random_range(0..10) {
            0 => Disposition::Release,
            1 => Disposition::Retry { failure: failure(), run_after: START, leaves_lane, changes: None },
            2 => Disposition::Dead { failure: failure(), leaves_lane, changes: None },
            sink => done(vec![self.host.message(&format!("sink-{}", sink % 3), START)]),
        };
        self.host.finish_request(item, disposition)
    }

    /// Skips and replays each dead item concurrently.
    async fn replay_dead(&mut self) {
        let store = self.host.store.clone();
        for id in std::mem::take(&mut self.dead) {
            let batch = vec![self.host.replay_request(id)];
            let (skipped, replayed) = tokio::join!(store.work().skip_dead(id), store.work().replay(batch));
            self.tally.count("skip", skipped);
            let replayed = self.tally.count("replay", replayed.map(|outcomes| outcomes[0]));
            self.tally.replays += usize::from(matches!(replayed, Some(ReplayOutcome::Replayed(_))));
        }
    }
}

fn is_terminal(disposition: &Disposition) -> bool {
    matches!(disposition, Disposition::Done { .. } | Disposition::Dead { .. })
}

/// Tails a shard's feed and polls statistics until the writers finish and the feed is exhausted.
async fn tail_feed(host: &Fixture, shard: ShardId, writers_done: &CancellationToken) -> BTreeSet<MessageId> {
    let mut seen = BTreeSet::new();
    let mut after = 0;
    loop {
        let is_done = writers_done.is_cancelled();
        let page = host.store.messages().feed(shard, after, false, FEED_PAGE_ROWS).await.unwrap();
        let is_full = page.entries.len() as u64 == u64::from(FEED_PAGE_ROWS);
        after = page.entries.last().filter(|_| is_full).map_or(page.end, |entry| entry.seq);
        seen.extend(page.entries.iter().map(|entry| entry.id));
        host.store.queries().stats().await.unwrap();
        host.store.packs().list_generations(None).await.unwrap();
        if is_done && page.entries.is_empty() {
            return seen;
        }
    }
}

/// Returns the process-wide count of transaction conflicts.
fn conflicts() -> u64 {
    static RECORDER: LazyLock<PrometheusHandle> =
        LazyLock::new(|| PrometheusBuilder::new().install_recorder().unwrap());
    let rendered = RECORDER.render();
    let line = rendered.lines().find_map(|line| line.strip_prefix("forebay_store_conflicts_total "));
    line.map_or(0, |count| count.parse().unwrap())
}

/// No operation fails, and no feed consumer skips a message.
#[apply(server_dialects)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contending_writers_never_fail() {
    let first = Arc::new(start_host(LeaseClock::Host).await);
    let mut hosts = vec![Arc::clone(&first)];
    for n in 1..WRITERS {
        hosts.push(Arc::new(first.peer_with(i64::from(n) * 1_000, |options| options.writers = 2).await));
    }
    let stop_after = match std::env::var("FOREBAY_CONTENTION_SECONDS") {
        Err(_) => StopAfter::Rounds(ROUNDS),
        Ok(seconds) => {
            let seconds = Duration::from_secs(seconds.parse().expect("duration must be whole seconds"));
            StopAfter::Time(Env::system().clock.monotonic() + seconds)
        }
    };
    let before = conflicts();
    let workers = hosts.iter().zip(0..).map(|(host, n)| Worker::new(Arc::clone(host), n).run(&stop_after));
    let finished = CancellationToken::new();
    let writers = async {
        let tallies = join_all(workers).await;
        finished.cancel();
        tallies
    };
    let shards = (0..first.store.shard_count()).map(ShardId);
    let followers = join_all(shards.map(|shard| tail_feed(&first, shard, &finished)));
    let (tallies, followed) = tokio::join!(writers, followers);
    let mut tally = Tally::default();
    tallies.into_iter().for_each(|worker_tally| tally.add(worker_tally));
    let retries = conflicts() - before;
    println!("{:?}: {} failed, {retries} transactions retried", tally.operations, tally.errors.len());
    assert_eq!(tally.errors, Vec::<String>::new());
    if let StopAfter::Time(_) = stop_after {
        assert!(retries > 0, "the workload caused no conflicts");
    }

    let scheduled = first.store.queries().stats().await.unwrap().messages[&MessageState::Scheduled];
    let followed: usize = followed.iter().map(BTreeSet::len).sum();
    assert_eq!(followed as u64, scheduled, "a feed consumer skipped a message");

    let drained = first.finish_all(done(vec![])).await;
    assert_eq!(tally.finished + drained, tally.stored + tally.replays, "each WorkItem should finish once");
    let stats = first.store.queries().stats().await.unwrap();
    first.assert_counters_match().await;
    let finished = stats.work_items[&WorkState::Done] + stats.work_items[&WorkState::Dead];
    assert_eq!(stats.work_items.values().sum::<u64>(), finished, "a lane was left without a head");
    for host in &hosts {
        host.store.close().await;
    }
}
