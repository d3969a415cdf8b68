//! MariaDB replication with global transaction IDs.

use anyhow::Context;

use super::{DATABASE, Node, Product, Replication, Replicator, SMALL_MARIADB, Started};
use crate::database::daemon::find_binary;
use crate::database::query_column;

struct Binlog;

pub(super) fn start() -> anyhow::Result<Started> {
    // After its timeout, semi-synchronous replication would silently become asynchronous.
    let arguments = |node| {
        format!(
            "{SMALL_MARIADB} --server-id={} --read-only --log-bin=binlog --relay-log=relay --binlog-format=ROW \
             --sync-binlog=1 --log-slave-updates --skip-slave-start --rpl-semi-sync-master-wait-point=AFTER_SYNC \
             --rpl-semi-sync-master-timeout=86400000",
            node + 1
        )
    };
    let nodes = Node::create_all(Product::MariaDb, 2, arguments)?;
    nodes[0].server.execute("SET GLOBAL read_only = OFF")?;
    Ok((Box::new(Binlog), nodes))
}

impl Replicator for Binlog {
    fn join(&self, node: &mut Node, primary: &Node) -> anyhow::Result<()> {
        node.server.erase_data()?;
        node.server.launch_empty()?;
        // Its binary log must hold nothing but the primary's transactions.
        node.server.execute("RESET MASTER")?;
        copy_database(node, primary)?;
        node.server.execute(&format!(
            "CHANGE MASTER TO master_host = '127.0.0.1', master_port = {}, master_user = 'root', \
             master_use_gtid = slave_pos; START SLAVE",
            primary.link.address().port()
        ))?;
        self.catch_up(node, primary)
    }

    fn set_replication(&self, node: &Node, primary: &Node, replication: Replication) -> anyhow::Result<()> {
        let enabled = u8::from(replication == Replication::Synchronous);
        // The replica decides whether to acknowledge when it connects. It never acknowledges what it received before,
        // so no commit may start to wait until its old connection has ended.
        primary.server.execute("SET GLOBAL rpl_semi_sync_master_enabled = 0")?;
        node.server.execute(&format!("STOP SLAVE IO_THREAD; SET GLOBAL rpl_semi_sync_slave_enabled = {enabled}"))?;
        primary.server.execute(&format!("SET GLOBAL rpl_semi_sync_master_enabled = {enabled}"))?;
        node.server.execute("START SLAVE IO_THREAD")?;
        // Any statement that is replicated shows that it has connected.
        primary.server.execute("FLUSH PRIVILEGES")?;
        self.catch_up(node, primary)
    }

    fn catch_up(&self, node: &Node, primary: &Node) -> anyhow::Result<()> {
        wait_until_applied(node, &primary.value("SELECT @@gtid_binlog_pos")?)
    }

    fn promote(&self, node: &Node, _primary: &mut Node) -> anyhow::Result<()> {
        // Stopping both threads at once would discard what has been received and not yet applied.
        node.server.execute("STOP SLAVE IO_THREAD")?;
        let received = query_column(&node.server.superuser_url(), "SHOW SLAVE STATUS", "Gtid_IO_Pos")?;
        wait_until_applied(node, &received.concat())?;
        node.server.execute("STOP SLAVE; RESET SLAVE ALL; SET GLOBAL read_only = OFF")
    }

    fn switch_over(&self, node: &Node, primary: &mut Node) -> anyhow::Result<()> {
        primary.server.execute("SET GLOBAL read_only = ON")?;
        self.catch_up(node, primary)?;
        self.promote(node, primary)
    }
}

/// Gives `node` the database of `primary`, and the position from which to replicate.
///
/// This uses a dump, because copying the files would mean stopping the primary, which delays the hosts under test.
fn copy_database(node: &Node, primary: &Node) -> anyhow::Result<()> {
    let file = node.server.home.path.join("dump.sql").display().to_string();
    let result_file = format!("--result-file={file}");
    let dump_options = ["--single-transaction", "--master-data", "--gtid", &result_file, "--databases", DATABASE];
    run_client("mariadb-dump", primary, &dump_options)?;
    let source = format!("--execute=source {file}");
    run_client("mariadb", node, &["--abort-source-on-error", "--init-command=SET sql_log_bin = 0", &source])
}

/// Runs one of MariaDB's client programs against `node`, as the superuser.
fn run_client(name: &str, node: &Node, options: &[&str]) -> anyhow::Result<()> {
    let program = find_binary(name).with_context(|| format!("{name} is not installed: run `.ci/setup mariadb`"))?;
    let mut arguments = node.server.expand("--no-defaults --socket=~/socket --user=root");
    arguments.extend(options.iter().copied().map(str::to_owned));
    node.server.home.run(&program, &arguments)
}

fn wait_until_applied(node: &Node, position: &str) -> anyhow::Result<()> {
    node.wait_for(&format!("SELECT MASTER_GTID_WAIT('{position}', 0.01)"), "0")
}
