//! Test fixture: a real store in a temporary directory, with the tenant `acme`, the pack `github` and a manual
//! clock.

mod connections;
mod raw_connection;
mod steps;

pub use self::raw_connection::RawConnection;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use forebay_api::Notification;
use forebay_core::model::anomaly::Anomalies;
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{EventId, HostId, LeaseToken, MessageId, ReceiptId, WorkItemId};
use forebay_core::model::message::{NewAction, NewMessage};
use forebay_core::model::names::{DestinationName, PackName, TenantName};
use forebay_core::model::pack::{self, GenerationNumber};
use forebay_core::model::queue::{QueueClass, QueueClasses};
use forebay_core::model::reading::RunRecord;
use forebay_core::model::source_rules::SourceRules;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkType};
use forebay_platform::env::{Env, ManualClock, SeededEntropy};
use forebay_testkit::database::Backend;
use forebay_testkit::paths::scratch_directory;
use sha2::{Digest, Sha256};
use tempfile::TempDir;

pub use super::commit::writer::faults::CommitFault;
use super::{
    ClaimRequest, Disposition, EnqueueOutcome, Finish, FinishAuthority, FinishOutcome, InstallMode, InstallOutcome,
    LeaseClock, NewEvent, PeekRequest, ResourceChange, ResourceKey, ResourceOp, ResourceOutcome, Store, StoreOptions,
    TENANT_KIND, TenantShares, TransactionTimeouts, Webhook,
};
use super::{Heartbeat, Membership, Presence, ShardLease, StoreError};
use forebay_sql::query;
use forebay_sql::read_pool::ReadConnection;

/// Initial time of the manual clock.
pub const START: Timestamp = Timestamp::from_millis(1_700_000_000_000);
/// Lease duration for claims and shards.
pub const LEASE: Duration = Duration::from_secs(30);
/// Route of test webhooks.
pub const ROUTE: &str = "push";
/// First generation of the test pack.
pub const GENERATION: GenerationNumber = GenerationNumber(1);

/// A store with one tenant and one installed pack generation.
pub struct Fixture {
    pub store: Store,
    pub env: Env,
    /// Controls the time of `env`, unless the fixture uses the system clock.
    pub clock: Arc<ManualClock>,
    pub directory: TempDir,
    pub(super) options: StoreOptions,
    /// Number of hosts opened on this database so far. Gives each host its own seed and id range.
    hosts: Arc<AtomicU64>,
    ids: AtomicU64,
}

pub fn tenant() -> TenantName {
    "acme".parse().unwrap()
}

pub fn pack() -> PackName {
    "github".parse().unwrap()
}

/// Generous timeouts for a machine that runs many tests in parallel. No idle timeout is needed.
const TIMEOUTS: TransactionTimeouts = TransactionTimeouts {
    lock_wait: Duration::from_secs(5),
    attempt: Duration::from_secs(60),
    total: Duration::from_secs(120),
    idle: None,
};

/// Returns default options for a store in the given directory.
pub fn options(directory: &TempDir) -> StoreOptions {
    StoreOptions {
        data: directory.path().join("data"),
        database_url: None,
        lease_clock: LeaseClock::Host,
        shards: Some(2),
        queue_requests_max: 4_096,
        queue_bytes_max: 64 * 1024 * 1024,
        writers: 1,
        read_connections: 2,
        read_timeout: Duration::from_secs(30),
        timeouts: TIMEOUTS,
    }
}

/// Creates a migrated database on the current test's server.
pub fn create_database() -> crate::DatabaseUrl {
    create_database_url().parse().unwrap()
}

/// Like [`create_database`], but returns the unparsed URL.
pub fn create_database_url() -> String {
    Backend::current().create_migrated(async |url| {
        forebay_sql::server::migrate(&url.parse().unwrap()).await?;
        Ok(())
    })
}

/// Returns an environment with the given clock and deterministic entropy.
pub fn env(clock: &Arc<ManualClock>) -> Env {
    host_env(clock, 1)
}

/// Like [`env()`], but with a separate seed for each host.
fn host_env(clock: &Arc<ManualClock>, host: u64) -> Env {
    Env::new(Arc::clone(clock) as _, Arc::new(SeededEntropy::new(host)))
}

