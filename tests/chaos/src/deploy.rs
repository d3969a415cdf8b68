//! The `deploy` campaign, which checks that routine operations do not disturb clients.
//!
//! It makes planned changes, one at a time: a rolling restart, and scaling to one host and back. Then the database goes
//! away for a while. Meanwhile, canaries measure how long they have to wait.
//!
//! No other fault overlaps a change, because the checker would blame the waits on that fault. A violation does not end
//! the sequence, so that the summary has the longest wait of every change.
//!
//! Three hosts with default leases serve calls of 0.2 to 90 s, with a shutdown timeout of 100 s. A load balancer
//! follows `/readyz`, and drops a host one second before its SIGTERM. No accepted request may be repeated. No webhook
//! may be refused and no canary delayed, except while the database is away and for 10 s afterwards.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env;
use rand::rngs::StdRng;
use rustix::process::Signal;

use crate::cluster::Process;
use crate::history::{Campaign, Entry, Fault, FaultKind, Feature};
use crate::run::Run;
use crate::{POLL_INTERVAL, Pace, RECOVERY_TIMEOUT, within};

/// Number of clients that make long calls. Each host then nearly always has some in flight.
const LONG_CALLERS: usize = 12;
/// Time for which a host still serves after the balancer has dropped it, as in the Helm chart's `preStop` hook.
const PRE_STOP: Duration = Duration::from_secs(1);
/// Time after a change that still counts as part of it. It exceeds a default lease, so that shards have moved.
const SETTLING: Duration = Duration::from_secs(10);
/// Time for which the database is away, unless the longest call is shorter.
const ABSENCE_SECONDS: i64 = 60;

/// Returns a shutdown timeout within which every call ends.
pub(crate) fn shutdown_seconds(pace: Pace) -> i64 {
    pace.call_seconds + 10 * pace.slowdown
}

/// Makes the changes under a light load of canaries and long calls.
pub(crate) async fn run(run: &Run, pace: Pace, mut rng: StdRng) -> anyhow::Result<()> {
    let mut neighbours = vec![Feature::LongCall; LONG_CALLERS];
    neighbours.push(Feature::Forward);
    // The hosts have started together, and are still dividing the shards.
    env::sleep(SETTLING).await;
    let workload = run.watch(neighbours, pace, shutdown_seconds(pace), &mut rng).await?;
    run.driver.under_load(&workload, rng, make_changes(run, pace)).await
}

/// Makes each change. All hosts run before and afterwards.
pub(crate) async fn make_changes(run: &Run, pace: Pace) -> anyhow::Result<()> {
    let hosts = run.cluster.hosts.len();
    ensure!(hosts > 1, "planned changes need several hosts");
    let changes = async {
        env::sleep(SETTLING).await;
        for host in 0..hosts {
            let restart = async {
                stop(run, host, pace).await?;
                start(run, host).await
            };
            record(run, FaultKind::RollingRestart, host, restart).await?;
        }
        for host in 1..hosts {
            record(run, FaultKind::HostLeaves, host, stop(run, host, pace)).await?;
        }
        for host in 1..hosts {
            // A new host has no indexes.
            let indexes = run.cluster.hosts[host].command().data.join("timeline");
            if indexes.exists() {
                std::fs::remove_dir_all(indexes)?;
            }
            record(run, FaultKind::HostJoins, host, start(run, host)).await?;
        }
        record(run, FaultKind::DatabaseOutage, 0, interrupt_database(run, pace)).await
    };
    tokio::select! {
        result = changes => result,
        () = run.driver.balancer.probe(&run.driver.hosts) => unreachable!("the probes never end"),
    }
}

/// Makes a change, records both of its ends, and lets the hosts settle.
async fn record(
    run: &Run,
    kind: FaultKind,
    host: usize,
    change: impl Future<Output = anyhow::Result<&'static str>>,
) -> anyhow::Result<()> {
    eprintln!("{:?}: {kind:?} ({host})", run.engine);
    let fault = Fault { kind, host, delay_ms: 0, duration_ms: 0, jump_ms: 0 };
    run.driver.history.record(Entry::FaultStarted(fault));
    let evidence = change.await.with_context(|| format!("{kind:?} ({host})"))?;
    let ended = Entry::FaultEnded { fault, evidence: Some(evidence.to_owned()) };
    if kind == FaultKind::DatabaseOutage {
        // The checker allows waits while the database is away, so that must not seem to last longer than it did.
        run.driver.history.record(ended);
        env::sleep(2 * SETTLING).await;
    } else {
        env::sleep(SETTLING).await;
        run.driver.history.record(ended);
    }
    Ok(())
}

async fn stop(run: &Run, host: usize, pace: Pace) -> anyhow::Result<&'static str> {
    run.driver.balancer.deregister(host);
    env::sleep(PRE_STOP).await;
    let mut process = run.cluster.hosts[host].process.lock().await;
    let timeout = Duration::from_secs(shutdown_seconds(pace).cast_unsigned()) + RECOVERY_TIMEOUT;
    let status = within(timeout, process.end(Signal::TERM)).await??;
    // In the chaos campaign, calls outlast the shutdown timeout.
    if run.driver.campaign == Campaign::Deploy && !status.success() {
        run.driver.history.record(Entry::Malfunction(format!("host {host} did not stop cleanly ({status})")));
    }
    Ok("the host has exited")
}

async fn start(run: &Run, index: usize) -> anyhow::Result<&'static str> {
    let host = &run.cluster.hosts[index];
    let mut process = host.process.lock().await;
    *process = Process { child: host.spawn()?, may_fail_to_start: false };
    run.driver.balancer.register(index);
    let deadline = env::deadline(2 * RECOVERY_TIMEOUT);
    while !run.driver.balancer.is_ready(index) {
        ensure!(process.is_running()? && !env::has_passed(deadline), "the host did not become ready");
        env::sleep(POLL_INTERVAL).await;
    }
    Ok("the new process is ready")
}

async fn interrupt_database(run: &Run, pace: Pace) -> anyhow::Result<&'static str> {
    let database = run.cluster.database.as_ref().context("no database server")?;
    let mut server = Arc::clone(&database.server).lock_owned().await;
    let absence = Duration::from_secs(ABSENCE_SECONDS.min(pace.call_seconds).cast_unsigned());
    env::spawn_blocking(move || server.kill_for(absence)).await??;
    Ok("the server was killed, and accepts queries again")
}
