//! PostgreSQL under Patroni, whose state is kept by a Raft controller of its own.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, ensure};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use super::{Node, Replication, Replicator, Started, free_addresses, postgres};
use crate::database::daemon::{ChildProcess, Home, find_binary, wait_until};
use crate::database::{Product, block_on};
use crate::http::Connection;
use crate::paths::fast_temp_dir;

const CONTROLLER: &str = "patroni_raft_controller";
const LAUNCH: &str = "echo $$ > patroni.pid; exec patroni patroni.yml";
/// The interpreter for which Debian installs Patroni.
const PYTHON: &str = "/usr/bin/python3";
/// The arguments of the public `delete_leader` differ between versions of Patroni.
const DELETE_LEADER_KEY: &str = "
import patroni.config, patroni.dcs
store = patroni.dcs.get_dcs(patroni.config.Config('patroni.yml'))
store._sync_obj.delete(store.leader_path, prevValue=store._name)
";
/// Long, so that a slow machine causes no failover of its own.
const LEADER_TTL_SECONDS: u32 = 120;

struct Patroni {
    /// The address of each node's server, and of its REST API.
    apis: Vec<(SocketAddr, SocketAddr)>,
    _controller: ChildProcess,
    _home: Home,
}

pub(super) fn is_installed() -> bool {
    find_binary(CONTROLLER).is_some() && Path::new("/usr/lib/python3/dist-packages/pysyncobj").is_dir()
}

pub(super) fn start() -> anyhow::Result<Started> {
    let [raft, apis @ ..] = free_addresses::<3>()?;
    let home = Home::new(&fast_temp_dir())?;
    home.write("raft.yml", &json!({"raft": {"self_addr": raft.to_string()}}).to_string())?;
    let controller = home.spawn(Path::new(CONTROLLER), &["raft.yml".to_owned()], "KILL")?;
    let mut nodes = postgres::create_nodes()?;
    for (node, api) in nodes.iter().zip(apis) {
        node.server.home.write("patroni.yml", &configuration(node, api, raft)?.to_string())?;
    }
    // Patroni adopts the existing data.
    nodes[0].server.kill();
    launch(&mut nodes[0])?;
    nodes[0].wait_for("SELECT pg_is_in_recovery()", "f")?;
    let apis = nodes.iter().map(|node| node.server.address()).zip(apis).collect();
    Ok((Box::new(Patroni { apis, _controller: controller, _home: home }), nodes))
}

fn configuration(node: &Node, api: SocketAddr, raft: SocketAddr) -> anyhow::Result<Value> {
    let home = &node.server.home.path;
    Ok(json!({
        "scope": "forebay",
        "name": name(node),
        "restapi": {"listen": api.to_string(), "connect_address": api.to_string()},
        "raft": {"partner_addrs": [raft.to_string()]},
        "watchdog": {"mode": "off"},
        "bootstrap": {"dcs": {
            "ttl": LEADER_TTL_SECONDS,
            "loop_wait": 1,
            "retry_timeout": 30,
            "maximum_lag_on_failover": u32::MAX,
            "postgresql": {"use_slots": false, "parameters": {"max_connections": 1_000, "wal_keep_size": "256MB"}},
        }},
        "postgresql": {
            "listen": node.server.address().to_string(),
            "connect_address": node.link.address().to_string(),
            "bin_dir": Product::Postgres.binary()?.parent(),
            "data_dir": node.server.data_dir(),
            "pgpass": home.join("pgpass"),
            "use_unix_socket": true,
            "authentication": {
                "superuser": {"username": "root"},
                "replication": {"username": "replicator", "password": "replicator"},
            },
            "basebackup": [{"checkpoint": "fast"}, "no-sync"],
            "parameters": {"unix_socket_directories": home, "shared_buffers": "32MB"},
        },
    }))
}

fn name(node: &Node) -> String {
    format!("node{}", node.server.address().port())
}

fn launch(node: &mut Node) -> anyhow::Result<()> {
    node.server.launch_program(Path::new("sh"), &["-c".to_owned(), LAUNCH.to_owned()], "TERM")
}

impl Patroni {
    /// Repeats a request to the REST API of `node` until it succeeds.
    fn call(&self, node: &Node, method: &str, path: &str, body: &Value) -> anyhow::Result<()> {
        let (_, api) = self.apis.iter().find(|(server, _)| *server == node.server.address()).context("unknown node")?;
        wait_until(|| {
            let response = block_on(async || Connection::open(*api).await?.call(method, path, body).await)?;
            ensure!(response.status.is_success(), "{method} {path}: {response:?}");
            Ok(())
        })
    }

    fn wait_until_following(&self, node: &Node, primary: &Node) -> anyhow::Result<()> {
        postgres::wait_until_streaming(node, primary)?;
        self.call(node, "GET", "/replica", &Value::Null)
    }
}

impl Replicator for Patroni {
    fn join(&self, node: &mut Node, primary: &Node) -> anyhow::Result<()> {
        // Patroni copies the leader's data into an empty directory.
        node.server.erase_data()?;
        launch(node)?;
        self.wait_until_following(node, primary)
    }

    fn set_replication(&self, node: &Node, primary: &Node, replication: Replication) -> anyhow::Result<()> {
        let is_synchronous = replication == Replication::Synchronous;
        self.call(primary, "PATCH", "/config", &json!({"synchronous_mode": is_synchronous}))?;
        postgres::wait_for_replication(primary, replication)?;
        self.call(node, "GET", if is_synchronous { "/synchronous" } else { "/asynchronous" }, &Value::Null)
    }

    fn catch_up(&self, node: &Node, primary: &Node) -> anyhow::Result<()> {
        postgres::catch_up(node, primary)
    }

    /// Kills Patroni first, so that it neither restarts PostgreSQL nor gives up the leader key.
    fn kill(&self, node: &mut Node) -> anyhow::Result<()> {
        kill_process(node.server.home.read_pid("patroni.pid")?, Signal::KILL)?;
        kill_process(node.server.home.read_pid("data/postmaster.pid")?, Signal::QUIT)?;
        wait_until(|| {
            ensure!(!node.server.data_dir().join("postmaster.pid").exists(), "PostgreSQL is still running");
            Ok(())
        })
    }

    /// Deletes the dead primary's leader key, which saves waiting for it to expire.
    fn promote(&self, node: &Node, primary: &mut Node) -> anyhow::Result<()> {
        primary.server.kill();
        primary.server.home.run(Path::new(PYTHON), &["-c".to_owned(), DELETE_LEADER_KEY.to_owned()])?;
        node.wait_for("SELECT pg_is_in_recovery()", "f")
    }

    fn switch_over(&self, node: &Node, primary: &mut Node) -> anyhow::Result<()> {
        self.call(primary, "POST", "/switchover", &json!({"leader": name(primary), "candidate": name(node)}))?;
        node.wait_for("SELECT pg_is_in_recovery()", "f")?;
        self.wait_until_following(primary, node)
    }
}
