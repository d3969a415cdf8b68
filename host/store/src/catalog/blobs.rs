//! The catalog of blobs: response bodies that are too large for a journal, and whose contents are in the object store
//! or in [`parts`].
//!
//! A step may need several attempts, each of which downloads into a blob of its own.
//!
//! The publisher adds a row before it writes an object, and completes the row afterwards. Retention discards the blobs
//! that nothing can use any more, and their objects are deleted later.
//!
//! ```text
//!   writing ──> stored ──> discarded ──> (the object is deleted, and then the row)
//!      └───────────────────────^
//! ```
//!
//! A blob's ID can travel between a parent and its children in any encoding, so the host cannot track its uses, and
//! keeps it for their whole group. Reference counts would save retention's scan, but every deleted run would pay for
//! them, and blobs are few. Each attempt has its own blob so that a host that has lost its shard cannot overwrite the
//! next owner's.
//!
//! Invariants:
//! - A row exists before its object does, and until the object is gone, so a crash leaks nothing.
//! - A blob counts towards its tenant's usage until it is discarded. While it is being written, it counts with the size
//!   that its writer has reserved.
//! - Only a stored blob is named in a journal. A writer whose blob was discarded cannot complete it.
//! - A blob belongs to a *group*: a top-level run with its replays and all their descendants. It is kept until
//!   retention has deleted that group, and every row in `references` that names the blob.
//!   [`Blobs::discard_unused`] finds that out afterwards, so deleting runs without blobs costs nothing extra.

mod parts;
pub(crate) mod references;

use forebay_core::model::blob::{Blob, BlobState};
use forebay_core::model::ids::{BlobId, EventId, HostId, MessageId, WorkItemId};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, Engine, SqlError, columns, query, row_struct};

use crate::commit::transaction::Transaction;
use crate::commit::transaction::effects::Ending;
use crate::handles::Blobs;
use crate::{StoreError, UsageByTenant};

/// Maximum number of blobs that one statement scans or lists.
const PAGE_ROWS: usize = 128;

/// A restore gives the store a new ID, but the objects stay under the first one, which is then kept in `original_id`.
pub(crate) const ORIGINAL_IDENTITY: &str = "SELECT coalesce(original_id, id) AS id FROM store_identity";

const LIVE_HOSTS: &str = "SELECT id FROM host WHERE live_until > {now} ORDER BY id";

/// These tell a database from a copy under another name, or on another server.
const POSTGRES_SERVER: &str =
    "SELECT concat_ws('/', date_part('epoch', pg_postmaster_start_time()), current_database(), current_schema())";
const MYSQL_SERVER: &str = "SELECT CONCAT_WS('/', @@hostname, @@port, @@global.server_id, DATABASE())";

const RENEWAL: &str = "SELECT value FROM mark WHERE name = 'blob_owner'";
const ADD_RENEWAL: &str = "INSERT INTO mark (name, value) VALUES ('blob_owner', 0) ON CONFLICT (name) DO NOTHING";
const RAISE_RENEWAL: &str = "UPDATE mark SET value = greatest(value, :at) WHERE name = 'blob_owner'";

const OLDEST: &str = "SELECT id, bytes FROM stored_blob WHERE state = {blob_stored} ORDER BY id LIMIT :limit";
const NEWEST: &str = "SELECT id, bytes FROM stored_blob WHERE state = {blob_stored} ORDER BY id DESC LIMIT :limit";

/// A run that names no group, such as the run of a webhook, begins one. The ID of its Event identifies that group.
const OWNER: &str = "
    SELECT run.tenant, run.pack, coalesce(run.blob_group_id, run.event_id) AS blob_group_id
    FROM work_item AS run {join} tenant ON tenant.name = run.tenant AND tenant.deleted_at IS NULL
    WHERE run.id = :run";

const TENANT: &str = "SELECT tenant FROM stored_blob WHERE id = :id";

const EARLIER_ATTEMPTS: &str =
    "SELECT id FROM stored_blob WHERE message_id = :message AND failed_attempts < :failed_attempts";

