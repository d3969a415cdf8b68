//! Builds the parts of a [`Disposition`], which is what the store records at the end of an execution. Performs no I/O.
//!
//! A flow's output becomes messages, whose IDs and idempotency keys are deterministic, so that executing the flow again
//! produces the same ones. A failure becomes a retry, or a `dead` work item if no retry is left.

use std::time::Duration;

use forebay_core::model::connection::{ConnectionNumber, StorageScope};
use forebay_core::model::event::Event;
use forebay_core::model::failure::Failure;
use forebay_core::model::flow::{FlowChanges, TimerKey};
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::keys::{Occurrences, RunKeys};
use forebay_core::model::message::{NewAction, NewMessage, TYPE_HEADER, type_header};
use forebay_core::model::names::{DestinationName, MessageType, RouteName};
use forebay_core::model::pack::{Coalescing, FailedHeadPolicy, GenerationNumber, Manifest};
use forebay_core::model::reading::RunRecord;
use forebay_core::model::retry::RetryPolicy;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{AfterFailure, ClaimedWorkItem, after_failure};
use forebay_store::Disposition;
use forebay_wasm::{EmittedMessage, TimerChange};
use sha2::{Digest, Sha256};

/// Returns the disposition of a run that is done without an output of its flow.
pub(super) fn without_output(note: String, ignored: bool, changes: FlowChanges) -> Disposition {
    let changes = changes.boxed();
    Disposition::Done { note: Some(note), ignored, messages: Vec::new(), record: RunRecord::empty(), changes }
}

/// Gives the messages of a run's output their idempotency keys.
#[derive(Debug, Clone, Copy)]
pub(super) struct OutputKeys {
    pub(super) run: RunKeys,
    /// Whether the pack only forwards webhooks. It then passes on the provider's headers, which can differ when the
    /// provider sends the same webhook again, so they are left out of the keys.
    pub(super) is_forward: bool,
}

impl OutputKeys {
    /// Sets the keys that the flow has not set. This must follow [`fan_out`], so that each copy has its own.
    pub(super) fn assign(self, messages: &mut [NewMessage]) {
        // A key derives from the run, the content and how often the run has emitted that content before. Two equal
        // messages thus get different keys. Timers (`action`) are sent to no receiver, and steps have keys already.
        let mut occurrences = Occurrences::default();
        let needs_key = |message: &&mut NewMessage| {
            message.idempotency_key.is_none() && message.action.is_none() && message.step.is_none()
        };
        for message in messages.iter_mut().filter(needs_key) {
            let headers = if self.is_forward { &[][..] } else { &message.headers[..] };
            let headers = headers.iter().flat_map(|header| [header.name.as_bytes(), &header.value[..]]);
            let content = [message.destination.as_str().as_bytes(), message.content_type.as_bytes(), &message.body[..]];
            let key = self.run.key(occurrences.add_parts(content.into_iter().chain(headers)));
            message.idempotency_key = Some(key.to_string());
        }
    }
}

/// Replaces each message that is addressed to a type with a copy for each of its `subscribers`.
///
/// A flow can name a message type in place of a destination. The subscribers are the destinations that have asked for
/// messages of that type.
pub(super) fn fan_out(messages: &mut Vec<NewMessage>, subscribers: impl Fn(&MessageType) -> Vec<DestinationName>) {
    for mut message in std::mem::take(messages) {
        let Some(message_type) = message.destination.message_type() else {
            messages.push(message);
            continue;
        };
        message.headers.retain(|header| header.name != TYPE_HEADER);
        message.headers.push(type_header(message_type.as_str()));
        for destination in subscribers(&message_type) {
            // The id keeps its time and version, and does not depend on who else subscribes.
            let mut id = *message.id.as_bytes();
            let digest = Sha256::new().chain_update(id).chain_update(destination.as_str()).finalize();
            id[9..].copy_from_slice(&digest[..7]);
            messages.push(NewMessage { id: MessageId::from_bytes(id), destination, ..message.clone() });
        }
    }
}

