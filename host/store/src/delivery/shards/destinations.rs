//! Stores the destinations (APIs and receivers that packs send to) that are managed through the admin API instead of
//! the configuration.
//!
//! Each is a versioned document in `catalog::resources`, and is either shared or owned by one tenant. Removing one does
//! not delete its messages, so [`Destinations::count_pending`] lets the caller check for those first. If it is removed
//! nevertheless, it leaves a *tombstone* that keeps its settings, because the pending messages are still queued by its
//! ordering.

use forebay_api::PendingMessages;
use forebay_core::model::destination::{API_DESTINATIONS_MAX, OWNED_DESTINATIONS_MAX};
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, Engine, Row, SqlError, columns, corrupt, from_row, query};

use crate::catalog::resources::OptionalTenant;
use crate::delivery::sharding::ShardId;
use crate::handles::Destinations;
use crate::{ResourceChange, ResourceKey, ResourceOp, ResourceOutcome, StoreError};

/// Resource kind of destinations.
pub const DESTINATION_KIND: &str = "destination";

/// Count at which [`Destinations::count_pending`] stops scanning.
pub const PENDING_COUNT_MAX: u64 = 100_000;

const SCAN_PAGE_ROWS: u32 = 10_000;

/// Maximum number of message rows scanned for one count.
const SCANNED_MAX: u64 = 2_000_000;

/// A stored destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DestinationRow {
    /// Destination name.
    pub name: DestinationName,
    /// The settings, as JSON.
    pub document: String,
    /// Version assigned by the last change.
    pub version: u64,
    /// Whether this is the tombstone of a destination that was removed with messages pending.
    pub removed: bool,
    /// Creation time.
    pub created_at: Timestamp,
    /// The time of the last change.
    pub changed_at: Timestamp,
}

/// A request to change a destination.
#[derive(Debug, Clone)]
pub struct DestinationChange {
    /// Destination name.
    pub name: DestinationName,
    /// Operation to apply.
    pub op: ResourceOp,
    /// Required current version (0 if the destination must not exist), or `None` to apply unconditionally.
    pub expected: Option<u64>,
    /// Current time.
    pub now: Timestamp,
}

