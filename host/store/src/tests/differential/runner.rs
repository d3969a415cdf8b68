//! Runs a history on one engine and renders results and state for comparison.

use forebay_api::DeletedRows;
use forebay_core::model::generation::UnstartedRuns;
use forebay_core::model::message::AfterAttempt;
use forebay_core::model::pack::Coalescing;
use forebay_core::model::reading::RunRecord;
use forebay_core::model::retention::RetentionPeriods;

use super::step::{Attempt, EventSpec, FinishSpec, RouteKind, Step};
use super::*;

/// Number of most recent rows that a step can pick from.
const RECENT: usize = 24;

pub(super) struct Runner {
    pub(super) fixture: Fixture,
    claimed: Vec<ClaimedWorkItem>,
    events: Vec<EventId>,
    items: Vec<WorkItemId>,
    messages: Vec<MessageId>,
    leases: Vec<ShardLease>,
    generations: Vec<GenerationNumber>,
    hosts: Vec<HostId>,
}

/// Picks one of the last [`RECENT`] elements. Returns `None` if `list` is empty.
fn pick_recent<T: Copy>(list: &[T], number: usize) -> Option<T> {
    let tail = &list[list.len().saturating_sub(RECENT)..];
    (!tail.is_empty()).then(|| tail[number % tail.len()])
}

/// Retention periods short enough for rows to expire during a history.
const POLICY: RetentionPeriods = RetentionPeriods {
    journals: Duration::from_secs(60),
    events: Duration::from_secs(60),
    messages: Duration::from_secs(30),
    failed: Some(Duration::from_secs(120)),
};

/// Result of a step that has no row to act on.
const NO_TARGET: &str = "no target";

impl Runner {
    pub(super) async fn new(fixture: Fixture) -> Self {
        let mut leases = Vec::new();
        let hosts = (0..3).map(|_| fixture.host_id()).collect::<Vec<_>>();
        for shard in 0..fixture.store.shard_count() {
            let lease = fixture.store.shards().acquire(ShardId(shard), hosts[0], LEASE * 1_000, START).await;
            leases.push(lease.unwrap().unwrap());
        }
        Self {
            fixture,
            claimed: Vec::new(),
            events: Vec::new(),
            items: Vec::new(),
            messages: Vec::new(),
            leases,
            generations: vec![GenerationNumber(1)],
            hosts,
        }
    }

    fn generation(&self, number: usize) -> GenerationNumber {
        self.generations[number % self.generations.len()]
    }

