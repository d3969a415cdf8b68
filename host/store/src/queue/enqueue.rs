//! The request and result types of `Work::enqueue`, which stores a webhook. The transaction is in `materialize`.
//!
//! Everything that creates an Event is described as a [`Webhook`]: also a schedule's tick, the start of a flow, a child
//! run and a signal. One request has a *receipt*, the row with its headers, and one or more Events.
//!
//! A tenant's *quota* limits the rows and bytes that it stores.

use bytes::Bytes;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::anomaly::{Anomalies, Anomaly};
use forebay_core::model::connection::{Owner, StorageScope};
use forebay_core::model::event::API_KEY_PREFIX;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{EventId, ReceiptId, WorkItemId};
use forebay_core::model::names::{PackName, RouteName, SignalName, TenantName};
use forebay_core::model::pack::{Coalescing, GenerationNumber, Ordering, ReusedKey};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::signal::SignalAddress;
use forebay_core::model::source_rules::SourceRules;
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_core::model::trace::TraceContext;
use forebay_sql::headers;

use super::create::Origin;
use super::kinship::Relative;
use crate::StoreError;
use crate::body::{self, EncodedBody};

/// A verified inbound request.
#[derive(Debug, Clone)]
pub struct Webhook {
    /// Id of the receipt to create.
    pub receipt_id: ReceiptId,
    /// Owning tenant.
    pub tenant: TenantName,
    /// Pack that defines the route.
    pub pack: PackName,
    /// The generation whose rules were applied.
    pub generation: GenerationNumber,
    /// Route on which the request was received.
    pub route: RouteName,
    /// The request's `content-type`, empty if it had none.
    pub content_type: String,
    /// Request headers that the route retains.
    pub headers: Vec<Header>,
    /// Admission time.
    pub received_at: Timestamp,
    /// The route's ordering mode. Source ordering puts events in their source lanes. Route ordering also puts them
    /// in the route's lane.
    pub ordering: Ordering,
    /// Whether later events of a source supersede earlier ones that are still waiting.
    pub coalescing: Coalescing,
    /// The `collect` and `when_running` of its runs. They need source ordering, and exclude coalescing.
    pub source_rules: SourceRules,
    /// Policy for an event that has a known key but a different payload.
    pub reused_key: ReusedKey,
    /// What its events are.
    pub kind: WebhookKind,
    /// The connection that its events belong to, or `None` if they are the tenant's.
    pub owner: Option<Owner>,
    /// Span that admitted the request.
    pub trace: Option<TraceContext>,
    /// Events in payload order. Must not be empty.
    pub events: Vec<NewEvent>,
}

/// What the events of a [`Webhook`] are. Only those of a provider are offered to legacy workers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WebhookKind {
    /// A provider's events, which the pack's flow handles.
    Provider,
    /// The same, from the route of an app, which all tenants share.
    App,
    /// A tick of the pack's own schedule. No quota refuses it.
    Tick,
    /// The input of the flow that the route names.
    Start,
    /// The input of a flow that runs when a tenant connects or disconnects an account. No quota refuses it: a tenant
    /// may need new tokens before its pending messages, which use up that quota, can be sent.
    Connection,
    /// Signals with this name, whose keys are the source keys. They start no flow and join no lane.
    Signal(SignalName, Option<SignalReceiver>),
}

/// The only execution that may receive a signal. It must be waiting for it already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SignalReceiver {
    /// The execution.
    pub execution: WorkItemId,
    /// The number of its wait. By default, it is the first with the signal's name and key.
    pub step: Option<u32>,
}

/// An event of a [`Webhook`], and the WorkItem to create for it.
#[derive(Debug, Clone)]
pub struct NewEvent {
    /// Id to assign if the Event is new.
    pub id: EventId,
    /// Id to assign to the WorkItem if the Event is new.
    pub work_item_id: WorkItemId,
    /// Deduplication key, unique per tenant, route and [scope](Owner::key_scope).
    pub dedup_key: String,
    /// Key of the source lane, if the route orders by source.
    pub source_key: Option<String>,
    /// The provider's name for this kind of event: at most 128 bytes.
    pub event_type: Option<String>,
    /// Anomalies that intake found. They are recorded with the Event, and do not keep it from being stored.
    pub anomalies: Anomalies,
    /// Queue class of the WorkItem.
    pub queue_class: QueueClass,
    /// SHA-256 of `body`.
    pub payload_digest: [u8; 32],
    /// Raw payload.
    pub body: Bytes,
}

/// Result of [`Work::enqueue`](crate::handles::Work::enqueue).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnqueueOutcome {
    /// The webhook was stored durably.
    Stored {
        /// Event ids in payload order. Events that already existed keep their original ids.
        events: Vec<EventId>,
        /// Duplicates and anomalies among the events.
        counts: EnqueueCounts,
    },
    /// Every event was already stored.
    Duplicate {
        /// Receipt of the original webhook.
        receipt_id: ReceiptId,
        /// Ids of the existing Events, in payload order.
        events: Vec<EventId>,
        /// Duplicates and anomalies among the events.
        counts: EnqueueCounts,
    },
    /// The tenant has reached its quota, and the webhook has content that is not stored yet. Nothing was stored.
    OverQuota,
    /// The key belongs to an Event with other content, and the policy is [`ReusedKey::Refuse`]. Nothing was stored.
    Conflict,
}

