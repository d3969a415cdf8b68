//! Timeline tests with a real store, publisher and loopback receiver, driven by a manual clock.
//!
//! To assert that a message is *not* published, tests use a barrier: a later message on the same shard that must be the
//! next to arrive.

mod actions;
mod block_reasons;
mod capacity;
mod checkpoints;
mod crash;
mod destinations;
mod due;
mod expiry;
pub(super) mod failpoint;
mod gates;
mod handover;
pub(super) mod idle_shard;
mod lanes;
mod outages;
mod ownership;
mod panics;
mod permits;
mod placement;
mod receiver;
mod recovery;
mod rejections;
mod resizing;
mod steps;
mod tenants;
mod trimming;
mod wakeups;
mod watchdog;
mod work;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::destination::{Destination, LaneLimits};
use forebay_core::model::destination_lane::Ordering;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::{AfterAttempt, MessageEntry, MessageState, NewMessage, UncertainPolicy};
use forebay_core::model::retry::RetryPolicy;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Clock, ManualClock};
use forebay_platform::outbound::Client;
use forebay_platform::secrets::Secrets;
use forebay_store::testing::{Fixture, START, env as env_of};
use forebay_store::{Admission, AdmissionRequest, OutcomeRecord};
use forebay_tenants::Tenants;
use tokio_util::sync::CancellationToken;

use self::receiver::Receiver;
use super::*;
use forebay_publisher::PublishOptions;
use forebay_publisher::destinations::{DestinationDeps, DestinationRegistry, InFlightMax};

/// Real-time limit for any wait in a test.
const TIMEOUT: Duration = Duration::from_secs(60);
const LEASE: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);

/// A store, a receiver and the destinations `ok`, `hold` and `fail`. The store has one shard unless it is shared.
struct Harness {
    fixture: Fixture,
    clock: Arc<ManualClock>,
    store: Store,
    receiver: Receiver,
    destinations: Destinations,
    tenants: TenantDirectory,
    checkpoint_dir: PathBuf,
    checkpoint_interval: Option<Duration>,
    floors: ResourceFloors,
    in_flight_max: usize,
}

/// A running timeline and its publisher.
struct TestHost {
    timeline: Timeline,
    publisher: Publisher,
    clock: Arc<ManualClock>,
    stop: CancellationToken,
}

/// Consecutive panics after which an actor is not restarted.
const PANICS_MAX: u32 = 4;

/// Real time that a wait may take before it advances the manual clock slightly.
const NUDGE_INTERVAL: Duration = Duration::from_millis(500);

impl Harness {
    async fn new() -> Self {
        Self::with_fixture(Fixture::starting_at(START).await).await
    }

    /// Creates a harness with its own receiver and destinations, on a possibly shared store.
    async fn with_fixture(fixture: Fixture) -> Self {
        let (clock, store) = (Arc::clone(&fixture.clock), fixture.store.clone());
        let receiver = Receiver::start(Arc::clone(&clock)).await;
        let checkpoint_dir = fixture.directory.path().join("checkpoints");
        let (destinations, tenants) = (Destinations::default(), TenantDirectory::default());
        let mut harness = Self {
            fixture,
            clock,
            store,
            receiver,
            destinations,
            tenants,
            checkpoint_dir,
            checkpoint_interval: None,
            floors: ResourceFloors::default(),
            in_flight_max: 1_024,
        };
        for name in ["ok", "hold", "fail"] {
            harness.add_destination(name, name, |_| {});
        }
        harness
    }

    /// Configures a destination that targets the receiver's `path`.
    fn add_destination(&mut self, name: &str, path: &str, adjust: impl FnOnce(&mut Destination)) {
        let url = format!("http://{}/{path}", self.receiver.address).parse().unwrap();
        let mut destination = Destination {
            deadline: Duration::from_secs(120),
            retry: RetryPolicy { initial: SECOND, max: 60 * SECOND, failures_max: 100 },
            limits: LaneLimits::exact(16, 1 << 20),
            ..Destination::new(name.parse().unwrap(), url)
        };
        adjust(&mut destination);
        self.destinations.insert(destination);
    }

    /// Opens a registry of the configured and stored destinations.
    async fn registry(&self, secrets: Secrets) -> DestinationRegistry {
        let deps = DestinationDeps {
            configured: self.destinations.clone(),
            configured_tenants: vec![forebay_store::testing::tenant()],
            in_flight_max: InFlightMax { messages: 1_024, bytes: 64 << 20 },
            check_capacity: Arc::new(|_| None),
            tenants: Tenants::new(
                self.store.clone(),
                self.tenants.clone(),
                secrets.clone(),
                Client::allowing(&[]).into(),
                env_of(&self.clock),
            ),
            secrets,
            store: self.store.clone(),
        };
        DestinationRegistry::open(deps).await.unwrap()
    }

    /// Simulates another host that attempts a message and records an uncertain outcome.
    async fn attempt_on_other_host(&self, id: MessageId) {
        let host_id = self.fixture.host_id();
        let lease =
            self.store.shards().acquire(checkpoints::SHARD, host_id, SECOND, self.now()).await.unwrap().unwrap();
        let request = AdmissionRequest { id, generation: 1 };
        let admitted = self.store.messages().admit(lease, vec![request], self.now()).await.unwrap();
        assert_eq!(admitted, [Admission::Admitted { attempt: 1 }]);
        let outcome = OutcomeRecord {
            id,
            generation: 1,
            attempt: 1,
            after: AfterAttempt::Uncertain,
            uncertain: true,
            refunded: false,
            status: None,
            error: None,
            trace: None,
            step_outcome: None,
            rejected_with: None,
            ended_at: START,
        };
        assert_eq!(self.store.messages().record_outcomes(lease, vec![outcome], self.now()).await.unwrap(), [true]);
        self.store.shards().release(lease).await.unwrap();
    }

    fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Starts a host with the given index directory, clock and claim limit.
    async fn start_with(&self, dir: &str, clock: Arc<ManualClock>, claimed_max: usize) -> TestHost {
        let secrets_directory = self.fixture.directory.path().join("secrets");
        std::fs::create_dir_all(&secrets_directory).unwrap();
        let env = env_of(&clock);
        let options = PublishOptions {
            tenant_networks: vec!["127.0.0.0/8".to_owned()],
            ..forebay_publisher::testing::options(self.in_flight_max)
        };
        let secrets = Secrets::open(&secrets_directory, env.clone()).unwrap();
        let registry = self.registry(secrets.clone()).await;
        let initial_destinations = registry.subscribe().borrow().clone();
        let publisher = Publisher::start(
            options,
            &initial_destinations,
            self.store.clone(),
            secrets,
            registry.tenants().clone(),
            env.clone(),
        )
        .unwrap();
        let options = TimelineOptions {
            directory: self.fixture.directory.path().join(dir),
            lease: LEASE,
            poll: Duration::from_millis(20),
            claimed_max,
            memory_bytes: 8 << 20,
            floors: self.floors,
            restart_policy: RetryPolicy {
                initial: Duration::from_millis(2),
                max: SECOND / 20,
                failures_max: PANICS_MAX,
            },
            tenants: self.tenants.clone(),
            shard_weights: BTreeMap::new(),
            envelope: forebay_core::lanes::Envelope::DEFAULT,
            clock_uncertainty_max: Duration::from_millis(100),
            checkpoints: CheckpointOptions {
                location: forebay_publisher::objects::ObjectLocation::Directory(self.checkpoint_dir.clone()),
                interval: self.checkpoint_interval,
                retained: 2,
            },
        };
        let host_id = self.fixture.host_id();
        let stop = CancellationToken::new();
        let store = self.store.clone();
        let destinations = registry.subscribe();
        env::spawn("destinations", registry.run(publisher.clone(), stop.clone()));
        let timeline =
            Timeline::start(options, host_id, destinations, store, publisher.clone(), env, stop.clone()).await.unwrap();
        TestHost { timeline, publisher, clock, stop }
    }

    /// Starts a host with default settings and waits until it is active.
    async fn start(&self) -> TestHost {
        let host = self.start_with("timeline", Arc::clone(&self.clock), 1_024).await;
        host.wait_until_active().await;
        host
    }

    fn message(&self, destination: &str, due_at: Timestamp) -> NewMessage {
        self.fixture.message(destination, due_at)
    }

    /// Stores messages as the output of a flow.
    async fn emit(&self, messages: Vec<NewMessage>) -> Vec<MessageId> {
        self.fixture.emit(messages).await
    }

    async fn emit_one(&self, destination: &str, due_at: Timestamp) -> MessageId {
        self.emit(vec![self.message(destination, due_at)]).await[0]
    }

    /// Emits a message that is due now and asserts that it is the next to arrive.
    async fn barrier(&mut self) {
        let barrier = self.emit_one("ok", self.now()).await;
        let arrived = loop {
            // A claim may be deferred by a nearly expired lease or a busy store. Advance the clock so that it is
            // retried.
            tokio::select! {
                arrived = self.receiver.next() => break arrived,
                () = env::sleep(NUDGE_INTERVAL) => self.clock.advance(SECOND / 10),
            }
        };
        assert_eq!(arrived, barrier, "unexpected message arrived before the barrier");
    }

    /// Advances the clock by a quarter of the lease, after waiting for a renewal that is due.
    async fn advance_within_lease(&self, host: &TestHost) {
        wait_until(async || self.store.shards().list().await.unwrap()[0].lease_until >= self.now() + LEASE * 3 / 5)
            .await;
        host.advance(LEASE / 4);
    }

    async fn entry(&self, id: MessageId) -> MessageEntry {
        self.store.messages().entries(&[id]).await.unwrap().pop().unwrap()
    }

    async fn wait_for_state(&self, id: MessageId, state: MessageState) {
        // Advance the clock occasionally so that deferred work runs, as in `barrier`.
        let mut next_nudge = env::deadline(NUDGE_INTERVAL);
        wait_until(async || {
            if env::has_passed(next_nudge) {
                self.clock.advance(SECOND / 10);
                next_nudge = env::deadline(NUDGE_INTERVAL);
            }
            self.entry(id).await.state == state
        })
        .await;
    }
}

impl TestHost {
    /// Advances the clock and wakes the shards.
    fn advance(&self, duration: Duration) {
        self.clock.advance(duration);
        self.timeline.wake();
    }

    async fn wait_until_active(&self) {
        wait_until(async || {
            self.advance(SECOND / 10);
            env::sleep(Duration::from_millis(5)).await;
            self.timeline.is_active()
        })
        .await;
        // Force a new clock sample. An older one allows for drift, so a message due at the frozen time would never be due.
        self.advance(super::clock::SAMPLE_INTERVAL);
    }

    async fn stop(self) {
        self.stop.cancel();
        self.timeline.stopped().await;
        self.publisher.drain().await;
        self.timeline.drained().await;
    }
}

/// Polls until `condition` holds. Panics after [`TIMEOUT`].
async fn wait_until(mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            env::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout_at(env::deadline(TIMEOUT), wait).await.expect("timed out waiting for condition");
}
