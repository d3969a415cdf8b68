//! A TCP listener with optional TLS.
//!
//! The handshake is part of a stream's first read. To the HTTP server, a client that stalls in it looks like one that
//! has not sent its headers yet, so the same timeouts, connection limits and eviction apply (ACC-6).

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use metrics::counter;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor};

use super::HANDSHAKE_FAILURES;
use super::certificate::Certificate;

/// Accepts plain or TLS connections. Clones share the socket, which stays open until the last one is dropped.
#[derive(Clone)]
pub struct Listener {
    socket: Arc<TcpListener>,
    tls: Option<watch::Receiver<TlsAcceptor>>,
}

impl Listener {
    /// Wraps a socket. A certificate enables TLS, and is reloaded whenever its files change.
    pub fn new(socket: TcpListener, certificate: Option<Certificate>) -> Self {
        Self { socket: Arc::new(socket), tls: certificate.map(Certificate::watch) }
    }

    /// Returns `https` if the listener uses TLS, and `http` otherwise.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Accepts a connection without waiting for its handshake. Cancel safe.
    pub(super) async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        let (socket, peer) = self.socket.accept().await?;
        // Nagle's algorithm would delay small responses. Failure here only costs latency.
        let _ = socket.set_nodelay(true);
        let state = match &self.tls {
            Some(acceptor) => State::Handshaking(Box::new(acceptor.borrow().accept(socket))),
            None => State::Plain(socket),
        };
        Ok((Stream(state), peer))
    }
}

impl From<TcpListener> for Listener {
    fn from(socket: TcpListener) -> Self {
        Self::new(socket, None)
    }
}

/// An accepted connection. With TLS, writes fail until a read has completed the handshake.
pub(super) struct Stream(State);

enum State {
    Plain(TcpStream),
    Handshaking(Box<Accept<TcpStream>>),
    Tls(Box<TlsStream<TcpStream>>),
    Failed,
}

impl Stream {
    fn writer(&mut self) -> io::Result<Pin<&mut (dyn AsyncWrite + Unpin)>> {
        let writer: &mut (dyn AsyncWrite + Unpin) = match &mut self.0 {
            State::Plain(socket) => socket,
            State::Tls(stream) => stream,
            State::Handshaking(_) | State::Failed => return Err(io::ErrorKind::NotConnected.into()),
        };
        Ok(Pin::new(writer))
    }
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            self.0 = match &mut self.0 {
                State::Plain(socket) => return Pin::new(socket).poll_read(cx, buffer),
                State::Tls(stream) => return Pin::new(stream).poll_read(cx, buffer),
                State::Failed => return Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
                State::Handshaking(handshake) => match ready!(Pin::new(handshake).poll(cx)) {
                    Ok(stream) => State::Tls(Box::new(stream)),
                    Err(error) => {
                        // A TCP health check merely disconnects, and is not counted.
                        if error.kind() == io::ErrorKind::InvalidData {
                            counter!(HANDSHAKE_FAILURES).increment(1);
                        }
                        tracing::debug!(%error, "TLS handshake failed");
                        State::Failed
                    }
                },
            };
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().writer()?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().writer()?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writer().map_or(Poll::Ready(Ok(())), |writer| writer.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writer().map_or(Poll::Ready(Ok(())), |writer| writer.poll_shutdown(cx))
    }
}
