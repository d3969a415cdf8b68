//! The claim scheduler of one pack: the loop that takes ready rows from the queue and hands them to the executors.
//!
//! In each *tick*, it asks the limiter how many rows it may take, reserves that many executor slots, and claims them
//! under a lease. A *fresh* row is one that is ready, and a *stale* row is one whose lease has expired.
//!
//! ```text
//!  ┌──────────────── tick: limiter, slots, claim, dispatch ◄───────────────┐
//!  │                                                                       │
//!  ├─ full batch ─────────────────> spare capacity? ── yes ────────────────┤
//!  │                                     └─ no ──> wait for free slots ────┤
//!  ├─ short batch: queue is empty ─> wait for enqueue, reconcile or timer ─┤
//!  └─ store error ────────────────> back off ──────────────────────────────┘
//! ```
//!
//! Each tick claims for one shape, rotating among those with a free slot. Classes found empty are skipped until the
//! next enqueue or a short timeout. The queue is drained once all classes are empty.
//!
//! Freeing a slot does not trigger a poll of an empty queue. On a busy queue, the scheduler lingers briefly after a
//! slot is freed so that it claims in batches. If no slot is freed, it may claim for *overdraft* slots, which are extra
//! ones for tenants that are below their share.
//!
//! Only the rows of generations whose code is loaded are claimed. The *budget* is the most rows that the pack may have
//! in flight, and all hosts share it if `inbound.max_processing_rows` is set.

use std::num::NonZeroU32;
use std::time::Duration;

use forebay_core::lanes::{Layout, Rotation, Shape};
use forebay_core::model::ids::LeaseToken;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClasses;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::env::{self, Env};
use forebay_platform::secrets::RECHECK_AFTER;
use forebay_store::{CLAIM_ROWS_MAX, ClaimRequest, ProcessingRows, Store, StoreError};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::ClaimOptions;
use super::empty::{EMPTY_CLASS_TTL, EmptyClasses};
use super::handle::SchedulerHandle;
use super::limiter::{Admission, Pressure, Reason, StoreHealth, admit};
use super::manual::{ManualClaim, ManualClaimResult};
use super::metrics::ClaimMetrics;
use super::overdraft::{OVERDRAFT_DELAY, Overdraft};
use super::pressure::{PressureLevel, ProbeStatus};
use super::unconfirmed::UnconfirmedClaims;
use super::watcher::QueueWatcher;
use forebay_executor::{ClaimTimes, Executors, SERVED_WORK_TYPES, STREAK_ITEMS_MAX};

/// Time to wait for more free slots before claiming a partial batch.
///
/// Claims are sequential and take a few milliseconds regardless of size, so batch size determines throughput.
const BATCH_LINGER: Duration = Duration::from_millis(1);

/// Poll interval while other hosts hold the shared budget or the ready rows. They send no notifications.
const SHARED_BUDGET_POLL: Duration = Duration::from_millis(50);

/// Interval at which the limiter is asked again while this host has no capacity. A denial costs no query.
const DENIAL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of rows per overdraft claim. Most of these claims find few rows, and each reads this many.
const OVERDRAFT_ROWS_MAX: u32 = 16;

/// The sole claimer of a pack's work items on this host.
pub struct CentralClaimScheduler {
    options: ClaimOptions,
    store: Store,
    executors: Executors,
    env: Env,
    handle: SchedulerHandle,
    watcher: QueueWatcher,
    health: StoreHealth,
    layout: Layout,
    rotation: Rotation,
    /// Claims that may or may not have committed.
    unconfirmed: UnconfirmedClaims,
    empty: EmptyClasses,
    /// Whether a class was marked empty although other hosts had locked some of its rows, or used up the budget.
    is_contended: bool,
    overdraft: Overdraft,
    /// For each shape, the monotonic time from which its next claim reads every loaded generation.
    full_claim_at: [Duration; Shape::ALL.len()],
    metrics: ClaimMetrics,
}

/// The reason a wait between ticks ended.
enum WakeReason {
    /// Capacity may be available, or a backoff elapsed. Empty classes are still skipped.
    Capacity,
    /// New work may be available in any class.
    Work,
}

