//! Bounds how much the server of a SQL destination, which is another application's database, may send to the host.
//!
//! Before each request, the connection sets an *allowance* of bytes on its [`Meter`]. In both the PostgreSQL and the
//! MySQL protocol, each message starts with its length. The connection charges that length to the meter after TLS
//! decryption and before it reads the message, and fails if the allowance is exceeded. A hostile server can therefore
//! use memory and CPU only in proportion to the allowance.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

/// Allowed on top of a result, for descriptions of columns, errors and everything else. It also covers a login.
const OVERHEAD_BYTES: usize = 1 << 20;
/// With their framing, rows take at most this many bytes for each byte of their JSON. A small `bigint` comes closest.
const WIRE_BYTES_PER_JSON_BYTE: usize = 3;
/// A connection is not reused once it has received this much. That frees its buffers, and whatever else a server can
/// make a client keep, such as PostgreSQL's parameters.
const LIFETIME_BYTES: usize = 4 << 20;

/// What one connection may still receive. Clones share state.
#[derive(Clone)]
pub(crate) struct Meter(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    message_bytes_max: usize,
    bytes_left: usize,
    /// Number of further round trips. It is limited only while a statement is prepared on PostgreSQL. The client then
    /// looks up unknown types recursively, and a server could otherwise keep that going until the stack overflows.
    replies_left: usize,
    /// The total over the lifetime of the connection.
    received_bytes: usize,
    /// Never reset, because the connection has stopped in the middle of a message.
    is_exceeded: bool,
}

impl Meter {
    /// Creates a meter that allows a login.
    pub(crate) fn new() -> Self {
        let meter = Self(Arc::default());
        meter.allow(0);
        meter
    }

    /// Replaces the allowance with one for rows whose JSON has up to `result_bytes`.
    pub(crate) fn allow(&self, result_bytes: usize) {
        let mut state = self.0.lock();
        state.message_bytes_max = result_bytes + OVERHEAD_BYTES;
        state.bytes_left = result_bytes * WIRE_BYTES_PER_JSON_BYTE + OVERHEAD_BYTES;
        state.replies_left = usize::MAX;
    }

    /// Limits the number of further replies, and returns how many the previous limit had left.
    pub(crate) fn replace_replies(&self, replies: usize) -> usize {
        std::mem::replace(&mut self.0.lock().replies_left, replies)
    }

    /// Charges a message that is about to be read.
    pub(crate) fn charge(&self, bytes: usize) -> io::Result<()> {
        let mut state = self.0.lock();
        state.is_exceeded |= bytes > state.message_bytes_max || bytes > state.bytes_left || state.replies_left == 0;
        if state.is_exceeded {
            return Err(io::Error::other("the server has sent more than the request allows"));
        }
        state.bytes_left -= bytes;
        state.received_bytes += bytes;
        Ok(())
    }

    /// Counts the end of a reply, after its last message has been charged.
    pub(crate) fn end_reply(&self) {
        self.0.lock().replies_left -= 1;
    }

    /// Returns `true` if a message has been refused.
    pub(crate) fn is_exceeded(&self) -> bool {
        self.0.lock().is_exceeded
    }

    /// Returns `true` if the connection has received so much that it should be replaced.
    pub(crate) fn is_worn_out(&self) -> bool {
        self.0.lock().received_bytes > LIFETIME_BYTES
    }
}
