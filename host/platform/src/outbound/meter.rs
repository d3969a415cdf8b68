//! Bounds the memory and CPU time that a server can cost the host through one outbound HTTP connection.
//!
//! Limits on a body do not see what surrounds it: interim responses, padding, the framing of tiny chunks, or HTTP/2's
//! control frames. Instead of a limit for each, a connection has *credit*. Whatever it reads costs credit, and only
//! progress earns it. A connection that runs out is closed.
//!
//! The socket reports its reads, writes and waits to its [`Meter`], and a request has an [`InUse`] guard on the same
//! meter. A request that may use HTTP/2 also *paces* the connection: the socket is read only when it asks for more.
//!
//! Invariants:
//! - A [paced](InUse::request_more) connection reads only [`READ_AHEAD_BYTES`] more than its request has consumed.
//! - A connection that no request uses ends within [`IDLE_MAX`], or within [`LINGER`] if its server does not read.

use std::io;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::env;

/// The most credit that a connection can have, in bytes. It exceeds what hyper and rustls buffer of a body.
const CREDIT_MAX: i64 = 384 * 1024;
/// Credit for each byte of a body.
const CREDIT_PER_BODY_BYTE: i64 = 4;
/// Cost of each chunk or frame of a body, which is passed between two tasks. Those of about 20 bytes pay for themselves.
const CHUNK_COST: i64 = 32;
/// Credit for the time that passes, which covers pings and a live stream of single words.
const CREDIT_PER_MILLISECOND: i64 = 16;
/// Number of bytes sent for which one may be received. An HTTP/2 server acknowledges an upload with window updates.
const WRITTEN_BYTES_PER_CREDIT: usize = 64;
/// What a paced connection may read before its request has consumed all that came earlier.
const READ_AHEAD_BYTES: i64 = 16 * 1024;
/// Time for which a connection goes on sending after its response has ended. A server may respond before it reads.
pub(super) const LINGER: Duration = Duration::from_secs(15);
/// Time for which a connection may wait without a request. No pool reuses one for that long, but hyper would keep it,
/// and a request's body, while an HTTP/2 server withholds its window.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(70);

/// Why the host has closed a connection.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(super) enum Closed {
    #[error("the server has sent too many interim responses, tiny chunks or other bytes that carry no data")]
    Flooded,
    #[error("the request was abandoned")]
    Abandoned,
}

/// The state that a connection shares with the request that uses it.
#[derive(Debug)]
pub(super) struct Meter(Mutex<State>);

#[derive(Debug)]
struct State {
    credit: i64,
    /// The time up to which credit has been added.
    credited_at: Instant,
    /// What may still be read ahead, or `None` unless the connection is paced.
    read_ahead: Option<i64>,
    /// Number of [`InUse`] guards. An HTTP/1 connection can be reused before the previous response is dropped.
    requests: usize,
    /// Set once the connection has had to wait while no request uses it.
    closes_at: Option<Instant>,
    closed: Option<Closed>,
    /// The waker of hyper's task that drives the connection.
    connection: Option<Waker>,
    /// The waker of a request that paces the connection and is waiting for data.
    request: Option<Waker>,
}

impl State {
    fn earn(&mut self, amount: i64) {
        self.credit = CREDIT_MAX.min(self.credit + amount);
    }

    fn earn_for_time(&mut self) {
        let millis = self.credited_at.elapsed().as_millis() as u64;
        self.credited_at += Duration::from_millis(millis);
        self.earn(millis as i64 * CREDIT_PER_MILLISECOND);
    }

    fn check_open(&self) -> io::Result<()> {
        self.closed.map_or(Ok(()), |reason| Err(io::Error::other(reason)))
    }

    fn wake_connection(&mut self) {
        if let Some(connection) = self.connection.take() {
            connection.wake();
        }
    }

    fn set_read_ahead(&mut self, bytes: Option<i64>) {
        if self.is_paused() {
            self.wake_connection();
        }
        self.read_ahead = bytes;
    }

    fn is_paused(&self) -> bool {
        self.read_ahead.is_some_and(|bytes| bytes <= 0)
    }
}

