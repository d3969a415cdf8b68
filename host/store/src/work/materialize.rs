//! Materialization: stores the receipt, Events, lanes and WorkItems of a webhook in one transaction.
//!
//! A group of webhooks takes three round trips:
//!
//! 1. Read the owners of the dedup keys and the usage, and lock the lanes that are not busy (see `contention`).
//! 2. Create the missing lanes, and insert the Events whose keys are free (see `keys`).
//! 3. Write everything else and commit.
//!
//! If an existing Event has no WorkItem, the next webhook with its key creates one.

use std::collections::{BTreeMap, HashSet};

use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::lane::LaneKind;
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::pack::{Coalescing, Ordering};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::signal::SignalAddress;
use forebay_core::model::storage::{StorageQuota, Usage};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{Conclusion, WorkState};
use forebay_sql::{Query, ReadBatch, SqlError, query};

use super::contention::{Attempt, Attempted, OnBusy};
use super::duplicates::{Difference, Duplicates};
use super::enqueue::{EncodedWebhook, EnqueueCounts, EnqueueOutcome, Webhook, WebhookKind};
use super::keys::{Arrival, EventKey, Owner, Owners};
use super::lane::{LaneKey, LanePosition, Lanes};
use super::ordinal::{WORK_TYPE, is_replay, item_ordinal};
use super::projection::{self, projection};
use super::supersede::coalesces;
use crate::body::{BodyTable, EncodedBody};
use crate::compat::intake::Offers;
use crate::transaction::effects::NewSignal;
use crate::transaction::usage::UsageByTenant;
use crate::transaction::{Results, Scope, Transaction};

const INSERT_RECEIPT: &str = "
    INSERT INTO receipt (ordinal, id, pack, generation, received_at, content_type, headers, in_route_lane, traceparent)
    VALUES {batch}";

const INSERT_WORK_ITEM: &str = "
    INSERT INTO work_item (ordinal, id, event_id, work_type, tenant, pack, generation, state, sort_key, source_lane_id,
        route_lane_id, blockers, lane_ordinal, run_after, created_at, replay_of, replay_event, queue_class, coalesces,
        action, projection_key, projection_active_key, mirror)
    VALUES {batch}";

const INSERT_SIGNAL_ITEM: &str = "
    INSERT INTO work_item (ordinal, id, event_id, work_type, tenant, pack, generation, state, sort_key, lane_ordinal,
        run_after, created_at, finished_at, conclusion)
    VALUES {batch}";

/// Links a `workflow_action_apply` WorkItem to its action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ActionRef {
    /// The ordinal of the action's message.
    pub(crate) message: i64,
    /// The ordinal of the Event that the action came from.
    pub(crate) event: Option<i64>,
}

/// A WorkItem to insert at the end of its lanes.
pub(crate) struct PlannedWorkItem {
    pub(crate) ordinal: i64,
    pub(crate) id: WorkItemId,
    pub(crate) event_id: EventId,
    pub(crate) tenant: TenantName,
    pub(crate) scope: Scope,
    pub(crate) source_key: Option<String>,
    /// The route whose lane the item joins.
    pub(crate) route_lane: Option<RouteName>,
    pub(crate) queue_class: QueueClass,
    /// If set, a later item with the same source and this route supersedes this one.
    pub(crate) coalesces: Option<RouteName>,
    /// If set, the item joins only the lane of this route's projection of its source.
    pub(crate) projection: Option<RouteName>,
    pub(crate) created_at: Timestamp,
    /// For a replay, the parent's id and the Event's ordinal.
    pub(crate) replay_of: Option<(WorkItemId, i64)>,
    /// The action that the item applies, if any.
    pub(crate) action: Option<ActionRef>,
    /// Whether the Event was offered to legacy workers (see `compat`).
    pub(crate) is_mirror: bool,
}

