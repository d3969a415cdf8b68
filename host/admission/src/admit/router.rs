//! The axum router of the intake listener. It recognizes webhooks (`/in/…`), links (`/connect/…`) and callback URLs.
//!
//! The routes of packs change at runtime, so one wildcard covers them all, and its handler consults the route table.
//! Links and callbacks are recognized by the end of their paths, because they are built from the host's configured
//! `public_url`, and a proxy may leave the path of that URL in front. No pattern can express that, so they are in the
//! fallback.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Extension, Request, State};
use axum::response::Response;
use axum::routing::any;
use bytes::Bytes;
use forebay_core::model::signal::CALLBACK_PATH;
use forebay_platform::listener::Connection;
use forebay_tenants::LinkPage;
use http_body_util::Full;

use super::{Intake, Target};

/// Every method reaches the handlers, so that each rejection is counted and has intake's own form.
pub(super) fn new(intake: Arc<Intake>) -> Router {
    let feeds = intake.feeds.clone();
    Router::new().route("/in/{*route}", any(webhook)).fallback(link_or_callback).with_state(intake).merge(feeds)
}

async fn webhook(
    State(intake): State<Arc<Intake>>,
    Extension(connection): Extension<Arc<Connection>>,
    request: Request,
) -> Response<Full<Bytes>> {
    let path = request.uri().path();
    let target = match intake.routes.find(path) {
        Some(entry) => Target::Route(entry),
        // The path of `public_url` may itself begin with `/in/`.
        None => callback_in(path),
    };
    intake.handle(target, request, &connection).await
}

async fn link_or_callback(
    State(intake): State<Arc<Intake>>,
    Extension(connection): Extension<Arc<Connection>>,
    request: Request,
) -> Response<Full<Bytes>> {
    let (parts, body) = request.into_parts();
    // During shutdown, a link is rejected like any other request.
    if !intake.unfinished.is_closed()
        && let Some(page) = LinkPage::parse(&parts)
    {
        return intake.serve_link(page, body, &connection).await;
    }
    let target = callback_in(parts.uri.path());
    intake.handle(target, Request::from_parts(parts, body), &connection).await
}

fn callback_in(path: &str) -> Target {
    match path.rsplit_once(CALLBACK_PATH) {
        Some((_, token)) => Target::Callback(token.parse().ok()),
        None => Target::Unknown,
    }
}
