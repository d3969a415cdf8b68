//! Publisher tests against a real store and HTTP server.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use forebay_core::lanes::AttemptHealth;
use forebay_core::model::destination::LaneLimits;
use forebay_core::model::ids::HostId;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::{AfterAttempt, MessageState, NewMessage, TooLate, UncertainPolicy};
use forebay_core::model::retry::RetryPolicy;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Clock;
use forebay_platform::outbound::Client;
use forebay_platform::outbound::testing::{Sink, SinkRequest, SinkResponse};
use forebay_store::testing::{self, CommitFault, LEASE, START, tenant};
use forebay_store::{CancelOutcome, OutcomeRecord, ShardId, StoredMessage};
use forebay_tenants::Tenants;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Semaphore, watch};

use super::testing::options;
use super::*;

mod connections;
mod outcomes;
mod send_deadline;
mod steps;

const RETRY: RetryPolicy =
    RetryPolicy { initial: Duration::from_secs(1), max: Duration::from_secs(60), failures_max: 3 };

/// A store with one leased shard, and a publisher with the destination `sink`.
struct Fixture {
    shared: testing::Fixture,
    store: Store,
    publisher: Publisher,
    tenants: Tenants,
    lease: ShardLease,
}

fn destination(sink: &Sink) -> Destination {
    let url = format!("http://{}/hook", sink.address).parse().unwrap();
    let limits = LaneLimits::exact(64, 1 << 20);
    Destination { retry: RETRY, limits, ..Destination::new("sink".parse().unwrap(), url) }
}

/// Starts a sink that delays each response until the returned semaphore grants a permit.
async fn held_sink(response: &str) -> (Sink, Arc<Semaphore>) {
    let permits = Arc::new(Semaphore::new(0));
    let reply = SinkResponse::Held(Arc::clone(&permits), format!("HTTP/1.1 {response}\r\ncontent-length: 0\r\n\r\n"));
    (Sink::start(move |_| reply.clone()).await, permits)
}

impl Fixture {
    async fn new(sink: &Sink) -> Self {
        Self::with_destination(destination(sink), options(64)).await
    }

    async fn with_destination(destination: Destination, options: PublishOptions) -> Self {
        Self::with_destinations(vec![destination], options).await
    }

    async fn with_destinations(destinations: Vec<Destination>, options: PublishOptions) -> Self {
        let shared = testing::Fixture::starting_at(START).await;
        let store = shared.store.clone();
        let lease = store.shards().acquire(ShardId(0), shared.host_id(), LEASE, START).await.unwrap().unwrap();
        let secrets = shared.directory.path().join("secrets");
        std::fs::create_dir(&secrets).unwrap();
        let secrets = Secrets::open(&secrets, shared.env.clone()).unwrap();
        let destinations: Destinations = destinations.into_iter().collect();
        let tenants = Tenants::new(
            store.clone(),
            TenantDirectory::default(),
            secrets.clone(),
            Client::allowing(&[]).into(),
            shared.env.clone(),
        );
        let publisher =
            Publisher::start(options, &destinations, store.clone(), secrets, tenants.clone(), shared.env.clone())
                .unwrap();
        Self { shared, store, publisher, tenants, lease }
    }

    /// Emits `count` due messages to `sink` and returns them as claims.
    async fn emit(&self, count: usize) -> Vec<ClaimedMessage> {
        self.emit_to("sink", count).await
    }

    async fn emit_to(&self, destination: &str, count: usize) -> Vec<ClaimedMessage> {
        let messages: Vec<NewMessage> = (0..count).map(|_| self.shared.message(destination, START)).collect();
        let claims = messages.iter().map(to_claim).collect();
        self.shared.emit(messages).await;
        claims
    }

    /// Publishes a batch and returns the results, asserting that no message settles twice.
    async fn publish(&self, batch: Vec<ClaimedMessage>) -> BTreeMap<MessageId, ClaimResult> {
        let mut settlements = self.start_publish(batch);
        self.publisher.drain().await;
        collect(&mut settlements)
    }

    fn start_publish(&self, batch: Vec<ClaimedMessage>) -> mpsc::Receiver<Settlement> {
        let (sender, settlements) = mpsc::channel(batch.len().max(1));
        self.publisher.publish(self.lease, self.no_deadline(), self.with_permits(batch), self.latest(START), sender);
        settlements
    }

