//! Turns the ticks of manifest schedules into Events.
//!
//! Every host does this for the active generations. The tick is the Event's dedup key, so each is stored once. Only
//! the latest tick is ever enqueued, which collapses those missed during downtime. At most one tick queues up
//! behind a slow or failing run, and stands in for all that follow until it starts.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use forebay_admission::{ActiveGeneration, Recipient};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::storage::QuotaLevel;
use forebay_core::model::tenant::{TenantDirectory, TenantState};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_platform::trace::Operation;
use forebay_store::{RecordedTick, ScheduleId, ScheduleStatus, Store, StoreError, Webhook};
use forebay_wasm::latest_tick;
use futures_util::future::try_join_all;

/// Interval between checks for due ticks: half the shortest interval that a manifest can set.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of ticks enqueued at once, so that many tenants cannot fill the queue that webhooks use.
const BATCH_MAX: usize = 64;

/// A recorded tick further ahead than this came from a wrong clock, and must not suspend the schedule until then.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(300);

/// Enqueues due ticks. It queries the store only when there are some.
pub(super) struct ScheduleRunner {
    store: Store,
    env: Env,
    /// The latest tick of each schedule that is known to be handled, and the generation that declared it.
    handled: HashMap<TenantName, HashMap<ScheduleId, (GenerationNumber, Timestamp)>>,
    /// The state in which nothing was due. Until the next tick, a poll visits only the tenants that changed.
    settled: Option<Inputs>,
    batches: Arc<AtomicU64>,
}

/// The revision of the tenants, and the latest tick of each schedule.
type Inputs = (u64, Vec<(PackName, GenerationNumber, Option<Timestamp>)>);

struct Tick {
    schedule: ScheduleId,
    generation: GenerationNumber,
    cadence: String,
    at: Timestamp,
}

impl Tick {
    /// Returns `true` if the tick creates an Event.
    fn fires(&self, status: &ScheduleStatus) -> bool {
        // A new cadence applies from its activation. Its earlier ticks were not missed: they never happened.
        let happened = status.last.cadence == self.cadence || status.activated_at < Some(self.at);
        status.last.at < self.at && happened && !status.has_blocked_tick
    }

    /// Returns `true` if some host has already recorded this tick or a later one.
    fn is_recorded(&self, last: &RecordedTick, now: Timestamp) -> bool {
        last.cadence == self.cadence && (self.at..=now.max(self.at) + CLOCK_SKEW_MAX).contains(&last.at)
    }
}

/// Returns `true` if the schedules of `pack` run for a tenant. The watchdog expects their ticks exactly then.
///
/// Like timers, schedules need no input to store more and more, so they wait once it is far over its quota (QUO-4).
pub(super) fn gets_ticks(tenants: &TenantDirectory, name: &TenantName, pack: &PackName) -> bool {
    !tenants.is_on_hold()
        && tenants.level(name) < QuotaLevel::Overrun
        && tenants.get(name).is_some_and(|tenant| tenant.state == TenantState::Active && tenant.uses(pack))
}

impl ScheduleRunner {
    /// Creates a runner that counts the batches of ticks that it has handled in `batches`.
    pub(super) fn new(store: Store, env: Env, batches: Arc<AtomicU64>) -> Self {
        Self { store, env, handled: HashMap::new(), settled: None, batches }
    }

    /// Enqueues the latest tick of each schedule in each tenant, unless some host already has.
    pub(super) async fn poll(
        &mut self,
        active: &[ActiveGeneration],
        tenants: &TenantDirectory,
    ) -> Result<(), StoreError> {
        let now = self.env.time().earliest();
        let mut inputs = (tenants.revision(), Vec::new());
        for ActiveGeneration { pack, number, manifest } in active {
            inputs.1.extend(
                manifest.schedules.iter().map(|declared| (pack.clone(), *number, latest_tick(&declared.cadence, now))),
            );
        }
        let settled = self.settled.as_ref().filter(|(_, ticks)| *ticks == inputs.1);
        let names = settled.and_then(|&(mut revision, _)| tenants.catch_up(&mut revision)).unwrap_or_else(|| {
            self.handled.retain(|name, _| tenants.serves(name));
            tenants.in_state(TenantState::Active)
        });
        names.iter().filter(|name| !tenants.serves(name)).for_each(|name| _ = self.handled.remove(name));
        let mut due = self.due_ticks(active, tenants, &names, now);
        if due.is_empty() {
            self.settled = Some(inputs);
        } else if self.store.uses_database_clock() {
            // A host whose clock is ahead must not fire early.
            let now = self.store.database_time().await?.now.earliest();
            due = self.due_ticks(active, tenants, &names, now);
        }
        for batch in due.chunks(BATCH_MAX) {
            self.enqueue(batch).await?;
            self.batches.fetch_add(1, Ordering::Relaxed);
            for Tick { schedule, generation, at, .. } in batch {
                self.handled.entry(schedule.tenant.clone()).or_default().insert(schedule.clone(), (*generation, *at));
            }
        }
        Ok(())
    }

