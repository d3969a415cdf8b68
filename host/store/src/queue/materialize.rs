//! Materialization: stores the receipt, Events, lanes and WorkItems of a webhook in one transaction.
//!
//! The writer calls this for the webhooks that share a commit, and `flows::runs` for children and signals. The lanes
//! here are [ordering lanes](forebay_core::model::lane). An *arrival* is one incoming event, and its *owner* is the
//! Event that has its dedup key, whether that is new or not.
//!
//! A group of webhooks takes three round trips:
//!
//! 1. Read the owners of the dedup keys and the usage, and lock the lanes that are not busy (see `contention`).
//! 2. Create the missing lanes, and insert the Events whose keys are free (see `keys`).
//! 3. Write everything else and commit.
//!
//! If an existing Event has no WorkItem, the next webhook with its key creates one.
//!
//! During a cutover, a pack takes over from legacy workers. The pack's *mode* then says whether a new Event is
//! *offered* to them (copied into their table), gets a WorkItem, or both. Outside a cutover it only gets a WorkItem.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;

use forebay_core::model::account::AccountStamp;
use forebay_core::model::pack::Ordering;
use forebay_core::model::signal::SignalAddress;
use forebay_core::model::source_rules::SourceRules;
use forebay_core::model::storage::{StorageQuota, Usage};
use forebay_core::model::work_item::{Conclusion, WorkState};
use forebay_sql::{Query, ReadBatch, SqlError, query};

use super::collecting;
use super::compat::intake::Offers;
use super::contention::{Attempt, Attempted, OnBusy};
use super::create::{EventOrdering, NewRun, Origin, create_runs};
use super::duplicates::{Difference, Duplicates};
use super::enqueue::{EncodedWebhook, EnqueueCounts, EnqueueOutcome, Webhook, WebhookKind};
use super::event_key::EventKey;
use super::keys::{Arrival, Owner, OwnerReads, Owners};
use super::lane::{LaneKey, Lanes};
use super::ordinal::{WORK_TYPE, item_ordinal};
use crate::StoreError;
use crate::body::{BodyTable, EncodedBody};
use crate::commit::transaction::effects::NewSignal;
use crate::commit::transaction::usage::UsageByTenant;
use crate::commit::transaction::{Results, Scope, Transaction};

const INSERT_RECEIPT: &str = "
    INSERT INTO receipt (ordinal, id, pack, generation, received_at, content_type, headers, in_route_lane, traceparent)
    VALUES {batch}";

const INSERT_SIGNAL_ITEM: &str = "
    INSERT INTO work_item (ordinal, id, event_id, work_type, tenant, pack, generation, state, sort_key, lane_ordinal,
        run_after, created_at, finished_at, conclusion)
    VALUES {batch}";

/// Rows to insert for a group of webhooks, apart from the Events.
#[derive(Default)]
struct Plan<'a> {
    receipts: Vec<(i64, &'a EncodedWebhook)>,
    bodies: Vec<(i64, EncodedBody)>,
    duplicates: Duplicates,
    offers: Offers,
    work_items: Vec<NewRun>,
    /// Those of them that have rules.
    ruled: Vec<collecting::Arrival>,
    /// The inserts of the WorkItems of signals.
    signals: Vec<Query>,
}

/// What the first round trip has read.
struct Lookup {
    /// The Events that already have the webhooks' dedup keys.
    owners: Owners,
    lanes: Lanes,
    /// The modes of the packs that share their Events with legacy workers.
    offers: Offers,
    /// The usage of the tenants that have a quota.
    usage: UsageByTenant,
}

/// Whether a webhook may be stored.
enum Admission {
    Unauthorized(StoreError),
    OverQuota,
    LaneBusy,
    /// Has the positions of the webhook's events among the arrivals of the group.
    Admitted(Range<usize>),
}

/// What [`apply`] has done with an authorized webhook.
pub(crate) enum Materialized {
    Done(EnqueueOutcome),
    /// Nothing was stored, because another transaction holds one of its lanes. Only occurs with [`OnBusy::Skip`].
    LaneBusy,
}

