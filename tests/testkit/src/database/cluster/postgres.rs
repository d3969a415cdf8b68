//! PostgreSQL streaming replication.

use super::{Node, Product, Replication, Replicator, Started};

struct Streaming(Replication);

pub(super) fn start(replication: Replication) -> anyhow::Result<Started> {
    let nodes = Node::create_all(Product::Postgres, 2, |_| "--shared-buffers=32MB --wal-keep-size=256MB".to_owned())?;
    nodes[0].server.execute("CREATE USER replicator REPLICATION PASSWORD 'replicator'")?;
    Ok((Box::new(Streaming(replication)), nodes))
}

impl Replicator for Streaming {
    fn join(&self, node: &mut Node, primary: &Node) -> anyhow::Result<()> {
        node.server.replace_data(&primary.server.snapshot()?)?;
        let port = primary.link.address().port();
        let source = format!("primary_conninfo = 'host=127.0.0.1 port={port} user=replicator password=replicator'");
        node.server.home.write("data/postgresql.auto.conf", &source)?;
        node.server.home.write("data/standby.signal", "")?;
        node.server.launch()?;
        if self.0 == Replication::Synchronous {
            set(primary, "synchronous_standby_names", "*")?;
            primary.wait_for("SELECT sync_state FROM pg_stat_replication", "sync")?;
        }
        primary.wait_for("SELECT state FROM pg_stat_replication", "streaming")?;
        self.catch_up(node, primary)
    }

    fn catch_up(&self, node: &Node, primary: &Node) -> anyhow::Result<()> {
        catch_up(node, primary)
    }

    fn promote(&self, node: &Node) -> anyhow::Result<()> {
        node.server.execute("SELECT pg_promote(wait => false)")?;
        node.wait_for("SELECT pg_is_in_recovery()", "f")
    }

    fn switch_over(&self, node: &Node, primary: &Node) -> anyhow::Result<()> {
        set(primary, "default_transaction_read_only", "on")?;
        // Transactions that have already begun can still write.
        let now = primary.value("SELECT now()")?;
        let older = format!("backend_type = 'client backend' AND xact_start < '{now}'");
        primary.wait_for(&format!("SELECT count(*) FROM pg_stat_activity WHERE {older}"), "0")?;
        self.catch_up(node, primary)?;
        self.promote(node)
    }
}

pub(super) fn catch_up(node: &Node, primary: &Node) -> anyhow::Result<()> {
    // The flush position can be in the middle of a record, which is replayed only once the rest has been written.
    let position = primary.value("SELECT pg_current_wal_flush_lsn()")?;
    node.wait_for(&format!("SELECT pg_last_wal_replay_lsn() >= '{position}'"), "t")
}

/// Changes a setting for all sessions.
fn set(node: &Node, name: &str, value: &str) -> anyhow::Result<()> {
    node.server.execute(&format!("ALTER SYSTEM SET {name} = '{value}'"))?;
    node.server.execute("SELECT pg_reload_conf()")?;
    node.wait_for(&format!("SHOW {name}"), value)
}
