//! The sections of `forebay.toml` that need no conversion after parsing, with the values that derive from them.
//!
//! In `section!`, each field is followed by its default. The doc comments are user documentation: they become the
//! descriptions in the JSON Schema and in `docs/reference/configuration.md`.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use forebay_core::lanes::{Envelope, HostLoad, Profile};
use forebay_core::model::retention::EVENTS_DAYS_MIN;
use forebay_core::model::storage::{QUOTA_MIB_MAX, QUOTA_ROWS_MAX, StorageQuota};
use forebay_toml_schema::schema::SOCKET_ADDRESS;
use forebay_toml_schema::units::{MIB, Mib, Millis, Seconds};
use forebay_toml_schema::{Report, section};
use forebay_wasm::CompileLimits;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

section! {
    /// Webhook listener and admission limits.
    pub struct IntakeConfig {
        /// Listen address for incoming webhooks.
        #[schemars(extend("format" = SOCKET_ADDRESS))]
        pub listen: SocketAddr = SocketAddr::from((Ipv4Addr::LOCALHOST, 8080)),
        /// Maximum authenticated requests waiting to be stored. Excess requests get an immediate `503`. If there are
        /// several tenants, one can use at most three quarters. The listener keeps from 2 to 32 connections open for
        /// each of these requests, as far as the file descriptor limit allows. A further connection evicts the oldest.
        // Needs 512 connections, which together with the store's files fit the common limit of 1,024 file descriptors.
        #[schemars(range(min = 1, max = 65_536))]
        pub requests_max: usize = 256,
        /// Maximum request body size. Larger requests get a `413`.
        #[serde(rename = "body_max_mib", with = "Mib")]
        #[schemars(range(min = 1, max = 256))]
        pub body_bytes_max: usize = 25 * MIB,
        /// Deadline for responding, measured from the end of the request headers. Reading the headers has a separate 20
        /// s timeout.
        #[serde(rename = "deadline_ms", with = "Millis")]
        #[schemars(range(min = 100, max = 300_000))]
        pub deadline: Duration = Duration::from_secs(10),
        /// Public base URL that providers send webhooks to, such as `https://hooks.example.com`. Include a path only if
        /// a proxy strips it. Required for links, for callback URLs, and for routes whose signature covers the URL
        /// (HubSpot, Twilio), because the `Host` header is not trusted.
        #[schemars(length(min = 1))]
        pub public_url: Option<String> = None,
        /// Origins of the pages that may read the feeds of runs from this listener, such as `https://app.example.com`.
        pub allowed_origins: Vec<String> = Vec::new(),
        /// PEM file with the certificate chain, leaf first. Makes the listener serve only HTTPS. Reloaded on change.
        #[schemars(length(min = 1))]
        pub tls_cert_file: Option<PathBuf> = None,
        /// PEM file with the certificate's unencrypted private key.
        #[schemars(length(min = 1))]
        pub tls_key_file: Option<PathBuf> = None,
    }
}

section! {
    /// The default storage quota of each tenant that is created at runtime. A tenant that has reached it gets no new
    /// webhooks, sends or replays stored. `forebay tenant set` overrides it, or gives one to a tenant in `tenants`.
    pub struct QuotaConfig {
        /// Uncompressed size of the tenant's bodies, headers, journals and state, until retention deletes them.
        #[schemars(range(min = 1, max = QUOTA_MIB_MAX))]
        pub stored_mib: u64 = 10_240,
        /// Number of the tenant's events, variants, runs, lanes, messages, logged attempts, source states and audit
        /// entries.
        #[schemars(range(min = 1, max = QUOTA_ROWS_MAX))]
        pub stored_rows: u64 = 10_000_000,
    }
}

impl QuotaConfig {
    /// Returns the limits.
    pub fn limits(&self) -> StorageQuota {
        StorageQuota { rows: Some(self.stored_rows), bytes: Some(self.stored_mib << 20) }
    }
}