    fn due_ticks(
        &self,
        active: &[ActiveGeneration],
        tenants: &TenantDirectory,
        names: &[TenantName],
        now: Timestamp,
    ) -> Vec<Tick> {
        let mut due = Vec::new();
        for ActiveGeneration { pack, number, manifest } in active {
            for declared in &manifest.schedules {
                let Some(at) = latest_tick(&declared.cadence, now) else { continue };
                for tenant in names.iter().filter(|name| gets_ticks(tenants, name, pack)).cloned() {
                    let schedule = ScheduleId { tenant, pack: pack.clone(), name: declared.name.clone() };
                    let handled = self.handled.get(&schedule.tenant).and_then(|handled| handled.get(&schedule));
                    if handled != Some(&(*number, at)) {
                        due.push(Tick { schedule, generation: *number, cadence: declared.cadence.to_string(), at });
                    }
                }
            }
        }
        due
    }

    /// Stores the Events before recording their ticks. After a crash in between, the second Event is a duplicate.
    async fn enqueue(&self, ticks: &[Tick]) -> Result<(), StoreError> {
        let schedules = self.store.schedules().list(ticks.iter().map(|tick| tick.schedule.clone()).collect()).await?;
        let mut webhooks = Vec::new();
        let mut recorded = Vec::new();
        for tick in ticks {
            match schedules.get(&tick.schedule) {
                Some(status) if tick.fires(status) => webhooks.push(self.store.work().enqueue(self.webhook(tick))),
                Some(status) if tick.is_recorded(&status.last, self.env.now()) => continue,
                // The schedule continues with its next tick. Installing a monthly job must not run it.
                Some(_) | None => {}
            }
            recorded.push((tick.schedule.clone(), RecordedTick { at: tick.at, cadence: tick.cadence.clone() }));
        }
        try_join_all(webhooks).await?;
        if recorded.is_empty() { Ok(()) } else { self.store.schedules().record_ticks(recorded).await }
    }

    fn webhook(&self, tick: &Tick) -> Webhook {
        let ScheduleId { tenant, pack, name } = tick.schedule.clone();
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
        Webhook { trace: span.context(), ..recipient.tick(name, tick.at, &self.env) }
    }
}

#[cfg(test)]
mod tests {
    use forebay_store::testing::{Fixture, pack};
    use forebay_wasm::parse_manifest;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    /// Polls on three hosts that have just started, and returns the number of WorkItems.
    async fn poll_all(fixture: &Fixture) -> u64 {
        let manifest = "name = 'github'\nversion = '1'\n[[schedules]]\nname = 'poll'\nevery_seconds = 3600";
        let manifest = Arc::new(parse_manifest(manifest).unwrap());
        let active = [ActiveGeneration { pack: pack(), number: GenerationNumber(1), manifest }];
        let tenants = TenantDirectory::from_iter(["acme", "other"].map(|name| (name.parse().unwrap(), 1)));
        fixture.store.packs().ensure_tenants(&tenants.configured(), fixture.now()).await.unwrap();
        let mut hosts =
            [(); 3].map(|()| ScheduleRunner::new(fixture.store.clone(), fixture.env.clone(), Arc::default()));
        try_join_all(hosts.iter_mut().map(|host| host.poll(&active, &tenants))).await.unwrap();
        fixture.store.queries().stats().await.unwrap().work_items.values().sum()
    }

    // TMR-3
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

    // REW-8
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

    // TMR-4
    #[tokio::test]
    async fn lagging_host_does_not_suppress_the_new_cadence() {
        let fixture = Fixture::new().await;
        let id = ScheduleId { tenant: "acme".parse().unwrap(), pack: pack(), name: "poll".parse().unwrap() };
        assert_eq!(poll_all(&fixture).await, 0);
        let tick = RecordedTick { at: fixture.now(), cadence: "every 1 s".to_owned() };
        fixture.store.schedules().record_ticks(vec![(id, tick)]).await.unwrap();
        fixture.advance(HOUR);
        assert_eq!(poll_all(&fixture).await, 2);
    }

    // TMR-3
    #[tokio::test]
    async fn tick_from_a_wrong_clock_does_not_suspend_the_schedule() {
        let fixture = Fixture::new().await;
        let id = ScheduleId { tenant: "acme".parse().unwrap(), pack: pack(), name: "poll".parse().unwrap() };
        let tick = RecordedTick { at: fixture.now() + 10_000 * HOUR, cadence: "every 3600 s".to_owned() };
        fixture.store.schedules().record_ticks(vec![(id, tick)]).await.unwrap();
        assert_eq!(poll_all(&fixture).await, 0);
        fixture.advance(HOUR);
        assert_eq!(poll_all(&fixture).await, 2);
    }
}