/// Result of one scheduler tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tick {
    /// No generation of the pack is loaded, so no claim was made.
    NothingLoaded,
    /// The limiter denied the claim.
    Denied(Reason),
    /// A full batch was claimed and dispatched. More rows may be available.
    Full {
        /// Number of rows claimed.
        rows: u32,
    },
    /// The batch was short: this shape's classes have no more claimable rows, but other classes may.
    ShapeDrained {
        /// Number of rows claimed.
        rows: u32,
    },
    /// The batch was short and no class has claimable rows left.
    Drained {
        /// Number of rows claimed.
        rows: u32,
    },
    /// The batch was short because other hosts held rows or the shared budget. They may not claim all of those rows.
    Contended {
        /// Number of rows claimed.
        rows: u32,
    },
    /// No slot was free, so the claim was for overdraft slots, and only for tenants below their share.
    Overdraft {
        /// Number of rows claimed.
        rows: u32,
        /// Whether such tenants may have more rows.
        has_more: bool,
    },
    /// Only stale rows were requested. Fresh rows may be waiting.
    StaleOnly {
        /// Number of rows claimed.
        rows: u32,
        /// The reason fresh rows were excluded.
        reason: Reason,
    },
    /// The claim failed or timed out.
    Failed,
}

impl CentralClaimScheduler {
    /// Creates a scheduler that feeds `executors`.
    pub fn new(options: ClaimOptions, executors: Executors, env: Env, handle: SchedulerHandle) -> Self {
        let store = executors.service().repository().clone();
        let metrics = ClaimMetrics::new(executors.pack());
        let watcher = QueueWatcher::new(executors.clone(), store.clone(), env.clone(), options.poll);
        executors.set_budget(options.max_processing_rows, metrics.budget_denials());
        let mut scheduler = Self {
            options,
            store,
            layout: executors.layout(),
            executors,
            env,
            handle,
            watcher,
            health: StoreHealth::Healthy,
            rotation: Rotation::default(),
            empty: EmptyClasses::NONE,
            unconfirmed: UnconfirmedClaims::default(),
            is_contended: false,
            overdraft: Overdraft::default(),
            full_claim_at: Default::default(),
            metrics,
        };
        scheduler.set_health(StoreHealth::Healthy);
        scheduler
    }

    /// Records the store's health, and updates the limiter by which executors take on further rows without a claim.
    ///
    /// An executor can go on to the rows that are queued behind its own, or continue a waiting run when a response
    /// arrives. That must stop under the same pressure that stops claims.
    fn set_health(&mut self, store: StoreHealth) {
        self.health = store;
        let handle = self.handle.clone();
        let calls_waiting = self.options.calls_waiting.clone();
        self.executors.set_limiter(move || {
            // The rows reuse a slot and its place in the budget, so only the other inputs restrict them.
            let pressure = Pressure {
                free_slots: STREAK_ITEMS_MAX,
                local_rows: 0,
                processing_rows: 0,
                stale_rows: None,
                processing_rows_max: u32::MAX,
                store,
                host: handle.host_pressure(),
                calls_waiting: calls_waiting.count(),
                now: Duration::ZERO,
            };
            match admit(&pressure) {
                Admission::Grant { rows } | Admission::Shrink { rows, .. } => rows,
                Admission::Deny(_) | Admission::StaleOnly { .. } => 0,
            }
        });
    }

