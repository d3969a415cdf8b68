//! Sends and receives the packets of a SQL destination on the MySQL family. `mysql_common` parses their payloads.
//!
//! A packet has a length of three bytes, a sequence number and a payload. Each length is charged to a [`Meter`] before
//! the payload is read, which bounds what a server can make the host allocate. The library's own decoder has no such
//! hook.

use std::io;

use bytes::BytesMut;
use mysql_common::constants::{CapabilityFlags, MAX_PAYLOAD_LEN};
use mysql_common::io::ParseBuf;
use mysql_common::packets::ErrPacket;
use mysql_common::proto::codec::packet_to_chunks;
use mysql_common::proto::{MyDeserialize, MySerialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::task::coop::consume_budget;

use crate::meter::Meter;
use crate::postgres::Socket;
use crate::{Class, SqlError};

/// The first byte of each kind of packet.
pub(super) const OK: u8 = 0x00;
pub(super) const EOF: u8 = 0xfe;
const ERR: u8 = 0xff;

/// The least that a packet is charged, because each takes an allocation. Legitimate results still fit, because the JSON
/// of a row is at least half this long.
const PACKET_BYTES_MIN: usize = 14;

/// Why a request has failed.
#[derive(Debug)]
pub(super) enum Error {
    /// The server has answered with an error, which ends its reply.
    Server { number: u16, state: String, message: String },
    /// The connection cannot be used any more.
    Connection(SqlError),
}

impl Error {
    pub(super) fn connection(reason: impl Into<String>) -> Self {
        Self::Connection(SqlError::new(Class::Disconnected, reason))
    }

    pub(super) fn malformed() -> Self {
        Self::connection("the server sent an unexpected message")
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Connection(error.into())
    }
}

impl From<Error> for SqlError {
    fn from(error: Error) -> Self {
        match error {
            Error::Server { number, message, .. } => Self::from_mysql(number, &message),
            Error::Connection(error) => error,
        }
    }
}

/// A socket that carries packets.
pub(super) struct Packets<S = Box<dyn Socket>> {
    socket: BufReader<S>,
    pub(super) meter: Meter,
    sequence: u8,
    /// Whether a write has been cancelled, or the socket has failed.
    is_broken: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Packets<S> {
    pub(super) fn new(socket: S, meter: Meter) -> Self {
        Self { socket: BufReader::new(socket), meter, sequence: 0, is_broken: false }
    }

    /// Wraps the socket. Anything that has been read ahead is dropped, so it cannot be mistaken for encrypted data.
    pub(super) async fn upgrade<T: Socket, F: Future<Output = io::Result<T>>>(
        self,
        wrap: impl FnOnce(S) -> F,
    ) -> io::Result<Packets> {
        let socket: Box<dyn Socket> = Box::new(wrap(self.socket.into_inner()).await?);
        Ok(Packets { socket: BufReader::new(socket), meter: self.meter, sequence: self.sequence, is_broken: false })
    }

    /// Sends the first packet of an exchange.
    pub(super) async fn send_command(&mut self, payload: &[u8]) -> Result<(), Error> {
        self.sequence = 0;
        self.send(payload).await
    }

    pub(super) async fn send(&mut self, mut payload: &[u8]) -> Result<(), Error> {
        if self.is_broken {
            return Err(Error::connection("the connection is closed"));
        }
        // The flag stays set if the write fails or is cancelled, which may leave half a packet on the wire.
        self.is_broken = true;
        let mut bytes = BytesMut::new();
        self.sequence = packet_to_chunks(self.sequence, &mut payload, &mut bytes);
        self.socket.write_all(&bytes).await?;
        self.socket.flush().await?;
        self.is_broken = false;
        Ok(())
    }

    /// Returns the next payload, which is never empty.
    pub(super) async fn receive(&mut self) -> Result<Vec<u8>, Error> {
        let payload = self.read_payload().await.inspect_err(|_| self.is_broken = true)?;
        let capabilities = match payload[..] {
            [ERR, _, _, b'#', ..] => CapabilityFlags::CLIENT_PROTOCOL_41,
            // An error in place of the greeting has no SQLSTATE.
            [ERR, ..] => CapabilityFlags::empty(),
            _ => return Ok(payload),
        };
        let ErrPacket::Error(error) = parse::<ErrPacket<'_>>(&payload, capabilities)? else {
            return Err(Error::malformed());
        };
        let state = error.sql_state_ref().map_or_else(|| "HY000".to_owned(), |state| state.as_str().into_owned());
        Err(Error::Server { number: error.error_code(), state, message: error.message_str().into_owned() })
    }

    async fn read_payload(&mut self) -> Result<Vec<u8>, Error> {
        // The buffer can hold thousands of packets, and only a read of the socket would yield.
        consume_budget().await;
        let header = self.socket.read_u32_le().await?;
        let length = header as usize & MAX_PAYLOAD_LEN;
        self.sequence = header.to_le_bytes()[3].wrapping_add(1);
        self.meter.charge(PACKET_BYTES_MIN.max(4 + length))?;
        // A payload of the maximum length would continue in another packet. The meter never allows that much, so
        // continuations are not implemented.
        if length == 0 || length == MAX_PAYLOAD_LEN {
            return Err(Error::malformed());
        }
        let mut payload = vec![0; length];
        self.socket.read_exact(&mut payload).await?;
        Ok(payload)
    }

    /// Discards whatever arrives until the server closes the connection. It may start in the middle of a packet.
    pub(super) async fn drain(&mut self) -> Result<(), Error> {
        let mut buffer = vec![0; 8_192];
        loop {
            match self.socket.read(&mut buffer).await {
                Ok(0) => return Ok(()),
                Ok(bytes) => self.meter.charge(PACKET_BYTES_MIN.max(bytes))?,
                // A server need not end its TLS session first.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

pub(super) fn parse<'a, T: MyDeserialize<'a>>(payload: &'a [u8], context: T::Ctx) -> Result<T, Error> {
    ParseBuf(payload).parse(context).map_err(|_| Error::malformed())
}

pub(super) fn serialize(packet: &impl MySerialize) -> Vec<u8> {
    let mut payload = Vec::new();
    packet.serialize(&mut payload);
    payload
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_packet_is_refused_at_its_header_and_so_are_endless_small_ones() {
        for (stream, expected) in [(b"\xff\xff\x7f\x01".to_vec(), 0), (b"\x01\0\0\x01x".repeat(80_000), 74_898)] {
            let meter = Meter::new();
            let mut packets = Packets::new(io::Cursor::new(stream), meter.clone());
            let mut count = 0;
            while packets.receive().await.is_ok() {
                count += 1;
            }
            assert_eq!((count, meter.is_exceeded()), (expected, true));
        }
    }
}