    /// Executes `step` and returns its formatted result.
    pub(super) async fn apply(&mut self, step: &Step) -> String {
        let (store, now) = (self.fixture.store.clone(), self.fixture.now());
        match step {
            Step::Deliver { route_kind, generation, specs } => self.deliver(*route_kind, *generation, specs).await,
            Step::Claim { rows_max, classes, preference, stale_only, generations } => {
                let count = 1 + generations % self.generations.len();
                let request = ClaimRequest {
                    classes: QueueClasses::from_slice(classes),
                    preference: QueueClasses::from_slice(preference),
                    stale_only: *stale_only,
                    generations: self.generations.iter().rev().take(count).copied().collect(),
                    ..self.fixture.claim_request(*rows_max)
                };
                let claimed = store.leases().claim(request).await.unwrap();
                self.claimed.extend(claimed.iter().cloned());
                // Lane ids differ between engines.
                let comparable =
                    |item: ClaimedWorkItem| (item.backlog.is_some(), ClaimedWorkItem { backlog: None, ..item });
                format!("{:?}", claimed.into_iter().map(comparable).collect::<Vec<_>>())
            }
            Step::Finish { index, spec, repeat } => self.finish(*index, spec, *repeat).await,
            Step::Renew { count } => {
                let rows =
                    self.claimed.iter().rev().take(*count).map(|item| (item.id, item.lease, item.epoch)).collect();
                let renewal = Renewal { rows, lease_duration: LEASE, now };
                format!("{:?}", store.leases().renew(renewal).await)
            }
            Step::SkipDead { item } => match pick_recent(&self.items, *item) {
                Some(id) => format!("{:?}", store.work().skip_dead(id).await),
                None => NO_TARGET.to_owned(),
            },
            Step::Replay { item } => {
                let Some(id) = pick_recent(&self.items, *item) else { return NO_TARGET.to_owned() };
                let replayed = self.fixture.replay(id).await;
                if let ReplayOutcome::Replayed(child) = replayed {
                    self.items.push(child);
                }
                format!("{replayed:?}")
            }
            Step::Sweep => format!("{:?}", store.work().sweep_lanes(SweepCursor::default()).await),
            Step::Retention => self.run_retention().await,
            Step::Install { .. } | Step::Activate { .. } | Step::Drain { .. } => self.apply_generation_step(step).await,
            Step::Shard { .. } | Step::Heartbeat { .. } | Step::Gate { .. } => self.apply_cluster_step(step).await,
            Step::List { state, limit } => {
                let filter = MessageFilter { state: *state, ..MessageFilter::default() };
                let (mut pages, mut after) = (Vec::new(), None);
                while pages.len() < 1_000 {
                    let page =
                        store.queries().list_messages(&filter, PageRequest { after, limit: *limit }).await.unwrap();
                    after = page.next;
                    pages.push(page);
                    if after.is_none() {
                        break;
                    }
                }
                format!("{pages:?}")
            }
            Step::AdvanceClock { ms } => {
                self.fixture.advance(Duration::from_millis(*ms));
                String::new()
            }
            Step::Publish { .. }
            | Step::Expire { .. }
            | Step::Cancel { .. }
            | Step::Reschedule { .. }
            | Step::Redrive { .. }
            | Step::Resolve { .. } => self.apply_message_step(step).await,
        }
    }

    /// Runs a retention pass. Asserts that it deletes only terminal rows and orphans no message.
    async fn run_retention(&mut self) -> String {
        let (items, messages) = self.states().await;
        let mut removed = DeletedRows::default();
        for category in RetentionCategory::ALL {
            let mut cursor = None;
            loop {
                let page = self
                    .fixture
                    .store
                    .retention()
                    .purge(category, &POLICY, PurgeScan::after(cursor), self.fixture.now())
                    .await
                    .unwrap();
                removed += page.deleted;
                cursor = page.next;
                if cursor.is_none() {
                    break;
                }
            }
        }
        let (items_left, messages_left) = self.states().await;
        for (id, state) in items {
            assert!(items_left.contains_key(&id) || state.is_terminal(), "{id} was {state:?}");
        }
        for (id, (state, event)) in messages {
            assert!(messages_left.contains_key(&id) || state.is_terminal(), "{id} was {state:?}");
            let has_event = self.fixture.store.queries().event(event).await.unwrap().is_some();
            assert!(has_event || !messages_left.contains_key(&id), "{id} references deleted event {event}");
        }
        // Later steps should only pick rows that still exist.
        self.items.retain(|id| items_left.contains_key(id));
        self.messages.retain(|id| messages_left.contains_key(id));
        let exact = self.fixture.store.queries().exact_stats(None, self.fixture.now()).await.unwrap();
        assert_eq!((exact.uncovered, exact.rows), (0, exact.counters));
        format!("Purged {removed:?}")
    }

    /// Returns the state of each WorkItem and message that still exists.
    async fn states(&self) -> (BTreeMap<WorkItemId, WorkState>, BTreeMap<MessageId, (MessageState, EventId)>) {
        let store = &self.fixture.store;
        let (mut items, mut messages) = (BTreeMap::new(), BTreeMap::new());
        for id in &self.items {
            items.extend(store.queries().work_item(*id).await.unwrap().map(|item| (*id, item.state)));
        }
        for entry in store.messages().entries(&self.messages).await.unwrap() {
            messages.insert(entry.id, (entry.state, entry.event_id.unwrap()));
        }
        (items, messages)
    }

