//! nginx as a reverse proxy or a server, with default settings.

use std::net::SocketAddr;
use std::process::Stdio;

use forebay_testkit::needs;
use forebay_testkit::process::free_address;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::support::wait;

/// A running proxy. Dropping it kills the process.
pub(crate) struct Nginx {
    /// URL under which the upstream server is mounted, with a trailing slash.
    pub(crate) url: String,
    _process: Child,
    _dir: TempDir,
}

impl Nginx {
    /// Serves `upstream` under `prefix`.
    pub(crate) async fn start(prefix: &str, upstream: SocketAddr) -> anyhow::Result<Self> {
        let address = free_address()?;
        let server = format!("listen {address}; location {prefix}/ {{ proxy_pass http://{upstream}/; }}");
        Self::serve(address, &server, format!("http://{address}{prefix}/")).await
    }

    /// Runs the directives of one `server`, which listens at `address`.
    pub(crate) async fn serve(address: SocketAddr, server: &str, url: String) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|name| format!("{name}_temp_path {name};"))
            .concat();
        let server = format!("server {{ {server} }}");
        let config = format!(
            "daemon off; master_process off; pid pid; events {{ worker_connections 1000; }} http {{ access_log off; {paths} {server} }}"
        );
        std::fs::write(dir.path().join("nginx.conf"), config)?;
        let mut command = Command::new(needs::program("browser", "nginx")?);
        command.arg("-p").arg(dir.path()).args(["-c", "nginx.conf", "-e", "stderr"]);
        let process = command.stdin(Stdio::null()).kill_on_drop(true).spawn()?;
        wait::until("nginx listens", async || Ok(TcpStream::connect(address).await.is_ok()), |is_up| *is_up).await?;
        Ok(Self { url, _process: process, _dir: dir })
    }
}