const INSERT: &str = "
    INSERT INTO stored_blob (id, tenant, pack, blob_group_id, work_item_id, step, message_id, failed_attempts, state, bytes)
    VALUES {batch}";

const LOCK: &str = "
    SELECT id, tenant, pack, state, bytes
    FROM {batch} {join} stored_blob {index:PRIMARY} ON id = :id FOR UPDATE OF stored_blob";

const BY_ID: &str = "SELECT id, tenant, pack, state, bytes FROM {batch} {join} stored_blob ON id = :id";

const UPDATE: &str =
    "UPDATE stored_blob {index:PRIMARY} SET state = :state, bytes = :bytes FROM {batch} WHERE id = :id";

/// `wind_down` lists the runs whose outstanding steps are still being ended, and why. A run that was cancelled by force
/// keeps its row there for as long as one of its requests is in flight, so a download can rely on finding it.
const WANTED: &str = "
    SELECT id FROM stored_blob WHERE id = :id AND state = {blob_writing} AND NOT EXISTS (
        SELECT 1 FROM wind_down WHERE wind_down.work_item_id = stored_blob.work_item_id AND wind_down.cause = :cause)";

const SET_UPLOAD: &str = "UPDATE stored_blob SET upload_id = :upload_id WHERE id = :id";

/// A blob is unused in three cases, one for each `WHEN`:
/// - Its group and its references are gone.
/// - It is incomplete, and the attempt that was writing it has ended. An attempt in flight is either a `publishing`
///   message that has not failed again since, or a step that was sent without being queued as a message. Such a step
///   has its `shard` set until the attempt ends.
/// - Its step has ended with another outcome.
const SCAN: &str = "
    SELECT id, state, CASE
        WHEN NOT EXISTS (SELECT 1 FROM event WHERE event.id = candidate.blob_group_id)
            AND NOT EXISTS (SELECT 1 FROM work_item WHERE work_item.blob_group_id = candidate.blob_group_id)
            AND NOT EXISTS (SELECT 1 FROM blob_reference WHERE blob_reference.blob_id = candidate.id) THEN 1
        WHEN candidate.state = {blob_writing} AND NOT EXISTS (
            SELECT 1 FROM message WHERE message.id = candidate.message_id AND message.state = {message_publishing}
                AND message.failed_attempts = candidate.failed_attempts)
            AND NOT EXISTS (
            SELECT 1 FROM step WHERE step.work_item_id = candidate.work_item_id AND step.number = candidate.step
                AND step.message_id = candidate.message_id AND step.shard IS NOT NULL) THEN 1
        WHEN EXISTS (
            SELECT 1 FROM step WHERE step.work_item_id = candidate.work_item_id AND step.number = candidate.step
                AND step.message_id = candidate.message_id AND step.finished_at IS NOT NULL
                AND (step.blob_id IS NULL OR step.blob_id <> candidate.id)) THEN 1
        ELSE 0 END AS is_unused
    FROM stored_blob AS candidate WHERE id > :after ORDER BY id LIMIT :limit";

const DISCARDED: &str = "
    SELECT id, upload_id FROM stored_blob WHERE state = {blob_discarded} AND id > :after ORDER BY id LIMIT :limit";

const OF_TENANT: &str = "
    SELECT tenant, id FROM stored_blob WHERE tenant = :tenant AND state < {blob_discarded} LIMIT :limit {union_all}";

const OF_RUN: &str = "
    SELECT work_item_id, id FROM stored_blob {indexed_by:stored_blob_run}
    WHERE work_item_id = :run AND state < {blob_discarded} LIMIT :limit {union_all}";

const ANY_OF_TENANT: &str =
    "SELECT :tenant AS tenant FROM {batch} WHERE EXISTS (SELECT 1 FROM stored_blob WHERE tenant = :tenant)";

