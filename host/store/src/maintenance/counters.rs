//! Verifies and repairs the state counters.
//!
//! Every transaction updates the counters along with the rows, so a mismatch indicates a bug or a manual edit.

use std::time::Duration;

use forebay_core::health::{Finding, abbreviate};
use forebay_core::model::message::MessageState;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env;

use super::transaction::in_transaction;
use crate::engine::codes::sql;
use crate::engine::connection::Connection;
use crate::engine::dialect::Conflict;
use crate::engine::query;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::sequences::Sequences;
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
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

/// Tags in the first column that give the kind of counter.
const WORK_ITEMS: i64 = 0;
const MESSAGES: i64 = 1;

/// Only covers known work types.
const MISMATCHES: &str = sql!(
    "SELECT 0, pack, work_type, generation, state, sum(counted), sum(actual) FROM (\
    SELECT pack, work_type, generation, state, count AS counted, 0 AS actual FROM work_item_counter WHERE work_type IN ({any_work_type}) \
    UNION ALL SELECT pack, work_type, generation, state, 0, count(*) FROM work_item WHERE work_type IN ({any_work_type}) \
    GROUP BY pack, work_type, generation, state) AS compared \
    GROUP BY pack, work_type, generation, state HAVING sum(counted) <> sum(actual) \
    UNION ALL SELECT 1, '', 0, 0, state, sum(counted), sum(actual) FROM (\
    SELECT state, count AS counted, 0 AS actual FROM message_counter \
    UNION ALL SELECT state, 0, count(*) FROM message GROUP BY state) AS compared_messages \
    GROUP BY state HAVING sum(counted) <> sum(actual) \
    UNION ALL SELECT 2, tenant, 0, 0, 0, sum(counted), sum(actual) FROM (\
    SELECT tenant, count AS counted, 0 AS actual FROM send_counter \
    UNION ALL SELECT '', 0, count(*) FROM message WHERE event_id IS NULL AND state < {message_published} \
    UNION ALL SELECT tenant, 0, count(*) FROM message WHERE event_id IS NULL AND state < {message_published} \
    GROUP BY tenant) AS compared_sends GROUP BY tenant HAVING sum(counted) <> sum(actual)"
);

/// Makes repairs take turns. Hosts never lock this row.
static LOCK_REPAIRS: Statement = Statement::insert("sequence (name, last)", Conflict::Add("name", "last"));

impl Store {
    /// Returns the counters that differ from the row counts in a single snapshot. Scans the full tables.
    pub async fn counter_mismatches(&self) -> Result<Vec<CounterMismatch>, StoreError> {
        let mut reader = self.reader().await?;
        Ok(sample(&mut reader.connection()).await?)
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
        LOCK_REPAIRS.write(connection, vec![values!["recount", 1_i64]], Values::append).await?;
    }
    let mut corrected = Vec::new();
    for (counter, value, rows) in connection.read_all::<(Counter, i64, i64)>(MISMATCHES, values![]).await? {
        let mismatch = CounterMismatch::from_row((counter.clone(), value, rows));
        if persistent.iter().any(|other| other.is_same_drift(&mismatch)) {
            counter.add(connection, rows - value).await?;
            corrected.push(mismatch);
        }
    }
    Ok(corrected)
}

async fn sample(connection: &mut Connection<'_>) -> Result<Vec<CounterMismatch>, sqlx::Error> {
    Ok(connection.read_all(MISMATCHES, values![]).await?.into_iter().map(CounterMismatch::from_row).collect())
}

/// Identifies a counter across all its stripes.
#[derive(Clone)]
enum Counter {
    WorkItems(Scope, WorkState),
    Messages(MessageState),
    /// The backlog of a tenant, or the total if the name is empty.
    Sent(String),
}

impl FromColumns for Counter {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        match columns.next::<i64>()? {
            WORK_ITEMS => Ok(Self::WorkItems(columns.next()?, columns.next()?)),
            MESSAGES => {
                columns.skip(3);
                Ok(Self::Messages(columns.next()?))
            }
            _ => {
                let tenant = columns.next()?;
                columns.skip(3);
                Ok(Self::Sent(tenant))
            }
        }
    }
}

impl Counter {
    async fn add(&self, connection: &mut Connection<'_>, delta: i64) -> Result<(), sqlx::Error> {
        let (stripe, count) = (STRIPE, delta);
        connection.buffer(match *self {
            Counter::WorkItems(Scope { ref pack, work_type, generation }, state) => {
                query!(COUNT_WORK_ITEMS, pack, work_type, generation, state, stripe, count)
            }
            Counter::Messages(state) => query!(COUNT_MESSAGES, state, stripe, count),
            Counter::Sent(ref name) => query!(COUNT_SENT, tenant = name.as_str(), stripe, count),
        });
        Ok(())
    }
}

impl CounterMismatch {
    /// Compares only the differences, because running hosts change both numbers.
    fn is_same_drift(&self, other: &Self) -> bool {
        self.name == other.name && self.rows - self.value == other.rows - other.value
    }

    fn from_row((counter, value, rows): (Counter, i64, i64)) -> Self {
        let name = match counter {
            Counter::WorkItems(Scope { pack, work_type, generation }, state) => format!(
                "{} work items ({}) of generation {generation} of pack `{pack}`",
                state.as_str(),
                work_type.as_str()
            ),
            Counter::Messages(state) => format!("{} messages", state.as_str()),
            Counter::Sent(name) if name.is_empty() => "unfinished sent messages".to_owned(),
            Counter::Sent(name) => format!("unfinished sent messages of tenant `{name}`"),
        };
        Self { name, value, rows }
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