section! {
    /// Execution of runs.
    pub struct InboundConfig {
        /// Executors per pack. If set, the number is exact, so one tenant's slow flows can keep other tenants waiting. If
        /// unset, there are 64, and while some tenants hold all of them, others can use as many again. Values above 64 are
        /// allowed but logged as unsafe. With `0`, the host only accepts webhooks: they are processed by other hosts that
        /// share the database, or after a restart with executors.
        #[schemars(range(min = 0, max = 1_024))]
        pub workers_per_pack: Option<u32> = None,
        /// Maximum `running` runs per pack, across all hosts that share the database. If it is set, only one host at a
        /// time can claim a pack's runs, and on a database server each step needs an additional claim. If unset, each
        /// host applies a local limit of three times `inbound.workers_per_pack`: per executor, one running item and two
        /// whose outcome is being recorded.
        #[schemars(range(min = 1, max = 65_536))]
        pub max_processing_rows: Option<u32> = None,
        /// Executor allocation for packs that mix `bulk` events with other classes. Both profiles reserve a quarter of
        /// the executors for interactive and default work, and share half among all classes, oldest first. The last
        /// quarter serves only bulk work (`reserved`), or all classes with bulk first (`default-heavy`).
        pub queue_profile: Profile = Profile::Reserved,
        /// Share of suspensions at which a run is dropped from memory although it fits, so that a flow whose journal
        /// replay does not work fails now and not after a restart. Beyond 32 steps, the share falls with the length of
        /// the run. `forebay dev` uses 100.
        #[schemars(range(min = 0, max = 100))]
        pub replay_percent: u8 = 0,
        /// Log the duration of each stage at `info` level, whenever a run starts or continues.
        pub stage_timing: bool = false,
        /// Maximum backoff after the first failure. Doubles with each further failure.
        #[serde(rename = "retry_initial_ms", with = "Millis")]
        #[schemars(range(min = 1, max = 86_400_000))]
        pub retry_initial: Duration = Duration::from_secs(1),
        /// Cap on the retry backoff.
        #[serde(rename = "retry_max_ms", with = "Millis")]
        #[schemars(range(min = 1, max = 86_400_000))]
        pub retry_max: Duration = Duration::from_secs(600),
        /// Number of failures after which a run becomes `failed`. Failed reads do not count.
        #[schemars(range(min = 1, max = 1_000))]
        pub failures_max: u32 = 8,
    }
}

section! {
    /// Flow execution.
    pub struct FlowConfig {
        /// Time that a flow may take between two awaits, including `prepare` and reads, but not waits for a core. Packs
        /// can only lower it.
        #[serde(rename = "deadline_ms", with = "Millis")]
        #[schemars(range(min = 10, max = 600_000))]
        pub deadline: Duration = Duration::from_secs(10),
    }
}

section! {
    /// Shards and database connections.
    pub struct StoreConfig {
        /// Number of Delay Shards, which limits how many hosts can send messages. If unset, a new store gets 16 on a
        /// database server and 1 on SQLite. Change an existing store with `forebay shard resize`.
        #[schemars(range(min = 1, max = 64))]
        pub shards: Option<u16> = None,
        /// Maximum connections to a database server. Eight have fixed duties, and the others are divided between
        /// reads and writes. On SQLite, this only sizes the read pool.
        #[schemars(range(min = 11, max = 72))]
        pub connections_max: u32 = 16,
    }
}

impl StoreConfig {
    /// Returns the number of connections for intake, and again for finishing flows.
    pub fn writers(&self) -> u32 {
        // Eight connections have fixed duties. Intake and finishing each get a quarter of the others.
        ((self.connections_max - 8) / 4).max(1)
    }

    /// Returns the size of the read pool, which gets the connections that are left.
    pub fn read_connections(&self) -> u32 {
        self.connections_max - forebay_store::connections_max(self.writers(), 0)
    }
}

section! {
    /// Delay Shard scheduling.
    pub struct TimelineConfig {
        /// Duration of the leases of shards and runs on a database server. Other hosts take over a crashed host's work
        /// when they expire. Use the same value on all hosts. The lease of a run lasts at least 6 s.
        #[serde(rename = "lease_seconds", with = "Seconds")]
        #[schemars(range(min = 2, max = 3_600))]
        pub lease: Duration = Duration::from_secs(6),
        /// Time for which a jump of the host's or the database's clock must last before the new time is trusted.
        /// Until then, a named time must be reached by both times. Delays keep their length. With `0`, every jump is
        /// trusted at once, and counts as time that has passed.
        #[serde(rename = "clock_jump_seconds", with = "Seconds")]
        #[schemars(range(min = 0, max = 86_400))]
        pub accept_jump_after: Duration = Duration::from_secs(300),
        /// Shard weights, as `shard=weight` entries (`0=4`). They divide each tenant's share while shards compete
        /// for in-flight permits. Weights range from 1 to 1,000 and default to 1.
        pub shard_weights: Vec<String> = Vec::new(),
    }
}

