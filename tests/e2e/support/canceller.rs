//! Background task that cancels random scheduled messages through random hosts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use http::StatusCode;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::task::JoinHandle;

use crate::support::admin::AdminClient;

/// Delay between cancellations, in milliseconds.
const PAUSE_MS: std::ops::Range<u64> = 20..120;
/// Needed because a paused host never responds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Handle to the running task.
pub(crate) struct Canceller {
    task: JoinHandle<BTreeMap<String, Timestamp>>,
    stop: Arc<AtomicBool>,
}

impl Canceller {
    /// Starts cancelling messages through `hosts`.
    pub(crate) fn start(hosts: Vec<AdminClient>, seed: u64) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let task = env::spawn("canceller", cancel_loop(hosts, StdRng::seed_from_u64(seed), Arc::clone(&stop)));
        Self { task, stop }
    }

    /// Stops the task. Returns the ID and acknowledgement time of each successful cancellation.
    pub(crate) async fn stop(self) -> anyhow::Result<BTreeMap<String, Timestamp>> {
        self.stop.store(true, Ordering::Relaxed);
        Ok(self.task.await?)
    }
}

async fn cancel_loop(hosts: Vec<AdminClient>, mut rng: StdRng, stop: Arc<AtomicBool>) -> BTreeMap<String, Timestamp> {
    let mut acknowledged = BTreeMap::new();
    while !stop.load(Ordering::Relaxed) {
        env::sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
        let host = *hosts.choose(&mut rng).expect("no hosts given");
        let Some(scheduled) = with_timeout(host.get("/api/v1/messages?limit=100&state=scheduled")).await else {
            continue;
        };
        let ids: Vec<&str> =
            scheduled["items"].as_array().into_iter().flatten().filter_map(|item| item["id"].as_str()).collect();
        let Some(id) = ids.choose(&mut rng) else { continue };
        // The cancellation may go to a different host than the listing.
        let host = *hosts.choose(&mut rng).expect("no hosts given");
        if let Some(response) = with_timeout(host.post(&format!("/api/v1/messages/{id}/cancel"), json!({}))).await
            && response.status == StatusCode::OK
        {
            acknowledged.insert((*id).to_owned(), Env::system().now());
        }
    }
    acknowledged
}

/// Returns `None` if the request fails or times out.
async fn with_timeout<T>(request: impl Future<Output = anyhow::Result<T>>) -> Option<T> {
    tokio::time::timeout_at(env::deadline(REQUEST_TIMEOUT), request).await.ok()?.ok()
}
