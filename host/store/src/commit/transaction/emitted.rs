//! New messages that a transaction has accepted but not stored yet.
//!
//! [`EmittedMessage`]s come from the results of runs, from the send API, and from requests that a run has sent without
//! queueing them and that now need a row after all. `delivery::messages::outbox` inserts them in batches, before the
//! same transaction commits.

use forebay_core::lanes::ShardEpoch;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::connection::StorageScope;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::keys::digest_parts;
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
    /// The idempotency key of a message from the send API, and its position among that key's messages.
    pub(crate) key: Option<(SendKey, u32)>,
    pub(crate) tenant: TenantName,
    /// The tenant's accounts at providers when the work began. The message may not use an account that replaces one.
    pub(crate) accounts: AccountStamp,
    /// Priority of the emitting run. If the message is a timer, the run that it starts inherits this.
    pub(crate) queue_class: QueueClass,
    pub(crate) message: NewMessage,
    /// Set if a run has already begun a direct attempt of this request. The message is then stored as being in flight.
    /// The value identifies the host's lease on a shard of the messages under which the attempt began. Its outcome must
    /// name the same one.
    pub(crate) admitted_in: Option<ShardEpoch>,
    pub(crate) now: Timestamp,
}

impl EmittedMessage {
    /// Returns the state in which the message is stored.
    pub(crate) fn state(&self) -> MessageState {
        if self.admitted_in.is_some() { MessageState::Publishing } else { MessageState::Scheduled }
    }

    /// Returns what storing the message adds to its tenant's usage.
    ///
    /// A message that no run has emitted, and that therefore has no Event, also counts towards the tenant's *backlog*.
    /// That has a limit even if the tenant has no quota.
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

    /// Returns the same key in one of its tenant's scopes.
    pub(crate) fn within(self, scope: &StorageScope) -> Self {
        let scoped = scope.connection().map(|id| digest_parts([self.id.as_slice(), id.to_string().as_bytes()]));
        Self { id: scoped.unwrap_or(self.id), ..self }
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
