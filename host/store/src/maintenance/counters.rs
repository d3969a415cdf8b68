//! Verifies and repairs the state counters.
//!
//! Every transaction updates the counters along with the rows, so a mismatch indicates a bug or a manual edit.

use std::time::Duration;

use forebay_core::health::{Finding, abbreviate};
use forebay_core::model::message::MessageState;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env;

use super::transaction::in_transaction;
use crate::engine::sequences::Sequences;
use crate::engine::{Connection, Query, Row, query};
use crate::transaction::backlog::COUNT_SENT;
use crate::transaction::{COUNT_MESSAGES, COUNT_WORK_ITEMS, Scope, Transaction};
use crate::{Store, StoreError};

/// Number of consecutive samples that must show a mismatch. A snapshot of a live database can miss one of two
/// concurrent commits.
const SAMPLES: u32 = 3;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// Stripe that receives corrections. Any stripe works, since only the sum matters.
const STRIPE: u32 = 0;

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
        "no data is lost, but statistics and budgets are inaccurate: run `forebay migrate`, and report this bug",
    )
}

/// Compares each counter with the rows that it counts. Only covers known work types.
const MISMATCHES: &str = "
    SELECT 'work_items' AS kind, pack, work_type, generation, state, '' AS tenant,
        sum(in_counter) AS counted, sum(in_table) AS actual
    FROM (
        SELECT pack, work_type, generation, state, count AS in_counter, 0 AS in_table FROM work_item_counter
        WHERE work_type IN ({any_work_type})
        UNION ALL
        SELECT pack, work_type, generation, state, 0, count(*) FROM work_item WHERE work_type IN ({any_work_type})
        GROUP BY pack, work_type, generation, state
    ) AS work_items GROUP BY pack, work_type, generation, state HAVING sum(in_counter) <> sum(in_table)
    UNION ALL
    SELECT 'messages', '', 0, 0, state, '', sum(in_counter), sum(in_table) FROM (
        SELECT state, count AS in_counter, 0 AS in_table FROM message_counter
        UNION ALL
        SELECT state, 0, count(*) FROM message GROUP BY state
    ) AS messages GROUP BY state HAVING sum(in_counter) <> sum(in_table)
    UNION ALL
    SELECT 'sent', '', 0, 0, 0, tenant, sum(in_counter), sum(in_table) FROM (
        SELECT tenant, count AS in_counter, 0 AS in_table FROM send_counter
        UNION ALL
        SELECT '', 0, count(*) FROM message WHERE event_id IS NULL AND state < {message_published}
        UNION ALL
        SELECT tenant, 0, count(*) FROM message WHERE event_id IS NULL AND state < {message_published} GROUP BY tenant
    ) AS sent GROUP BY tenant HAVING sum(in_counter) <> sum(in_table)";

/// Serializes repairs. Hosts never lock this row.
const LOCK_REPAIRS: &str =
    "INSERT INTO sequence (name, last) VALUES ('recount', 1) ON CONFLICT (name) DO UPDATE SET last = sequence.last + 1";

impl Store {
    /// Returns the counters that differ from the row counts in a single snapshot. Scans the full tables.
    pub async fn counter_mismatches(&self) -> Result<Vec<CounterMismatch>, StoreError> {
        let mut pooled = self.read_connection().await?;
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
/// snapshot, until a repair changes it. Only other repairs need to be excluded. Requires `READ COMMITTED`.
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
) -> Result<Vec<CounterMismatch>, sqlx::Error> {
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

async fn sample(connection: &mut Connection<'_>) -> Result<Vec<CounterMismatch>, sqlx::Error> {
    Ok(compare(connection).await?.into_iter().map(|(_, mismatch)| mismatch).collect())
}

async fn compare(connection: &mut Connection<'_>) -> Result<Vec<(Counter, CounterMismatch)>, sqlx::Error> {
    connection.query(query!(MISMATCHES)).await?.all(|row| {
        let counter = Counter::decode(row)?;
        let mismatch = CounterMismatch { name: counter.name(), value: row.get("counted")?, rows: row.get("actual")? };
        Ok((counter, mismatch))
    })
}

/// Identifies a counter across all its stripes.
enum Counter {
    WorkItems(Scope, WorkState),
    Messages(MessageState),
    /// The backlog of a tenant, or the total if the name is empty.
    Sent(String),
}

impl Counter {
    fn decode(row: &Row) -> Result<Self, sqlx::Error> {
        Ok(match row.get::<String>("kind")?.as_str() {
            "work_items" => Self::WorkItems(row.read()?, row.get("state")?),
            "messages" => Self::Messages(row.get("state")?),
            _ => Self::Sent(row.get("tenant")?),
        })
    }

    fn name(&self) -> String {
        match self {
            Self::WorkItems(Scope { pack, work_type, generation }, state) => {
                format!("{} runs ({}) of generation {generation} of pack `{pack}`", state.as_str(), work_type.as_str())
            }
            Self::Messages(state) => format!("{} messages", state.as_str()),
            Self::Sent(tenant) if tenant.is_empty() => "unfinished sent messages".to_owned(),
            Self::Sent(tenant) => format!("unfinished sent messages of tenant `{tenant}`"),
        }
    }

    /// Returns the statement that adds `count` to the counter.
    fn add(self, count: i64) -> Query {
        match self {
            Self::WorkItems(Scope { pack, work_type, generation }, state) => {
                query!(COUNT_WORK_ITEMS, pack = &pack, work_type, generation, state, stripe = STRIPE, count)
            }
            Self::Messages(state) => query!(COUNT_MESSAGES, state, stripe = STRIPE, count),
            Self::Sent(tenant) => query!(COUNT_SENT, tenant, stripe = STRIPE, count),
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

    // STA-1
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