    /// Claims until `stop` is cancelled. An outstanding claim is completed and dispatched before returning.
    pub async fn run(mut self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            if self.watcher.take_signal() {
                self.empty = EmptyClasses::NONE;
                self.overdraft.record_work();
            }
            let now = self.env.now();
            let tick = self.tick(now).await;
            let wait = self.wait_after(tick, now);
            let reason = tokio::select! {
                () = stop.cancelled() => return,
                reason = wait => reason,
            };
            if matches!(reason, WakeReason::Work) {
                self.empty = EmptyClasses::NONE;
            }
        }
    }

    /// Picks a shape, consults the limiter, then claims and dispatches one batch.
    pub async fn tick(&mut self, now: Timestamp) -> Tick {
        let generations = self.executors.generations();
        if generations.is_empty() {
            return self.tick_without_generations();
        }
        self.layout = self.executors.layout();
        self.unconfirmed.release(&self.store, &self.env).await;
        self.process_manual_claim(now).await;
        self.empty.expire(self.env.clock.monotonic());
        // `None` means that no regular slot can be used, so this tick claims for overdraft slots.
        let shape = self.rotation.next_shape(|shape| self.usable_slots(shape) > 0);
        let free_slots = match shape {
            Some(shape) => self.usable_slots(shape),
            None => self.overdraft_slots(),
        };
        let pressure = self.pressure(free_slots).await;
        let admission = admit(&pressure);
        self.metrics.record_admission(shape, admission);
        let (rows_max, stale_only) = match admission {
            Admission::Deny(denial) => return Tick::Denied(denial),
            Admission::Grant { rows } | Admission::Shrink { rows, .. } => (rows, None),
            Admission::StaleOnly { rows, reason } => (rows, Some(reason)),
        };
        let generations = self.generations_with_work(generations, shape.unwrap_or(Shape::Shared), now);
        let mut request = self.build_request(generations, shape.unwrap_or(Shape::Shared), rows_max, now);
        let slots = match shape {
            Some(shape) => {
                self.rotation.advance_past(shape);
                self.executors.slots().reserve(&self.layout, shape, rows_max)
            }
            None => {
                request.shares = self.executors.overdraft_shares().clone();
                self.executors.slots().reserve_overdraft(rows_max)
            }
        };
        let Some(slots) = slots else { return Tick::Denied(Reason::NoSlot) };
        request.stale_only = stale_only.is_some();
        let Some((claimed, times)) = self.claim(request).await else { return Tick::Failed };
        let rows = u32::try_from(claimed.len()).expect("claim should not exceed the requested row count");
        let tick = match (stale_only, shape) {
            (Some(reason), _) => Tick::StaleOnly { rows, reason },
            (None, None) => self.conclude_overdraft(rows, rows_max, times.completed),
            (None, Some(_)) if rows == rows_max => {
                self.overdraft.postpone(times.completed);
                Tick::Full { rows }
            }
            (None, Some(shape)) => self.mark_drained(shape, rows, times.completed),
        };
        // The supervisor reports a pack that makes no progress as stalled. A claim alone is not progress, since rows
        // can be claimed and released forever. While rows are in flight, only recorded outcomes count.
        if tick == (Tick::Drained { rows: 0 }) && pressure.local_rows == 0 {
            self.executors.progress().record_idle(times.completed, self.executors.lease_duration());
        } else if !claimed.is_empty() {
            self.executors.progress().record_busy();
            self.watcher.record_rows();
        }
        self.executors.dispatch(claimed, slots, times);
        tick
    }

    /// Performs a tick while no generation can run.
    fn tick_without_generations(&self) -> Tick {
        // A pack's code is unloaded while it has no work, which counts as idle. If it is loaded, then this host lacks
        // the secret key for the runs' random values, and no progress is recorded.
        if self.executors.is_unloaded() {
            // The pack must not look stalled at the moment at which it is loaded again.
            self.executors.progress().record_idle(self.env.clock.monotonic(), self.executors.lease_duration());
            while let Some(claim) = self.handle.next_manual_claim(|_| true) {
                let _ = claim.reply.send(ManualClaimResult::NotClaimable);
            }
        }
        Tick::NothingLoaded
    }

    /// Leaves out the older generations that are not known to have work, each of which would add to the cost of a claim.
    /// That knowledge is a hint, so all of them are read once in each poll interval.
    fn generations_with_work(
        &mut self,
        mut generations: Vec<GenerationNumber>,
        shape: Shape,
        now: Timestamp,
    ) -> Vec<GenerationNumber> {
        let monotonic = self.env.clock.monotonic();
        if monotonic >= self.full_claim_at[shape.index()] {
            self.full_claim_at[shape.index()] = monotonic + self.options.poll;
            return generations;
        }
        // The newest generation is always read.
        let newest = generations.pop();
        generations.retain(|generation| self.store.surveys().may_have_work(self.executors.pack(), *generation, now));
        generations.extend(newest);
        generations
    }

    /// Processes the oldest manual claim whose class has a free slot, if any. A manual claim is an operator's request
    /// to run one work item ahead of the queue.
    async fn process_manual_claim(&mut self, now: Timestamp) {
        let has_free_slot = |shape: &Shape| self.executors.slots().free_for(&self.layout, *shape) > 0;
        let shapes: Vec<Shape> = Shape::ALL.into_iter().filter(has_free_slot).collect();
        let shape_for = |class| shapes.iter().copied().find(|shape: &Shape| shape.classes().contains(class));
        let Some(claim) = self.handle.next_manual_claim(|class| shape_for(class).is_some()) else { return };
        let Some(shape) = shape_for(claim.class) else { return };
        let result = self.claim_one(&claim, shape, now).await;
        // The claim takes effect even if the requester has dropped the receiver.
        let _ = claim.reply.send(result);
    }

    async fn claim_one(&mut self, claim: &ManualClaim, shape: Shape, now: Timestamp) -> ManualClaimResult {
        let pressure = self.pressure(self.executors.slots().free_for(&self.layout, shape)).await;
        let admission = admit(&pressure);
        self.metrics.record_admission(Some(shape), admission);
        let stale_only = match admission {
            Admission::Deny(_) => return ManualClaimResult::Denied(admission.reason()),
            Admission::Grant { .. } | Admission::Shrink { .. } => false,
            Admission::StaleOnly { .. } => true,
        };
        let Some(slots) = self.executors.slots().reserve(&self.layout, shape, 1) else {
            return ManualClaimResult::Denied(Reason::NoSlot.into());
        };
        let mut request = self.build_request(self.executors.generations(), shape, 1, now);
        request.only = Some(claim.id);
        request.stale_only = stale_only;
        let Some((claimed, times)) = self.claim(request).await else { return ManualClaimResult::Failed };
        let result = if claimed.is_empty() { ManualClaimResult::NotClaimable } else { ManualClaimResult::Claimed };
        self.executors.dispatch(claimed, slots, times);
        result
    }

    /// Builds a claim request for `shape` with a new lease token.
    fn build_request(
        &self,
        generations: Vec<GenerationNumber>,
        shape: Shape,
        rows_max: u32,
        now: Timestamp,
    ) -> ClaimRequest {
        ClaimRequest {
            pack: self.executors.pack().clone(),
            generations,
            work_types: SERVED_WORK_TYPES.to_vec(),
            classes: shape.classes(),
            preference: shape.preference(),
            shares: self.executors.shares(shape),
            only: None,
            rows_max,
            budget: self.options.max_processing_rows.map(NonZeroU32::get),
            stale_only: false,
            lease: LeaseToken::new(now, self.env.id_entropy()),
            lease_duration: self.executors.lease_duration(),
            now,
        }
    }

    /// Sends a claim with the configured timeout, or returns `None` if it fails. If its commit is unconfirmed, tracks
    /// it for later release.
    async fn claim(&mut self, request: ClaimRequest) -> Option<(Vec<ClaimedWorkItem>, ClaimTimes)> {
        let sent = self.env.clock.monotonic();
        let sent_at = request.now;
        self.executors.progress().record_claim();
        let result = timeout(self.options.timeout, self.executors.service().claim(request.clone())).await;
        let completed = self.env.clock.monotonic();
        self.metrics.claims.increment(1);
        self.metrics.duration.record(completed.saturating_sub(sent));
        // The store may still commit a claim that has timed out here, so it counts as unconfirmed.
        let claimed = match result.unwrap_or_else(|_| Err(StoreError::Unknown("claim timed out".to_owned()))) {
            Ok(claimed) => claimed,
            Err(error) => {
                if matches!(error, StoreError::Unknown(_)) {
                    self.unconfirmed.push(request, sent);
                }
                self.record_failure(&error);
                return None;
            }
        };
        if self.health != StoreHealth::Healthy {
            self.set_health(StoreHealth::Healthy);
        }
        self.metrics.rows.increment(claimed.len() as u64);
        self.metrics.reclaimed.increment(claimed.iter().filter(|item| item.reclaimed).count() as u64);
        Some((claimed, ClaimTimes { sent, sent_at, completed }))
    }

    /// Marks the classes of `shape` empty after a short batch.
    ///
    /// Once all classes are empty, the scheduler waits for new work, which may be in any class. The set is therefore
    /// reset.
    fn mark_drained(&mut self, shape: Shape, rows: u32, at: Duration) -> Tick {
        self.empty.mark(shape.classes(), at);
        self.is_contended |= self.executors.shares(shape).was_contended();
        if self.empty.covers(QueueClasses::ALL) {
            self.empty = EmptyClasses::NONE;
            return if std::mem::take(&mut self.is_contended) {
                Tick::Contended { rows }
            } else {
                Tick::Drained { rows }
            };
        }
        Tick::ShapeDrained { rows }
    }

    /// Decides whether another overdraft claim should follow. One claim searches only some of the tenants, and skips
    /// the rows that other hosts have locked, so a short batch does not show that nothing is left.
    fn conclude_overdraft(&mut self, rows: u32, rows_max: u32, at: Duration) -> Tick {
        let shares = self.executors.overdraft_shares();
        let is_unfinished = self.overdraft.record_claim(shares.take_unfinished_search());
        let is_contended = rows < rows_max && shares.was_contended();
        if is_contended {
            self.overdraft.postpone(at);
        }
        Tick::Overdraft { rows, has_more: rows == rows_max || is_unfinished || is_contended }
    }

    /// Returns the number of overdraft slots that a claim may use now.
    fn overdraft_slots(&self) -> u32 {
        let Some(free) = self.executors.slots().overdraft_free() else { return 0 };
        if !self.overdraft.is_allowed(self.env.clock.monotonic()) {
            return 0;
        }
        free.min(OVERDRAFT_ROWS_MAX)
    }

    fn record_failure(&mut self, reason: &StoreError) {
        let pack = self.executors.pack();
        let health = self.health.after_failure(self.env.clock.monotonic(), pack.as_str().as_bytes());
        self.metrics.failures.increment(1);
        tracing::warn!(%pack, %reason, "claim failed");
        self.set_health(health);
    }

    /// Returns the free slots of `shape`, or 0 if all of its classes are marked empty.
    fn usable_slots(&self, shape: Shape) -> u32 {
        if self.empty.covers(shape.classes()) { 0 } else { self.executors.slots().free_for(&self.layout, shape) }
    }

    /// Collects the limiter inputs for a claim that could fill `free_slots`.
    async fn pressure(&self, free_slots: u32) -> Pressure {
        let local_rows = self.executors.slots().in_use();
        let mut pressure = Pressure {
            free_slots,
            local_rows,
            processing_rows: local_rows,
            stale_rows: None,
            processing_rows_max: self.processing_rows_max(),
            store: self.health,
            host: self.handle.host_pressure(),
            calls_waiting: self.options.calls_waiting.count(),
            now: self.env.clock.monotonic(),
        };
        // Query the shared row count only if it could change the decision.
        let may_grant = matches!(admit(&pressure), Admission::Grant { .. } | Admission::Shrink { .. });
        if self.options.max_processing_rows.is_some() && may_grant {
            let pack = self.executors.pack();
            let now = self.env.now();
            match timeout(self.options.timeout, self.store.leases().processing_rows(pack, now)).await {
                Ok(Ok(ProcessingRows { rows, stale })) => {
                    let saturate = |rows| u32::try_from(rows).unwrap_or(u32::MAX);
                    pressure.processing_rows = local_rows.max(saturate(rows));
                    pressure.stale_rows = Some(saturate(stale));
                }
                // Without the count, fresh rows might exceed the budget. A failed probe allows only stale ones.
                Ok(Err(_)) | Err(_) => pressure.host.probe = ProbeStatus::Failed,
            }
        }
        pressure
    }

    fn processing_rows_max(&self) -> u32 {
        self.options.max_processing_rows.map_or(self.executors.slots().in_use_max(), |rows| rows.get())
    }

    /// Waits until another tick is worthwhile, given the result of the previous one.
    async fn wait_after(&mut self, tick: Tick, now: Timestamp) -> WakeReason {
        match tick {
            // Tick again at once, so that the limiter's denial shows in its metrics. The wait follows that denial.
            Tick::Full { .. } if self.available_capacity() == 0 => {}
            Tick::Full { .. } | Tick::Denied(Reason::NoSlot | Reason::BudgetExhausted) => {
                let may_overdraw = self.executors.slots().overdraft_free().is_some();
                let delay = if may_overdraw { OVERDRAFT_DELAY } else { DENIAL_INTERVAL };
                tokio::select! {
                    reason = self.wait_for_capacity_or_work() => return reason,
                    () = env::sleep(delay) => {}
                }
            }
            Tick::Overdraft { has_more: true, .. } => {}
            Tick::Overdraft { has_more: false, .. } => {
                tokio::select! {
                    () = self.executors.slots().execution_ended() => {}
                    () = self.watcher.wait_for_work(now, &self.handle) => {}
                }
                // Coalesce a burst of enqueues and finishes into one claim.
                env::sleep(BATCH_LINGER).await;
                return WakeReason::Work;
            }
            Tick::ShapeDrained { .. } => {}
            Tick::Drained { .. } => {
                self.watcher.wait_for_work(now, &self.handle).await;
                return WakeReason::Work;
            }
            Tick::Contended { .. } => _ = timeout(SHARED_BUDGET_POLL, self.watcher.signalled()).await,
            // No generation can run either while this host lacks the key for the runs' random values, and nothing
            // announces when the key's file appears. Looking again costs no query.
            Tick::NothingLoaded => _ = tokio::time::timeout(RECHECK_AFTER, self.handle.notified()).await,
            Tick::StaleOnly { reason: Reason::BudgetShared, .. }
            | Tick::Denied(Reason::BudgetShared | Reason::Guests) => self.wait_for_shared_capacity().await,
            Tick::StaleOnly { .. } => self.wait_while_degraded().await,
            Tick::Denied(Reason::Pool | Reason::Memory | Reason::Disk) => self.wait_for_lower_pressure().await,
            Tick::Denied(Reason::Store) | Tick::Failed => self.wait_for_backoff().await,
        }
        WakeReason::Capacity
    }

    /// Returns the number of rows that could be claimed now, ignoring shapes whose classes are empty.
    fn available_capacity(&self) -> u32 {
        let budget = self.processing_rows_max().saturating_sub(self.executors.slots().in_use());
        let free = Shape::ALL.into_iter().map(|shape| self.usable_slots(shape)).sum::<u32>();
        free.min(self.executors.slots().free()).min(budget)
    }

    /// Waits for capacity. If some classes are marked empty, also wakes when they may have work again.
    async fn wait_for_capacity_or_work(&self) -> WakeReason {
        if !self.empty.any() || self.available_capacity() > 0 {
            self.wait_for_capacity().await;
            return WakeReason::Capacity;
        }
        tokio::select! {
            () = self.wait_for_capacity() => WakeReason::Capacity,
            () = self.watcher.signalled() => {
                // Coalesce a burst of enqueues into one claim.
                env::sleep(BATCH_LINGER).await;
                WakeReason::Work
            }
            () = self.handle.notified() => WakeReason::Work,
            () = env::sleep(EMPTY_CLASS_TTL) => WakeReason::Work,
        }
    }

    /// Waits for any capacity, then up to [`BATCH_LINGER`] for enough to claim a full batch.
    async fn wait_for_capacity(&self) {
        let batch_size = self.executors.slots().total().min(self.processing_rows_max()).clamp(1, CLAIM_ROWS_MAX);
        while self.available_capacity() == 0 {
            self.executors.slots().released().await;
        }
        let batch = async {
            while self.available_capacity() < batch_size {
                self.executors.slots().released().await;
            }
        };
        // On timeout, proceed with a partial batch.
        let _ = timeout(BATCH_LINGER, batch).await;
    }

    /// Waits before the next stale-only claim. Enqueues are ignored because fresh rows cannot be claimed.
    async fn wait_while_degraded(&self) {
        let host = self.handle.host_pressure();
        let degraded = self.health != StoreHealth::Healthy || host.probe == ProbeStatus::Failed;
        // The stale-only claim may have shown that the store has recovered, in which case fresh rows can follow at
        // once.
        if !degraded && host.pool != PressureLevel::Exhausted {
            return;
        }
        self.wait_for_lower_pressure().await;
    }

    /// Waits briefly for capacity used by other hosts or other packs' guests, which can only be polled.
    async fn wait_for_shared_capacity(&self) {
        _ = timeout(SHARED_BUDGET_POLL, self.executors.slots().released()).await;
    }

    /// Waits for memory or disk pressure to ease, which the handle signals.
    async fn wait_for_lower_pressure(&self) {
        _ = timeout(self.options.poll, self.handle.notified()).await;
    }

    async fn wait_for_backoff(&self) {
        let StoreHealth::Failing { retry_at, .. } = self.health else { return };
        env::sleep(retry_at.saturating_sub(self.env.clock.monotonic())).await;
    }
}

