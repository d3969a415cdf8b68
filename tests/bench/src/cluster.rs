//! Starts and stops the hosts that the benchmarks `peers` and `scale-out` measure. They share a database, and serve one
//! of the `steps` test packs, whose flows make a given number of HTTP requests.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use forebay_platform::env::Env;
use forebay_testkit::deployment::Deployment;
use forebay_testkit::http::{Connection, get};
use forebay_testkit::process::{HostCommand, HostProcess};
use serde_json::json;
use tempfile::TempDir;

use crate::flow::wait_until_balanced;
use crate::peers::Intake;

/// A host binary and a pack that was built for it.
pub(super) struct Build {
    binary: PathBuf,
    pack: PathBuf,
    /// Holds the compiled pack, so that only the first start compiles it.
    cache: TempDir,
}

impl Build {
    pub(super) fn new(binary: PathBuf, pack: PathBuf) -> anyhow::Result<Self> {
        ensure!(pack.is_file(), "{} is missing: `make bench` builds the packs of a benchmark", pack.display());
        Ok(Self { binary, pack, cache: tempfile::tempdir()? })
    }

    /// Prepares a host whose whole configuration is `config`.
    pub(super) fn deploy(&self, config: &str) -> anyhow::Result<Deployment> {
        let deployment = Deployment::new(self.binary.clone(), vec![self.pack.clone()], "")?;
        std::fs::write(&deployment.host.config, config)?;
        std::fs::create_dir(&deployment.host.data)?;
        std::os::unix::fs::symlink(self.cache.path(), deployment.host.data.join("cache"))?;
        Ok(deployment)
    }
}

/// One or more running hosts. Dropping it kills them.
pub(super) struct Cluster {
    hosts: Vec<(HostProcess, Deployment)>,
}

impl Cluster {
    /// Starts the hosts, and waits until they have divided the shards.
    pub(super) async fn start(deployments: Vec<Deployment>, env: &Env) -> anyhow::Result<Self> {
        let mut hosts = Vec::new();
        for deployment in deployments {
            hosts.push((deployment.host.start(env).await?, deployment));
        }
        let cluster = Self { hosts };
        wait_until_balanced(cluster.first(), cluster.hosts.len(), env).await?;
        Ok(cluster)
    }

    fn first(&self) -> &HostCommand {
        &self.hosts[0].1.host
    }

    fn commands(&self) -> impl Iterator<Item = &HostCommand> {
        self.hosts.iter().map(|(_, deployment)| &deployment.host)
    }

    pub(super) fn intakes(&self) -> Vec<Intake> {
        self.commands().map(|host| Intake { address: host.intake, path: "/in/{tenant}/steps".to_owned() }).collect()
    }

    pub(super) fn pids(&self) -> anyhow::Result<Vec<u32>> {
        self.hosts.iter().map(|(host, _)| Ok(host.pid()?.as_raw_nonzero().get().cast_unsigned())).collect()
    }

    /// Creates a tenant at runtime. Each host is asked, because it would otherwise learn of it a moment later.
    pub(super) async fn create_tenant(&self, name: &str) -> anyhow::Result<()> {
        for host in self.commands() {
            let mut connection = Connection::open(host.admin).await?;
            let response = connection.call("PATCH", &format!("/api/v1/tenants/{name}"), &json!({})).await?;
            ensure!(response.status.is_success(), "the tenant {name} was not created: {:?}", response.body);
        }
        Ok(())
    }

    /// Returns the number of runs whose success is committed. Fails if any run has failed.
    pub(super) async fn succeeded(&self) -> anyhow::Result<u64> {
        let stats = get(self.first().admin, "/api/v1/stats").await?.json()?;
        ensure!(stats["runs"]["failed"] == 0, "a run has failed:\n{}", self.log_tail());
        stats["runs"]["succeeded"].as_u64().with_context(|| format!("unexpected stats: {stats}"))
    }

    /// Returns the number of journal replays on all hosts.
    pub(super) async fn replays(&self) -> anyhow::Result<u64> {
        let mut replays = 0;
        for host in self.commands() {
            let metrics = get(host.admin, "/metrics").await?.body;
            for line in std::str::from_utf8(&metrics)?.lines() {
                if line.starts_with("forebay_resumptions_total") && line.contains(r#"via="replay""#) {
                    replays += line.rsplit(' ').next().unwrap_or_default().parse::<u64>()?;
                }
            }
        }
        Ok(replays)
    }

    /// Returns the end of the first host's log.
    pub(super) fn log_tail(&self) -> String {
        self.first().log_tail()
    }

    /// Kills the hosts and waits for them, so that they do not disturb the next measurement.
    pub(super) async fn kill(self) -> anyhow::Result<()> {
        for (host, _deployment) in self.hosts {
            host.kill().await?;
        }
        Ok(())
    }
}
