//! Harness for the queue benchmarks, which drive a store in-process without a host.
//!
//! The store uses a temporary directory or a private server. Rows go through the same enqueue path as webhooks.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use forebay_core::model::anomaly::Anomalies;
use forebay_core::model::ids::{EventId, LeaseToken, ReceiptId, WorkItemId};
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::pack::{Coalescing, GenerationNumber, Ordering, ReusedKey};
use forebay_core::model::queue::{QueueClass, QueueClasses};
use forebay_core::model::reading::RunRecord;
use forebay_core::model::source_rules::SourceRules;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkType};
use forebay_platform::env::Env;
use forebay_store::{
    ClaimRequest, Disposition, EnqueueOutcome, Finish, FinishAuthority, FinishOutcome, InstallMode, LeaseClock,
    NewEvent, Store, StoreOptions, TenantShares, TransactionTimeouts, Webhook,
};
use forebay_testkit::database::{DatabaseServer, Product, ServerOptions};
use futures_util::future::try_join_all;
use serde::Serialize;
use sha2::{Digest, Sha256};
use tempfile::TempDir;

/// Events per enqueued delivery.
const DELIVERY_EVENTS: u64 = 1_000;
/// Concurrent enqueues, so that the next webhooks are prepared during a commit.
const ENQUEUE_CONCURRENCY: usize = 4;
/// Rows between progress reports.
const PROGRESS_ROWS: u64 = 100_000;
/// Long enough that leases never expire during a run.
const LEASE: Duration = Duration::from_secs(600);
/// The body of each event.
const BODY: &[u8] = b"{}";

/// The database engine under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Database {
    /// SQLite in a temporary directory
    Sqlite,
    /// A temporary MariaDB server with default durability settings
    Mariadb,
    /// A temporary MySQL server with default durability settings
    Mysql,
    /// A temporary PostgreSQL server with default durability settings
    Postgres,
}

/// Arguments shared by the benchmarks that open a store.
#[derive(Debug, Clone, Args)]
pub(super) struct StoreArguments {
    /// Database engine
    #[arg(long, value_enum, default_value = "sqlite")]
    pub(super) database: Database,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

/// A temporary store with one tenant and one pack.
pub(super) struct Queue {
    pub(super) store: Store,
    pub(super) env: Env,
    pub(super) pack: PackName,
    pub(super) generation: GenerationNumber,
    pub(super) route: RouteName,
    tenant: TenantName,
    directory: TempDir,
}

impl Queue {
    /// Opens an empty store: a new database on `server` if given, and SQLite otherwise.
    pub(super) async fn open(server: Option<&DatabaseServer>, env: &Env) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let url = server.map(DatabaseServer::create_database).transpose()?;
        let database_url = url.map(|url| url.parse()).transpose().map_err(anyhow::Error::msg)?;
        let options = StoreOptions {
            data: directory.path().join("data"),
            lease_clock: if database_url.is_some() { LeaseClock::Database } else { LeaseClock::Host },
            database_url,
            shards: Some(2),
            writers: 2,
            queue_requests_max: 4_096,
            queue_bytes_max: 64 << 20,
            read_connections: 4,
            read_timeout: Duration::from_secs(10),
            timeouts: TransactionTimeouts::for_lease(Duration::from_secs(30)),
        };
        let store = Store::open(options, env.clone()).await?;
        let (tenant, pack, route) = ("bench".parse()?, "bench".parse()?, "bench".parse()?);
        store.packs().ensure_tenants(&[TenantName::clone(&tenant)], env.now()).await?;
        let component = Bytes::from_static(b"\0asm");
        let installed = store
            .packs()
            .install(&pack, [1; 32], Default::default(), component, InstallMode::Active, env.now())
            .await
            .context("failed to install the benchmark pack")?;
        Ok(Self { store, env: env.clone(), pack, generation: installed.number, route, tenant, directory })
    }

    /// Returns the temporary directory.
    pub(super) fn dir(&self) -> &Path {
        self.directory.path()
    }

    /// Enqueues `rows` events, reporting progress on stderr. `source` maps each event's index to its source key.
    pub(super) async fn fill(
        &self,
        name: &str,
        rows: u64,
        class: QueueClass,
        source: impl Fn(u64) -> Option<String>,
    ) -> anyhow::Result<()> {
        let offsets: Vec<u64> = (0..rows).step_by(DELIVERY_EVENTS as usize).collect();
        let mut last_report = 0;
        for group in offsets.chunks(ENQUEUE_CONCURRENCY) {
            let deliveries = group.iter().map(|offset| {
                let numbers = *offset..rows.min(offset + DELIVERY_EVENTS);
                self.delivery(numbers.map(|n| self.event(&format!("{name}-{n}"), class, source(n))).collect())
            });
            for result in try_join_all(deliveries.map(|delivery| self.store.work().enqueue(delivery))).await? {
                ensure!(matches!(result, EnqueueOutcome::Stored { .. }), "enqueue failed: {result:?}");
            }
            let stored = rows.min(group[group.len() - 1] + DELIVERY_EVENTS);
            if stored - last_report >= PROGRESS_ROWS {
                eprintln!("  {name}: stored {stored} of {rows} rows");
                last_report = stored;
            }
        }
        Ok(())
    }

