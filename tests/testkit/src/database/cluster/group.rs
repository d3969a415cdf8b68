//! MySQL Group Replication.

use super::{Node, Product, Replicator, Started, Topology, free_addresses};

const START: &str = "START GROUP_REPLICATION USER = 'replicator', PASSWORD = 'replicator'";
const MEMBERS: &str = "performance_schema.replication_group_members";

struct Group;

pub(super) fn start(topology: Topology) -> anyhow::Result<Started> {
    let group = free_addresses::<3>()?;
    let seeds = group.map(|address| address.to_string()).join(",");
    let mode = match topology {
        Topology::MultiPrimaryGroupReplication => {
            "--group-replication-single-primary-mode=OFF --group-replication-enforce-update-everywhere-checks=ON"
        }
        _ => "",
    };
    let arguments = |node: usize| {
        format!(
            "--innodb-buffer-pool-size=64M --innodb-redo-log-capacity=32M --server-id={} --gtid-mode=ON \
             --enforce-gtid-consistency=ON --report-host=127.0.0.1 --relay-log=relay \
             --plugin-load-add=group_replication.so --group-replication-start-on-boot=OFF \
             --group-replication-group-name=aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa \
             --group-replication-local-address={} --group-replication-group-seeds={seeds} \
             --group-replication-recovery-get-public-key=ON --group-replication-member-expel-timeout=0 {mode}",
            node + 1,
            group[node]
        )
    };
    let mut nodes = Node::create_all(Product::MySql, group.len(), arguments)?;
    nodes[0].server.execute(
        "CREATE USER replicator IDENTIFIED BY 'replicator'; \
         GRANT REPLICATION SLAVE, CONNECTION_ADMIN, BACKUP_ADMIN, GROUP_REPLICATION_STREAM ON *.* TO replicator",
    )?;
    // Copying is much faster than initializing. Each copy generates its own server ID.
    let snapshot = nodes[0].server.snapshot()?;
    for node in &mut nodes[1..] {
        node.server.replace_data(&snapshot)?;
        std::fs::remove_file(node.server.data_dir().join("auto.cnf"))?;
    }
    let bootstrap = "SET GLOBAL group_replication_bootstrap_group";
    nodes[0].server.execute(&format!("{bootstrap} = ON; {START}; {bootstrap} = OFF"))?;
    nodes[0].wait_for("SELECT @@super_read_only", "0")?;
    Ok((Box::new(Group), nodes))
}

impl Replicator for Group {
    fn join(&self, node: &mut Node, primary: &Node) -> anyhow::Result<()> {
        node.server.kill();
        // The group refuses a member whose previous incarnation it has not yet expelled.
        let port = node.server.address().port();
        primary.wait_for(&format!("SELECT count(*) FROM {MEMBERS} WHERE member_port = {port}"), "0")?;
        node.server.launch()?;
        node.server.execute(START)?;
        let state = format!("SELECT member_state FROM {MEMBERS} WHERE member_port = {port}");
        node.wait_for(&state, "ONLINE")?;
        primary.wait_for(&state, "ONLINE")?;
        self.catch_up(node, primary)
    }

    fn catch_up(&self, node: &Node, primary: &Node) -> anyhow::Result<()> {
        let executed = primary.value("SELECT @@gtid_executed")?;
        node.wait_for(&format!("SELECT GTID_SUBSET('{executed}', @@gtid_executed)"), "1")
    }

    fn promote(&self, node: &Node, _primary: &mut Node) -> anyhow::Result<()> {
        // The request fails until the group has expelled a dead member and finished its own election.
        crate::database::daemon::wait_until(|| {
            let role = node.value(&format!("SELECT member_role FROM {MEMBERS} WHERE member_id = @@server_uuid"))?;
            if role != "PRIMARY" {
                let id = node.value("SELECT @@server_uuid")?;
                node.server.execute(&format!("SELECT group_replication_set_as_primary('{id}')"))?;
            }
            Ok(())
        })?;
        node.wait_for("SELECT @@super_read_only", "0")?;
        node.server.execute("SET GLOBAL read_only = OFF")
    }

    fn switch_over(&self, node: &Node, primary: &mut Node) -> anyhow::Result<()> {
        if primary.value("SELECT @@group_replication_single_primary_mode")? == "0" {
            primary.server.execute("SET GLOBAL read_only = ON")?;
            self.catch_up(node, primary)?;
        }
        self.promote(node, primary)
    }
}
