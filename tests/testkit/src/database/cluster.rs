//! Replicated databases, and the operations that move their primary.
//!
//! Nodes are numbered from 0, which is the first primary. Each cluster has one empty database, and hosts reach it as
//! a user without administrative privileges, so that a read-only node refuses their writes.
//!
//! ```no_run
//! # use forebay_testkit::database::cluster::{Cluster, Replication, Topology};
//! # fn test() -> anyhow::Result<()> {
//! let mut cluster = Cluster::start(Topology::Postgres(Replication::Asynchronous))?;
//! // Start a host on `cluster.url()`. What it commits now survives.
//! cluster.cut_replication()?;
//! // What it commits now is lost.
//! cluster.fail_over()?;
//! # Ok(())
//! # }
//! ```

mod galera;
mod group;
mod mariadb;
mod patroni;
mod postgres;

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;

use anyhow::{Context, ensure};

use super::daemon::wait_until;
use super::{DatabaseServer, Product, ServerOptions};
use crate::proxy::Proxy;

const DATABASE: &str = "forebay_0";
/// An address that refuses connections.
const NOWHERE: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 1);
/// Small files make a node cheap to copy.
const SMALL_MARIADB: &str = "--innodb-buffer-pool-size=64M --innodb-log-file-size=32M";

/// How the nodes of a cluster replicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topology {
    /// A PostgreSQL primary and a hot standby, with streaming replication.
    Postgres(Replication),
    /// The same, managed by Patroni. A switchover restarts the old primary as the standby.
    Patroni(Replication),
    /// A MariaDB primary and a read-only replica. Its synchronous form is semi-synchronous replication.
    MariaDb(Replication),
    /// Three MariaDB nodes with Galera. All of them accept writes; the primary is the one that the proxy leads to.
    Galera,
    /// Three MySQL nodes with Group Replication in single-primary mode.
    GroupReplication,
    /// Three MySQL nodes with Group Replication, all of which accept writes.
    MultiPrimaryGroupReplication,
}

/// Whether a commit waits for the standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replication {
    /// A commit waits until the standby has received it. A newly promoted primary commits alone until the other node
    /// has rejoined.
    Synchronous,
    /// A commit does not wait, so a failover can lose it.
    Asynchronous,
}

impl Topology {
    /// Returns the product that the nodes run.
    pub fn product(self) -> Product {
        match self {
            Self::Postgres(_) | Self::Patroni(_) => Product::Postgres,
            Self::MariaDb(_) | Self::Galera => Product::MariaDb,
            Self::GroupReplication | Self::MultiPrimaryGroupReplication => Product::MySql,
        }
    }

    /// Returns whether all programs that the topology needs are installed.
    pub fn is_installed(self) -> bool {
        self.product().is_installed()
            && match self {
                Self::Patroni(_) => patroni::is_installed(),
                Self::Galera => galera::is_installed(),
                _ => true,
            }
    }
}

/// A running cluster, stopped on drop.
pub struct Cluster {
    topology: Topology,
    primary: usize,
    proxy: Proxy,
    nodes: Vec<Node>,
    /// Dropped last, because Patroni needs its controller to shut down.
    replicator: Box<dyn Replicator>,
}

struct Node {
    server: DatabaseServer,
    /// The proxy through which a standby reads from this node.
    link: Proxy,
}

/// The steps that differ between topologies. Each returns once it has taken effect.
trait Replicator: Send + Sync {
    /// Restarts `node` as a follower of `primary`, and waits until it has caught up.
    fn join(&self, node: &mut Node, primary: &Node) -> anyhow::Result<()>;

    /// Sets whether `primary` waits for its standby `node`, in topologies that have that choice.
    fn set_replication(&self, _node: &Node, _primary: &Node, _replication: Replication) -> anyhow::Result<()> {
        Ok(())
    }

    /// Ends the server of `node` as a crash would.
    fn kill(&self, node: &mut Node) -> anyhow::Result<()> {
        node.server.kill();
        Ok(())
    }

    /// Waits until `node` has applied everything that `primary` had committed before the call.
    fn catch_up(&self, node: &Node, primary: &Node) -> anyhow::Result<()>;

    /// Makes `node` accept writes in place of `primary`, which may be dead.
    fn promote(&self, node: &Node, primary: &mut Node) -> anyhow::Result<()>;

