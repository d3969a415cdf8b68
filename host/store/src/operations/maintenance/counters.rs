//! Verifies and repairs the counters of WorkItems and messages by state, and of each tenant's storage. `forebay doctor`
//! reports mismatches, and `forebay migrate` corrects them.
//!
//! Every transaction updates the counters along with the rows, so a mismatch indicates a bug or a manual edit. A
//! counter is the sum of its stripes (see `commit::transaction::counter_stripes`).

use std::time::Duration;

use forebay_api::RunStatus;
use forebay_core::health::{Finding, abbreviate};
use forebay_core::model::message::{MessageKind, MessageState};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::storage::Usage;
use forebay_core::model::work_item::{Conclusion, WorkState};
use forebay_platform::env;
use forebay_sql::sequences::Sequences;
use forebay_sql::{Connection, Query, Row, SqlError, query};

use super::replaced;
use crate::StoreError;
use crate::commit::repair::in_transaction;
use crate::commit::transaction::{COUNT_MESSAGES, COUNT_WORK_ITEMS, Scope, Transaction, usage};
use crate::handles::HealthChecks;
use crate::queue::duplicates::EXACT;

/// Number of consecutive samples that must show a mismatch. A snapshot of a live database can miss one of two
/// concurrent commits.
const SAMPLES: u32 = 3;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// Stripe that receives corrections. Any stripe works, since only the sum matters.
const STRIPE: i64 = 0;

/// Maximum number of incorrect counters that a finding lists.
const MISMATCHES_LISTED_MAX: usize = 10;

/// A counter that does not match the actual row count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CounterMismatch {
    /// Human-readable counter name: the state and, for WorkItems, the scope.
    pub name: String,
    /// The counter's value, which may be negative.
    pub value: i64,
    /// The actual row count.
    pub rows: i64,
}

/// Reports the counters that do not match their row counts.
pub(crate) fn finding(mismatches: &[CounterMismatch]) -> Finding {
    if mismatches.is_empty() {
        return Finding::ok("counters", "consistent with row counts");
    }
    let describe = |CounterMismatch { name, value, rows }: &_| format!("{name} (counter {value}, actual {rows})");
    let listed = abbreviate(mismatches.iter().map(describe), MISMATCHES_LISTED_MAX);
    Finding::warning("counters", format_args!("mismatch in {listed}")).with_remedy(
        "no data is lost, but statistics, budgets and quotas are inaccurate: run `forebay migrate`, and report this bug",
    )
}

/// Compares each counter with the rows that it counts. Only covers the work types that this version knows.
///
/// Besides its state, a counter has a `variant`. For WorkItems that is the *conclusion*, which says why one is done.
/// For messages it is the kind: an ordinary message, or the request or timer of a flow's step.
const MISMATCHES: &str = "
    SELECT 'work_items' AS kind, pack, work_type, generation, state, conclusion AS variant,
        sum(in_counter) AS counted, sum(in_table) AS actual
    FROM (
        SELECT pack, work_type, generation, state, conclusion, count AS in_counter, 0 AS in_table
        FROM work_item_counter WHERE work_type IN ({any_work_type})
        UNION ALL
        SELECT pack, work_type, generation, state, conclusion, 0, count(*) FROM work_item
        WHERE work_type IN ({any_work_type}) GROUP BY pack, work_type, generation, state, conclusion
    ) AS work_items GROUP BY pack, work_type, generation, state, conclusion HAVING sum(in_counter) <> sum(in_table)
    UNION ALL
    SELECT 'messages', '', 0, 0, state, kind, sum(in_counter), sum(in_table) FROM (
        SELECT state, kind, count AS in_counter, 0 AS in_table FROM message_counter
        UNION ALL
        SELECT state, {message_kind}, 0, count(*) FROM message GROUP BY 1, 2
    ) AS messages GROUP BY 5, 6 HAVING sum(in_counter) <> sum(in_table)";

