//! Retention status: the oldest row in each category, and the number of rows that have expired but still exist, which
//! the API calls *overdue*.
//!
//! The queries use two indexed, generated columns. `retention_key` is the finish time of a row. It is negated for
//! failed (*dead*) rows, which have their own retention period. `journal_key` is the finish time of a successful run
//! that still has its journal of recorded steps, which expires before the run does.

use forebay_api::{RetentionCategories, RetentionCategoryStatus};
use forebay_core::model::retention::{RetentionCutoffs, RetentionPeriods};
use forebay_core::model::time::Timestamp;
use forebay_sql::query;

use super::RetentionCategory;
use crate::StoreError;
use crate::handles::Retention;

/// Cap on the number of expired rows counted per category.
pub const EXPIRED_COUNT_MAX: u32 = 100_000;

/// An Event expires with its first WorkItem. Its other WorkItems have no `retention_key`, so each Event counts once.
const EXPIRED_EVENTS: &str = "
    SELECT count(*) FROM (
        SELECT ordinal FROM work_item WHERE retention_key > :low AND retention_key < :high LIMIT :limit
    ) AS expired";

const EXPIRED_MESSAGES: &str = "
    SELECT count(*) FROM (
        SELECT ordinal FROM message WHERE retention_key > :low AND retention_key < :high LIMIT :limit
    ) AS expired";

const EXPIRED_JOURNALS: &str = "
    SELECT count(*) FROM (
        SELECT ordinal FROM work_item WHERE journal_key > :low AND journal_key < :high LIMIT :limit
    ) AS expired";

impl Retention<'_> {
    /// Returns the retention status of every category.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn stats(self, policy: &RetentionPeriods, now: Timestamp) -> Result<RetentionCategories, StoreError> {
        // Like the cleanup itself, this goes by the earliest of the clocks, in case one of them is fast.
        let cutoffs = policy.cutoffs(self.store.retention_time(now).await?);
        Ok(RetentionCategories {
            messages: self.category_stats(RetentionCategory::Messages, &cutoffs).await?,
            failed_messages: self.category_stats(RetentionCategory::DeadMessages, &cutoffs).await?,
            events: self.category_stats(RetentionCategory::Events, &cutoffs).await?,
            journals: self.category_stats(RetentionCategory::Journals, &cutoffs).await?,
            failed_events: self.category_stats(RetentionCategory::DeadEvents, &cutoffs).await?,
        })
    }

    async fn category_stats(
        self,
        category: RetentionCategory,
        cutoffs: &RetentionCutoffs,
    ) -> Result<RetentionCategoryStatus, StoreError> {
        let limit = EXPIRED_COUNT_MAX;
        let overdue = match category.key_range(cutoffs) {
            Some((low, high)) if category.is_message() => {
                self.store.query_one(query!(EXPIRED_MESSAGES, low, high, limit)).await?
            }
            Some((low, high)) if category == RetentionCategory::Journals => {
                self.store.query_one(query!(EXPIRED_JOURNALS, low, high, limit)).await?
            }
            Some((low, high)) => self.store.query_one(query!(EXPIRED_EVENTS, low, high, limit)).await?,
            // This category is kept forever.
            None => 0,
        };
        Ok(RetentionCategoryStatus { overdue, oldest: self.oldest_finished_at(category).await? })
    }

    /// Returns the finish time of the oldest row in `category`.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn oldest_finished_at(self, category: RetentionCategory) -> Result<Option<Timestamp>, StoreError> {
        // Dead rows have negated keys, so their oldest has the largest negative key. `{min}` and `{max}` read one end
        // of an index range. They need a subquery, because they become `ORDER BY .. LIMIT 1` on PostgreSQL.
        let query = match category {
            RetentionCategory::Messages => {
                query!("SELECT (SELECT {min}(retention_key) FROM message WHERE retention_key > 0)")
            }
            RetentionCategory::DeadMessages => {
                query!("SELECT (SELECT {max}(retention_key) FROM message WHERE retention_key < 0)")
            }
            RetentionCategory::Events => {
                query!("SELECT (SELECT {min}(retention_key) FROM work_item WHERE retention_key > 0)")
            }
            RetentionCategory::Journals => {
                query!("SELECT (SELECT {min}(journal_key) FROM work_item WHERE journal_key > 0)")
            }
            RetentionCategory::DeadEvents => {
                query!("SELECT (SELECT {max}(retention_key) FROM work_item WHERE retention_key < 0)")
            }
        };
        let key: Option<i64> = self.store.query_one(query).await?;
        Ok(key.map(|key| Timestamp::from_millis(key.abs())))
    }
}
