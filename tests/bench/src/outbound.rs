//! Harness for the benchmarks `timeline` and `neighbours`: a store, a timeline and in-process destinations.
//!
//! Everything except the network call is measured. Each message ID starts with its due time in milliseconds, which lets
//! a destination compute the message's lateness.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination::{DEFAULT_DELIVERY_POLICY, Destination, Destinations, LaneLimits};
use forebay_core::model::ids::{HostId, MessageId};
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::DestinationName;
use forebay_core::model::queue::{QueueClass, QueueClasses};
use forebay_core::model::reading::RunRecord;
use forebay_core::model::retry::RetryPolicy;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_publisher::objects::ObjectLocation;
use forebay_publisher::testing::StubDestination;
use forebay_publisher::{ClaimedMessage, Publisher};
use forebay_store::{CLAIM_ROWS_MAX, Disposition, Finish, FinishAuthority, FinishOutcome};
use forebay_testkit::database::DatabaseServer;
use forebay_timeline::{CheckpointOptions, PANIC_RESTART_POLICY, ResourceFloors, Timeline, TimelineOptions};
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::queue::Queue;

/// Messages emitted per work item.
const MESSAGES_PER_FINISH: usize = 100;
/// Work items finished concurrently.
const FINISH_CONCURRENCY: u32 = CLAIM_ROWS_MAX;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const WAIT_TIMEOUT: Duration = Duration::from_secs(1_800);
/// This and `MEMORY_BYTES` match the host's defaults.
const CLAIMED_MAX: usize = 1_024;
const MEMORY_BYTES: usize = 64 << 20;

/// A store and its in-process destinations.
pub(super) struct TimelineHarness {
    pub(super) queue: Queue,
    destinations: Arc<Destinations>,
    in_flight_max: usize,
    pub(super) deliveries: Arc<DeliveryLog>,
    /// Cancel to make delayed destinations respond immediately.
    pub(super) release: CancellationToken,
    batches: u64,
}

/// Lateness of each delivery attempt in milliseconds, by destination.
#[derive(Default)]
pub(super) struct DeliveryLog(Mutex<BTreeMap<DestinationName, Vec<i64>>>);

/// A running timeline and its publisher.
pub(super) struct RunningTimeline {
    pub(super) timeline: Timeline,
    publisher: Publisher,
    stop: CancellationToken,
}

/// Summary of how long after their due time messages were delivered.
#[derive(Debug, Clone, Copy, serde::Serialize)]
pub(super) struct Lateness {
    pub(super) messages: usize,
    pub(super) early: usize,
    pub(super) p50_ms: i64,
    pub(super) p99_ms: i64,
    pub(super) max_ms: i64,
}

impl DeliveryLog {
    fn record(&self, message: &ClaimedMessage, now: Timestamp) {
        let lateness = now.as_millis() - due_millis(message.id);
        let mut deliveries = self.0.lock();
        match deliveries.get_mut(&message.destination) {
            Some(samples) => samples.push(lateness),
            None => drop(deliveries.insert(message.destination.clone(), vec![lateness])),
        }
    }

    /// Counts the attempts for destinations that match `filter`.
    pub(super) fn count(&self, filter: impl Fn(&str) -> bool) -> usize {
        let deliveries = self.0.lock();
        deliveries.iter().filter(|(name, _)| filter(name.as_str())).map(|(_, lateness)| lateness.len()).sum()
    }

    /// Clears the log and summarizes the attempts for destinations that match `filter`.
    pub(super) fn take(&self, filter: impl Fn(&str) -> bool) -> Lateness {
        let deliveries = std::mem::take(&mut *self.0.lock());
        let mut lateness: Vec<i64> = deliveries
            .into_iter()
            .filter(|(name, _)| filter(name.as_str()))
            .flat_map(|(_, lateness)| lateness)
            .collect();
        lateness.sort_unstable();
        let quantile = |fraction: f64| {
            let rank = (lateness.len() as f64 * fraction).ceil() as usize;
            lateness.get(rank.saturating_sub(1)).copied().unwrap_or(0)
        };
        Lateness {
            messages: lateness.len(),
            early: lateness.iter().filter(|lateness| **lateness < 0).count(),
            p50_ms: quantile(0.50),
            p99_ms: quantile(0.99),
            max_ms: quantile(1.0),
        }
    }
}

