//! Fair scheduling of work classes on a shard's single writer.
//!
//! One task, the *writer*, does all of a shard's work. A *work class* is a category of that work, such as expiry. The
//! task asks [`WorkScheduler::next`] for a class, and gives it one *turn*, which is a bounded batch of records. A
//! *record* is one item of the class's work, such as a message or an outcome.
//!
//! Each class has its own queue, weight and per-turn limit. Classes with work are served by a deficit round robin
//! ([`Drr`]). Each visit to a class grants it `weight * QUANTUM` records of credit, and the class gets turns until the
//! credit is spent. A turn's cost is known only afterwards, so the last turn may overdraw; the debt is deducted from
//! the next visit. Exceeding the per-turn limit is a bug in that class. It is reported and charged, but is not fatal.
//!
//! [`WorkClass::LeaseFence`] handles changes of the lease by which the host owns the shard, and on which all other work
//! depends. It goes first whenever it is not in debt. It is charged like any class, so it cannot starve the others.
//!
//! Calls to destinations do not run on the writer. They are bounded by in-flight permits and return as outcomes.
//!
//! Invariants:
//! - A class with work waits for at most [`WorkPlan::wait_bound`] records of other work, provided that all turns
//!   respect their limits.
//! - An idle class accumulates no credit but keeps its debt.
//! - Every class except [`WorkClass::Query`] and [`WorkClass::Checkpoint`] has an exclusive reserve of records and
//!   bytes, and the reserves together fit the shard's capacity.

use std::time::Duration;

use macro_rules_attribute::apply;

use super::drr::{Drr, DrrOptions, DrrStart};
use crate::named_enum;

/// Credit per visit for a class of weight 1, in records.
const QUANTUM: u64 = 64;
/// Number of [`WorkClass`] variants.
pub const WORK_CLASS_COUNT: usize = WorkClass::ALL.len();

/// A category of work done by a shard's writer.
#[apply(named_enum!)]
pub enum WorkClass {
    /// Handling lease changes.
    LeaseFence,
    /// Applying claim outcomes and gate changes, and recovering attempts without an outcome.
    // A gate says whether a queue of messages is open, paused or closed. An attempt whose sender can no longer report
    // its outcome is recovered by recording the outcome as unknown.
    OutcomeAndControl,
    /// Applying new messages, cancellations and reschedules from the feed.
    SourceApply,
    /// Expiring messages.
    Expiry,
    /// Claiming due messages.
    DueScheduler,
    /// Freeing unused state.
    Gc,
    /// Serving operator queries.
    Query,
    /// Checkpointing the index for the next owner.
    Checkpoint,
}

/// An amount of work. Records and bytes are limited independently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Amount {
    /// Number of records.
    pub records: usize,
    /// Total size in memory, in bytes.
    pub bytes: usize,
}

impl Amount {
    /// Returns the amount for `records` records of `bytes_each` bytes.
    pub const fn from_records(records: usize, bytes_each: usize) -> Self {
        Self { records, bytes: records.saturating_mul(bytes_each) }
    }

    const fn dimensions(self) -> [(&'static str, usize); 2] {
        [("records", self.records), ("bytes", self.bytes)]
    }

    fn zip_with(self, other: Amount, combine: impl Fn(usize, usize) -> usize) -> Amount {
        Amount { records: combine(self.records, other.records), bytes: combine(self.bytes, other.bytes) }
    }
}

/// Weight and limits of one work class.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkShare {
    /// Relative share of the writer's time.
    pub weight: u32,
    /// Queue capacity.
    pub queue: Amount,
    /// Maximum work per turn, including the bytes dispatched or ingested.
    pub turn: Amount,
    /// Time limit per turn. A turn that claims messages or waits for the database stops when it is reached. A turn that
    /// only uses the local index is bounded by its records instead, and an overrun is only counted in a metric.
    pub turn_time: Duration,
    /// Part of the shard's capacity reserved for this class.
    pub reserve: Amount,
}

/// Validated shares of all work classes, in the order of [`WorkClass::ALL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkPlan {
    shares: [WorkShare; WORK_CLASS_COUNT],
    capacity: Amount,
}

