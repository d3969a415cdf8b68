//! Bounded descending index scans.
//!
//! A [`Scan`] names its index, so its cost does not depend on the query planner. It is narrowed to a window of at most
//! [`SCAN_ROWS_MAX`] entries before any other condition is evaluated.

use forebay_sql::{Connection, FromRow, Query, SqlError, Value, query};

use crate::StoreError;

/// Maximum number of rows scanned for one page.
pub const SCAN_ROWS_MAX: i64 = 20_000;

/// An index that can drive a listing.
pub(crate) struct Index {
    /// The table being listed, which the key refers to.
    pub(crate) listed: &'static str,
    /// The indexed table, followed by the index hint.
    pub(crate) table: &'static str,
    /// The column that orders the scan.
    pub(crate) key: &'static str,
    pub(crate) kind: KeyKind,
}

/// The key layout of an [`Index`].
#[derive(Clone, Copy)]
pub(crate) enum KeyKind {
    /// The ordinal of every row, so a window can be computed without reading it.
    AllOrdinals,
    /// The ordinals of some rows.
    SomeOrdinals,
    /// Row ids.
    Id,
}

/// A key range of an index.
pub(crate) struct Scan {
    index: &'static Index,
    /// A condition on the index column that precedes the key.
    prefix: Option<Query>,
    /// Inclusive lower bound.
    lower: Value,
    /// Exclusive upper bound.
    upper: Value,
}

impl Scan {
    /// Scans all ordinals.
    pub(crate) fn new(index: &'static Index) -> Self {
        Self::between(index, 0_i64, i64::MAX)
    }

    /// Scans the keys `lower..upper`.
    pub(crate) fn between<K: Into<Value>>(index: &'static Index, lower: K, upper: K) -> Self {
        Self { index, prefix: None, lower: lower.into(), upper: upper.into() }
    }

    /// Fixes the index column that precedes the key. Like every condition of a scan, `condition` starts with `AND`.
    pub(crate) fn with_prefix(self, condition: Query) -> Self {
        Self { prefix: Some(condition), ..self }
    }

    /// Narrows the scan to the window that follows the row `after`. Returns the cursor of the next window, if any.
    pub(crate) async fn narrow<Id: FromRow<M> + Into<Value> + Copy, M: 'static>(
        &mut self,
        connection: &mut Connection<'_>,
        after: Option<Id>,
        conditions: &[Query],
    ) -> Result<Option<Id>, StoreError> {
        if let Some(after) = after {
            self.upper = match self.index.kind {
                KeyKind::Id => after.into(),
                KeyKind::AllOrdinals | KeyKind::SomeOrdinals => self.ordinal(connection, after.into()).await?.into(),
            };
        }
        if conditions.is_empty() {
            // Every entry matches, so the page size bounds the scan.
            return Ok(None);
        }
        let floor: Option<i64> = match self.index.kind {
            KeyKind::Id => {
                let floor: Option<Id> = self.nth_key(connection, SCAN_ROWS_MAX - 1).await?;
                if let Some(floor) = floor {
                    self.lower = floor.into();
                }
                return Ok(floor);
            }
            // Starting at an existing row skips gaps in the ordinals.
            KeyKind::AllOrdinals => self.nth_key::<i64, _>(connection, 0).await?.map(|top| top + 1 - SCAN_ROWS_MAX),
            KeyKind::SomeOrdinals => self.nth_key(connection, SCAN_ROWS_MAX - 1).await?,
        };
        let Some(floor) = floor.filter(|floor| *floor > 0) else { return Ok(None) };
        self.lower = floor.into();
        let cursor = sql(["SELECT id FROM", self.index.listed]);
        Ok(connection
            .query_optional(cursor.then(query!("WHERE ordinal >= :floor ORDER BY ordinal LIMIT 1", floor)))
            .await?)
    }

    /// Returns the ordinal of a listed row. A missing row is an error, because ending the listing would hide matches.
    pub(crate) async fn ordinal(&self, connection: &mut Connection<'_>, id: Value) -> Result<i64, StoreError> {
        let listed = self.index.listed;
        let query = sql(["SELECT ordinal FROM", listed]).then(query!("WHERE id = :id", id));
        connection.query_optional(query).await?.ok_or_else(|| {
            StoreError::Rejected(format!("the {listed} at the page cursor no longer exists: restart the search"))
        })
    }

    /// Returns the first `limit` rows that match `conditions`.
    pub(crate) async fn fetch<T: FromRow<M>, M: 'static>(
        &self,
        connection: &mut Connection<'_>,
        columns: &'static str,
        joins: &'static str,
        conditions: &[Query],
        limit: i64,
    ) -> Result<Vec<T>, SqlError> {
        connection.query_all(self.select(columns, joins, conditions).then(query!("LIMIT :limit", limit))).await
    }

    async fn nth_key<K: FromRow<M>, M: 'static>(
        &self,
        connection: &mut Connection<'_>,
        n: i64,
    ) -> Result<Option<K>, SqlError> {
        connection.query_optional(self.select(self.index.key, "", &[]).then(query!("LIMIT 1 OFFSET :n", n))).await
    }

    fn select(&self, columns: &'static str, joins: &'static str, conditions: &[Query]) -> Query {
        let Index { table, key, .. } = *self.index;
        let range = sql(["SELECT", columns, "FROM", table, joins])
            .then(sql(["WHERE", key]))
            .then(query!(">= :lower", lower = self.lower.clone()))
            .then(sql(["AND", key]))
            .then(query!("< :upper", upper = self.upper.clone()));
        self.prefix.iter().chain(conditions).cloned().fold(range, Query::then).then(sql(["ORDER BY", key, "DESC"]))
    }
}

/// Joins pieces of SQL that have no parameters.
fn sql<const N: usize>(pieces: [&'static str; N]) -> Query {
    pieces.into_iter().map(Query::fragment).fold(Query::fragment(""), Query::then)
}