/// Defines the storage usage of a tenant, which its quota limits, and compares it with the counters.
///
/// The first part reads the counters, and each of the others counts one table. Some rows are treated specially:
/// - A duplicate webhook counts only if its content differs from the Event's, because only then is it stored. A large
///   one continues in further parts, and counts once.
/// - The *backlog* is the unfinished messages that no flow has emitted, which are those without an Event.
/// - Blobs count until they are discarded.
/// - An audit entry outlives its tenant. `charged_to` has the creation time of the tenant that pays for it, so that a
///   later tenant of the same name does not.
const USAGE: &str = "
    SELECT tenant, sum(counted_rows) AS counted_rows, sum(counted_bytes) AS counted_bytes,
        sum(counted_backlog) AS counted_backlog, sum(counted_blob_bytes) AS counted_blob_bytes,
        sum(stored_rows) AS stored_rows, sum(stored_bytes) AS stored_bytes, sum(backlog) AS backlog,
        sum(blob_bytes) AS blob_bytes
    FROM (
        SELECT tenant, stored_rows AS counted_rows, stored_bytes AS counted_bytes, backlog AS counted_backlog,
            blob_bytes AS counted_blob_bytes, 0 AS stored_rows, 0 AS stored_bytes, 0 AS backlog, 0 AS blob_bytes
        FROM usage_counter
        UNION ALL
        SELECT tenant, 0, 0, 0, 0, count(*), sum(body_bytes + header_bytes), 0, 0 FROM event GROUP BY tenant
        UNION ALL
        SELECT tenant, 0, 0, 0, 0, count(*), sum(variant.body_bytes), 0, 0
        FROM event_duplicate AS variant {join} event ON event.ordinal = variant.ordinal
        WHERE fingerprint <> :exact AND part = 0 GROUP BY tenant
        UNION ALL
        SELECT tenant, 0, 0, 0, 0, count(*), sum(journal_bytes + input_bytes + coalesce(length(tags), 0)), 0, 0
        FROM work_item WHERE work_type IN ({any_work_type}) GROUP BY tenant
        UNION ALL
        SELECT tenant, 0, 0, 0, 0, count(*), 0, 0, 0 FROM lane GROUP BY tenant
        UNION ALL
        SELECT tenant, 0, 0, 0, 0, count(*), sum(bytes),
            sum(CASE WHEN event_id IS NULL AND state < {message_published} THEN 1 ELSE 0 END), 0
        FROM message GROUP BY tenant
        UNION ALL
        SELECT tenant, 0, 0, 0, 0, count(*), 0, 0, 0
        FROM message_attempt AS logged {join} message ON message.ordinal = logged.ordinal GROUP BY tenant
        UNION ALL
        SELECT tenant, 0, 0, 0, 0, count(*), sum(length(document)), 0, 0 FROM scoped_record GROUP BY tenant
        UNION ALL
        SELECT tenant, 0, 0, 0, 0, count(*), sum(bytes), 0, sum(bytes) FROM stored_blob
        WHERE state < {blob_discarded} GROUP BY tenant
        UNION ALL
        SELECT payer.name, 0, 0, 0, 0, count(*), sum(bytes), 0, 0
        FROM audit_entry {join} tenant AS payer ON payer.name = audit_entry.tenant AND payer.created_at = charged_to
        GROUP BY payer.name
    ) AS parts GROUP BY tenant";

/// Serializes repairs, two of which would otherwise both add the same correction. Hosts never lock this row.
const LOCK_REPAIRS: &str =
    "INSERT INTO sequence (name, last) VALUES ('recount', 1) ON CONFLICT (name) DO UPDATE SET last = sequence.last + 1";

impl HealthChecks<'_> {
    /// Returns the counters that differ from the row counts in a single snapshot. Scans the full tables.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn counter_mismatches(self) -> Result<Vec<CounterMismatch>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        Ok(sample(&mut pooled.connection()).await?)
    }
}

