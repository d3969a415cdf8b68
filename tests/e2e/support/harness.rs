//! `Harness`, with which most end-to-end tests start, kill and restart a real host process. The host's destinations
//! `sink` and `notifications` both lead to the *sink*, an HTTP server that records the messages that it receives.

use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::Path;
use std::process::ExitStatus;
use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use forebay_platform::env::Env;
use forebay_testkit::deployment::{Deployment, GITHUB_SECRET, LOOPBACK_ALLOWED, TENANT, destination};
use forebay_testkit::github::Webhook;
use forebay_testkit::http::{Connection, HttpResponse};
use forebay_testkit::process::HostProcess;
use forebay_testkit::sink::Sink;
use serde_json::Value;

use crate::support::admin::{AdminClient, is_idle};
use crate::support::{paths, wait};

/// Configuration overrides with short leases and backoff, so that crash recovery is fast. The wide bounds keep a busy
/// machine from causing findings.
const SETTINGS: &str = "[flow]\ndeadline_ms = 2_000\n\
    [inbound]\nretry_initial_ms = 50\nretry_max_ms = 200\nfailures_max = 3\n\
    [timeline]\nlease_seconds = 2\n\
    [envelope]\ndiscovery_ms = 600_000\nservice_gap_ms = 600_000\n";
/// Sends requests for anything but loopback to a proxy that does not exist, so that they cannot leave the machine even
/// without `.ci/loopback`. The unspecified address is that of a `DeniedListener`.
pub(crate) const NO_EGRESS: &str =
    "[proxy]\nurl = 'http://127.0.0.1:9'\nbypass_networks = ['127.0.0.0/8', '::1/128', '0.0.0.0/32']\n";
/// A URL that any destination or credential may have, even a tenant's, and at which nothing listens.
pub(crate) const UNREACHABLE_URL: &str = "https://localhost:9";
/// Destination settings with fast retries and enough attempts to outlast a crash.
pub(crate) const DESTINATION_SETTINGS: &str = "retry_initial_ms = 50\nretry_max_ms = 500\npermanent_statuses = ['400']";

/// A host under test and its environment.
pub(crate) struct Harness {
    /// The host's directory, configuration and addresses.
    pub(crate) deployment: Deployment,
    /// Receiver of published messages.
    pub(crate) sink: Arc<Sink>,
    host: Option<HostProcess>,
}

impl Harness {
    /// Starts a host that serves the given example packs.
    pub(crate) async fn start(packs: &[&str]) -> anyhow::Result<Self> {
        Self::start_with(packs, "").await
    }

    /// Starts a host with additional TOML `settings`.
    pub(crate) async fn start_with(packs: &[&str], settings: &str) -> anyhow::Result<Self> {
        let mut harness = Self::prepare(packs, settings).await?;
        harness.restart().await?;
        Ok(harness)
    }

    /// Sets up the environment without starting the host.
    pub(crate) async fn prepare(packs: &[&str], settings: &str) -> anyhow::Result<Self> {
        Self::prepare_with_sink(Arc::new(Sink::start().await?), packs, settings)
    }

    /// Like [`Self::prepare`], but configures no destinations.
    pub(crate) async fn prepare_without_destinations(packs: &[&str]) -> anyhow::Result<Self> {
        let deployment = deployment(packs, &format!("{NO_EGRESS}{SETTINGS}{LOOPBACK_ALLOWED}"))?;
        Ok(Self { deployment, sink: Arc::new(Sink::start().await?), host: None })
    }

    /// Like [`Self::prepare`], but uses an existing sink, which other hosts may share.
    pub(crate) fn prepare_with_sink(sink: Arc<Sink>, packs: &[&str], settings: &str) -> anyhow::Result<Self> {
        // The pack `github` keys its messages by repository, and the tests of one repository need them concurrent.
        let unordered = format!("ordering = 'none'\n{DESTINATION_SETTINGS}");
        let destinations = [("notifications", unordered.as_str()), ("sink", DESTINATION_SETTINGS)]
            .map(|(name, settings)| destination(name, sink.address(), settings));
        let settings = format!("{NO_EGRESS}{SETTINGS}{LOOPBACK_ALLOWED}{}{settings}", destinations.concat());
        Ok(Self { deployment: deployment(packs, &settings)?, sink, host: None })
    }

    /// Lets the URLs that tenants choose, such as their token endpoints, be on loopback from the next start.
    pub(crate) fn allow_loopback_for_tenants(&mut self) {
        self.deployment.host.env.push(("FOREBAY_PUBLISH_TENANT_NETWORKS", "127.0.0.0/8".to_owned()));
    }

    /// Starts the host and waits until it is ready. Panics if it is already running.
    pub(crate) async fn restart(&mut self) -> anyhow::Result<()> {
        assert!(self.host.is_none(), "host is already running");
        self.host = Some(self.deployment.host.start(&Env::system()).await?);
        Ok(())
    }

