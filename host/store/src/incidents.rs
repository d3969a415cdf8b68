//! Incidents: problems that await their report in an operational event (OBS-7).
//!
//! There is one row per kind and subject, so a storm raises counts without adding rows.
//!
//! Invariants:
//! - A failure is counted by the transaction that records it, and subtracted by the one that stores its report.
//! - Reports are at least an interval apart across all hosts, by a compare-and-swap on the time of the last one.
//! - A condition keeps its row for a while after its report, so that other hosts cannot raise it again.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Display;
use std::time::Duration;

use forebay_core::model::ids::MessageId;
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use strum::{EnumString, IntoStaticStr};

use crate::engine::connection::Connection;
use crate::engine::dialect::Conflict;
use crate::engine::row::{Column, Columns, FromColumns, corrupt};
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::messages::send::{self, SendOutcome, SendRequest};
use crate::transaction::Transaction;
use crate::transaction::authority::retain_existing;
use crate::{Store, StoreError};

/// Maximum number of incidents in one report. Newer ones wait for the next.
const REPORT_ROWS_MAX: u32 = 10_000;

/// Kind of problem. Converts to the type of its operational event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, EnumString)]
pub enum IncidentKind {
    /// A pack's WorkItem failed for good.
    #[strum(serialize = "forebay.work_item.dead")]
    DeadWorkItem,
    /// A message to a destination failed for good.
    #[strum(serialize = "forebay.message.dead")]
    DeadMessage,
    /// A message to a destination is held until an operator resolves it.
    #[strum(serialize = "forebay.message.uncertain")]
    UncertainMessage,
    /// A destination's circuit is open.
    #[strum(serialize = "forebay.circuit.open")]
    OpenCircuit,
    /// Messages wait for a destination that is unknown or has returned `410 Gone`.
    #[strum(serialize = "forebay.destination.blocked")]
    BlockedDestination,
    /// A credential has lost its grant.
    #[strum(serialize = "forebay.credential.needs_authorization")]
    LostAuthorization,
}

/// Identity of an incident.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct IncidentKey {
    /// Kind of problem.
    pub kind: IncidentKind,
    /// The affected tenant. Empty for a shared credential.
    pub tenant: String,
    /// Name of the pack, destination or credential.
    pub subject: String,
}

/// The unreported occurrences of an incident.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Occurrences {
    /// Number of failures, or 1 for a condition.
    pub count: i64,
    /// Start of the incident. If failures continue during a report, it keeps its start and its example.
    pub since: Timestamp,
    /// ID of the first WorkItem or message that failed.
    pub example: Option<String>,
}

/// The incidents that had not been reported at some moment.
#[derive(Debug, Clone)]
pub struct PendingIncidents {
    /// The incidents, ordered by key.
    pub incidents: BTreeMap<IncidentKey, Occurrences>,
    last_report: Timestamp,
}

const COLUMNS: &str = "incident (kind, tenant, subject, count, since, example, quiet_until)";
const KEY: &str = "tenant, kind, subject";
static ADD: Statement = Statement::insert(COLUMNS, Conflict::Add(KEY, "count"));
static RAISE: Statement = Statement::insert(COLUMNS, Conflict::Ignore(KEY));
static RECIPIENTS: Statement = Statement::select(
    "(id)",
    "SELECT message.id, message.tenant, message.destination FROM requested {join} message ON message.id = requested.id",
);

const PENDING: &str =
    "SELECT kind, tenant, subject, count, since, example FROM incident WHERE count > 0 ORDER BY since {limit}";
const PRUNE: &str = "DELETE FROM incident WHERE count <= 0 AND quiet_until <= ?";
const LAST_REPORT: &str = "SELECT reported_at FROM incident_report WHERE id = 1";
const SET_LAST_REPORT: &str = "UPDATE incident_report SET reported_at = ? WHERE id = 1 AND reported_at = ?";

impl Store {
    /// Records conditions that hold at `now`, except those that any host has raised within `repeat`, and those of
    /// deleted tenants.
    pub async fn raise_incidents(
        &self,
        keys: Vec<IncidentKey>,
        repeat: Duration,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        if keys.is_empty() {
            return Ok(());
        }
        self.write((keys, repeat, now), |tx, (keys, repeat, now)| Box::pin(raise(tx, keys, repeat, now))).await
    }

    /// Returns the oldest unreported incidents.
    pub async fn pending_incidents(&self) -> Result<PendingIncidents, StoreError> {
        self.read_with_timeout("pending_incidents", async |connection| {
            // Read first, so that a report between the two queries makes the result stale.
            let last_report = connection.read_one(LAST_REPORT, values![]).await?;
            let rows: Vec<(IncidentKey, Occurrences)> = connection.read_all(PENDING, values![REPORT_ROWS_MAX]).await?;
            Ok(PendingIncidents { incidents: rows.into_iter().collect(), last_report })
        })
        .await
    }