/// Applies webhooks in order, deferring those whose lanes are busy.
pub(crate) async fn enqueue(
    tx: &mut Transaction<'_>,
    attempts: Vec<Attempt<EncodedWebhook>>,
) -> Result<Results<Attempted<EncodedWebhook, EnqueueOutcome>>, SqlError> {
    let on_busy = OnBusy::for_group(tx.connection.engine(), &attempts);
    let group: Vec<_> = attempts.iter().map(|attempt| &attempt.request).collect();
    let results = apply(tx, &group, on_busy).await?.into_iter().zip(attempts);
    let results = results.map(|(result, attempt)| match result {
        Ok(Materialized::Done(outcome)) => Ok(Attempted::Done(outcome)),
        Ok(Materialized::LaneBusy) => Ok(attempt.defer()),
        Err(error) => Err(error),
    });
    Ok(results.collect())
}

/// Applies webhooks in order, and returns one result for each.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    group: &[&EncodedWebhook],
    on_busy: OnBusy,
) -> Result<Results<Materialized>, SqlError> {
    if group.is_empty() {
        return Ok(Vec::new());
    }
    let webhooks: Vec<&Webhook> = group.iter().map(|encoded| &encoded.webhook).collect();
    let lane_keys: Vec<Vec<LaneKey>> = group.iter().copied().map(lane_keys).collect();
    // If all webhooks need the same lanes, none could proceed without the others.
    let on_busy = if lane_keys.windows(2).all(|pair| pair[0] == pair[1]) { OnBusy::Wait } else { on_busy };
    let ruled = webhooks.iter().zip(&lane_keys).filter(|(webhook, _)| webhook.source_rules != SourceRules::NONE);
    let ruled = BTreeSet::from_iter(ruled.flat_map(|(_, keys)| keys));
    collecting::lock_heads(tx, ruled).await?;
    let Lookup { mut owners, mut lanes, offers, usage } = look_up(tx, &webhooks, lane_keys.concat(), on_busy).await?;
    let refused = over_quota(tx, group, &owners, usage).await?;

    let mut admissions = Vec::new();
    let mut arrivals = Vec::new();
    let mut needed_lanes = Vec::new();
    for (position, (encoded, keys)) in group.iter().copied().zip(lane_keys).enumerate() {
        let webhook = &encoded.webhook;
        if let Err(error) = authorize(tx, &owners, encoded) {
            admissions.push(Admission::Unauthorized(error));
            continue;
        }
        if refused.contains(&position) {
            admissions.push(Admission::OverQuota);
            continue;
        }
        if on_busy == OnBusy::Skip && keys.iter().any(|key| lanes.needs_lock(key)) {
            admissions.push(Admission::LaneBusy);
            continue;
        }
        let receipt = tx.sequences.receipt();
        let tenant_created_at = tx.authority.created_at(&webhook.tenant);
        let first_arrival = arrivals.len();
        arrivals.extend(webhook.events.iter().map(|event| Arrival::new(encoded, event, receipt, tenant_created_at)));
        admissions.push(Admission::Admitted(first_arrival..arrivals.len()));
        // Lanes are created before it is certain which events are new. For the duplicate of an Event that was erased to
        // remove personal data, the lane's row would store its source key again, so none is created in advance.
        // `create_runs` adds any that is needed after all.
        if offers.mode(webhook).creates_work_items() && !owners.may_be_erased(webhook) {
            needed_lanes.extend(keys);
        }
    }

    // The lanes are locked in the round trip that inserts the Events.
    let mut reads = ReadBatch::default();
    let locks = lanes.lock(tx, &mut reads, needed_lanes);
    lanes.receive(&owners.resolve(tx, &mut arrivals, reads).await?, locks)?;

    let mut plan = Plan { offers, ..Plan::default() };
    let mut results = Vec::with_capacity(group.len());
    for (&encoded, admission) in group.iter().zip(admissions) {
        results.push(match admission {
            Admission::Unauthorized(error) => Err(error),
            Admission::OverQuota => Ok(Materialized::Done(EnqueueOutcome::OverQuota)),
            Admission::LaneBusy => Ok(Materialized::LaneBusy),
            Admission::Admitted(range) => Ok(Materialized::Done(plan.add(tx, encoded, &arrivals[range], &mut owners))),
        });
    }
    plan.store(tx, lanes).await?;
    Ok(results)
}

