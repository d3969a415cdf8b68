//! Turns a step that the guest has started into what is stored for it: its row, its message and its effect.
//!
//! The cursor keeps the guest's new steps as [`Unsent`] until the run suspends or ends, and then calls
//! [`Unsent::add_to`] for each. Every step gets a row in the journal. A request also gets a message that carries it. A
//! sleep, a wait for a signal and a call of a child run each get a message that serves as its timer. An [`Effect`] is
//! anything else that the store does in the same transaction, such as starting a child.

use std::time::Duration;

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::{
    Effect, JournalUpdate, KeyChoice, Reception, Step, StepContext, StepOutcome, child_id, operation_bytes,
    outcome_bytes, timer_outcome,
};
use crate::model::connection::ConnectionNumber;
use crate::model::ids::MessageId;
use crate::model::keys::Occurrence;
use crate::model::message::NewMessage;
use crate::model::names::DestinationName;
use crate::model::signal::CallbackToken;
use crate::model::step::{
    ChildRun, Operation, Relation, Retries, StepCall, StepError, StepErrorKind, StepKind, StepRequest, StepResponse,
    StepTag,
};
use crate::model::time::{Due, Timestamp};
use crate::model::{url, url_mapping};

/// A step that the guest has started, and that is not stored.
#[derive(Debug, Clone)]
pub(super) struct Unsent {
    pub(super) number: u32,
    /// The number of outcomes that the guest had received when it started the step.
    pub(super) started_after: u32,
    pub(super) operation: Operation,
    pub(super) key: Key,
    pub(super) retries: u32,
    pub(super) pacing: Pacing,
    /// Whether the step is carried out even if its run is cancelled.
    pub(super) is_shielded: bool,
    /// Set if the step ends without being sent.
    pub(super) error: Option<StepError>,
    /// The position and time at which the guest has received the step. Set only for the guest's own timeout, which
    /// becomes a step in the moment in which it fires.
    pub(super) reception: Option<Reception>,
    /// How many bytes of records the step can read in the transaction that stores it.
    pub(super) read_bytes_max: u64,
    /// Whether an inherited step has a row under this number.
    pub(super) replaces_row: bool,
    /// Whether the step keeps the key of an inherited step that has had no response.
    pub(super) is_unanswered: bool,
    /// For a sleep or wait, when the run first started it, if a drain has since removed that step. The step keeps its
    /// due time by counting from then.
    pub(super) first_started_at: Option<Timestamp>,
}

/// The idempotency key of a step that is not stored.
#[derive(Debug, Clone, Copy)]
pub(super) enum Key {
    /// A key that derives from the operation, and from how often the run has started the same one before.
    New(Occurrence),
    /// The key of an earlier message, which carried the same request.
    Kept(MessageId),
}

impl Key {
    pub(super) fn choice(self) -> KeyChoice {
        match self {
            Self::New(_) => KeyChoice::New,
            Self::Kept(_) => KeyChoice::Kept,
        }
    }
}

/// When a step's request is due, and where it waits in its lane.
#[derive(Debug, Clone, Copy)]
pub(super) enum Pacing {
    /// At once. The lane ranks the request as if it had been due since `began_at`. Older runs thus go first, and finish
    /// instead of all advancing together.
    BySeniority { began_at: Timestamp },
    /// After a delay, behind everything that is due by then.
    Delayed {
        delay: Duration,
        /// Whether the whole lane waits that long.
        throttles_lane: bool,
    },
}

impl Unsent {
    /// Returns `true` if this is a request that will be sent.
    pub(super) fn will_be_sent(&self) -> bool {
        self.operation.kind() == StepKind::Request && self.error.is_none()
    }

    /// Returns `true` if the guest will not receive the step, because it has done so already or has aborted it.
    pub(super) fn is_closed(&self) -> bool {
        self.reception.is_some() || self.error.as_ref().is_some_and(|error| error.kind == StepErrorKind::Withdrawn)
    }

