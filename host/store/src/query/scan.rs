//! Bounded descending index scans.
//!
//! A [`Scan`] names its index, so its cost does not depend on the query planner. It is narrowed to a window of at most
//! [`SCAN_ROWS_MAX`] entries before any other condition is evaluated.

use crate::StoreError;
use crate::engine::connection::Connection;
use crate::engine::row::FromColumns;
use crate::engine::values::{Value, Values, values};

/// Maximum number of rows scanned for one page.
pub const SCAN_ROWS_MAX: i64 = 20_000;

/// An index that can drive a listing.
pub(crate) struct Index {
    /// The table being listed, which the key refers to.
    pub(crate) listed: &'static str,
    /// The indexed table and its index hint, for SQLite.
    pub(crate) sqlite: &'static str,
    /// The same for the MySQL family.
    pub(crate) mysql: &'static str,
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

/// A conjunction of SQL conditions and their parameters.
#[derive(Default)]
pub(crate) struct Conditions {
    sql: String,
    values: Vec<Value>,
}

impl Conditions {
    /// Adds `condition` if there is a value, which is bound to each of its placeholders.
    pub(crate) fn and(mut self, condition: &str, value: Option<impl Into<Value>>) -> Self {
        if let Some(value) = value {
            self.sql.extend([" AND ", condition]);
            self.values.extend(std::iter::repeat_n(value.into(), condition.matches('?').count()));
        }
        self
    }
}

/// A key range of an index.
pub(crate) struct Scan {
    index: &'static Index,
    /// Conditions on the index columns that precede the key.
    prefix: Conditions,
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
        Self { index, prefix: Conditions::default(), lower: lower.into(), upper: upper.into() }
    }

    /// Fixes an index column that precedes the key.
    pub(crate) fn with_prefix(self, condition: &str, value: impl Into<Value>) -> Self {
        Self { prefix: self.prefix.and(condition, Some(value)), ..self }
    }

    /// Narrows the scan to the window that follows the row `after`. Returns the cursor of the next window, if any.
    pub(crate) async fn narrow<Id: FromColumns + Into<Value> + Copy>(
        &mut self,
        connection: &mut Connection<'_>,
        after: Option<Id>,
        conditions: &Conditions,
    ) -> Result<Option<Id>, StoreError> {
        if let Some(after) = after {
            self.upper = match self.index.kind {
                KeyKind::Id => after.into(),
                KeyKind::AllOrdinals | KeyKind::SomeOrdinals => self.ordinal(connection, after.into()).await?.into(),
            };
        }
        if conditions.sql.is_empty() {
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
            KeyKind::AllOrdinals => self.nth_key::<i64>(connection, 0).await?.map(|top| top + 1 - SCAN_ROWS_MAX),
            KeyKind::SomeOrdinals => self.nth_key(connection, SCAN_ROWS_MAX - 1).await?,
        };
        let Some(floor) = floor.filter(|floor| *floor > 0) else { return Ok(None) };
        self.lower = floor.into();
        let sql = format!("SELECT id FROM {} WHERE ordinal >= ? ORDER BY ordinal LIMIT 1", self.index.listed);
        Ok(connection.read_optional(&sql, values![floor]).await?)
    }

    /// Returns the ordinal of a listed row. A missing row is an error, because ending the listing would hide matches.
    pub(crate) async fn ordinal(&self, connection: &mut Connection<'_>, id: Value) -> Result<i64, StoreError> {
        let listed = self.index.listed;
        let sql = format!("SELECT ordinal FROM {listed} WHERE id = ?");
        connection.read_optional(&sql, values![id]).await?.ok_or_else(|| {
            StoreError::Rejected(format!("the {listed} at the page cursor no longer exists: restart the search"))
        })
    }

    /// Returns the first `limit` rows that match `conditions`.
    pub(crate) async fn fetch<T: FromColumns>(
        &self,
        connection: &mut Connection<'_>,
        columns: &str,
        joins: &str,
        conditions: &Conditions,
        limit: i64,
    ) -> Result<Vec<T>, sqlx::Error> {
        let (sql, mut values) = self.query(connection, columns, joins, conditions);
        values.push(limit);
        let sql = format!("{sql} {{limit}}");
        connection.read_all(&sql, values).await
    }

    async fn nth_key<K: FromColumns>(&self, connection: &mut Connection<'_>, n: i64) -> Result<Option<K>, sqlx::Error> {
        let (sql, values) = self.query(connection, self.index.key, "", &Conditions::default());
        connection.read_optional(&format!("{sql} LIMIT 1 OFFSET {n}"), values).await
    }

    fn query(
        &self,
        connection: &Connection<'_>,
        columns: &str,
        joins: &str,
        conditions: &Conditions,
    ) -> (String, Values) {
        let Index { sqlite, mysql, key, .. } = *self.index;
        // PostgreSQL has no index hints.
        let table = connection.engine().select(sqlite, mysql, key.split('.').next().unwrap_or(key));
        let sql = format!(
            "SELECT {columns} FROM {table} {joins} WHERE {key} >= ? AND {key} < ?{}{} ORDER BY {key} DESC",
            self.prefix.sql, conditions.sql
        );
        let mut values = values![self.lower.clone(), self.upper.clone()];
        for value in self.prefix.values.iter().chain(&conditions.values) {
            values.push(value.clone());
        }
        (sql, values)
    }
}