/// Checks that the tenant and the generation can take a webhook.
fn authorize(tx: &Transaction<'_>, owners: &Owners, encoded: &EncodedWebhook) -> Result<(), StoreError> {
    let Webhook { tenant, pack, generation, .. } = &encoded.webhook;
    tx.authority.check(tenant, pack, *generation)?;
    // The remaining checks refuse a generation that is about to be deleted, and a tenant whose erased Events this host
    // cannot recognize. Neither applies to what a run sends: the run keeps its generation from being deleted, and
    // nobody would send its child or signal again.
    if encoded.sender.is_some() {
        return Ok(());
    }
    tx.authority.check_open(pack, *generation)?;
    owners.check_complete(tenant)
}

/// Returns the positions of the webhooks that their tenants' quotas refuse. A duplicate is never among them.
async fn over_quota(
    tx: &mut Transaction<'_>,
    group: &[&EncodedWebhook],
    owners: &Owners,
    mut usage: UsageByTenant,
) -> Result<HashSet<usize>, SqlError> {
    let mut positions = Vec::new();
    let mut excess = Vec::new();
    for (position, EncodedWebhook { webhook, is_accepted, .. }) in group.iter().enumerate() {
        let tenant = &webhook.tenant;
        let quota = tx.tenants.quota(&webhook.tenant);
        // `is_accepted` marks the consequences of work that is already accepted, such as a child run or a schedule's
        // tick. No quota refuses those.
        if *is_accepted || quota.admits(usage.get(tenant) + tx.usage.get(tenant)) {
            // Assumes that each event is new, and gets a WorkItem.
            for event in &webhook.events {
                usage.add(tenant, webhook.usage_of(event) + Usage::rows(1));
            }
        } else {
            positions.push(position);
            excess.push(webhook);
        }
    }
    let are_stored = owners.are_stored(tx, &excess).await?;
    let mut refused = HashSet::new();
    for (position, is_stored) in positions.into_iter().zip(are_stored) {
        if !is_stored {
            refused.insert(position);
        }
    }
    Ok(refused)
}

/// Reads the tenants, the owners of the dedup keys, the lanes, the packs' modes, and the usage of tenants with a quota.
async fn look_up(
    tx: &mut Transaction<'_>,
    webhooks: &[&Webhook],
    lane_keys: Vec<LaneKey>,
    on_busy: OnBusy,
) -> Result<Lookup, SqlError> {
    let mut reads = ReadBatch::default();
    let mut lanes = Lanes::default();
    let tenants =
        tx.authority.look_up(tx.connection.engine(), &mut reads, webhooks.iter().map(|webhook| &webhook.tenant));
    let generations = webhooks.iter().map(|webhook| (webhook.pack.clone(), webhook.generation)).collect();
    let generations = tx.authority.look_up_generations(tx.connection.engine(), &mut reads, generations);
    let limited = webhooks.iter().map(|webhook| &webhook.tenant);
    let usage = UsageByTenant::look_up(&mut reads, limited.filter(|name| tx.tenants.quota(name) != StorageQuota::NONE));
    let modes = Offers::look_up(&mut reads, webhooks);
    let lane_lookup = lanes.look_up(tx, &mut reads, lane_keys, on_busy);
    let mut keys = Vec::new();
    for webhook in webhooks {
        keys.extend(webhook.events.iter().map(|event| EventKey::new(webhook, event)));
    }
    let owners = OwnerReads::add(tx, &mut reads, keys);
    let results = reads.fetch(&mut tx.connection).await?;
    tx.authority.receive(&results, tenants)?;
    tx.authority.receive_generations(&results, generations)?;
    lanes.receive(&results, lane_lookup)?;
    let usage = UsageByTenant::receive(&results, usage)?;
    Ok(Lookup { owners: owners.receive(&results)?, lanes, offers: Offers::from_lookup(&results, modes)?, usage })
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
        // Only requests with a single event use the policy that refuses a known key with other content.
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
                for anomaly in arrival.anomalies.iter() {
                    counts.anomalies[anomaly as usize] += 1;
                }
                tx.usage.add(&encoded.webhook.tenant, encoded.webhook.usage_of(arrival.event));
                self.bodies.push((owner.ordinal, body.clone()));
                self.offers.add(owner.ordinal, arrival.webhook, arrival.event);
            } else if owner.is_erased() {
                // Nothing is stored about the duplicate of an erased Event, because that would bring its data back.
                counts.duplicates += 1;
            } else {
                // A *variant* has the Event's key, but another body or type. It is kept for inspection, and not run.
                let difference = owner.difference(arrival.webhook, arrival.event);
                match difference {
                    Difference::None => counts.duplicates += 1,
                    Difference::Type | Difference::Body => counts.variants += 1,
                }
                self.duplicates.add(owner.ordinal, arrival.webhook, arrival.event, body, difference);
            }
            if mode.creates_work_items() && !owner.has_work_item {
                // A later arrival in this group may have the same owner, and must not create a second item.
                owner.has_work_item = true;
                let accounts = encoded.accounts.clone().unwrap_or_else(|| encoded.webhook.owner_stamp());
                let accounts = accounts.completed(tx.authority.accounts(&encoded.webhook.tenant));
                let item = NewRun::original(owner, arrival, encoded.origin(mode.offers_to_legacy()), accounts);
                let rules = encoded.webhook.source_rules;
                if rules != SourceRules::NONE && item.ordering.source_key.is_some() && !mode.offers_to_legacy() {
                    self.ruled.push(collecting::Arrival { event_ordinal: owner.ordinal, rules, at: item.created_at });
                }
                match encoded.webhook.signal_address(arrival.event) {
                    Some(address) => self.signals.push(item.insert_signal(tx, address, encoded)),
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
        create_runs(tx, lanes, self.work_items).await?;
        collecting::arrive(tx, self.ruled);
        Ok(())
    }
}