    /// Adds the step and its effect to `update`, and returns the message to send for it.
    pub(super) fn add_to(&self, update: &mut JournalUpdate, context: StepContext<'_>) -> Option<NewMessage> {
        let (message, idempotency_key) = self.ids(context);
        let mut operation = self.operation.clone();
        let refusal = context.resolve(&mut operation).err();
        let error = self.error.clone().or(refusal);
        let takes_effect = error.is_none();
        let outcome = match error {
            Some(error) => Some(Err(error)),
            None => context.immediate_outcome(self.number, &operation),
        };
        update.bytes += (operation_bytes(&operation) + outcome.as_ref().map_or(0, outcome_bytes)).cast_signed();
        let step = Step {
            number: self.number,
            started_after: self.started_after,
            reception: self.reception,
            message,
            idempotency_key,
            retries: self.retries,
            inherited: false,
            is_shielded: self.is_shielded,
            operation,
            started_at: self.first_started_at.unwrap_or(context.now),
            sent_at: None,
            finished: outcome.map(|outcome| (outcome, context.now)),
        };
        let mut message = None;
        if takes_effect {
            message = context.message(&step, self.pacing);
            if let Some(NewMessage { step: Some(StepCall { options, .. }), .. }) = &mut message {
                // A SQL destination skips a repeated write by its receipt, which it keeps only for a while. The mark
                // tells the sender that the original run may have made this write, so that its receipt may have
                // expired.
                options.is_unanswered = self.is_unanswered && options.receipts.is_some();
            }
            update.effects.extend(context.effect(&step, self.read_bytes_max));
        }
        update.steps.push(step);
        message
    }

    /// Returns the ID of the step's message, and its idempotency key.
    fn ids(&self, context: StepContext<'_>) -> (MessageId, MessageId) {
        let message = context.message_id(self.number, self.retries);
        match self.key {
            Key::Kept(key) => (message, key),
            Key::New(occurrence) if self.operation.request().is_some() => (message, context.keys.key(occurrence)),
            // Apart from its time, a child's ID derives from the operation and not from the step's number. It thus
            // stays the same if the database loses its latest commits, and the steps start again in another order.
            Key::New(occurrence) if self.operation.kind().is_child() => {
                let id = context.keys.id(occurrence, context.now);
                (id, id)
            }
            Key::New(_) => (message, message),
        }
    }
}

