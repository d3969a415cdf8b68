//! Divides the ready rows of a claim between tenants (CLM-10).
//!
//! The claim index sorts each range of ready rows by tenant, then by sort_key. A claim starts with the first page of
//! every range. If each range fits its page or has a single tenant, nothing else is read. Otherwise the tier is
//! *contended*, and the claim
//!
//! 1. searches a few pages of the index for tenants, skipping the rest of a backlog after each page,
//! 2. lets the DRR select a tenant for each row, and
//! 3. reads that many rows of each selected tenant.
//!
//! Invariants:
//! - The rows and statements of a claim are bounded, whatever the number of tenants and their backlogs.
//! - The rows taken from a tenant are its first ones in the tier (CLM-3).
//! - A claim is short only if the tier has no more ready rows, other than those that concurrent claims have locked.

use std::collections::BTreeMap;

use forebay_core::model::names::TenantName;

use super::candidate::{Candidate, Range, fetch_each, from_range, lock_candidates};
use super::claim::ClaimRequest;
use super::shares::{TenantShares, Tier};
use crate::engine::codes::sql;
use crate::engine::row::FromColumns;
use crate::transaction::Transaction;

/// Index entries per page of the search for tenants.
const SEARCH_PAGE_ROWS: usize = 32;
/// Pages searched per claim. Each finds at least one tenant, and the next claim continues the search.
const SEARCH_PAGES_MAX: usize = 4;
/// Reads per claim. Another read is needed when a selected tenant has fewer rows than expected.
const READS_MAX: usize = 3;
/// Backlog of a tenant whose last ready row has not been seen.
const UNKNOWN_BACKLOG: usize = usize::MAX;

/// Selects the tenant of each ready row that sorts after a given tenant.
pub(crate) const TENANTS_AFTER: &str =
    sql!(concat!("SELECT ready_tenant", from_range!("{ready}"), " AND ready_tenant > ? ORDER BY ready_tenant {limit}"));

/// Locks the first ready rows of a tenant.
pub(crate) const TENANT_ROWS: &str = lock_candidates!("{ready}", where "ready_tenant = ?");

/// The first page of each non-empty range.
#[derive(Default)]
pub(super) struct ReadyPages(Vec<(Range, Page)>);

struct Page {
    rows: Vec<Candidate>,
    /// The last tenant of the whole range, if it has more than one.
    last_tenant: Option<TenantName>,
}

impl ReadyPages {
    /// Adds the first rows of a range, along with its last tenant.
    pub(super) fn push(&mut self, range: Range, rows: Vec<Candidate>, last_tenant: Option<TenantName>) {
        let Some(first) = rows.first() else { return };
        let last_tenant = last_tenant.filter(|last| *last != first.tenant);
        self.0.push((range, Page { rows, last_tenant }));
    }

    /// Selects up to `limit` ready rows.
    pub(super) async fn select(
        self,
        tx: &mut Transaction<'_>,
        request: &ClaimRequest,
        limit: usize,
    ) -> Result<Vec<Candidate>, sqlx::Error> {
        let (preferred, fallback): (Vec<_>, Vec<_>) =
            self.0.into_iter().partition(|(range, _)| request.preference.contains(range.class));
        let mut candidates = Vec::new();
        for (tier, pages) in [(Tier::Preferred, preferred), (Tier::Fallback, fallback)] {
            let rows_max = limit - candidates.len();
            if rows_max > 0 && !pages.is_empty() {
                let (ranges, pages) = pages.into_iter().unzip();
                let (shares, queues, taken) = (&request.shares, BTreeMap::new(), Vec::new());
                let selection = Selection { shares, tier, ranges, rows_max, queues, taken };
                candidates.extend(selection.run(tx, pages, request.rows()).await?);
            }
        }
        Ok(candidates)
    }
}

/// The selection of up to `rows_max` rows from one tier.
struct Selection<'a> {
    shares: &'a TenantShares,
    tier: Tier,
    ranges: Vec<Range>,
    rows_max: usize,
    queues: BTreeMap<TenantName, Queue>,
    taken: Vec<Candidate>,
}

/// The first ready rows of one tenant.
#[derive(Default)]
struct Queue {
    /// In claim order, including those already taken.
    rows: Vec<Candidate>,
    taken: usize,
}