/// Returns the mismatches that persist across several samples.
pub(crate) async fn counter_mismatches(connection: &mut Connection<'_>) -> Result<Vec<CounterMismatch>, StoreError> {
    let mut persistent = sample(connection).await?;
    for _ in 1..SAMPLES {
        if persistent.is_empty() {
            break;
        }
        env::sleep(SAMPLE_INTERVAL).await;
        let latest = sample(connection).await?;
        persistent.retain(|mismatch| latest.iter().any(|other| other.is_same_drift(mismatch)));
    }
    Ok(persistent)
}

/// Corrects the counters and returns those that were wrong. Safe to run while hosts are using the database.
///
/// A transaction changes rows and their counters together, so the difference between them is the same in every
/// snapshot, until a repair changes it. Only other repairs need to be excluded. Requires `READ COMMITTED`, so that a
/// repair which has waited for another sees its corrections.
pub(crate) async fn recount(connection: &mut Connection<'_>) -> Result<Vec<CounterMismatch>, StoreError> {
    let persistent = counter_mismatches(connection).await?;
    if persistent.is_empty() {
        return Ok(Vec::new());
    }
    let recount = async |tx: &mut Transaction<'_>| lock_and_recount(&mut tx.connection, &persistent).await;
    in_transaction(connection, &mut Sequences::default(), recount).await
}

async fn lock_and_recount(
    connection: &mut Connection<'_>,
    persistent: &[CounterMismatch],
) -> Result<Vec<CounterMismatch>, SqlError> {
    if connection.engine().is_server() {
        connection.buffer(query!(LOCK_REPAIRS));
    }
    let mut corrected = Vec::new();
    for (counter, mismatch) in compare(connection).await? {
        if persistent.iter().any(|other| other.is_same_drift(&mismatch)) {
            connection.buffer(counter.add(mismatch.rows - mismatch.value));
            corrected.push(mismatch);
        }
    }
    Ok(corrected)
}

async fn sample(connection: &mut Connection<'_>) -> Result<Vec<CounterMismatch>, SqlError> {
    Ok(compare(connection).await?.into_iter().map(|(_, mismatch)| mismatch).collect())
}

/// Returns each counter that differs from the rows that it counts.
async fn compare(connection: &mut Connection<'_>) -> Result<Vec<(Counter, CounterMismatch)>, SqlError> {
    let mut comparisons = connection.query(query!(MISMATCHES)).await?.all(Comparison::of_states)?;
    let usage = connection.query(query!(USAGE, exact = EXACT)).await?.all(Comparison::of_usage)?;
    comparisons.extend(usage.into_iter().flatten().filter(|comparison| comparison.value != comparison.rows));
    for replaced::Mismatch { pack, state, counted, actual } in replaced::mismatches(connection).await? {
        comparisons.push(Comparison { counter: Counter::Replaced(pack, state), value: counted, rows: actual });
    }
    let mut mismatches = Vec::new();
    for Comparison { counter, value, rows } in comparisons {
        let name = counter.name();
        mismatches.push((counter, CounterMismatch { name, value, rows }));
    }
    Ok(mismatches)
}

/// A counter with its value, and the value that it should have.
struct Comparison {
    counter: Counter,
    value: i64,
    rows: i64,
}

impl Comparison {
    /// Decodes a row of [`MISMATCHES`].
    fn of_states(row: &Row) -> Result<Self, SqlError> {
        Ok(Self { counter: Counter::decode(row)?, value: row.get("counted")?, rows: row.get("actual")? })
    }

    /// Decodes a row of [`USAGE`], which has the four counters of one tenant.
    fn of_usage(row: &Row) -> Result<[Self; 4], SqlError> {
        let tenant: TenantName = row.get("tenant")?;
        let actual: Usage = row.read()?;
        Ok([
            Self { counter: Counter::Rows(tenant.clone()), value: row.get("counted_rows")?, rows: actual.rows },
            Self { counter: Counter::Bytes(tenant.clone()), value: row.get("counted_bytes")?, rows: actual.bytes },
            Self {
                counter: Counter::BlobBytes(tenant.clone()),
                value: row.get("counted_blob_bytes")?,
                rows: actual.blob_bytes,
            },
            Self { counter: Counter::Backlog(tenant), value: row.get("counted_backlog")?, rows: actual.backlog },
        ])
    }
}

