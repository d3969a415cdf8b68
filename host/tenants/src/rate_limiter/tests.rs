//! Two hosts on one store, with a manual clock.

use forebay_core::model::time::Timestamp;
use forebay_store::testing::Fixture;

use super::*;

const TICK: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);

/// A host's number, a tenant and its kind of requests. `acme@2` is a later connection of `acme`.
type Caller = (usize, &'static str, Traffic);

struct Cluster {
    fixture: Fixture,
    hosts: [Arc<RateLimiter>; 2],
    limits: Limits,
    /// Every request that has been allowed.
    sent: Vec<(Timestamp, Caller)>,
}

impl Cluster {
    /// An empty limit stands for none.
    async fn new(tenant: &str, total: &str) -> Self {
        let fixture = Fixture::new().await;
        let host =
            |_| Arc::new(RateLimiter::new(fixture.store.clone(), TenantDirectory::default(), fixture.env.clone()));
        let hosts = std::array::from_fn(host);
        let limits = Limits { tenant: tenant.parse().ok(), total: total.parse().ok() };
        Self { fixture, hosts, limits, sent: Vec::new() }
    }

    fn try_send(&mut self, caller: Caller) -> Result<(), Duration> {
        let (host, tenant, traffic) = caller;
        // The test takes the place of the flushing task, which sleeps in real time.
        self.hosts[host].state.lock().is_flushing = true;
        let (tenant, number) = tenant.split_once('@').unwrap_or((tenant, "1"));
        let endpoint = EndpointName::parse(&format!("{tenant}/api@{number}")).unwrap();
        self.hosts[host].try_acquire(endpoint, traffic, self.limits)?;
        self.sent.push((self.fixture.now(), caller));
        Ok(())
    }

    /// Sends a host's reservations to the store. Returns `false` if it has none.
    async fn flush(&self, host: usize) -> bool {
        let Some(batch) = self.hosts[host].next_batch().filter(|batch| !batch.is_empty()) else { return false };
        self.hosts[host].reserve(batch).await;
        true
    }

    /// Lets each caller send as much as it may, at every `tick` of `duration`.
    async fn flood(&mut self, callers: &[Caller], tick: Duration, duration: Duration) {
        let end = self.fixture.now() + duration;
        while self.fixture.now() < end {
            for &caller in callers {
                while self.try_send(caller).is_ok() || self.flush(caller.0).await {}
            }
            self.fixture.clock.advance(tick);
        }
    }

    /// Returns the most requests that the selected callers have sent in any one period.
    fn peak(&self, period: Duration, is_selected: impl Fn(&Caller) -> bool) -> usize {
        let times = Vec::from_iter(self.sent.iter().filter(|(_, caller)| is_selected(caller)).map(|(at, _)| *at));
        let from = |(index, at): (usize, &Timestamp)| times[index..].partition_point(|other| *other < *at + period);
        times.iter().enumerate().map(from).max().unwrap_or(0)
    }

    fn count(&self, caller: Caller) -> usize {
        self.sent.iter().filter(|(_, other)| *other == caller).count()
    }
}

const ACME: [Caller; 2] = [(0, "acme", Traffic::Messages), (1, "acme", Traffic::Reads)];
const UMBRELLA: Caller = (1, "umbrella", Traffic::Messages);

/// A rate limit applies across all hosts.
#[tokio::test]
async fn no_period_has_more_requests_than_the_limit() {
    for (limit, requests, seconds) in
        [("10/s", 10, 1), ("100/s", 100, 1), ("20/2s burst 5", 20, 2), ("4/s burst 9", 4, 1)]
    {
        let mut cluster = Cluster::new(limit, "").await;
        let period = seconds * SECOND;
        // The pause fills the bucket, and leaves both hosts with reservations that they have not used.
        for _ in 0..2 {
            cluster.flood(&ACME, TICK, 2 * period).await;
            cluster.fixture.clock.advance(10 * period);
        }
        assert!(cluster.peak(period, |_| true) <= requests, "{limit}: {}", cluster.peak(period, |_| true));
        assert!(cluster.sent.len() >= 5 * requests / 2, "{limit}: {}", cluster.sent.len());
    }
}

#[tokio::test]
async fn both_limits_hold_together_and_callers_take_turns() {
    let mut cluster = Cluster::new("2/s", "3/s").await;
    let callers = [ACME[0], ACME[1], UMBRELLA];
    cluster.flood(&callers, TICK, 10 * SECOND).await;
    assert!(cluster.peak(SECOND, |_| true) <= 3);
    assert!(cluster.peak(SECOND, |caller| caller.1 == "acme") <= 2);
    let counts = callers.map(|caller| cluster.count(caller));
    assert!(counts.iter().all(|count| *count >= 5), "{counts:?}");
}

#[tokio::test]
async fn callers_that_come_back_late_do_not_send_together() {
    let mut cluster = Cluster::new("", "1/m").await;
    let callers = [ACME[0], ACME[1], UMBRELLA];
    cluster.flood(&callers, SECOND, SECOND).await;
    cluster.fixture.clock.advance(600 * SECOND);
    cluster.flood(&callers, SECOND, 70 * SECOND).await;
    assert_eq!((cluster.peak(60 * SECOND, |_| true), cluster.sent.len()), (1, 3));
}

#[tokio::test]
async fn caller_that_is_always_slow_still_sends() {
    let mut cluster = Cluster::new("10/s", "").await;
    for _ in 0..30 {
        while cluster.try_send(ACME[0]).is_ok() {}
        cluster.flush(0).await;
        cluster.flood(&ACME[1..], TICK, SECOND / 2).await;
    }
    assert!(cluster.count(ACME[0]) >= 3, "{}", cluster.count(ACME[0]));
    assert!(cluster.peak(SECOND, |_| true) <= 10);
}

/// All the rate limits of a host together cause a bounded rate of store requests, whatever the traffic.
#[tokio::test]
async fn reserved_blocks_are_spent_without_the_store() {
    let mut cluster = Cluster::new("1000/s", "").await;
    let mut reservations = 0;
    while cluster.sent.len() < 1_000 {
        if cluster.try_send(ACME[0]).is_err() {
            reservations += usize::from(cluster.flush(0).await);
            cluster.fixture.clock.advance(TICK / 5);
        }
    }
    assert!(reservations <= 70, "{reservations}");
}

const CONNECTIONS: [Caller; 4] = [
    (0, "acme", Traffic::Messages),
    (0, "acme@2", Traffic::Messages),
    (0, "acme@3", Traffic::Messages),
    (0, "acme@4", Traffic::Messages),
];

#[tokio::test]
async fn each_connection_has_the_limit_of_its_tenant() {
    let mut cluster = Cluster::new("1/m", "").await;
    cluster.flood(&CONNECTIONS, SECOND, 5 * SECOND).await;
    assert_eq!(CONNECTIONS.map(|caller| cluster.count(caller)), [1; 4]);
}

#[tokio::test]
async fn connections_take_turns_within_one_share_of_the_total_limit() {
    let mut cluster = Cluster::new("", "4/s").await;
    cluster.flood(&[&CONNECTIONS[..], &[UMBRELLA]].concat(), TICK, 10 * SECOND).await;
    assert!(cluster.peak(SECOND, |_| true) <= 4);
    let counts = CONNECTIONS.map(|caller| cluster.count(caller));
    assert!(counts.iter().all(|count| *count >= 3), "{counts:?}");
    assert!(counts.iter().sum::<usize>() <= cluster.count(UMBRELLA) + 2, "{counts:?}");
}
