//! The socket underneath each outbound HTTP connection, which we call a [`Channel`].
//!
//! It counts the open connections for the pool's limits: active ones, idle ones, and those that hyper finished opening
//! for a request that was cancelled. It also reports every read, write and wait to the connection's [`Meter`], which
//! closes the connection if the server floods it or leaves it waiting for too long.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::rt::Executor;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::meter::{IDLE_MAX, LINGER, Meter};
use crate::env;
use crate::net::Socket;

/// Spawns the tasks of hyper's client, each of which drives one connection.
#[derive(Clone)]
pub(super) struct ChannelExecutor;

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for ChannelExecutor {
    fn execute(&self, connection: F) {
        env::spawn("outbound connection", connection);
    }
}

/// Number of open connections, either of one *dialer* (which opens a pool's connections) or to one remote host. Clones
/// share the counter.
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
pub struct Channel {
    stream: Socket,
    meter: Arc<Meter>,
    /// Wakes the connection when it may not wait any longer.
    timer: Option<BoxFuture<'static, ()>>,
    _counts: [Counted; 2],
}

impl Channel {
    /// Wraps a stream that is counted for its dialer and for its host.
    pub(super) fn new(stream: Socket, counts: [Counted; 2]) -> Self {
        Self { stream, meter: Meter::new(), timer: None, _counts: counts }
    }

    fn poll_metered_write(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut Socket>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        self.meter.check_open()?;
        if let Poll::Ready(written) = write(Pin::new(&mut self.stream), context) {
            return Poll::Ready(written.inspect(|bytes| self.meter.record_write(*bytes)));
        }
        // A server may respond before it has read the request, so sending goes on for a while after the response.
        self.wait(context, LINGER)
    }

    /// Returns `Pending`, unless the connection has waited for too long while no request has used it.
    fn wait<T>(&mut self, context: &mut Context<'_>, limit: Duration) -> Poll<io::Result<T>> {
        if let Some(remaining) = self.meter.record_wait(context.waker(), limit)? {
            let timer = self.timer.insert(Box::pin(env::sleep(remaining)));
            if timer.as_mut().poll(context).is_ready() {
                context.waker().wake_by_ref();
            }
        }
        Poll::Pending
    }
}

/// Attaches the meter to hyper's metadata of the connection, which is how a request finds it.
impl Connection for Channel {
    fn connected(&self) -> Connected {
        Connected::new().extra(Arc::clone(&self.meter))
    }
}

impl AsyncRead for Channel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // On a connection that may use HTTP/2, the meter holds reads back until the request has consumed the earlier
        // data. hyper would otherwise buffer whatever the server sends.
        ready!(self.meter.poll_readable(context.waker()))?;
        let filled = buffer.filled().len();
        if Pin::new(&mut self.stream).poll_read(context, buffer)?.is_pending() {
            // No pool reuses a connection that has been idle for this long, but hyper may still keep it open.
            return self.wait(context, IDLE_MAX);
        }
        let metered = self.meter.record_read(buffer.filled().len() - filled);
        // A read that fails must not also deliver bytes.
        Poll::Ready(metered.inspect_err(|_| buffer.set_filled(filled)))
    }
}

impl AsyncWrite for Channel {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_metered_write(context, |stream, context| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_metered_write(context, |stream, context| stream.poll_write_vectored(context, slices))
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