impl Meter {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(State {
            credit: CREDIT_MAX,
            credited_at: env::instant(),
            read_ahead: None,
            requests: 0,
            closes_at: None,
            closed: None,
            connection: None,
            request: None,
        })))
    }

    /// Waits until the connection may read. Also makes a later [`InUse::close`] wake it.
    pub(super) fn poll_readable(&self, waker: &Waker) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        state.check_open()?;
        state.connection = Some(waker.clone());
        if !state.is_paused() {
            return Poll::Ready(Ok(()));
        }
        // The read-ahead is used up. If it contained only control frames, hyper has not woken the request, which would
        // then never ask for more.
        if let Some(request) = state.request.take() {
            request.wake();
        }
        Poll::Pending
    }

    /// Charges for `bytes` that were read, and fails if they exceed the credit.
    pub(super) fn record_read(&self, bytes: usize) -> io::Result<()> {
        let mut state = self.0.lock();
        state.earn_for_time();
        state.credit -= bytes as i64;
        if let Some(read_ahead) = &mut state.read_ahead {
            *read_ahead -= bytes as i64;
        }
        if state.credit < 0 {
            state.closed = Some(Closed::Flooded);
        }
        state.check_open()
    }

    /// Fails if the connection must not write any more.
    pub(super) fn check_open(&self) -> io::Result<()> {
        self.0.lock().check_open()
    }

    pub(super) fn record_write(&self, bytes: usize) {
        let amount = (bytes / WRITTEN_BYTES_PER_CREDIT) as i64;
        let mut state = self.0.lock();
        state.earn(amount);
        // A paced connection must be able to read the window updates for its upload, or that would stall.
        if amount > 0
            && let Some(read_ahead) = state.read_ahead
        {
            state.set_read_ahead(Some(READ_AHEAD_BYTES.min(read_ahead + amount)));
        }
    }

    /// Records that the socket is not ready. If no request uses the connection, it may wait for at most `limit`: this
    /// returns the time that is left, or fails once there is none. Otherwise it returns `None`.
    pub(super) fn record_wait(&self, waker: &Waker, limit: Duration) -> io::Result<Option<Duration>> {
        let mut state = self.0.lock();
        state.check_open()?;
        state.connection = Some(waker.clone());
        if state.requests > 0 {
            return Ok(None);
        }
        let latest = env::deadline(limit);
        let deadline = state.closes_at.map_or(latest, |earlier| earlier.min(latest));
        state.closes_at = Some(deadline);
        if env::has_passed(deadline) {
            state.closed = Some(Closed::Abandoned);
        }
        state.check_open()?;
        Ok(Some(deadline.saturating_duration_since(env::instant())))
    }
}

/// A request's use of a connection, from when it gets one until its response has ended.
pub(super) struct InUse(Arc<Meter>);

impl InUse {
    pub(super) fn new(meter: Arc<Meter>) -> Self {
        let mut state = meter.0.lock();
        state.requests += 1;
        state.closes_at = None;
        // What an earlier response has spent must not fail this request, which may be another tenant's.
        state.credit = CREDIT_MAX;
        drop(state);
        Self(meter)
    }

    pub(super) fn is_of(&self, meter: &Arc<Meter>) -> bool {
        Arc::ptr_eq(&self.0, meter)
    }

    /// Lets the connection read a little further, and wakes the request once it has. Call it when hyper returns
    /// `Pending`.
    ///
    /// This paces HTTP/2, for which hyper would otherwise read as fast as the server sends. The flow-control window does
    /// not bound the memory, because a frame of one byte takes hundreds, and can keep a whole read buffer alive.
    pub(super) fn request_more(&self, waker: &Waker) {
        let mut state = self.0.0.lock();
        state.request = Some(waker.clone());
        state.set_read_ahead(Some(READ_AHEAD_BYTES));
    }

    /// Accounts for a chunk of the body. Fails once the credit is spent, because hyper may have buffered thousands more.
    pub(super) fn record_chunk(&self, bytes: usize) -> Result<(), Closed> {
        let mut state = self.0.0.lock();
        state.earn_for_time();
        state.earn(bytes as i64 * CREDIT_PER_BODY_BYTE - CHUNK_COST);
        if state.credit < 0 { Err(Closed::Flooded) } else { Ok(()) }
    }

    /// Closes the connection at once. No other request may be using it. If left to hyper, it would first send all that
    /// is buffered, for as long as the server likes.
    pub(super) fn close(self) {
        self.0.0.lock().closed.get_or_insert(Closed::Abandoned);
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.requests -= 1;
        state.read_ahead = None;
        state.request = None;
        // The connection's task may now have to close the socket, resume reading, or start its idle timer.
        state.wake_connection();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_data_time_and_uploads_earn_credit() {
        let meter = Meter::new();
        let in_use = InUse::new(Arc::clone(&meter));
        meter.record_read(CREDIT_MAX as usize).unwrap();
        in_use.record_chunk(1_008).unwrap();
        meter.record_read(4_000).unwrap();
        meter.record_write(6_400);
        meter.record_read(100).unwrap();
        env::sleep(Duration::from_secs(1)).await;
        meter.record_read(16_000).unwrap();
        assert!(meter.record_read(100).is_err() && meter.check_open().is_err());
    }

    #[tokio::test]
    async fn paced_connection_waits_for_its_request() {
        let meter = Meter::new();
        let in_use = InUse::new(Arc::clone(&meter));
        for _ in 0..2 {
            in_use.request_more(Waker::noop());
            assert!(meter.poll_readable(Waker::noop()).is_ready());
            meter.record_read(READ_AHEAD_BYTES as usize).unwrap();
            assert!(meter.poll_readable(Waker::noop()).is_pending());
        }
        drop(in_use);
        assert!(meter.poll_readable(Waker::noop()).is_ready());
    }
}
