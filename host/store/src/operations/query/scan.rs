//! The search behind the lists of Events, runs, messages and audit entries: any combination of filters, newest first.
//!
//! Each filter has a [`Source`]: an index that lists the rows which may match it. A search reads the next few entries of
//! every source, and loads the rows of the one that reaches furthest back, which is the most selective there. All filters
//! are then checked on those rows. The cost therefore follows the rarest filter, and depends neither on the size of the
//! history nor on the query planner's statistics.

use std::collections::BTreeSet;

use forebay_sql::{Connection, Engine, Query, ReadBatch, Row, SqlError, Value, query};

use super::inspect::Page;

/// Maximum number of rows that one page checks. Only a combination of common filters that rarely match together reaches it.
pub const SCAN_ROWS_MAX: i64 = 20_000;

/// Limit of an unsorted lookup. A filter with more matches is common enough to be served by the other sources.
pub(crate) const LOOKUP_ROWS_MAX: usize = 5_000;

/// Rows with their positions.
type Matches<L> = Vec<(<L as Listing>::Position, <L as Listing>::Item)>;

/// A kind of row that [`search`] can list, together with the filters that the rows must match.
pub(crate) trait Listing {
    /// A row's place in the order of time.
    type Position: Ord + Copy + Send + Sync;
    type Item: Send;

    /// Selects the last `limit` positions of `range` that precede `before`.
    fn read(engine: Engine, range: &Range, before: Self::Position, limit: usize) -> Query;

    /// Decodes a row of a source. A lookup may have rows without a position, which only count towards its limit.
    fn position(row: &Row) -> Result<Option<Self::Position>, SqlError>;

    /// Loads the rows at these positions that match all filters, in any order.
    fn load(
        &self,
        connection: &mut Connection<'_>,
        positions: Vec<Self::Position>,
    ) -> impl Future<Output = Result<Matches<Self>, SqlError>> + Send;
}

/// A part of an index that is in the order of time.
pub(crate) struct Range {
    /// The table, followed by the hint for the index.
    pub(crate) table: &'static str,
    /// The index's first column with its value, unless the index begins with `key`.
    pub(crate) prefix: Option<(&'static str, Value)>,
    /// The column that orders the range.
    pub(crate) key: &'static str,
}

/// Lists at least the rows that match one filter: those of all its ranges and lookups.
#[derive(Default)]
pub(crate) struct Source {
    pub(crate) ranges: Vec<Range>,
    /// Queries whose results are in any order, each limited to [`LOOKUP_ROWS_MAX`] rows.
    pub(crate) lookups: Vec<Query>,
}

impl From<Range> for Source {
    fn from(range: Range) -> Self {
        Self { ranges: vec![range], lookups: Vec::new() }
    }
}

impl Range {
    /// Selects the last `limit` keys below `end` as `id`.
    pub(crate) fn ids_below(&self, engine: Engine, end: impl Into<Value>, limit: usize) -> Query {
        sql(["SELECT", self.key, "AS id"])
            .then(self.below(engine, end))
            .then(self.newest_first(engine))
            .then(query!("LIMIT :limit", limit))
    }

    /// Returns the `FROM` and `WHERE` clauses for the entries whose key is below `end`.
    pub(crate) fn below(&self, engine: Engine, end: impl Into<Value>) -> Query {
        let end = query!(":end", end = end.into());
        let from = sql(["FROM", self.table, "WHERE"]);
        let Some((column, value)) = &self.prefix else { return from.then(sql([self.key, "<"])).then(end) };
        let value = query!(":value", value = value.clone());
        if engine != Engine::Postgres {
            return from.then(sql([column, "="])).then(value).then(sql(["AND", self.key, "<"])).then(end);
        }
        // PostgreSQL has no index hints. Given an equality, it may walk any index that is ordered by time and filter
        // the rows, which is slow for a value that is rare or old. These bounds select the same rows, but they and
        // their `ORDER BY` fit only the intended index.
        from.then(sql([column, ">="]))
            .then(value.clone())
            .then(sql(["AND (", column, ",", self.key, ") < ("]))
            .then(value)
            .then(sql([","]))
            .then(end)
            .then(sql([")"]))
    }