section! {
    /// The registered bounds on the waits of ready lanes, and the load of one host up to which they apply. They limit
    /// nothing: the host reports a breach, and `forebay certify` tests them on your machine.
    pub struct EnvelopeConfig {
        /// Longest time from a lane becoming ready until it joins the round robin.
        #[schemars(range(min = 1, max = 3_600_000))]
        pub discovery_ms: u64 = Envelope::DEFAULT.discovery_ms,
        /// Longest wait of a ready, healthy lane for a Publish Admission. The default, which is also the minimum, is
        /// `lanes_per_tenant` divided by `permits_per_tenant`, rounded up, times the sum of `latency_ms` and 350 ms. With
        /// their defaults, that is 3,000 ms.
        #[schemars(range(min = 1, max = 3_600_000))]
        pub service_gap_ms: Option<u64> = None,
        /// Lanes that have messages due or in flight at one time.
        #[schemars(range(min = 2, max = 10_000))]
        pub lanes: u32 = Envelope::DEFAULT.load.lanes,
        /// Tenants that have such lanes at one time.
        #[schemars(range(min = 1, max = 1_000))]
        pub tenants: u32 = Envelope::DEFAULT.load.tenants,
        /// Messages and steps that are sent per second, on average over up to a minute.
        #[schemars(range(min = 1, max = 100_000))]
        pub messages_per_second: u32 = Envelope::DEFAULT.load.messages_per_second,
        /// How many of those are steps of flows.
        #[schemars(range(min = 1, max = 100_000))]
        pub steps_per_second: u32 = Envelope::DEFAULT.load.steps_per_second,
        /// Size of those messages and steps, in KiB per second.
        #[schemars(range(min = 1, max = 1_000_000))]
        pub kib_per_second: u32 = Envelope::DEFAULT.load.kib_per_second,
        /// Lanes of one tenant that share its permits, counted for the tenant whose lane waits.
        #[schemars(range(min = 1, max = 10_000))]
        pub lanes_per_tenant: u32 = Envelope::DEFAULT.load.lanes_per_tenant,
        /// Mean time that the destinations of that tenant take to answer.
        #[schemars(range(min = 1, max = 10_000))]
        pub latency_ms: u32 = Envelope::DEFAULT.load.latency_ms,
        /// Fewest messages in flight that this tenant is guaranteed. That is half of its share of `publish.in_flight_max`,
        /// by weight among the tenants with messages due or in flight.
        #[schemars(range(min = 1, max = 1_024))]
        pub permits_per_tenant: u32 = Envelope::DEFAULT.load.permits_per_tenant,
        /// Fewest cores that the host may use.
        #[schemars(range(min = 1, max = 1_024))]
        pub cores: u32 = Envelope::DEFAULT.load.cores,
    }
}

impl EnvelopeConfig {
    /// Returns the envelope. Rejects a bound that its load does not allow.
    pub(crate) fn check(&self, report: &mut Report) -> Envelope {
        let load = HostLoad {
            lanes: self.lanes,
            tenants: self.tenants,
            messages_per_second: self.messages_per_second,
            steps_per_second: self.steps_per_second,
            kib_per_second: self.kib_per_second,
            cores: self.cores,
            lanes_per_tenant: self.lanes_per_tenant,
            latency_ms: self.latency_ms,
            permits_per_tenant: self.permits_per_tenant,
        };
        // A tenant's lanes take turns with its permits, each for as long as a request takes, so no lower bound could be
        // met.
        let least_ms = load.service_gap_ms();
        let service_gap_ms = self.service_gap_ms.unwrap_or(least_ms);
        if service_gap_ms < least_ms {
            let reason = format!(
                "must be at least {least_ms}, which follows from `lanes_per_tenant`, `latency_ms` and `permits_per_tenant`"
            );
            report.reject("envelope.service_gap_ms", reason);
        }
        Envelope { load, discovery_ms: self.discovery_ms, service_gap_ms }
    }
}

/// On SQLite, leases last this many times as long. No other host waits for them, and a restart ends them.
const UNSHARED_LEASE_FACTOR: u32 = 5;

