//! Data that a durable flow keeps between executions: its recorded input, its source's state and its timers.
//!
//! The executor collects it in [`FlowChanges`], and the store writes that in the transaction which suspends or finishes
//! the run. A *source* is the object that an event is about, such as an order. A pack can keep one state document and
//! named timers for each source.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use utoipa::ToSchema;

use super::account::AccountStamp;
use super::cancellation::Cancellation;
use super::connection::StorageScope;
use super::event::Event;
use super::ids::MessageId;
use super::journal::{Effect, JournalUpdate, RecordedInput};
use super::names::{CredentialName, RouteName};
use super::progress::Progress;
use super::record::{Record, RecordId};
use super::run_feed::Emitted;
use super::run_log::RunLog;
use super::step::Relation;
use super::tags::Tags;
use super::time::Timestamp;

/// Everything that a run commits besides its messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FlowChanges {
    /// The state and settings that the flow has seen, unless an earlier commit has recorded them. They can change while
    /// the run waits, and a resumed flow must see the same values.
    pub input: Option<RecordedInput>,
    /// The time that the guest's clock showed until its first await. A resumed flow must see the same time.
    pub began_at: Option<Timestamp>,
    /// Changes to the journal.
    pub journal: Option<JournalUpdate>,
    /// The source's new state. `None` as the value deletes it.
    pub state: Option<(RecordId, Option<Record>)>,
    /// The delayed message that each timer now stands for, which starts a run when it is due. `None` cancels the timer.
    pub timers: Vec<(TimerKey, Option<MessageId>)>,
    /// Replaces the run's stamp, which has gained bindings. The messages, timers and children of this commit get it too.
    pub accounts: Option<AccountStamp>,
    /// The result of a run that is done, as JSON.
    pub result: Option<Bytes>,
    /// Set to [`Cancellation::Completed`] if a run that is done has ended because it was cancelled.
    pub cancellation: Option<Cancellation>,
    /// What the flow has logged since its last commit.
    pub log: RunLog,
    /// The tags that the flow has added since it began.
    pub tags: Tags,
    /// Replaces the stored progress.
    pub progress: Option<Progress>,
    /// What the flow has emitted since its last commit. The store ignores the values that it already has.
    pub emitted: Vec<Emitted>,
    /// What its guest has needed so far, if one has run.
    pub usage: Option<GuestUsage>,
    /// The apps that its pack uses. If the tenant has connected another account at one of them since the run began, the
    /// store refuses its changes of state, timers and records, and its failure blocks no later event. Empty if
    /// the commit has no such change or failure.
    pub pack_apps: Vec<CredentialName>,
}

/// The most that a run's guest has needed, and the limits under which it ran.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GuestUsage {
    /// The most fuel that it has consumed between two awaits.
    pub fuel: u64,
    /// The pack's `limits.fuel`.
    pub fuel_limit: u64,
    /// Size of its memory, which never shrinks.
    pub memory_bytes: u64,
    /// The pack's `limits.memory_mib`, in bytes.
    pub memory_limit_bytes: u64,
}

impl GuestUsage {
    /// Returns the stored form: the fields in their order, in big-endian.
    pub fn to_bytes(self) -> [u8; 32] {
        let fields = [self.fuel, self.fuel_limit, self.memory_bytes, self.memory_limit_bytes].map(u64::to_be_bytes);
        std::array::from_fn(|index| fields.as_flattened()[index])
    }

    /// Reverses [`Self::to_bytes`].
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        let field = |index: usize| u64::from_be_bytes(bytes.as_chunks().0[index]);
        Self { fuel: field(0), fuel_limit: field(1), memory_bytes: field(2), memory_limit_bytes: field(3) }
    }
}

impl FlowChanges {
    /// Boxes the changes, or returns `None` if there are none.
    pub fn boxed(self) -> Option<Box<Self>> {
        (self != Self::default()).then(|| Box::new(self))
    }

    /// Returns `true` if the run continues in a new execution with an empty journal. That *successor* takes its place
    /// in the queues that keep runs in order, so later events of the source go on waiting.
    pub fn has_successor(&self) -> bool {
        let mut effects = self.journal.iter().flat_map(|update| &update.effects);
        effects.any(|effect| matches!(effect, Effect::Child { child, .. } if child.relation == Relation::Successor))
    }