/// Creates a message whose ID encodes `due_at`.
pub(super) fn message(destination: &DestinationName, due_at: Timestamp, body: &Bytes, env: &Env) -> NewMessage {
    NewMessage {
        id: MessageId::new(due_at, env.id_entropy()),
        destination: destination.clone(),
        connection: ConnectionNumber::FIRST,
        body: body.clone(),
        content_type: "application/json".to_owned(),
        headers: Vec::new(),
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

/// Extracts the 48-bit millisecond timestamp from an ID.
fn due_millis(id: MessageId) -> i64 {
    id.as_bytes()[..6].iter().fold(0, |millis, byte| millis << 8 | i64::from(*byte))
}

impl TimelineHarness {
    /// Opens an empty store with the named destinations.
    pub(super) async fn open(
        server: Option<&DatabaseServer>,
        destinations: impl IntoIterator<Item = String>,
        in_flight_messages: u32,
        env: &Env,
    ) -> anyhow::Result<Self> {
        let destinations = destinations.into_iter().map(|name| destination(&name, in_flight_messages));
        let destinations: Destinations = destinations.collect::<anyhow::Result<_>>()?;
        Ok(Self {
            queue: Queue::open(server, env).await?,
            destinations: Arc::new(destinations),
            in_flight_max: CLAIMED_MAX,
            deliveries: Arc::default(),
            release: CancellationToken::new(),
            batches: 0,
        })
    }

    /// Returns the directory of the shard indexes.
    pub(super) fn index_dir(&self) -> PathBuf {
        self.queue.dir().join("timeline")
    }

    /// Returns the destination names.
    pub(super) fn names(&self) -> Vec<DestinationName> {
        self.destinations.values().map(|destination| destination.name.clone()).collect()
    }

    /// Emits `messages` by finishing work items in concurrent batches. Returns the time spent finishing, which excludes
    /// enqueueing and claiming.
    pub(super) async fn schedule(&mut self, label: &str, messages: Vec<NewMessage>) -> anyhow::Result<Duration> {
        let env = self.queue.env.clone();
        let count = messages.len();
        let executions = count.div_ceil(MESSAGES_PER_FINISH) as u64;
        self.batches += 1;
        self.queue.fill(&format!("{label}-{}", self.batches), executions, QueueClass::Default, |_| None).await?;
        let mut messages = messages.into_iter();
        let (mut elapsed, mut last_report, mut scheduled) = (Duration::ZERO, env.clock.monotonic(), 0);
        while scheduled < count {
            let items = self.queue.claim(FINISH_CONCURRENCY, QueueClasses::ALL).await?;
            ensure!(!items.is_empty(), "ran out of work items");
            let finishes: Vec<Finish> = items
                .iter()
                .map(|item| {
                    let messages: Vec<NewMessage> = messages.by_ref().take(MESSAGES_PER_FINISH).collect();
                    scheduled += messages.len();
                    Finish {
                        work_item_id: item.id,
                        authority: FinishAuthority::Lease(item.lease),
                        epoch: item.epoch,
                        disposition: Disposition::Done {
                            note: None,
                            ignored: false,
                            messages,
                            record: RunRecord::empty(),
                            changes: None,
                        },
                        followers: Vec::new(),
                        admissions: Vec::new(),
                        delay_max: Duration::ZERO,
                        successor: None,
                        now: env.now(),
                    }
                })
                .collect();
            let start = env.clock.monotonic();
            let finished =
                try_join_all(finishes.into_iter().map(|finish| self.queue.store.leases().finish(finish))).await?;
            elapsed += env.clock.monotonic() - start;
            ensure!(finished.iter().all(|finished| *finished == FinishOutcome::Applied), "finish was not applied");
            if env.clock.monotonic() - last_report >= PROGRESS_INTERVAL {
                eprintln!("  {label}: scheduled {scheduled} of {count} messages");
                last_report = env.clock.monotonic();
            }
        }
        Ok(elapsed)
    }

    /// Starts a timeline. `behavior` maps each destination name to its response.
    pub(super) async fn start(&self, behavior: fn(&str) -> SinkBehavior) -> anyhow::Result<RunningTimeline> {
        let (deliveries, env, release) = (Arc::clone(&self.deliveries), self.queue.env.clone(), self.release.clone());
        let stub: StubDestination = Arc::new(move |message: &ClaimedMessage| {
            deliveries.record(message, env.now());
            let release = release.clone();
            match behavior(message.destination.as_str()) {
                SinkBehavior::Accept => std::future::ready(true).boxed(),
                SinkBehavior::Fail => std::future::ready(false).boxed(),
                SinkBehavior::AcceptAfter(delay) => async move {
                    tokio::select! {
                        () = env::sleep(delay) => {}
                        () = release.cancelled() => {}
                    }
                    true
                }
                .boxed(),
            }
        });
        let env = &self.queue.env;
        let store = self.queue.store.clone();
        let publisher =
            forebay_publisher::testing::start(self.in_flight_max, &self.destinations, store.clone(), stub, env.clone());
        let options = TimelineOptions {
            directory: self.index_dir(),
            lease: Duration::from_secs(15),
            poll: Duration::from_millis(500),
            claimed_max: CLAIMED_MAX,
            memory_bytes: MEMORY_BYTES,
            floors: ResourceFloors::default(),
            restart_policy: PANIC_RESTART_POLICY,
            tenants: TenantDirectory::default(),
            shard_weights: BTreeMap::new(),
            envelope: forebay_core::lanes::Envelope::DEFAULT,
            clock_uncertainty_max: Duration::from_secs(1),
            checkpoints: CheckpointOptions {
                location: ObjectLocation::Directory(self.queue.dir().join("checkpoints")),
                interval: None,
                retained: 1,
            },
        };
        let host_id = HostId::new(env.now(), env.id_entropy());
        let stop = CancellationToken::new();
        let (_, destinations) = watch::channel(Arc::clone(&self.destinations));
        let timeline =
            Timeline::start(options, host_id, destinations, store, publisher.clone(), env.clone(), stop.clone())
                .await?;
        Ok(RunningTimeline { timeline, publisher, stop })
    }

    /// Polls `progress` until it reaches `expected`, reporting on stderr.
    pub(super) async fn wait_until(
        &self,
        label: &str,
        expected: usize,
        mut progress: impl AsyncFnMut() -> usize,
    ) -> anyhow::Result<()> {
        let clock = &self.queue.env.clock;
        let start = clock.monotonic();
        let mut last_report = start;
        loop {
            let count = progress().await;
            if count >= expected {
                return Ok(());
            }
            let now = clock.monotonic();
            ensure!(now - start < WAIT_TIMEOUT, "{label}: timed out at {count} of {expected}");
            if now - last_report >= PROGRESS_INTERVAL {
                eprintln!("  {label}: {count} of {expected}");
                last_report = now;
            }
            env::sleep(POLL_INTERVAL).await;
        }
    }
}

/// How an in-process destination responds.
#[derive(Debug, Clone, Copy)]
pub(super) enum SinkBehavior {
    /// Accepts every message immediately.
    Accept,
    /// Fails every message.
    Fail,
    /// Accepts every message after a delay.
    AcceptAfter(Duration),
}

impl RunningTimeline {
    /// Returns the pending message count and the feed lag, summed over all shards.
    pub(super) async fn pending(&self) -> (usize, u64) {
        let views = self.timeline.inspect().await;
        let pending: u64 = views.iter().map(|(shard, _)| shard.pending).sum();
        (usize::try_from(pending).unwrap_or(usize::MAX), views.iter().map(|(shard, _)| shard.lag).sum())
    }

    /// Stops the timeline and waits for in-flight messages to settle.
    pub(super) async fn stop(self) {
        self.stop.cancel();
        self.timeline.stopped().await;
        self.publisher.drain().await;
    }
}

fn destination(name: &str, in_flight_messages: u32) -> anyhow::Result<Destination> {
    Ok(Destination {
        deadline: Duration::from_secs(60),
        retry: RetryPolicy { initial: Duration::from_secs(1), max: Duration::from_secs(600), failures_max: 100 },
        limits: LaneLimits { messages: in_flight_messages, ..DEFAULT_DELIVERY_POLICY.limits },
        ..Destination::new(name.parse()?, http::Uri::from_static("http://native.invalid/"))
    })
}

/// Returns the resident set size in MiB, or 0 if it is unavailable.
pub(super) fn resident_mib() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let kib =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().split(' ').next()?.parse::<f64>().ok());
    kib.unwrap_or(0.0) / 1_024.0
}
