//! What runs do to each other: signals, records, children and cancellation.
//!
//! A request only records such work in [`Effects`](crate::commit::transaction::effects::Effects). It is carried out
//! here, once per transaction and after the requests, so a signal can meet a wait of the same group, and a child its
//! parent. A transaction without effects executes no statement here.
//!
//! A flow withdraws a wait that has lost a race, so that it consumes no signal. A wind-down ends the outstanding steps
//! of a run that has ended or is cancelled, a page per transaction.
//!
//! Invariant: a step that has a timer is ended by whoever first finds it outstanding while holding the lock on its
//! WorkItem. That may be the timer, a signal, the child, a withdrawal or a cancellation.
//!
//! A transaction locks its own runs, their parents and their ordering lanes first, and then the rows of `signal_lock`
//! and the waiting runs. A transaction that has locked a parent skips children that are locked, because their
//! transaction may be waiting for that parent.

pub(crate) mod cancel;
pub(crate) mod children;
mod descendants;
pub(crate) mod lookup;
pub(crate) mod truncation;
pub(crate) mod waiters;
pub(crate) mod wind_down;

use std::collections::{BTreeSet, HashMap};
use std::mem::take;

use forebay_core::model::connection::Owner;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{EventId, ReceiptId, WorkItemId};
use forebay_core::model::journal::Effect;
use forebay_core::model::names::{RouteName, TenantName};
use forebay_core::model::pack::{Coalescing, Ordering, ReusedKey};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::record::RecordCall;
use forebay_core::model::source_rules::SourceRules;
use forebay_core::model::time::Timestamp;
use forebay_core::model::trace::TraceContext;
use forebay_sql::{SqlError, columns, corrupt, query, row_struct};
use sha2::{Digest, Sha256};

use self::cancel::CancelRunOutcome;
use self::children::NewChild;
use crate::catalog::blobs::references;
use crate::commit::transaction::effects::{Ending, WindDown};
use crate::commit::transaction::milestone::Milestone;
use crate::commit::transaction::{Scope, Transaction};
use crate::flows::cancelled_chains::{self, CancelMode};
use crate::flows::records;
use crate::flows::records::step::StepOnRecords;
use crate::flows::resume::{self, StepKey};
use crate::flows::signals::{NewWait, Rendezvous};
use crate::handles::Runs;
use crate::queue::contention::OnBusy;
use crate::queue::enqueue::EncodedWebhook;
use crate::queue::kinship::Relative;
use crate::queue::{collecting, materialize};
use crate::{NewEvent, StoreError, Webhook, WebhookKind};

/// `source_key` is used to refuse a child that would queue behind the run that waits for it, and so could never start.
/// It is NULL for a run in a *projection lane*, the separate queue of a route on which only a source's latest event
/// matters. Such a run does not block a child in the source's ordinary lane.
const SOURCES: &str = "
    SELECT work_item.id, ordinal, event_id, state, route_lane_id, source_lane_id, seed_key, accounts, tags, progress,
        {kinship}, work_item.tenant, work_item.pack, work_type, generation, queue_class, allows_repeats,
        same_writes_below > 0 AS same_writes, lane.`key` AS source_key
    FROM {batch} {join} work_item {index:work_item_id} ON work_item.id = :id
    LEFT JOIN lane ON lane.id = source_lane_id AND lane.kind = {source_lane}";

const SET_RESPONSE: &str = "
    UPDATE work_item {index:work_item_id} SET response_step = :number FROM {batch} WHERE id = :id";

row_struct! {
    /// A run whose steps have effects. The name has nothing to do with the source of an event.
    struct Source {
        run: Relative,
        tenant: TenantName,
        scope: Scope,
        queue_class: QueueClass,
        /// If the run is an operator's replay, whether it may repeat writes. The replays of its failed children inherit
        /// this and `same_writes`.
        allows_repeats: bool,
        /// Whether a changed write counts as the recorded one if it has the same target.
        same_writes: bool,
        /// The key of the source lane that it heads.
        source_key: Option<String>,
    }
}