    async fn deliver(&mut self, route_kind: RouteKind, generation: usize, specs: &[EventSpec]) -> String {
        let events: Vec<NewEvent> = specs
            .iter()
            .map(|spec| NewEvent { queue_class: spec.class, ..self.fixture.event(&spec.key, spec.source, spec.body) })
            .collect();
        let items: Vec<WorkItemId> = events.iter().map(|event| event.work_item_id).collect();
        let (route, ordering, coalescing) = match route_kind {
            RouteKind::Source => ("push", Ordering::Source, Coalescing::None),
            RouteKind::Route => ("strict", Ordering::Route, Coalescing::None),
            RouteKind::Unordered => ("loose", Ordering::None, Coalescing::None),
            RouteKind::LatestOnly => ("latest", Ordering::Source, Coalescing::LatestBySource),
        };
        let webhook = Webhook {
            route: route.parse().unwrap(),
            ordering,
            coalescing,
            generation: self.generation(generation),
            ..self.fixture.webhook(events)
        };
        let result = self.fixture.store.work().enqueue(webhook).await;
        if let Ok(EnqueueOutcome::Stored { events, .. }) = &result {
            self.events.extend(events);
            self.items.extend(items);
        }
        format!("{result:?}")
    }

    async fn finish(&mut self, index: usize, spec: &FinishSpec, repeat: bool) -> String {
        if self.claimed.is_empty() {
            return NO_TARGET.to_owned();
        }
        let index = index % self.claimed.len();
        let item = if repeat { self.claimed[index].clone() } else { self.claimed.remove(index) };
        let now = self.fixture.now();
        let disposition = match spec {
            FinishSpec::Release => Disposition::Release,
            FinishSpec::Retry { after_ms, leaves_lane } => Disposition::Retry {
                failure: failure(),
                run_after: now + Duration::from_millis(*after_ms),
                leaves_lane: *leaves_lane,
                changes: None,
            },
            FinishSpec::Dead { leaves_lane } => {
                Disposition::Dead { failure: failure(), leaves_lane: *leaves_lane, changes: None }
            }
            FinishSpec::Done { ignored, destinations, .. } => {
                let messages = destinations.iter().map(|(destination, after_ms, expires)| {
                    let due_at = now + Duration::from_millis(*after_ms);
                    let mut message = self.fixture.message(destination, due_at);
                    message.expire_at = expires.then_some(due_at + LEASE);
                    message
                });
                let messages = messages.collect::<Vec<_>>();
                self.messages.extend(messages.iter().map(|message| message.id));
                Disposition::Done {
                    note: ignored.then(|| "ignored".to_owned()),
                    ignored: *ignored,
                    messages,
                    record: RunRecord::empty(),
                    changes: None,
                }
            }
        };
        let mut finish = self.fixture.finish_request(&item, disposition);
        if matches!(spec, FinishSpec::Done { continues: true, .. }) {
            let lease = LeaseToken::new(now, self.fixture.entropy());
            finish.successor = Some(SuccessorLease { lease, lease_duration: LEASE });
            let followers = self.fixture.store.work().followers(&[&item], 2).await.unwrap().remove(0);
            finish.followers = followers.into_iter().map(|follower| (follower.item.id, done(vec![]))).collect();
        }
        let finished = self.fixture.store.leases().finish(finish).await;
        if let Ok(FinishOutcome::Continued(successor)) = &finished {
            self.claimed.push((**successor).clone());
        }
        format!("{finished:?}")
    }

