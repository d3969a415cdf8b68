//! The `upgrade` campaign: the hosts are replaced by a newer binary one at a time, and then by the old one again, while
//! the test's clients keep working.
//!
//! After each replacement, every host must accept webhooks, run flows and deliver messages before the next one begins.
//! With several hosts, that shows both binaries at work in the same period. The first host of the next binary migrates
//! the schema, and the rollback keeps it.
//!
//! Without `PREVIOUS`, the next release is this source with `next-release.patch`, which raises the versions and adds a
//! column, an index and a table. No faults are injected, and the tables are small.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use forebay_platform::env;
use forebay_testkit::deployment::TENANT;
use http::Method;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::process::Signal;
use serde_json::json;

use crate::client::api;
use crate::cluster::{Host, Process};
use crate::history::{Feature, Language, Operation, Stage};
use crate::run::Run;
use crate::workload::{Stream, Workload};
use crate::{POLL_INTERVAL, RECOVERY_TIMEOUT, within};

/// The work that each host must do in each period, with the counter and label that show it.
const WORK: [(&str, &str, &str); 3] = [
    ("webhooks accepted", "forebay_intake_responses_total", "\"202\""),
    ("runs finished", "forebay_executions_total", "\"succeeded\""),
    ("messages delivered", "forebay_publish_attempts_total", "\"published\""),
];
/// How much of each kind of work ends a period.
const WORK_MIN: usize = 10;
/// Number of runs that wait across each replacement, and across each direction as a whole.
const HELD_RUNS: usize = 4;

#[derive(Args, Clone)]
#[group(skip)]
pub(crate) struct Upgrade {
    /// The `forebay` binary to upgrade to
    #[arg(long)]
    next: PathBuf,
    /// A query that must return a positive number in the end, such as a count of the rows that have a new column
    #[arg(long, value_name = "SQL")]
    expect: Vec<String>,
    /// Minimum time between two replacements
    #[arg(long, default_value = "10")]
    seconds: u64,
}

/// One of the two binaries.
#[derive(Clone, Copy)]
struct Binary<'a> {
    name: &'static str,
    path: &'a Path,
}

impl Upgrade {
    pub(crate) async fn run(&self, run: &Run, previous: &Path, mut rng: StdRng) -> anyhow::Result<()> {
        let (previous, next) = (Binary { name: "previous", path: previous }, Binary { name: "next", path: &self.next });
        let read = |binary: Binary| std::fs::read(binary.path).with_context(|| binary.path.display().to_string());
        ensure!(read(previous)? != read(next)?, "the two binaries are the same");
        let mut stream = Stream::new(&run.driver, Language::Rust, &mut rng);
        let script = async {
            self.await_work(run, "start", &vec![previous; run.cluster.hosts.len()]).await?;
            self.roll(run, &mut stream, "upgrade", previous, next).await?;
            self.roll(run, &mut stream, "rollback", next, previous).await
        };
        run.driver.under_load(&Workload::default(), StdRng::from_rng(&mut rng), script).await?;
        for sql in &self.expect {
            run.driver.count(format!("from {sql}"), run.cluster.query_number(sql).await?);
        }
        Ok(())
    }

    /// Replaces all hosts.
    async fn roll(
        &self,
        run: &Run,
        stream: &mut Stream<'_>,
        direction: &str,
        from: Binary<'_>,
        to: Binary<'_>,
    ) -> anyhow::Result<()> {
        let mut binaries = vec![from; run.cluster.hosts.len()];
        // Only one binary starts these runs, and only the other can finish them.
        let held_throughout = hold_runs(stream, direction).await?;
        for (index, host) in run.cluster.hosts.iter().enumerate() {
            let held = hold_runs(stream, &format!("{direction}-{index}")).await?;
            replace(run, host, to.path).await.with_context(|| format!("{direction} of host {index}"))?;
            binaries[index] = to;
            release_runs(stream, held).await?;
            let is_mixed = index + 1 < binaries.len();
            let period = if is_mixed { format!("{direction}, mixed") } else { format!("{direction}, complete") };
            self.await_work(run, &period, &binaries).await?;
        }
        release_runs(stream, held_throughout).await
    }