/// What the object store must hold, according to the database.
#[derive(Debug)]
pub struct BlobCatalog {
    /// See [`Blobs::original_identity`].
    pub prefix: [u8; 16],
    /// The live hosts on a database server. Empty on SQLite. Each host writes a marker object beside the blobs, so a
    /// missing marker shows that the hosts do not use the same object store.
    pub hosts: Vec<HostId>,
    /// The oldest and the newest stored blobs, except those that are kept in the database.
    pub blobs: Vec<Blob>,
}

impl BlobCatalog {
    /// Reads the catalog, with up to `limit` blobs from each end.
    pub(crate) async fn load(connection: &mut Connection<'_>, limit: u32) -> Result<Self, SqlError> {
        let prefix = connection.query_one(query!(ORIGINAL_IDENTITY)).await?;
        let hosts = connection.query_all(connection.engine().is_server().then(|| query!(LIVE_HOSTS))).await?;
        let rows = connection.query([query!(OLDEST, limit), query!(NEWEST, limit)]).await?;
        let mut rows: Vec<(BlobId, u64)> = rows.all(columns!(id, bytes))?;
        rows.sort_unstable();
        rows.dedup();
        let in_database = parts::with_parts(connection, &Vec::from_iter(rows.iter().map(|(id, _)| *id))).await?;
        rows.retain(|(id, _)| !in_database.contains(id));
        Ok(Self { prefix, hosts, blobs: rows.into_iter().map(|(id, size)| Blob { id, size }).collect() })
    }
}

/// The attempt of a step whose response becomes a blob.
#[derive(Debug, Clone, Copy)]
pub struct BlobOrigin {
    /// The run that awaits the step.
    pub run: WorkItemId,
    /// Number of the step.
    pub step: u32,
    /// The step's message.
    pub message: MessageId,
    /// See [`Payload::failed_attempts`](crate::Payload::failed_attempts). It orders the attempts.
    pub failed_attempts: u32,
}

/// The size that a writer asks to reserve.
#[derive(Debug, Clone, Copy)]
pub struct BlobRoom {
    /// The size that the blob is known to reach.
    pub needed: u64,
    /// How much more to reserve if the quota has plenty of room, which saves later requests.
    pub spare: u64,
}

/// The answer to a [`BlobRoom`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlobReservation {
    /// The blob may grow.
    Granted {
        /// The size that it may reach.
        bytes: u64,
        /// Total size of the tenant's other blobs, by which the caller limits the tenant's share of a disk.
        other_bytes: u64,
    },
    /// The tenant's storage quota does not allow it.
    OverQuota,
    /// The run is gone, or the blob has been discarded.
    Abandoned,
}

row_struct! {
    /// A blob in any state.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct BlobRow {
        id: BlobId,
        tenant: TenantName,
        pack: PackName,
        state: BlobState,
        bytes: u64,
    }
}

row_struct! {
    /// A row of [`SCAN`].
    struct ScannedBlob {
        id: BlobId,
        state: BlobState,
        is_unused: bool,
    }
}

impl BlobRow {
    /// Returns the blob's ID.
    pub fn id(&self) -> BlobId {
        self.id
    }

    /// Returns `true` if the blob is complete and has not been discarded.
    pub fn is_stored(&self) -> bool {
        self.state == BlobState::Stored
    }

    /// Returns the blob if it is stored, and runs of this tenant and pack may use it.
    pub fn usable_by(&self, tenant: &TenantName, pack: &PackName) -> Option<Blob> {
        let is_usable = self.state == BlobState::Stored && self.tenant == *tenant && self.pack == *pack;
        is_usable.then_some(Blob { id: self.id, size: self.bytes })
    }

    fn usage(&self) -> Usage {
        match self.state {
            BlobState::Writing | BlobState::Stored => Usage::blob(self.bytes),
            BlobState::Discarded => Usage::default(),
        }
    }
}