    async fn apply_generation_step(&mut self, step: &Step) -> String {
        let (store, now) = (self.fixture.store.clone(), self.fixture.now());
        match step {
            Step::Install { digest, mode } => {
                let component = bytes::Bytes::from(vec![*digest; 100]);
                let manifest = format!("[pack] # {digest}");
                let manifest = crate::StoredManifest { text: manifest, ..Default::default() };
                let installed = store.packs().install(&pack(), [*digest; 32], manifest, component, *mode, now).await;
                if let Ok(InstallOutcome { number, is_new: true }) = installed {
                    self.generations.push(number);
                }
                format!("{installed:?}")
            }
            Step::Activate { number, expected } => {
                let expected = expected.map(|number| self.generation(number));
                format!(
                    "{:?}",
                    store
                        .packs()
                        .activate(&pack(), Some(self.generation(*number)), expected, UnstartedRuns::Move, now)
                        .await
                )
            }
            Step::Drain { from, to } => {
                let target = match to {
                    Some(to) => DrainTarget::Generation(self.generation(*to)),
                    None => DrainTarget::DeadLetter,
                };
                format!("{:?}", store.work().drain_generation(&pack(), self.generation(*from), target, now).await)
            }
            other => unreachable!("{other:?}"),
        }
    }

    async fn apply_cluster_step(&mut self, step: &Step) -> String {
        let (store, now) = (self.fixture.store.clone(), self.fixture.now());
        match step {
            Step::Gate { destination, tenant, gate, by_operator } => {
                let change = GateChange {
                    destination: destination.parse().unwrap(),
                    tenant: tenant.then(crate::testing::tenant),
                    gate: *gate,
                    reason: by_operator.then(|| "maintenance".to_owned()),
                    origin: if *by_operator { GateOrigin::Operator } else { GateOrigin::Tenant },
                    now,
                };
                format!("{:?}", store.destinations().set_gate(change).await)
            }
            Step::Shard { shard, renews } => {
                let index = usize::from(*shard);
                let lease = if *renews {
                    store.renew_shard(self.leases[index], LEASE * 1_000, now).await
                } else {
                    store.shards().acquire(ShardId(*shard), self.hosts[0], LEASE * 1_000, now).await
                };
                if let Ok(Some(lease)) = lease {
                    self.leases[index] = lease;
                }
                format!("{lease:?}")
            }
            Step::Heartbeat { host, leaves } => {
                let host = self.hosts[*host];
                if *leaves {
                    return format!("{:?}", store.leave(host, now).await);
                }
                format!("{:?}", store.list_host(host, LEASE, now).await)
            }
            other => unreachable!("{other:?}"),
        }
    }

    async fn apply_message_step(&mut self, step: &Step) -> String {
        let (store, now) = (self.fixture.store.clone(), self.fixture.now());
        let pick = |number: &usize| pick_recent(&self.messages, *number).unwrap_or(MessageId::from_bytes([9; 16]));
        match step {
            Step::Cancel { message } => format!("{:?}", store.messages().cancel(pick(message), now).await),
            Step::Reschedule { message, after_ms } => {
                let due_at = now + Duration::from_millis(*after_ms);
                format!("{:?}", store.messages().reschedule(pick(message), due_at).await)
            }
            Step::Redrive { messages } => {
                format!("{:?}", store.messages().redrive(messages.iter().map(pick).collect(), now).await)
            }
            Step::Resolve { message, resolution } => {
                format!("{:?}", store.messages().resolve(pick(message), *resolution, now).await)
            }
            Step::Expire { message } => {
                let Some(entry) = store.messages().entries(&[pick(message)]).await.unwrap().pop() else {
                    return NO_TARGET.to_owned();
                };
                let lease = self.lease_for(&entry);
                let request = AdmissionRequest { id: entry.id, generation: entry.generation };
                format!("{:?}", store.messages().expire(lease, vec![request], now).await)
            }
            Step::Publish { message, attempt, stale } => {
                let Some(entry) = store.messages().entries(&[pick(message)]).await.unwrap().pop() else {
                    return NO_TARGET.to_owned();
                };
                let mut lease = self.lease_for(&entry);
                if *stale {
                    lease.epoch -= 1;
                }
                let request = AdmissionRequest { id: entry.id, generation: entry.generation };
                let admitted = store.messages().admit(lease, vec![request], now).await;
                let after = match attempt {
                    Attempt::Published => AfterAttempt::Published,
                    Attempt::Retry => AfterAttempt::RetryAt(now + TICK * 3),
                    Attempt::Uncertain => AfterAttempt::Uncertain,
                    Attempt::Dead => AfterAttempt::Dead,
                    Attempt::Open => return format!("{admitted:?}"),
                };
                let outcome = OutcomeRecord {
                    id: entry.id,
                    generation: entry.generation,
                    attempt: entry.attempt + 1,
                    after,
                    uncertain: matches!(after, AfterAttempt::Uncertain),
                    refunded: false,
                    status: matches!(after, AfterAttempt::Dead).then_some(410),
                    error: matches!(after, AfterAttempt::Dead).then(|| "gone".to_owned()),
                    trace: None,
                    step_outcome: None,
                    rejected_with: None,
                    ended_at: START,
                };
                format!("{admitted:?} {:?}", store.messages().record_outcomes(lease, vec![outcome], now).await)
            }
            other => unreachable!("{other:?}"),
        }
    }

