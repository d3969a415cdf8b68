//! Incomplete requests that stall until the test finishes them.

use std::net::SocketAddr;

use bytes::Bytes;
use forebay_platform::local_hosts;
use forebay_testkit::deployment::TENANT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::harness::{Harness, signed};

/// Name of the gauge of memory held by incomplete bodies.
pub(crate) const UPLOAD_BYTES: &str = "forebay_intake_upload_bytes";

/// A request that stays in flight because its last byte has not been sent.
pub(crate) struct PartialRequest {
    stream: TcpStream,
    last_byte: Bytes,
}

impl PartialRequest {
    /// Sends a signed `push` delivery, except for its last byte.
    pub(crate) async fn start(harness: &Harness, id: &str, body: &str) -> anyhow::Result<Self> {
        let delivery = signed(id, "push", body.to_owned());
        let head = format!(
            "POST /in/{TENANT}/github HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
             content-length: {}\r\nx-github-event: push\r\nx-github-delivery: {id}\r\nx-hub-signature-256: {}\r\n\
             connection: close\r\n\r\n",
            delivery.body.len(),
            delivery.signature,
        );
        Self::send(harness.deployment.host.intake, &head, delivery.body).await
    }

    /// Sends any request, except for the last byte of its body. An admin listener also gets its generated token.
    pub(crate) async fn send(address: SocketAddr, head: &str, mut body: Bytes) -> anyhow::Result<Self> {
        let mut stream = TcpStream::connect(address).await?;
        let authorization = local_hosts::token(address).map(|token| format!("authorization: Bearer {token}\r\n"));
        let head = head.replacen("\r\n", &format!("\r\n{}", authorization.unwrap_or_default()), 1);
        stream.write_all(head.as_bytes()).await?;
        let last_byte = body.split_off(body.len() - 1);
        stream.write_all(&body).await?;
        Ok(Self { stream, last_byte })
    }

    /// Sends the last byte and returns the response's status line.
    pub(crate) async fn finish(mut self) -> anyhow::Result<String> {
        self.stream.write_all(&self.last_byte).await?;
        Ok(self.read_response().await?.lines().next().unwrap_or_default().to_owned())
    }

    /// Reads the raw response, which may arrive before the request is complete.
    pub(crate) async fn read_response(&mut self) -> anyhow::Result<String> {
        let mut response = String::new();
        self.stream.read_to_string(&mut response).await?;
        Ok(response)
    }
}
