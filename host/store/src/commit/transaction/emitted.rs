//! New messages that a transaction has accepted but not stored yet.
//!
//! Finishes, direct attempts and the send API produce [`EmittedMessage`]s. `delivery::messages::outbox` inserts them in
//! batches, before the same transaction commits.

use forebay_core::lanes::ShardEpoch;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::message::{MessageState, NewMessage};
use forebay_core::model::names::TenantName;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use sha2::{Digest, Sha256};

/// A new message and the WorkItem that emitted it, if any.
pub(crate) struct EmittedMessage {
    pub(crate) event_id: Option<EventId>,
    pub(crate) work_item_id: Option<WorkItemId>,
    /// The idempotency key of a message that is sent directly, and its position among that key's messages.
    pub(crate) key: Option<(SendKey, u32)>,
    pub(crate) tenant: TenantName,
    pub(crate) accounts: AccountStamp,
    /// Queue class of the emitting WorkItem, which actions inherit.
    pub(crate) queue_class: QueueClass,
    pub(crate) message: NewMessage,
    /// Set if the message stands for a step's request that is already being sent without one (a *direct attempt*). It
    /// is the epoch of the shard lease under which that attempt began.
    pub(crate) admitted_in: Option<ShardEpoch>,
    pub(crate) now: Timestamp,
}

impl EmittedMessage {
    /// Returns the state in which the message is stored.
    pub(crate) fn state(&self) -> MessageState {
        if self.admitted_in.is_some() { MessageState::Publishing } else { MessageState::Scheduled }
    }

    /// Returns what storing the message adds to its tenant's usage.
    pub(crate) fn usage(&self) -> Usage {
        Usage::row(self.message.bytes() as u64) + Usage::backlog(self.event_id.is_none().into())
    }
}

/// An idempotency key, and the content that it stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SendKey {
    pub(crate) id: [u8; 32],
    pub(crate) fingerprint: [u8; 32],
}

impl SendKey {
    /// Creates a key within `tenant`. Reusing it with another `fingerprint` is a conflict.
    pub fn new(tenant: &TenantName, key: &str, fingerprint: [u8; 32]) -> Self {
        // A tenant contains no colon.
        Self { id: Sha256::digest(format!("{tenant}:{key}")).into(), fingerprint }
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_parts_matter;

    use super::*;

    #[test]
    fn send_key_is_scoped_to_its_tenant() {
        assert_parts_matter(|[tenant, key]| SendKey::new(&tenant.parse().unwrap(), key, [0; 32]).id);
    }
}