    /// Acquires a permit for each message.
    fn with_permits(&self, batch: Vec<ClaimedMessage>) -> Vec<(ClaimedMessage, InFlightPermit)> {
        let permits = self.publisher.shard_permits(self.lease.shard, 1);
        let acquire = |message: ClaimedMessage| {
            let stream = permits.register(&forebay_core::lanes::StreamSpec {
                tenant: message.tenant.clone(),
                tenant_weight: 1,
                destination: message.destination.clone(),
                destination_weight: 1,
            });
            let permit = permits.try_acquire(stream, message.bytes, 1).expect("a permit should be available");
            (message, permit)
        };
        batch.into_iter().map(acquire).collect()
    }

    /// Returns a time bound as if `wall` had just been read.
    fn latest(&self, wall: Timestamp) -> TimeUpperBound {
        TimeUpperBound::new(wall, self.shared.env.clock.monotonic())
    }

    fn no_deadline(&self) -> SendDeadline {
        SendDeadline::new(|| Duration::MAX, Arc::clone(&self.shared.env.clock))
    }

    async fn publish_one(&self, message: &ClaimedMessage) -> ClaimResult {
        self.publish(vec![message.clone()]).await[&message.id]
    }

    async fn stored(&self, id: MessageId) -> StoredMessage {
        self.store.queries().message(id).await.unwrap().unwrap()
    }

    async fn state(&self, id: MessageId) -> MessageState {
        self.stored(id).await.entry.state
    }
}

fn to_claim(message: &NewMessage) -> ClaimedMessage {
    ClaimedMessage {
        id: message.id,
        kind: ClaimKind::Queued { generation: 1, seq: 1 },
        tenant: tenant(),
        destination: message.destination.clone(),
        connection: message.connection,
        bytes: 2,
        expire_at: message.expire_at,
        lateness: Duration::ZERO,
        service_gap: crate::ServiceGap::default(),
    }
}

fn collect(settlements: &mut mpsc::Receiver<Settlement>) -> BTreeMap<MessageId, ClaimResult> {
    let mut results = BTreeMap::new();
    while let Ok(settlement) = settlements.try_recv() {
        assert_eq!(results.insert(settlement.id, settlement.result), None, "{} settled twice", settlement.id);
    }
    results
}

fn after(result: ClaimResult) -> AfterAttempt {
    match result {
        ClaimResult::Outcome { after, .. } => after,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn admission_is_durable_before_send_and_blocks_cancel() {
    let (mut sink, permits) = held_sink("200 OK").await;
    let fixture = Fixture::new(&sink).await;
    let message = fixture.emit(1).await.remove(0);
    let mut settlements = fixture.start_publish(vec![message.clone()]);

    let received = sink.next().await;
    assert_eq!(received.header("webhook-id"), Some(message.id.to_string().as_str()));
    assert_eq!(fixture.state(message.id).await, MessageState::Publishing);
    let cancelled = fixture.store.messages().cancel(message.id, START).await.unwrap();
    assert_eq!(cancelled, CancelOutcome::TooLate(TooLate::NotPending(MessageState::Publishing)));
    assert!(settlements.try_recv().is_err(), "settled before the response");

    permits.add_permits(1);
    assert_eq!(after(settlements.recv().await.unwrap().result), AfterAttempt::Published);
    let stored = fixture.stored(message.id).await;
    assert_eq!((stored.entry.state, stored.detail.status), (MessageState::Published, Some(200)));
}

/// Small messages do not wait for the payloads of large ones to be loaded, and tenants share the bytes that each
/// Publish Admission loads.
#[tokio::test]
async fn large_messages_delay_neither_small_ones_nor_those_of_other_tenants() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let options = PublishOptions { in_flight_bytes_max: 256 << 20, ..options(64) };
    let fixture = Fixture::with_destination(destination(&sink), options).await;
    let mut batch = fixture.emit(10).await;
    batch[..8].iter_mut().for_each(|message| message.bytes = 16 << 20);
    (batch[8].tenant, batch[8].bytes) = ("quiet".parse().unwrap(), 1 << 20);
    let queue = &fixture.publisher.engine.admission_queues[SizeClass::Large as usize];
    let calls = queue.block_calls().await;
    let mut settlements = fixture.start_publish(batch.clone());
    assert_eq!(settlements.recv().await.unwrap().id, batch[9].id);
    let first_call = queue.pop_batches().remove(0);
    assert_eq!(Vec::from_iter(first_call.claims.iter().map(|claim| claim.message.id)), [batch[0].id, batch[8].id]);
    drop(calls);
}

#[tokio::test]
async fn cancelled_or_rescheduled_message_is_not_sent() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let fixture = Fixture::new(&sink).await;
    let batch = fixture.emit(2).await;
    fixture.store.messages().cancel(batch[0].id, START).await.unwrap();
    fixture.store.messages().reschedule(batch[1].id, START).await.unwrap();
    for result in fixture.publish(batch).await.into_values() {
        assert_eq!(result, ClaimResult::Stale);
    }
    assert!(!sink.open.has_changed().unwrap(), "unexpected connection");
}