/// Shortest lease of a run. Losing one discards an execution.
const RUN_LEASE_MIN: Duration = Duration::from_secs(6);

impl crate::Config {
    /// Returns the lease of a shard.
    pub fn shard_lease(&self) -> Duration {
        self.timeline.lease * if self.database_url.is_some() { 1 } else { UNSHARED_LEASE_FACTOR }
    }

    /// Returns the lease of a run. It is renewed while the run executes, so it does not depend on the flow's deadline.
    pub fn run_lease(&self) -> Duration {
        self.shard_lease().max(RUN_LEASE_MIN)
    }
}

section! {
    /// Outbound delivery.
    pub struct PublishConfig {
        /// In-flight messages (claimed, outcome not yet recorded) that all tenants share. One tenant can use three
        /// quarters. Exceeded while slow destinations hold permits that others are guaranteed. Must be at least twice
        /// the largest `in_flight_messages`. The default is 2,048. A host with fewer than 16,384 file descriptors or 8 GiB
        /// of memory then uses proportionally fewer, but at least 512.
        #[schemars(range(min = 2, max = 65_536))]
        pub in_flight_max: Option<usize> = None,
        /// Non-public networks that outbound requests may reach, in CIDR notation (`10.20.0.0/16`). All other private,
        /// loopback, link-local and reserved addresses are rejected at connect time.
        pub allow_networks: Vec<String> = Vec::new(),
        /// Replaces `allow_networks` for the URLs that tenants choose: their own destinations, and the OAuth2 token
        /// endpoints of their own credentials. Also applies to the `hosts` that packs declare. Every tenant can reach
        /// these networks.
        pub tenant_networks: Vec<String> = Vec::new(),
        /// PEM file of CA certificates to trust for destinations and the object store, in addition to the public roots
        /// and those that the system's store, or `SSL_CERT_FILE`, has when the host starts.
        #[schemars(length(min = 1))]
        pub ca_file: Option<PathBuf> = None,
    }
}

section! {
    /// Retention periods for finished Events and messages.
    pub struct RetentionConfig {
        /// Days to retain an event after its runs finish. This is also the deduplication window, and the time for which an
        /// unused generation is kept.
        #[schemars(range(min = EVENTS_DAYS_MIN, max = 36_525))]
        pub events_days: u32 = 30,
        /// Days to retain the steps, reads and log of a successful run. Afterwards, it cannot be verified or previewed, and
        /// its replay needs `allow_repeats`. Its result and response stay as long as its event.
        #[schemars(range(min = 1, max = 36_525))]
        pub journals_days: u32 = 3,
        /// Days to retain a message after it reaches a terminal state. This is also the lifetime of an action's
        /// `idempotency_key`.
        #[schemars(range(min = 1, max = 36_525))]
        pub messages_days: u32 = 30,
        /// Days to retain failed messages and events with failed runs, at least 7. With `0`, they are kept until
        /// an operator resolves them.
        #[schemars(range(min = 0, max = 36_525))]
        pub failed_days: u32 = 0,
        /// Days to retain entries of the audit log.
        #[schemars(range(min = 1, max = 36_525))]
        pub audit_days: u32 = 365,
        /// Time for which the clock must be stable, after startup or a clock jump, before retention deletes anything.
        // Ten minutes gives NTP time to correct a clock that was wrong at boot.
        #[serde(rename = "start_after_seconds", with = "Seconds")]
        #[schemars(range(min = 0, max = 86_400))]
        pub start_after: Duration = Duration::from_secs(600),
    }
}

section! {
    /// Memory limits.
    pub struct MemoryConfig {
        /// Size from which the host's buffers derive. Arriving bodies, requests waiting to be stored and in-flight
        /// messages may each take a quarter of it. The caches of all shards get a sixteenth, as do the event bodies of
        /// each pack and the unread API responses of tenants. The host only uses this memory under load.
        #[serde(rename = "buffers_mib", with = "Mib")]
        #[schemars(range(min = 128, max = 262_144))]
        pub(super) buffer_bytes: usize = 1_024 * MIB,
        /// Maximum memory per call that a pack can request.
        #[serde(rename = "guest_max_mib", with = "Mib")]
        #[schemars(range(min = 1, max = 1_024))]
        pub guest_bytes_max: usize = 256 * MIB,
        /// Memory for all guests, whether they execute or wait for a step. If it is short, waiting runs are evicted, and
        /// then executing ones are delayed. One guest at a time may exceed it. The default is a quarter of the memory of
        /// the machine or cgroup.
        #[schemars(range(min = 16, max = 1_048_576))]
        pub guests_mib: Option<u32> = None,
        /// The most of `guests_mib` that runs may take while they wait for a step. A run that does not fit is replayed
        /// from its journal when it resumes, which takes more CPU time. With `0`, every run is. The default is half of
        /// `guests_mib`, up to 1,024.
        #[schemars(range(min = 0, max = 262_144))]
        pub resident_mib: Option<u32> = None,
    }
}

