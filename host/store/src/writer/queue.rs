//! The writer's bounded queues, one per [`WriteClass`].

use std::future::poll_fn;
use std::task::{Context, Poll};

use forebay_sql::gauges::{Level, LevelGuard};
use tokio::sync::mpsc::{self, error::TrySendError};

use super::class::WriteClass;
use super::requests::{Group, Request};
use crate::error::StoreError;

/// The sending half of a queue.
pub(super) struct Queue {
    sender: mpsc::Sender<(Request, LevelGuard)>,
    waiting: Level,
}

/// The receiving halves of the queues that a task serves, by priority.
#[derive(Default)]
pub(super) struct Inbox(Vec<mpsc::Receiver<(Request, LevelGuard)>>);

impl Queue {
    /// Waits for space, in FIFO order.
    pub(super) async fn send(&self, request: Request) -> Result<(), StoreError> {
        self.sender.send((request, self.waiting.raise(1))).await.map_err(|_| closed_error())
    }

    /// Fails with [`StoreError::Busy`] if the queue is full.
    pub(super) fn try_send(&self, request: Request) -> Result<(), StoreError> {
        self.sender.try_send((request, self.waiting.raise(1))).map_err(|error| match error {
            TrySendError::Full(_) => StoreError::Busy { queue: "requests" },
            TrySendError::Closed(_) => closed_error(),
        })
    }

    #[cfg(any(test, feature = "test-util"))]
    pub(super) fn len(&self) -> usize {
        self.sender.max_capacity() - self.sender.capacity()
    }
}

impl Inbox {
    /// Adds a queue with a lower priority than the existing ones.
    pub(super) fn add(&mut self, class: WriteClass, capacity: usize) -> Queue {
        let (sender, receiver) = mpsc::channel(capacity.max(1));
        self.0.push(receiver);
        Queue { sender, waiting: Level::waiting(class.as_str()) }
    }

    /// Rejects new requests. Those already queued can still be collected.
    pub(super) fn close(&mut self) {
        self.0.iter_mut().for_each(mpsc::Receiver::close);
    }

    /// Waits for the next group, or returns `None` once all queues are closed and empty. Cancel safe.
    pub(super) async fn collect(&mut self) -> Option<Group> {
        poll_fn(|context| self.poll_group(context)).await
    }

    /// Takes one request from every queue, so that none starves, and fills the group by priority.
    fn poll_group(&mut self, context: &mut Context<'_>) -> Poll<Option<Group>> {
        let mut group = None::<Group>;
        let mut is_open = false;
        for receiver in &mut self.0 {
            match receiver.poll_recv(context) {
                Poll::Ready(Some((request, _))) => group.get_or_insert_default().push(request),
                Poll::Ready(None) => {}
                Poll::Pending => is_open = true,
            }
        }
        let Some(mut group) = group else { return if is_open { Poll::Pending } else { Poll::Ready(None) } };
        for receiver in &mut self.0 {
            while !group.is_full()
                && let Ok((request, _)) = receiver.try_recv()
            {
                group.push(request);
            }
        }
        Poll::Ready(Some(group))
    }
}

fn closed_error() -> StoreError {
    StoreError::Unavailable("the writer is closed".to_owned())
}