#[tokio::test]
async fn former_owner_admits_nothing_but_records_what_it_has_sent() {
    let (mut sink, permits) = held_sink("200 OK").await;
    let fixture = Fixture::new(&sink).await;
    let batch = fixture.emit(2).await;
    let mut in_flight = fixture.start_publish(vec![batch[0].clone()]);
    sink.next().await;

    let successor = HostId::new(START, [2; 10]);
    let later = START + LEASE;
    fixture.store.shards().acquire(ShardId(0), successor, LEASE, later).await.unwrap().unwrap();
    let mut fenced = fixture.start_publish(vec![batch[1].clone()]);
    assert_eq!(fenced.recv().await.unwrap().result, ClaimResult::Fenced);

    permits.add_permits(1);
    assert_eq!(after(in_flight.recv().await.unwrap().result), AfterAttempt::Published);
    assert_eq!(fixture.state(batch[0].id).await, MessageState::Published);
    assert!(sink.received.try_recv().is_err(), "the second message must not be sent");
}

#[tokio::test]
async fn nothing_is_sent_without_store() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let fixture = Fixture::new(&sink).await;
    let message = fixture.emit(1).await.remove(0);
    fixture.store.close().await;
    assert_eq!(fixture.publish_one(&message).await, ClaimResult::NotAdmitted);
    assert!(!sink.open.has_changed().unwrap(), "unexpected connection");
}

#[tokio::test]
async fn failed_outcome_write_settles_as_unresolved() {
    let (mut sink, permits) = held_sink("200 OK").await;
    let fixture = Fixture::new(&sink).await;
    let mut settlements = fixture.start_publish(fixture.emit(1).await);
    sink.next().await;
    fixture.store.close().await;
    permits.add_permits(1);
    assert_eq!(settlements.recv().await.unwrap().result, ClaimResult::Unrecorded);
}

#[tokio::test]
async fn message_to_unknown_destination_is_recalled() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let fixture = Fixture::new(&sink).await;
    let mut message = fixture.emit(1).await.remove(0);
    message.destination = "gone".parse().unwrap();
    assert_eq!(fixture.publish_one(&message).await, ClaimResult::Recalled, "must not count as a store failure");
}

/// The publisher sees destination changes before the shards do.
#[tokio::test]
async fn removing_destination_recalls_queued_claims() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let fixture = Fixture::with_destination(destination(&sink), options(64)).await;
    let calls = fixture.publisher.engine.admission_queues[SizeClass::Small as usize].block_calls().await;
    let mut settlements = fixture.start_publish(fixture.emit(2).await);
    fixture.publisher.set_destinations(&Destinations::default());
    drop(calls);
    fixture.publisher.drain().await;
    assert_eq!(collect(&mut settlements).into_values().collect::<Vec<_>>(), [ClaimResult::Recalled; 2]);
    assert!(!sink.open.has_changed().unwrap(), "unexpected connection");
}

/// Becoming due does not start an attempt: a claim acquires permits, and can release them again.
#[tokio::test]
async fn recall_frees_permit_and_leaves_message_unchanged() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    // Block admission so that the claims stay queued.
    let fixture = Fixture::with_destination(destination(&sink), options(64)).await;
    let calls = fixture.publisher.engine.admission_queues[SizeClass::Small as usize].block_calls().await;
    let batch = fixture.emit(5).await;
    let mut settlements = fixture.start_publish(batch.clone());
    // A different lease, a false predicate and an unexpired timeout recall nothing.
    fixture.publisher.recall(ShardLease { epoch: fixture.lease.epoch + 1, ..fixture.lease }, |_| true);
    fixture.publisher.recall(fixture.lease, |_| false);
    fixture.publisher.recall_timed_out(fixture.lease);
    assert!(settlements.try_recv().is_err());
    fixture.publisher.recall(fixture.lease, |message| message.id == batch[2].id);
    assert_eq!(settlements.recv().await.unwrap().id, batch[2].id);
    // The remaining claims time out.
    fixture.shared.advance(CLAIM_WAIT_MAX + Duration::from_millis(1));
    fixture.publisher.recall_timed_out(fixture.lease);
    for _ in 0..4 {
        assert_eq!(settlements.recv().await.unwrap().result, ClaimResult::Recalled);
    }
    assert_eq!(fixture.publisher.permit_pool.in_flight(), 0);
    drop(calls);
    fixture.publisher.drain().await;
    for message in &batch {
        let entry = fixture.stored(message.id).await.entry;
        assert_eq!((entry.state, entry.attempt), (MessageState::Scheduled, 0));
    }
    assert!(!sink.open.has_changed().unwrap(), "unexpected connection");
}

