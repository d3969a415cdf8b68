//! Tests of outages and poison messages, with default destination settings.
//!
//! A *poison message* is one that its destination always fails, so a series of them looks like an outage.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use forebay_platform::outbound::testing::{Sink, SinkResponse};
use forebay_store::testing::tenant;
use forebay_testkit::{apply, only_mariadb};

use super::placement::{advance_until, wait_for_placement};
use super::*;

impl Harness {
    /// Adds a destination with default settings that replies with `failure` while `is_down` is set.
    async fn add_flaky(&mut self, name: &str, failure: SinkResponse, is_down: &Arc<AtomicBool>) -> Sink {
        let is_down = Arc::clone(is_down);
        let sink =
            Sink::start(move |_| if is_down.load(SeqCst) { failure.clone() } else { SinkResponse::status(200) }).await;
        let url = format!("http://{}/", sink.address).parse().unwrap();
        self.destinations.insert(Destination::new(name.parse().unwrap(), url));
        sink
    }

    /// Advances the clock in small steps until all messages satisfy `condition`. Panics if one of them dies.
    pub(super) async fn run_until(
        &self,
        host: &TestHost,
        ids: &[MessageId],
        condition: impl Fn(&MessageEntry) -> bool,
    ) {
        wait_until(async || {
            let entries = self.store.messages().entries(ids).await.unwrap();
            assert!(entries.iter().all(|entry| entry.state != MessageState::Dead), "{entries:?}");
            if entries.iter().all(|entry| entry.state != MessageState::Publishing) {
                host.advance(SECOND / 2);
            }
            entries.iter().all(&condition)
        })
        .await;
    }

    /// Skips `duration` and waits until every message that became due has failed again.
    async fn fail_after(&self, host: &TestHost, ids: &[MessageId], duration: Duration) {
        host.advance(duration);
        let now = self.now();
        self.run_until(host, ids, |entry| entry.state == MessageState::RetryWait && entry.eligible_at > now).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_seconds_of_404_cost_no_message() {
    let mut harness = Harness::new().await;
    let is_down = Arc::new(AtomicBool::new(true));
    let mut sink = harness.add_flaky("flaky", SinkResponse::status(404), &is_down).await;
    let host = harness.start().await;
    let ids = harness.emit((0..100).map(|_| harness.message("flaky", harness.now())).collect()).await;
    sink.next().await;
    let end = harness.now() + 2 * SECOND;
    harness.run_until(&host, &ids, |_| harness.now() >= end).await;
    is_down.store(false, SeqCst);
    harness.run_until(&host, &ids, |entry| entry.state == MessageState::Published).await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_of_poison_messages_leave_the_circuit_closed() {
    let mut harness = Harness::new().await;
    harness.add_destination("picky", "reject", |destination| destination.retry.max = SECOND);
    let host = harness.start().await;
    let ids = harness.emit((0..5).map(|_| harness.message("picky", harness.now())).collect()).await;
    for attempt in 1..=5 {
        // The clock stands still meanwhile, so an open circuit would block the round.
        let has_failed = |entry: &MessageEntry| (entry.state, entry.attempt) == (MessageState::RetryWait, attempt);
        wait_until(async || harness.store.messages().entries(&ids).await.unwrap().iter().all(has_failed)).await;
        host.advance(SECOND + SECOND / 4);
    }
    host.stop().await;
}

/// No response changes a gate.
#[tokio::test(flavor = "multi_thread")]
async fn delivery_resumes_by_itself_after_410() {
    let mut harness = Harness::new().await;
    harness.add_destination("gone", "gone", |_| {});
    let host = harness.start().await;
    let ids = harness.emit((0..20).map(|_| harness.message("gone", harness.now())).collect()).await;
    harness.wait_for_state(ids[0], MessageState::RetryWait).await;
    assert_eq!(harness.store.destinations().gates().await.unwrap(), []);
    harness.receiver.recover();
    harness.run_until(&host, &ids, |entry| entry.state == MessageState::Published).await;
    host.stop().await;
}

/// When one host's circuit opens, the other hosts ramp up from a single request within seconds.
#[apply(only_mariadb)]
#[tokio::test(flavor = "multi_thread")]
async fn open_circuit_of_one_host_restrains_the_other() {
    let mut harness = Harness::with_fixture(Fixture::on_server().await).await;
    let mut peer = Harness::with_fixture(harness.fixture.peer(0).await).await;
    // The first host sees the API fail. The second one's requests hang, so it learns nothing by itself.
    harness.add_destination("api", "fail", |destination| destination.partitions = 2);
    peer.add_destination("api", "hold", |destination| destination.partitions = 2);
    let first = harness.start().await;
    peer.clock.jump_to(harness.clock.now());
    let second = peer.start_with("timeline", Arc::clone(&peer.clock), 1_024).await;
    let hosts = [&first, &second];
    wait_for_placement(&harness, hosts, [1, 1]).await;
    let emit_on = async |host: &TestHost| {
        let messages = std::iter::repeat_with(|| harness.message("api", harness.now()));
        let local = messages.filter(|message| {
            let shard = harness.store.shard_of_new(&tenant(), message);
            host.timeline.shards[usize::from(shard.0)].status.is_active()
        });
        harness.emit(local.take(20).collect()).await;
    };
    let lane_of = async |host: &TestHost| host.timeline.inspect().await.into_iter().flat_map(|(_, lanes)| lanes).next();

    emit_on(&first).await;
    advance_until(&harness, hosts, async || lane_of(&first).await.is_some_and(|lane| lane.circuit != "closed")).await;
    let told_by = harness.now() + LEASE;
    advance_until(&harness, hosts, async || harness.now() >= told_by).await;
    emit_on(&second).await;
    advance_until(&harness, hosts, async || peer.receiver.hanging() > Some(0)).await;
    assert_eq!(lane_of(&second).await.unwrap().in_flight_messages, 1);

    peer.receiver.release();
    advance_until(&harness, hosts, async || lane_of(&second).await.is_some_and(|lane| lane.pending == 0)).await;
    first.stop().await;
    second.stop().await;
}

mod extended {
    use super::*;

    /// With default settings, no message is lost if a destination is down or misconfigured for 72 hours.
    #[tokio::test(flavor = "multi_thread")]
    async fn outage_of_72_hours_costs_no_message() {
        let mut harness = Harness::new().await;
        let is_down = Arc::new(AtomicBool::new(true));
        let (mut sinks, mut ids) = (Vec::new(), Vec::new());
        for failure in [301, 401, 404, 429, 500, 503].map(SinkResponse::status).into_iter().chain([SinkResponse::Close])
        {
            // One message per destination is the worst case: it is every probe of the circuit.
            let name = format!("flaky-{}", sinks.len());
            sinks.push(harness.add_flaky(&name, failure, &is_down).await);
            ids.push(harness.emit_one(&name, START).await);
        }
        let host = harness.start().await;
        while harness.now() < START + 72 * 3_600 * SECOND {
            harness.fail_after(&host, &ids, harness.now().since(START).min(1_800 * SECOND)).await;
        }
        assert!(sinks.iter().all(|sink| sink.received.len() >= 72), "expected at least one attempt per hour");
        is_down.store(false, SeqCst);
        host.advance(3_600 * SECOND);
        harness.run_until(&host, &ids, |entry| entry.state == MessageState::Published).await;
        host.stop().await;
    }
}