/// Error for a [`WorkPlan`] that could stall a shard.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WorkPlanError {
    /// A setting that a class needs to make progress is zero.
    #[error("work class {class}: {setting} must be greater than 0")]
    ZeroSetting {
        /// The class.
        class: WorkClass,
        /// The name of the setting.
        setting: &'static str,
    },
    /// The reserve of a class does not fit into its queue.
    #[error("work class {class}: reserve of {reserve} {dimension} exceeds the queue capacity of {queue}")]
    ReserveExceedsQueue {
        /// The class.
        class: WorkClass,
        /// The unit of the amounts: `records` or `bytes`.
        dimension: &'static str,
        /// The size of the reserve.
        reserve: usize,
        /// The capacity of the queue.
        queue: usize,
    },
    /// The reserves of all classes do not fit into the shard.
    #[error("work class reserves total {reserves} {dimension}, exceeding the shard capacity of {capacity}")]
    ReservesExceedCapacity {
        /// The unit of the amounts: `records` or `bytes`.
        dimension: &'static str,
        /// The sum of the reserves.
        reserves: usize,
        /// The capacity of the shard.
        capacity: usize,
    },
}

impl WorkPlan {
    /// Validates `shares` for a shard whose queues may hold `capacity` in total.
    ///
    /// # Errors
    ///
    /// Fails if a required setting is zero, a reserve exceeds its queue, or the reserves together exceed `capacity`.
    pub fn new(shares: [WorkShare; WORK_CLASS_COUNT], capacity: Amount) -> Result<Self, WorkPlanError> {
        for (class, share) in WorkClass::ALL.into_iter().zip(&shares) {
            share.check(class)?;
        }
        let add = |sum: Amount, share: &WorkShare| sum.zip_with(share.reserve, usize::saturating_add);
        let reserves = shares.iter().fold(Amount::default(), add);
        for ((dimension, reserves), (_, capacity)) in reserves.dimensions().into_iter().zip(capacity.dimensions()) {
            if reserves > capacity {
                return Err(WorkPlanError::ReservesExceedCapacity { dimension, reserves, capacity });
            }
        }
        Ok(Self { shares, capacity })
    }

    /// Returns the share of `class`.
    pub fn share(&self, class: WorkClass) -> &WorkShare {
        &self.shares[class as usize]
    }

    /// Returns how much more `class` may hold, given its current usage.
    ///
    /// Other classes' reserves are never lent out, even when unused, because they must be available immediately.
    pub fn available(&self, class: WorkClass, used: Amount) -> Amount {
        let others = WorkClass::ALL.into_iter().filter(|other| *other != class).map(|other| self.share(other).reserve);
        let reserved =
            others.fold(Amount::default(), |reserved, reserve| reserved.zip_with(reserve, usize::saturating_add));
        let limit =
            self.capacity.zip_with(reserved, usize::saturating_sub).zip_with(self.share(class).queue, usize::min);
        limit.zip_with(used, usize::saturating_sub)
    }

    /// Returns the maximum number of records that other classes process before `class` gets a turn, assuming that it
    /// has work and no debt.
    pub fn wait_bound(&self, class: WorkClass) -> u64 {
        let others = WorkClass::ALL.into_iter().filter(|other| *other != class).map(|other| self.share(other));
        match class {
            // Waits only for the turn in progress.
            WorkClass::LeaseFence => others.map(|share| share.turn.records as u64).max().unwrap_or(0),
            // Each other class has one visit first. It can start its last turn with one record of credit left.
            WorkClass::OutcomeAndControl
            | WorkClass::SourceApply
            | WorkClass::Expiry
            | WorkClass::DueScheduler
            | WorkClass::Gc
            | WorkClass::Query
            | WorkClass::Checkpoint => others.map(|share| share.grant() + share.turn.records as u64 - 1).sum(),
        }
    }
}

impl WorkShare {
    fn grant(&self) -> u64 {
        u64::from(self.weight) * QUANTUM
    }