    /// Atomically stores `messages` and marks `pending` as reported.
    ///
    /// Returns `false` and changes nothing if there was a report within `interval` or since `pending` was read, or if
    /// the messages are refused.
    pub async fn report_incidents(
        &self,
        pending: PendingIncidents,
        messages: SendRequest,
        interval: Duration,
    ) -> Result<bool, StoreError> {
        let request = (pending, messages, interval);
        self.write(request, |tx, (pending, messages, interval)| Box::pin(report(tx, pending, messages, interval))).await
    }
}

async fn raise(
    tx: &mut Transaction<'_>,
    mut keys: Vec<IncidentKey>,
    repeat: Duration,
    now: Timestamp,
) -> Result<(), sqlx::Error> {
    let now = tx.time(now);
    keys.sort_unstable();
    keys.dedup();
    let mut existing: Vec<TenantName> = keys.iter().filter_map(|key| key.tenant.parse().ok()).collect();
    retain_existing(&mut tx.connection, &mut existing, |tenant| tenant).await?;
    let existing: HashSet<&str> = existing.iter().map(TenantName::as_str).collect();
    keys.retain(|key| key.tenant.is_empty() || existing.contains(key.tenant.as_str()));
    tx.connection.write(PRUNE, values![now]).await?;
    let once = Occurrences { count: 1, since: now, example: None };
    RAISE.write(&mut tx.connection, keys, |values, key| bind(values, (key, once.clone()), now + repeat)).await
}

async fn report(
    tx: &mut Transaction<'_>,
    pending: PendingIncidents,
    messages: SendRequest,
    interval: Duration,
) -> Result<bool, sqlx::Error> {
    let now = tx.time(messages.now);
    let last: Timestamp = tx.connection.read_one(LAST_REPORT, values![]).await?;
    // A report from the future means that the clock was set back, which must not silence later ones.
    if last != pending.last_report || now.since(last).max(last.since(now)) < interval {
        return Ok(false);
    }
    if !matches!(send::apply(tx, vec![messages]).await?.pop(), Some(Ok(SendOutcome::Accepted(_)))) {
        return Ok(false);
    }
    tx.connection.write_expecting(SET_LAST_REPORT, values![now, last], 1).await?;
    for (key, occurrences) in pending.incidents {
        tx.incidents.add(key, Occurrences { count: -occurrences.count, ..occurrences });
    }
    tx.incidents.reported_at = Some(now);
    Ok(true)
}

/// Counts failed messages. Their names are read here, so that successful attempts need not load them.
pub(crate) async fn count_messages(
    tx: &mut Transaction<'_>,
    failed: HashMap<MessageId, (IncidentKind, Timestamp)>,
) -> Result<(), sqlx::Error> {
    if failed.is_empty() {
        return Ok(());
    }
    let ids = failed.keys().copied().collect();
    let rows: Vec<(MessageId, String, String)> =
        RECIPIENTS.fetch(&mut tx.connection, ids, Values::bind_one, FromColumns::read).await?;
    for (id, tenant, subject) in rows {
        let (kind, at) = failed[&id];
        tx.incidents.count(IncidentKey { kind, tenant, subject }, id, at);
    }
    Ok(())
}

/// A transaction's changes to the counts. Like counter deltas, they are written in key order just before the commit.
#[derive(Default)]
pub(crate) struct IncidentDeltas {
    deltas: BTreeMap<IncidentKey, Occurrences>,
    reported_at: Option<Timestamp>,
}

impl IncidentDeltas {
    /// Counts the failure of the WorkItem or message `id`.
    pub(crate) fn count(&mut self, key: IncidentKey, id: impl Display, at: Timestamp) {
        self.add(key, Occurrences { count: 1, since: at, example: Some(id.to_string()) });
    }

    fn add(&mut self, key: IncidentKey, delta: Occurrences) {
        self.deltas.entry(key).and_modify(|total| total.count += delta.count).or_insert(delta);
    }

    pub(crate) async fn write(self, connection: &mut Connection<'_>) -> Result<(), sqlx::Error> {
        let rows = self.deltas.into_iter().collect();
        ADD.write(connection, rows, |values, row| bind(values, row, Timestamp::default())).await?;
        match self.reported_at {
            Some(now) => connection.write(PRUNE, values![now]).await,
            None => Ok(()),
        }
    }
}

fn bind(values: &mut Values, (key, occurrences): (IncidentKey, Occurrences), quiet_until: Timestamp) {
    values.push(<&str>::from(key.kind)).push(key.tenant).push(key.subject);
    values.push(occurrences.count).push(occurrences.since).push(occurrences.example).push(quiet_until);
}

impl IncidentKey {
    /// Creates a key.
    pub fn new(kind: IncidentKind, tenant: impl Display, subject: impl Display) -> Self {
        Self { kind, tenant: tenant.to_string(), subject: subject.to_string() }
    }
}

impl Column for IncidentKind {
    type Stored<'r> = &'r str;

    fn from_stored(stored: &str) -> Result<Self, sqlx::Error> {
        stored.parse().map_err(|_| corrupt("incident kind", stored))
    }
}

impl FromColumns for IncidentKey {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self { kind: columns.next()?, tenant: columns.next()?, subject: columns.next()? })
    }
}

impl FromColumns for Occurrences {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self { count: columns.next()?, since: columns.next()?, example: columns.next()? })
    }
}
