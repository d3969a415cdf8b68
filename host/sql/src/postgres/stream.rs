//! The messages on a connection's socket.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use fallible_iterator::FallibleIterator as _;
use postgres_protocol::message::backend::{ErrorResponseBody, Message};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};

use crate::error::{Class, SqlError};

const READ_BYTES: usize = 32 * 1024;

/// Maximum number of notifications that are kept during a request. They are hints, so further ones are dropped.
const NOTIFICATIONS_MAX: usize = 1_024;

/// A TCP connection with or without TLS, or a Unix socket.
pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static> Socket for S {}

pub(super) struct Stream {
    socket: Box<dyn Socket>,
    /// Messages to send. They leave while [`Stream::receive`] waits.
    pub(super) output: BytesMut,
    input: BytesMut,
    scratch: Box<[u8]>,
    /// The ID of the server's process, which receives its own notifications too.
    pub(super) process_id: i32,
    notifications: VecDeque<String>,
}

impl Stream {
    pub(super) fn new(socket: impl Socket) -> Self {
        Self {
            socket: Box::new(socket),
            output: BytesMut::new(),
            input: BytesMut::new(),
            scratch: vec![0; READ_BYTES].into(),
            process_id: 0,
            notifications: VecDeque::new(),
        }
    }

    /// Returns the next message that answers one of ours.
    pub(super) async fn receive(&mut self) -> io::Result<Message> {
        loop {
            if let Some(message) = self.next().await? {
                return Ok(message);
            }
        }
    }

    /// Returns the payload of the next notification. No request may be in progress.
    pub(super) async fn notification(&mut self) -> Result<String, SqlError> {
        loop {
            if let Some(payload) = self.notifications.pop_front() {
                return Ok(payload);
            }
            match self.next().await? {
                None => {}
                Some(Message::ErrorResponse(body)) => return Err(server_error(&body)),
                Some(_) => return Err(unexpected_message()),
            }
        }
    }

    /// Reads a message. Returns `None` for those that the server may send at any time.
    async fn next(&mut self) -> io::Result<Option<Message>> {
        loop {
            match Message::parse(&mut self.input)? {
                None => poll_fn(|context| self.poll_transfer(context)).await?,
                Some(Message::NotificationResponse(body)) => {
                    if body.process_id() != self.process_id && self.notifications.len() < NOTIFICATIONS_MAX {
                        self.notifications.push_back(body.message()?.to_owned());
                    }
                    return Ok(None);
                }
                Some(Message::NoticeResponse(_) | Message::ParameterStatus(_)) => return Ok(None),
                message => return Ok(message),
            }
        }
    }

    /// Writes and reads until more input has arrived. Writing everything first could deadlock, because the server stops
    /// reading while it cannot send the results of earlier statements.
    fn poll_transfer(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = Pin::new(&mut self.socket);
        while !self.output.is_empty() {
            match socket.as_mut().poll_write(context, &self.output)? {
                Poll::Ready(0) => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                Poll::Ready(written) => self.output.advance(written),
                Poll::Pending => break,
            }
        }
        // TLS may still have records to send. If it cannot send them now, the next poll goes on with them.
        let _ = socket.as_mut().poll_flush(context)?;
        let mut read = ReadBuf::new(&mut self.scratch);
        ready!(socket.poll_read(context, &mut read))?;
        if read.filled().is_empty() {
            return Poll::Ready(Err(io::Error::new(ErrorKind::UnexpectedEof, "the server disconnected")));
        }
        self.input.extend_from_slice(read.filled());
        Poll::Ready(Ok(()))
    }

    /// Frees the buffers that are empty, so that a connection does not keep the memory of its largest request.
    pub(super) fn release_buffers(&mut self) {
        for buffer in [&mut self.input, &mut self.output].into_iter().filter(|buffer| buffer.is_empty()) {
            *buffer = BytesMut::new();
        }
    }

    pub(super) async fn shut_down(mut self) -> io::Result<()> {
        self.socket.write_all(&self.output).await?;
        self.socket.shutdown().await
    }
}

pub(super) fn unexpected_message() -> SqlError {
    SqlError::new(Class::Disconnected, "the server sent an unexpected message")
}

/// Converts an error of the server. Its detail and context, which quote rows, are dropped.
pub(super) fn server_error(body: &ErrorResponseBody) -> SqlError {
    let field = |kind: u8| {
        let field = body.fields().find(|field| Ok(field.type_() == kind)).ok().flatten()?;
        Some(String::from_utf8_lossy(field.value_bytes()).into_owned())
    };
    // Only `V` is never translated, but a pooler may omit it.
    let is_fatal = field(b'V').or_else(|| field(b'S')).is_some_and(|severity| severity != "ERROR");
    // A migration has changed the type of a statement's result. A new connection prepares it again.
    let is_outdated = field(b'R').as_deref() == Some("RevalidateCachedQuery");
    SqlError::from_postgres(&field(b'C').unwrap_or_default(), field(b'M').unwrap_or_default(), is_fatal || is_outdated)
}