    /// Returns `true` if the run changes the state or the timers of its source.
    pub fn changes_source(&self) -> bool {
        self.state.is_some() || !self.timers.is_empty()
    }

    /// Returns `true` if the run has new steps on records.
    pub fn uses_records(&self) -> bool {
        self.journal.iter().flat_map(|update| &update.effects).any(|effect| matches!(effect, Effect::Records { .. }))
    }

    /// Returns the approximate number of bytes to write.
    pub fn bytes(&self) -> usize {
        let steps = self.journal.iter().flat_map(|update| &update.steps).map(|step| step.operation.body().len());
        let old_state = self.input.iter().flat_map(|input| &input.state).map(Bytes::len);
        let new_state = self.state.iter().flat_map(|(_, state)| state).map(|state| state.value.len());
        steps.chain(old_state).chain(new_state).chain(self.result.as_ref().map(Bytes::len)).sum::<usize>()
            + self.log.bytes()
            + self.progress.as_ref().map_or(0, |progress| progress.json().len())
            + self.emitted.iter().map(Emitted::bytes).sum::<u64>() as usize
            + self.read_bytes_max() as usize
    }

    /// Returns how much its steps on records can read. The store carries them out in this transaction, and writes what
    /// they read to the journal, so that counts as bytes to write.
    fn read_bytes_max(&self) -> u64 {
        let mut bytes = 0;
        for effect in self.journal.iter().flat_map(|update| &update.effects) {
            if let Effect::Records { read_bytes_max, .. } = effect {
                bytes += read_bytes_max;
            }
        }
        bytes
    }
}

/// Identifies a timer: a digest of its [scope](AccountStamp::lane_scope), source and name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TimerKey(pub [u8; 32]);

impl TimerKey {
    /// Returns the key of the timer `name` in the source of `event`. An Event without a source key is its own source.
    pub fn new(event: &Event, scope: &StorageScope, name: &str) -> Self {
        let (source, id): (&str, &[u8]) = match &event.source_key {
            Some(key) => (key, &[]),
            None => ("", event.id.as_bytes()),
        };
        // A tenant's name contains no slash.
        let scoped = scope.connection().map(|connection| format!("{}/{connection}", event.tenant));
        let mut digest = Sha256::new();
        for part in [scoped.as_deref().unwrap_or(event.tenant.as_str()), event.pack.as_str(), source, name] {
            digest.update((part.len() as u64).to_be_bytes());
            digest.update(part);
        }
        Self(digest.chain_update(id).finalize().into())
    }
}

/// Returns the JSON body of the Event for a schedule's tick. `tick` is written in Unix milliseconds.
pub fn tick_body(schedule: &RouteName, tick: Timestamp) -> Bytes {
    format!(r#"{{"schedule":"{schedule}","tick":{}}}"#, tick.as_millis()).into()
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::model::ids::EventId;
    use crate::model::keys::digest_parts;
    use crate::testing::{self, assert_distinct, assert_parts_matter};

    #[test]
    fn timer_key_is_scoped_to_its_tenant_pack_and_source() {
        assert_parts_matter(|[tenant, pack, source, name]| {
            let event = Event {
                tenant: tenant.parse().unwrap(),
                pack: pack.parse().unwrap(),
                source_key: Some(source.to_owned()),
                ..testing::event()
            };
            TimerKey::new(&event, &StorageScope::Tenant, name)
        });
    }

    #[test]
    fn only_the_scope_of_a_connection_changes_a_timer_key() {
        let event = Event { source_key: Some("s".to_owned()), ..testing::event() };
        let keys = ["", "crm.1", "crm.2"].map(|scope| TimerKey::new(&event, &scope.parse().unwrap(), "remind"));
        let unscoped = [event.tenant.as_str(), event.pack.as_str(), "s", "remind"];
        assert_eq!(keys[0].0, digest_parts(unscoped.map(str::as_bytes)));
        assert_distinct(&keys);
    }

    #[test]
    fn events_share_timers_only_through_a_source_key() {
        let key = |id, source: Option<&str>| {
            let event =
                Event { id: EventId::from_bytes([id; 16]), source_key: source.map(str::to_owned), ..testing::event() };
            TimerKey::new(&event, &StorageScope::Tenant, "remind")
        };
        assert_eq!(key(1, Some("s")), key(2, Some("s")));
        assert_distinct(&[key(1, None), key(2, None), key(1, Some(""))]);
    }
}