impl NewRun {
    /// Describes the first run of the Event `owner`.
    fn original(owner: &Owner, arrival: &Arrival<'_>, origin: Origin, accounts: AccountStamp) -> Self {
        let Arrival { webhook, event, .. } = arrival;
        Self {
            id: event.work_item_id,
            event_id: owner.id,
            event_ordinal: owner.ordinal,
            tenant: webhook.tenant.clone(),
            scope: Scope { pack: owner.pack.clone(), work_type: WORK_TYPE, generation: owner.generation },
            queue_class: event.queue_class,
            ordering: EventOrdering {
                route: arrival.chain_route.unwrap_or(&webhook.route).clone(),
                source_key: owner.source_key.clone(),
                in_route_lane: owner.in_route_lane,
                coalescing: webhook.coalescing,
            },
            origin,
            accounts,
            created_at: webhook.received_at,
        }
    }

    /// Returns the insert of a signal's WorkItem. It has no flow to run, so it is done from the start. The signal
    /// itself is added to the transaction's effects, from which `flows::runs` delivers it to a waiting run before the
    /// commit.
    fn insert_signal(self, tx: &mut Transaction<'_>, address: SignalAddress, encoded: &EncodedWebhook) -> Query {
        let Self { event_ordinal, id, event_id, tenant, scope, accounts, created_at, .. } = self;
        tx.count_concluded(&scope, None, WorkState::Done, Conclusion::Signal);
        tx.usage.add(&tenant, Usage::rows(1));
        let digest = address.digest(&tenant, &scope.pack);
        tx.effects.signals.push(NewSignal {
            event_id,
            ordinal: event_ordinal,
            name: address.name,
            tenant: tenant.clone(),
            address: digest,
            sent_by: encoded.sender,
            receiver: if let WebhookKind::Signal(_, receiver) = encoded.webhook.kind { receiver } else { None },
            accounts,
        });
        tx.effects.touch(created_at);
        query!(
            INSERT_SIGNAL_ITEM,
            ordinal = item_ordinal(event_ordinal, WORK_TYPE),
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
}

/// Returns the lanes at whose ends the runs of a webhook's events queue.
fn lane_keys(EncodedWebhook { webhook, cause, .. }: &EncodedWebhook) -> Vec<LaneKey> {
    // A signal has no run. A *successor*, in which a flow continues with an empty journal, takes its predecessor's
    // place at the head of the lanes instead of queueing.
    if matches!(webhook.kind, WebhookKind::Signal(..)) || matches!(cause, Some(Origin::Successor { .. })) {
        return Vec::new();
    }
    let mut keys = Vec::new();
    for event in &webhook.events {
        let ordering = EventOrdering {
            route: webhook.route.clone(),
            source_key: event.source_key.clone(),
            in_route_lane: webhook.ordering == Ordering::Route,
            coalescing: webhook.coalescing,
        };
        keys.extend(ordering.lanes(&webhook.tenant, &webhook.pack, &webhook.lane_scope()));
    }
    keys
}
