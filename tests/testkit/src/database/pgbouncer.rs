//! PgBouncer in transaction pooling mode.

use std::net::SocketAddr;

use anyhow::Context;

use super::daemon::{ChildProcess, Home};
use super::server::{DatabaseServer, SCRAM_VERIFIER, USER};
use crate::paths::fast_temp_dir;
use crate::process::free_address;

/// A running PgBouncer, stopped on drop.
pub struct PgBouncer {
    address: SocketAddr,
    _process: ChildProcess,
    _home: Home,
}

impl PgBouncer {
    /// Starts a pooler for all databases of a PostgreSQL server.
    pub fn start(server: &DatabaseServer) -> anyhow::Result<Self> {
        Self::start_through(server, server.address())
    }

    /// Like [`PgBouncer::start`], but reaches the server at `target`, such as a proxy on the loopback interface.
    pub fn start_through(server: &DatabaseServer, target: SocketAddr) -> anyhow::Result<Self> {
        Self::start_for(&super::with_address(&server.url("postgres"), target))
    }

    /// Starts a pooler for the local server that has the database at `url`.
    pub(super) fn start_for(url: &str) -> anyhow::Result<Self> {
        let binary = crate::needs::program("pgbouncer", "pgbouncer")?;
        let (home, address) = (Home::unprivileged(&fast_temp_dir())?, free_address()?);
        // Round robin moves clients between server connections, which exposes any reliance on session state.
        let config = format!(
            "[databases]\n* = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {}\n\
             unix_socket_dir =\nauth_type = scram-sha-256\nauth_file = users\npool_mode = transaction\n\
             server_round_robin = 1\nmax_client_conn = 900\nignore_startup_parameters = extra_float_digits\n",
            super::parse(url).port().context("the URL has no port")?,
            address.port(),
        );
        home.write("pgbouncer.ini", &config)?;
        home.write("users", &format!("\"{USER}\" \"{SCRAM_VERIFIER}\"\n"))?;
        let url = super::with_address(url, address);
        let process = home.serve(&binary, &["pgbouncer.ini".to_owned()], "KILL", &url)?;
        Ok(Self { address, _process: process, _home: home })
    }

    /// Returns the listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}
