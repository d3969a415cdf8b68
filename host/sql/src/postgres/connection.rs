//! Polls the I/O half of a tokio-postgres client from the task that waits for a reply.
//!
//! tokio-postgres expects its `Connection` future to be spawned as a task. Polling it in place saves two task switches
//! for each round trip, and closes the socket as soon as the client is dropped. A spawned connection would first send
//! whatever a cancelled request has queued, which could be a `COMMIT`.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::AsyncMessage;

use super::login::Connection;
use crate::error::{Class, SqlError};

/// Maximum number of `NOTIFY` payloads that are kept during a request. Hosts send them to wake each other early, and
/// also poll, so further ones can be dropped.
const NOTIFICATIONS_MAX: usize = 1_024;

/// Bounds an orderly close. tokio-postgres first waits for outstanding replies, which a hung server never sends.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct PolledConnection {
    /// The connection, or why it has ended. Dropping it fails the requests that have no reply yet.
    state: Result<Connection, SqlError>,
    /// The ID of the server's process, by which the session's own notifications are recognized and ignored.
    process_id: i32,
    notifications: VecDeque<String>,
}

impl PolledConnection {
    pub(crate) fn new(connection: Connection, process_id: i32) -> Self {
        Self { state: Ok(connection), process_id, notifications: VecDeque::new() }
    }

    /// Sends and receives until `request`, which belongs to this connection's client, completes.
    pub(crate) async fn drive<T>(
        &mut self,
        request: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, SqlError> {
        let result = self.run_until(request).await;
        // The client reports only that the connection is closed, whereas `state` knows why.
        result.map_err(|error| match &self.state {
            Err(cause) if error.is_closed() => cause.clone(),
            _ => error.into(),
        })
    }

    /// Like [`Self::drive`], for a caller that interprets the errors itself.
    pub(crate) async fn run_until<T>(&mut self, requests: impl Future<Output = T>) -> T {
        let mut requests = pin!(requests);
        poll_fn(|context| {
            self.transfer(context);
            requests.as_mut().poll(context)
        })
        .await
    }

    /// Returns the payload of the next notification. Cancel safe.
    pub(super) async fn notification(&mut self) -> Result<String, SqlError> {
        poll_fn(|context| {
            self.transfer(context);
            match (self.notifications.pop_front(), &self.state) {
                (Some(payload), _) => Poll::Ready(Ok(payload)),
                (None, Err(cause)) => Poll::Ready(Err(cause.clone())),
                (None, Ok(_)) => Poll::Pending,
            }
        })
        .await
    }

    /// Ends the session. The client must have been dropped.
    pub(super) async fn close(self) -> Result<(), SqlError> {
        match timeout(CLOSE_TIMEOUT, self.state?).await {
            Ok(result) => Ok(result?),
            Err(_) => Err(SqlError::new(Class::Disconnected, "the server does not answer")),
        }
    }

    /// Makes all the progress that the socket allows.
    fn transfer(&mut self, context: &mut Context<'_>) {
        while let Ok(connection) = &mut self.state {
            match connection.poll_message(context) {
                Poll::Pending => return,
                Poll::Ready(Some(Ok(AsyncMessage::Notification(notification)))) => {
                    if notification.process_id() != self.process_id && self.notifications.len() < NOTIFICATIONS_MAX {
                        self.notifications.push_back(notification.payload().to_owned());
                    }
                }
                // Notices can quote data, so they are not logged.
                Poll::Ready(Some(Ok(_))) => {}
                Poll::Ready(Some(Err(error))) => self.state = Err(SqlError::from(error).into_disconnected()),
                Poll::Ready(None) => self.state = Err(SqlError::new(Class::Disconnected, "the connection is closed")),
            }
        }
    }
}
