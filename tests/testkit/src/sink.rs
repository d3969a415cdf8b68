//! The *sink*: an HTTP server that stands in for a destination, and records its requests for later assertions.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use super::receiver::{ReceivedRequest, Receiver, Reply};

/// Records every request and responds with a configurable [`Reply`].
pub struct Sink {
    receiver: Receiver,
    state: Arc<Mutex<State>>,
}

struct State {
    received: Vec<ReceivedRequest>,
    reply: Reply,
}

impl Sink {
    /// Starts a sink that responds with `200`.
    pub async fn start() -> anyhow::Result<Self> {
        let state = Arc::new(Mutex::new(State { received: Vec::new(), reply: Reply::OK }));
        let handler_state = state.clone();
        let receiver = Receiver::start(move |received| {
            let mut state = handler_state.lock();
            state.received.push(received);
            state.reply.clone()
        })
        .await?;
        Ok(Self { receiver, state })
    }

    /// Returns the listen address.
    pub fn address(&self) -> SocketAddr {
        self.receiver.address
    }

    /// Sets the reply to subsequent requests.
    pub fn set_reply(&self, reply: Reply) {
        self.state.lock().reply = reply;
    }

    /// Returns all requests in arrival order.
    pub fn received(&self) -> Vec<ReceivedRequest> {
        self.state.lock().received.clone()
    }

    /// Returns the requests with this `webhook-id`, in arrival order.
    pub fn attempts(&self, id: &str) -> Vec<ReceivedRequest> {
        self.state.lock().received.iter().filter(|received| received.id == id).cloned().collect()
    }
}
