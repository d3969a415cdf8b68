//! The packet layer of our own MySQL client for SQL destinations, and the protocol's encodings of integers and strings.
//!
//! A packet has a length of three bytes, a sequence number and a payload. Each length is charged to a [`Meter`] before
//! the payload is read, which bounds what a server can make the host allocate. See
//! <https://dev.mysql.com/doc/dev/mysql-server/latest/PAGE_PROTOCOL.html>.

use std::io;

use bytes::{Buf as _, Bytes, TryGetError};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::task::coop::consume_budget;

use crate::meter::Meter;
use crate::postgres::Socket;
use crate::{Class, SqlError};

/// The first byte of each kind of packet.
pub(super) const OK: u8 = 0x00;
pub(super) const EOF: u8 = 0xfe;
const ERR: u8 = 0xff;

/// A payload of this length continues in the next packet.
const PAYLOAD_BYTES_MAX: usize = 0xff_ffff;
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

impl From<TryGetError> for Error {
    fn from(_: TryGetError) -> Self {
        Self::malformed()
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

    pub(super) async fn send(&mut self, payload: &[u8]) -> Result<(), Error> {
        if self.is_broken {
            return Err(Error::connection("the connection is closed"));
        }
        // The flag stays set if the write fails or is cancelled, which may leave half a packet on the wire.
        self.is_broken = true;
        let mut bytes = Vec::with_capacity(payload.len() + 4);
        // The last packet is never full, even if that leaves it empty.
        for start in (0..=payload.len()).step_by(PAYLOAD_BYTES_MAX) {
            let part = &payload[start..payload.len().min(start + PAYLOAD_BYTES_MAX)];
            bytes.extend_from_slice(&part.len().to_le_bytes()[..3]);
            bytes.push(self.sequence);
            bytes.extend_from_slice(part);
            self.sequence = self.sequence.wrapping_add(1);
        }
        self.socket.write_all(&bytes).await?;
        self.socket.flush().await?;
        self.is_broken = false;
        Ok(())
    }

    /// Returns the next payload, which is never empty.
    pub(super) async fn receive(&mut self) -> Result<Bytes, Error> {
        let mut payload = self.read_payload().await.inspect_err(|_| self.is_broken = true)?;
        if payload[0] != ERR {
            return Ok(payload);
        }
        payload.advance(1);
        let number = payload.try_get_u16_le()?;
        let (state, message) = match &payload[..] {
            [b'#', rest @ ..] => rest.split_at_checked(5).ok_or_else(Error::malformed)?,
            message => (&b"HY000"[..], message),
        };
        let [state, message] = [state, message].map(|text| String::from_utf8_lossy(text).into_owned());
        Err(Error::Server { number, state, message })
    }

    async fn read_payload(&mut self) -> Result<Bytes, Error> {
        // The buffer can hold thousands of packets, and only a read of the socket would yield.
        consume_budget().await;
        let header = self.socket.read_u32_le().await?;
        let length = header as usize & PAYLOAD_BYTES_MAX;
        self.sequence = header.to_le_bytes()[3].wrapping_add(1);
        self.meter.charge(PACKET_BYTES_MIN.max(4 + length))?;
        // A payload of the maximum length would continue in another packet. The meter never allows that much, so
        // continuations are not implemented.
        if length == 0 || length == PAYLOAD_BYTES_MAX {
            return Err(Error::malformed());
        }
        let mut payload = vec![0; length];
        self.socket.read_exact(&mut payload).await?;
        Ok(payload.into())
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

/// Takes an integer of variable length from the start of a payload.
pub(super) fn take_integer(payload: &mut Bytes) -> Result<u64, Error> {
    match payload.try_get_u8()? {
        small @ ..=0xfa => Ok(small.into()),
        0xfc => Ok(payload.try_get_uint_le(2)?),
        0xfd => Ok(payload.try_get_uint_le(3)?),
        0xfe => Ok(payload.try_get_u64_le()?),
        _ => Err(Error::malformed()),
    }
}

pub(super) fn take_bytes(payload: &mut Bytes, count: usize) -> Result<Bytes, Error> {
    if count <= payload.len() { Ok(payload.split_to(count)) } else { Err(Error::malformed()) }
}

/// Takes a string that starts with its length.
pub(super) fn take_string(payload: &mut Bytes) -> Result<Bytes, Error> {
    let length = usize::try_from(take_integer(payload)?).map_err(|_| Error::malformed())?;
    take_bytes(payload, length)
}

/// Takes a string that ends with a zero byte, or with the payload.
pub(super) fn take_terminated(payload: &mut Bytes) -> Bytes {
    let length = payload.iter().position(|byte| *byte == 0).unwrap_or(payload.len());
    let text = payload.split_to(length);
    payload.advance(payload.len().min(1));
    text
}

/// Appends a string that starts with its length.
pub(super) fn put_string(payload: &mut Vec<u8>, string: &[u8]) {
    match u8::try_from(string.len()) {
        Ok(small @ ..=0xfa) => payload.push(small),
        _ => {
            payload.push(0xfe);
            payload.extend_from_slice(&(string.len() as u64).to_le_bytes());
        }
    }
    payload.extend_from_slice(string);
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
