//! The setup in which a release's database is recorded and later opened again: a host, its database and a receiver for
//! its requests, on a shifted clock.
//!
//! Runs, tokens and retained rows all expire, so the real date must not matter. Every database is recorded at
//! [`RECORDED_AT`] and finished [`DOWNTIME_SECONDS`] later, on a server that has the same shifted clock as the host.

use std::fs::{self, DirBuilder};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, ensure};
use forebay_platform::env::Env;
use forebay_testkit::clock::ShiftedClock;
use forebay_testkit::database::{self, DatabaseServer, Product, ServerOptions};
use forebay_testkit::deployment::Deployment;
use forebay_testkit::github::Webhook;
use forebay_testkit::http::{Connection, HttpResponse};
use forebay_testkit::process::HostProcess;
use forebay_testkit::receiver::{ReceivedRequest, Receiver, Reply};
use forebay_testkit::release::Files;
use http::Request;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::support::programs::run;
use crate::support::{harness, paths};

/// 2020-01-01T00:00:00Z, in seconds. Existing recordings depend on it.
const RECORDED_AT: i64 = 1_577_836_800;
/// Longer than every delay of a recording, and shorter than every lifetime.
const DOWNTIME_SECONDS: i64 = 2 * 3_600;

/// The files of an archive that are not the host's.
pub(super) const RECORDING: &str = "recording.json";
pub(super) const DUMP: &str = "dump.sql";
/// The configuration, in which `RECEIVER` stands for the receiver's address.
pub(super) const CONFIGURATION: &str = "forebay.template.toml";

pub(super) const OPERATOR_TOKEN: &str = "the-token-of-the-operator";

/// Decides how the receiver answers a request.
pub(super) type Replies = fn(&ReceivedRequest) -> Reply;

pub(super) struct Site {
    /// Comes first, so that it is dropped before what it uses.
    pub(super) process: Mutex<Option<HostProcess>>,
    pub(super) deployment: Deployment,
    pub(super) receiver: Receiver,
    pub(super) requests: Arc<Mutex<Vec<ReceivedRequest>>>,
    /// The server and the URL of its database.
    pub(super) database: Option<(DatabaseServer, String)>,
    replies: Arc<Mutex<Replies>>,
    clock: ShiftedClock,
}

impl Site {
    /// Prepares a host with an empty database, at the time of the recording.
    pub(super) async fn create(
        product: Option<Product>,
        files: &Files,
        packs: Vec<PathBuf>,
        replies: Replies,
    ) -> anyhow::Result<Self> {
        let mut site = Self::prepare(product, files, RECORDED_AT, replies).await?;
        site.deployment.host.packs = packs;
        Ok(site)
    }

    /// Starts a host on the contents of an archive, after the downtime. It gets its packs from the database.
    pub(super) async fn restore(product: Option<Product>, files: &Files) -> anyhow::Result<Self> {
        Self::load(product, files).await?.start().await
    }

    /// Like [`Self::restore`], with no host yet.
    pub(super) async fn load(product: Option<Product>, files: &Files) -> anyhow::Result<Self> {
        let site = Self::after_downtime(product, files).await?;
        if let Some((_, url)) = &site.database {
            load_dump(url, &files[DUMP])?;
        }
        Ok(site)
    }

    /// Like [`Self::load`], but a server's database stays empty.
    pub(super) async fn after_downtime(product: Option<Product>, files: &Files) -> anyhow::Result<Self> {
        Self::prepare(product, files, RECORDED_AT + DOWNTIME_SECONDS, |_| super::scenario::ok()).await
    }

    async fn prepare(
        product: Option<Product>,
        files: &Files,
        now_seconds: i64,
        replies: Replies,
    ) -> anyhow::Result<Self> {
        let clock = ShiftedClock::new()?;
        clock.set_offset(now_seconds - Env::system().now().as_millis() / 1_000)?;
        let requests = Arc::<Mutex<Vec<ReceivedRequest>>>::default();
        let log = Arc::clone(&requests);
        let replies = Arc::new(Mutex::new(replies));
        let current = Arc::clone(&replies);
        let receiver = Receiver::start(move |request| {
            let reply = current.lock()(&request);
            log.lock().push(request);
            reply
        })
        .await?;

        let mut deployment = harness::deployment(&[], "")?;
        let root = deployment.path().to_owned();
        let create_directory = |path: &std::path::Path| DirBuilder::new().recursive(true).mode(0o700).create(path);
        // The new directory stands for the recorded one. With that one's `owner`, it would be held as a copy.
        for (name, contents) in files.iter().filter(|(name, _)| !name.ends_with("/owner")) {
            let path = root.join(name);
            create_directory(path.parent().context("a file has no directory")?)?;
            fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?.write_all(contents)?;
        }
        let host = &mut deployment.host;
        let configuration = std::str::from_utf8(&files[CONFIGURATION])?;
        fs::write(&host.config, configuration.replace("RECEIVER", &receiver.address.to_string()))?;
        host.env.extend(clock.env());

        let mut site =
            Self { process: Mutex::default(), deployment, receiver, requests, database: None, replies, clock };
        if let Some(product) = product {
            let server = site.start_server(product)?;
            let url = server.create_database()?;
            create_directory(&root.join("objects"))?;
            let env = &mut site.deployment.host.env;
            env.push(("FOREBAY_DATABASE_URL", url.clone()));
            env.push(("FOREBAY_OBJECTS_LOCATION", root.join("objects").display().to_string()));
            site.database = Some((server, url));
        }
        Ok(site)
    }

