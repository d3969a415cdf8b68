//! Incidents: problems that have yet to be reported to the operator in an *operational event*, a message that the
//! supervisor sends periodically.
//!
//! An incident is either a *failure*, such as a failed message, which is counted when it happens, or a *condition*,
//! such as an open circuit breaker, which hosts raise while it lasts. There is one row per kind and subject, so a storm
//! raises counts without adding rows.
//!
//! A message for each failure would double the load during a mass failure. Counting in memory would lose failures in a
//! crash, and scanning for recently finished rows would miss late commits and need another index.
//!
//! Invariants:
//! - A failure is counted by the transaction that records it, and subtracted by the one that stores its report.
//! - Reports are at least an interval apart across all hosts, by a compare-and-swap on the time of the last one.
//! - A condition keeps its row for a while after its report, so that other hosts cannot raise it again.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, columns, query};

use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::commit::transaction::authority::retain_existing;
use crate::commit::transaction::incidents::{self, IncidentKey, Occurrences};
use crate::delivery::messages::send::{self, SendOutcome, SendRequest, Sender};
use crate::handles::Incidents;

/// Maximum number of incidents in one report. Newer ones wait for the next.
const REPORT_ROWS_MAX: u32 = 10_000;

/// The incidents that had not been reported at some moment.
#[derive(Debug, Clone)]
pub struct PendingIncidents {
    /// The incidents, ordered by key.
    pub incidents: BTreeMap<IncidentKey, Occurrences>,
    /// The time of the last report at that moment. If it has changed since, another report has covered these incidents.
    last_report: Timestamp,
}

const PENDING: &str = "
    SELECT kind, tenant, subject, count, since, example FROM incident WHERE count > 0 ORDER BY since LIMIT :limit";

/// Rows expire only if the last report is old too. While reports are being made, even an old row may be counting recent
/// failures. `mark` is a table of numbers that all hosts share, and this one is the time of the last report.
const HAS_EXPIRED: &str = "
    SELECT EXISTS (SELECT 1 FROM incident WHERE since < :before) AND value < :before
    FROM mark WHERE name = 'incident_report'";

const DELETE_EXPIRED: &str = "DELETE FROM incident WHERE since < :before";

const LAST_REPORT: &str = "SELECT value FROM mark WHERE name = 'incident_report'";

const SET_LAST_REPORT: &str = "UPDATE mark SET value = :now WHERE name = 'incident_report' AND value = :last";

impl Incidents<'_> {
    /// Records conditions that hold at `now`, except those that any host has raised within `repeat`, and those of
    /// deleted tenants.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn raise(self, keys: Vec<IncidentKey>, repeat: Duration, now: Timestamp) -> Result<(), StoreError> {
        if keys.is_empty() {
            return Ok(());
        }
        self.store.write("raise_incidents", move |tx| Box::pin(raise(tx, keys, repeat, now))).await
    }

    /// Deletes the incidents that nothing has reported within `period`, as happens if operational events are not
    /// configured.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn purge(self, period: Duration, now: Timestamp) -> Result<(), StoreError> {
        // This is the earliest time that the host's or the database's clock shows, so a fast one deletes nothing early.
        let before = self.store.retention_time(now).await? - period;
        if self.store.query_one(query!(HAS_EXPIRED, before)).await? {
            self.store.write_queries("purge_incidents", vec![query!(DELETE_EXPIRED, before)]).await?;
        }
        Ok(())
    }

    /// Returns the oldest unreported incidents.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn pending(self) -> Result<PendingIncidents, StoreError> {
        self.store
            .read_with_timeout("pending_incidents", async |connection| {
                // Read first, so that a report between the two queries makes the result stale.
                let last_report = connection.query_one(query!(LAST_REPORT)).await?;
                let rows = connection.query(query!(PENDING, limit = REPORT_ROWS_MAX)).await?;
                Ok(PendingIncidents {
                    incidents: rows.all(columns!(key, occurrences))?.into_iter().collect(),
                    last_report,
                })
            })
            .await
    }

    /// Stores `messages` about incidents that only this host knows of. Returns `false` if they are refused.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn announce(self, messages: SendRequest) -> Result<bool, StoreError> {
        self.store.write("announce_incidents", move |tx| Box::pin(store_messages(tx, messages))).await
    }

    /// Atomically stores `messages` and marks `pending` as reported.
    ///
    /// Returns `false` and changes nothing if there was a report within `interval` or since `pending` was read, or if
    /// the messages are refused.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn report(
        self,
        pending: PendingIncidents,
        messages: SendRequest,
        interval: Duration,
    ) -> Result<bool, StoreError> {
        self.store.write("report_incidents", move |tx| Box::pin(report(tx, pending, messages, interval))).await
    }
}

async fn raise(
    tx: &mut Transaction<'_>,
    mut keys: Vec<IncidentKey>,
    repeat: Duration,
    now: Timestamp,
) -> Result<(), SqlError> {
    let now = tx.time(now).now;
    keys.sort_unstable();
    keys.dedup();
    let mut existing: Vec<TenantName> = keys.iter().filter_map(|key| key.tenant.parse().ok()).collect();
    retain_existing(&mut tx.connection, &mut existing, |tenant| tenant).await?;
    let existing: HashSet<&str> = existing.iter().map(TenantName::as_str).collect();
    // An incident without a tenant concerns something that tenants share, such as a shared credential.
    keys.retain(|key| key.tenant.is_empty() || existing.contains(key.tenant.as_str()));
    incidents::raise(&mut tx.connection, keys, now, now + repeat);
    Ok(())
}

async fn report(
    tx: &mut Transaction<'_>,
    pending: PendingIncidents,
    messages: SendRequest,
    interval: Duration,
) -> Result<bool, SqlError> {
    // On a shared database, this is normally the database's time, so that all hosts measure the interval alike.
    let now = tx.time(messages.now).now;
    let last: Timestamp = tx.connection.query_one(query!(LAST_REPORT)).await?;
    // A report from the future means that the clock was set back, which must not silence later ones.
    if last != pending.last_report || now.since(last).max(last.since(now)) < interval {
        return Ok(false);
    }
    if !store_messages(tx, messages).await? {
        return Ok(false);
    }
    tx.connection.buffer_exact(query!(SET_LAST_REPORT, now, last));
    tx.incidents.subtract_reported(pending.incidents, now);
    Ok(true)
}

async fn store_messages(tx: &mut Transaction<'_>, messages: SendRequest) -> Result<bool, SqlError> {
    Ok(matches!(send::apply(tx, vec![messages], Sender::Host).await?.pop(), Some(Ok(SendOutcome::Accepted(_)))))
}
