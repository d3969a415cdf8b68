//! Requests to the store that a periodic job can do without.

use std::time::Duration;

use forebay_store::StoreError;
use tokio::time::timeout;

/// Timeout for each [`probe`].
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Awaits a request to the store that the next round repeats. Returns `None` if it fails or times out.
pub(super) async fn probe<T>(what: &str, request: impl Future<Output = Result<T, StoreError>>) -> Option<T> {
    match timeout(PROBE_TIMEOUT, request).await {
        Ok(Ok(value)) => return Some(value),
        Ok(Err(error)) => tracing::debug!(%error, "{what} failed"),
        Err(_) => tracing::debug!("{what} timed out"),
    }
    None
}
