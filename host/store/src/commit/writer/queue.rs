//! The writer's bounded queues, one per [`WriteClass`], and how their requests form groups.
//!
//! A group is normally whatever has arrived during the previous commit. It waits for more only if all of its requests
//! allow that. Only the results of runs do, while flows are queueing for the CPU. A short wait then leaves no core
//! idle, and saves commits (see `executor::finish`).

use std::future::poll_fn;
use std::task::{Context, Poll};

use forebay_platform::env;
use forebay_sql::gauges::{Level, LevelGuard};
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio::time::{Instant, timeout_at};

use super::class::WriteClass;
use super::requests::{Group, Request};
use crate::error::StoreError;

/// A request in a queue.
struct Queued {
    request: Request,
    /// The time until which it may wait for others.
    due_at: Instant,
    _waiting: LevelGuard,
}

/// The sending half of a queue.
pub(super) struct Queue {
    sender: mpsc::Sender<Queued>,
    waiting: Level,
}

/// The receiving halves of the queues that a task serves.
#[derive(Default)]
pub(super) struct Inbox {
    /// By priority.
    receivers: Vec<mpsc::Receiver<Queued>>,
    /// The requests that have been received for the next group.
    group: Group,
    /// The earliest time at which one of them is due, if there are any.
    due_at: Option<Instant>,
}

impl Queued {
    /// Adds the request to `group`, and brings the group's `due_at` forward if the request cannot wait until then.
    fn join(self, group: &mut Group, due_at: &mut Option<Instant>) {
        // The sender computed `due_at` on another runtime, whose clock a test may have advanced. The wait is therefore
        // limited by this runtime's clock too.
        let latest = self.due_at.min(env::deadline(self.request.delay_max()));
        *due_at = Some(due_at.map_or(latest, |earliest| earliest.min(latest)));
        group.push(self.request);
    }
}

impl Queue {
    /// Waits for space, in FIFO order.
    pub(super) async fn send(&self, request: Request) -> Result<(), StoreError> {
        self.sender.send(self.queued(request)).await.map_err(|_| closed_error())
    }

    /// Fails with [`StoreError::Busy`] if the queue is full.
    pub(super) fn try_send(&self, request: Request) -> Result<(), StoreError> {
        self.sender.try_send(self.queued(request)).map_err(|error| match error {
            TrySendError::Full(_) => StoreError::Busy { queue: "requests" },
            TrySendError::Closed(_) => closed_error(),
        })
    }

    fn queued(&self, request: Request) -> Queued {
        Queued { due_at: env::deadline(request.delay_max()), request, _waiting: self.waiting.raise(1) }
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
        self.receivers.push(receiver);
        Queue { sender, waiting: Level::waiting(class.as_str()) }
    }

    /// Rejects new requests. Those already queued can still be collected.
    pub(super) fn close(&mut self) {
        self.receivers.iter_mut().for_each(mpsc::Receiver::close);
    }

    /// Waits for the next group, or returns `None` once all queues are closed and empty. Cancel safe.
    pub(super) async fn collect(&mut self) -> Option<Group> {
        loop {
            let has_received = match self.due_at {
                None => poll_fn(|context| self.poll_requests(context)).await,
                Some(due_at) if self.group.is_full() || env::has_passed(due_at) => false,
                Some(due_at) => {
                    timeout_at(due_at, poll_fn(|context| self.poll_requests(context))).await.unwrap_or(false)
                }
            };
            if !has_received {
                // Without a due time the group is empty, which means that the queues are closed.
                self.due_at.take()?;
                return Some(std::mem::take(&mut self.group));
            }
        }
    }

    /// Takes one request from every queue, so that none starves, and fills the group by priority.
    ///
    /// Returns `false` if all queues are closed and empty.
    fn poll_requests(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        let Self { receivers, group, due_at } = self;
        let mut has_received = false;
        let mut is_open = false;
        for receiver in receivers.iter_mut() {
            match receiver.poll_recv(context) {
                Poll::Ready(Some(queued)) => {
                    queued.join(group, due_at);
                    has_received = true;
                }
                Poll::Ready(None) => {}
                Poll::Pending => is_open = true,
            }
        }
        if !has_received {
            return if is_open { Poll::Pending } else { Poll::Ready(false) };
        }
        for receiver in receivers {
            while !group.is_full()
                && let Ok(queued) = receiver.try_recv()
            {
                queued.join(group, due_at);
            }
        }
        Poll::Ready(true)
    }
}

fn closed_error() -> StoreError {
    StoreError::Unavailable("the writer is closed".to_owned())
}
