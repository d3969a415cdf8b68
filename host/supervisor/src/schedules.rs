//! Turns the ticks of the schedules in pack manifests into Events, for each tenant or connection.
//!
//! A schedule's *cadence* is its period or cron expression, and a *tick* is one time at which it is due. On every host,
//! the supervisor polls a [`ScheduleRunner`] twice a second. The runner keeps an *agenda* of when each [`Subject`] is next
//! due, so that a poll usually costs no query, and a change of one connection affects no other.
//!
//! The tick is the Event's dedup key, so each is stored once however many hosts enqueue it. Only the latest tick is
//! ever enqueued, which collapses those missed during downtime. At most one tick queues up behind a slow or failing
//! run, and stands in for all that follow until it starts. Coalescing could not bound that queue, because it takes
//! effect only when a run succeeds.
//!
//! After a change of the cadence, only a tick that follows the change fires. That takes both the recorded cadence and
//! the time of the change. The time alone would drop a tick that was missed during an upgrade, and the cadence alone
//! would drop one whenever a host with the previous generation has written the cursor last.

#[cfg(test)]
mod connection_tests;
mod plan;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use forebay_admission::{ActiveGeneration, Recipient};
use forebay_api::ScheduleState;
use forebay_core::model::connection::{Owner, StorageScope};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::{Cadence, GenerationNumber};
use forebay_core::model::tenant::TenantState;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_platform::trace::Operation;
use forebay_store::{CursorId, RecordedTick, ScheduleId, ScheduleStatus, Store, StoreError, Webhook};
use forebay_tenants::ScheduleChange;
use futures_util::future::try_join_all;

pub use self::plan::SchedulePlanner;

/// Interval between checks for due ticks: half the shortest interval that a manifest can set.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of ticks enqueued at once, so that many tenants cannot fill the queue that webhooks use.
const BATCH_MAX: usize = 64;

/// A recorded tick further ahead than this came from a wrong clock, and must not suspend the schedule until then.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(300);

/// A tenant, and the scope of the cursors that are planned together.
type Subject = (TenantName, StorageScope);

/// Enqueues due ticks. It queries the store only when there are some.
pub(super) struct ScheduleRunner {
    store: Store,
    env: Env,
    subjects: BTreeMap<Subject, Progress>,
    /// When each subject has to be looked at next. One whose schedules do not tick is left out until it changes.
    agenda: BTreeSet<(Timestamp, Subject)>,
    /// What the agenda is based on: the active generations, the time, and the revisions of the tenants and of their
    /// resources, which include their overrides and connections.
    generations: Vec<(PackName, GenerationNumber)>,
    polled_at: Timestamp,
    tenant_revision: u64,
    resource_revision: u64,
    batches: Arc<AtomicU64>,
}

#[derive(Default)]
struct Progress {
    /// The latest tick of each schedule, which is known to be handled.
    handled: Vec<Tick>,
    /// The subject's time in the agenda.
    due_at: Option<Timestamp>,
}

/// The times of a schedule at the moment of a poll.
#[derive(Clone, Copy)]
struct TickTimes {
    latest: Option<Timestamp>,
    next_due: Option<Timestamp>,
}

/// Caches [`TickTimes`] by cadence and delay. Most tenants share them, and evaluating a cron expression is slow.
///
/// The delay is a fixed offset of one cursor's ticks, which keeps them all from starting at once.
type Times = HashMap<(Cadence, Duration), TickTimes>;

/// A tick of one cursor.
#[derive(Clone, PartialEq)]
struct Tick {
    cursor: CursorId,
    generation: GenerationNumber,
    owner: Option<Owner>,
    cadence: String,
    /// When the timing of the tenant or connection was last changed.
    changed_at: Option<Timestamp>,
    at: Timestamp,
    /// See [`SchedulePlanner::holds`]. The release changes this, so that the tick no longer counts as handled.
    is_held: bool,
}

impl Tick {
    /// Returns `true` if the tick creates an Event.
    fn fires(&self, status: &ScheduleStatus) -> bool {
        // A new cadence applies from its activation. Its earlier ticks were not missed: they never happened.
        let happened = status.last.cadence == self.cadence || status.activated_at.max(self.changed_at) < Some(self.at);
        // A *blocked* tick is an earlier one that still waits behind an unfinished run, and stands in for this one.
        status.last.at < self.at && happened && !status.has_blocked_tick
    }

    /// Returns `true` if some host has already recorded this tick or a later one.
    fn is_recorded(&self, last: &RecordedTick, now: Timestamp) -> bool {
        last.cadence == self.cadence && (self.at..=now.max(self.at) + CLOCK_SKEW_MAX).contains(&last.at)
    }
}