/// Rows to insert for a group of webhooks, apart from the Events.
#[derive(Default)]
struct Plan<'a> {
    receipts: Vec<(i64, &'a EncodedWebhook)>,
    bodies: Vec<(i64, EncodedBody)>,
    duplicates: Duplicates,
    offers: Offers,
    work_items: Vec<PlannedWorkItem>,
    /// The inserts of the WorkItems of signals.
    signals: Vec<Query>,
}

/// Applies webhooks in order, deferring those whose lanes are busy.
pub(crate) async fn enqueue(
    tx: &mut Transaction<'_>,
    attempts: Vec<Attempt<EncodedWebhook>>,
) -> Result<Results<Attempted<EncodedWebhook, EnqueueOutcome>>, SqlError> {
    let on_busy = OnBusy::for_group(tx.connection.engine(), &attempts);
    let group: Vec<_> = attempts.iter().map(|attempt| &attempt.request).collect();
    let results = apply(tx, &group, on_busy).await?.into_iter().zip(attempts);
    Ok(results.map(|(result, attempt)| Ok(result?.map_or_else(|| attempt.defer(), Attempted::Done))).collect())
}

/// Applies webhooks in order. The result is `None` for a webhook that was skipped because its lane is busy.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    group: &[&EncodedWebhook],
    on_busy: OnBusy,
) -> Result<Results<Option<EnqueueOutcome>>, SqlError> {
    if group.is_empty() {
        return Ok(Vec::new());
    }
    let webhooks: Vec<&Webhook> = group.iter().map(|encoded| &encoded.webhook).collect();
    let generations = webhooks.iter().map(|webhook| (webhook.pack.clone(), webhook.generation)).collect();
    tx.authority.refresh(&mut tx.connection, generations).await?;
    let lane_keys: Vec<Vec<LaneKey>> = webhooks.iter().copied().map(lane_keys).collect();
    // If all webhooks need the same lanes, none could proceed without the others.
    let on_busy = if lane_keys.windows(2).all(|pair| pair[0] == pair[1]) { OnBusy::Wait } else { on_busy };
    let (mut owners, mut lanes, offers, usage) = look_up(tx, &webhooks, lane_keys.concat(), on_busy).await?;
    let refused = over_quota(tx, group, &owners, usage).await?;

    let mut results = Vec::new();
    let mut admitted = Vec::new();
    let mut arrivals = Vec::new();
    let mut needed = Vec::new();
    for (webhook, keys) in webhooks.into_iter().zip(lane_keys) {
        let authorized = tx.authority.check(&webhook.tenant, &webhook.pack, webhook.generation);
        if refused.contains(&results.len()) {
            results.push(authorized.map(|()| Some(EnqueueOutcome::OverQuota)));
            continue;
        }
        let is_busy = on_busy == OnBusy::Skip && keys.iter().any(|key| lanes.is_unlocked(key));
        if authorized.is_ok() && !is_busy {
            let receipt = tx.sequences.receipt();
            admitted.push((results.len(), arrivals.len()..arrivals.len() + webhook.events.len()));
            arrivals.extend(webhook.events.iter().map(|event| Arrival::new(webhook, event, receipt)));
            if offers.mode(webhook).creates_work_items() {
                needed.extend(keys);
            }
        }
        results.push(authorized.map(|()| None));
    }
    let mut reads = ReadBatch::default();
    let locks = lanes.lock(tx, &mut reads, needed);
    lanes.receive(&owners.resolve(tx, &mut arrivals, reads).await?, locks)?;

    let mut plan = Plan { offers, ..Plan::default() };
    for (index, range) in admitted {
        results[index] = Ok(Some(plan.add(tx, group[index], &arrivals[range], &mut owners)));
    }
    plan.store(tx, lanes).await?;
    Ok(results)
}