/// An Event that a run creates.
struct RunEvent<'a> {
    /// The bytes of the IDs of its receipt, itself and its WorkItem.
    id: [u8; 16],
    kind: WebhookKind,
    route: RouteName,
    source_key: Option<String>,
    headers: Vec<Header>,
    body: bytes::Bytes,
    trace: Option<TraceContext>,
    owner: Option<Owner>,
    source: &'a Source,
}

impl Runs<'_> {
    /// Cancels up to a few hundred runs, and begins to end their steps and to cancel their descendants.
    /// [`Runs::wind_down`] does the rest. The results are in the order of `ids`. A run that has continued as another
    /// stands for that one.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn cancel(
        self,
        ids: Vec<WorkItemId>,
        mode: CancelMode,
        now: Timestamp,
    ) -> Result<Vec<CancelRunOutcome>, StoreError> {
        self.store
            .write_rows("cancel_runs", WindDown::PAGE_STEPS, move |tx| Box::pin(cancel_chains(tx, ids, mode, now)))
            .await
    }
}

/// Cancels the last run of each chain, and begins to cancel its descendants.
///
/// Successors are looked up after their predecessors are locked, so that a run cannot escape by continuing meanwhile.
pub(crate) async fn cancel_chains(
    tx: &mut Transaction<'_>,
    ids: Vec<WorkItemId>,
    mode: CancelMode,
    now: Timestamp,
) -> Result<Vec<CancelRunOutcome>, SqlError> {
    // The successors and children that runs have started in this very transaction do not exist yet. They are created
    // first, or they would escape the cancellation.
    if tx.effects.steps.iter().any(|(_, effect)| matches!(effect, Effect::Child { .. })) {
        apply(tx).await?;
    }
    cancel_stored_chains(tx, ids, mode, now).await
}

/// Like [`cancel_chains`], once the transaction has no children or successors left to create.
async fn cancel_stored_chains(
    tx: &mut Transaction<'_>,
    mut ids: Vec<WorkItemId>,
    mode: CancelMode,
    now: Timestamp,
) -> Result<Vec<CancelRunOutcome>, SqlError> {
    let mut outcomes = cancel::apply(tx, ids.clone(), mode, now).await?;
    while children::follow_chains(tx, &mut ids).await? {
        outcomes = cancel::apply(tx, ids.clone(), mode, now).await?;
    }
    let runs = Relative::load(&mut tx.connection, ids.iter().copied().collect()).await?;
    let mut chains = BTreeSet::new();
    for (id, outcome) in ids.iter().zip(&outcomes) {
        if matches!(outcome, CancelRunOutcome::Cancelled | CancelRunOutcome::Cancelling) {
            chains.extend(runs.get(id).map(Relative::chain));
        }
    }
    // The mark keeps an operator's replay from bringing back the chain's failed runs. A replay in progress has a shared
    // lock on it, so this waits for that replay, whose new run is then among the descendants below.
    cancelled_chains::mark(tx, chains.clone(), mode);
    let sorted = BTreeSet::from_iter(&ids).into_iter().filter_map(|id| runs.get(id)).collect();
    let ancestors = descendants::begin(tx, sorted, &chains, mode, now).await?;
    let mut chains = BTreeSet::new();
    for (id, outcome) in ids.iter().zip(&mut outcomes) {
        // The run has ended, but it has unfinished descendants, so there is still something to cancel.
        if *outcome == CancelRunOutcome::TooLate && ancestors.contains(id) {
            *outcome = CancelRunOutcome::Cancelling;
            chains.insert(runs[id].chain());
        }
    }
    cancelled_chains::mark(tx, chains, mode);
    Ok(outcomes)
}

