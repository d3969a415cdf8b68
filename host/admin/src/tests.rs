//! Tests for the admin listener over real HTTP, against a real store.

mod access;
mod console;
mod content;
mod control;
mod destinations;
mod feeds;
mod lanes;
mod openapi;
mod probes;
mod retention;

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use forebay_admission::RejectionLog;
use forebay_core::model::retention::RetentionPeriods;
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use forebay_platform::secrets::Secret;
use forebay_store::Store;
use forebay_store::testing::Fixture;
use forebay_testkit::http::{Connection, HttpResponse};
use http::Request;
use http_body_util::Full;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{AdminDeps, AdminOptions, Stage, serve};
use forebay_supervisor::{RetentionOptions, RetentionTask};

const TOKEN: &str = "a-token-of-20-letters";
const CONNECTIONS_MAX: usize = 64;
/// 2030-01-01T00:00:00Z.
const NOW: Timestamp = Timestamp::from_millis(1_893_456_000_000);

/// An admin listener with its own store. Stops when dropped.
struct TestServer {
    fixture: Fixture,
    store: Store,
    address: SocketAddr,
    /// The token that its requests send.
    token: Option<&'static str>,
    stage: watch::Sender<Stage>,
    retention: RetentionTask,
    _stop: DropGuard,
}

impl TestServer {
    async fn start() -> Self {
        let fixture = Fixture::starting_at(NOW).await;
        let (store, env) = (fixture.store.clone(), fixture.env.clone());
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let stage = watch::Sender::new(Stage::Starting);
        let policy = RetentionPeriods::from_days(30, 20, None);
        let retention = RetentionTask::new(
            RetentionOptions { policy, audit: policy.events, start_after: Duration::ZERO, grace: Duration::ZERO },
            store.clone(),
            env.clone(),
        );
        let (metrics, stage_rx) = (forebay_platform::recorder::install().unwrap(), stage.subscribe());
        let deps = AdminDeps {
            store: store.clone(),
            metrics,
            rejections: RejectionLog::default(),
            stage: stage_rx,
            env,
            retention: retention.clone(),
        };
        let stop = CancellationToken::new();
        let token = Secret::new(TOKEN.as_bytes());
        let options = AdminOptions { connections_max: CONNECTIONS_MAX, response_bytes_max: 64 << 20, token };
        env::spawn("admin", serve(listener.into(), options, deps, stop.clone()));
        Self { fixture, store, address, token: Some(TOKEN), stage, retention, _stop: stop.drop_guard() }
    }

    /// Like [`Self::start`], but requests have no token by default.
    async fn start_anonymous() -> Self {
        Self { token: None, ..Self::start().await }
    }

    async fn request(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> HttpResponse {
        let mut request = Request::builder().method(method).uri(path);
        if !headers.iter().any(|(name, _)| *name == "host") {
            request = request.header("host", self.address.to_string());
        }
        if let Some(token) = self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Full::from(Bytes::copy_from_slice(body.as_bytes()))).unwrap();
        Connection::open(self.address).await.unwrap().send(request).await.unwrap()
    }

    async fn get(&self, path: &str) -> HttpResponse {
        self.request("GET", path, &[], "").await
    }

    async fn post(&self, path: &str, body: &str) -> HttpResponse {
        self.request("POST", path, &[], body).await
    }
}

/// Formats a response's status and body for assertions.
fn format_response(response: &HttpResponse) -> String {
    format!("{} {}", response.status.as_u16(), String::from_utf8_lossy(&response.body))
}