/// Identifies a counter across all its stripes.
enum Counter {
    WorkItems(Scope, WorkState, Conclusion),
    Replaced(PackName, WorkState),
    Messages(MessageState, MessageKind),
    Rows(TenantName),
    Bytes(TenantName),
    BlobBytes(TenantName),
    Backlog(TenantName),
}

impl Counter {
    fn decode(row: &Row) -> Result<Self, SqlError> {
        Ok(match row.get::<String>("kind")?.as_str() {
            "work_items" => Self::WorkItems(row.read()?, row.get("state")?, row.get("variant")?),
            _ => Self::Messages(row.get("state")?, row.get("variant")?),
        })
    }

    fn name(&self) -> String {
        match self {
            Self::WorkItems(Scope { pack, work_type, generation }, state, conclusion) => {
                // The only WorkItems without a status are the placeholders of signals, which start no run.
                let status = RunStatus::counted(*state, *conclusion).map_or("signal", RunStatus::as_str);
                let blocked = if *state == WorkState::Blocked { " and blocked" } else { "" };
                format!("{status}{blocked} runs ({work_type}) of generation {generation} of pack `{pack}`")
            }
            Self::Replaced(pack, WorkState::Dead) => format!("replayed failures of pack `{pack}`"),
            Self::Replaced(pack, _) => format!("continued executions of pack `{pack}`"),
            Self::Messages(state, kind) => format!("{state} {kind}s"),
            Self::Rows(tenant) => format!("stored rows of tenant `{tenant}`"),
            Self::Bytes(tenant) => format!("stored bytes of tenant `{tenant}`"),
            Self::BlobBytes(tenant) => format!("bytes in blobs of tenant `{tenant}`"),
            Self::Backlog(tenant) => format!("unfinished sent messages of tenant `{tenant}`"),
        }
    }

    /// Returns the statement that adds `count` to the counter.
    fn add(self, count: i64) -> Query {
        match self {
            Self::WorkItems(Scope { pack, work_type, generation }, state, conclusion) => {
                query!(COUNT_WORK_ITEMS, pack = &pack, work_type, generation, state, conclusion, stripe = STRIPE, count)
            }
            Self::Replaced(pack, state) => replaced::add(&pack, state, STRIPE, count),
            Self::Messages(state, kind) => query!(COUNT_MESSAGES, state, kind, stripe = STRIPE, count),
            Self::Rows(tenant) => usage::add(&tenant, STRIPE, Usage { rows: count, ..Usage::default() }),
            Self::Bytes(tenant) => usage::add(&tenant, STRIPE, Usage { bytes: count, ..Usage::default() }),
            Self::BlobBytes(tenant) => usage::add(&tenant, STRIPE, Usage { blob_bytes: count, ..Usage::default() }),
            Self::Backlog(tenant) => usage::add(&tenant, STRIPE, Usage::backlog(count)),
        }
    }
}

impl CounterMismatch {
    /// Compares only the differences, because running hosts change both numbers.
    fn is_same_drift(&self, other: &Self) -> bool {
        self.name == other.name && self.rows - self.value == other.rows - other.value
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::health::Severity;

    use super::*;

    #[test]
    fn mismatch_reports_both_values() {
        let mismatch = CounterMismatch { name: "ready messages".to_owned(), value: -1, rows: 2 };
        let Finding { severity, detail, .. } = finding(&vec![mismatch; MISMATCHES_LISTED_MAX + 1]);
        assert_eq!(severity, Severity::Warning);
        assert!(detail.starts_with("mismatch in ready messages (counter -1, actual 2), "), "{detail}");
        assert!(detail.ends_with(", and 1 more"), "{detail}");
        assert!(!finding(&[]).is_problem());
    }
}