/// Returns a successful disposition that emits `messages`.
pub fn done(messages: Vec<NewMessage>) -> Disposition {
    Disposition::Done { note: None, ignored: false, messages, record: RunRecord::empty(), changes: None }
}

impl Fixture {
    pub async fn new() -> Self {
        Self::with(|_| {}).await
    }

    /// Creates a fixture with adjusted options.
    pub async fn with(adjust: impl FnOnce(&mut StoreOptions)) -> Self {
        let clock = Arc::new(ManualClock::at(START));
        Self::in_env(env(&clock), clock, adjust).await
    }

    /// Creates a single-shard fixture whose clock starts at `now`.
    pub async fn starting_at(now: Timestamp) -> Self {
        let clock = Arc::new(ManualClock::at(now));
        Self::in_env(env(&clock), clock, |options| options.shards = Some(1)).await
    }

    /// Creates a single-shard fixture that uses the system clock.
    pub async fn with_system_clock() -> Self {
        let clock = Arc::new(ManualClock::at(START));
        Self::in_env(Env::system(), clock, |options| options.shards = Some(1)).await
    }

    /// Creates a fixture on a database server, which other hosts can share.
    pub async fn on_server() -> Self {
        Self::with(|options| options.database_url = Some(create_database())).await
    }

    async fn in_env(env: Env, clock: Arc<ManualClock>, adjust: impl FnOnce(&mut StoreOptions)) -> Self {
        let directory = scratch_directory();
        let mut options = options(&directory);
        adjust(&mut options);
        let store = Store::open(options.clone(), env.clone()).await.unwrap();
        store.packs().ensure_tenants(&[tenant()], env.now()).await.unwrap();
        let (hosts, ids) = (Arc::new(AtomicU64::new(1)), AtomicU64::new(1));
        let fixture = Self { store, env, clock, directory, options, hosts, ids };
        assert_eq!(fixture.install(1).await, InstallOutcome { number: GENERATION, is_new: true });
        fixture
    }

    /// Opens another host on the same database, with its clock offset by `skew_ms`.
    pub async fn peer(&self, skew_ms: i64) -> Self {
        self.peer_with(skew_ms, |_| {}).await
    }

    /// Like [`Fixture::peer`], but with adjusted options.
    pub async fn peer_with(&self, skew_ms: i64, adjust: impl FnOnce(&mut StoreOptions)) -> Self {
        let directory = scratch_directory();
        let mut options = StoreOptions { data: directory.path().join("data"), ..self.options.clone() };
        adjust(&mut options);
        let clock = Arc::new(ManualClock::at(Timestamp::from_millis(self.now().as_millis() + skew_ms)));
        let host = self.next_host();
        let env = host_env(&clock, host);
        let store = Store::open(options.clone(), env.clone()).await.unwrap();
        let (hosts, ids) = (Arc::clone(&self.hosts), AtomicU64::new(host << 40));
        Self { store, env, clock, directory, options, hosts, ids }
    }