/// Returns the positions of the webhooks that their tenants' quotas refuse. A duplicate is never among them (QUO-3).
async fn over_quota(
    tx: &mut Transaction<'_>,
    group: &[&EncodedWebhook],
    owners: &Owners,
    mut usage: UsageByTenant,
) -> Result<HashSet<usize>, SqlError> {
    let mut positions = Vec::new();
    let mut late = Vec::new();
    for (position, EncodedWebhook { webhook, is_accepted, .. }) in group.iter().enumerate() {
        let tenant = &webhook.tenant;
        let quota = tx.tenants.quota(&webhook.tenant);
        if *is_accepted || quota.admits(usage.get(tenant) + tx.usage.get(tenant)) {
            // Assumes that each event is new, and gets a WorkItem.
            webhook.events.iter().for_each(|event| usage.add(tenant, webhook.usage_of(event) + Usage::rows(1)));
        } else {
            positions.push(position);
            late.push(webhook);
        }
    }
    let are_stored = owners.are_stored(tx, &late).await?;
    Ok(positions
        .into_iter()
        .zip(are_stored)
        .filter(|(_, is_stored)| !is_stored)
        .map(|(position, _)| position)
        .collect())
}

/// Reads the tenants, the owners of the dedup keys, the lanes, the packs' modes, and the usage of tenants with a quota.
async fn look_up(
    tx: &mut Transaction<'_>,
    webhooks: &[&Webhook],
    lane_keys: Vec<LaneKey>,
    on_busy: OnBusy,
) -> Result<(Owners, Lanes, Offers, UsageByTenant), SqlError> {
    let mut reads = ReadBatch::default();
    let mut lanes = Lanes::default();
    let tenants =
        tx.authority.look_up(tx.connection.engine(), &mut reads, webhooks.iter().map(|webhook| &webhook.tenant));
    let limited = webhooks.iter().map(|webhook| &webhook.tenant);
    let usage = UsageByTenant::look_up(&mut reads, limited.filter(|name| tx.tenants.quota(name) != StorageQuota::NONE));
    let modes = Offers::look_up(&mut reads, webhooks);
    let lane_lookup = lanes.look_up(tx, &mut reads, lane_keys, on_busy);
    let mut keys = Vec::new();
    for webhook in webhooks {
        keys.extend(webhook.events.iter().map(|event| EventKey::new(webhook, event)));
    }
    let owners = Owners::look_up(&mut reads, keys);
    let results = reads.fetch(&mut tx.connection).await?;
    tx.authority.receive(&results, tenants)?;
    lanes.receive(&results, lane_lookup)?;
    let usage = UsageByTenant::receive(&results, usage)?;
    Ok((Owners::from_lookup(&results, owners)?, lanes, Offers::from_lookup(&results, modes)?, usage))
}

