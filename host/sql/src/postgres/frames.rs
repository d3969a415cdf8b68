//! Finds the message boundaries in what a PostgreSQL server sends, in order to limit its size. This applies to SQL
//! destinations, whose servers are not trusted.
//!
//! tokio-postgres would buffer a message of up to 2 GiB. The socket therefore passes all received bytes through
//! [`Frames::scan`] first, which charges each message to the connection's byte allowance, its [`Meter`], as soon as the
//! length is known.

use std::io;

use crate::meter::Meter;

/// A tag, and a length that includes itself.
const HEADER_BYTES: usize = 5;
/// The least that a notice, a notification or a parameter is charged. tokio-postgres keeps some of them, each in
/// allocations of its own.
const ASYNC_MESSAGE_BYTES_MIN: usize = 256;
/// The least that any other message is charged, such as a row that tokio-postgres collects. The meter allows three
/// bytes for each byte of a result's JSON, and the JSON of a row with a column has at least a third of this size.
const MESSAGE_BYTES_MIN: usize = 24;

pub(super) struct Frames {
    meter: Meter,
    /// What has arrived of the next header.
    header: Vec<u8>,
    /// What has yet to arrive of the current message.
    body_bytes_left: usize,
}

impl Frames {
    pub(super) fn new(meter: Meter) -> Self {
        Self { meter, header: Vec::with_capacity(HEADER_BYTES), body_bytes_left: 0 }
    }

    /// Takes the next bytes of the stream. Fails if the meter refuses a message that starts in them.
    pub(super) fn scan(&mut self, mut received: &[u8]) -> io::Result<()> {
        loop {
            let skipped = self.body_bytes_left.min(received.len());
            self.body_bytes_left -= skipped;
            received = &received[skipped..];
            let (header, rest) = received.split_at(received.len().min(HEADER_BYTES - self.header.len()));
            self.header.extend_from_slice(header);
            received = rest;
            let [tag, a, b, c, d] = self.header[..] else { return Ok(()) };
            self.header.clear();
            // tokio-postgres rejects a length that is too small to include itself.
            self.body_bytes_left = (u32::from_be_bytes([a, b, c, d]) as usize).saturating_sub(4);
            let bytes_min = if matches!(tag, b'N' | b'A' | b'S') { ASYNC_MESSAGE_BYTES_MIN } else { MESSAGE_BYTES_MIN };
            self.meter.charge(bytes_min.max(HEADER_BYTES + self.body_bytes_left))?;
            // `ReadyForQuery` ends a reply. The meter counts replies too, to bound the round trips of preparing a
            // statement.
            if tag == b'Z' {
                self.meter.end_reply();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_message_is_refused_at_its_header_however_that_is_split() {
        const STREAM: &[u8] = b"D\0\0\0\x09D\x7f\0\0\0Z\0\0\0\x05IE\x05\0\0\0";
        for size in 1..STREAM.len() {
            let mut frames = Frames::new(Meter::new());
            let (start, last) = STREAM.split_at(STREAM.len() - 1);
            start.chunks(size).try_for_each(|chunk| frames.scan(chunk)).unwrap();
            assert!(frames.scan(last).is_err());
        }
    }

    #[test]
    fn endless_small_messages_and_replies_are_refused() {
        let accepted = |meter: Meter, message: &[u8]| {
            let mut frames = Frames::new(meter);
            (0..10_000).take_while(|_| frames.scan(message).is_ok()).count()
        };
        assert_eq!(accepted(Meter::new(), b"N\0\0\0\x05\0"), 4_096);
        let meter = Meter::new();
        meter.replace_replies(3);
        assert_eq!(accepted(meter, b"Z\0\0\0\x05I"), 3);
    }
}