    fn lease_for(&self, entry: &forebay_core::model::message::MessageEntry) -> ShardLease {
        let shard = self.fixture.store.shard_of(&entry.tenant, &entry.destination);
        self.leases[usize::from(shard.0)]
    }

    /// Returns labeled query results. Only the most common queries run unless `full` is set.
    pub(super) async fn snapshot(&self, full: bool) -> Vec<(&'static str, String)> {
        let (store, now) = (&self.fixture.store, self.fixture.now());
        store.sequence_all().await;
        let peek = PeekRequest { rows_max: PEEK_ROWS_MAX, ..self.fixture.peek_request() };
        let first_page = |limit| PageRequest { after: None, limit };
        let newest_messages =
            store.queries().list_messages(&MessageFilter::default(), PageRequest { after: None, limit: 10 }).await;
        let mut results = vec![
            ("cheap statistics", format!("{:?}", store.queries().stats().await)),
            ("exact statistics", format!("{:?}", store.queries().exact_stats(None, now).await)),
            ("peek", format!("{:?}", store.queries().peek(&peek).await)),
            ("processing rows", format!("{:?}", store.leases().processing_rows(&pack(), now).await)),
            (
                "the newest events",
                format!("{:?}", store.queries().list_events(&EventFilter::default(), first_page(10)).await),
            ),
            ("the newest messages", format!("{newest_messages:?}")),
        ];
        if !full {
            return results;
        }
        for status in forebay_api::RunStatus::ALL {
            let filter = EventFilter { status: Some(status), ..EventFilter::default() };
            results.push((
                "events by status",
                format!("{:?}", store.queries().list_events(&filter, first_page(PAGE_ROWS_MAX)).await),
            ));
        }
        for id in &self.events {
            results.push(("an event", format!("{:?}", store.queries().event(*id).await)));
        }
        for id in &self.messages {
            results.push(("a message", format!("{:?}", store.queries().message(*id).await)));
        }
        for shard in 0..store.shard_count() {
            for open in [false, true] {
                results.push((
                    "a feed",
                    format!("{:?}", store.messages().feed(ShardId(shard), 0, open, PAGE_ROWS_MAX).await),
                ));
            }
            let publishing = store.messages().publishing_entries(ShardId(shard), None, PAGE_ROWS_MAX).await;
            results.push(("publishing messages", format!("{publishing:?}")));
        }
        results.push(("shards", format!("{:?}", store.shards().list().await)));
        results.push(("gates", format!("{:?}", store.destinations().gates().await)));
        results.push(("generations", format!("{:?}", store.packs().list_generations(None).await)));
        results.push(("serving generations", format!("{:?}", store.packs().serving_generations().await)));
        results.push(("survey", format!("{:?}", store.surveys().take().await.unwrap().queues)));
        results
    }
}
