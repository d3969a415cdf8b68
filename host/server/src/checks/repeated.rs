//! Repeats the checks that `forebay doctor` makes of the encryption key, the object store and the database's
//! replication, on a running host.
//!
//! They are too costly for each request to `/readyz`, which shows their latest results. A healthy host sends about one
//! statement a minute for them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::health::{Finding, Severity};
use forebay_core::model::ids::HostId;
use forebay_platform::env;
use forebay_platform::job::Job;
use forebay_platform::secrets::RECHECK_AFTER;
use forebay_publisher::blobs::Blobs;
use forebay_store::Store;
use forebay_tenants::{EncryptionCheck, Tenants};
use tokio::sync::watch;
use tokio::time::timeout_at;
use tokio_util::task::AbortOnDropHandle;

/// How long startup waits for the first results. An unreachable bucket must not keep intake closed.
const STARTUP_WAIT_MAX: Duration = Duration::from_secs(3);

const REPLICATION_INTERVAL: Duration = Duration::from_secs(180);

/// Each host writes a *marker* object, by which hosts can tell that they share an object store. A healthy host looks
/// for its own at this interval, and repeats the whole check after [`MARKER_ROUNDS`] intervals.
const MARKER_INTERVAL: Duration = Duration::from_secs(15);
const MARKER_ROUNDS: u32 = 40;

/// A check of the object store that has not passed is repeated after a delay that doubles between these bounds.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// The latest findings of each check.
type Results = BTreeMap<&'static str, Vec<Finding>>;

/// The task that repeats the checks, which stops when this is dropped.
pub(crate) struct RepeatedChecks {
    pub(crate) results: watch::Receiver<Results>,
    _task: AbortOnDropHandle<()>,
}

impl RepeatedChecks {
    /// Starts the checks, and waits briefly for their first results.
    ///
    /// This must precede the host's first heartbeat, which announces it to the other hosts. They then look for its
    /// marker, which the check of the object store writes.
    pub(crate) async fn start(store: Store, tenants: Tenants, blobs: Arc<Blobs>, host: HostId) -> Self {
        let (sender, mut results) = watch::channel(Results::new());
        let task = AbortOnDropHandle::new(env::spawn("checks", async move {
            let keys = KeyCheck { results: &sender, tenants, check: EncryptionCheck::default() };
            let replication = ReplicationCheck { results: &sender, store: &store };
            tokio::join!(keys.repeat(), objects(&sender, &store, &blobs, host), replication.repeat());
        }));
        // Each of the three checks adds one entry.
        let _ = timeout_at(env::deadline(STARTUP_WAIT_MAX), results.wait_for(|results| results.len() == 3)).await;
        Self { results, _task: task }
    }
}

/// Records the findings of a check, and logs them if their severities or remedies have changed.
fn report(results: &watch::Sender<Results>, check: &'static str, findings: Vec<Finding>) {
    results.send_modify(|results| {
        let previous = results.entry(check).or_default();
        if problems(previous) != problems(&findings) {
            for finding in findings.iter().filter(|finding| !finding.is_problem()) {
                tracing::info!(check = finding.name, "{finding}");
            }
            super::log(&findings);
        }
        *previous = findings;
    });
}

/// Returns what is compared to tell whether a check's problems have changed.
fn problems(findings: &[Finding]) -> Vec<(Severity, Option<String>)> {
    let problems = findings.iter().filter(|finding| finding.is_problem());
    problems.map(|finding| (finding.severity, finding.remedy.clone())).collect()
}

struct KeyCheck<'a> {
    results: &'a watch::Sender<Results>,
    tenants: Tenants,
    check: EncryptionCheck,
}

impl Job for KeyCheck<'_> {
    async fn round(&mut self) -> Duration {
        report(self.results, "keys", self.check.run(&self.tenants).await);
        // The key file is then noticed as soon as any other secret file that has changed.
        RECHECK_AFTER
    }
}

struct ReplicationCheck<'a> {
    results: &'a watch::Sender<Results>,
    store: &'a Store,
}

impl Job for ReplicationCheck<'_> {
    async fn round(&mut self) -> Duration {
        // The probe of `/readyz` reports an unavailable database.
        if let Ok(finding) = self.store.health().check_replication().await {
            report(self.results, "replication", Vec::from_iter(finding));
        }
        REPLICATION_INTERVAL
    }
}

/// Checks the object store again whenever the set of hosts changes, this host's marker is missing, or a delay ends.
async fn objects(results: &watch::Sender<Results>, store: &Store, blobs: &Blobs, host: HostId) {
    // The hosts that are alive, according to their heartbeats. The object store is shared if it has all their markers.
    let mut hosts = store.shards().subscribe_hosts();
    let mut retry_delay = RETRY_DELAY_MIN;
    loop {
        let findings = blobs.inspect(host).await;
        let has_passed = findings.as_ref().is_ok_and(|findings| !findings.iter().any(Finding::is_problem));
        if let Ok(findings) = findings {
            report(results, "objects", findings);
        }
        let pause = async {
            if !has_passed {
                return env::sleep(retry_delay).await;
            }
            for _ in 0..MARKER_ROUNDS {
                env::sleep(MARKER_INTERVAL).await;
                if !blobs.has_marker(host).await {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            Ok(()) = hosts.changed() => {}
            () = pause => {}
        }
        retry_delay = if has_passed { RETRY_DELAY_MIN } else { RETRY_DELAY_MAX.min(2 * retry_delay) };
    }
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::wakeups::without_timers;
    use forebay_publisher::blobs::BlobOptions;
    use forebay_publisher::objects::ObjectLocation;
    use forebay_store::testing::{Fixture, LEASE, START};

    use super::*;

    #[tokio::test]
    async fn joining_host_wakes_the_check_of_the_object_store() {
        let fixture = Fixture::new().await;
        let location = ObjectLocation::Directory(fixture.directory.path().join("blobs"));
        let options = BlobOptions {
            location,
            is_location_configured: true,
            disk_reserve_bytes: 0,
            data: fixture.directory.path().join("data"),
            database_url: None,
        };
        let blobs = Blobs::open(options, fixture.store.clone(), fixture.env.clone()).await.unwrap();
        let (sender, mut results) = watch::channel(Results::new());
        let join = async {
            results.changed().await.unwrap();
            fixture.store.list_host(fixture.host_id(), LEASE, START).await.unwrap();
            results.changed().await.unwrap();
        };
        tokio::time::pause();
        tokio::select! {
            () = objects(&sender, &fixture.store, &blobs, fixture.host_id()) => panic!("the check has ended"),
            () = without_timers(join) => {}
        }
    }
}
