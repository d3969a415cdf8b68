//! Divides the ready rows of a claim between tenants.
//!
//! The claim index sorts each range of ready rows by tenant, so a plain `LIMIT` would always favour the first tenants.
//! Instead, a deficit round robin (DRR) picks the tenant of each row, separately for each [`Tier`] of queue classes.
//!
//! A *range* is the part of the index for one version of a pack, work type and queue class. There are two tiers: the
//! classes that the claim prefers, and the others. The DRR lasts from claim to claim in the scheduler's `TenantShares`.
//! It picks only among tenants with a *backlog*, the number of ready rows that claims have reported.
//!
//! A claim has already read the first page of every range. If each range fits in its page or has a single tenant, the
//! pages show every tenant with ready rows, and nothing else is read. Otherwise the claim
//!
//! 1. searches a few more pages of the index for tenants, skipping the rest of a tenant's rows after each page,
//! 2. lets the DRR pick a tenant for each row, and
//! 3. reads that many rows of each picked tenant.
//!
//! Invariants:
//! - The rows and statements of a claim are bounded, whatever the number of tenants and their backlogs.
//! - Each tenant's rows in a tier are claimed in order.
//! - A claim returns fewer rows than it asked for only if all other ready rows are locked by concurrent claims,
//!   or its [`TenantShares`] limit the rows of a tenant.

use std::collections::BTreeMap;

use forebay_core::model::names::TenantName;
use forebay_sql::SqlError;

use super::candidate::{Candidate, Range};
use super::claim::ClaimRequest;
use super::shares::{TenantShares, Tier};
use crate::commit::transaction::Transaction;