impl Blobs<'_> {
    /// Returns the ID that this store had before any `restore`. It prefixes the paths of its blobs.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn original_identity(self) -> Result<[u8; 16], StoreError> {
        self.store.query_one(query!(ORIGINAL_IDENTITY)).await
    }

    /// Returns the catalog, with up to `limit` blobs from each end.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn catalog(self, limit: u32) -> Result<BlobCatalog, StoreError> {
        Ok(BlobCatalog::load(&mut self.store.read_connection().await?.connection(), limit).await?)
    }

    /// Returns what identifies the database on its server, and the latest time passed to [`Self::record_renewal`]. The
    /// store must be on a server.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn server_and_renewal(self) -> Result<(String, Timestamp), StoreError> {
        let is_postgres = self.store.read_pool.engine() == Engine::Postgres;
        let server = if is_postgres { query!(POSTGRES_SERVER) } else { query!(MYSQL_SERVER) };
        let server = self.store.query_one(server).await?;
        Ok((server, self.store.query_optional::<Timestamp, _>(query!(RENEWAL)).await?.unwrap_or_default()))
    }

    /// Records that this database has renewed its ownership of the object store's location.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn record_renewal(self, at: Timestamp) -> Result<(), StoreError> {
        self.store.write_queries("renew_blob_owner", vec![query!(ADD_RENEWAL), query!(RAISE_RENEWAL, at)]).await
    }

    /// Records a blob that is about to be written, and reserves room for it. Idempotent.
    ///
    /// The blobs of the step's earlier attempts are discarded first, so that they do not use up the quota.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn begin(self, id: BlobId, origin: BlobOrigin, room: BlobRoom) -> Result<BlobReservation, StoreError> {
        let reservation = self.store.write_rows("reserve_blob", 1, move |tx| {
            Box::pin(async move {
                insert(tx, id, origin).await?;
                reserve(tx, id, room).await
            })
        });
        match reservation.await? {
            BlobReservation::OverQuota => self.reserve(id, room).await,
            reservation => Ok(reservation),
        }
    }

    /// Changes the room that is reserved for a blob that is being written.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn reserve(self, id: BlobId, room: BlobRoom) -> Result<BlobReservation, StoreError> {
        let try_reserve = || self.store.write_rows("reserve_blob", 1, move |tx| Box::pin(reserve(tx, id, room)));
        let reservation = try_reserve().await?;
        if reservation != BlobReservation::OverQuota {
            return Ok(reservation);
        }
        // What the blob has reserved so far counts twice here, so it may fit even if this reports no room.
        if let Some(tenant) = self.store.query_optional::<TenantName, _>(query!(TENANT, id)).await? {
            Box::pin(self.store.retention().make_room_for(&tenant, room.needed)).await;
        }
        try_reserve().await
    }

    /// Returns `true` if a blob is still to be written: it is not discarded, and its run is not cancelled by force.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn is_wanted(self, id: BlobId) -> Result<bool, StoreError> {
        Ok(self.store.query_optional::<BlobId, _>(query!(WANTED, id, cause = Ending::Forced)).await?.is_some())
    }

    /// Records the multipart upload of a blob, so that any host can abort it.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn set_upload(self, id: BlobId, upload_id: &str) -> Result<(), StoreError> {
        self.store.write_queries("set_blob_upload", vec![query!(SET_UPLOAD, id, upload_id)]).await
    }

    /// Records that a blob's object is durable. Returns `false` if the blob has been discarded. Idempotent.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn complete(self, blob: Blob) -> Result<bool, StoreError> {
        self.store
            .write_rows("complete_blob", 1, move |tx| {
                Box::pin(async move {
                    let row = lock(tx, vec![blob.id]).await?.pop().filter(|row| row.state != BlobState::Discarded);
                    let Some(row) = row else { return Ok(false) };
                    update(tx, row, BlobState::Stored, blob.size);
                    Ok(true)
                })
            })
            .await
    }

    /// Gives up a blob that no outcome names, and releases its quota.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn discard(self, id: BlobId) -> Result<(), StoreError> {
        self.store.write_rows("discard_blobs", 1, move |tx| Box::pin(discard(tx, vec![id]))).await
    }

    /// Returns those of the blobs that have a row.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn find(self, ids: &[BlobId]) -> Result<Vec<BlobRow>, StoreError> {
        self.store.query_all(ids.iter().map(|&id| query!(BY_ID, id))).await
    }

    /// Returns the pack of a run, unless the run does not exist.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn pack_of_run(self, id: WorkItemId) -> Result<Option<PackName>, StoreError> {
        self.store.query_optional(query!("SELECT pack FROM work_item WHERE id = :id", id)).await
    }

    /// Scans a page of blobs, and discards those that nothing can use. Returns the cursor of the next page, if any.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn discard_unused(self, after: Option<BlobId>, limit: u32) -> Result<Option<BlobId>, StoreError> {
        let page: Vec<ScannedBlob> = self.store.query_all(query!(SCAN, after = cursor(after), limit)).await?;
        let next = page.get(limit as usize - 1).map(|last| last.id);
        let mut unused = Vec::new();
        for ScannedBlob { id, state, is_unused } in page {
            if is_unused && state != BlobState::Discarded {
                unused.push((id, state));
            }
        }
        if !unused.is_empty() {
            self.store
                .write_rows("discard_blobs", unused.len(), move |tx| Box::pin(discard_unchanged(tx, unused)))
                .await?;
        }
        Ok(next)
    }

    /// Returns a page of the blobs whose objects must be deleted, each with its multipart upload, if it had one.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or [`StoreError::Unavailable`] if what was read cannot be made durable.
    pub async fn discarded(self, after: Option<BlobId>) -> Result<Vec<(BlobId, Option<String>)>, StoreError> {
        let rows = self.store.query(query!(DISCARDED, after = cursor(after), limit = PAGE_ROWS)).await?;
        let page: Vec<_> = rows.all(columns!(id, upload_id))?;
        if !page.is_empty() {
            // A power failure must not bring back a blob whose object is gone.
            self.store.writer.wait_durable().await?;
        }
        Ok(page)
    }

    /// Deletes the rows of discarded blobs whose objects and parts are gone.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn forget(self, ids: &[BlobId]) -> Result<(), StoreError> {
        let delete = |&id: &BlobId| query!("DELETE FROM stored_blob WHERE id IN {batch}", id);
        self.store.write_queries("forget_blobs", ids.iter().map(delete).collect()).await
    }

    /// Returns those `tenants` that have a blob in any state.
    pub(crate) async fn tenants_with_blobs(self, tenants: Vec<TenantName>) -> Result<Vec<TenantName>, StoreError> {
        self.store.query_all(tenants.iter().map(|tenant| query!(ANY_OF_TENANT, tenant))).await
    }
}

