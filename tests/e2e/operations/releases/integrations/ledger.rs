//! The application's database behind the SQL destination `ledger`. Each write inserts a row into its table `entry`.
//!
//! Receipts and business keys are stored there, so an archive has a dump of it too. It is on the server of the host's
//! own database, or on PostgreSQL if that is SQLite.

use std::fs;

use anyhow::Context;
use forebay_testkit::database::{self, DatabaseServer, Product};
use forebay_testkit::proxy::Proxy;
use forebay_testkit::release::Files;
use serde_json::{Value, json};
use url::Url;

use crate::operations::releases::record::dump;
use crate::operations::releases::site::{Site, load_dump};

const DUMP: &str = "ledger.sql";
/// The MySQL family has the receipts in a second database.
const RECEIPTS_DUMP: &str = "ledger-receipts.sql";

pub(super) struct Ledger {
    pub(super) product: Product,
    url: String,
    proxy: Proxy,
    /// Set if the site has no server of its own.
    _server: Option<DatabaseServer>,
}

impl Ledger {
    /// Creates the table, and points the destination of a site that has not started at it.
    pub(super) fn create(site: &Site, product: Product) -> anyhow::Result<Self> {
        let ledger = Self::attach(site, product)?;
        database::execute(&ledger.url, "CREATE TABLE entry (tenant varchar(63), name varchar(63))")?;
        Ok(ledger)
    }

    /// Like [`Self::create`], with the contents of an archive.
    pub(super) fn restore(site: &Site, product: Product, files: &Files) -> anyhow::Result<Self> {
        let ledger = Self::attach(site, product)?;
        load_dump(&ledger.url, &files[DUMP])?;
        if let Some(url) = ledger.receipts_url() {
            database::execute(&ledger.url, &format!("CREATE DATABASE {}", database::name(&url)))?;
            load_dump(&url, &files[RECEIPTS_DUMP])?;
        }
        Ok(ledger)
    }

    /// Points the destination at a port on which nothing listens.
    pub(super) fn leave_out(site: &Site) -> anyhow::Result<()> {
        set_destination(site, "postgres://127.0.0.1:9/ledger")
    }

    fn attach(site: &Site, product: Product) -> anyhow::Result<Self> {
        let shared = site.database.as_ref().map(|(server, _)| server);
        let own = shared.is_none().then(|| site.start_server(product)).transpose()?;
        let url = shared.or(own.as_ref()).context("there is no server")?.create_database()?;
        let (proxy, _) = Proxy::for_url(&url)?;
        let parsed = Url::parse(&url)?;
        set_destination(site, &format!("{}://{}{}", parsed.scheme(), proxy.address(), parsed.path()))?;
        Ok(Self { product, url, proxy, _server: own })
    }

    fn receipts_url(&self) -> Option<String> {
        (self.product != Product::Postgres).then(|| format!("{}_forebay", self.url))
    }

    pub(super) fn credential(&self) -> anyhow::Result<Value> {
        let url = Url::parse(&self.url)?;
        Ok(json!({"type": "basic", "username": url.username(), "password": url.password()}))
    }

    /// Lets the server get the next `COMMIT`, and holds back its answer. The patterns do not match `READ COMMITTED`.
    pub(super) fn hold_next_commit(&self) {
        self.proxy.freeze_after(if self.product == Product::Postgres { b"COMMIT\0" } else { b"\x03COMMIT" });
    }

    /// Returns the names of the committed entries, sorted.
    pub(super) fn entries(&self) -> anyhow::Result<Vec<String>> {
        self.query("SELECT name FROM entry ORDER BY name")
    }

    /// Executes `sql`, and returns the first column of its rows.
    pub(super) fn query(&self, sql: &str) -> anyhow::Result<Vec<String>> {
        database::query(&self.url, sql)
    }

    /// Returns the files that [`Self::restore`] needs.
    pub(super) async fn dump(&self) -> anyhow::Result<Files> {
        let mut files = Files::from([(DUMP.to_owned(), dump(self.product, &self.url).await?.into_bytes())]);
        if let Some(url) = self.receipts_url() {
            files.insert(RECEIPTS_DUMP.to_owned(), dump(self.product, &url).await?.into_bytes());
        }
        Ok(files)
    }
}

/// Puts `url` in place of `LEDGER` in the host's configuration.
fn set_destination(site: &Site, url: &str) -> anyhow::Result<()> {
    let path = &site.deployment.host.config;
    Ok(fs::write(path, fs::read_to_string(path)?.replace("LEDGER", &format!("{url}?sslmode=disable")))?)
}
