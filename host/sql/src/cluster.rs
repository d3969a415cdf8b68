//! Keeps all hosts on one node of a multi-primary Galera or Group Replication cluster, which we call the *writer node*.
//!
//! Row locks do not span nodes, and a node can lag, so the store's locking is only correct if every host writes to the
//! same node. Each row of the table `cluster_writer` therefore names that node. A new connection calls
//! [`Member::claim`], and every transaction ends with a *fence*: an update of one row that matches only if the row
//! still names the connection's node. A *takeover*, by which another node becomes the writer node, updates all rows. Of
//! two concurrent updates of a row, the cluster certifies (accepts) only one, so:
//!
//! - After a takeover, no transaction commits on another node.
//! - A takeover succeeds only on a node that has applied every transaction of the previous writer node.
//!
//! Neither guarantee depends on a clock. [`WRITER_LEASE`] only keeps hosts from taking the role away from each other.
//!
//! A shared lock could not replace the fence's update, because locks are not certified, and a single row would
//! serialize all commits.

use std::time::Duration;

use crate::driver::Driver;
use crate::error::SqlError;
use crate::query;
use crate::query::{Query, ROWS_MAX};
use crate::row::Row;
use crate::row_struct;

/// Time without a write after which another node may take over. Even an idle host keeps writing, because it opens a
/// connection every few seconds to check where its URL leads, and each new connection runs the fence.
pub(crate) const WRITER_LEASE: Duration = Duration::from_secs(5);

/// Number of rows in `cluster_writer`. Transactions that share a row commit one after the other, so there are as many
/// rows as one statement can insert.
const SLOTS: i64 = ROWS_MAX as i64;

/// The table is not in the schema, because it must also keep two nodes from being migrated at once.
const CREATE: &str = "
    CREATE TABLE IF NOT EXISTS cluster_writer (slot BIGINT NOT NULL PRIMARY KEY, node VARCHAR(63) NOT NULL,
        name VARCHAR(300) NOT NULL, writes BIGINT NOT NULL, written_at BIGINT NOT NULL)
    ENGINE = InnoDB COLLATE = utf8mb4_bin";

const FILL: &str = "INSERT INTO cluster_writer (slot, node, name, writes, written_at) VALUES {batch}";

/// Returns 0 for a database in which Forebay has not started to create its schema.
const IS_OURS: &str = "
    SELECT count(*) FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name = 'schema_migration'";

/// Returns the writer node and the time since its latest write. `abs` keeps a time in the future, which another node's
/// clock can have written, from extending the lease indefinitely.
const SELECT: &str = "
    SELECT node, name, abs({now} - written_at) AS idle_ms FROM cluster_writer ORDER BY written_at DESC LIMIT 1";

const TAKE_OVER: &str = "
    UPDATE cluster_writer SET node = :node, name = :name, writes = writes + 1, written_at = {now}
    WHERE slot >= 0 AND node = :previous";

/// `writes` makes sure that the row changes, because only a changed row is certified.
const FENCE: &str =
    "UPDATE cluster_writer SET writes = writes + 1, written_at = {now} WHERE slot = :slot AND node = :node";

/// Fails with an integer overflow unless the preceding [`Member::fence`] has matched its row. SQL has no assertions,
/// and only an error can stop the `COMMIT` that follows in the same request.
pub(crate) const FENCE_GUARD: &str = "SELECT 9223372036854775807 + (ROW_COUNT() <> 1)";

/// The kind of a cluster, with what matters about a node's state in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClusterKind {
    /// A donor is sending its state to a joining node. It may stall or lag, so it can remain the writer node but not
    /// become it.
    Galera { is_donor: bool },
    /// A single-primary group elects the writer node itself, so there is no lease to wait for.
    Group { is_single_primary: bool },
}

/// One connection's view of a cluster node.
pub(crate) struct Member {
    pub(crate) kind: ClusterKind,
    id: String,
    name: String,
    /// The row of `cluster_writer` that this connection's transactions update.
    slot: i64,
}

/// The result of [`Member::claim`].
pub(crate) enum Claim {
    Granted,
    /// The node is not the writer node, for this reason. It may become it within [`WRITER_LEASE`].
    Denied(String),
}

row_struct! {
    struct Writer {
        node: String,
        name: String,
        idle_ms: i64,
    }
}

impl Member {
    pub(crate) fn new(kind: ClusterKind, id: &str, name: &str, connection: i64) -> Self {
        Self { kind, id: id.to_owned(), name: name.to_owned(), slot: connection.rem_euclid(SLOTS) }
    }

    /// Returns the update that must be part of every transaction.
    pub(crate) fn fence(&self) -> Query {
        query!(FENCE, slot = self.slot, node = self.id.as_str())
    }

    /// Renews the node's lease, or takes over one that has expired. An empty database is left as it is.
    ///
    /// Each statement is a request of its own, because Galera can lose an error between two statements of a request.
    pub(crate) async fn claim(&self, driver: &mut Driver) -> Result<Claim, SqlError> {
        let writer = match driver.query(vec![query!(SELECT)]).await {
            Err(error) if error.is_missing_object() => {
                // The database may be another program's, in which no table must be created. A migration claims again
                // once it has created `schema_migration`.
                if driver.query(vec![query!(IS_OURS)]).await?.one(Row::read::<i64, _>)? == 0 {
                    return Ok(Claim::Granted);
                }
                driver.modify(vec![query!(CREATE)]).await?;
                None
            }
            rows => rows?.optional(Row::read::<Writer, _>)?,
        };
        let Writer { node: previous, name: previous_name, idle_ms } = match writer {
            Some(writer) => writer,
            None => fill(driver).await?,
        };
        if previous != self.id {
            let is_leased = u128::from(idle_ms.unsigned_abs()) < WRITER_LEASE.as_millis();
            if is_leased && self.kind != (ClusterKind::Group { is_single_primary: true }) {
                return Ok(Claim::Denied(format!(
                    "hosts are writing to another node of its cluster, {previous_name}, and all must use the same one"
                )));
            }
            if self.kind == (ClusterKind::Galera { is_donor: true }) {
                return Ok(Claim::Denied("the Galera node is a donor, or is catching up".to_owned()));
            }
            driver
                .modify(vec![query!(TAKE_OVER, node = self.id.as_str(), name = self.name.as_str(), previous)])
                .await?;
        }
        // The read above may have been stale. This update commits only if it was not.
        Ok(match driver.modify(vec![self.fence()]).await? {
            0 => Claim::Denied("another node of its cluster has just become the writer node".to_owned()),
            _ => Claim::Granted,
        })
    }
}

/// Inserts the rows, which name no node. Fails with a conflict if another connection has done so.
async fn fill(driver: &mut Driver) -> Result<Writer, SqlError> {
    let row = |slot: i64| query!(FILL, slot, node = "", name = "", writes = 0_i64, written_at = 0_i64);
    driver.modify((0..SLOTS).map(row).collect()).await?;
    Ok(Writer { node: String::new(), name: String::new(), idle_ms: i64::MAX })
}
