//! The canaries: test clients whose waits show whether healthy work is delayed by trouble elsewhere.
//!
//! Canaries have their own tenant, and use APIs that no fault is aimed at. This module also has their neighbours, which
//! make long calls or use an API that has outages, and the destinations of both. Each client has one operation (a
//! webhook or a message) under way at a time, and `check::liveness` judges how long it takes.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use forebay_platform::env;
use forebay_testkit::database;
use forebay_testkit::deployment::destination;
use forebay_testkit::pack_file::with_statements;
use http::{Method, Uri};
use rand::RngExt;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::client::api;
use crate::cluster::{HONOURS_KEYS, RETRIES};
use crate::faults::roll_out;
use crate::history::{Feature, Operation, Stage, Target, now};
use crate::workload::Stream;
use crate::{POLL_INTERVAL, RECOVERY_TIMEOUT};

/// The tenant of the canaries, which must be among the hosts' `tenants`.
pub(crate) const CANARY_TENANT: &str = "canary";
/// The canaries that need no database server.
pub(crate) const CANARIES: [Feature; 4] =
    [Feature::DirectCanary, Feature::QueuedCanary, Feature::OrderedCanary, Feature::SleepCanary];

/// Start of the names of the destinations that a [`Target`] can have. The pack `ledger` lists them.
pub(crate) const TARGET_PREFIX: &str = "watched-";
/// The destination of [`Feature::Patient`], which honours keys and otherwise has the default policies.
pub(crate) const FRAGILE: &str = "watched-fragile";
const DIRECT: &str = "watched-direct";
const QUEUED: &str = "watched-queued";
/// The destination of ordered messages. It also gets the final message of each flow that has a target.
pub(crate) const ORDERED: &str = "watched-ordered";
const SQL: &str = "watched-sql";
const LONG: &str = "watched-long";

const CALL_MS_MIN: i64 = 200;
const SLEEP_MS: i64 = 1_000;

/// Returns the configuration of the HTTP destinations. Those of the direct canary and the long calls are spread over
/// all `shards`, so that each shard has both kinds of work.
pub(crate) fn destinations(receiver: SocketAddr, shards: usize) -> String {
    let declared = |name, extra: &str| destination(name, receiver, &format!("{HONOURS_KEYS}\n{extra}"));
    [
        declared(DIRECT, &format!("partitions = {shards}\n{RETRIES}")),
        // The second of two concurrent steps finds this lane full.
        declared(QUEUED, &format!("in_flight_messages = 1\n{RETRIES}")),
        destination(ORDERED, receiver, &format!("ordering = 'exact'\n{RETRIES}")),
        declared(LONG, &format!("partitions = {shards}\ndeadline_ms = 300_000\n{RETRIES}")),
        declared(FRAGILE, ""),
    ]
    .concat()
}

impl Stream<'_> {
    /// Submits an operation, and waits until it has ended. A flow that has no target yet gets that of its feature.
    pub(crate) async fn watch(&mut self, mut operation: Operation, stop: &CancellationToken) -> anyhow::Result<()> {
        let stream = operation.id.stream.clone();
        let (destination, stages) = match operation.feature {
            Feature::DirectCanary => (DIRECT, vec![Stage::Single, Stage::Single]),
            Feature::QueuedCanary => (QUEUED, vec![Stage::Join]),
            Feature::OrderedCanary | Feature::SleepCanary => (ORDERED, Vec::new()),
            Feature::SqlCanary => (SQL, vec![Stage::Sql]),
            Feature::LongCall => (LONG, vec![Stage::Single]),
            Feature::Patient => (FRAGILE, vec![Stage::Single]),
            feature => bail!("{feature:?} has no target"),
        };
        let call_ms = if operation.feature == Feature::LongCall { self.choose_call_ms() } else { 0 };
        operation.target.get_or_insert_with(|| Target { call_ms, ..Target::new(destination) });
        operation.stages = stages;
        operation.due = (operation.feature == Feature::SleepCanary).then(|| now() + SLEEP_MS);
        if operation.feature == Feature::OrderedCanary {
            self.send(CANARY_TENANT, operation, json!({"destination": destination, "ordering_key": stream})).await?;
        } else {
            self.post_to_pack("ledger", operation).await?;
        }
        // Faults can interrupt a call any number of times, so the time is limited only once they have stopped. The
        // checker reports what is missing then.
        let mut deadline = None;
        while self.driver.check(|checker| checker.backlog(&stream)) > 0 && !deadline.is_some_and(env::has_passed) {
            if stop.is_cancelled() && deadline.is_none() {
                deadline = Some(env::deadline(RECOVERY_TIMEOUT + Duration::from_millis(call_ms.cast_unsigned())));
            }
            env::sleep(2 * POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn choose_call_ms(&mut self) -> i64 {
        match self.client.rng.random_range(0..4_u8) {
            0 => CALL_MS_MIN,
            1 => self.call_ms_max,
            _ => self.client.rng.random_range(CALL_MS_MIN..=self.call_ms_max),
        }
    }

    /// Makes the empty database at `url` the destination of [`Feature::SqlCanary`], and waits until that works.
    pub(crate) async fn create_sql_destination(&mut self, url: String) -> anyhow::Result<()> {
        let uri: Uri = url.parse()?;
        let table = "CREATE TABLE canary (tenant varchar(63), seq bigint, PRIMARY KEY (tenant, seq))";
        env::spawn_blocking(move || database::execute(&url, table)).await??;
        let scheme = uri.scheme_str().context("no scheme")?;
        let (login, address) = uri.authority().and_then(|it| it.as_str().split_once('@')).context("no user")?;
        let (username, password) = login.split_once(':').unwrap_or((login, ""));
        let account = json!({"type": "basic", "username": username, "password": password});
        self.client.call(api(Method::PUT, &format!("credentials/{SQL}?shared=true"), &account)?, &[200, 201]).await?;

        let types = if scheme == "mysql" { json!({"tenant": "text", "seq": "integer"}) } else { json!({}) };
        // A write that is applied twice violates the primary key, and so fails its run.
        let insert = json!({"sql": "INSERT INTO canary VALUES (:tenant, :seq)", "types": types});
        let address = format!("{scheme}://{address}{}?sslmode=disable", uri.path());
        let settings = json!({"url": address, "credential": SQL, "trusted_packs": ["ledger"], "connections": 4});
        self.client.call(api(Method::PUT, &format!("destinations/{SQL}"), &settings)?, &[200, 201]).await?;
        let pack = with_statements(&self.driver.pack.lock(), &json!({SQL: {"insert": insert}}))?;
        *self.driver.pack.lock() = pack;
        ensure!(roll_out(self.driver, RECOVERY_TIMEOUT).await?.is_some(), "the statement was not deployed");

        let stream = "first-sql-write";
        let first = Operation::new(Feature::SqlCanary, stream, 0);
        let first = Operation { stages: vec![Stage::Sql], target: Some(Target::new(SQL)), ..first };
        self.post_to_pack("ledger", first).await?;
        self.driver.wait_for_stream(stream).await
    }
}
