//! Retention status: the number of expired rows and the oldest row in each category.

use forebay_api::{RetentionCategories, RetentionCategoryStatus};
use forebay_core::model::retention::RetentionPeriods;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, SqlError, database_now, query};

use super::RetentionCategory;
use crate::{Store, StoreError};

/// Cap on the number of expired rows counted per category.
pub const EXPIRED_COUNT_MAX: u32 = 100_000;

const EXPIRED_EVENTS: &str = "
    SELECT count(*) FROM (
        SELECT ordinal FROM work_item WHERE retention_key > :low AND retention_key < :high LIMIT :limit
    ) AS expired";

const EXPIRED_MESSAGES: &str = "
    SELECT count(*) FROM (
        SELECT ordinal FROM message WHERE retention_key > :low AND retention_key < :high LIMIT :limit
    ) AS expired";

impl Store {
    /// Returns the retention status of every category.
    pub async fn retention_stats(
        &self,
        policy: &RetentionPeriods,
        now: Timestamp,
    ) -> Result<RetentionCategories, StoreError> {
        let mut pooled = self.read_connection().await?;
        let mut connection = pooled.connection();
        let now = database_now(&mut connection, self.lease_clock).await?.map_or(now, |database| database.min(now));
        Ok(RetentionCategories {
            messages: category_stats(&mut connection, RetentionCategory::Messages, policy, now).await?,
            failed_messages: category_stats(&mut connection, RetentionCategory::DeadMessages, policy, now).await?,
            events: category_stats(&mut connection, RetentionCategory::Events, policy, now).await?,
            failed_events: category_stats(&mut connection, RetentionCategory::DeadEvents, policy, now).await?,
        })
    }

    /// Returns the finish time of the oldest row in `category`.
    pub async fn oldest_finished_at(&self, category: RetentionCategory) -> Result<Option<Timestamp>, StoreError> {
        let mut pooled = self.read_connection().await?;
        Ok(oldest(&mut pooled.connection(), category).await?)
    }
}

async fn category_stats(
    connection: &mut Connection<'_>,
    category: RetentionCategory,
    policy: &RetentionPeriods,
    now: Timestamp,
) -> Result<RetentionCategoryStatus, SqlError> {
    let limit = EXPIRED_COUNT_MAX;
    let overdue = match category.key_range(&policy.cutoffs(now)) {
        Some((low, high)) if category.is_message() => {
            connection.query_one(query!(EXPIRED_MESSAGES, low, high, limit)).await?
        }
        Some((low, high)) => connection.query_one(query!(EXPIRED_EVENTS, low, high, limit)).await?,
        None => 0,
    };
    Ok(RetentionCategoryStatus { overdue, oldest: oldest(connection, category).await? })
}

async fn oldest(connection: &mut Connection<'_>, category: RetentionCategory) -> Result<Option<Timestamp>, SqlError> {
    // Dead rows have negated keys, so their oldest has the largest negative key.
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
        RetentionCategory::DeadEvents => {
            query!("SELECT (SELECT {max}(retention_key) FROM work_item WHERE retention_key < 0)")
        }
    };
    let key: Option<i64> = connection.query_one(query).await?;
    Ok(key.map(|key| Timestamp::from_millis(key.abs())))
}
