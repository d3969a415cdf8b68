//! Shared setup for the tests of apps, through which many tenants connect to one provider: a host with a public URL,
//! and the example application. The tests are in the modules below.

mod attacks;
mod example;
mod parked;

use std::fs;
use std::net::SocketAddr;
use std::process::Stdio;

use anyhow::{Context, ensure};
use forebay_testkit::http::{Connection, get};
use forebay_testkit::process::free_address;
use forebay_wasm::PackFile;
use http::Request;
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};

use crate::support::harness::Harness;
use crate::support::{paths, wait};

const ADMIN_TOKEN: &str = "a-token-of-20-letters";

/// A host that has a public URL, and whose API requires tokens.
pub(crate) struct Host {
    pub(crate) harness: Harness,
    pub(crate) public_url: String,
}

impl Host {
    /// Starts a host that serves `packs`.
    pub(crate) async fn start(packs: &[&str]) -> anyhow::Result<Self> {
        Self::start_prepared(Harness::prepare_without_destinations(packs).await?).await
    }

    /// Prepares a host whose only pack is the example `github`, with a further `route`.
    async fn prepare_with_route(route: &str) -> anyhow::Result<Harness> {
        let mut harness = Harness::prepare(&[], "").await?;
        let (pack, file) =
            (PackFile::parse(&fs::read(paths::pack("github"))?)?, harness.deployment.path().join("a.fpk"));
        fs::write(&file, PackFile::encode(&(pack.manifest_text + route), &pack.component)?)?;
        harness.deployment.host.packs.push(file);
        Ok(harness)
    }

    async fn start_with_route(route: &str) -> anyhow::Result<Self> {
        Self::start_prepared(Self::prepare_with_route(route).await?).await
    }

    async fn start_prepared(mut harness: Harness) -> anyhow::Result<Self> {
        let command = &mut harness.deployment.host;
        let public_url = format!("http://{}", command.intake);
        command.env.push(("FOREBAY_INTAKE_PUBLIC_URL", public_url.clone()));
        command.env.push(("FOREBAY_ADMIN_TOKEN", ADMIN_TOKEN.to_owned()));
        harness.restart().await?;
        Ok(Self { harness, public_url })
    }

    /// Runs a command that must succeed, and returns its output.
    pub(crate) async fn cli(&self, line: &str, input: &str) -> anyhow::Result<String> {
        let mut command = Command::new(paths::binary());
        command.args(line.split_whitespace()).env("FOREBAY_ADMIN_TOKEN", ADMIN_TOKEN);
        command.env("FOREBAY_ADMIN_URL", format!("http://{}", self.harness.deployment.host.admin));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        child.stdin.take().context("no stdin")?.write_all(input.as_bytes()).await?;
        let output = child.wait_with_output().await?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    /// Sends a request such as `GET stats`, whose path is relative to `/api/v1/`. Returns the status and the body.
    async fn call_as(&self, token: &str, line: &str, body: Value) -> anyhow::Result<(u16, Value)> {
        let (method, path) = line.split_once(' ').context("no method")?;
        let request = Request::builder().method(method).uri(format!("/api/v1/{path}")).header("host", "localhost");
        let request = request.header("authorization", format!("Bearer {token}"));
        let request = request.body(if body.is_null() { String::new() } else { body.to_string() }.into())?;
        let response = Connection::open(self.harness.deployment.host.admin).await?.send(request).await?;
        Ok((response.status.as_u16(), response.json().unwrap_or_default()))
    }

    /// Sends a request with the admin token. It must succeed.
    async fn call(&self, line: &str, body: Value) -> anyhow::Result<Value> {
        let (status, response) = self.call_as(ADMIN_TOKEN, line, body).await?;
        ensure!(status < 300, "{line}: {status} {response}");
        Ok(response)
    }

    pub(crate) async fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.call(&format!("GET {path}"), Value::Null).await
    }

    /// Waits until a tenant's connection to `app` is in `state`, and returns it. `None` waits until it is gone.
    pub(crate) async fn wait_for(&self, app: &str, tenant: &str, state: Option<&str>) -> anyhow::Result<Value> {
        let line = format!("GET connections/{app}?tenant={tenant}");
        let show = async || self.call_as(ADMIN_TOKEN, &line, Value::Null).await;
        let is_reached = |(status, body): &(u16, Value)| state.map_or(*status == 404, |state| body["status"] == state);
        Ok(wait::until(&format!("{tenant} is {state:?}"), show, is_reached).await?.1)
    }
}

/// The example's application, which holds only a `connect` token.
pub(crate) struct Application {
    pub(crate) origin: String,
    _process: Child,
}

impl Application {
    pub(crate) async fn start(host: &Host, app: &str) -> anyhow::Result<Self> {
        let address = free_address_on(3)?;
        let origin = format!("http://{address}");
        let mut command = Command::new(forebay_testkit::needs::program("node", "node")?);
        command.arg(paths::root().join("guest-examples/crm-app/app.mjs")).env("ORIGIN", &origin).env("APP", app);
        command.env("FOREBAY", format!("http://{}", host.harness.deployment.host.admin));
        command.env("FOREBAY_TOKEN", host.cli("token create application --role connect", "").await?);
        let process = command.kill_on_drop(true).spawn()?;
        wait::until("the application starts", async || get(address, "/").await, |_| true).await?;
        Ok(Self { origin, _process: process })
    }
}

/// Returns a free port on `127.0.0.N`. Browsers treat each address as a site of its own, but ignore ports.
fn free_address_on(n: u8) -> anyhow::Result<SocketAddr> {
    Ok(SocketAddr::from(([127, 0, 0, n], free_address()?.port())))
}
