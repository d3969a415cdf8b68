//! Both ends of a stream: an API whose responses a test writes bit by bit, and a reader of a run's feed.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::net::{Acceptor, Socket};
use http::header::HOST;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::http::{Connection, HttpResponse};

/// Time after which a test gives up on a request or an event. It outlasts the takeover of a killed host.
const TIMEOUT: Duration = Duration::from_secs(90);

/// An API on loopback that takes requests without a body.
pub struct StreamingApi {
    /// Listen address.
    pub address: SocketAddr,
    listener: Acceptor,
}

/// A response of which the head has been sent. Dropping it breaks the connection.
pub struct OpenResponse(Socket);

impl StreamingApi {
    /// Listens on an ephemeral port.
    pub fn start() -> anyhow::Result<Self> {
        let listener = Acceptor::bind((Ipv4Addr::LOCALHOST, 0).into(), None)?;
        Ok(Self { address: listener.local_addr()?, listener })
    }

    /// Waits for the next request, and begins a response with this status.
    pub async fn respond(&self, status: u16) -> anyhow::Result<OpenResponse> {
        let (mut socket, _) = timeout(TIMEOUT, self.listener.accept()).await.context("no request has come")??;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            ensure!(socket.read_buf(&mut head).await? > 0, "the request is incomplete");
        }
        ensure!(!String::from_utf8_lossy(&head).contains("forebay-stream"), "the name of the stream was sent");
        let head = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n");
        socket.write_all(head.as_bytes()).await?;
        Ok(OpenResponse(socket))
    }
}

impl OpenResponse {
    /// Sends a part of the body. An empty one ends it.
    pub async fn write(&mut self, part: impl AsRef<[u8]>) -> anyhow::Result<()> {
        let part = part.as_ref();
        Ok(self.0.write_all(&[format!("{:x}\r\n", part.len()).as_bytes(), part, b"\r\n"].concat()).await?)
    }

    /// Ends the body.
    pub async fn finish(mut self) -> anyhow::Result<()> {
        self.write("").await
    }
}

/// A server-sent event.
#[derive(Debug, Clone)]
pub struct FeedEvent {
    /// Its name.
    pub name: String,
    /// Its data.
    pub data: Value,
}

/// An open feed.
pub struct Feed {
    /// The headers of the response.
    pub headers: HeaderMap,
    /// The ID of the last event that has been returned.
    pub cursor: String,
    body: Incoming,
    buffer: Vec<u8>,
    _connection: Connection,
}

impl Feed {
    /// Requests a feed. The inner error is any response other than `200`.
    pub async fn request(
        address: SocketAddr,
        path: &str,
        headers: &[(&str, &str)],
    ) -> anyhow::Result<Result<Self, HttpResponse>> {
        let mut request = Request::get(path).header(HOST, "localhost");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut connection = Connection::open(address).await?;
        let response = connection.begin(request.body(Full::default())?).await?;
        if response.status() != 200 {
            return Ok(Err(HttpResponse::collect(response).await?));
        }
        let (head, body) = response.into_parts();
        Ok(Ok(Self { headers: head.headers, cursor: String::new(), body, buffer: Vec::new(), _connection: connection }))
    }

    /// Like [`Self::request`], but fails if that is refused.
    pub async fn open(address: SocketAddr, path: &str, headers: &[(&str, &str)]) -> anyhow::Result<Self> {
        Self::request(address, path, headers).await?.map_err(|response| anyhow::anyhow!("{path}: {response:?}"))
    }

    /// Returns the next event, or `None` once the host has closed the feed.
    pub async fn next(&mut self) -> anyhow::Result<Option<FeedEvent>> {
        timeout(TIMEOUT, self.read_event()).await.context("no event has come")?
    }

    async fn read_event(&mut self) -> anyhow::Result<Option<FeedEvent>> {
        loop {
            let Some(end) = self.buffer.array_windows().position(|pair| pair == b"\n\n") else {
                let Some(frame) = self.body.frame().await else { return Ok(None) };
                self.buffer.extend_from_slice(&frame?.into_data().unwrap_or_default());
                continue;
            };
            let block = String::from_utf8(self.buffer.drain(..end + 2).collect())?;
            let field = |name: &str| block.lines().find_map(|line| line.strip_prefix(name));
            if let Some(id) = field("id: ") {
                id.clone_into(&mut self.cursor);
            }
            if let (Some(name), Some(data)) = (field("event: "), field("data: ")) {
                return Ok(Some(FeedEvent { name: name.to_owned(), data: serde_json::from_str(data)? }));
            }
        }
    }
}
