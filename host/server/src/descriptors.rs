//! Raises the file descriptor limit and checks that the configuration fits in it.
//!
//! Running out of descriptors blocks new connections and prevents RocksDB and SQLite from opening files, so a low limit
//! is reported at startup rather than under load. [`ConnectionLimits`] divides the limit among the listeners and the
//! publisher. [`DescriptorBudget`] warns if the destinations, which can be added at runtime, could need more at peak
//! load.
//!
//! A *channel* is one of the publisher's connections.

use forebay_core::health::Finding;
use forebay_core::lanes::DESCRIPTORS_FLOOR;
use forebay_platform::{env, listener};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use forebay_config::Config;

const NAME: &str = "file descriptors";

/// Descriptors reserved for connections to destinations.
const RESERVED_CHANNELS: usize = 32;
/// Most connections that intake keeps open for each request that it can admit.
const CONNECTIONS_PER_REQUEST_MAX: usize = 32;
/// Allowance for listeners, tokio internals and standard streams.
const OVERHEAD: usize = 24;
/// Range of the limit for each kind of admin connection: those that are not authenticated yet, those of operators, and
/// those through which applications send.
const ADMIN_CONNECTIONS_MIN: usize = 16;
const ADMIN_CONNECTIONS_MAX: usize = 1_024;
/// Range of the limit on idle connections to tenants' own destinations.
const TENANT_CONNECTIONS_MIN: usize = 256;
const TENANT_CONNECTIONS_MAX: usize = 8_192;
/// By default, a host allows at least this many messages in flight. It allows more only if it has
/// [`MEMORY_PER_MESSAGE`] and [`DESCRIPTORS_PER_MESSAGE`] for each, so that slow APIs leave most of both to other uses.
const IN_FLIGHT_MIN: usize = 512;
const MEMORY_PER_MESSAGE: u64 = 4 << 20;
const DESCRIPTORS_PER_MESSAGE: usize = 8;
/// The soft limit to ask for if there is no hard limit. This is `OPEN_MAX` of macOS, which reports none but has one:
/// depending on its version, it rejects a higher soft limit, or accepts it and does not honour it.
const LIMIT_WITHOUT_HARD_LIMIT: u64 = 10_240;

/// Raises and logs the descriptor limit, and checks that the configuration fits in it.
pub(super) fn raise_and_check(config: &Config) -> Finding {
    let limit = raise_limit();
    match limit {
        Some(limit) => {
            let ConnectionLimits { intake, admin, .. } = ConnectionLimits::current(config);
            tracing::info!(limit, intake_connections = intake, admin_connections = admin, "file descriptor limit");
        }
        None => tracing::info!("file descriptors are unlimited"),
    }
    check(config, limit)
}

/// Raises the soft limit to the hard limit. Returns the effective limit, or `None` if unlimited.
fn raise_limit() -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = raised_limit(Rlimit { current, maximum });
    if current == raised {
        return current;
    }
    match setrlimit(Resource::Nofile, Rlimit { current: raised, maximum }) {
        Ok(()) => raised,
        Err(error) => {
            tracing::warn!(%error, "failed to raise the file descriptor limit");
            current
        }
    }
}

/// Returns the highest soft limit that the system is known to honour, and never less than the current one.
fn raised_limit(Rlimit { current, maximum }: Rlimit) -> Option<u64> {
    maximum.or(current.map(|current| current.max(LIMIT_WITHOUT_HARD_LIMIT)))
}

/// Checks that `limit` covers intake, the host's own files and the publishing reserve.
///
/// A limit that is only too low for peak publishing is a warning, since failed attempts are retried.
fn check(config: &Config, limit: Option<u64>) -> Finding {
    let needed = ConnectionLimits::minimum(config).required(config);
    if let Some(limit) = limit.filter(|limit| needed as u64 > *limit) {
        let requests = config.intake.requests_max;
        let detail =
            format!("intake.requests_max = {requests} needs {needed} file descriptors, but the limit is {limit}");
        return Finding::critical(NAME, detail)
            .with_remedy("raise the limit (LimitNOFILE, ulimit -n), or lower intake.requests_max");
    }
    let warning = DescriptorBudget::with_limit(config, limit).check(config.destinations.len());
    warning.unwrap_or_else(|| Finding::ok(NAME, "limit is sufficient"))
}