/// Returns the retry or dead disposition for a failure.
pub(super) fn failure_disposition(
    failure: Failure,
    item: &ClaimedWorkItem,
    failed_head: FailedHeadPolicy,
    retry: &RetryPolicy,
    now: Timestamp,
) -> Disposition {
    match after_failure(item.id, item.attempt, item.failures, &failure, retry, failed_head, now) {
        AfterFailure::Retry { run_after, leaves_lane } => {
            Disposition::Retry { failure, run_after, leaves_lane, changes: None }
        }
        AfterFailure::Dead { leaves_lane } => Disposition::Dead { failure, leaves_lane, changes: None },
    }
}

/// A route's policy for the ordering lanes of its events.
#[derive(Debug, Clone, Copy)]
pub(super) struct RouteLanePolicy {
    /// Whether a run that fails blocks the runs behind it.
    pub(super) failed_head: FailedHeadPolicy,
    /// Whether a later event about the same object replaces earlier ones that still wait.
    pub(super) coalescing: Coalescing,
}

impl RouteLanePolicy {
    /// The policy used when no route applies.
    pub(super) const DEFAULT: RouteLanePolicy =
        RouteLanePolicy { failed_head: FailedHeadPolicy::DEFAULT, coalescing: Coalescing::None };

    /// Returns the policy for the runs of an event, or `None` if the manifest does not declare its route.
    pub(super) fn for_event(manifest: &Manifest, event: &Event) -> Option<Self> {
        let own = Self::for_route(manifest, &event.route)?;
        // A flow that continues in a new execution stays in the ordering lanes of its first one, so that route's policy
        // applies. If that route has since been removed, the event's own policy does.
        Some(event.chain_route.as_ref().and_then(|route| Self::for_route(manifest, route)).unwrap_or(own))
    }

    fn for_route(manifest: &Manifest, name: &RouteName) -> Option<Self> {
        // An Event's route can also name a schedule, or a flow that is started directly. Of the ticks that have queued
        // up behind a slow run of a schedule, only the latest runs.
        if manifest.schedule(name).is_some() {
            return Some(Self { coalescing: Coalescing::LatestBySource, ..Self::DEFAULT });
        }
        if manifest.has_flow(name) {
            return Some(Self::DEFAULT);
        }
        let route = manifest.routes.iter().find(|route| route.path == *name)?;
        Some(Self { failed_head: route.failed_head, coalescing: route.coalescing })
    }
}

/// Builds messages with deterministic ids from a flow's output.
pub(super) struct Emitter<'e> {
    event: &'e Event,
    /// The generation that was executed.
    generation: GenerationNumber,
    /// Mixed into message ids if the WorkItem is an operator's replay or the run of a timer. Both reuse the Event of an
    /// earlier run, whose messages must not get the same ids.
    id_salt: Option<WorkItemId>,
    /// Digest of the flow's whole output.
    output: [u8; 32],
    timer_scope: StorageScope,
}

impl<'e> Emitter<'e> {
    /// Creates an emitter for the output that has the digest `output`.
    pub(super) fn new(item: &ClaimedWorkItem, event: &'e Event, output: [u8; 32]) -> Self {
        Self {
            event,
            generation: item.generation,
            id_salt: item.replay.then_some(item.id),
            output,
            timer_scope: item.accounts.lane_scope(),
        }
    }

    pub(super) fn messages(&self, emitted: Vec<EmittedMessage>, now: Timestamp) -> Vec<NewMessage> {
        let with_position = (0_u32..).zip(emitted);
        with_position
            .map(|(position, message)| NewMessage {
                id: self.id(position),
                destination: message.destination,
                connection: ConnectionNumber::FIRST,
                body: message.body,
                content_type: message.content_type,
                headers: message.headers,
                ordering_key: message.ordering_key,
                idempotency_key: message.idempotency_key,
                due_at: message.due.at(now),
                due_after: message.due.delay(),
                expire_at: message.expire_at,
                action: None,
                step: None,
                trace: None,
                head_start: Duration::ZERO,
            })
            .collect()
    }

