//! Finishes the conversion of format 1, in which accounts passed through one slot for each app, to connections.
//!
//! The migration lists the tenants concerned in `unconverted_tenant`. Each is converted in pages, and its row records
//! how far that has come. A transaction holds the lock on all resources, so any number of hosts can take turns.
//!
//! Invariant: nothing else reads stamps, records or usage while a tenant is listed. A store converts them all when it
//! opens, and so does `forebay migrate`.

mod accounts;
mod records;
mod work;

use std::time::Duration;

use forebay_core::model::ids::EventId;
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_sql::sequences::Sequences;
use forebay_sql::{Connection, SqlError, corrupt, query, row_struct};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use self::accounts::OldAccounts;
use crate::StoreError;
use crate::catalog::resources;
use crate::commit::repair::in_transaction;
use crate::commit::transaction::Transaction;
use crate::delivery::messages::transitions::MessageSet;
use crate::delivery::shards::ShardSet;
use crate::handles::Format1;

/// Bounds of a page. A transaction ends with the page that brings it to this many rows.
const PAGE_ROWS: usize = 512;
const PAGE_BYTES: u64 = 16 << 20;

/// The number of rows that a page counts as at least, because its statements take time even if they find none.
const PAGE_COST_ROWS: usize = 4;

const LOG_INTERVAL: Duration = Duration::from_secs(5);

const REMAINING: &str = "SELECT count(*) FROM unconverted_tenant";

const NEXT: &str = "SELECT name, old_accounts, reached FROM unconverted_tenant ORDER BY name LIMIT 1";

const LISTED: &str = "SELECT name, old_accounts, reached FROM unconverted_tenant WHERE name = :tenant";

const LIST: &str = "INSERT INTO unconverted_tenant (name, old_accounts) VALUES (:tenant, :old_accounts)";

const ADVANCE: &str = "UPDATE unconverted_tenant SET old_accounts = :old, reached = :reached WHERE name = :tenant";

const FINISH: &str = "DELETE FROM unconverted_tenant WHERE name = :tenant";

const LAST_RESOURCE: &str = "SELECT value FROM mark WHERE name = 'format_1_resources'";

row_struct! {
    struct Unconverted {
        name: TenantName,
        old_accounts: Option<String>,
        reached: Option<String>,
    }
}

/// The next page of a tenant's conversion. The stages are in their order.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Stage {
    Connections,
    Events { after: EventId },
    Messages { created_at: i64, ordinal: i64 },
    // These delete the rows that they have converted, and so need no cursor.
    Copies,
    Records,
    Feeds,
}

/// What has become of a page.
struct Converted {
    rows: usize,
    /// `None` after the tenant's last.
    next: Option<Stage>,
}

impl Converted {
    fn then(rows: usize, next: Stage) -> Self {
        Self { rows, next: Some(next) }
    }
}

impl Format1<'_> {
    /// Returns the highest [`id`](crate::Resource::id) of a resource that an earlier format has created, or 0.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn last_resource(self) -> Result<u64, StoreError> {
        Ok(self.store.query_optional(query!(LAST_RESOURCE)).await?.unwrap_or(0))
    }

    /// Lists a tenant for [`Self::convert`] with `accounts`, which have the JSON of format 1 for each app. Format 0 has
    /// them only in its encrypted credentials. Repeating this is harmless.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes).
    pub async fn adopt(self, tenant: TenantName, mut accounts: Map<String, Value>) -> Result<(), StoreError> {
        let write = self.store.write_rows("convert", 1, move |tx| {
            Box::pin(async move {
                resources::lock_all(tx).await?;
                let listed: Option<Unconverted> =
                    tx.connection.query_optional(query!(LISTED, tenant = &tenant)).await?;
                if let Some(earlier) = listed.and_then(|listed| listed.old_accounts) {
                    accounts.extend(parse::<Map<String, Value>>(&earlier)?);
                }
                tx.connection.buffer(query!(FINISH, tenant = &tenant));
                tx.connection.buffer(query!(
                    LIST,
                    tenant = &tenant,
                    old_accounts = Value::Object(accounts).to_string()
                ));
                Ok(())
            })
        });
        write.await
    }

    /// Converts all listed tenants. Takes no lock if there are none.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). The next call goes on from the last commit.
    pub async fn convert(self) -> Result<(), StoreError> {
        let env = &self.store.env;
        let mut progress = Progress::default();
        let mut has_more = self.store.query_optional::<Unconverted, _>(query!(NEXT)).await?.is_some();
        while has_more {
            let now = env.now();
            if progress.is_due(env) {
                log(self.store.query_optional(query!(REMAINING)).await?.unwrap_or(0));
            }
            has_more = self.store.write_rows("convert", PAGE_ROWS, move |tx| Box::pin(convert_pages(tx, now))).await?;
        }
        Ok(())
    }
}