    /// Enqueues one event for another tenant, which must exist.
    pub(super) async fn enqueue_for(&self, tenant: &TenantName, key: &str) -> anyhow::Result<WorkItemId> {
        let event = self.event(key, QueueClass::Default, None);
        let id = event.work_item_id;
        self.store.work().enqueue(Webhook { tenant: tenant.clone(), ..self.delivery(vec![event]) }).await?;
        Ok(id)
    }

    fn event(&self, key: &str, queue_class: QueueClass, source_key: Option<String>) -> NewEvent {
        let now = self.env.now();
        NewEvent {
            id: EventId::new(now, self.env.id_entropy()),
            work_item_id: WorkItemId::new(now, self.env.id_entropy()),
            dedup_key: key.to_owned(),
            source_key,
            queue_class,
            event_type: None,
            anomalies: Anomalies::default(),
            payload_digest: Sha256::digest(BODY).into(),
            body: Bytes::from_static(BODY),
        }
    }

    fn delivery(&self, events: Vec<NewEvent>) -> Webhook {
        let now = self.env.now();
        Webhook {
            receipt_id: ReceiptId::new(now, self.env.id_entropy()),
            tenant: self.tenant.clone(),
            pack: self.pack.clone(),
            generation: self.generation,
            route: self.route.clone(),
            content_type: "application/json".to_owned(),
            headers: Vec::new(),
            received_at: now,
            ordering: Ordering::Source,
            coalescing: Coalescing::None,
            source_rules: SourceRules::NONE,
            reused_key: ReusedKey::NewEvent,
            kind: forebay_store::WebhookKind::Provider,
            owner: None,
            events,
            trace: None,
        }
    }

    /// Claims up to `rows_max` rows of these classes.
    pub(super) async fn claim(&self, rows_max: u32, classes: QueueClasses) -> anyhow::Result<Vec<ClaimedWorkItem>> {
        let now = self.env.now();
        let request = ClaimRequest {
            pack: self.pack.clone(),
            generations: vec![self.generation],
            work_types: vec![WorkType::ConnectorEvent],
            classes,
            preference: QueueClasses::NONE,
            shares: TenantShares::default(),
            only: None,
            rows_max,
            budget: None,
            stale_only: false,
            lease: LeaseToken::new(now, self.env.id_entropy()),
            lease_duration: LEASE,
            now,
        };
        Ok(self.store.leases().claim(request).await?)
    }

    /// Finishes `items` concurrently.
    pub(super) async fn finish(&self, items: &[ClaimedWorkItem], disposition: &Disposition) -> anyhow::Result<()> {
        let finishes = items.iter().map(|item| {
            self.store.leases().finish(Finish {
                work_item_id: item.id,
                authority: FinishAuthority::Lease(item.lease),
                epoch: item.epoch,
                disposition: disposition.clone(),
                followers: Vec::new(),
                admissions: Vec::new(),
                delay_max: Duration::ZERO,
                successor: None,
                now: self.env.now(),
            })
        });
        for finished in try_join_all(finishes).await? {
            ensure!(finished == FinishOutcome::Applied, "finish was not applied: {finished:?}");
        }
        Ok(())
    }
}

/// Returns a successful disposition with no messages.
pub(super) fn done() -> Disposition {
    Disposition::Done { note: None, ignored: false, messages: Vec::new(), record: RunRecord::empty(), changes: None }
}

/// Starts a server if the engine needs one.
pub(super) fn start_server(database: Database) -> anyhow::Result<Option<DatabaseServer>> {
    let product = match database {
        Database::Sqlite => return Ok(None),
        Database::Mariadb => Product::MariaDb,
        Database::Mysql => Product::MySql,
        Database::Postgres => Product::Postgres,
    };
    // A baseline build may need larger packets than MariaDB's default of 16 MiB.
    let arguments = Vec::from_iter((database == Database::Mariadb).then(|| "--max-allowed-packet=64M".to_owned()));
    DatabaseServer::start_with(product, ServerOptions { on_disk: true, arguments, ..ServerOptions::default() })
        .map(Some)
}

impl Database {
    /// Describes the commit durability, for reports.
    pub(super) const fn durability(self) -> &'static str {
        match self {
            Self::Sqlite => "SQLite WAL, acknowledged after fsync",
            Self::Mariadb => "MariaDB, innodb_flush_log_at_trx_commit=1, no binary log, buffer pool of 256 MiB",
            Self::Mysql => "MySQL, innodb_flush_log_at_trx_commit=1, sync_binlog=1, buffer pool of 256 MiB",
            Self::Postgres => "PostgreSQL, synchronous_commit=on, shared buffers of 128 MiB",
        }
    }
}