    /// Records the timers in `changes`, and returns the messages that will fire them.
    ///
    /// These are named timers, which outlive the run and start a new one. Each is stored as a message with an *action*,
    /// which creates that run when it is due.
    pub(super) fn timers(
        &self,
        timers: Vec<TimerChange>,
        keys: RunKeys,
        changes: &mut FlowChanges,
        now: Timestamp,
    ) -> Vec<NewMessage> {
        let mut names = Occurrences::default();
        let mut actions = Vec::new();
        for timer in timers {
            let (TimerChange::Set { name, .. } | TimerChange::Cancel { name }) = &timer;
            let id = keys.id(names.add_parts([name.as_bytes()]), self.event.received_at);
            let (key, action) = self.timer(timer, id, now);
            changes.timers.push((key, action.as_ref().map(|action| action.id)));
            actions.extend(action);
        }
        actions
    }

    /// Returns a timer's key and, unless it is cancelled, the message to the pack's own flow that will fire it.
    fn timer(&self, timer: TimerChange, id: MessageId, now: Timestamp) -> (TimerKey, Option<NewMessage>) {
        let (TimerChange::Set { name, .. } | TimerChange::Cancel { name }) = &timer;
        let key = TimerKey::new(self.event, &self.timer_scope, name);
        let pack = &self.event.pack;
        let TimerChange::Set { name, body, due } = timer else { return (key, None) };
        let action = NewMessage {
            due_at: due.at(now),
            due_after: due.delay(),
            action: Some(NewAction { name, pack: pack.clone(), generation: self.generation }),
            ..NewMessage::new(id, DestinationName::for_timers(pack), "", body, now)
        };
        (key, Some(action))
    }

    /// Returns the id of the message at `position`.
    ///
    /// Ids are stable across retries. Those of a replay differ from its parent's. If the database loses a finish, the
    /// flow runs again, perhaps with other state or reads, and a different output gets other ids.
    fn id(&self, position: u32) -> MessageId {
        let mut digest = Sha256::new()
            .chain_update(self.event.id.as_bytes())
            .chain_update(self.event.generation.0.to_be_bytes())
            .chain_update(self.output)
            .chain_update(position.to_be_bytes());
        if let Some(work_item) = self.id_salt {
            digest.update(work_item.as_bytes());
        }
        let mut entropy = [0; 10];
        entropy.copy_from_slice(&digest.finalize()[..10]);
        MessageId::new(self.event.received_at, entropy)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use forebay_core::model::header::Header;
    use forebay_core::model::ids::EventId;
    use forebay_core::model::pack::GenerationNumber;
    use forebay_core::model::time::Due;
    use forebay_core::testing::{self, assert_distinct};

    use super::*;

    const RECEIVED: Timestamp = Timestamp::from_millis(1_700_000_000_000);

    fn event(id: u8) -> Event {
        Event { id: EventId::from_bytes([id; 16]), received_at: RECEIVED, ..testing::event() }
    }

    fn emitted_message(due: Due) -> EmittedMessage {
        EmittedMessage {
            destination: "sink".parse().unwrap(),
            body: Bytes::from_static(b"body"),
            content_type: "text/plain".to_owned(),
            headers: vec![Header { name: "x-a".to_owned(), value: Bytes::from_static(b"1") }],
            ordering_key: Some("k".to_owned()),
            idempotency_key: None,
            due,
            expire_at: None,
        }
    }

    fn emitter(event: &Event, id_salt: Option<WorkItemId>) -> Emitter<'_> {
        Emitter { event, generation: GenerationNumber(5), id_salt, output: [0; 32], timer_scope: StorageScope::Tenant }
    }