    /// Makes `primary` read-only and promotes `node`, without losing a commit.
    fn switch_over(&self, node: &Node, primary: &mut Node) -> anyhow::Result<()>;
}

impl Cluster {
    /// Starts a cluster and waits until all nodes replicate.
    pub fn start(topology: Topology) -> anyhow::Result<Self> {
        let (replicator, nodes) = match topology {
            Topology::Postgres(_) => postgres::start()?,
            Topology::Patroni(_) => patroni::start()?,
            Topology::MariaDb(_) => mariadb::start()?,
            Topology::Galera => galera::start()?,
            Topology::GroupReplication | Topology::MultiPrimaryGroupReplication => group::start(topology)?,
        };
        let proxy = Proxy::start(nodes[0].server.address())?;
        let mut cluster = Self { topology, primary: 0, proxy, replicator, nodes };
        cluster.nodes[0].server.create_database()?;
        cluster.nodes().skip(1).try_for_each(|node| cluster.rejoin(node))?;
        Ok(cluster)
    }

    /// Returns the topology.
    pub fn topology(&self) -> Topology {
        self.topology
    }

    /// Returns the numbers of all nodes.
    pub fn nodes(&self) -> Range<usize> {
        0..self.nodes.len()
    }

    /// Returns the node that was promoted last.
    pub fn primary(&self) -> usize {
        self.primary
    }

    /// Returns the node that the next switchover or failover promotes.
    pub fn standby(&self) -> usize {
        (self.primary + 1) % self.nodes.len()
    }

    /// Returns the URL of the database through [`Cluster::proxy`].
    pub fn url(&self) -> String {
        super::with_address(&self.node_url(0), self.proxy.address())
    }

    /// Returns the URL of the database on one node.
    pub fn node_url(&self, node: usize) -> String {
        self.server(node).url(DATABASE)
    }

    /// Returns a URL that lists all nodes in order, as libpq accepts it. It has no query string.
    pub fn multi_host_url(&self) -> String {
        let addresses: Vec<_> = self.nodes.iter().map(|node| node.server.address().to_string()).collect();
        self.node_url(0).replace(&addresses[0], &addresses.join(","))
    }

    /// Returns the proxy that sends new connections to the primary. Like HAProxy, it leaves open connections alone.
    pub fn proxy(&self) -> &Proxy {
        &self.proxy
    }

    /// Returns the server of a node, for its address and its log.
    pub fn server(&self, node: usize) -> &DatabaseServer {
        &self.nodes[node].server
    }

    /// Executes `sql` in the database of a node, as the superuser. Returns the first column of each row as text.
    pub fn query(&self, node: usize, sql: &str) -> anyhow::Result<Vec<String>> {
        super::query(&self.server(node).superuser_url_of(DATABASE), sql)
    }

    /// Waits until `node` has applied everything that the primary had committed before the call.
    pub fn catch_up(&self, node: usize) -> anyhow::Result<()> {
        self.replicator.catch_up(&self.nodes[node], &self.nodes[self.primary])
    }

    /// Changes whether the primary waits for its standby, which must have joined. Has no effect without a standby.
    pub fn set_replication(&mut self, replication: Replication) -> anyhow::Result<()> {
        if let Topology::Postgres(current) | Topology::Patroni(current) | Topology::MariaDb(current) =
            &mut self.topology
        {
            *current = replication;
        }
        self.replicator.set_replication(&self.nodes[self.standby()], &self.nodes[self.primary], replication)
    }

    /// Silently drops the traffic between the primary and its standby, until one of them rejoins.
    ///
    /// The standby has every commit that ended before the call, and none that begins after it. With synchronous
    /// replication, those later commits hang.
    ///
    /// # Errors
    ///
    /// Fails for Galera and Group Replication, which have no standby.
    pub fn cut_replication(&self) -> anyhow::Result<()> {
        ensure!(self.nodes.len() == 2, "{:?} has no standby to disconnect", self.topology);
        self.catch_up(self.standby())?;
        self.nodes[self.primary].link.freeze();
        Ok(())
    }

