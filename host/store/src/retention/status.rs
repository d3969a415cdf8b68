//! Retention status: the number of expired rows and the oldest row in each category.

use forebay_api::{RetentionCategories, RetentionCategoryStatus};
use forebay_core::model::retention::RetentionPeriods;
use forebay_core::model::time::Timestamp;

use super::RetentionCategory;
use crate::engine::connection::{Connection, database_now};
use crate::engine::values::values;
use crate::{Store, StoreError};

/// Cap on the number of expired rows counted per category.
pub const EXPIRED_COUNT_MAX: u32 = 100_000;

macro_rules! count_expired {
    ($table:literal) => {
        concat!(
            "SELECT count(*) FROM (SELECT ordinal FROM ",
            $table,
            " WHERE retention_key > ? AND retention_key < ? {limit}) AS expired"
        )
    };
}

const EXPIRED_EVENTS: &str = count_expired!("work_item");
const EXPIRED_MESSAGES: &str = count_expired!("message");

/// Dead rows have negated keys, so their oldest has the largest negative key.
const FIRST_EVENT: &str = "SELECT (SELECT {min}(retention_key) FROM work_item WHERE retention_key > 0 {min_end})";
const FIRST_MESSAGE: &str = "SELECT (SELECT {min}(retention_key) FROM message WHERE retention_key > 0 {min_end})";
const FIRST_DEAD_EVENT: &str = "SELECT (SELECT {max}(retention_key) FROM work_item WHERE retention_key < 0 {max_end})";
const FIRST_DEAD_MESSAGE: &str = "SELECT (SELECT {max}(retention_key) FROM message WHERE retention_key < 0 {max_end})";

impl Store {
    /// Returns the retention status of every category.
    pub async fn retention_stats(
        &self,
        policy: &RetentionPeriods,
        now: Timestamp,
    ) -> Result<RetentionCategories, StoreError> {
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        let now = database_now(&mut connection, self.lease_clock).await?.map_or(now, |database| database.min(now));
        Ok(RetentionCategories {
            messages: category_stats(&mut connection, RetentionCategory::Messages, policy, now).await?,
            dead_messages: category_stats(&mut connection, RetentionCategory::DeadMessages, policy, now).await?,
            events: category_stats(&mut connection, RetentionCategory::Events, policy, now).await?,
            dead_events: category_stats(&mut connection, RetentionCategory::DeadEvents, policy, now).await?,
        })
    }

    /// Returns the finish time of the oldest row in `category`.
    pub async fn oldest_finished_at(&self, category: RetentionCategory) -> Result<Option<Timestamp>, StoreError> {
        let mut reader = self.reader().await?;
        Ok(oldest(&mut reader.connection(), category).await?)
    }
}

async fn category_stats(
    connection: &mut Connection<'_>,
    category: RetentionCategory,
    policy: &RetentionPeriods,
    now: Timestamp,
) -> Result<RetentionCategoryStatus, sqlx::Error> {
    let query = if category.is_message() { EXPIRED_MESSAGES } else { EXPIRED_EVENTS };
    let overdue = match category.key_range(&policy.cutoffs(now)) {
        Some((low, high)) => {
            let values = values![low, high, EXPIRED_COUNT_MAX];
            connection.read_one(query, values).await?
        }
        None => 0,
    };
    Ok(RetentionCategoryStatus { overdue, oldest: oldest(connection, category).await? })
}

async fn oldest(
    connection: &mut Connection<'_>,
    category: RetentionCategory,
) -> Result<Option<Timestamp>, sqlx::Error> {
    let query = match category {
        RetentionCategory::Messages => FIRST_MESSAGE,
        RetentionCategory::DeadMessages => FIRST_DEAD_MESSAGE,
        RetentionCategory::Events => FIRST_EVENT,
        RetentionCategory::DeadEvents => FIRST_DEAD_EVENT,
    };
    let key: Option<i64> = connection.read_one(query, values![]).await?;
    Ok(key.map(|key| Timestamp::from_millis(key.abs())))
}
