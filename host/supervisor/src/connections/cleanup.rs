//! The background task that [cleans up](Credentials::clean_up) after connections whose work has ended.
//!
//! Every host runs it. It learns of such connections from the host's cache, and so makes no query while there is none.

use std::sync::Arc;
use std::time::Duration;

use forebay_platform::env;
use forebay_tenants::Credentials;

/// Pause after a round without progress, as during a hold or an outage of the store.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the task is aborted. Each round does one page for each connection, so that a large one delays no other.
pub(crate) async fn run(credentials: Arc<Credentials>) {
    loop {
        let mut has_progressed = false;
        for (tenant, id) in credentials.unclean_connections().await {
            match credentials.clean_up(&tenant, &id).await {
                Ok(is_progress) => has_progressed |= is_progress,
                Err(error) => {
                    tracing::warn!(%tenant, connection = %id, %error, "failed to clean up a connection; will retry");
                    env::sleep(RETRY_INTERVAL).await;
                }
            }
        }
        if !has_progressed {
            env::sleep(RETRY_INTERVAL).await;
        }
    }
}