    /// Waits until every host has done every kind of work, and records how much.
    async fn await_work(&self, run: &Run, period: &str, binaries: &[Binary<'_>]) -> anyhow::Result<()> {
        let schema = run.cluster.query_number("SELECT max(version) FROM schema_migration").await?;
        let names: Vec<_> = binaries.iter().map(|binary| binary.name).collect();
        eprintln!("{:?}: {period}: the hosts run {names:?} on schema {schema}", run.engine);
        let before = count_work(run).await?;
        env::sleep(Duration::from_secs(self.seconds)).await;
        let mut done = Vec::new();
        let working = within(RECOVERY_TIMEOUT, async {
            loop {
                done = count_work(run).await?.iter().zip(&before).map(|(now, before)| now - before).collect();
                if done.iter().all(|count| *count >= WORK_MIN) {
                    return Ok(());
                }
                env::sleep(10 * POLL_INTERVAL).await;
            }
        });
        working.await.flatten().with_context(|| format!("{period}: not every host does all work: {done:?}"))?;
        for (name, counts) in names.iter().zip(done.chunks(WORK.len())) {
            for ((work, ..), count) in WORK.iter().zip(counts) {
                run.driver.count(format!("{work} by the {name} binary ({period})"), *count);
            }
        }
        Ok(())
    }
}

/// Returns the counters of [`WORK`] for one host after the other.
async fn count_work(run: &Run) -> anyhow::Result<Vec<usize>> {
    let mut counts = Vec::new();
    for host in &run.cluster.hosts {
        let metrics = host.metrics().await?;
        counts.extend(WORK.map(|(_, counter, label)| metrics.count(counter, label)));
    }
    Ok(counts)
}

/// Stops a host as a service manager would, starts `binary` on its data directory, and waits until all are ready.
async fn replace(run: &Run, host: &Host, binary: &Path) -> anyhow::Result<()> {
    {
        let mut process = host.process.lock().await;
        let status = within(RECOVERY_TIMEOUT, process.end(Signal::TERM)).await??;
        ensure!(status.success(), "the host did not stop cleanly ({status})");
        *process = Process { child: host.spawn_binary(binary)?, may_fail_to_start: false };
    }
    run.cluster.wait_until_serving().await?;
    run.driver.wait_until_ready().await
}

/// Starts runs that make a step and then wait for a signal. Returns their streams once all of them wait.
async fn hold_runs(stream: &mut Stream<'_>, label: &str) -> anyhow::Result<Vec<String>> {
    let names: Vec<_> = (0..HELD_RUNS).map(|number| format!("held-{label}-run-{number}")).collect();
    for name in &names {
        let stages = vec![Stage::Single, Stage::Hold, Stage::Join];
        stream.post_to_pack("ledger", Operation { stages, ..Operation::new(Feature::Flow, name, 0) }).await?;
    }
    for name in &names {
        let waiting = within(RECOVERY_TIMEOUT, async {
            loop {
                let request = api(Method::GET, &format!("runs?tenant={TENANT}&source_key={name}"), &json!({}))?;
                let page = stream.client.call(request, &[200]).await?.response.json()?;
                if page["items"][0]["waiting"]["reason"] == "signal" {
                    return Ok(());
                }
                env::sleep(POLL_INTERVAL).await;
            }
        });
        waiting.await.flatten().with_context(|| format!("{name} does not wait"))?;
    }
    Ok(names)
}

/// Signals the runs of these streams, and waits until they have finished.
async fn release_runs(stream: &mut Stream<'_>, names: Vec<String>) -> anyhow::Result<()> {
    for name in &names {
        ensure!(stream.driver.check(|checker| checker.backlog(name)) > 0, "{name} did not wait for its signal");
        let signal = json!({"pack": "ledger", "name": "release", "key": name, "idempotency_key": name});
        stream.client.call(api(Method::POST, &format!("signals?tenant={TENANT}"), &signal)?, &[202]).await?;
    }
    for name in &names {
        stream.driver.wait_for_stream(name).await?;
    }
    Ok(())
}