    /// Returns the `ORDER BY` clause that goes with [`Self::below`].
    pub(crate) fn newest_first(&self, engine: Engine) -> Query {
        match &self.prefix {
            Some((column, _)) if engine == Engine::Postgres => sql(["ORDER BY", column, "DESC,", self.key, "DESC"]),
            Some(_) | None => sql(["ORDER BY", self.key, "DESC"]),
        }
    }
}

/// A [`Source`] whose lookups have been made.
struct OpenSource<P> {
    ranges: Vec<Range>,
    found: BTreeSet<P>,
}

/// Returns the newest `limit` matches within `bounds`. `everything` is used if none of `sources` can be.
pub(crate) async fn search<L: Listing>(
    connection: &mut Connection<'_>,
    listing: &L,
    sources: Vec<Source>,
    everything: Vec<Range>,
    mut bounds: std::ops::Range<L::Position>,
    limit: usize,
) -> Result<Page<L::Item, L::Position>, SqlError> {
    let mut sources = open::<L>(connection, sources).await?;
    if sources.is_empty() {
        sources.push(OpenSource { ranges: everything, found: BTreeSet::new() });
    }
    let mut items = Vec::new();
    let mut budget = SCAN_ROWS_MAX as usize;
    // One more candidate shows whether a full page is the last. A list of runs also reads its cursor's Event again.
    let mut count = limit + 2;
    while !bounds.is_empty() {
        let candidates = next_candidates::<L>(connection, &sources, &bounds, count).await?;
        // `None` if the source has ended, in which case these are the last candidates.
        let last = candidates.get(count - 1).copied();
        let mut matches = listing.load(connection, candidates).await?;
        matches.sort_by_key(|(position, _)| std::cmp::Reverse(*position));
        let is_last_page = last.is_none() && items.len() + matches.len() <= limit;
        for (position, item) in matches {
            items.push(item);
            if items.len() == limit && !is_last_page {
                return Ok(Page { items, next: Some(position) });
            }
        }
        let Some(last) = last else { break };
        budget -= count;
        if budget == 0 {
            return Ok(Page { items, next: Some(last) });
        }
        bounds.end = last;
        // The candidates did not fill the page, so matches are sparse, and larger batches save round trips.
        count = (count * 4).min(LOOKUP_ROWS_MAX).min(budget);
    }
    Ok(Page { items, next: None })
}

/// Makes the lookups, and drops the sources for which one has reached its limit, since they may be incomplete. Their
/// filters are still checked on the loaded rows.
async fn open<L: Listing>(
    connection: &mut Connection<'_>,
    sources: Vec<Source>,
) -> Result<Vec<OpenSource<L::Position>>, SqlError> {
    let mut opened = Vec::new();
    for Source { ranges, lookups } in sources {
        let found = connection.query(lookups).await?.all(L::position)?;
        if found.len() < LOOKUP_ROWS_MAX {
            opened.push(OpenSource { ranges, found: found.into_iter().flatten().collect() });
        }
    }
    Ok(opened)
}

/// Returns the next `count` entries of the most selective source, newest first, or fewer if it ends there. A position is
/// repeated if the source has several entries for it.
async fn next_candidates<L: Listing>(
    connection: &mut Connection<'_>,
    sources: &[OpenSource<L::Position>],
    bounds: &std::ops::Range<L::Position>,
    count: usize,
) -> Result<Vec<L::Position>, SqlError> {
    let engine = connection.engine();
    let mut reads = ReadBatch::default();
    let mut handles = Vec::new();
    for source in sources {
        handles.push(reads.add(source.ranges.iter().map(|range| L::read(engine, range, bounds.end, count))));
    }
    let results = reads.fetch(connection).await?;
    let mut lists = Vec::new();
    for (source, handle) in sources.iter().zip(handles) {
        let mut list = Vec::from_iter(results.read_with(handle, L::position)?.into_iter().flatten());
        list.extend(&source.found);
        list.retain(|position| bounds.contains(position));
        list.sort_unstable_by(|left, right| right.cmp(left));
        list.truncate(count);
        lists.push(list);
    }
    // A list that has ended is the shortest. Among full ones, that which reaches furthest back is the most selective.
    Ok(lists.into_iter().min_by_key(|list| (list.len(), list.last().copied())).unwrap_or_default())
}

/// Returns `true` if a filter is not set, or has this value.
pub(crate) fn admits<T: PartialEq>(filter: &Option<T>, value: Option<&T>) -> bool {
    filter.is_none() || filter.as_ref() == value
}

/// Joins pieces of SQL that have no parameters.
pub(crate) fn sql<const N: usize>(pieces: [&'static str; N]) -> Query {
    pieces.into_iter().map(Query::fragment).fold(Query::fragment(""), Query::then)
}
