//! The publisher: performs Publish Admission, calls the destination and records the Publish Outcome.
//!
//! A [shard](forebay_core::model::ids::ShardId) *claims* a due message and hands it to the publisher, which *settles*
//! the claim by reporting its result.
//!
//! Because of Publish Admission, a crash cannot hide a request that was sent. `batch` makes it for a queued message,
//! and a run makes it for a step that its lane can send at once. Both then go through `Engine::attempt`, also in
//! `batch`, to the destination's `adapter`, which is `http` or `sql`. A step's response is read in `step` and offered
//! to its run as an `answer`. `outcomes` records whatever no run has recorded. Start with `step_path`, which shows the
//! states of this path and their transitions.
//!
//! Invariants:
//! - A destination is called only after the admission is durable, and only while the host's heartbeat is valid.
//! - An outcome is kept until it is recorded or refused, wherever the shard is and however long the database is away.
//! - Every claim settles exactly once.
//! - Every attempt uses a connection whose address was checked when it was dialled.
//!
//! Scheduling, fairness and lane limits belong to the timeline, which acquires a permit for each message before handing
//! it over. The publisher reports failures and rate limit waits to the timeline, which suspends the lanes.
//! The exception is a wait that depends on a request's payload, which `screening` decides.

pub mod blobs;
pub mod destinations;
pub mod objects;
pub mod relay;
pub mod simulated;

mod aborts;
mod adapter;
mod admission;
mod answer;
mod backoffs;
mod batch;
mod claim;
mod message;
mod outcomes;
mod permits;
mod routes;
mod screen;
mod screening;
mod step_lanes;
mod step_path;
mod store_retry;
mod write_guards;

mod attempt;
mod attempt_result;
mod download;
mod http;
mod origins;
mod registration;
mod request;
mod send_deadline;
mod sign;
mod sql;
mod stand_in;
mod step;
mod timer;
mod upload;

mod metrics;
mod service_log;
mod span;
mod waits;

#[cfg(any(test, feature = "test-util"))]
pub mod testing;
#[cfg(test)]
mod tests;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ::metrics::{counter, gauge, histogram};
use aborts::Aborts;
use adapter::{Adapter, HttpDestination};
pub use adapter::{CAPABILITY_LOST, SigningSecretError, check_secret};
use admission::{AdmissionQueue, CLAIM_WAIT_MAX, SizeClass};
pub use answer::{Answer, OFFER_TIME_MAX, Offer, ReusablePermit};
use backoffs::BackoffWriter;
use batch::Engine;
use claim::Claim;
pub use claim::{Settlement, TimeUpperBound};
use forebay_core::lanes::InFlightLimits;
use forebay_core::model::destination::{Destination, Destinations, Target};
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env::{self, Env};
use forebay_platform::outbound::{self, ClientError, ClientOptions, Dialer, PoolLimits, SsrfGuard, UrlRefused};
use forebay_platform::rate_limited_log::RateLimitedLog;
use forebay_platform::secrets::Secrets;
use forebay_platform::semaphore::FairSemaphore;
use forebay_store::{Backoff, ShardId, ShardLease, Store};
use forebay_tenants::{Access, Tenants};
use http::HttpAdapter;
pub use message::{ClaimKind, ClaimResult, ClaimedMessage, ServiceGap};
pub use metrics::describe;
use outcomes::OutcomeRecorder;
pub use permits::{InFlightPermit, PermitPool, ShardPermits};
use routes::Routes;
pub use send_deadline::SendDeadline;
pub use service_log::{ServedEndpoint, Service, ServiceLog};
pub use sql::{Databases, Preparation};
use sql::{SqlContext, SqlDestination, StatementCache};
pub use stand_in::StandIn;
pub use step_lanes::{DIRECT_STEPS_MAX, NewStep, PermitChannel, PermitRequest, StepLanes};
pub use step_path::{ClaimedSteps, StepPermit};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;
pub use waits::Waits;
pub use write_guards::WriteGuards;

use crate::blobs::Blobs;