impl MemoryConfig {
    /// Returns the budget for bodies that are still arriving, and again for those that wait to be stored.
    pub fn intake_bytes(&self) -> usize {
        self.buffer_bytes / 4
    }

    /// Returns the budget for the bodies and headers of in-flight messages.
    pub fn publish_bytes(&self) -> usize {
        self.buffer_bytes / 4
    }

    /// Returns the budget for the caches and write buffers of all shards.
    pub fn timeline_bytes(&self) -> usize {
        self.buffer_bytes / 16
    }

    /// Returns the budget for the API responses that tenants have not read yet, and again for those of operators.
    pub fn response_bytes(&self) -> usize {
        self.buffer_bytes / 16
    }

    /// Returns the budget for the event bodies of one pack.
    pub fn pack_bytes(&self) -> usize {
        self.buffer_bytes / 16
    }
}

section! {
    /// Limits on compiling a pack. A host compiles up to two at a time, each in a process of its own. It rejects a pack
    /// that exceeds a limit. Give all hosts the same limits.
    pub(super) struct CompilerConfig {
        /// Maximum memory of one compilation.
        #[serde(rename = "memory_mib", with = "Mib")]
        #[schemars(range(min = 64, max = 65_536))]
        memory_bytes: usize = CompileLimits::DEFAULT.memory_bytes as usize,
        /// Maximum CPU time of one compilation.
        #[serde(rename = "cpu_seconds", with = "Seconds")]
        #[schemars(range(min = 1, max = 3_600))]
        cpu_time: Duration = CompileLimits::DEFAULT.cpu_time,
    }
}

impl CompilerConfig {
    pub(super) fn limits(&self) -> CompileLimits {
        CompileLimits { memory_bytes: self.memory_bytes as u64, cpu_time: self.cpu_time, ..CompileLimits::DEFAULT }
    }
}

section! {
    /// Log output.
    pub struct LogConfig {
        /// Human-readable text, or one JSON object per line. Logs go to standard error.
        pub format: LogFormat = LogFormat::Text,
        /// Minimum log level: `error`, `warn`, `info`, `debug` or `trace`. Levels for single modules can follow, as in
        /// `info,forebay_timeline=debug`. What flows log is left out unless `guest` is named, as in `info,guest=info`.
        pub level: String = "info".to_owned(),
    }
}

impl LogConfig {
    /// Checks `level`, and removes its white space. The subscriber would take a misspelled level for the name of a
    /// module, and log nothing.
    pub(super) fn check(&mut self, report: &mut Report) {
        self.level.retain(|character| !character.is_whitespace());
        // Without a general level, all other modules would be silent.
        if !self.level.split(',').all(is_directive) || !self.level.split(',').any(is_level) {
            let reason = "must be one of error, warn, info, debug, trace, or a list such as `info,guest=debug`";
            report.reject("log.level", reason);
        }
    }
}

fn is_level(text: &str) -> bool {
    ["error", "warn", "info", "debug", "trace"].contains(&text)
}

/// Returns `true` if `text` is a log level, or has the form `module=level`.
fn is_directive(text: &str) -> bool {
    let Some((module, level)) = text.split_once('=') else { return is_level(text) };
    let is_module =
        !module.is_empty() && module.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_:".contains(&byte));
    is_module && (is_level(level) || level == "off")
}

/// Log output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

section! {
    /// Graceful shutdown.
    pub struct ShutdownConfig {
        /// Time that work in progress gets after SIGTERM, once the writes that are not safe to repeat have ended.
        /// Unfinished work is not lost; it is reclaimed later.
        #[serde(rename = "timeout_seconds", with = "Seconds")]
        #[schemars(range(min = 1, max = 3_600))]
        pub timeout: Duration = Duration::from_secs(25),
    }
}