/// Descriptor budget for destinations, which can be added at runtime.
#[derive(Debug, Clone, Copy)]
pub(super) struct DescriptorBudget {
    limit: Option<u64>,
    /// Descriptors needed for everything except destination connections, plus the *overdraft*: what tenants can hold
    /// beyond the limits, because each is guaranteed a share.
    baseline: usize,
    in_flight_max: usize,
}

impl DescriptorBudget {
    /// Creates a budget from the current process limit.
    pub(super) fn new(config: &Config) -> Self {
        Self::with_limit(config, getrlimit(Resource::Nofile).current)
    }

    fn with_limit(config: &Config, limit: Option<u64>) -> Self {
        let limits = ConnectionLimits::within(config, limit);
        // Tenants below their fair share are still admitted when a limit is reached, so the messages in flight and the
        // authenticated connections can exceed their limits. With 18 hostile tenants, they about double.
        let in_flight_max = limits.in_flight;
        let overdraft = in_flight_max + 2 * limits.admin;
        // The reserved channels are left out, because `check` adds all channels.
        let baseline = limits.required(config).saturating_sub(reserved_channels(config)) + overdraft;
        Self { limit, baseline, in_flight_max }
    }

    /// Returns a warning if this many destinations could exhaust the limit at peak load.
    pub(super) fn check(&self, destinations: usize) -> Option<Finding> {
        let limit = self.limit?;
        let peak = self.baseline + forebay_publisher::channels_max(self.in_flight_max, destinations);
        (peak as u64 > limit).then(|| {
            Finding::warning(NAME, format_args!("too few file descriptors for peak load (need {peak}, limit {limit})"))
                .with_remedy(
                    "raise the limit (LimitNOFILE, ulimit -n), or lower intake.requests_max or publish.in_flight_max",
                )
        })
    }
}

/// Connection limits of the listeners, of publishing, and of keep-alive for tenants' own destinations.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectionLimits {
    pub(super) intake: usize,
    /// Applies to each kind of connection.
    pub(super) admin: usize,
    pub(super) tenant_destinations: usize,
    /// Messages in flight, each of which has a connection.
    pub(super) in_flight: usize,
}

impl ConnectionLimits {
    /// Returns the limits that fit the process's descriptor limit.
    pub(super) fn current(config: &Config) -> Self {
        Self::within(config, getrlimit(Resource::Nofile).current)
    }

    /// Allows intake one connection per admitted request, and as many again for new clients.
    fn minimum(config: &Config) -> Self {
        Self {
            intake: 2 * config.intake.requests_max,
            admin: ADMIN_CONNECTIONS_MIN,
            tenant_destinations: TENANT_CONNECTIONS_MIN,
            in_flight: config.publish.in_flight_max.unwrap_or(IN_FLIGHT_MIN),
        }
    }

    /// Divides `limit`, starting from the [minimum](Self::minimum).
    ///
    /// Each kind of admin connection gets up to a sixteenth of `limit`. Beyond its minimum, intake gets half of what
    /// publishing then leaves spare. A connection flood therefore cannot starve destinations. Half of the rest is for
    /// idle connections to tenants' own destinations.
    fn within(config: &Config, limit: Option<u64>) -> Self {
        let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
        let mut limits = Self::minimum(config);
        if config.publish.in_flight_max.is_none() {
            let by_memory = usize::try_from(env::memory_limit() / MEMORY_PER_MESSAGE).unwrap_or(usize::MAX);
            let affordable = by_memory.min(limit / DESCRIPTORS_PER_MESSAGE);
            limits.in_flight = affordable.clamp(IN_FLIGHT_MIN, config.in_flight_max().messages);
        }
        let spare = limit.saturating_sub(limits.required(config));
        // `descriptors(1)` is what one more connection of each kind takes.
        let affordable = limits.admin + spare / forebay_admin::descriptors(1);
        limits.admin = (limit / 16).min(ADMIN_CONNECTIONS_MAX).clamp(limits.admin, affordable);
        let spare = limit.saturating_sub(limits.required(config) + limits.in_flight);
        limits.intake = (CONNECTIONS_PER_REQUEST_MAX * config.intake.requests_max).min(limits.intake + spare / 2);
        let spare = limit.saturating_sub(limits.required(config) + limits.in_flight);
        limits.tenant_destinations = (spare / 2).clamp(TENANT_CONNECTIONS_MIN, TENANT_CONNECTIONS_MAX);
        limits
    }