/// Configuration of a [`Publisher`].
#[derive(Debug, Clone)]
pub struct PublishOptions {
    /// Number of messages between claim and outcome that the tenants share, across all shards.
    pub in_flight_max: usize,
    /// The same for the total size of their bodies and headers, in bytes.
    pub in_flight_bytes_max: u64,
    /// Memory for the large responses of steps until they are recorded, in bytes.
    pub response_bytes_max: usize,
    /// Settings for connections to destinations.
    pub outbound: ClientOptions,
    /// Replaces `outbound.allow_networks` for tenants' own destinations, and for the `hosts` of packs.
    pub tenant_networks: Vec<String>,
    /// Maximum number of idle connections to tenants' own destinations.
    pub tenant_connections_max: usize,
    /// Where large responses go. With `None`, every pack behaves as if its `limits.blob_mib` were 0.
    pub blobs: Option<Arc<Blobs>>,
    /// The receiver that takes the place of the `hosts` of packs, on a development host.
    pub stand_in: Option<StandIn>,
    /// Tells this host's lost writes from those of the others. Unlike its ID, this outlasts a restart.
    pub host_key: u64,
}

/// Current resource usage of the publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublishLoad {
    /// Number of open connections to destinations.
    pub channels: usize,
    /// Maximum number of connections needed. See [`channels_max`].
    pub channels_max: usize,
    /// Number of finished attempts waiting to be recorded.
    pub outcomes_waiting: usize,
}

/// Cloneable handle to the publisher.
#[derive(Clone)]
pub struct Publisher {
    engine: Arc<Engine>,
    permit_pool: PermitPool,
    http: Arc<HttpAdapter>,
    /// The client for tenants' own destinations. It has a separate address guard, and therefore separate connections,
    /// because a connection is checked only when it is dialled.
    tenant_http: Arc<HttpAdapter>,
    sql: Arc<SqlContext>,
    in_flight_max: usize,
    tenant_connections_max: usize,
    unsettled: TaskTracker,
}

/// The means by which the adapter of one destination reaches the network.
struct Clients {
    http: Arc<HttpAdapter>,
    sql: Arc<SqlContext>,
}

impl Publisher {
    /// Starts a publisher on the current tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if an allowed network or the CA file is invalid.
    pub fn start(
        options: PublishOptions,
        destinations: &Destinations,
        store: Store,
        secrets: Secrets,
        tenants: Tenants,
        env: Env,
    ) -> Result<Self, ClientError> {
        let directory = tenants.resources().tenants().clone();
        Self::with_adapter(options, destinations, store, directory, env, move |Clients { http, sql }, destination| {
            let tenants = tenants.clone();
            match &destination.target {
                Target::Http(_) => Box::new(HttpDestination { http, secrets: secrets.clone(), tenants, destination }),
                Target::Sql(target) => Box::new(SqlDestination::start(sql, tenants, Arc::clone(&destination), target)),
            }
        })
    }

