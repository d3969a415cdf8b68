//! The helper for paged syncs, which keeps a table of the application equal to a provider's data.
//!
//! Changes come from webhooks and from *rounds*. A round lists all of the provider's pages, saves their records, and
//! deletes the rows that the provider no longer has. This file has the public API, `sync/round.rs` the rounds,
//! `sync/listing.rs` their shortcut for unchanged pages, `sync/table.rs` the decision which of two changes is newer, and
//! `sync/clear.rs` the removal of everything.
//!
//! The TypeScript SDK has the same helper. Its `sync.ts` explains why the table converges.
//!
//! A round's flow *continues as itself*: it ends after a few pages, and the host starts it afresh with the next position.
//! Runs with the same *source*, a key that names what they are about, execute one after another.

mod clear;
mod listing;
mod round;
mod table;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::table::{Change, Kind, Table};
use crate::{Context, Failure};

/// Describes how the records of a provider become the rows of a table. Pass it to [`Context::sync`].
///
/// ```
/// # use forebay_sdk::{Context, Failure, PagedSync, SyncPage};
/// # use serde_json::{Value, json};
/// struct Contacts;
///
/// impl PagedSync for Contacts {
///     type Record = Value;
///     type Row = Value;
///     type Cursor = String;
///
///     fn name(&self) -> &str {
///         "contact"
///     }
///
///     async fn page(&self, ctx: &Context, cursor: Option<&String>) -> Result<SyncPage<Value, String>, Failure> {
///         ctx.destination("crm").get("/contacts").query("after", cursor).await?.json()
///     }
///
///     fn key(&self, contact: &Value) -> Option<String> {
///         contact["id"].as_str().map(str::to_owned)
///     }
///
///     fn version(&self, contact: &Value) -> Option<i64> {
///         contact["revision"].as_i64()
///     }
///
///     fn row(&self, contact: Value) -> Result<Value, Failure> {
///         Ok(json!({ "id": contact["id"], "name": contact["name"] }))
///     }
///
///     async fn save(&self, ctx: &Context, rows: &[&Value]) -> Result<(), Failure> {
///         ctx.destination("app").execute("save_contact", &rows).await.map(drop)
///     }
///
///     async fn delete(&self, ctx: &Context, keys: &[&str]) -> Result<(), Failure> {
///         let rows = Vec::from_iter(keys.iter().map(|id| json!({ "id": id })));
///         ctx.destination("app").execute("delete_contact", &rows).await.map(drop)
///     }
/// }
///
/// async fn run(ctx: &Context) -> Result<(), Failure> {
///     match ctx.flow() {
///         Some("round") => ctx.sync(&Contacts).round().await,
///         _ => ctx.sync(&Contacts).save(ctx.event().json()?).await.map(drop),
///     }
/// }
/// ```
pub trait PagedSync {
    /// A record of the provider. With `serde_json::Value`, a malformed one fails only its [`row`](Self::row), and not its
    /// whole page. With `Box<RawValue>`, so does one that is nested too deeply for a `Value`.
    type Record;
    /// What is saved of a record. Its JSON may have 256 KiB and 100 levels.
    type Row: Serialize + DeserializeOwned;
    /// Identifies a page.
    type Cursor: Serialize + DeserializeOwned;

    /// Returns up to 64 letters, digits, `_` and `-`. The rows are also kept as the records `NAME/KEY`.
    fn name(&self) -> &str;

    /// Fetches a page. The first has no cursor.
    fn page(
        &self,
        ctx: &Context,
        cursor: Option<&Self::Cursor>,
    ) -> impl Future<Output = Result<SyncPage<Self::Record, Self::Cursor>, Failure>>;

    /// Returns what identifies a record.
    fn key(&self, record: &Self::Record) -> Option<String>;

    /// Returns a number that grows with each edit of a record, such as the time of the last one in microseconds.
    ///
    /// With `None`, the later arrival wins. To skip a record whose version is malformed, fail in [`Self::row`].
    fn version(&self, record: &Self::Record) -> Option<i64>;

    /// Returns what to save. If this fails, the record is skipped.
    fn row(&self, record: Self::Record) -> Result<Self::Row, Failure>;

    /// Inserts or updates up to 250 rows, and must be safe to repeat. A status of 409 or 422 refuses one of them.
    fn save(&self, ctx: &Context, rows: &[&Self::Row]) -> impl Future<Output = Result<(), Failure>>;

    /// Deletes the rows of up to 250 keys, which may not exist. A status of 409 or 422 refuses one of them.
    fn delete(&self, ctx: &Context, keys: &[&str]) -> impl Future<Output = Result<(), Failure>>;
}