fn cursor(after: Option<BlobId>) -> BlobId {
    after.unwrap_or(BlobId::from_bytes([0; 16]))
}

/// Records an empty blob, unless it exists or its run does not.
async fn insert(tx: &mut Transaction<'_>, id: BlobId, origin: BlobOrigin) -> Result<(), SqlError> {
    let BlobOrigin { run, step, message, failed_attempts } = origin;
    let owners: Vec<(TenantName, PackName, EventId)> =
        tx.connection.query(query!(OWNER, run)).await?.all(columns!(tenant, pack, blob_group_id))?;
    let Some((tenant, pack, blob_group_id)) = owners.first() else { return Ok(()) };
    let earlier = tx.connection.query_all(query!(EARLIER_ATTEMPTS, message, failed_attempts)).await?;
    discard(tx, earlier).await?;
    if tx.connection.query_optional::<BlobRow, _>(query!(BY_ID, id)).await?.is_none() {
        tx.usage.add(tenant, Usage::blob(0));
        tx.connection.buffer(query!(
            INSERT,
            id,
            tenant,
            pack,
            blob_group_id = *blob_group_id,
            work_item_id = run,
            step,
            message_id = message,
            failed_attempts,
            state = BlobState::Writing,
            bytes = 0_u64,
        ));
    }
    Ok(())
}