/// Carries out the effects that the transaction's requests have recorded.
pub(crate) async fn apply(tx: &mut Transaction<'_>) -> Result<(), SqlError> {
    let Some(now) = tx.effects.now() else { return Ok(()) };
    tx.load_time().await?;
    let now = tx.time(now).now;
    // This collects the addresses that get a signal or a wait. They are matched once, at the end.
    let mut rendezvous = Rendezvous::default();
    apply_steps(tx, &mut rendezvous, now).await?;
    let replaced = collecting::settle(tx, now).await?;
    if !replaced.is_empty() {
        Box::pin(cancel_stored_chains(tx, replaced, CancelMode::Compensate, now)).await?;
    }
    end_runs(tx, now).await?;
    // Cancellations of descendants are queued among the wind-downs, but are carried out by `descendants`.
    let families = descendants::take_cancellations(tx);
    wind_down::advance(tx, &mut rendezvous, now).await?;
    descendants::advance(tx, families, now).await?;
    // Children that were just cancelled have their steps ended by later transactions, which keeps this one bounded.
    end_runs(tx, now).await?;
    wind_down::postpone(tx, now);
    rendezvous.add_signals(tx, now);
    rendezvous.complete(tx, now).await
}

async fn apply_steps(tx: &mut Transaction<'_>, rendezvous: &mut Rendezvous, now: Timestamp) -> Result<(), SqlError> {
    let effects = take(&mut tx.effects.steps);
    let pack_apps = take(&mut tx.effects.pack_apps);
    let sources = load_sources(tx, &effects).await?;

    let mut waits = Vec::new();
    let mut children = Vec::new();
    let mut events = Vec::new();
    let mut responses = Vec::new();
    let mut withdrawn = Vec::new();
    let mut aborted = Vec::new();
    let mut abandoned = Vec::new();
    let mut record_steps = Vec::new();
    for (run, effect) in effects {
        match effect {
            Effect::Wait { number, address, timeout, bytes_max } => {
                let Source { run: waiter, tenant, scope, .. } = &sources[&run];
                let due_at = timeout.map_or(Timestamp::MAX, |timeout| timeout.at(now).max(now));
                waits.push(NewWait {
                    step: (run, number),
                    tenant: tenant.clone(),
                    accounts: waiter.accounts.clone(),
                    address: address.digest(tenant, &scope.pack),
                    due_at,
                    family_began_at: waiter.family().time(),
                    bytes_max,
                });
            }
            Effect::Child { number, id, replay_id, child, owner, is_shielded, limits, headers, trace } => {
                children.push(NewChild {
                    step: (run, number),
                    id,
                    replay_id,
                    child,
                    owner,
                    is_shielded,
                    limits,
                    headers,
                    trace,
                    source: &sources[&run],
                });
            }
            Effect::Signal { id, address, body, trace } => events.push(RunEvent {
                id: *id.as_bytes(),
                route: RouteName::from(&address.name),
                kind: WebhookKind::Signal(address.name, None),
                source_key: Some(address.key),
                headers: Vec::new(),
                body,
                trace,
                owner: sources[&run].run.accounts.owner.clone(),
                source: &sources[&run],
            }),
            Effect::Respond(number) => {
                // The step has the flow's response to its webhook. The milestone wakes the request that waits for it.
                responses.push(query!(SET_RESPONSE, id = run, number));
                tx.milestones.push((run, Milestone::Responded));
            }
            Effect::Withdraw(number) => withdrawn.push((run, number)),
            Effect::Abort(number) => aborted.push((run, number)),
            // The journal is full, so the run will fail. Its outstanding steps end like those of a run that was marked
            // dead.
            Effect::Abandon => abandoned.push((run, Ending::DeadLettered)),
            Effect::Records { number, id: message, call, bytes_max, .. } => {
                let Source { run: Relative { accounts, .. }, tenant, scope: Scope { pack, .. }, .. } = &sources[&run];
                let pack_apps = pack_apps.get(&run).map_or(&[][..], Vec::as_slice);
                let (call, reach) = RecordCall::decode(&call).map_err(|error| corrupt("call on records", error))?;
                let step = StepOnRecords { tenant, pack, accounts, pack_apps, message, call, reach, bytes_max };
                record_steps.push(((run, number), step));
            }
        }
    }
    tx.connection.buffer(responses);
    rendezvous.add_waits(tx, waits, now);
    store_events(tx, events.into_iter().map(|event| event.encode(now)).collect()).await?;
    let growth = children::start(tx, children, now).await?;
    use_records(tx, record_steps, now).await?;
    wind_down::abort(tx, aborted);
    WindDown::begin(tx, abandoned).await?;
    rendezvous.withdraw(tx, withdrawn, now).await?;
    // A family may be in the middle of a cancellation, which must not miss the runs that have just joined it.
    descendants::cancel_growth(tx, growth, now).await
}