/// Counts of the events in a webhook that were not plain new Events.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EnqueueCounts {
    /// Exact duplicates.
    pub duplicates: u32,
    /// Duplicates that were kept as variants.
    pub variants: u32,
    /// New Events with each of [`Anomaly::ALL`].
    pub anomalies: [u32; Anomaly::ALL.len()],
}

impl Webhook {
    /// Returns the total body size, which counts against the queue's byte limit.
    pub(crate) fn bytes(&self) -> usize {
        self.events.iter().map(|event| event.body.len()).sum()
    }

    pub(super) fn key_scope(&self) -> StorageScope {
        let Some(owner) = &self.owner else { return StorageScope::Tenant };
        // The API can give one flow or signal to the tenant and to the first connections at several apps.
        let is_named = matches!(self.kind, WebhookKind::Start | WebhookKind::Signal(..))
            && self.events.first().is_some_and(|event| event.dedup_key.starts_with(API_KEY_PREFIX));
        if is_named { StorageScope::Connection(owner.connection.clone()) } else { owner.key_scope() }
    }

    pub(super) fn lane_scope(&self) -> StorageScope {
        self.owner.as_ref().map_or(StorageScope::Tenant, Owner::lane_scope)
    }

    /// Returns a stamp that has only its owner.
    pub(super) fn owner_stamp(&self) -> AccountStamp {
        AccountStamp { owner: self.owner.clone(), ..AccountStamp::default() }
    }

    /// Returns the address of `event`, if it is a signal.
    pub(crate) fn signal_address(&self, event: &NewEvent) -> Option<SignalAddress> {
        let WebhookKind::Signal(name, _) = &self.kind else { return None };
        Some(SignalAddress { name: name.clone(), key: event.source_key.clone().unwrap_or_default() })
    }

    /// Returns the size of the retained headers.
    pub(super) fn header_bytes(&self) -> usize {
        self.headers.iter().map(|header| header.name.len() + header.value.len()).sum()
    }

    /// Returns the usage of one of its Events. Each counts the headers, because any of them may be the last to go.
    pub(super) fn usage_of(&self, event: &NewEvent) -> Usage {
        Usage::row((event.body.len() + self.header_bytes()) as u64)
    }
}

/// A webhook along with the stored form of its headers and bodies.
#[derive(Debug, Clone)]
pub(crate) struct EncodedWebhook {
    pub(crate) webhook: Webhook,
    pub(super) headers: Bytes,
    /// One per event.
    pub(super) bodies: Vec<EncodedBody>,
    /// Whether it is a consequence of work that was already accepted, so that no quota refuses it.
    pub(super) is_accepted: bool,
    /// The run that has created it, if it is a child, a signal or a successor.
    pub(super) sender: Option<WorkItemId>,
    /// The stamp that it inherits from the sender.
    pub(super) accounts: Option<AccountStamp>,
    /// The origin of its run, if another run has caused that.
    pub(crate) cause: Option<Origin>,
    /// For a successor, the route of the run's first execution, whose ordering applies to all later ones.
    pub(crate) chain_route: Option<RouteName>,
}

impl EncodedWebhook {
    /// Compresses `webhook` on the current thread.
    pub(crate) fn new(webhook: Webhook) -> Self {
        let bodies = webhook.events.iter().map(|event| EncodedBody::new(&event.body)).collect();
        // A tick that the API asks for is new input, so the quota applies to it. It is recognized by its policy for
        // reused keys: only a caller can act on a refusal, so a schedule's own ticks never have `Refuse`.
        let is_requested = webhook.reused_key == ReusedKey::Refuse;
        let is_accepted = !is_requested && matches!(webhook.kind, WebhookKind::Tick | WebhookKind::Connection);
        let headers = headers::encode_compressed(&webhook.headers).into();
        Self { headers, bodies, is_accepted, sender: None, accounts: None, cause: None, chain_route: None, webhook }
    }

    /// Like [`Self::new`], for a child or a signal that a run creates. It may have another owner than that run.
    pub(crate) fn from_run(Relative { id, accounts, .. }: &Relative, webhook: Webhook) -> Self {
        let accounts =
            if webhook.owner == accounts.owner { accounts.clone() } else { accounts.handed_to(webhook.owner.clone()) };
        Self { is_accepted: true, sender: Some(*id), accounts: Some(accounts), ..Self::new(webhook) }
    }

    /// Returns the origin of the runs of its events. A signal has none, and the result is then not stored.
    ///
    /// `is_mirror` says that the Event is also offered to legacy workers.
    pub(super) fn origin(&self, is_mirror: bool) -> Origin {
        self.cause.clone().unwrap_or(match self.webhook.kind {
            WebhookKind::Provider | WebhookKind::Signal(..) => Origin::Route { is_mirror },
            WebhookKind::App => Origin::App { is_mirror },
            // `Refuse` shows that the API has asked for this tick. With that origin, the application is notified when
            // the run ends.
            WebhookKind::Tick if self.webhook.reused_key == ReusedKey::Refuse => Origin::Api,
            WebhookKind::Tick => Origin::Schedule,
            WebhookKind::Start => Origin::Api,
            WebhookKind::Connection => Origin::Connection,
        })
    }

    /// Compresses `webhook`, on the blocking pool if it is large.
    pub(crate) async fn encode(webhook: Webhook) -> Result<Self, StoreError> {
        body::offload(webhook.bytes(), || Self::new(webhook)).await
    }
}
