//! Keeps the ticks of a schedule from repeating each other's writes.
//!
//! Ticks run one after another, except that they pass a run which waits for a held step. Such ticks *overlap*: they
//! have started from the same state, and so find the same work. Before a tick stores a write that may not be safe to
//! repeat, it therefore looks for an identical one in the journals of the ticks that it overlaps.
//!
//! Two ticks must not both look before either has stored its write. So each looks only while it has a claim and the
//! other has none. If both have one, the younger gives its own up.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use forebay_core::model::event::Event;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::{Cursor, Step, WriteIdentity};
use forebay_core::model::names::{PackName, RouteName};
use forebay_core::model::pack::Manifest;
use forebay_core::model::step::{Operation, StepKind, StepRequest};
use forebay_core::model::work_item::{ClaimedWorkItem, OverlappingWrites};
use forebay_platform::env;
use forebay_store::Store;

use super::loader::{LoadError, query_with_retry};

/// Pause between two looks at whether a younger tick still has its claim.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Whether a tick may store its new steps.
#[derive(Debug, Clone, Copy)]
pub(super) enum Turn {
    Granted,
    /// It must be executed again under a claim of its own.
    NeedsClaim,
    /// It must be executed again later, because an overlapping tick is executing.
    Taken,
}

/// What one execution of a tick has read of other ticks' journals.
pub(super) struct Overlap {
    pack: PackName,
    schedule: RouteName,
    /// Whether the execution begins with something that an earlier one has left: a state, or a successor's input.
    has_input: bool,
    /// By run and step. `None` stands for a step that was itself withheld, unless it was safe to repeat.
    identities: HashMap<(WorkItemId, u32), Option<WriteIdentity>>,
}

impl Overlap {
    /// Returns `None` unless `event` is the tick of a schedule, or continues one.
    pub(super) fn of(event: &Event, manifest: &Manifest) -> Option<Box<Self>> {
        let name = event.chain_route.as_ref().unwrap_or(&event.route);
        manifest.schedule(name)?;
        Some(Box::new(Self {
            pack: event.pack.clone(),
            schedule: name.clone(),
            has_input: manifest.state.is_some() || event.chain_route.is_some(),
            identities: HashMap::new(),
        }))
    }

    /// Withholds those new steps of `item` that an overlapping tick has taken.
    pub(super) async fn guard(
        &mut self,
        store: &Store,
        item: &ClaimedWorkItem,
        manifest: &Manifest,
        cursor: &mut Cursor,
    ) -> Result<Turn, LoadError> {
        let guarded = cursor.pending().filter(|&(received, operation)| self.is_guarded(received, operation));
        let sizes = BTreeSet::from_iter(guarded.map(|(_, operation)| operation.body().len() as u64));
        if sizes.is_empty() {
            return Ok(Turn::Granted);
        }
        // A younger tick that keeps its claim for longer than it can execute has lost its host, or waits for this slot.
        let gives_up_at = env::deadline(manifest.limits.deadline);
        let read =
            || store.journals().overlapping_writes(item.id, &item.tenant, &item.accounts, &self.pack, &self.schedule);
        let mut writes = loop {
            match query_with_retry(read).await? {
                OverlappingWrites::Known(writes) => break writes,
                OverlappingWrites::Unclaimed => return Ok(Turn::NeedsClaim),
                OverlappingWrites::Contended(other) if other < item.id || env::has_passed(gives_up_at) => {
                    return Ok(Turn::Taken);
                }
                OverlappingWrites::Contended(_) => env::sleep(POLL_INTERVAL).await,
            }
        };
        writes.retain(|(_, _, body_bytes)| sizes.contains(body_bytes));
        let mut identities = BTreeSet::new();
        for (run, number, _) in writes {
            let identity = match self.identities.get(&(run, number)) {
                Some(&known) => known,
                None => {
                    query_with_retry(|| store.journals().steps(run, number..number + 1)).await?.pop().and_then(identify)
                }
            };
            self.identities.insert((run, number), identity);
            identities.extend(identity);
        }
        if !identities.is_empty() {
            cursor.withhold(&identities, |request| is_unrepeatable_statement(manifest, request));
        }
        Ok(Turn::Granted)
    }

    /// Returns `true` if a step that follows `received` completions must not repeat another tick's.
    fn is_guarded(&self, received: u32, operation: &Operation) -> bool {
        match operation.request() {
            // A request that depends on nothing that the tick has read is one that every tick is meant to send.
            Some(request) => !request.method.is_idempotent() && (self.has_input || received > 0),
            None => matches!(operation.kind(), StepKind::Start | StepKind::Call | StepKind::Signal),
        }
    }
}

/// Returns `true` if `request` calls a SQL statement that neither has a business key nor is declared idempotent.
fn is_unrepeatable_statement(manifest: &Manifest, request: &StepRequest) -> bool {
    let StepRequest { destination, method, path, body, options, .. } = request;
    manifest.destinations.iter().filter(|declared| destination.as_ref() == Some(&declared.name)).any(|declared| {
        let statement = path.strip_prefix('/').and_then(|name| declared.statements.get(name));
        statement.is_some_and(|statement| statement.key.is_empty())
            && !options.is_idempotent
            && !declared.is_idempotent(method, path, body)
    })
}

fn identify(step: Step) -> Option<WriteIdentity> {
    let is_repeat = step.operation.request().is_some_and(|request| request.options.is_repeat);
    if is_repeat { None } else { WriteIdentity::of(&step.operation) }
}