/// Loads the runs of those `effects` that need them.
async fn load_sources(
    tx: &mut Transaction<'_>,
    effects: &[(WorkItemId, Effect)],
) -> Result<HashMap<WorkItemId, Source>, SqlError> {
    let needs_source = |effect: &Effect| {
        !matches!(effect, Effect::Respond(_) | Effect::Withdraw(_) | Effect::Abort(_) | Effect::Abandon)
    };
    let mut runs = Vec::from_iter(effects.iter().filter(|(_, effect)| needs_source(effect)).map(|(run, _)| *run));
    runs.dedup();
    let sources = tx.connection.query(runs.into_iter().map(|id| query!(SOURCES, id))).await?;
    Ok(sources.all(columns!(id, source))?.into_iter().collect())
}

/// Carries out steps on records one by one, and ends them.
async fn use_records(
    tx: &mut Transaction<'_>,
    steps: Vec<(StepKey, StepOnRecords<'_>)>,
    now: Timestamp,
) -> Result<(), SqlError> {
    records::lock(tx, steps.iter().flat_map(|(_, step)| step.locks()));
    let mut outcomes = Vec::new();
    for (key, step) in &steps {
        outcomes.push((*key, step.carry_out(tx, now).await?));
    }
    resume::finish_steps(tx, outcomes, now).await
}

/// Tells the parents of the runs that have ended, and prepares to end their outstanding steps.
async fn end_runs(tx: &mut Transaction<'_>, now: Timestamp) -> Result<(), SqlError> {
    let ended = take(&mut tx.effects.ended);
    children::report(tx, ended.iter().map(|(run, _)| *run).collect(), now).await?;
    WindDown::begin(tx, ended).await
}

/// Stores Events with their WorkItems. Those of a tenant that is being erased are dropped.
async fn store_events(tx: &mut Transaction<'_>, webhooks: Vec<EncodedWebhook>) -> Result<(), SqlError> {
    for EncodedWebhook { webhook, .. } in &webhooks {
        for event in &webhook.events {
            // A child's input or a signal can name blobs. They must be kept for as long as the new Event.
            references::add(tx, event.id.as_bytes(), &webhook.tenant, &event.body).await?;
        }
    }
    materialize::apply(tx, &Vec::from_iter(&webhooks), OnBusy::Wait).await.map(drop)
}

impl RunEvent<'_> {
    /// Presents the Event as a webhook, so that the code for webhooks stores it. Its ID derives from its step and is
    /// also its dedup key, so storing it twice starts no second run.
    fn encode(self, now: Timestamp) -> EncodedWebhook {
        let work_item_id = WorkItemId::from_bytes(self.id);
        // A signal's key is part of its address, and must not put it in an ordering lane. The run that waits for it is
        // often the head of that very lane.
        let is_ordered = self.kind == WebhookKind::Start && self.source_key.is_some();
        EncodedWebhook::from_run(
            &self.source.run,
            Webhook {
                receipt_id: ReceiptId::from_bytes(self.id),
                tenant: self.source.tenant.clone(),
                pack: self.source.scope.pack.clone(),
                generation: self.source.scope.generation,
                route: self.route,
                content_type: "application/json".to_owned(),
                headers: self.headers,
                received_at: now,
                ordering: if is_ordered { Ordering::Source } else { Ordering::None },
                coalescing: Coalescing::None,
                source_rules: SourceRules::NONE,
                reused_key: ReusedKey::Variant,
                kind: self.kind,
                owner: self.owner,
                trace: self.trace,
                events: vec![NewEvent {
                    id: EventId::from_bytes(self.id),
                    work_item_id,
                    dedup_key: work_item_id.to_string(),
                    source_key: self.source_key,
                    event_type: None,
                    anomalies: Default::default(),
                    queue_class: self.source.queue_class,
                    payload_digest: Sha256::digest(&self.body).into(),
                    body: self.body,
                }],
            },
        )
    }
}