    /// Promotes [`Cluster::standby`] without losing a commit.
    ///
    /// Unless Patroni restarts it, the old primary keeps its connections, but is read-only (on PostgreSQL, through
    /// `default_transaction_read_only`). In a cluster of two, it receives nothing more until
    /// it rejoins.
    pub fn switch_over(&mut self) -> anyhow::Result<()> {
        let standby = self.standby();
        let [node, primary] = self.nodes.get_disjoint_mut([standby, self.primary])?;
        self.replicator.switch_over(node, primary)?;
        self.route_to(standby);
        if let Topology::Patroni(replication) = self.topology { self.set_replication(replication) } else { Ok(()) }
    }

    /// Kills the primary and promotes [`Cluster::standby`].
    pub fn fail_over(&mut self) -> anyhow::Result<()> {
        self.kill(self.primary);
        self.promote(self.standby())
    }

    /// Kills a node. Nothing is promoted in its place, unless the cluster holds an election of its own.
    ///
    /// # Panics
    ///
    /// Panics if a node under Patroni is already dead.
    pub fn kill(&mut self, node: usize) {
        self.replicator.kill(&mut self.nodes[node]).expect("failed to kill the node");
    }

    /// Makes `node` the primary, and sends new connections to it.
    ///
    /// An old primary that is still running stays writable, except under Patroni and in a single-primary group.
    pub fn promote(&mut self, node: usize) -> anyhow::Result<()> {
        let [standby, primary] = self.nodes.get_disjoint_mut([node, self.primary]).context("it is the primary")?;
        primary.reset_link(NOWHERE.into());
        self.replicator.promote(standby, primary)?;
        self.route_to(node);
        Ok(())
    }

    /// Restarts `node` as a follower of the primary, and waits until it has caught up. Commits that only `node` had
    /// are discarded.
    pub fn rejoin(&mut self, node: usize) -> anyhow::Result<()> {
        let [node, primary] = self.nodes.get_disjoint_mut([node, self.primary]).context("the primary cannot rejoin")?;
        node.reset_link(node.server.address());
        primary.reset_link(primary.server.address());
        self.replicator.join(node, primary)?;
        match self.topology {
            Topology::Postgres(replication) | Topology::Patroni(replication) | Topology::MariaDb(replication) => {
                self.set_replication(replication)
            }
            _ => Ok(()),
        }
    }

    fn route_to(&mut self, node: usize) {
        self.primary = node;
        self.proxy.set_target(self.server(node).address());
    }
}

/// A replicator and its nodes, of which only the first is running.
type Started = (Box<dyn Replicator>, Vec<Node>);

impl Node {
    /// Creates `count` nodes, each with the whitespace-separated `arguments` for its number, and starts the first.
    fn create_all(product: Product, count: usize, arguments: impl Fn(usize) -> String) -> anyhow::Result<Vec<Self>> {
        let create = |node| {
            let arguments = arguments(node).split_whitespace().map(str::to_owned).collect();
            // Galera's state transfer fails as root. MySQL may be installed where only its owner can read it.
            let options = ServerOptions { arguments, unprivileged: product != Product::MySql, ..Default::default() };
            let start = if node == 0 { DatabaseServer::start_with } else { DatabaseServer::prepare };
            let server = start(product, options)?;
            Ok(Self { link: Proxy::start(server.address())?, server })
        };
        (0..count).map(create).collect()
    }

    /// Discards what a cut has held back, and sends the standby's next connection to `target`.
    fn reset_link(&self, target: SocketAddr) {
        self.link.set_target(target);
        self.link.drop_connections();
        self.link.thaw();
    }

    /// Executes `sql` as the superuser. Returns the first value of its result, which is empty if there is none.
    fn value(&self, sql: &str) -> anyhow::Result<String> {
        Ok(super::query(&self.server.superuser_url(), sql)?.into_iter().next().unwrap_or_default())
    }

    /// Repeats `sql` until it returns `expected`.
    fn wait_for(&self, sql: &str, expected: &str) -> anyhow::Result<()> {
        let check = || {
            let value = self.value(sql)?;
            ensure!(value == expected, "it returns {value:?} instead of {expected:?}");
            Ok(())
        };
        wait_until(check).with_context(|| format!("waiting for `{sql}`:\n{}", self.server.log().unwrap_or_default()))
    }
}

fn free_addresses<const N: usize>() -> anyhow::Result<[SocketAddr; N]> {
    let mut addresses = [NOWHERE.into(); N];
    for address in &mut addresses {
        *address = crate::process::free_address()?;
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests;