impl<'a> Plan<'a> {
    /// Adds the rows for a webhook whose arrivals are resolved.
    fn add(
        &mut self,
        tx: &mut Transaction<'_>,
        encoded: &'a EncodedWebhook,
        arrivals: &[Arrival<'_>],
        owners: &mut Owners,
    ) -> EnqueueOutcome {
        if let [arrival] = arrivals
            && owners.get(arrival).conflicts_with(arrival)
        {
            return EnqueueOutcome::Conflict;
        }
        let mut events = Vec::with_capacity(arrivals.len());
        let mut counts = EnqueueCounts::default();
        let mode = self.offers.mode(&encoded.webhook);
        for (arrival, body) in arrivals.iter().zip(&encoded.bodies) {
            let owner = owners.get(arrival);
            events.push(owner.id);
            if arrival.inserted.is_some() {
                arrival.anomalies.iter().for_each(|anomaly| counts.anomalies[anomaly as usize] += 1);
                tx.usage.add(&encoded.webhook.tenant, encoded.webhook.usage_of(arrival.event));
                self.bodies.push((owner.ordinal, body.clone()));
                self.offers.add(owner.ordinal, arrival.webhook, arrival.event);
            } else {
                let difference = owner.difference(arrival.webhook, arrival.event);
                match difference {
                    Difference::None => counts.duplicates += 1,
                    Difference::Type | Difference::Body => counts.variants += 1,
                }
                self.duplicates.add(owner.ordinal, arrival.webhook, arrival.event, body, difference);
            }
            if mode.creates_work_items() && !std::mem::replace(&mut owner.has_work_item, true) {
                let item = PlannedWorkItem::original(owner, arrival, mode.offers_to_legacy());
                match encoded.webhook.signal_address(arrival.event) {
                    Some(address) => self.signals.push(item.insert_signal(tx, owner.ordinal, address)),
                    None => self.work_items.push(item),
                }
            }
        }
        if let Some(arrival) = arrivals.iter().find(|arrival| arrival.inserted.is_some()) {
            self.receipts.push((arrival.receipt, encoded));
            return EnqueueOutcome::Stored { events, counts };
        }
        let receipt_id = arrivals.first().map_or(encoded.webhook.receipt_id, |first| owners.get(first).receipt_id);
        EnqueueOutcome::Duplicate { receipt_id, events, counts }
    }

    async fn store(self, tx: &mut Transaction<'_>, lanes: Lanes) -> Result<(), SqlError> {
        tx.connection.buffer(self.receipts.into_iter().map(|(ordinal, EncodedWebhook { webhook, headers, .. })| {
            query!(
                INSERT_RECEIPT,
                ordinal,
                id = webhook.receipt_id,
                pack = &webhook.pack,
                generation = webhook.generation,
                received_at = webhook.received_at,
                content_type = webhook.content_type.as_str(),
                headers = headers.as_ref(),
                in_route_lane = webhook.ordering == Ordering::Route,
                traceparent = webhook.trace
            )
        }));
        BodyTable::Events.insert(&mut tx.connection, self.bodies);
        self.offers.store(&mut tx.connection);
        tx.connection.buffer(self.signals);
        self.duplicates.store(tx).await?;
        store_work_items(tx, lanes, self.work_items).await
    }
}

/// Inserts WorkItems at the end of their lanes. `lanes` contains any lanes that are already loaded.
pub(crate) async fn store_work_items(
    tx: &mut Transaction<'_>,
    mut lanes: Lanes,
    items: Vec<PlannedWorkItem>,
) -> Result<(), SqlError> {
    lanes.load(tx, items.iter().flat_map(PlannedWorkItem::lanes).collect()).await?;
    let mut rows = Vec::with_capacity(items.len());
    let mut queued = BTreeMap::new();
    for item in items {
        let position = lanes.append(tx, item.lanes(), item.ordinal, item.created_at)?;
        let state = WorkState::with_blockers(position.blockers);
        tx.count_work_item(&item.scope, None, state);
        tx.usage.add(&item.tenant, Usage::rows(1));
        tx.work_changed |= state == WorkState::Ready;
        if item.projection_key().is_some() && state == WorkState::Blocked {
            queued.extend(position.lanes.source.map(|lane_id| (lane_id, item.created_at)));
        }
        rows.push(item.insert(position));
    }
    lanes.save(tx);
    tx.connection.buffer(rows);
    projection::supersede(tx, queued).await
}

impl PlannedWorkItem {
    /// Plans the first WorkItem of the Event `owner`.
    fn original(owner: &Owner, Arrival { webhook, event, .. }: &Arrival<'_>, is_mirror: bool) -> Self {
        Self {
            ordinal: item_ordinal(owner.ordinal, WORK_TYPE),
            id: event.work_item_id,
            event_id: owner.id,
            tenant: webhook.tenant.clone(),
            scope: Scope { pack: owner.pack.clone(), work_type: WORK_TYPE, generation: owner.generation },
            source_key: owner.source_key.clone(),
            route_lane: owner.in_route_lane.then(|| webhook.route.clone()),
            queue_class: event.queue_class,
            coalesces: coalesces(webhook.coalescing, &webhook.route),
            projection: projection(webhook.coalescing, &webhook.route, owner.source_key.as_deref()),
            created_at: webhook.received_at,
            replay_of: None,
            action: None,
            is_mirror,
        }
    }

