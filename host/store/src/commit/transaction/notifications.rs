//! Collects the notifications of a transaction. `delivery::messages::notifications` stores them before the same
//! transaction commits.
//!
//! Invariant: without a destination nothing is collected, so the transaction executes no further statement.

use forebay_api::Notification;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::names::DestinationName;
use forebay_core::model::time::Timestamp;
use sha2::{Digest, Sha256};

/// What a transaction has collected so far.
#[derive(Default)]
pub(crate) struct PendingNotifications {
    /// The configured receiver of notifications, or `None` if this host sends none.
    pub(crate) destination: Option<DestinationName>,
    /// The queue rows of executions that have ended. They are read before the commit, to decide whether that is worth a
    /// notification.
    pub(crate) ended: Vec<WorkItemId>,
    /// Notifications that are complete, with the IDs of their messages.
    pub(crate) complete: Vec<(MessageId, Notification)>,
}

impl PendingNotifications {
    /// Returns `true` if this host sends notifications.
    pub(crate) fn is_enabled(&self) -> bool {
        self.destination.is_some()
    }

    /// Records that the transaction ends a WorkItem.
    pub(crate) fn end(&mut self, id: WorkItemId) {
        if self.is_enabled() {
            self.ended.push(id);
        }
    }

    /// Adds the notification of a change to the resource in which a connection is stored. `version` is the one that the
    /// change has got.
    pub(crate) fn add(&mut self, notification: Notification, version: u64) {
        if self.is_enabled() {
            // Versions are used again if the database loses its latest commits, so one alone does not identify a
            // change.
            let change = format!("{version} {}", serde_json::json!(notification));
            self.complete.push((message_id(notification.timestamp(), &change), notification));
        }
    }
}

/// Derives the ID of a notification from a text that only its change has.
///
/// The same change thus always gets the same ID, by which the receiver can recognize a duplicate.
pub(crate) fn message_id(time: Timestamp, change: &str) -> MessageId {
    let digest = Sha256::digest(format!("notification {change}"));
    let mut entropy = [0; 10];
    entropy.copy_from_slice(&digest[..10]);
    MessageId::new(time, entropy)
}