/// Index entries per page of the search for tenants.
const SEARCH_PAGE_ROWS: usize = 32;
/// Pages searched per claim. Each finds at least one tenant, and the next claim continues the search.
const SEARCH_PAGES_MAX: usize = 4;
/// Maximum number of times that a claim reads the picked tenants. It reads again if one has fewer rows than expected.
const READS_MAX: usize = 3;
/// The backlog that is reported to the DRR for a tenant whose rows continue beyond the end of a page.
const UNKNOWN_BACKLOG: usize = usize::MAX;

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
    ) -> Result<Vec<Candidate>, SqlError> {
        let (preferred, fallback): (Vec<_>, Vec<_>) =
            self.0.into_iter().partition(|(range, _)| request.preference.contains(range.class));
        let mut candidates = Vec::new();
        for (tier, pages) in [(Tier::Preferred, preferred), (Tier::Fallback, fallback)] {
            let rows_max = limit - candidates.len();
            if rows_max > 0 && !pages.is_empty() {
                let (ranges, pages) = pages.into_iter().unzip();
                let shares = &request.shares;
                let queues = BTreeMap::new();
                let taken = Vec::new();
                let selection = Selection { shares, tier, ranges, rows_max, queues, taken };
                candidates.extend(selection.complete(tx, pages, request.rows()).await?);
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
    async fn complete(
        mut self,
        tx: &mut Transaction<'_>,
        pages: Vec<Page>,
        page_rows: usize,
    ) -> Result<Vec<Candidate>, SqlError> {
        // A full page of a range with several tenants may hide some of them.
        let needs_search = pages.iter().any(|page| page.rows.len() == page_rows && page.last_tenant.is_some());
        let last = pages.iter().map(|page| page.last_tenant.as_ref().unwrap_or(&page.rows[0].tenant)).max().cloned();
        let mut rows = sorted(pages.into_iter().flat_map(|page| page.rows).collect());
        if needs_search {
            // Only the first `page_rows` merged rows are certain to be consecutive in index order.
            rows.truncate(page_rows);
            let first_page = rows.iter().map(|row| row.tenant.clone()).collect();
            self.search(tx, first_page, last).await?;
        } else {
            // The pages show every tenant. One that has filled a page may have more rows than it shows.
            for group in rows.chunk_by(|a, b| a.tenant == b.tenant) {
                self.set_backlog(&group[0].tenant, if group.len() < page_rows { group.len() } else { UNKNOWN_BACKLOG });
            }
        }
        for row in rows {
            self.queues.entry(row.tenant.clone()).or_default().rows.push(row);
        }
        // The loop ends, because every round either fills the claim or removes an empty tenant from the DRR.
        for round in 1.. {
            let selected = self.shares.select(self.tier, self.rows_max - self.taken.len());
            if needs_search {
                self.read(tx, &selected).await?;
            }
            selected.iter().for_each(|tenant| self.take(tenant));
            if selected.is_empty() || (needs_search && round == READS_MAX) {
                break;
            }
        }
        // If the DRR's backlogs were outdated, use the rows at hand instead of leaving executors idle.
        for (tenant, queue) in self.queues {
            if self.taken.len() >= self.rows_max {
                break;
            }
            let spare = queue.rows.into_iter().take(self.shares.rows_max(&tenant)).skip(queue.taken);
            let room = self.rows_max - self.taken.len();
            self.taken.extend(spare.take(room));
        }
        Ok(self.taken)
    }

    /// Reports the tenants of the first page to the DRR, then searches for more from where the previous claim stopped.
    /// Once the search has reached the `last` tenant, the next claim starts from the beginning.
    async fn search(
        &self,
        tx: &mut Transaction<'_>,
        first_page: Vec<TenantName>,
        last: Option<TenantName>,
    ) -> Result<(), SqlError> {
        let is_before_last = |cursor: &TenantName| Some(cursor) < last.as_ref();
        let saved = self.shares.tier(self.tier).cursor.take().filter(is_before_last);
        let mut cursor = self.report_page(&first_page, first_page.len()).max(saved);
        for _ in 0..SEARCH_PAGES_MAX {
            let Some(after) = cursor.take().filter(is_before_last) else { break };
            let pages = self.ranges.iter().map(|range| range.tenants_after(&after, SEARCH_PAGE_ROWS));
            let mut page: Vec<TenantName> = tx.connection.query_all(pages).await?;
            page.sort_unstable();
            page.truncate(SEARCH_PAGE_ROWS);
            cursor = self.report_page(&page, SEARCH_PAGE_ROWS);
        }
        if cursor.as_ref().is_some_and(is_before_last) {
            self.shares.set_search_unfinished();
        }
        self.shares.tier(self.tier).cursor = cursor;
        Ok(())
    }

    /// Reports the backlogs in a sorted page to the DRR. If the page is full, returns its last tenant.
    fn report_page(&self, page: &[TenantName], page_rows: usize) -> Option<TenantName> {
        let cut_off = page.get(page_rows - 1);
        for group in page.chunk_by(PartialEq::eq) {
            self.set_backlog(&group[0], if group.first() == cut_off { UNKNOWN_BACKLOG } else { group.len() });
        }
        cut_off.cloned()
    }

    /// Reads more rows of the tenants that occur in `selected` more often than their queues have rows left.
    async fn read(&mut self, tx: &mut Transaction<'_>, selected: &[TenantName]) -> Result<(), SqlError> {
        let mut limits = BTreeMap::new();
        for tenant in selected {
            let taken = self.queues.entry(tenant.clone()).or_default().taken;
            *limits.entry(tenant.clone()).or_insert(taken) += 1;
        }
        limits.retain(|tenant, limit| self.queues[tenant].rows.len() < *limit);
        let mut queries = Vec::new();
        for (tenant, limit) in &limits {
            queries.extend(self.ranges.iter().map(|range| range.lock_ready_of(tenant, *limit)));
        }
        for row in sorted(tx.connection.query_all(queries).await?) {
            let queue = &mut self.queues.entry(row.tenant.clone()).or_default().rows;
            if queue.len() < limits[&row.tenant] && queue.iter().all(|known| known.ordinal != row.ordinal) {
                queue.push(row);
            }
        }
        Ok(())
    }

    /// Takes the next row of `tenant`, or reports that it has none.
    ///
    /// A tenant that has reached its limit for this claim is reported as empty too, so that the DRR picks others. A
    /// scheduler sets such limits when it claims for slots of which each tenant may only use some.
    fn take(&mut self, tenant: &TenantName) {
        let rows_max = self.shares.rows_max(tenant);
        match self.queues.get_mut(tenant).filter(|queue| queue.taken < queue.rows.len().min(rows_max)) {
            Some(queue) => {
                self.taken.push(queue.rows[queue.taken].clone());
                queue.taken += 1;
            }
            None => self.set_backlog(tenant, 0),
        }
    }

    fn set_backlog(&self, tenant: &TenantName, rows: usize) {
        let rows = rows.min(self.shares.rows_max(tenant));
        self.shares.tier(self.tier).share.set_backlog(tenant, rows);
    }
}

/// Sorts rows of several ranges in index order.
fn sorted(mut rows: Vec<Candidate>) -> Vec<Candidate> {
    rows.sort_unstable_by(|a, b| (&a.tenant, a.order()).cmp(&(&b.tenant, b.order())));
    rows
}
