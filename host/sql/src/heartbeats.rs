//! Finds out whether a host is running on a database server, for the commands that need it to themselves.

use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_platform::env;

use crate::{Connection, SqlError, query};

const LAST_HEARTBEAT: &str = "SELECT live_until FROM host WHERE live_until > {now} ORDER BY live_until DESC LIMIT 1";

/// Interval and number of the checks for whether a heartbeat is being renewed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const POLLS_MAX: u32 = 240;

/// Returns `true` if a host renews its heartbeat. A recent backup or a killed host leaves heartbeats that have yet to
/// expire, so this waits until one is renewed or all have expired.
///
/// # Errors
///
/// Fails if the table of hosts cannot be read.
pub async fn is_host_running(connection: &mut Connection<'_>) -> Result<bool, SqlError> {
    let first: Option<Timestamp> = connection.query_optional(query!(LAST_HEARTBEAT)).await?;
    for _ in 0..POLLS_MAX {
        let last: Option<Timestamp> = connection.query_optional(query!(LAST_HEARTBEAT)).await?;
        if last.is_none() || last != first {
            return Ok(last.is_some());
        }
        env::sleep(POLL_INTERVAL).await;
    }
    Ok(false)
}
