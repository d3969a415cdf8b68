//! Tests that the health probes stay responsive while other clients exhaust the listener's limits.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use forebay_platform::env;
use forebay_platform::listener;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::super::Stage;
use super::super::endpoint::REQUESTS_MAX;
use super::{CONNECTIONS_MAX, TOKEN, TestServer, format_response};
use crate::serve_options;

/// Longer than a probe takes, but shorter than any server timeout that could unblock a stuck probe.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

async fn connect(address: SocketAddr, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(text.as_bytes()).await.unwrap();
    stream
}

async fn assert_probes_respond(server: &TestServer) {
    for (path, status) in [("/healthz", 200), ("/readyz", 503)] {
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, server.get(path)).await.expect(path);
        assert_eq!(response.status, status, "{path}: {}", format_response(&response));
        assert!(!format_response(&response).contains("busy"), "{path}: {}", format_response(&response));
    }
}

#[tokio::test]
async fn probes_bypass_request_limit() {
    let server = TestServer::start().await;
    let _connections = server.store.hold_read_pool().await;
    let request = format!("GET /api/v1/events HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {TOKEN}\r\n\r\n");
    let mut busy = Vec::new();
    for _ in 0..=REQUESTS_MAX {
        let mut stream = connect(server.address, &request).await;
        busy.push(Box::pin(async move { stream.read_u8().await.unwrap() }));
    }
    // One request is refused once the others hold all permits.
    let _waiting = futures_util::future::select_all(busy).await;
    assert_probes_respond(&server).await;
}

#[tokio::test]
async fn idle_connections_do_not_block_probes() {
    let server = TestServer::start_anonymous().await;
    let mut idle = Vec::new();
    for _ in 0..2 * CONNECTIONS_MAX {
        idle.push(connect(server.address, "GET /healthz HT").await);
    }
    assert_probes_respond(&server).await;
    // Authenticated requests also get through.
    let headers = [("authorization", &*format!("Bearer {TOKEN}"))];
    let stats =
        tokio::time::timeout(RESPONSE_TIMEOUT, server.request("GET", "/api/v1/stats", &headers, "")).await.unwrap();
    assert_eq!(stats.status, 200);
}

#[tokio::test]
async fn readiness_reasons_require_token() {
    let server = TestServer::start_anonymous().await;
    server.stage.send_replace(Stage::Stopping);
    for (token, may_see) in [(None, false), (Some("wrong"), false), (Some(TOKEN), true)] {
        let authorization = token.map(|token| format!("Bearer {token}"));
        let headers = Vec::from_iter(authorization.as_deref().map(|value| ("authorization", value)));
        let response = format_response(&server.request("GET", "/readyz", &headers, "").await);
        assert!(response.starts_with(r#"503 {"ready":false,"#), "{response}");
        assert_eq!(response.contains("the host is shutting down"), may_see, "{response}");
        assert_eq!(response.contains("send the admin token to see the reasons"), !may_see, "{response}");
    }
}

#[tokio::test]
async fn burst_of_complete_requests_is_answered() {
    let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    // All requests wait in the backlog, so the server accepts more than its limit before it reads any.
    let mut clients = Vec::new();
    for _ in 0..4 * listener::descriptors(4) {
        clients.push(connect(address, "GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await);
    }
    let stop = CancellationToken::new();
    let router = Router::new().fallback(async || "");
    let server = listener::serve(socket.into(), router, serve_options(4), stop.clone());
    let server_task = env::spawn("admin", server);
    for mut client in clients {
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    stop.cancel();
    server_task.await.unwrap();
}

#[tokio::test]
async fn anonymous_client_that_stops_reading_is_evicted() {
    let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    let stop = CancellationToken::new();
    // The response must exceed the socket's send buffer.
    let router = Router::new().route("/large", get(async || vec![b'x'; 64 << 20])).fallback(async || "");
    let server = listener::serve(socket.into(), router, serve_options(4), stop.clone());
    let server_task = env::spawn("admin", server);
    let mut idle = Vec::new();
    for _ in 0..2 * listener::descriptors(4) {
        let mut stream = connect(address, "GET /large HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
        stream.read_exact(&mut [0]).await.unwrap();
        idle.push(stream);
    }
    let mut client = connect(address, "GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await;
    let mut response = String::new();
    tokio::time::timeout(RESPONSE_TIMEOUT, client.read_to_string(&mut response))
        .await
        .expect("stalled clients should be evicted")
        .unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    drop(idle);
    stop.cancel();
    server_task.await.unwrap();
}