    fn check(&self, class: WorkClass) -> Result<(), WorkPlanError> {
        // The shard can make progress without these two.
        let needs_reserve = !matches!(class, WorkClass::Query | WorkClass::Checkpoint);
        let checks = [
            ("weight", self.weight == 0),
            ("queue", self.queue.records == 0 || self.queue.bytes == 0),
            ("turn", self.turn.records == 0 || self.turn.bytes == 0 || self.turn_time.is_zero()),
            ("reserve", needs_reserve && (self.reserve.records == 0 || self.reserve.bytes == 0)),
        ];
        if let Some((setting, _)) = checks.into_iter().find(|(_, is_zero)| *is_zero) {
            return Err(WorkPlanError::ZeroSetting { class, setting });
        }
        for ((dimension, reserve), (_, queue)) in self.reserve.dimensions().into_iter().zip(self.queue.dimensions()) {
            if reserve > queue {
                return Err(WorkPlanError::ReserveExceedsQueue { class, dimension, reserve, queue });
            }
        }
        Ok(())
    }
}

/// Weighted round-robin scheduler over work classes.
#[derive(Debug)]
pub struct WorkScheduler {
    plan: WorkPlan,
    /// Keyed by the index in [`WorkClass::ALL`].
    drr: Drr<usize>,
    /// Records processed by other classes during each class's current wait. `None` while it is idle or in debt.
    waited: [Option<u64>; WORK_CLASS_COUNT],
    longest_waits: [u64; WORK_CLASS_COUNT],
}

impl WorkScheduler {
    /// Creates a scheduler with no credit or debt.
    pub fn new(plan: WorkPlan) -> Self {
        let mut drr = Drr::new(DrrOptions { quantum: QUANTUM, cost_max: 1 }, DrrStart::Fresh);
        for (index, share) in plan.shares.iter().enumerate() {
            drr.insert(&[(index, share.weight)]);
        }
        Self { plan, drr, waited: [None; WORK_CLASS_COUNT], longest_waits: [0; WORK_CLASS_COUNT] }
    }

    /// Returns the plan.
    pub fn plan(&self) -> &WorkPlan {
        &self.plan
    }

    /// Returns the class that gets the next turn, or `None` if no class has work.
    pub fn next(&mut self, has_work: impl Fn(WorkClass) -> bool) -> Option<WorkClass> {
        let ready = WorkClass::ALL.map(has_work);
        self.update_waits(&ready);
        for (index, is_ready) in ready.into_iter().enumerate() {
            if is_ready { self.drr.activate(index) } else { self.drr.deactivate(index) }
        }
        if ready[WorkClass::LeaseFence as usize] && self.drr.deficit(WorkClass::LeaseFence as usize) >= 0 {
            return Some(WorkClass::LeaseFence);
        }
        // The real cost is not known yet, so any credit buys a turn. `record_turn` charges it.
        self.drr.select(|_| 1).map(|index| WorkClass::ALL[index])
    }

    /// Charges a finished turn to `class`. An empty turn costs one record.
    ///
    /// Returns `false` if the turn exceeded its limit. The excess is charged too, so the class waits until the others
    /// have caught up. It also shows in their [`Self::longest_wait`].
    pub fn record_turn(&mut self, class: WorkClass, Amount { records, bytes }: Amount) -> bool {
        let turn = self.plan.share(class).turn;
        let spent = i64::try_from(records.max(1)).unwrap_or(i64::MAX);
        self.drr.debit(class as usize, spent);
        for other in WorkClass::ALL {
            let waited = &mut self.waited[other as usize];
            if other == class {
                *waited = None;
            } else if let Some(waited) = waited {
                *waited = waited.saturating_add(records.max(1) as u64);
                self.longest_waits[other as usize] = self.longest_waits[other as usize].max(*waited);
            }
        }
        records <= turn.records && bytes <= turn.bytes
    }

    /// Returns the longest wait of `class` so far, in records processed by other classes.
    ///
    /// This stays within [`WorkPlan::wait_bound`] as long as all turns respect their limits.
    pub fn longest_wait(&self, class: WorkClass) -> u64 {
        self.longest_waits[class as usize]
    }

    fn update_waits(&mut self, ready: &[bool; WORK_CLASS_COUNT]) {
        for (index, is_ready) in ready.iter().enumerate() {
            match (is_ready, self.waited[index]) {
                (true, None) if self.drr.deficit(index) >= 0 => self.waited[index] = Some(0),
                (false, Some(_)) => self.waited[index] = None,
                (true, _) | (false, None) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests;
