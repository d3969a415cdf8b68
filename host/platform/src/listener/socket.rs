//! A TCP listener with optional TLS.
//!
//! The handshake is part of a stream's first read. To the HTTP server, a client that stalls in it looks like one that
//! has not sent its headers yet, so the same timeouts, connection limits and eviction apply.
//!
//! A stream also has a write deadline, so that a client cannot keep a response in memory by not reading it. The
//! deadline starts when a write has to wait, is extended by the bytes written, and ends when the response is flushed.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use metrics::counter;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Sleep, sleep_until};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor};

use super::HANDSHAKE_FAILURES;
use super::certificate::Certificate;
use crate::env;
use crate::local_hosts::Entry;
use crate::net::{self, Acceptor, Socket};

/// The slowest rate at which a client may read a response, in bytes per second.
const READ_RATE_MIN: f64 = 256.0 * 1024.0;

/// Accepts plain or TLS connections. Clones share the socket, which stays open until the last one is dropped.
#[derive(Clone)]
pub struct Listener {
    /// Fields are dropped in order, so this ends before another process can bind the address.
    _entry: Option<Arc<Entry>>,
    socket: Arc<Acceptor>,
    tls: Option<watch::Receiver<TlsAcceptor>>,
}

impl Listener {
    /// Wraps a socket. A certificate enables TLS, and is reloaded whenever its files change.
    pub fn new(socket: Acceptor, certificate: Option<Certificate>) -> Self {
        Self { _entry: None, socket: Arc::new(socket), tls: certificate.map(Certificate::watch) }
    }

    /// Keeps `entry` for as long as the socket is open. Call this before cloning the listener.
    pub fn announced_by(self, entry: Entry) -> Self {
        Self { _entry: Some(Arc::new(entry)), ..self }
    }

    /// Returns `https` if the listener uses TLS, and `http` otherwise.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Accepts a connection without waiting for its handshake. Cancel safe.
    pub(super) async fn accept(&self, write_timeout: Duration) -> io::Result<(Stream, SocketAddr)> {
        let (socket, peer) = self.socket.accept().await?;
        let state = match &self.tls {
            Some(acceptor) => State::Handshaking(Box::new(acceptor.borrow().accept(socket))),
            None => State::Plain(socket),
        };
        Ok((Stream { state, write_timeout, write_deadline: None }, peer))
    }
}

impl From<TcpListener> for Listener {
    fn from(socket: TcpListener) -> Self {
        Self::new(Acceptor::Tcp(socket), None)
    }
}

/// An accepted connection. With TLS, writes fail until a read has completed the handshake.
pub(super) struct Stream {
    state: State,
    write_timeout: Duration,
    /// Set while a response is waiting for the client.
    write_deadline: Option<Pin<Box<Sleep>>>,
}

enum State {
    Plain(Socket),
    Handshaking(Box<Accept<Socket>>),
    Tls(Box<TlsStream<Socket>>),
    Failed,
}

impl Stream {
    fn writer(&mut self) -> io::Result<Pin<&mut (dyn AsyncWrite + Unpin)>> {
        let writer: &mut (dyn AsyncWrite + Unpin) = match &mut self.state {
            State::Plain(socket) => socket,
            State::Tls(stream) => stream,
            State::Handshaking(_) | State::Failed => return Err(io::ErrorKind::NotConnected.into()),
        };
        Ok(Pin::new(writer))
    }

    /// Applies the write deadline to the result of an operation that may be waiting for the client.
    fn enforce_deadline<T>(&mut self, cx: &mut Context<'_>, poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if poll.is_ready() {
            return poll;
        }
        let timeout = self.write_timeout;
        let timer = self.write_deadline.get_or_insert_with(|| Box::pin(sleep_until(env::deadline(timeout))));
        ready!(timer.as_mut().poll(cx));
        let socket = match &self.state {
            State::Plain(socket) => Some(socket),
            State::Tls(stream) => Some(stream.get_ref().0),
            State::Handshaking(_) | State::Failed => None,
        };
        // The deadline has passed. Without lingering, closing resets the connection. After an orderly close, the kernel
        // would keep the unsent bytes for minutes.
        let _ = socket.and_then(net::tcp).map(TcpStream::set_zero_linger);
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    /// Extends the write deadline for the bytes that were written, and then enforces it.
    fn finish_write(&mut self, cx: &mut Context<'_>, poll: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let (Poll::Ready(Ok(bytes)), Some(timer)) = (&poll, &mut self.write_deadline) {
            let earned = timer.deadline() + Duration::from_secs_f64(*bytes as f64 / READ_RATE_MIN);
            // A client that has read quickly cannot save up time for a long pause.
            timer.as_mut().reset(earned.min(env::deadline(self.write_timeout)));
        }
        self.enforce_deadline(cx, poll)
    }
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            self.state = match &mut self.state {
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
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let poll = self.writer()?.poll_write(cx, bytes);
        self.finish_write(cx, poll)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = self.writer()?.poll_write_vectored(cx, slices);
        self.finish_write(cx, poll)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = self.writer().map_or(Poll::Ready(Ok(())), |writer| writer.poll_flush(cx));
        if poll.is_ready() {
            self.write_deadline = None;
        }
        self.enforce_deadline(cx, poll)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = self.writer().map_or(Poll::Ready(Ok(())), |writer| writer.poll_shutdown(cx));
        self.enforce_deadline(cx, poll)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn write_fails_if_the_client_reads_nothing_or_too_little() {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, listener) = (socket.local_addr().unwrap(), Listener::from(socket));
        for bytes_per_read in [0, 1] {
            let mut client = TcpStream::connect(address).await.unwrap();
            let (mut stream, _) = listener.accept(Duration::from_millis(20)).await.unwrap();
            let _reader = env::spawn("slow reader", async move {
                while client.read_exact(&mut [0][..bytes_per_read]).await.is_ok() {
                    env::sleep(Duration::from_millis(1)).await;
                }
            });
            let error = stream.write_all(&vec![0; 64 << 20]).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        }
    }
}