    /// Kills the host with SIGKILL.
    pub(crate) async fn kill(&mut self) -> anyhow::Result<()> {
        self.host.take().context("host is not running")?.kill().await
    }

    /// Stops the host with SIGTERM.
    pub(crate) async fn stop(&mut self) -> anyhow::Result<ExitStatus> {
        self.host.take().context("host is not running")?.stop().await
    }

    /// Returns the running host process.
    pub(crate) fn host(&self) -> anyhow::Result<&HostProcess> {
        self.host.as_ref().context("host is not running")
    }

    /// Takes ownership of the running host process.
    pub(crate) fn take_host(&mut self) -> anyhow::Result<HostProcess> {
        self.host.take().context("host is not running")
    }

    /// Returns a client for the host's admin API.
    pub(crate) fn admin(&self) -> AdminClient {
        AdminClient { address: self.deployment.host.admin }
    }

    /// Waits until all work items are finished and all due messages are sent.
    pub(crate) async fn settle(&self) -> anyhow::Result<()> {
        let settled = async || {
            // An idle host emits nothing new. Check again afterwards, since a due message may have been admitted
            // between the first two queries.
            let idle = is_idle(&self.admin().stats().await?);
            Ok(idle && self.has_no_due_messages().await? && is_idle(&self.admin().stats().await?))
        };
        wait::until("the host is idle", settled, |settled| *settled).await?;
        Ok(())
    }

    /// Like [`Self::settle`], but also waits for messages scheduled in the future.
    pub(crate) async fn settle_all(&self) -> anyhow::Result<()> {
        self.settle().await?;
        let none_scheduled = |stats: &Value| stats["messages"]["scheduled"] == 0 && stats["requests"]["scheduled"] == 0;
        wait::until("no messages are scheduled", async || self.admin().stats().await, none_scheduled).await?;
        self.settle().await
    }

    async fn has_no_due_messages(&self) -> anyhow::Result<bool> {
        let now = Env::system().now().to_string();
        let scheduled = self.admin().scheduled_messages().await?;
        // RFC 3339 timestamps in UTC sort lexicographically.
        Ok(scheduled.iter().all(|message| message["due_at"].as_str().is_some_and(|due_at| due_at > now.as_str())))
    }

    /// Sends `delivery` to the `github` route on a new connection.
    pub(crate) async fn deliver(&self, delivery: &Webhook) -> anyhow::Result<HttpResponse> {
        self.deliver_to("github", delivery).await
    }

    /// Sends `delivery` to `route` on a new connection.
    pub(crate) async fn deliver_to(&self, route: &str, delivery: &Webhook) -> anyhow::Result<HttpResponse> {
        let intake = self.deployment.host.intake;
        let request = delivery.request(&intake.to_string(), &format!("/in/{TENANT}/{route}"))?;
        Connection::open(intake).await?.send(request).await
    }
}

/// Creates the directory of a host that serves the given example packs.
pub(crate) fn deployment(packs: &[&str], settings: &str) -> anyhow::Result<Deployment> {
    let deployment = Deployment::new(paths::binary(), packs.iter().map(|name| paths::pack(name)).collect(), settings)?;
    create_data_directory(&deployment.host.data)?;
    Ok(deployment)
}

/// Creates a data directory with the shared compilation cache, because compiling a pack takes seconds in a debug build.
pub(crate) fn create_data_directory(data: &Path) -> std::io::Result<()> {
    let cache = paths::shared_cache();
    std::fs::create_dir_all(&cache)?;
    DirBuilder::new().mode(0o700).create(data)?;
    symlink(cache, data.join("cache"))
}

/// Changes the configuration file, with effect from the host's next start.
pub(crate) fn edit_config(harness: &Harness, edit: impl FnOnce(String) -> String) -> anyhow::Result<()> {
    let path = &harness.deployment.host.config;
    Ok(std::fs::write(path, edit(std::fs::read_to_string(path)?))?)
}

/// Builds a webhook signed with the test host's GitHub secret.
pub(crate) fn signed(id: impl Into<String>, event: impl Into<String>, body: impl Into<Bytes>) -> Webhook {
    Webhook::signed(GITHUB_SECRET.as_bytes(), id, event, body)
}

/// Returns the event IDs in an intake response.
pub(crate) fn event_ids(response: &HttpResponse) -> anyhow::Result<Vec<String>> {
    let receipt = response.json()?;
    let events = receipt["events"].as_array().with_context(|| format!("no events in {receipt}"))?;
    events.iter().map(|id| id.as_str().map(str::to_owned).context("event ID is not a string")).collect()
}

/// Returns `FOREBAY_SEED` if set, or a random seed. Tests print the seed so that failures can be reproduced.
pub(crate) fn seed() -> u64 {
    match std::env::var("FOREBAY_SEED") {
        Ok(text) => text.parse().expect("FOREBAY_SEED must be an unsigned integer"),
        Err(_) => u64::from_be_bytes(*Env::system().id_entropy().first_chunk().expect("entropy has ten bytes")),
    }
}