    fn timer() -> TimerChange {
        TimerChange::Set { name: "remind".to_owned(), body: Bytes::from_static(b"body"), due: Due::Now }
    }

    #[test]
    fn action_targets_emitting_pack_and_generation() {
        let event = event(1);
        let action = emitter(&event, None).timer(timer(), MessageId::from_bytes([0; 16]), RECEIVED).1.unwrap();
        assert_eq!(action.destination.as_str(), "timer:github");
        let NewAction { name, pack, generation } = action.action.clone().unwrap();
        assert_eq!((name.as_str(), pack.as_str(), generation), ("remind", "github", GenerationNumber(5)));
    }

    #[test]
    fn message_ids_are_stable_and_unique() {
        let emitted = || vec![emitted_message(Due::Now), emitted_message(Due::Now)];
        let ids =
            |event: &Event, now| emitter(event, None).messages(emitted(), now).into_iter().map(|message| message.id);
        let first: Vec<_> = ids(&event(1), RECEIVED).collect();
        let second: Vec<_> = ids(&event(1), RECEIVED + std::time::Duration::from_secs(60)).collect();
        assert_eq!(first, second);
        assert_ne!(first[0], first[1]);
        assert!(ids(&event(2), RECEIVED).all(|id| !first.contains(&id)));
    }

    /// A message that is created after a rewind has the ID of a lost one only if the same run has produced the same
    /// output again.
    #[test]
    fn rerun_with_another_output_gets_other_ids() {
        let event = event(1);
        let id = |output| Emitter { output, ..emitter(&event, None) }.id(0);
        assert_eq!(id([1; 32]), id([1; 32]));
        assert_ne!(id([1; 32]), id([2; 32]));
    }

    #[test]
    fn replay_ids_are_stable_and_differ_from_parent() {
        let emitted = || vec![emitted_message(Due::Now), emitted_message(Due::Now)];
        let ids = |replay: Option<u8>| -> Vec<MessageId> {
            let replay = replay.map(|id| WorkItemId::from_bytes([id; 16]));
            emitter(&event(1), replay).messages(emitted(), RECEIVED).into_iter().map(|message| message.id).collect()
        };
        let (first, child, grandchild) = (ids(None), ids(Some(2)), ids(Some(3)));
        assert_eq!(child, ids(Some(2)));
        assert!(child.iter().all(|id| !first.contains(id) && !grandchild.contains(id)));
        assert!(grandchild.iter().all(|id| !first.contains(id)));
    }

    #[test]
    fn due_times_are_relative_to_finish() {
        let now = RECEIVED + std::time::Duration::from_secs(5);
        let hour = std::time::Duration::from_secs(3_600);
        let at = Timestamp::from_millis(42);
        let event = event(1);
        let messages = emitter(&event, None).messages(
            vec![emitted_message(Due::Now), emitted_message(Due::After(hour)), emitted_message(Due::At(at))],
            now,
        );
        assert_eq!(messages.iter().map(|message| message.due_at).collect::<Vec<_>>(), [now, now + hour, at]);
    }

    #[test]
    fn id_of_a_copy_depends_only_on_its_message_and_its_subscriber() {
        let paid = DestinationName::parse_subscribers("type:paid").unwrap().unwrap();
        let ids = |id, subscribers: &[&str]| {
            let id = MessageId::new(RECEIVED, [0, 0, 0, 0, 0, 0, 0, 0, 0, id]);
            let mut messages = vec![NewMessage::new(id, paid.clone(), "", Bytes::new(), RECEIVED)];
            fan_out(&mut messages, |_| subscribers.iter().map(|name| name.parse().unwrap()).collect());
            Vec::from_iter(messages.iter().map(|message| message.id))
        };
        assert_distinct(&[ids(1, &["a", "b"]), ids(2, &["a", "b"])].concat());
        assert_eq!(ids(1, &["a", "b"])[1], ids(1, &["b"])[0]);
    }
}