    /// Starts a database server that has the site's clock.
    pub(super) fn start_server(&self, product: Product) -> anyhow::Result<DatabaseServer> {
        DatabaseServer::start_with(product, ServerOptions { env: self.clock.env().into(), ..ServerOptions::default() })
    }

    pub(super) fn set_replies(&self, replies: Replies) {
        *self.replies.lock() = replies;
    }

    pub(super) async fn start(self) -> anyhow::Result<Self> {
        // Hosts take turns, so that only the first one compiles the packs.
        static STARTING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let _turn = STARTING.lock().await;
        let process = self.deployment.host.start(&Env::system()).await?;
        *self.process.lock() = Some(process);
        Ok(self)
    }

    pub(super) fn take_process(&self) -> anyhow::Result<HostProcess> {
        self.process.lock().take().context("the host is not running")
    }

    /// Checks that earlier outputs can be reproduced, stops the host, and checks that the counters and indexes agree
    /// with the rows.
    pub(super) async fn verify_and_stop(&self) -> anyhow::Result<()> {
        let host = &self.deployment.host;
        let forebay = || {
            let mut command = Command::new(paths::binary());
            command.envs(host.env.clone()).env("FOREBAY_ADMIN_TOKEN", OPERATOR_TOKEN);
            command
        };
        run(forebay().args(["event", "verify", "--last", "100", "--admin", &format!("http://{}", host.admin)])).await?;
        ensure!(self.take_process()?.stop().await?.success());
        let mut doctor = forebay();
        doctor.env_remove("FOREBAY_ADMIN_TOKEN").arg("doctor").arg("--config").arg(&host.config);
        doctor
            .env("FOREBAY_INTAKE_LISTEN", host.intake.to_string())
            .env("FOREBAY_ADMIN_LISTEN", host.admin.to_string());
        run(doctor.arg("--data").arg(&host.data).arg("--secrets").arg(&host.secrets)).await.map(drop)
    }

    /// Sends a signed webhook to `path`, with `id` as its dedup key.
    pub(super) async fn webhook(
        &self,
        path: &str,
        secret: &str,
        id: &str,
        body: String,
    ) -> anyhow::Result<HttpResponse> {
        let request = Webhook::signed(secret.as_bytes(), id, "push", body).request("localhost", path)?;
        Connection::open(self.deployment.host.intake).await?.send(request).await
    }

    /// Sends the signal `go` with this key, and the body `1`.
    pub(super) async fn signal(&self, tenant: &str, pack: &str, key: &str) -> anyhow::Result<()> {
        let signal = json!({"pack": pack, "name": "go", "key": key, "body": 1});
        self.call(&format!("POST signals?tenant={tenant}"), signal).await.map(drop)
    }

    /// Calls the API as the operator. `request` is a method and a path below `/api/v1/`.
    pub(super) async fn call(&self, request: &str, body: Value) -> anyhow::Result<Value> {
        self.call_with(OPERATOR_TOKEN, request, body).await
    }

    pub(super) async fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.call(&format!("GET {path}"), Value::Null).await
    }

    /// Like [`Self::call`], with another token.
    pub(super) async fn call_with(&self, token: &str, request: &str, body: Value) -> anyhow::Result<Value> {
        let (method, path) = request.split_once(' ').context("the request has no method")?;
        let head = Request::builder()
            .method(method)
            .uri(format!("/api/v1/{path}"))
            .header("host", "localhost")
            .header("content-type", "application/json")
            .header("authorization", format!("Bearer {token}"));
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = Connection::open(self.deployment.host.admin).await?.send(head.body(body.into())?).await?;
        ensure!(response.status.is_success(), "{request}: {} {:?}", response.status, response.body);
        if response.body.is_empty() { Ok(Value::Null) } else { response.json() }
    }
}

/// Executes the output of a server's dump program in the database at `url`.
pub(super) fn load_dump(url: &str, dump: &[u8]) -> anyhow::Result<()> {
    // Lines that start with a backslash are meant for `psql`.
    let statements = std::str::from_utf8(dump)?.lines().filter(|line| !line.starts_with('\\'));
    database::execute(url, &statements.collect::<Vec<_>>().join("\n")).context("loading the dump")
}
