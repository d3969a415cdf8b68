//! Runs `moto_server`, a third-party implementation of AWS's APIs, for the duration of one test.

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env;
use http::Request;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::http::Connection;
use crate::needs;
use crate::process::free_address;

/// Allows for a cold start of the Python interpreter.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const ALLOW_ALL: &str = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"*","Resource":"*"}]}"#;

/// A running server, which is killed when dropped.
pub struct Server {
    process: Child,
    address: SocketAddr,
}

impl Server {
    /// Starts a server and creates `bucket`.
    pub async fn start(bucket: &str) -> anyhow::Result<Self> {
        let program = needs::configurable_program("s3", "MOTO_SERVER", "api-servers/moto/bin/moto_server")?;
        let address = free_address()?;
        let mut command = Command::new(program);
        command.args(["-H", "127.0.0.1", "-p", &address.port().to_string()]);
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn()?;
        let mut server = Self { process, address };
        server.wait_until_listening().await?;
        server.call("s3", "PUT", &format!("/{bucket}"), "").await?;
        Ok(server)
    }

    /// Returns the URL of all services.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Makes the server check the signatures of later requests. Returns the ID and secret of the only valid key.
    pub async fn require_signatures(&self) -> anyhow::Result<(String, String)> {
        let iam = async |action: &str| self.call("iam", "POST", "/", &format!("UserName=test&Action={action}")).await;
        iam("CreateUser").await?;
        iam(&format!("PutUserPolicy&PolicyName=all&PolicyDocument={ALLOW_ALL}")).await?;
        let key = iam("CreateAccessKey").await?;
        let element = |name: &str| Some(key.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.to_owned());
        self.call("moto_api", "POST", "/moto-api/reset-auth", "0").await?;
        element("AccessKeyId").zip(element("SecretAccessKey")).context("no key in the response")
    }

    async fn call(&self, service: &str, method: &str, path: &str, body: &str) -> anyhow::Result<String> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", self.address.to_string())
            .header("content-type", if service == "iam" { "application/x-www-form-urlencoded" } else { "text/plain" })
            // The server picks the service by the scope of the signature.
            .header("authorization", format!("AWS4-HMAC-SHA256 Credential=a/20260101/us-east-1/{service}/aws4_request"))
            .body(body.to_owned().into())?;
        let response = Connection::open(self.address).await?.send(request).await?;
        ensure!(response.status == 200, "{response:?}");
        Ok(String::from_utf8(response.body.into())?)
    }

    async fn wait_until_listening(&mut self) -> anyhow::Result<()> {
        let deadline = env::deadline(STARTUP_TIMEOUT);
        while TcpStream::connect(self.address).await.is_err() {
            ensure!(self.process.try_wait()?.is_none(), "moto_server exited during startup");
            ensure!(!env::has_passed(deadline), "timed out waiting for moto_server");
            env::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }
}