impl StepContext<'_> {
    /// Derives the ID of a step's message. Each retry that the flow requests gets another.
    fn message_id(self, number: u32, retries: u32) -> MessageId {
        let digest = Sha256::new()
            .chain_update(self.work_item.as_bytes())
            .chain_update(number.to_be_bytes())
            .chain_update(retries.to_be_bytes())
            .finalize();
        MessageId::new(self.now, std::array::from_fn(|index| digest[index]))
    }

    /// Gives a request for an absolute URL its destination, or else returns the error that ends its step.
    ///
    /// The choice depends on base URLs that an operator can change. It is made only now, and recorded with the step, so
    /// that a guest which is executed again does not depend on it.
    fn resolve(self, operation: &mut Operation) -> Result<(), StepError> {
        if let Operation::Request(StepRequest { destination, path, .. }) = operation
            && url::is_absolute(path)
        {
            let resolved = url_mapping::resolve(self.destinations, self.base_urls, destination.as_ref(), path)
                .map_err(|error| StepError { kind: StepErrorKind::Refused, message: error.to_string() })?;
            *destination = Some(resolved.clone());
        }
        Ok(())
    }

    /// Returns the outcome of an operation that ends as soon as it is stored.
    fn immediate_outcome(self, number: u32, operation: &Operation) -> Option<StepOutcome> {
        match operation {
            Operation::Callback => Some(match self.public_url {
                Some(base) => Ok(StepResponse::ok(CallbackToken::new(self.work_item, number, &self.entropy).url(base))),
                None => Err(StepError {
                    kind: StepErrorKind::Refused,
                    message: "a callback URL needs the host's address: set `intake.public_url`".to_owned(),
                }),
            }),
            Operation::Signal { .. }
            | Operation::Respond(_)
            | Operation::Child(ChildRun { relation: Relation::Successor, .. }) => {
                Some(Ok(StepResponse::ok(Bytes::new())))
            }
            Operation::Timer(_) => Some(timer_outcome(StepKind::Timer)),
            Operation::Request(_)
            | Operation::Sleep(_)
            | Operation::Wait { .. }
            | Operation::Child(_)
            | Operation::Records { .. } => None,
        }
    }

    /// Returns what the store must do for a step besides storing its row and its message.
    fn effect(self, step: &Step, read_bytes_max: u64) -> Option<Effect> {
        let number = step.number;
        Some(match &step.operation {
            Operation::Wait { address, .. } => {
                let bytes_max = self.limits.response_bytes;
                Effect::Wait { number, address: address.clone(), timeout: self.remaining(step), bytes_max }
            }
            Operation::Child(child) => Effect::Child {
                owner: None,
                number,
                id: child_id(step.idempotency_key),
                // A step that keeps an inherited key names the original run's child. If that has failed, it is replayed
                // under the ID of this step's message, which is new.
                replay_id: child_id(step.message),
                child: child.clone(),
                is_shielded: step.is_shielded,
                limits: self.limits.into(),
                headers: Vec::new(),
                trace: None,
            },
            Operation::Signal { address, body } => {
                Effect::Signal { id: step.idempotency_key, address: address.clone(), body: body.clone(), trace: None }
            }
            Operation::Respond(_) => Effect::Respond(number),
            Operation::Records { body, .. } => Effect::Records {
                number,
                id: step.message,
                call: body.clone(),
                bytes_max: self.limits.response_bytes,
                read_bytes_max,
            },
            Operation::Request(_) | Operation::Sleep(_) | Operation::Callback | Operation::Timer(_) => return None,
        })
    }

    /// Returns the message that carries the step's request, or is its timer.
    fn message(self, step: &Step, pacing: Pacing) -> Option<NewMessage> {
        match step.operation.request() {
            Some(request) => Some(self.request_message(step, request.clone(), pacing)),
            None => step.operation.kind().has_timer().then(|| self.timer_message(step)),
        }
    }

    /// Builds the message of a request. The manifest supplies the options that the request has left open, and the
    /// operator's settings for the destination override both.
    fn request_message(self, step: &Step, request: StepRequest, pacing: Pacing) -> NewMessage {
        let (delay, head_start) = match pacing {
            Pacing::BySeniority { began_at } => (Duration::ZERO, self.now.since(began_at)),
            Pacing::Delayed { delay, .. } => (delay, Duration::ZERO),
        };
        let throttles_lane = matches!(pacing, Pacing::Delayed { throttles_lane: true, .. });
        let StepRequest { destination, method, path, content_type, headers, body, report_uncertain, mut options } =
            request;
        let destination = destination.expect("a request without a destination is refused");
        if let Some(declared) = self.destinations.iter().find(|declared| declared.name == destination) {
            options.timeout = options.timeout.or(declared.timeout);
            options.retries = options.retries.or(&declared.retries);
            options.hosts.clone_from(&declared.hosts);
            if !method.is_idempotent() {
                options.is_idempotent |= declared.is_idempotent(&method, &path, &body);
                options.key_lifetime = declared.idempotence.key_lifetime;
            }
        }
        if options.registers.is_some() {
            // The request subscribes a route to the provider's webhooks, and may carry the secret that will verify
            // them. That must not reach the other hosts that the manifest allows, even by a redirect.
            options.hosts.clear();
        }
        if let Some((_, terms)) = self.terms.iter().find(|(name, _)| *name == destination) {
            if !terms.pack_retries {
                options.retries = Retries::default();
            }
            // Only a write needs a receipt, by which a SQL destination recognizes a repeated attempt.
            if !method.is_safe() {
                options.receipts = terms.receipts;
            }
        }
        let expire_at = options.retries.time.map_or(self.expire_at, |time| self.expire_at.min(self.now + delay + time));
        let response_bytes_max = self.limits.response_bytes;
        let blob_bytes_max = self.limits.blob_bytes;
        let tag = StepTag { number: step.number, report_uncertain, throttles_lane, is_timer: false };
        NewMessage {
            id: step.message,
            destination,
            connection: ConnectionNumber::FIRST,
            body,
            content_type,
            headers,
            ordering_key: None,
            idempotency_key: Some(step.idempotency_key.to_string()),
            due_at: self.now + delay,
            due_after: Some(delay),
            head_start,
            expire_at: Some(expire_at),
            action: None,
            step: Some(StepCall { tag, method, path, response_bytes_max, blob_bytes_max, options }),
            trace: None,
        }
    }

    /// Returns the end of a sleep or the timeout of a wait, of which a part may have passed before a drain.
    fn remaining(self, step: &Step) -> Option<Due> {
        match step.operation.due()? {
            Due::After(delay) => Some(Due::After(delay.saturating_sub(self.now.since(step.started_at)))),
            due => Some(due),
        }
    }

    /// Builds the message that ends a step when it is due. A step without a timeout ends at the flow's maximum age.
    fn timer_message(self, step: &Step) -> NewMessage {
        let due = self.remaining(step).unwrap_or(Due::After(self.expire_at.since(self.now)));
        let tag = StepTag { number: step.number, is_timer: true, ..StepTag::default() };
        NewMessage {
            due_at: due.at(self.now),
            due_after: due.delay(),
            step: Some(StepCall { tag, ..StepCall::default() }),
            ..NewMessage::new(step.message, DestinationName::for_timers(self.pack), "", Bytes::new(), self.now)
        }
    }
}