    /// Returns the descriptors that the host needs with these limits.
    fn required(self, config: &Config) -> usize {
        internal_descriptors(config)
            + publish_reserve(config)
            + listener::descriptors(self.intake)
            + forebay_admin::descriptors(self.admin)
    }
}

/// Returns the descriptors needed apart from client and destination connections.
fn internal_descriptors(config: &Config) -> usize {
    // Each shard has a local RocksDB index with open files.
    forebay_store::descriptors_max(config.store.writers(), config.store.read_connections())
        + forebay_timeline::descriptors_max(config.store.shards.unwrap_or(forebay_store::SERVER_SHARDS_DEFAULT))
        + OVERHEAD
}

/// Returns the descriptors reserved for publishing, so that accepted work can always finish. Includes the floor of free
/// descriptors below which publishing is throttled.
fn publish_reserve(config: &Config) -> usize {
    DESCRIPTORS_FLOOR as usize + reserved_channels(config)
}

fn reserved_channels(config: &Config) -> usize {
    config.in_flight_max().messages.min(RESERVED_CHANNELS)
}

#[cfg(test)]
mod tests {
    use super::super::tests::config;
    use super::*;

    #[test]
    fn default_for_messages_in_flight_fits_the_descriptors() {
        let in_flight = |settings, limit| ConnectionLimits::within(&config(settings), Some(limit)).in_flight;
        assert_eq!(in_flight(&[], 4_096), IN_FLIGHT_MIN);
        assert!((IN_FLIGHT_MIN..=1_024).contains(&in_flight(&[], 8_192)));
        assert_eq!(in_flight(&[("publish.in_flight_max", "3000")], 4_096), 3_000);
    }

    #[test]
    fn rejects_config_that_exceeds_limit() {
        let defaults = config(&[]);
        assert!(!check(&defaults, None).is_critical());
        assert!(!check(&defaults, Some(1_024)).is_critical(), "defaults should fit the common limit");

        let large = config(&[("intake.requests_max", "1000")]);
        let needed = internal_descriptors(&large) + publish_reserve(&large) + 2_000 + 48 + 64;
        assert!(!check(&large, Some(needed as u64)).is_critical());
        let error = check(&large, Some(1_024));
        assert!(error.is_critical());
        let expected = format!(
            "intake.requests_max = 1000 needs {needed} file descriptors, but the limit is 1024: raise the limit \
             (LimitNOFILE, ulimit -n), or lower intake.requests_max"
        );
        assert_eq!(error.to_string(), expected);
    }

    #[test]
    fn warns_unless_the_limit_covers_the_overdraft() {
        let config = config(&[]);
        let budget = DescriptorBudget::with_limit(&config, Some(65_536));
        let limits = ConnectionLimits::within(&config, budget.limit);
        let channels = forebay_publisher::channels_max(limits.in_flight, 0);
        let peak = limits.required(&config) - reserved_channels(&config) + channels;
        let warns = |limit: usize| DescriptorBudget { limit: Some(limit as u64), ..budget }.check(0).is_some();
        assert!(warns(peak + limits.in_flight));
        assert!(!warns(peak + limits.in_flight + 2 * limits.admin));
    }

    #[test]
    fn intake_connections_fit_the_limit() {
        let [low, medium, high] =
            [1_024, 4_096, 65_536].map(|limit| ConnectionLimits::within(&config(&[]), Some(limit)).intake);
        assert_eq!((low, high), (512, 8_192));
        assert!((1_024..2_048).contains(&medium), "{medium}");
    }

    /// The number of tenants' servers to which connections are kept alive grows with the file descriptor limit.
    #[test]
    fn keep_alive_for_tenants_grows_with_the_limit() {
        let [low, medium, high] =
            [1_024, 8_192, 65_536].map(|limit| ConnectionLimits::within(&config(&[]), Some(limit)).tenant_destinations);
        assert_eq!((low, high), (256, 8_192));
        assert!((1_024..2_048).contains(&medium), "{medium}");
    }

    #[test]
    fn asks_for_a_finite_limit_without_a_hard_limit() {
        let raised = [Some(256), Some(65_536), None].map(|current| raised_limit(Rlimit { current, maximum: None }));
        assert_eq!(raised, [Some(10_240), Some(65_536), None]);
    }

    #[test]
    fn raises_soft_limit_to_hard_limit() {
        let raised = raise_limit();
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        assert_eq!((current, raised), (maximum, maximum));
    }
}