async fn reserve(tx: &mut Transaction<'_>, id: BlobId, room: BlobRoom) -> Result<BlobReservation, SqlError> {
    let Some(row) = lock(tx, vec![id]).await?.pop().filter(|row| row.state == BlobState::Writing) else {
        return Ok(BlobReservation::Abandoned);
    };
    let stored = UsageByTenant::load(&mut tx.connection, [&row.tenant].into_iter()).await?;
    // What the tenant stores besides this blob, including the changes that this transaction has yet to write.
    let others = stored.get(&row.tenant) + tx.usage.get(&row.tenant) + -row.usage();
    let Some(free) = tx.tenants.quota(&row.tenant).room_after(others + Usage::blob(room.needed)) else {
        return Ok(BlobReservation::OverQuota);
    };
    // Spare room may never be needed, so it must not use up the quota, which would refuse the tenant's webhooks.
    let bytes = room.needed + room.spare.min(free / 2);
    update(tx, row, BlobState::Writing, bytes);
    Ok(BlobReservation::Granted { bytes, other_bytes: u64::try_from(others.blob_bytes).unwrap_or(0) })
}

/// Discards up to `limit` blobs of each tenant whose data is being erased, and returns the tenant of each.
pub(crate) async fn erase(
    tx: &mut Transaction<'_>,
    tenants: Vec<TenantName>,
    limit: usize,
) -> Result<Vec<TenantName>, SqlError> {
    let rows = tx.connection.query(tenants.iter().map(|tenant| query!(OF_TENANT, tenant, limit))).await?;
    let rows: Vec<(TenantName, BlobId)> = rows.all(columns!(tenant, id))?;
    let (owners, ids) = rows.into_iter().unzip();
    discard(tx, ids).await?;
    Ok(owners)
}

/// Discards up to `limit` blobs of each run, and returns the runs that had any.
pub(crate) async fn erase_of_runs(
    tx: &mut Transaction<'_>,
    runs: Vec<WorkItemId>,
    limit: usize,
) -> Result<Vec<WorkItemId>, SqlError> {
    let rows = tx.connection.query(runs.into_iter().map(|run| query!(OF_RUN, run, limit))).await?;
    let (owners, ids) = rows.all::<(WorkItemId, BlobId)>(columns!(work_item_id, id))?.into_iter().unzip();
    discard(tx, ids).await?;
    Ok(owners)
}

async fn discard(tx: &mut Transaction<'_>, ids: Vec<BlobId>) -> Result<(), SqlError> {
    for row in lock(tx, ids).await? {
        update(tx, row, BlobState::Discarded, 0);
    }
    Ok(())
}

/// Discards the blobs that are still in the state in which they were found unused.
///
/// The scan took no locks, so a blob that was incomplete then may have been completed since.
async fn discard_unchanged(tx: &mut Transaction<'_>, unused: Vec<(BlobId, BlobState)>) -> Result<(), SqlError> {
    for row in lock(tx, unused.iter().map(|(id, _)| *id).collect()).await? {
        if unused.contains(&(row.id, row.state)) {
            update(tx, row, BlobState::Discarded, 0);
        }
    }
    Ok(())
}

async fn lock(tx: &mut Transaction<'_>, mut ids: Vec<BlobId>) -> Result<Vec<BlobRow>, SqlError> {
    // All transactions lock in the same order, which avoids deadlocks.
    ids.sort_unstable();
    tx.connection.query_all(ids.into_iter().map(|id| query!(LOCK, id))).await
}

/// Changes a locked row, and its tenant's usage.
fn update(tx: &mut Transaction<'_>, row: BlobRow, state: BlobState, bytes: u64) {
    let before = row.usage();
    let row = BlobRow { state, bytes, ..row };
    tx.usage.add(&row.tenant, row.usage() + -before);
    tx.connection.buffer(query!(UPDATE, id = row.id, state, bytes));
}