#[tokio::test]
async fn hanging_destination_does_not_block_others() {
    let (mut tarpit, permits) = held_sink("200 OK").await;
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let stuck = Destination { name: "tarpit".parse().unwrap(), ..destination(&tarpit) };
    let fixture = Fixture::with_destinations(vec![stuck, destination(&sink)], options(128)).await;
    let mut batch = fixture.emit_to("tarpit", 8).await;
    batch.extend(fixture.emit(40).await);
    let mut settlements = fixture.start_publish(batch);
    for _ in 0..8 {
        tarpit.next().await;
    }
    for _ in 0..40 {
        assert_eq!(after(settlements.recv().await.unwrap().result), AfterAttempt::Published);
    }
    assert!(settlements.try_recv().is_err(), "the tarpit's messages should still be in flight");
    permits.add_permits(8);
    fixture.publisher.drain().await;
    assert_eq!(collect(&mut settlements).len(), 8);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settlements_match_store_under_random_faults() {
    for seed in 0..4 {
        run_with_faults(seed).await;
    }
}

async fn run_with_faults(seed: u64) {
    const BATCHES: usize = 8;
    const BATCH: usize = 32;
    let count = AtomicUsize::new(0);
    let reply = move |_: &SinkRequest| match count.fetch_add(1, Ordering::Relaxed) as u64 * 7 + seed {
        number if number.is_multiple_of(5) => SinkResponse::status(500),
        number if number.is_multiple_of(7) => SinkResponse::Close,
        number if number.is_multiple_of(11) => SinkResponse::status(404),
        _ => SinkResponse::status(200),
    };
    let sink = Sink::start(reply).await;
    let fixture = Fixture::with_destination(destination(&sink), options(2 * BATCHES * BATCH)).await;
    let mut rng = StdRng::seed_from_u64(seed);
    let takeover = rng.random_range(0..BATCHES * 2);
    let mut messages = Vec::new();
    let mut channels = Vec::new();
    for number in 0..BATCHES {
        let batch = fixture.emit(BATCH).await;
        channels.push(fixture.start_publish(batch.clone()));
        let victim = batch[rng.random_range(0..BATCH)].id;
        fixture.store.messages().cancel(victim, START).await.unwrap();
        if number == takeover {
            let successor = HostId::new(START, [2; 10]);
            let later = START + LEASE;
            fixture.store.shards().acquire(ShardId(0), successor, LEASE, later).await.unwrap().unwrap();
        }
        messages.extend(batch);
    }
    fixture.publisher.drain().await;
    let settlements: BTreeMap<MessageId, ClaimResult> = channels.iter_mut().flat_map(collect).collect();
    assert_eq!(settlements.len(), messages.len(), "seed {seed}: every message should settle");
    for message in &messages {
        let state = fixture.state(message.id).await;
        let is_consistent = match settlements[&message.id] {
            ClaimResult::Outcome { after, .. } => state == after.state(),
            ClaimResult::Stale => state == MessageState::Cancelled,
            ClaimResult::Unrecorded => false,
            ClaimResult::Fenced
            | ClaimResult::MaybeExpired
            | ClaimResult::NotAdmitted
            | ClaimResult::LanePostponed(_)
            | ClaimResult::Postponed
            | ClaimResult::Withheld(_)
            | ClaimResult::Recalled => {
                matches!(state, MessageState::Scheduled | MessageState::Cancelled)
            }
        };
        assert!(
            is_consistent,
            "seed {seed}: {} is {state:?} and settled as {:?}",
            message.id, settlements[&message.id]
        );
    }
}
