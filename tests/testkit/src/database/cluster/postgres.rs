//! PostgreSQL streaming replication.

use super::{Node, Product, Replication, Replicator, Started};

struct Streaming;

pub(super) fn start() -> anyhow::Result<Started> {
    Ok((Box::new(Streaming), create_nodes()?))
}

pub(super) fn create_nodes() -> anyhow::Result<Vec<Node>> {
    let nodes = Node::create_all(Product::Postgres, 2, |_| "--shared-buffers=32MB --wal-keep-size=256MB".to_owned())?;
    nodes[0].server.execute("CREATE USER replicator REPLICATION PASSWORD 'replicator'")?;
    Ok(nodes)
}

impl Replicator for Streaming {
    fn join(&self, node: &mut Node, primary: &Node) -> anyhow::Result<()> {
        node.server.replace_data(&primary.server.snapshot()?)?;
        let port = primary.link.address().port();
        let source = format!("primary_conninfo = 'host=127.0.0.1 port={port} user=replicator password=replicator'");
        node.server.home.write("data/postgresql.auto.conf", &source)?;
        node.server.home.write("data/standby.signal", "")?;
        node.server.launch()?;
        wait_until_streaming(node, primary)
    }

    fn set_replication(&self, _node: &Node, primary: &Node, replication: Replication) -> anyhow::Result<()> {
        set(primary, "synchronous_standby_names", if replication == Replication::Synchronous { "*" } else { "" })?;
        wait_for_replication(primary, replication)
    }

    fn catch_up(&self, node: &Node, primary: &Node) -> anyhow::Result<()> {
        catch_up(node, primary)
    }

    fn promote(&self, node: &Node, _primary: &mut Node) -> anyhow::Result<()> {
        node.server.execute("SELECT pg_promote(wait => false)")?;
        node.wait_for("SELECT pg_is_in_recovery()", "f")
    }

    fn switch_over(&self, node: &Node, primary: &mut Node) -> anyhow::Result<()> {
        set(primary, "default_transaction_read_only", "on")?;
        // Transactions that have already begun can still write.
        let now = primary.value("SELECT now()")?;
        let older = format!("backend_type = 'client backend' AND xact_start < '{now}'");
        primary.wait_for(&format!("SELECT count(*) FROM pg_stat_activity WHERE {older}"), "0")?;
        self.catch_up(node, primary)?;
        self.promote(node, primary)
    }
}

pub(super) fn catch_up(node: &Node, primary: &Node) -> anyhow::Result<()> {
    let position = primary.value("SELECT pg_current_wal_flush_lsn()")?;
    node.wait_for(&format!("SELECT pg_last_wal_replay_lsn() >= '{position}'"), "t")
}

pub(super) fn wait_until_streaming(node: &Node, primary: &Node) -> anyhow::Result<()> {
    primary.wait_for("SELECT state FROM pg_stat_replication", "streaming")?;
    catch_up(node, primary)
}

pub(super) fn wait_for_replication(primary: &Node, replication: Replication) -> anyhow::Result<()> {
    let state = if replication == Replication::Synchronous { "sync" } else { "async" };
    primary.wait_for("SELECT sync_state FROM pg_stat_replication", state)
}

/// Changes a setting for all sessions.
fn set(node: &Node, name: &str, value: &str) -> anyhow::Result<()> {
    node.server.execute(&format!("ALTER SYSTEM SET {name} = '{value}'"))?;
    node.server.execute("SELECT pg_reload_conf()")?;
    node.wait_for(&format!("SHOW {name}"), value)
}
