//! A shard without a thread, a heartbeat or watchers, so that a test causes each of its wakeups.

use std::collections::BTreeSet;

use forebay_publisher::testing::StubDestination;
use forebay_store::ShardLease;
use futures_util::FutureExt;

use super::*;
use crate::clock::TimeSource;
use crate::gates::Gates;

/// A shard, and the senders of its watch channels. It is not assigned to this host at first.
///
/// The host has one in-flight permit. Its destination `sink` takes one message at a time, and never responds.
pub(crate) struct IdleShard {
    pub shard: Shard,
    pub assignment: watch::Sender<Option<BTreeSet<ShardId>>>,
    pub gates: watch::Sender<Option<Arc<Gates>>>,
    pub wake: watch::Sender<u64>,
    _pressure: watch::Sender<ResourcePressure>,
    _feed_poller: watch::Sender<()>,
    pub fixture: Fixture,
}

impl IdleShard {
    pub(crate) async fn new() -> Self {
        let fixture = Fixture::starting_at(START).await;
        let Fixture { store, env, .. } = &fixture;
        let mut destinations = Destinations::default();
        destinations.insert(Destination {
            limits: LaneLimits::exact(1, 1 << 20),
            ..Destination::new("sink".parse().unwrap(), "http://127.0.0.1:1/".parse().unwrap())
        });
        let stub: StubDestination = Arc::new(|_| std::future::pending::<bool>().boxed());
        let options = options(&fixture);
        let checkpoints = Checkpoints::open(options.checkpoints.clone(), store.clone(), env.clone()).await.unwrap();
        let (assignment, placement) = Placement::manual();
        let publisher = forebay_publisher::testing::start(1, &destinations, store.clone(), stub, env.clone());
        let evidence = ServiceEvidence::new(
            store.clone(),
            env.clone(),
            options.envelope,
            options.tenants.clone(),
            Arc::default(),
            publisher.service_log(),
        );
        let ctx = ShardContext {
            host_id: fixture.host_id(),
            store: store.clone(),
            publisher,
            env: env.clone(),
            time: TimeSource::System,
            memory: Arc::new(MemoryBudget::new(options.memory_bytes)),
            checkpoints: Arc::new(checkpoints),
            evidence: Arc::new(evidence),
            reports: Arc::default(),
            placement,
            renewals: Arc::default(),
            epochs: Arc::default(),
            work: work_plan(&options, 1).unwrap(),
            stop: CancellationToken::new(),
            options,
        };
        let gates = watch::Sender::new(Some(Arc::new(Gates::default())));
        let wake = watch::Sender::new(0);
        let pressure = watch::Sender::new(ResourcePressure::default());
        let feed_poller = watch::Sender::new(());
        let subscriptions = Subscriptions {
            destinations: watch::channel(Arc::new(destinations)).1,
            gates: gates.subscribe(),
            pressure: pressure.subscribe(),
            feed_poller: feed_poller.subscribe(),
            wake: wake.subscribe(),
        };
        let shard = Shard::new(ShardId(0), Arc::new(ctx), subscriptions);
        Self { shard, assignment, gates, wake, _pressure: pressure, _feed_poller: feed_poller, fixture }
    }

    /// Assigns the shard to this host.
    pub(crate) fn assign(&self) {
        self.assignment.send_replace(Some(BTreeSet::from([self.shard.id])));
    }

    /// Acquires the shard for this host, in a new epoch.
    pub(crate) async fn acquire(&self) -> ShardLease {
        let ctx = &self.shard.ctx;
        ctx.store.shards().acquire(self.shard.id, ctx.host_id, LEASE, ctx.env.now()).await.unwrap().unwrap()
    }

    /// Admits the first attempt of a message.
    pub(crate) async fn admit(&self, lease: ShardLease, id: MessageId) {
        let request = AdmissionRequest { id, generation: 1 };
        let admitted = self.fixture.store.messages().admit(lease, vec![request], self.fixture.now()).await.unwrap();
        assert_eq!(admitted, [Admission::Admitted { attempt: 1 }]);
    }

    /// Records the outcome of that attempt.
    pub(crate) async fn record(&self, lease: ShardLease, id: MessageId, after: AfterAttempt) {
        let now = self.fixture.now();
        let outcome = OutcomeRecord {
            id,
            generation: 1,
            attempt: 1,
            after,
            uncertain: false,
            refunded: false,
            status: None,
            error: None,
            trace: None,
            step_outcome: None,
            rejected_with: None,
            ended_at: now,
        };
        assert_eq!(self.fixture.store.messages().record_outcomes(lease, vec![outcome], now).await.unwrap(), [true]);
    }
}

fn options(fixture: &Fixture) -> TimelineOptions {
    let directory = fixture.directory.path();
    TimelineOptions {
        directory: directory.join("timeline"),
        lease: LEASE,
        poll: 3_600 * SECOND,
        claimed_max: 1_024,
        memory_bytes: 8 << 20,
        floors: ResourceFloors::default(),
        restart_policy: PANIC_RESTART_POLICY,
        tenants: TenantDirectory::default(),
        shard_weights: BTreeMap::new(),
        envelope: forebay_core::lanes::Envelope::DEFAULT,
        clock_uncertainty_max: Duration::from_millis(100),
        checkpoints: CheckpointOptions {
            location: forebay_publisher::objects::ObjectLocation::Directory(directory.join("checkpoints")),
            interval: None,
            retained: 2,
        },
    }
}
