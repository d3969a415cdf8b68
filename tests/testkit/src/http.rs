//! A minimal HTTP/1.1 client.
//!
//! Like the CLI, it finds the token of a host that has generated one, and adds it to the requests that have none. A test
//! of anonymous requests therefore configures `admin.token`.

use std::net::SocketAddr;

use anyhow::Context;
use bytes::Bytes;
use forebay_platform::{env, local_hosts, net};
use http::header::AUTHORIZATION;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;

/// A keep-alive connection that sends one request at a time.
pub struct Connection {
    sender: SendRequest<Full<Bytes>>,
    address: SocketAddr,
    /// The generated admin token of the peer, once a request has needed it.
    token: Option<String>,
}

/// A fully buffered HTTP response.
#[derive(Debug, Clone)]
pub struct HttpResponse {
    /// Status code.
    pub status: StatusCode,
    /// Response headers.
    pub headers: HeaderMap,
    /// Response body.
    pub body: Bytes,
}

impl Connection {
    /// Connects to `address`.
    pub async fn open(address: SocketAddr) -> anyhow::Result<Self> {
        let stream = net::connect(address).await.with_context(|| format!("connecting to {address}"))?;
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        // The task exits when the connection closes. Errors surface through `sender`.
        drop(env::spawn("testkit connection", connection));
        Ok(Self { sender, address, token: None })
    }

    /// Sends a JSON request to a local server.
    pub async fn call(&mut self, method: &str, path: &str, body: &serde_json::Value) -> anyhow::Result<HttpResponse> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(http::header::HOST, "localhost")
            .header(http::header::CONTENT_TYPE, "application/json");
        self.send(request.body(Full::from(body.to_string()))?).await
    }

    /// Sends a request and reads the entire response.
    pub async fn send(&mut self, request: Request<Full<Bytes>>) -> anyhow::Result<HttpResponse> {
        HttpResponse::collect(self.begin(request).await?).await
    }

    /// Sends a request, and returns as soon as the head of the response has arrived.
    pub async fn begin(&mut self, mut request: Request<Full<Bytes>>) -> anyhow::Result<Response<Incoming>> {
        // Benchmarks must not pay for a lookup with each webhook.
        let is_admin = ["/api/", "/metrics", "/readyz"].iter().any(|path| request.uri().path().starts_with(path));
        if is_admin && !request.headers().contains_key(AUTHORIZATION) {
            self.token = self.token.take().or_else(|| local_hosts::token(self.address));
            if let Some(token) = &self.token {
                request.headers_mut().insert(AUTHORIZATION, format!("Bearer {token}").try_into()?);
            }
        }
        self.sender.ready().await?;
        Ok(self.sender.send_request(request).await?)
    }
}

impl HttpResponse {
    pub(crate) async fn collect(response: Response<Incoming>) -> anyhow::Result<Self> {
        let (head, body) = response.into_parts();
        Ok(Self { status: head.status, headers: head.headers, body: body.collect().await?.to_bytes() })
    }

    /// Parses the body as JSON.
    pub fn json(&self) -> anyhow::Result<serde_json::Value> {
        serde_json::from_slice(&self.body).with_context(|| format!("{} response is not JSON", self.status))
    }
}

/// Sends a GET request on a new connection.
pub async fn get(address: SocketAddr, path: &str) -> anyhow::Result<HttpResponse> {
    let request = Request::get(path).header(http::header::HOST, address.to_string()).body(Full::default())?;
    Connection::open(address).await?.send(request).await
}

/// Sends a JSON POST request on a new connection.
pub async fn post(address: SocketAddr, path: &str, body: &serde_json::Value) -> anyhow::Result<HttpResponse> {
    let request = Request::post(path)
        .header(http::header::HOST, address.to_string())
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(Full::from(serde_json::to_vec(body)?))?;
    Connection::open(address).await?.send(request).await
}