/// A page of the provider's records.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct SyncPage<T, C> {
    /// In any order.
    pub records: Vec<T>,
    /// The cursor of the next page. After the last page, it is `None` or empty text.
    pub next: Option<C>,
    /// The number of records on all pages, if the provider says. A listing that has fewer deletes nothing.
    pub total: Option<u64>,
}

/// A record that was not saved or deleted. The next round tries again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedRecord {
    /// The beginning of its key, if it has one.
    pub key: Option<String>,
    /// Why it was skipped.
    pub reason: String,
}

/// The result of a round.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncReport {
    /// The number of rows that were saved, changed or not.
    pub saved: u64,
    /// The number of rows that were deleted, including those that webhooks had deleted before.
    pub deleted: u64,
    /// The number of records that were skipped.
    pub skipped: u64,
    /// The first 100 of those. The logs of the round's runs have the others.
    pub reasons: Vec<SkippedRecord>,
    /// If `false`, missing rows were kept: the listings were short or disagreed, or the deletion is `unconfirmed`.
    pub complete: bool,
    /// The number of rows that were kept because their deletion needs `confirm_deletions`, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unconfirmed: Option<u64>,
}

/// The [progress](Context::progress) that a round sets after each execution. The numbers are those of the current pass.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncProgress {
    /// Counts from 1. A round lists up to four times, if stored rows were missing or listed with a lower version.
    pub pass: u32,
    /// The number of pages that were listed.
    pub pages: u64,
    /// The number of records on those pages.
    pub records: u64,
    /// The number of records that were skipped.
    pub skipped: u64,
    /// The number of records on all pages, if the provider says.
    pub total: Option<u64>,
}

impl Context {
    /// Keeps a table equal to a provider's records, even if pages repeat or miss records, or webhooks arrive during a
    /// round.
    pub fn sync<'a, S: PagedSync>(&'a self, definition: &'a S) -> Syncer<'a, S> {
        Syncer { ctx: self, definition }
    }
}

/// The result of [`Context::sync`].
#[must_use = "nothing is synced without `round`, `save`, `delete` or `clear`"]
pub struct Syncer<'a, S> {
    ctx: &'a Context,
    definition: &'a S,
}

impl<S: PagedSync> Syncer<'_, S> {
    /// Saves all of the provider's records, and deletes the rows of all others. The last run's result is a [`SyncReport`].
    ///
    /// Return this from one of the pack's `flows`, which then continues as itself every few pages. Its input must be absent
    /// or an object, which gains the field `sync`. Give all rounds the same source, such as that of their schedule, so that
    /// they do not overlap. The run's progress is a [`SyncProgress`].
    ///
    /// A mass deletion is only reported, unless the input's `confirm_deletions` is at least its number of rows. So is
    /// any deletion if a record is listed without a key.
    pub async fn round(self) -> Result<(), Failure> {
        round::run(Table::new(self.ctx, self.definition)?).await
    }

    /// Deletes the rows and the records of the run's connection.
    ///
    /// Return this from one of the pack's `flows`, which then continues as itself for each page. A flow that cannot,
    /// such as `on_disconnect`, can await it for all pages at once, or else [call](Context::call) such a flow.
    pub async fn clear(self) -> Result<(), Failure> {
        clear::run(Table::new(self.ctx, self.definition)?).await
    }

    /// Saves the record of a webhook, unless a newer one or its deletion is known. Returns why it was skipped, if it was.
    pub async fn save(self, record: S::Record) -> Result<Option<SkippedRecord>, Failure> {
        let mut table = Table::new(self.ctx, self.definition)?;
        let change = table.read(record, Kind::Edited, self.ctx.event().received_at.as_millis());
        apply_one(table, change).await
    }

    /// Deletes a row for a webhook, unless a newer version is known. Returns why it was skipped, if it was.
    ///
    /// A webhook with a higher `version` brings the row back. Without one, only a later round does.
    pub async fn delete(self, key: impl Into<String>, version: Option<i64>) -> Result<Option<SkippedRecord>, Failure> {
        let mut table = Table::new(self.ctx, self.definition)?;
        let at = self.ctx.event().received_at.as_millis();
        let key = table.check_key(Some(key.into()));
        apply_one(table, key.map(|key| Change::new(key, Kind::Deleted, version, at))).await
    }
}

async fn apply_one<S: PagedSync>(
    mut table: Table<'_, S>,
    change: Option<Change<S::Row>>,
) -> Result<Option<SkippedRecord>, Failure> {
    let targets = table.record(Vec::from_iter(change)).await?;
    table.write(targets, None).await?;
    if !table.skipped.is_empty() {
        table.ctx.note("skipped a record");
    }
    Ok(table.skipped.pop())
}