    fn with_adapter(
        options: PublishOptions,
        destinations: &Destinations,
        store: Store,
        tenants: TenantDirectory,
        env: Env,
        adapter: impl Fn(Clients, Arc<Destination>) -> Box<dyn Adapter> + Send + Sync + 'static,
    ) -> Result<Self, ClientError> {
        let ClientOptions { allow_networks, ca_file, deny_addresses, pool, proxy } = &options.outbound;
        let tls = outbound::client_config("publish.ca_file", ca_file.as_deref())?;
        let response_memory = FairSemaphore::new(options.response_bytes_max, tenants.clone());
        let waits = Arc::<Waits>::default();
        let client = |networks: &[String]| -> Result<_, ClientError> {
            let guard = SsrfGuard::new(networks, deny_addresses)?;
            let dialer = Dialer::new(guard, proxy.clone());
            let adapter = HttpAdapter::new(dialer, tls.clone(), *pool, Arc::clone(&response_memory), env.clone());
            Ok(adapter.with_blobs(options.blobs.clone()).with_feeds(store.clone()).with_waits(Arc::clone(&waits)))
        };
        // URLs that a tenant or a pack has chosen get their own address guard, which decides which networks may be
        // dialled, so that they cannot reach the networks that are allowed only for the operator's destinations.
        // `owned` is the client with that guard. `shared` serves the operator's destinations, and passes any request
        // that leaves their base URL to `owned`.
        let owned = Arc::new(client(&options.tenant_networks)?.with_connections_max(options.tenant_connections_max));
        let shared =
            Arc::new(client(allow_networks)?.with_outside(Arc::clone(&owned)).with_stand_in(options.stand_in.clone()));
        let http = Arc::clone(&shared);
        let tenant_http = Arc::clone(&owned);
        let guard = SsrfGuard::new(allow_networks, deny_addresses)?;
        let in_flight_limits = InFlightLimits { messages: options.in_flight_max, bytes: options.in_flight_bytes_max };
        let permit_pool = PermitPool::new(in_flight_limits, Arc::clone(&env.clock), gauge!(metrics::IN_FLIGHT));
        permit_pool.set_destinations(destinations);
        let sql = Arc::new(SqlContext {
            guard,
            permits: permit_pool.clone(),
            channels: http.dialer.channels(),
            response_memory,
            waits,
            pools: Default::default(),
            store: store.clone(),
            statements: StatementCache::new(store.clone()),
            env: env.clone(),
        });
        let sql_context = Arc::clone(&sql);
        let make_adapter = move |destination: &Arc<Destination>| {
            let http = Arc::clone(if destination.name.is_owned() { &owned } else { &shared });
            adapter(Clients { http, sql: Arc::clone(&sql_context) }, Arc::clone(destination))
        };
        let routes = Routes::new(destinations, Box::new(make_adapter), tenants);
        set_spreads(&store, destinations);
        Ok(Self {
            permit_pool,
            engine: Arc::new(Engine {
                aborts: Aborts::new(store.clone()),
                backoffs: BackoffWriter::new(store.clone()),
                write_guards: WriteGuards::new(store.clone(), options.host_key),
                outcomes: OutcomeRecorder::new(store.clone()),
                service_log: Arc::new(ServiceLog::new(Arc::clone(&env.clock), in_flight_limits)),
                store,
                env,
                admission_queues: SizeClass::ALL.map(|_| AdmissionQueue::new()),
                admission_wait: histogram!(metrics::ADMISSION_WAIT),
                lateness: histogram!(metrics::LATENESS),
                service_gaps: histogram!(metrics::SERVICE_GAP),
                routes,
                risky_writes: TaskTracker::new(),
                runs: OnceLock::new(),
                runtime: Handle::current(),
                direct_steps: counter!(metrics::DIRECT_STEPS),
                failure_log: RateLimitedLog::default(),
            }),
            http,
            tenant_http,
            sql,
            in_flight_max: in_flight_limits.messages,
            tenant_connections_max: options.tenant_connections_max,
            unsettled: TaskTracker::new(),
        })
    }

    /// Replaces the set of destinations. Attempts in progress keep their old settings.
    pub fn set_destinations(&self, destinations: &Destinations) {
        set_spreads(&self.engine.store, destinations);
        self.permit_pool.set_destinations(destinations);
        self.engine.routes.set_destinations(destinations);
    }

    /// Returns the host's copy of the write guards, which the caller must reload whenever the gates change.
    pub fn write_guards(&self) -> Arc<WriteGuards> {
        Arc::clone(&self.engine.write_guards)
    }

    /// Starts no further write that would not be repeated if it were cut off, and waits for those in flight.
    pub async fn finish_writes(&self) {
        self.engine.risky_writes.close();
        self.engine.risky_writes.wait().await;
    }

    /// Checks a URL against the address guard, without resolving DNS names.
    ///
    /// # Errors
    ///
    /// Fails if the host or port is invalid, or the host is a denied IP address. The message names the reason, so it is
    /// only for an operator or for whoever wrote the URL.
    pub fn check(&self, url: &::http::Uri) -> Result<(), UrlRefused> {
        self.http.dialer.check(url).map_err(UrlRefused)
    }

    /// Like [`Publisher::check`], for a URL that a tenant has chosen.
    ///
    /// # Errors
    ///
    /// Fails as [`Publisher::check`] does, by the guard for tenants' URLs.
    pub fn check_for_tenant(&self, url: &::http::Uri) -> Result<(), UrlRefused> {
        self.tenant_http.dialer.check(url).map_err(UrlRefused)
    }