impl ScheduleRunner {
    /// Creates a runner that counts the batches of ticks that it has handled in `batches`.
    pub(super) fn new(store: Store, env: Env, batches: Arc<AtomicU64>) -> Self {
        Self {
            store,
            env,
            subjects: BTreeMap::new(),
            agenda: BTreeSet::new(),
            generations: Vec::new(),
            polled_at: Timestamp::default(),
            tenant_revision: 0,
            resource_revision: 0,
            batches,
        }
    }

    /// Enqueues the latest tick of each cursor, unless some host already has.
    pub(super) async fn poll(
        &mut self,
        active: &[ActiveGeneration],
        planner: &SchedulePlanner,
    ) -> Result<(), StoreError> {
        // After a sudden jump of the wall clock, the host does not know at first which time is right. It takes the
        // earlier one, so that no tick fires early.
        let mut now = self.env.time().earliest();
        for (tenant, scope) in self.changes(active, planner, now) {
            for scope in scope.map_or_else(|| self.scopes(active, planner, &tenant), |scope| vec![scope]) {
                // A changed subject is due at once, which recomputes its place in the agenda.
                self.set_due(&(tenant.clone(), scope), Some(Timestamp::default()));
            }
        }
        let due =
            Vec::from_iter(self.agenda.iter().take_while(|(at, _)| *at <= now).map(|(_, subject)| subject.clone()));
        let mut needs_clock = self.store.uses_database_clock();
        let mut times = Times::new();
        for subjects in due.chunks(BATCH_MAX) {
            let (mut ticks, mut progress) = self.due_ticks(active, planner, subjects, &mut times, now);
            if needs_clock && !ticks.is_empty() {
                // A host whose clock is ahead must not fire early.
                now = self.store.database_time().await?.now.earliest();
                needs_clock = false;
                times.clear();
                (ticks, progress) = self.due_ticks(active, planner, subjects, &mut times, now);
            }
            for batch in ticks.chunks(BATCH_MAX) {
                self.enqueue(batch).await?;
                self.batches.fetch_add(1, Ordering::Relaxed);
            }
            for (subject, Progress { handled, due_at }) in subjects.iter().zip(progress) {
                self.subjects.entry(subject.clone()).or_default().handled = handled;
                // The agenda follows the host's clock, which may be far behind the database's. If `now` has come from
                // the database, its lead over the host's time `polled_at` is therefore subtracted.
                self.set_due(subject, due_at.map(|at| at - now.since(self.polled_at)));
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Returns whose times in the agenda may have become wrong since the last poll.
    fn changes(
        &mut self,
        active: &[ActiveGeneration],
        planner: &SchedulePlanner,
        now: Timestamp,
    ) -> BTreeSet<ScheduleChange> {
        let generations = Vec::from_iter(active.iter().map(|generation| (generation.pack.clone(), generation.number)));
        let is_unchanged = generations == self.generations && now >= self.polled_at;
        self.generations = generations;
        self.polled_at = now;
        let by_resource = planner.resources.changed_schedules(&mut self.resource_revision);
        let whole = |tenant: TenantName| (tenant, None);
        match (planner.tenants.catch_up(&mut self.tenant_revision), by_resource) {
            (Some(by_state), Some(by_resource)) if is_unchanged => {
                by_state.into_iter().map(whole).chain(by_resource).collect()
            }
            // The generations have changed, the clock was set back or the list of changes is unknown, so every tenant
            // is affected.
            _ => {
                let known = self.subjects.keys().map(|(tenant, _)| tenant.clone());
                known.chain(planner.tenants.in_state(TenantState::Active)).map(whole).collect()
            }
        }
    }

    /// Returns the scopes of a tenant that are in the agenda, or may have to be.
    fn scopes(&self, active: &[ActiveGeneration], planner: &SchedulePlanner, tenant: &TenantName) -> Vec<StorageScope> {
        let schedules = active.iter().flat_map(|generation| &generation.manifest.schedules);
        let apps = BTreeSet::from_iter(schedules.filter_map(|schedule| schedule.app.as_ref()));
        let known = self.subjects.range((tenant.clone(), StorageScope::Tenant)..).map(|(subject, _)| subject);
        let mut scopes = planner.scopes(tenant, apps);
        scopes.extend(known.take_while(|(other, _)| other == tenant).map(|(_, scope)| scope.clone()));
        scopes
    }

    /// Moves a subject in the agenda, or with `None` forgets it.
    fn set_due(&mut self, subject: &Subject, due_at: Option<Timestamp>) {
        let progress = self.subjects.remove(subject).unwrap_or_default();
        if let Some(previous) = progress.due_at {
            self.agenda.remove(&(previous, subject.clone()));
        }
        if let Some(at) = due_at {
            self.agenda.insert((at, subject.clone()));
            self.subjects.insert(subject.clone(), Progress { due_at, ..progress });
        }
    }

    /// Returns the ticks of `subjects` that are not known to be handled, and the progress of each once they are.
    fn due_ticks(
        &self,
        active: &[ActiveGeneration],
        planner: &SchedulePlanner,
        subjects: &[Subject],
        times: &mut Times,
        now: Timestamp,
    ) -> (Vec<Tick>, Vec<Progress>) {
        let mut due = Vec::new();
        let mut all = Vec::new();
        for subject in subjects {
            let (tenant, scope) = subject;
            let mut progress = Progress::default();
            for ActiveGeneration { pack, number, manifest } in active {
                for declared in &manifest.schedules {
                    let schedule =
                        ScheduleId { tenant: tenant.clone(), pack: pack.clone(), name: declared.name.clone() };
                    let cursor = CursorId { scope: scope.clone(), schedule };
                    let plan = planner.plan(&cursor, declared);
                    if plan.state != ScheduleState::Active {
                        continue;
                    }
                    let known = times.entry((plan.cadence.clone(), plan.delay));
                    let TickTimes { latest, next_due } = *known
                        .or_insert_with(|| TickTimes { latest: plan.latest_tick(now), next_due: plan.next_due(now) });
                    progress.due_at = progress.due_at.into_iter().chain(next_due).min();
                    let Some(at) = latest else { continue };
                    progress.handled.push(Tick {
                        cursor,
                        generation: *number,
                        owner: plan.owner.clone(),
                        cadence: plan.cadence.to_string(),
                        changed_at: plan.own.changed_at,
                        at,
                        is_held: planner.holds(&plan, at),
                    });
                }
            }
            let handled = &self.subjects[subject].handled;
            due.extend(progress.handled.iter().filter(|tick| !handled.contains(tick)).cloned());
            all.push(progress);
        }
        (due, all)
    }

    /// Stores the Events before recording their ticks. After a crash in between, the second Event is a duplicate.
    async fn enqueue(&self, ticks: &[Tick]) -> Result<(), StoreError> {
        let cursors = ticks
            .iter()
            .map(|tick| (tick.cursor.clone(), tick.owner.as_ref().map(Owner::lane_scope).unwrap_or_default()));
        let schedules = self.store.schedules().list(cursors.collect()).await?;
        let mut webhooks = Vec::new();
        let mut recorded = Vec::new();
        for tick in ticks {
            match schedules.get(&tick.cursor) {
                Some(status) if tick.is_held && tick.fires(status) => continue,
                Some(status) if tick.fires(status) => webhooks.push(self.store.work().enqueue(self.webhook(tick))),
                Some(status) if tick.is_recorded(&status.last, self.env.now()) => continue,
                // The schedule is new, or this tick must not fire. The tick is only recorded, so that the schedule
                // continues with the next. Installing a monthly job must not run it.
                Some(_) | None => {}
            }
            recorded.push((tick.cursor.clone(), RecordedTick { at: tick.at, cadence: tick.cadence.clone() }));
        }
        try_join_all(webhooks).await?;
        if recorded.is_empty() { Ok(()) } else { self.store.schedules().record_ticks(recorded).await }
    }

    /// Builds the Event of a tick. The store takes every kind of Event in the form of a webhook.
    fn webhook(&self, tick: &Tick) -> Webhook {
        let ScheduleId { tenant, pack, name } = tick.cursor.schedule.clone();
        let span = tracing::debug_span!(
            parent: None,
            "schedule",
            otel.kind = "producer",
            forebay.tenant = %tenant,
            forebay.pack = %pack,
            forebay.route = %name,
        );
        let span = Operation::entry(span, None);
        let recipient = Recipient { tenant, pack, generation: tick.generation };
        Webhook { trace: span.context(), owner: tick.owner.clone(), ..recipient.tick(name, tick.at, &self.env) }
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::model::tenant::TenantDirectory;
    use forebay_store::testing::{Fixture, pack};
    use forebay_wasm::parse_manifest;

    use super::plan::gets_ticks;
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    async fn planner(fixture: &Fixture, directory: TenantDirectory) -> SchedulePlanner {
        let tenants = forebay_tenants::testing::tenants(&fixture.store, fixture.directory.path(), &fixture.env).await;
        SchedulePlanner::new(directory, tenants.resources(), tenants.credentials())
    }

    /// Polls on three hosts that have just started, and returns the number of WorkItems.
    async fn poll_all(fixture: &Fixture) -> u64 {
        let manifest = "name = 'github'\nversion = '1'\n[[schedules]]\nname = 'poll'\nevery_seconds = 3600";
        let manifest = Arc::new(parse_manifest(manifest).unwrap());
        let active = [ActiveGeneration { pack: pack(), number: GenerationNumber(1), manifest }];
        let tenants = TenantDirectory::from_iter(["acme", "other"].map(|name| (name.parse().unwrap(), 1)));
        fixture.store.packs().ensure_tenants(&tenants.configured(), fixture.now()).await.unwrap();
        let mut hosts =
            [(); 3].map(|()| ScheduleRunner::new(fixture.store.clone(), fixture.env.clone(), Arc::default()));
        let planner = planner(fixture, tenants).await;
        try_join_all(hosts.iter_mut().map(|host| host.poll(&active, &planner))).await.unwrap();
        fixture.store.queries().stats().await.unwrap().work_items.values().sum()
    }

    /// A schedule creates one Event per tick and enabled tenant, on any number of hosts. Missed ticks collapse into
    /// one.
    #[tokio::test]
    async fn hosts_create_one_event_per_tick_and_tenant() {
        let fixture = Fixture::new().await;
        assert_eq!(poll_all(&fixture).await, 0, "the tick preceded the schedule");
        fixture.advance(HOUR);
        assert_eq!(poll_all(&fixture).await, 2);
        assert_eq!(poll_all(&fixture).await, 2);
        fixture.advance(100 * HOUR);
        assert_eq!(poll_all(&fixture).await, 4, "missed ticks should collapse");
        assert_eq!(fixture.claim(10).await.len(), 2, "runs of a schedule must not overlap");
    }

    #[tokio::test]
    async fn ticks_of_many_tenants_are_spread_over_a_quarter_of_the_period() {
        let fixture = Fixture::new().await;
        let manifest =
            "name = 'github'\nversion = '1'\nschedules = [{ name = 'poll', every_seconds = 3600, spread = true }]";
        let manifest = Arc::new(parse_manifest(manifest).unwrap());
        let active = [ActiveGeneration { pack: pack(), number: GenerationNumber(1), manifest }];
        let tenants = TenantDirectory::new((0..150).map(|number| format!("t{number}").parse().unwrap()));
        fixture.store.packs().ensure_tenants(&tenants.configured(), fixture.now()).await.unwrap();
        let planner = planner(&fixture, tenants).await;
        let mut host = ScheduleRunner::new(fixture.store.clone(), fixture.env.clone(), Arc::default());
        let hour = forebay_wasm::next_tick(&Cadence::Every(HOUR), fixture.now() + HOUR).unwrap();
        fixture.advance(hour.since(fixture.now()) - HOUR / 60);
        let mut totals: Vec<u64> = Vec::new();
        for _ in 0..18 {
            host.poll(&active, &planner).await.unwrap();
            totals.push(fixture.store.queries().stats().await.unwrap().work_items.values().sum());
            fixture.advance(HOUR / 60);
        }
        assert_eq!((totals[0], totals[17]), (0, 150));
        assert!(totals.windows(2).all(|pair| pair[1] - pair[0] <= 25), "{totals:?}");
    }

    #[test]
    fn hold_stops_ticks_and_changes_every_tenant() {
        let name: TenantName = "acme".parse().unwrap();
        let tenants = TenantDirectory::new([name.clone()]);
        for is_on_hold in [true, false] {
            let mut revision = tenants.revision();
            tenants.set_hold(is_on_hold);
            assert_eq!((gets_ticks(&tenants, &name, &pack()), tenants.catch_up(&mut revision)), (!is_on_hold, None));
        }
    }

    #[tokio::test]
    async fn lagging_host_does_not_suppress_the_new_cadence() {
        let fixture = Fixture::new().await;
        let id = ScheduleId { tenant: "acme".parse().unwrap(), pack: pack(), name: "poll".parse().unwrap() };
        assert_eq!(poll_all(&fixture).await, 0);
        let tick = RecordedTick { at: fixture.now(), cadence: "every 1 s".to_owned() };
        fixture.store.schedules().record_ticks(vec![(id.into(), tick)]).await.unwrap();
        fixture.advance(HOUR);
        assert_eq!(poll_all(&fixture).await, 2);
    }

    #[tokio::test]
    async fn tick_from_a_wrong_clock_does_not_suspend_the_schedule() {
        let fixture = Fixture::new().await;
        let id = ScheduleId { tenant: "acme".parse().unwrap(), pack: pack(), name: "poll".parse().unwrap() };
        let tick = RecordedTick { at: fixture.now() + 10_000 * HOUR, cadence: "every 3600 s".to_owned() };
        fixture.store.schedules().record_ticks(vec![(id.into(), tick)]).await.unwrap();
        assert_eq!(poll_all(&fixture).await, 0);
        fixture.advance(HOUR);
        assert_eq!(poll_all(&fixture).await, 2);
    }
}
