//! Connects the router to the listener.
//!
//! The listener's own limit covers anonymous connections, including those of health probes, and evicts the oldest to
//! make room. `access` transfers a connection to a quota once it is authenticated, so neither kind starves the other.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use forebay_platform::listener::{Connection, Handler};
use http::{Request, Response};
use hyper::body::Incoming;
use tower::ServiceExt;

pub(super) struct RouterHandler(pub(super) Router);

impl Handler for RouterHandler {
    /// A client that gives up on a slow request, such as a preview, stops its work.
    const HALF_CLOSE: bool = false;

    const EVICTION_GRACE: Option<Duration> = Some(Duration::from_millis(20));

    type Body = Body;

    async fn handle(&self, mut request: Request<Incoming>, connection: &Arc<Connection>) -> Response<Body> {
        request.extensions_mut().insert(connection.peer());
        request.extensions_mut().insert(connection.clone());
        let Ok(response) = self.0.clone().oneshot(request).await;
        response
    }
}