    /// Tries a SQL destination on its server with the statements of the active packs, and returns notes on its problems.
    pub async fn check_database(&self, destination: &Destination, tenants: &Tenants) -> Vec<String> {
        let Some(target) = destination.sql() else { return Vec::new() };
        let packs = match self.engine.store.packs().active_statements().await {
            Ok(packs) => packs,
            Err(error) => return vec![format!("cannot read the statements of packs: {error}")],
        };
        SqlDestination::detached(Arc::clone(&self.sql), tenants.clone(), Arc::new(destination.clone()), target)
            .check(&packs)
            .await
    }

    /// Returns the problems that the last inspection of the SQL destinations has found with their receipts.
    pub fn check_receipts(&self) -> Vec<forebay_core::health::Finding> {
        self.sql.pools.findings()
    }

    /// Returns a shard's handle for acquiring permits. A shard must have only one handle at a time.
    pub fn shard_permits(&self, shard: ShardId, weight: u32) -> ShardPermits {
        self.permit_pool.register(shard, weight)
    }

    /// Admits and publishes a batch in the background.
    ///
    /// Each message settles exactly once on `settlements`, which must have capacity for all of the shard's claims.
    /// `latest` is an upper bound on the time at which the batch was claimed, so that a clock error cannot let an
    /// expired message be sent. No request starts after `send_deadline`.
    ///
    /// Messages to an unknown destination settle as [`ClaimResult::Recalled`].
    pub fn publish(
        &self,
        lease: ShardLease,
        send_deadline: SendDeadline,
        batch: Vec<(ClaimedMessage, InFlightPermit)>,
        latest: TimeUpperBound,
        settlements: mpsc::Sender<Settlement>,
    ) {
        // Small and large messages are admitted separately, so that small ones never wait for large bodies to load.
        let mut claims = SizeClass::ALL.map(|_| Vec::new());
        for claim in self.open_claims(lease.shard, batch, &send_deadline, &settlements) {
            claims[SizeClass::of(claim.message.bytes as usize) as usize].push(claim);
        }
        for (class, claims) in SizeClass::ALL.into_iter().zip(claims).filter(|(_, claims)| !claims.is_empty()) {
            self.engine.admission_queues[class as usize].push(lease, latest, claims);
            env::spawn_on(&self.engine.runtime, "publish batch", Arc::clone(&self.engine).publish(class));
        }
    }

    /// Wraps the claims of steps that are not stored yet.
    ///
    /// This sends nothing. Their run commits the admissions, and then calls [`StepPermit::send_if_in`].
    pub fn claim_steps(
        &self,
        lease: ShardLease,
        send_deadline: &SendDeadline,
        steps: Vec<(ClaimedMessage, InFlightPermit)>,
        latest: TimeUpperBound,
        settlements: &mpsc::Sender<Settlement>,
    ) -> ClaimedSteps {
        let mut claims = self.open_claims(lease.shard, steps, send_deadline, settlements);
        // Nothing is stored yet, so a dropped claim only has to give its permit back.
        claims.iter_mut().for_each(|claim| claim.settle_on_drop(ClaimResult::Recalled));
        ClaimedSteps { engine: Arc::clone(&self.engine), lease, latest, claims }
    }

    /// Takes over the messages whose destinations are known, and recalls the others.
    fn open_claims(
        &self,
        shard: ShardId,
        batch: Vec<(ClaimedMessage, InFlightPermit)>,
        send_deadline: &SendDeadline,
        settlements: &mpsc::Sender<Settlement>,
    ) -> Vec<Claim> {
        let now = self.engine.env.clock.monotonic();
        let mut claims = Vec::new();
        for (message, permit) in batch {
            let Some(route) = self.engine.routes.get(&message.destination) else {
                claim::send_settlement(settlements, &message, ClaimResult::Recalled, None, Some(permit));
                continue;
            };
            claims.push(Claim {
                gap: self.engine.service_log.await_admission(shard, &message),
                message,
                route,
                access: Access::default(),
                send_deadline: send_deadline.clone(),
                claimed_at: now,
                trial: None,
                sleep: None,
                result: ClaimResult::NotAdmitted,
                error: None,
                settlements: settlements.clone(),
                permit: Some(permit),
                _drain_token: self.unsettled.token(),
            });
        }
        claims
    }

