//! The socket that tokio-postgres logs in on, which adds three features that tokio-postgres lacks.
//!
//! - **`require_auth`.** The server chooses the method of authentication, so an impostor would ask for the password in
//!   clear text. A request for a forbidden method becomes a read error, and tokio-postgres never sees it.
//! - **The process ID** that the server reports at login. A pooler invents one, so comparing it with `pg_backend_pid()`
//!   reveals the pooler. tokio-postgres keeps it private.
//! - **A limit** on what the server sends, if it is a destination, which is not trusted. `Frames` charges each message
//!   to a `Meter`, which has the allowance of bytes.

use std::convert::Infallible;
use std::error::Error;
use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

use super::frames::Frames;
use crate::error::{Class, SqlError};
use crate::meter::Meter;
use crate::url_error::DatabaseUrlError;

/// The methods that `require_auth` can name. Only the first four are implemented.
const METHODS: [&str; 7] = ["none", "password", "md5", "scram-sha-256", "gss", "sspi", "oauth"];

/// The methods of authentication that the server may choose.
#[derive(Clone)]
pub(super) struct AllowedMethods(Vec<&'static str>);

impl AllowedMethods {
    /// Parses `require_auth`: a list of methods that are allowed, or of those that are not, each after a `!`.
    pub(super) fn parse(list: Option<&str>) -> Result<Self, DatabaseUrlError> {
        let Some(list) = list else { return Ok(Self(METHODS.into())) };
        let excludes = list.starts_with('!');
        let mut listed = Vec::new();
        for entry in list.split(',') {
            match entry.strip_prefix(if excludes { "!" } else { "" }) {
                Some(name) if METHODS.contains(&name) => listed.push(name),
                _ => return Err(DatabaseUrlError::InvalidAuthMethods { methods: &METHODS }),
            }
        }
        Ok(Self(METHODS.into_iter().filter(|method| listed.contains(method) != excludes).collect()))
    }

    /// Checks the code in the server's first request for authentication.
    fn check(&self, code: i32) -> io::Result<()> {
        let method = match code {
            0 => "none",
            3 => "password",
            5 => "md5",
            10 => "scram-sha-256",
            _ => return Err(refuse("unsupported authentication method: use scram-sha-256 or a client certificate")),
        };
        if !self.0.contains(&method) {
            return Err(refuse(format!("the server has chosen the method `{method}`, which require_auth forbids")));
        }
        Ok(())
    }
}

/// Why we have refused to log in. It reaches tokio-postgres as a read error.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Refusal(String);

fn refuse(reason: impl Into<String>) -> io::Error {
    io::Error::other(Refusal(reason.into()))
}

/// Converts the error of a login, and says what to change if it is the server's choice of method that was refused.
pub(super) fn login_error(error: tokio_postgres::Error) -> SqlError {
    let cause = error.source();
    let io_cause = cause.and_then(|cause| cause.downcast_ref::<io::Error>()?.get_ref());
    if let Some(Refusal(reason)) = io_cause.and_then(|cause| cause.downcast_ref()) {
        return SqlError::new(Class::Disconnected, reason.clone());
    }
    // tokio-postgres has no error kind for this.
    if cause.is_some_and(|cause| cause.to_string() == "server did not use channel binding") {
        let reason = "the server did not use channel binding, but channel_binding=require needs scram-sha-256 over TLS";
        return SqlError::new(Class::Disconnected, reason);
    }
    error.into()
}

/// A TCP connection with or without TLS, or a Unix socket.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static> Socket for S {}

/// A socket that inspects the server's messages until the login is complete, and then at most meters them.
pub struct StartupSocket {
    socket: Box<dyn Socket>,
    /// The hash of the server's certificate. SCRAM's channel binding includes it in the login, so that a man in the
    /// middle cannot relay that.
    end_point: Option<Vec<u8>>,
    inspection: Option<Inspection>,
    frames: Option<Frames>,
}

struct Inspection {
    /// `None` once the server has chosen a method.
    methods: Option<AllowedMethods>,
    process_id: Arc<OnceLock<i32>>,
    /// The start of a message that has not arrived in full.
    input: Vec<u8>,
}

impl StartupSocket {
    /// Wraps `socket`. The login sets `process_id`.
    pub(super) fn new(
        socket: Box<dyn Socket>,
        end_point: Option<Vec<u8>>,
        methods: AllowedMethods,
        process_id: Arc<OnceLock<i32>>,
    ) -> Self {
        let inspection = Inspection { methods: Some(methods), process_id, input: Vec::new() };
        Self { socket, end_point, inspection: Some(inspection), frames: None }
    }

    pub(super) fn with_meter(self, meter: Option<Meter>) -> Self {
        Self { frames: meter.map(Frames::new), ..self }
    }

    fn inspect(&mut self, received: &[u8]) -> io::Result<()> {
        if let Some(frames) = &mut self.frames {
            frames.scan(received)?;
        }
        let Some(inspection) = &mut self.inspection else { return Ok(()) };
        inspection.input.extend_from_slice(received);
        // A message is a tag, a length that includes itself, and a body.
        while let Some(&[tag, a, b, c, d]) = inspection.input.first_chunk::<5>() {
            let end = 1 + u32::from_be_bytes([a, b, c, d]) as usize;
            let Some(body) = inspection.input.get(5..end) else { break };
            match (tag, body.first_chunk().copied().map(i32::from_be_bytes)) {
                // `Authentication`. tokio-postgres does not let the server change the method later.
                (b'R', Some(code)) => {
                    if let Some(methods) = inspection.methods.take() {
                        methods.check(code)?;
                    }
                }
                // `BackendKeyData`
                (b'K', Some(process_id)) => _ = inspection.process_id.set(process_id),
                // `ReadyForQuery`. tokio-postgres rejects one that precedes authentication.
                (b'Z', _) => {
                    self.inspection = None;
                    break;
                }
                _ => {}
            }
            inspection.input.drain(..end);
        }
        Ok(())
    }
}

impl AsyncRead for StartupSocket {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        std::task::ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;
        Poll::Ready(self.inspect(&buffer.filled()[start..]))
    }
}

impl AsyncWrite for StartupSocket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

impl TlsStream for StartupSocket {
    fn channel_binding(&self) -> ChannelBinding {
        self.end_point.clone().map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

/// A TLS connector that does nothing, because any handshake has already happened. The [`StartupSocket`] has to see
/// decrypted messages, so it wraps the TLS stream instead of being wrapped by it.
pub(super) struct Negotiated;

impl TlsConnect<StartupSocket> for Negotiated {
    type Stream = StartupSocket;
    type Error = Infallible;
    type Future = Ready<Result<StartupSocket, Infallible>>;

    fn connect(self, socket: StartupSocket) -> Self::Future {
        ready(Ok(socket))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forbidden_method_is_refused_however_its_request_is_split() {
        const CLEAR_TEXT_PASSWORD: &[u8] = b"R\0\0\0\x08\0\0\0\x03";
        for split in 0..CLEAR_TEXT_PASSWORD.len() {
            let methods = AllowedMethods::parse(Some("!password")).unwrap();
            let mut socket = StartupSocket::new(Box::new(tokio::io::empty()), None, methods, Arc::default());
            let (first, second) = CLEAR_TEXT_PASSWORD.split_at(split);
            socket.inspect(first).unwrap();
            assert!(socket.inspect(second).unwrap_err().to_string().contains("require_auth forbids"));
        }
    }
}