    fn insert(&self, position: LanePosition) -> Query {
        let state = WorkState::with_blockers(position.blockers);
        let (replay_of, replay_event) = self.replay_of.unzip();
        query!(
            INSERT_WORK_ITEM,
            ordinal = self.ordinal,
            id = self.id,
            event_id = self.event_id,
            work_type = self.scope.work_type,
            tenant = &self.tenant,
            pack = &self.scope.pack,
            generation = self.scope.generation,
            state,
            sort_key = position.ordinal,
            source_lane_id = position.lanes.source,
            route_lane_id = position.lanes.route,
            blockers = position.blockers,
            lane_ordinal = position.ordinal,
            run_after = self.created_at,
            created_at = self.created_at,
            replay_of,
            replay_event = replay_event.or(self.action.and_then(|action| action.event)),
            queue_class = self.queue_class,
            coalesces = self.coalesces.as_ref(),
            action = self.action.map(|action| action.message),
            projection_key = self.projection_key(),
            projection_active_key = self.projection_key().filter(|_| state == WorkState::Ready),
            mirror = self.is_mirror
        )
    }

    /// Returns the insert of a signal's item, which is done from the start, and leaves the signal to `runs`.
    fn insert_signal(self, tx: &mut Transaction<'_>, event: i64, address: SignalAddress) -> Query {
        let Self { ordinal, id, event_id, tenant, scope, created_at, .. } = self;
        tx.count_concluded(&scope, None, WorkState::Done, Conclusion::Signal);
        tx.usage.add(&tenant, Usage::rows(1));
        let digest = address.digest(&tenant, &scope.pack);
        tx.effects.signals.push(NewSignal { event_id, ordinal: event, name: address.name, address: digest });
        tx.effects.touch(created_at);
        query!(
            INSERT_SIGNAL_ITEM,
            ordinal,
            id,
            event_id,
            work_type = scope.work_type,
            tenant = &tenant,
            pack = &scope.pack,
            generation = scope.generation,
            state = WorkState::Done,
            sort_key = 0_i64,
            lane_ordinal = 0_i64,
            run_after = created_at,
            created_at,
            finished_at = created_at,
            conclusion = Conclusion::Signal,
        )
    }

    /// Returns the item's lanes, at most one of each kind.
    fn lanes(&self) -> impl Iterator<Item = LaneKey> + '_ {
        let Self { tenant, scope, route_lane, projection, source_key, .. } = self;
        lanes(tenant, &scope.pack, route_lane.as_ref(), projection.as_ref(), source_key.as_deref())
    }

    /// Returns the source key if the item is a generation of a projection. Replays and timers only share its lane, and
    /// are never superseded.
    fn projection_key(&self) -> Option<&str> {
        self.source_key.as_deref().filter(|_| self.projection.is_some() && !is_replay(self.ordinal))
    }
}

/// Returns the projection lane if there is one, and otherwise the route and source lanes.
fn lanes<'a>(
    tenant: &'a TenantName,
    pack: &'a PackName,
    route: Option<&'a RouteName>,
    projection: Option<&'a RouteName>,
    source: Option<&'a str>,
) -> impl Iterator<Item = LaneKey> + 'a {
    let projection_lane =
        projection.zip(source).map(|(route, source)| projection::lane_key(tenant, pack, route, source));
    let (route, source) = if projection_lane.is_some() { (None, None) } else { (route, source) };
    let route = route.map(|route| (LaneKind::Route, route.as_str()));
    let source = source.map(|source| (LaneKind::Source, source));
    let lanes = route.into_iter().chain(source).map(|(kind, key)| LaneKey {
        kind,
        tenant: tenant.clone(),
        pack: pack.clone(),
        key: key.to_owned(),
    });
    lanes.chain(projection_lane)
}

/// Returns the lanes of all events of a webhook.
fn lane_keys(webhook: &Webhook) -> Vec<LaneKey> {
    if matches!(webhook.kind, WebhookKind::Signal(_)) {
        return Vec::new();
    }
    let route = (webhook.ordering == Ordering::Route).then_some(&webhook.route);
    let projection = (webhook.coalescing == Coalescing::SourceProjection).then_some(&webhook.route);
    let sources = webhook.events.iter().map(|event| event.source_key.as_deref());
    sources.flat_map(|source| lanes(&webhook.tenant, &webhook.pack, route, projection, source)).collect()
}