    fn next_host(&self) -> u64 {
        self.hosts.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Reopens a closed store as a new host with the same clock, simulating a restart.
    pub async fn reopen(&mut self) {
        self.env = host_env(&self.clock, self.next_host());
        self.store = Store::open(self.options.clone(), self.env.clone()).await.unwrap();
    }

    pub fn database_url(&self) -> Option<crate::DatabaseUrl> {
        self.options.database_url.clone()
    }

    pub fn now(&self) -> Timestamp {
        self.env.now()
    }

    pub fn advance(&self, duration: Duration) {
        self.clock.advance(duration);
    }

    /// Installs and activates the generation with this digest.
    pub async fn install(&self, digest: u8) -> InstallOutcome {
        let component = Bytes::from_static(b"\0asm");
        let (manifest, now) = ("[pack]".to_owned(), self.now());
        let manifest = crate::StoredManifest { text: manifest, ..Default::default() };
        self.store.packs().install(&pack(), [digest; 32], manifest, component, InstallMode::Active, now).await.unwrap()
    }

    /// Returns unique bytes for the random part of an id.
    pub fn entropy(&self) -> [u8; 10] {
        let mut entropy = [0; 10];
        entropy[2..].copy_from_slice(&self.ids.fetch_add(1, Ordering::Relaxed).to_be_bytes());
        entropy
    }

    pub fn host_id(&self) -> HostId {
        HostId::new(self.now(), self.entropy())
    }

    pub fn event(&self, key: &str, source: Option<&str>, body: impl AsRef<[u8]>) -> NewEvent {
        NewEvent {
            id: EventId::new(self.now(), self.entropy()),
            work_item_id: WorkItemId::new(self.now(), self.entropy()),
            dedup_key: key.to_owned(),
            source_key: source.map(str::to_owned),
            queue_class: QueueClass::Default,
            event_type: None,
            anomalies: Anomalies::default(),
            payload_digest: Sha256::digest(body.as_ref()).into(),
            body: Bytes::copy_from_slice(body.as_ref()),
        }
    }

    pub fn webhook(&self, events: Vec<NewEvent>) -> Webhook {
        Webhook {
            receipt_id: ReceiptId::new(self.now(), self.entropy()),
            tenant: tenant(),
            pack: pack(),
            generation: GENERATION,
            route: ROUTE.parse().unwrap(),
            content_type: "application/json".to_owned(),
            headers: vec![Header { name: "x-github-event".to_owned(), value: Bytes::from_static(b"push") }],
            received_at: self.now(),
            ordering: pack::Ordering::Source,
            coalescing: pack::Coalescing::None,
            source_rules: SourceRules::NONE,
            reused_key: pack::ReusedKey::NewEvent,
            kind: crate::WebhookKind::Provider,
            owner: None,
            events,
            trace: None,
        }
    }

    /// Enqueues `events` and asserts that they are new.
    pub async fn enqueue(&self, events: Vec<NewEvent>) {
        let ids: Vec<_> = events.iter().map(|event| event.id).collect();
        let result = self.store.work().enqueue(self.webhook(events)).await.unwrap();
        assert!(matches!(&result, EnqueueOutcome::Stored { events, .. } if *events == ids), "{result:?}");
    }

    /// Enqueues one event and asserts that it is new.
    pub async fn deliver(&self, key: &str, source: Option<&str>) -> (EventId, WorkItemId) {
        let event = self.event(key, source, key);
        let ids = (event.id, event.work_item_id);
        self.enqueue(vec![event]).await;
        ids
    }

    /// Enqueues `count` unordered events for `tenant`, which is created if necessary.
    pub async fn enqueue_for(&self, tenant: &str, queue_class: QueueClass, count: usize) -> Vec<WorkItemId> {
        let tenant = tenant.parse().unwrap();
        self.store.packs().ensure_tenants(std::slice::from_ref(&tenant), self.now()).await.unwrap();
        let event = |_| NewEvent { queue_class, ..self.event(&format!("{:?}", self.entropy()), None, "{}") };
        let events: Vec<NewEvent> = (0..count).map(event).collect();
        let ids = events.iter().map(|event| event.work_item_id).collect();
        self.store.work().enqueue(Webhook { tenant, ..self.webhook(events) }).await.unwrap();
        ids
    }

    /// Applies `op` to the tenant `acme`. Removing it marks the tenant as deleted.
    pub async fn change_tenant(&self, op: ResourceOp) -> ResourceOutcome {
        let key = ResourceKey::new(TENANT_KIND, Some(&tenant()), tenant().as_str());
        self.store
            .resources()
            .change(ResourceChange { key, op, expected: None, count_max: None, now: self.now() })
            .await
            .unwrap()
    }

    pub async fn queue_state(&self, generation: u32) -> crate::QueueState {
        let survey = self.store.surveys().take().await.unwrap();
        survey.queues.get(&(pack(), GenerationNumber(generation))).copied().unwrap_or_default()
    }

    pub fn claim_request(&self, rows_max: u32) -> ClaimRequest {
        ClaimRequest {
            pack: pack(),
            generations: vec![GENERATION],
            work_types: vec![WorkType::ConnectorEvent],
            classes: QueueClasses::ALL,
            preference: QueueClasses::NONE,
            shares: TenantShares::default(),
            only: None,
            rows_max,
            budget: None,
            stale_only: false,
            lease: LeaseToken::new(self.now(), self.entropy()),
            lease_duration: LEASE,
            now: self.now(),
        }
    }

    /// Returns a request to peek at the next ten WorkItems.
    pub fn peek_request(&self) -> PeekRequest {
        PeekRequest {
            pack: pack(),
            work_types: vec![WorkType::ConnectorEvent],
            loaded: Vec::new(),
            rows_max: 10,
            now: self.now(),
        }
    }

    pub async fn claim(&self, rows_max: u32) -> Vec<ClaimedWorkItem> {
        self.store.leases().claim(self.claim_request(rows_max)).await.unwrap()
    }

    pub fn finish_request(&self, item: &ClaimedWorkItem, disposition: Disposition) -> Finish {
        Finish {
            work_item_id: item.id,
            authority: FinishAuthority::Lease(item.lease),
            epoch: item.epoch,
            disposition,
            followers: Vec::new(),
            admissions: Vec::new(),
            delay_max: Duration::ZERO,
            successor: None,
            now: self.now(),
        }
    }

    pub async fn finish(&self, item: &ClaimedWorkItem, disposition: Disposition) -> FinishOutcome {
        self.store.leases().finish(self.finish_request(item, disposition)).await.unwrap()
    }

    pub fn message(&self, destination: &str, due_at: Timestamp) -> NewMessage {
        NewMessage {
            id: MessageId::new(self.now(), self.entropy()),
            destination: destination.parse().unwrap(),
            connection: ConnectionNumber::FIRST,
            body: Bytes::from_static(b"{}"),
            content_type: "application/json".to_owned(),
            headers: vec![Header { name: "x-kind".to_owned(), value: Bytes::from_static(b"reminder") }],
            ordering_key: None,
            idempotency_key: None,
            due_at,
            due_after: None,
            expire_at: None,
            action: None,
            step: None,
            trace: None,
            head_start: Duration::ZERO,
        }
    }

    /// Builds an action for the pack's first generation. That is a message that the pack addresses to itself, such as a
    /// timer.
    pub fn action(&self, name: &str, due_at: Timestamp) -> NewMessage {
        NewMessage {
            destination: DestinationName::for_timers(&pack()),
            action: Some(NewAction { name: name.to_owned(), pack: pack(), generation: GENERATION }),
            ..self.message("sink", due_at)
        }
    }

    /// Returns the stored notifications with the IDs of their messages, oldest first.
    pub async fn notifications(&self) -> Vec<(MessageId, Notification)> {
        // A notification tells the application about a run or a connection. It is a message whose owner is a reserved
        // name, such as `_acme` for the tenant `acme`.
        let select = query!("SELECT id FROM message WHERE substr(tenant, 1, 1) = '_' ORDER BY ordinal");
        let ids: Vec<MessageId> = self.store.query_all(select).await.unwrap();
        let mut payloads = self.store.messages().payloads(&ids).await.unwrap();
        payloads.sort_by_cached_key(|payload| ids.iter().position(|id| *id == payload.id));
        payloads.into_iter().map(|payload| (payload.id, serde_json::from_slice(&payload.body).unwrap())).collect()
    }

    /// Stores `messages` by enqueuing, claiming and finishing a WorkItem that emits them.
    pub async fn emit(&self, messages: Vec<NewMessage>) -> Vec<MessageId> {
        let ids = messages.iter().map(|message| message.id).collect();
        self.deliver(&format!("emit-{}", self.ids.load(Ordering::Relaxed)), None).await;
        let item = self.claim(1).await.pop().unwrap();
        assert_eq!(self.finish(&item, done(messages)).await, FinishOutcome::Applied);
        self.store.sequence_all().await;
        ids
    }
}

impl Store {
    /// Empties the outbox into the feeds, as the shards' owners would.
    ///
    /// On a database server, a new message waits in the outbox for its number in the feed. SQLite has no outbox.
    pub async fn sequence_all(&self) {
        if !self.is_shared() {
            return;
        }
        for shard in (0..self.shard_count()).map(crate::ShardId) {
            self.messages().sequence(shard, u32::MAX).await.unwrap();
        }
    }

