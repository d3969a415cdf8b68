//! MariaDB with Galera.

use std::path::Path;

use super::{Node, Product, Replicator, SMALL_MARIADB, Started, free_addresses};
use crate::database::daemon::find_binary;

const PROVIDER: &str = "/usr/lib/galera/libgalera_smm.so";
const BOOTSTRAP: &str = "--wsrep-new-cluster";

struct Galera;

pub(super) fn is_installed() -> bool {
    Path::new(PROVIDER).is_file() && find_binary("rsync").is_some()
}

pub(super) fn start() -> anyhow::Result<Started> {
    let (group, increments, snapshots) = (free_addresses::<3>()?, free_addresses::<3>()?, free_addresses::<3>()?);
    let members = group.map(|address| address.to_string()).join(",");
    let arguments = |node: usize| {
        let (address, increments, snapshots) = (group[node], increments[node], snapshots[node]);
        let bootstrap = if node == 0 { BOOTSTRAP } else { "" };
        format!(
            "{SMALL_MARIADB} {bootstrap} --binlog-format=ROW --innodb-autoinc-lock-mode=2 --wsrep-on=ON \
             --wsrep-provider={PROVIDER} --wsrep-cluster-address=gcomm://{members} --wsrep-node-name=node{node} \
             --wsrep-node-address={address} --wsrep-sst-method=rsync --wsrep-sst-receive-address={snapshots} \
             --wsrep-provider-options=gmcast.listen_addr=tcp://{address};ist.recv_addr={increments};gcache.size=16M"
        )
    };
    let mut nodes = Node::create_all(Product::MariaDb, group.len(), arguments)?;
    nodes[0].server.options.arguments.retain(|argument| argument != BOOTSTRAP);
    Ok((Box::new(Galera), nodes))
}

impl Replicator for Galera {
    fn join(&self, node: &mut Node, primary: &Node) -> anyhow::Result<()> {
        // With an empty data directory, the node asks another one for a copy.
        node.server.erase_data()?;
        node.server.home.run(Path::new("mkdir"), &["data".to_owned()])?;
        node.server.launch()?;
        let state = "SELECT variable_value FROM information_schema.global_status \
             WHERE variable_name = 'wsrep_local_state_comment'";
        node.wait_for(state, "Synced")?;
        primary.wait_for(state, "Synced")
    }

    fn catch_up(&self, node: &Node, _primary: &Node) -> anyhow::Result<()> {
        node.wait_for("SET wsrep_sync_wait = 1; SELECT count(*) > 0 FROM mysql.wsrep_cluster", "1")
    }

    fn promote(&self, node: &Node, _primary: &mut Node) -> anyhow::Result<()> {
        node.server.execute("SET GLOBAL read_only = OFF")?;
        // This also waits until the cluster has evicted a dead node.
        self.catch_up(node, node)
    }

    fn switch_over(&self, node: &Node, primary: &mut Node) -> anyhow::Result<()> {
        primary.server.execute("SET GLOBAL read_only = ON")?;
        self.promote(node, primary)
    }
}