/// Like [`Format1::convert`], for a command that has no store.
pub(crate) async fn convert(connection: &mut Connection<'_>, env: &Env) -> Result<(), StoreError> {
    let mut progress = Progress::default();
    let mut has_more = remaining(connection).await? > 0;
    while has_more {
        if progress.is_due(env) {
            log(remaining(connection).await?);
        }
        has_more = convert_once(connection, env.now()).await?;
    }
    Ok(())
}

/// Commits one transaction of the conversion. Returns `false` if that has finished it.
pub(crate) async fn convert_once(connection: &mut Connection<'_>, now: Timestamp) -> Result<bool, StoreError> {
    in_transaction(connection, &mut Sequences::default(), async |tx| {
        let has_more = convert_pages(tx, now).await?;
        // The writer does this for the transactions of a store.
        let obsolete = std::mem::take(&mut tx.obsolete_messages);
        let mut shards = ShardSet::default();
        let mut messages = MessageSet::load(tx, &mut shards, obsolete.iter().map(|(id, _)| *id).collect()).await?;
        for (id, now) in obsolete {
            messages.cancel(id, now);
        }
        messages.save(tx).await?;
        shards.save(tx);
        tx.write_counters();
        Ok(has_more)
    })
    .await
}

/// Returns the number of tenants that have yet to be converted.
pub(crate) async fn remaining(connection: &mut Connection<'_>) -> Result<u64, SqlError> {
    connection.query_one(query!(REMAINING)).await
}

/// Converts about [`PAGE_ROWS`] rows, of any number of tenants. Returns `false` if none are left.
async fn convert_pages(tx: &mut Transaction<'_>, now: Timestamp) -> Result<bool, SqlError> {
    resources::lock_all(tx).await?;
    let mut total = 0;
    while total < PAGE_ROWS {
        let listed: Option<Unconverted> = tx.connection.query_optional(query!(NEXT)).await?;
        let Some(Unconverted { name, old_accounts, reached }) = listed else { return Ok(false) };
        let tenant = &name;
        let mut old: OldAccounts = old_accounts.as_deref().map(parse).transpose()?.unwrap_or_default();
        let first = if old.is_empty() { Stage::Records } else { Stage::Connections };
        let mut next = Some(reached.as_deref().map(parse::<Stage>).transpose()?.unwrap_or(first));
        while total < PAGE_ROWS
            && let Some(stage) = next
        {
            let page = match stage {
                Stage::Connections => old.create_connections(tx, tenant, now).await?,
                Stage::Events { after } => work::convert_events(tx, tenant, &old, after).await?,
                Stage::Messages { created_at, ordinal } => {
                    work::convert_messages(tx, tenant, &old, created_at, ordinal).await?
                }
                Stage::Copies => records::settle_copies(tx, tenant, &old, now).await?,
                Stage::Records => records::move_records(tx, tenant, &old).await?,
                Stage::Feeds => records::split_feeds(tx, tenant, &old).await?,
            };
            total += page.rows.max(PAGE_COST_ROWS);
            next = page.next;
        }
        tx.connection.buffer(match next {
            Some(stage) => query!(ADVANCE, tenant, old = json!(old).to_string(), reached = json!(stage).to_string()),
            None => query!(FINISH, tenant),
        });
    }
    Ok(true)
}

/// Shortens a page to the rows that begin within [`PAGE_BYTES`]. Returns the number of rows that it counts as, which is
/// less than [`PAGE_ROWS`] only if no row follows.
fn fit<T>(page: &mut Vec<T>, bytes_of: impl Fn(&T) -> u64) -> usize {
    let mut total = 0;
    page.retain(|row| {
        let fits = total < PAGE_BYTES;
        total += bytes_of(row);
        fits
    });
    if total < PAGE_BYTES { page.len() } else { PAGE_ROWS }
}

fn parse<T: DeserializeOwned>(json: &str) -> Result<T, SqlError> {
    serde_json::from_str(json).map_err(|error| corrupt("data of format 1", error))
}

/// Spaces the lines of the log by [`LOG_INTERVAL`].
#[derive(Default)]
struct Progress {
    log_at: Duration,
}

impl Progress {
    fn is_due(&mut self, env: &Env) -> bool {
        let now = env.clock.monotonic();
        let is_due = now >= self.log_at;
        if is_due {
            self.log_at = now + LOG_INTERVAL;
        }
        is_due
    }
}

fn log(tenants_left: u64) {
    tracing::info!(tenants_left, "converting the data of format 1");
}
