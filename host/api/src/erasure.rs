//! Types for the erasure of runs.
//!
//! `POST /api/v1/runs/erase` deletes the data about one person: the runs that an ID, a key or a tag selects, and
//! everything that derives from them. The response also lists the *remnants*, which may contain the same data but are
//! not deleted.

use forebay_core::model::event::KeyKind;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::named_enum;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Request body of `POST /api/v1/runs/erase`. Exactly one of `id`, `key` and `tag` must be set.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EraseRuns {
    /// The tenant whose runs are erased. Required with `key` and `tag`, which mean something else in other tenants.
    pub tenant: Option<TenantName>,
    /// Selects this run.
    pub id: Option<WorkItemId>,
    /// Selects the runs and signals with this key. Except in a dry run, it needs `key_kind` and `route`.
    pub key: Option<String>,
    /// What `key` is: `source`, `dedup` or `idempotency`.
    pub key_kind: Option<KeyKind>,
    /// The route, flow, schedule or signal on which `key` has that meaning.
    pub route: Option<RouteName>,
    /// The pack of `route`. Required if the key matches in several.
    pub pack: Option<PackName>,
    /// Selects the runs with this tag.
    pub tag: Option<String>,
    /// Whether only to report what would be erased.
    pub dry_run: bool,
}

/// What an erasure has found when the request arrived.
#[apply(response!)]
#[derive(Default)]
pub struct RunErasure {
    /// What the key or tag selects. The counts also include what derives from that.
    pub selected: Vec<Selection>,
    /// Number of events, including signals.
    pub events: u64,
    /// Number of their runs.
    pub runs: u64,
    /// Number of those that have not ended, and are cancelled without compensation.
    pub unfinished_runs: u64,
    /// Number of their messages. Those that have not been sent never will be.
    pub messages: u64,
    /// Number of their blobs.
    pub blobs: u64,
    /// What is not erased, although it may hold the same data.
    pub remains: Vec<Remnant>,
    /// Whether there is more than this response counts and lists. That does not limit what is erased.
    pub truncated: bool,
    /// Whether no erasure is under way in the tenant, or in any if none was named. If one is, it goes on by itself.
    pub complete: bool,
}

/// The events that a key or tag selects on one route.
#[apply(response!)]
pub struct Selection {
    /// Pack name.
    pub pack: PackName,
    /// The route, flow, schedule or signal.
    pub route: RouteName,
    /// What the key is to these events, or null for a tag.
    pub key_kind: Option<KeyKind>,
    /// Their number.
    pub events: u64,
    /// The IDs of the newest ten.
    pub event_ids: Vec<EventId>,
}

/// Something that an erasure leaves.
#[apply(response!)]
#[derive(Eq, PartialOrd, Ord)]
pub struct Remnant {
    /// What it is.
    pub kind: RemnantKind,
    /// Its ID or name.
    pub subject: String,
}

/// What a [`Remnant`] is.
#[apply(named_enum!)]
pub enum RemnantKind {
    /// A run that has started an erased one. It loses the child's input and result, but not its own event and requests.
    ParentJournal,
    /// A run that has sent or received an erased signal. It loses the signal, but not its own event and requests.
    SignalJournal,
    /// The records of a pack.
    Records,
    /// The state of a source, as `PACK/KEY`.
    // A source's state is what the flows of its events keep between them.
    State,
    /// The headers of a webhook that had other events too, and those events. The subject is one of them.
    Batch,
    /// A message with the key that belongs to no erased run.
    Message,
    /// A selected event that has no run, because it belongs to legacy workers.
    LegacyEvent,
    /// The parked events of an app, which have neither source keys nor tags yet.
    // These are webhooks that are only stored so far, because no tenant can take them yet.
    ParkedEvents,
    /// An event that has the key in another kind or on another route, and so may concern somebody else.
    SameKey,
    /// An event without tags that has the source of an erased one.
    SameSource,
    /// The unfinished runs of a pack that have no tags, and may yet get this one.
    UntaggedRuns,
}