    /// Counts rows with a full table scan.
    pub async fn count_rows(&self) -> Result<crate::Stats, StoreError> {
        Ok(self.queries().exact_stats(None, START).await?.rows)
    }

    /// Asserts that every counter matches the row count for its scope and state.
    pub async fn assert_counters_match(&self) {
        assert_eq!(self.health().counter_mismatches().await.unwrap(), []);
    }

    /// Lets the store fall quiet, and asserts that `cause` then ends the pause of a service that polls it.
    ///
    /// Services poll a quiet store only rarely.
    ///
    /// The caller must have paused Tokio's clock. This puts it seconds ahead of the writer's thread, which delays any write
    /// that `cause` submits by as much.
    pub async fn assert_wakes_pollers(&self, cause: impl Future) {
        let interval = Duration::from_secs(1);
        // The first sleep lets an earlier cause take effect.
        forebay_platform::env::sleep(interval).await;
        while !self.is_quiet() {
            forebay_platform::env::sleep(interval).await;
        }
        let mut pause = std::pin::pin!(self.pause(interval));
        assert!(tokio::time::timeout(2 * interval, &mut pause).await.is_err(), "a quiet store is not polled");
        forebay_platform::env::wakeups::without_timers(async {
            tokio::select! {
            () = &mut pause => {}
            _ = cause => pause.await,
            }
        })
        .await;
    }