    /// Offers the response of each step to `runs`, which must not block, before recording it. A run has `offer_time` to
    /// begin its commit, which is [`OFFER_TIME_MAX`] except in tests. Only the first call has an effect.
    pub fn offer_answers_to(&self, offer_time: Duration, runs: impl Fn(Answer) + Send + Sync + 'static) {
        _ = self.engine.runs.set(answer::Recipient { take: Box::new(runs), offer_time });
    }

    /// Recalls the queued claims of `lease` that match `predicate`. Their messages are unchanged and lose no attempt. A
    /// recall returns a claim to its shard before its admission, as when its lane has been paused.
    pub fn recall(&self, lease: ShardLease, predicate: impl Fn(&ClaimedMessage) -> bool) {
        for queue in &self.engine.admission_queues {
            queue.recall(lease, |message, _| predicate(message));
        }
    }

    /// Recalls the claims of `lease` that have waited too long for admission.
    pub fn recall_timed_out(&self, lease: ShardLease) {
        let now = self.engine.env.clock.monotonic();
        for queue in &self.engine.admission_queues {
            queue.recall(lease, |_, claimed_at| now.saturating_sub(claimed_at) > CLAIM_WAIT_MAX);
        }
    }

    /// Returns the local configuration problem that prevents `endpoint` from sending, if any.
    pub fn config_error(&self, endpoint: &EndpointName) -> Option<String> {
        self.engine.routes.get(&endpoint.destination)?.adapter.config_error(&endpoint.tenant, endpoint.connection)
    }

    /// Returns the fingerprint of the credential that `endpoint` would now send, if that is known.
    ///
    /// A rejected attempt stores such a hash. Once this one differs, the credential has been replaced, and the message
    /// is retried without waiting for its backoff.
    pub fn next_fingerprint(&self, endpoint: &EndpointName) -> Option<u64> {
        self.engine.routes.get(&endpoint.destination)?.adapter.next_fingerprint(&endpoint.tenant, endpoint.connection)
    }

    /// Returns the record of what admitted attempts wait for.
    pub fn waits(&self) -> Arc<Waits> {
        Arc::clone(&self.sql.waits)
    }

    /// Returns the record of how long lanes wait to be served, and of the latencies of destinations.
    pub fn service_log(&self) -> Arc<ServiceLog> {
        Arc::clone(&self.engine.service_log)
    }

    /// Returns the current resource usage.
    pub fn load(&self) -> PublishLoad {
        let outcomes_waiting = self.engine.outcomes.pending();
        // Tenants can fill their pool with connections to former URLs, however few destinations they have now.
        let channels_max =
            channels_max(self.in_flight_max, self.engine.routes.shared_count()) + self.tenant_connections_max;
        let channels = self.http.dialer.channels().open() + self.tenant_http.dialer.channels().open();
        PublishLoad { channels, channels_max, outcomes_waiting }
    }

    /// Stores, in the background, a pause of a lane that a flow has asked for because it has seen a rate limit.
    pub fn store_backoff(&self, backoff: Backoff) {
        self.engine.backoffs.add(backoff);
    }

    /// Waits until all claims have settled, and all backoffs and write guards are stored.
    pub async fn drain(&self) {
        self.unsettled.close();
        self.unsettled.wait().await;
        self.engine.backoffs.drain().await;
        self.engine.write_guards.drain().await;
    }
}

/// Tells the store over which shards it may spread the new messages of each shared destination.
fn set_spreads(store: &Store, destinations: &Destinations) {
    store
        .shards()
        .set_spreads(destinations.shared().map(|destination| (destination.name.clone(), destination.spread())));
}

/// Returns the maximum number of outbound connections: one per in-flight message, plus each destination's idle pool.
pub fn channels_max(in_flight_max: usize, destinations: usize) -> usize {
    in_flight_max.saturating_add(destinations.saturating_mul(PoolLimits::DEFAULT.idle_connections_max))
}
