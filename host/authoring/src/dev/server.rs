//! Loopback HTTP server that stands in for destinations.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::handler::Handler;
use forebay_platform::env;
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

const BODY_BYTES_MAX: usize = 32 * 1_024 * 1_024;

/// A running server. Stops listening when dropped.
pub struct LocalServer {
    /// The address on which it listens.
    pub address: SocketAddr,
    _task: AbortOnDropHandle<io::Result<()>>,
}

impl LocalServer {
    /// Listens on an ephemeral port and passes every request to `handler`.
    ///
    /// # Errors
    ///
    /// Fails if no port of the loopback interface can be bound.
    pub async fn start<T: 'static>(handler: impl Handler<T, ()>) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let router = Router::new().fallback(handler).layer(DefaultBodyLimit::max(BODY_BYTES_MAX));
        let task = env::spawn("dev server", axum::serve(listener, router).into_future());
        Ok(Self { address, _task: AbortOnDropHandle::new(task) })
    }
}