impl Destinations<'_> {
    /// Changes a destination. Other hosts see the change within a second.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn change(self, change: DestinationChange) -> Result<ResourceOutcome, StoreError> {
        let DestinationChange { name, op, expected, now } = change;
        let key = ResourceKey::new(DESTINATION_KIND, name.owner().as_ref(), name.local_name());
        let count_max = Some(if name.is_owned() { OWNED_DESTINATIONS_MAX } else { API_DESTINATIONS_MAX });
        self.store.resources().change(ResourceChange { key, op, expected, count_max, now }).await
    }

    /// Returns the destinations of `owner`, or the shared ones, including tombstones.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or [`StoreError::Unavailable`] if what was read cannot be made durable.
    pub async fn list(self, owner: Option<&TenantName>) -> Result<Vec<DestinationRow>, StoreError> {
        // These settings cause external side effects, so they must be durable before they are used.
        self.store.read_durable("destinations", async |connection| Ok(load_all(connection, owner).await?)).await
    }

    /// Like [`Destinations::list`] for the shared ones, but witnessed. The caller may therefore cache the result.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) on a server, where the writer performs
    /// the read.
    pub async fn witnessed(self) -> Result<Vec<DestinationRow>, StoreError> {
        self.store.read_witnessed("destinations", |connection| Box::pin(load_all(connection, None))).await
    }

    /// Counts a destination's direct attempts and non-terminal messages. There is no index by destination, so this scans
    /// all non-terminal messages of the shards that it can use, up to a limit.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn count_pending(self, destination: &DestinationName) -> Result<PendingMessages, StoreError> {
        // The attempts are counted first. One that fails and becomes a message before the scan is then counted twice,
        // rather than not at all.
        let attempts = self.store.query_one(query!(DIRECT_ATTEMPTS, destination)).await?;
        self.add_messages(attempts, None, destination).await
    }

    /// Returns `false` if `tenant` has nothing that [`Self::count_pending`] would count.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn may_have_pending(
        self,
        tenant: &TenantName,
        destination: &DestinationName,
    ) -> Result<bool, StoreError> {
        let attempts = self.store.query_one(query!(DIRECT_ATTEMPTS_OF_TENANT, tenant, destination)).await?;
        let pending = self.add_messages(attempts, Some(tenant), destination).await?;
        Ok(pending.messages > 0 || pending.has_more)
    }

    /// Adds the non-terminal messages to `destination`, of `tenant` or of all tenants, to a count of direct `attempts`.
    async fn add_messages(
        self,
        attempts: u64,
        tenant: Option<&TenantName>,
        destination: &DestinationName,
    ) -> Result<PendingMessages, StoreError> {
        let mut pending = PendingMessages { messages: attempts, has_more: false };
        let mut scanned = 0;
        // A tenant's own destination has all its messages in one shard. A shared one can have some in any.
        let only = destination.owner().map(|owner| self.store.shard_of(&owner, destination));
        for shard in (0..self.store.shard_count()).map(ShardId).filter(|shard| only.is_none_or(|only| only == *shard)) {
            // A new message has a negative `seq` until its shard's owner has numbered it, and must be counted too.
            let mut after = i64::MIN;
            loop {
                let page = self.scan_open(shard, after).await?;
                scanned += page.len() as u64;
                let own = page.iter().filter(|(_, owner, _)| tenant.is_none_or(|tenant| owner == tenant.as_str()));
                pending.messages += own.filter(|(.., name)| name == destination.as_str()).count() as u64;
                pending.has_more = pending.messages > PENDING_COUNT_MAX || scanned >= SCANNED_MAX;
                match page.last() {
                    Some((seq, ..)) if !pending.has_more && page.len() == SCAN_PAGE_ROWS as usize => after = *seq,
                    Some(_) | None => break,
                }
            }
            if pending.has_more {
                break;
            }
        }
        Ok(pending)
    }

    /// Returns the sequence number, tenant and destination for a page of non-terminal messages.
    async fn scan_open(self, shard: ShardId, after: i64) -> Result<Vec<(i64, String, String)>, StoreError> {
        let page = match self.store.read_pool.engine() {
            Engine::MySql { .. } => query!(OPEN_MYSQL, shard, after, limit = SCAN_PAGE_ROWS),
            Engine::Sqlite | Engine::Postgres => query!(OPEN, shard, after, limit = SCAN_PAGE_ROWS),
        };
        Ok(self.store.query(page).await?.all(columns!(seq, tenant, destination))?)
    }
}

const ALL: &str = "
    SELECT tenant, name, document, version, removed, created_at, changed_at FROM resource
    WHERE kind = :kind AND tenant = :tenant ORDER BY name";

/// `step.shard` is NULL unless the step has a direct attempt in flight.
const DIRECT_ATTEMPTS: &str =
    "SELECT count(*) FROM step {index:step_attempt} WHERE shard >= 0 AND target = :destination";

const DIRECT_ATTEMPTS_OF_TENANT: &str = "
    SELECT count(*) FROM step {index:step_attempt}
    {join} work_item {index:work_item_id} ON work_item.id = step.work_item_id
    WHERE step.shard >= 0 AND step.target = :destination AND work_item.tenant = :tenant";

/// The `state` predicate must match the partial index `message_open`.
const OPEN: &str = "
    SELECT seq, tenant, destination FROM message WHERE shard = :shard AND seq > :after AND state < {message_published}
    ORDER BY seq LIMIT :limit";

/// MySQL has no partial indexes, so this uses `open_seq`, a generated column that is NULL for terminal messages.
const OPEN_MYSQL: &str = "
    SELECT open_seq AS seq, tenant, destination FROM message WHERE shard = :shard AND open_seq > :after
    ORDER BY open_seq LIMIT :limit";

/// Loads the destinations of `owner`, or the shared ones, including tombstones. Their number is limited on insert.
pub(crate) async fn load_all(
    connection: &mut Connection<'_>,
    owner: Option<&TenantName>,
) -> Result<Vec<DestinationRow>, SqlError> {
    connection.query_all(query!(ALL, kind = DESTINATION_KIND, tenant = owner.map_or("", TenantName::as_str))).await
}

from_row!(|row| DestinationRow { name: decode_name(row)?, document, version, removed, created_at, changed_at });

fn decode_name(row: &Row) -> Result<DestinationName, SqlError> {
    let OptionalTenant(owner) = row.get("tenant")?;
    DestinationName::within(owner.as_ref(), &row.get::<String>("name")?).map_err(|error| corrupt("name", error))
}