#[cfg(test)]
mod tests {
    use forebay_executor::testing::{Harness, succeed};
    use forebay_platform::env::wakeups::{Sleeper, without_timers};

    use super::*;

    const DRAINED: Tick = Tick::Drained { rows: 0 };
    const NO_SLOT: Tick = Tick::Denied(Reason::NoSlot);
    const OVERDRAWN: Tick = Tick::Overdraft { rows: 0, has_more: false };

    /// Asserts that `cause` wakes a scheduler that has found every class empty, after each of `ticks`.
    async fn assert_wakes(harness: &Harness, ticks: &[Tick], cause: impl AsyncFn(&Executors, &SchedulerHandle)) {
        tokio::time::pause();
        for &tick in ticks {
            let executors = harness.executors(1);
            let handle = SchedulerHandle::default();
            let mut scheduler = CentralClaimScheduler::new(
                ClaimOptions::default(),
                executors.clone(),
                harness.env.clone(),
                handle.clone(),
            );
            scheduler.empty.mark(QueueClasses::ALL, Duration::ZERO);
            let wait = Sleeper::new(scheduler.wait_after(tick, harness.now()));
            without_timers(cause(&executors, &handle)).await;
            assert!(wait.is_woken(), "{tick:?}");
        }
    }

    #[tokio::test]
    async fn enqueue_wakes_each_wait_for_work() {
        let harness = Harness::new().await;
        let ticks = [DRAINED, NO_SLOT, OVERDRAWN, Tick::Contended { rows: 0 }];
        assert_wakes(&harness, &ticks, async |_, _| _ = harness.enqueue(["a"]).await).await;
    }

    #[tokio::test]
    async fn handle_wakes_each_wait_for_the_supervisor() {
        let ticks = [DRAINED, NO_SLOT, OVERDRAWN, Tick::NothingLoaded, Tick::Denied(Reason::Memory)];
        assert_wakes(&Harness::new().await, &ticks, async |_, handle| handle.wake()).await;
    }

    #[tokio::test]
    async fn end_of_an_execution_wakes_each_wait_for_capacity() {
        let harness = Harness::new().await;
        let _starts = harness.load(|_, _| succeed());
        harness.enqueue(["a", "b", "c"]).await;
        let ticks = [NO_SLOT, OVERDRAWN, Tick::Denied(Reason::BudgetShared)];
        assert_wakes(&harness, &ticks, async |executors, _| {
            assert_eq!(harness.claim_into(executors, 1).await, 1);
            executors.idle().await;
        })
        .await;
    }
}
