//! A loopback HTTP destination whose behavior is selected by the URL path:
//!
//! - `ok` returns 200.
//! - `hold` blocks until [`Receiver::release`] is called.
//! - `fail` returns 500, `gone` returns 410 and `drop` hangs up, until [`Receiver::recover`] is called.
//! - `busy` returns 429 with `Retry-After`.
//! - `reject` returns 400.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use forebay_core::model::ids::MessageId;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Clock, ManualClock};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};

use super::TIMEOUT;

/// A receiver that runs until the test ends.
pub(super) struct Receiver {
    pub(super) address: SocketAddr,
    pub(super) received: mpsc::UnboundedReceiver<(MessageId, Timestamp)>,
    shared: Arc<Shared>,
}

struct Shared {
    clock: Arc<ManualClock>,
    received: mpsc::UnboundedSender<(MessageId, Timestamp)>,
    /// Number of hanging requests, or `None` after release.
    hanging: watch::Sender<Option<u32>>,
    is_failing: AtomicBool,
}

impl Receiver {
    pub(super) async fn start(clock: Arc<ManualClock>) -> Self {
        let (sender, received) = mpsc::unbounded_channel();
        let hanging = watch::Sender::new(Some(0));
        let shared = Arc::new(Shared { clock, received: sender, hanging, is_failing: AtomicBool::new(true) });
        let router = Router::new().route("/{behavior}", post(handle)).with_state(Arc::clone(&shared));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        env::spawn("test receiver", async move { axum::serve(listener, router).await });
        Self { address, received, shared }
    }

    /// Waits for the next delivered message.
    pub(super) async fn next(&mut self) -> MessageId {
        self.next_with_time().await.0
    }

    /// Waits for the next delivered message and returns its id and arrival time.
    pub(super) async fn next_with_time(&mut self) -> (MessageId, Timestamp) {
        let received = tokio::time::timeout_at(env::deadline(TIMEOUT), self.received.recv());
        received.await.expect("timed out waiting for a message").unwrap()
    }

    /// Waits for the next `count` messages and returns their ids, sorted.
    pub(super) async fn next_sorted(&mut self, count: usize) -> Vec<MessageId> {
        let mut ids = Vec::new();
        while ids.len() < count {
            ids.push(self.next().await);
        }
        ids.sort();
        ids
    }

    /// Waits until exactly `count` requests are hanging.
    pub(super) async fn wait_for_hanging(&self, count: u32) {
        let mut hanging = self.shared.hanging.subscribe();
        let wait = hanging.wait_for(|hanging| *hanging == Some(count));
        let is_reached = tokio::time::timeout_at(env::deadline(TIMEOUT), wait).await.is_ok();
        assert!(is_reached, "{:?} requests hang instead of {count}", self.hanging());
    }

    pub(super) fn hanging(&self) -> Option<u32> {
        *self.shared.hanging.borrow()
    }

    pub(super) fn release(&self) {
        self.shared.hanging.send_replace(None);
    }

    pub(super) fn recover(&self) {
        self.shared.is_failing.store(false, Ordering::SeqCst);
    }
}

async fn handle(Path(behavior): Path<String>, State(shared): State<Arc<Shared>>, headers: HeaderMap) -> Response {
    let id = headers["webhook-id"].to_str().unwrap().rsplit(':').next().unwrap().parse().unwrap();
    match behavior.as_str() {
        "hold" => {
            let mut hanging = shared.hanging.subscribe();
            shared.hanging.send_modify(|hanging| *hanging = hanging.map(|hanging| hanging + 1));
            hanging.wait_for(Option::is_none).await.unwrap();
        }
        "fail" if shared.is_failing.load(Ordering::SeqCst) => return StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        "gone" if shared.is_failing.load(Ordering::SeqCst) => return StatusCode::GONE.into_response(),
        // Unwinding ends the connection's task without a panic message.
        "drop" if shared.is_failing.load(Ordering::SeqCst) => std::panic::resume_unwind(Box::new(())),
        "busy" => return (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "30")]).into_response(),
        "reject" => return StatusCode::BAD_REQUEST.into_response(),
        _ => {}
    }
    // The test may have finished and dropped the receiver.
    let _ = shared.received.send((id, shared.clock.now()));
    StatusCode::OK.into_response()
}
