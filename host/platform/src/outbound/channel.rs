//! Counts open outbound connections: active ones, idle ones, and those that the pool completed for a cancelled request.
//!
//! A connection also ends here if its server keeps sending interim responses, which hyper would skip without end.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use http::Request;
use hyper::rt::Executor;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::net::Socket;

/// Maximum number of `1xx` responses to one request.
const INTERIM_RESPONSES_MAX: usize = 64;

tokio::task_local! {
    /// Whether the connection that this task drives has exceeded [`INTERIM_RESPONSES_MAX`].
    static IS_FLOODED: Cell<bool>;
}

/// Spawns the tasks of hyper's client, each of which drives one connection.
#[derive(Clone)]
pub(super) struct ChannelExecutor;

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for ChannelExecutor {
    fn execute(&self, connection: F) {
        crate::env::spawn("outbound connection", IS_FLOODED.scope(Cell::new(false), connection));
    }
}

/// Makes `request` fail if it gets too many interim responses. Hyper reports them in the connection's task.
pub(super) fn limit_interim_responses<B>(request: &mut Request<B>) {
    let count = AtomicUsize::new(0);
    hyper::ext::on_informational(request, move |_| {
        if count.fetch_add(1, Ordering::Relaxed) >= INTERIM_RESPONSES_MAX {
            let _ = IS_FLOODED.try_with(|is_flooded| is_flooded.set(true));
        }
    });
}

/// Number of open connections of a dialer or to a host. Clones share the counter.
#[derive(Debug, Clone, Default)]
pub struct Channels(Arc<AtomicUsize>);

impl Channels {
    /// Returns the number of open connections.
    pub fn open(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts a connection until the result is dropped.
    pub fn count(&self) -> Counted {
        self.0.fetch_add(1, Ordering::Relaxed);
        Counted(self.clone())
    }
}

/// One of the [`Channels`].
#[derive(Debug)]
pub struct Counted(Channels);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A socket that is counted until dropped.
#[derive(Debug)]
pub struct Channel {
    stream: Socket,
    _counts: [Counted; 2],
}

impl Channel {
    /// Wraps a stream that is counted for its dialer and for its host.
    pub(super) fn new(stream: Socket, counts: [Counted; 2]) -> Self {
        Self { stream, _counts: counts }
    }
}

impl Connection for Channel {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl AsyncRead for Channel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if IS_FLOODED.try_with(Cell::get) == Ok(true) {
            return Poll::Ready(Err(io::Error::other("the server has sent too many interim responses")));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Channel {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// A [`Channel`] adapted to hyper's I/O traits.
pub(super) type ChannelIo = TokioIo<Channel>;