    /// Returns the number of webhooks in the writer's queue.
    pub fn queued_webhooks(&self) -> usize {
        self.writer.queued_webhooks()
    }

    /// Waits until the writer has started more than `attempts` transactions.
    pub async fn wait_for_attempt_after(&self, attempts: u64) {
        while self.attempts_and_conflicts().0 == attempts {
            tokio::task::yield_now().await;
        }
    }

    /// Returns the number of requests in the writer's other queues.
    pub fn queued_requests(&self) -> usize {
        self.writer.queued_requests()
    }

    /// Waits until exactly `count` callers that await a run's response or end have found that it has not come yet.
    pub async fn wait_for_idle_waiters(&self, count: usize) {
        while self.writer.notifiers.runs.idle() != count {
            tokio::task::yield_now().await;
        }
    }

    /// Exhausts the read pool until the returned guard is dropped.
    pub async fn hold_read_pool(&self) -> ReadPoolGuard {
        let mut held = Vec::new();
        for _ in 0..self.read_pool.connections() {
            held.push(self.read_pool.acquire().await.unwrap());
        }
        ReadPoolGuard { _held: held }
    }
}

/// Guard that holds every connection of the read pool.
pub struct ReadPoolGuard {
    _held: Vec<ReadConnection>,
}

/// Returns a heartbeat of [`LEASE`] from a host that has no shards.
pub fn heartbeat(host: HostId, presence: Presence, now: Timestamp) -> Heartbeat {
    Heartbeat {
        host: Some((host, presence)),
        epochs: vec![],
        leases: vec![],
        lease_duration: LEASE,
        blocked: vec![],
        now,
    }
}

/// The parts of [`Shards::heartbeat`](crate::handles::Shards::heartbeat).
impl Store {
    /// Marks `host` as live for `duration`.
    pub async fn list_host(&self, host: HostId, duration: Duration, now: Timestamp) -> Result<Membership, StoreError> {
        self.shards().heartbeat(Heartbeat { lease_duration: duration, ..heartbeat(host, Presence::Serving, now) }).await
    }

    /// Removes `host` from the membership.
    pub async fn leave(&self, host: HostId, now: Timestamp) -> Result<(), StoreError> {
        self.shards().heartbeat(heartbeat(host, Presence::Gone, now)).await.map(drop)
    }

    /// Extends a lease. Returns `None` if it has been lost.
    pub async fn renew_shard(
        &self,
        lease: ShardLease,
        lease_duration: Duration,
        now: Timestamp,
    ) -> Result<Option<ShardLease>, StoreError> {
        Ok(self
            .shards()
            .heartbeat(Heartbeat {
                host: None,
                epochs: vec![],
                leases: vec![lease],
                lease_duration,
                blocked: vec![],
                now,
            })
            .await?
            .renewed[0])
    }
}