impl Selection<'_> {
    async fn run(
        mut self,
        tx: &mut Transaction<'_>,
        pages: Vec<Page>,
        page_rows: usize,
    ) -> Result<Vec<Candidate>, sqlx::Error> {
        let is_contended = pages.iter().any(|page| page.rows.len() == page_rows && page.last_tenant.is_some());
        let last = pages.iter().map(|page| page.last_tenant.as_ref().unwrap_or(&page.rows[0].tenant)).max().cloned();
        let mut rows = sorted(pages.into_iter().flat_map(|page| page.rows).collect());
        if is_contended {
            // Beyond this length, the merged pages may have gaps.
            rows.truncate(page_rows);
            let first_page = rows.iter().map(|row| row.tenant.clone()).collect();
            self.search(tx, first_page, last).await?;
        } else {
            for run in rows.chunk_by(|a, b| a.tenant == b.tenant) {
                self.set_backlog(&run[0].tenant, if run.len() < page_rows { run.len() } else { UNKNOWN_BACKLOG });
            }
        }
        for row in rows {
            self.queues.entry(row.tenant.clone()).or_default().rows.push(row);
        }
        // Every round fills the claim or finds that a tenant is empty.
        for round in 1.. {
            let selected = self.shares.select(self.tier, self.rows_max - self.taken.len());
            if is_contended {
                self.read(tx, &selected).await?;
            }
            selected.iter().for_each(|tenant| self.take(tenant));
            if selected.is_empty() || (is_contended && round == READS_MAX) {
                break;
            }
        }
        // If the DRR's backlogs were outdated, use the rows at hand instead of leaving executors idle.
        let spare = self.queues.into_values().flat_map(|queue| queue.rows.into_iter().skip(queue.taken));
        Ok(self.taken.into_iter().chain(spare).take(self.rows_max).collect())
    }

    /// Reports the tenants of the first page to the DRR, then continues the search, which restarts after `last`.
    async fn search(
        &self,
        tx: &mut Transaction<'_>,
        first_page: Vec<TenantName>,
        last: Option<TenantName>,
    ) -> Result<(), sqlx::Error> {
        let is_before_last = |cursor: &TenantName| Some(cursor) < last.as_ref();
        let saved = self.shares.tier(self.tier).cursor.take().filter(is_before_last);
        let mut cursor = self.report_page(&first_page, first_page.len()).max(saved);
        for _ in 0..SEARCH_PAGES_MAX {
            let Some(after) = cursor.take().filter(is_before_last) else { break };
            let mut page: Vec<TenantName> = self.fetch(tx, TENANTS_AFTER, &[(after, SEARCH_PAGE_ROWS)]).await?;
            page.sort_unstable();
            page.truncate(SEARCH_PAGE_ROWS);
            cursor = self.report_page(&page, SEARCH_PAGE_ROWS);
        }
        self.shares.tier(self.tier).cursor = cursor;
        Ok(())
    }

    /// Reports the backlogs in a sorted page to the DRR. If the page is full, returns the tenant that it cuts off.
    fn report_page(&self, page: &[TenantName], page_rows: usize) -> Option<TenantName> {
        let cut_off = page.get(page_rows - 1);
        for run in page.chunk_by(PartialEq::eq) {
            self.set_backlog(&run[0], if run.first() == cut_off { UNKNOWN_BACKLOG } else { run.len() });
        }
        cut_off.cloned()
    }

    /// Reads the queues that are too short to supply `selected`.
    async fn read(&mut self, tx: &mut Transaction<'_>, selected: &[TenantName]) -> Result<(), sqlx::Error> {
        let mut limits = BTreeMap::new();
        for tenant in selected {
            let taken = self.queues.entry(tenant.clone()).or_default().taken;
            *limits.entry(tenant.clone()).or_insert(taken) += 1;
        }
        limits.retain(|tenant, limit| self.queues[tenant].rows.len() < *limit);
        for row in sorted(self.fetch(tx, TENANT_ROWS, &Vec::from_iter(limits.clone())).await?) {
            let queue = &mut self.queues.entry(row.tenant.clone()).or_default().rows;
            if queue.len() < limits[&row.tenant] && queue.iter().all(|known| known.ordinal != row.ordinal) {
                queue.push(row);
            }
        }
        Ok(())
    }

    /// Takes the next row of `tenant`, or reports that it has none.
    fn take(&mut self, tenant: &TenantName) {
        match self.queues.get_mut(tenant).filter(|queue| queue.taken < queue.rows.len()) {
            Some(queue) => {
                self.taken.push(queue.rows[queue.taken].clone());
                queue.taken += 1;
            }
            None => self.set_backlog(tenant, 0),
        }
    }

    fn set_backlog(&self, tenant: &TenantName, rows: usize) {
        self.shares.tier(self.tier).share.set_backlog(tenant, rows);
    }

    /// Runs `sql` on every range, for each pair of a tenant and a row limit.
    async fn fetch<T: FromColumns>(
        &self,
        tx: &mut Transaction<'_>,
        sql: &'static str,
        limits: &[(TenantName, usize)],
    ) -> Result<Vec<T>, sqlx::Error> {
        let mut seeks = Vec::new();
        for (tenant, limit) in limits {
            for range in &self.ranges {
                let mut values = range.values();
                values.push(tenant).push(i64::try_from(*limit).unwrap_or(i64::MAX));
                seeks.push(values);
            }
        }
        fetch_each(&mut tx.connection, sql, seeks).await
    }
}

/// Sorts rows of several ranges in index order.
fn sorted(mut rows: Vec<Candidate>) -> Vec<Candidate> {
    rows.sort_unstable_by(|a, b| (&a.tenant, a.order()).cmp(&(&b.tenant, b.order())));
    rows
}
