//! Runs `moto_server`, a third-party S3 implementation, for the duration of one test.
//!
//! Install it with `pip install 'moto[server]'`.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use forebay_platform::env;
use forebay_testkit::http::Connection;
use forebay_testkit::optional;
use http::{Method, Request};
use http_body_util::Full;
use tokio::net::{TcpListener, TcpStream};

/// Executable to find on `PATH` if `MOTO_SERVER` is not set.
const PROGRAM: &str = "moto_server";
/// Allows for a cold start of the Python interpreter.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Server {
    process: Child,
    address: SocketAddr,
}

impl Server {
    /// Starts a server and creates `bucket`. Returns `None` if moto is not installed and the test may be skipped.
    pub(crate) async fn start(bucket: &str) -> Option<Self> {
        let Some(program) = find_program() else {
            optional::skip_test("moto_server not found; run `pip install 'moto[server]'` or set MOTO_SERVER");
            return None;
        };
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap().local_addr().unwrap();
        let mut command = Command::new(program);
        command
            .args(["-H", "127.0.0.1", "-p", &address.port().to_string()])
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let mut server = Self { process: command.spawn().unwrap(), address };
        server.wait_until_listening().await;
        let request = Request::builder().method(Method::PUT).uri(format!("/{bucket}"));
        let request = request.header("host", server.address.to_string()).body(Full::from(Bytes::new())).unwrap();
        let response = Connection::open(server.address).await.unwrap().send(request).await.unwrap();
        assert_eq!(response.status, 200, "{:?}", response.body);
        Some(server)
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    async fn wait_until_listening(&mut self) {
        let deadline = env::deadline(STARTUP_TIMEOUT);
        while TcpStream::connect(self.address).await.is_err() {
            assert_eq!(self.process.try_wait().unwrap(), None, "moto_server exited during startup");
            assert!(!env::has_passed(deadline), "timed out waiting for moto_server");
            env::sleep(Duration::from_millis(20)).await;
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn find_program() -> Option<PathBuf> {
    if let Some(program) = std::env::var_os("MOTO_SERVER") {
        return Some(program.into());
    }
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|dir| dir.join(PROGRAM)).find(|program| program.is_file())
}
