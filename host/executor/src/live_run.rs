//! A run whose guest stays in memory while it waits for steps, and the host's set of such *resident* runs.
//!
//! Between two segments, `finish` puts the run into the cache in `residents`, which decides whether it fits. A step's
//! response (`continuation`) or a claim (`executors`) takes it out again. A run that is not kept needs a journal
//! replay.

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::env::Env;
use forebay_publisher::Answer;
use forebay_store::AttemptOutcome;
use forebay_wasm::MemoryBudget;

use super::durable::Execution;
use super::input::Input;
use super::journal::StoredJournal;
use super::residents::{Cache, Continue, ResidencyOptions, ResidentGuard, RunSize};

/// The runs that a host keeps in memory while they wait for steps. Clones share state.
#[derive(Clone)]
pub struct Residents(pub(super) Arc<Cache<LiveRun>>);

impl Residents {
    /// Creates an empty set.
    pub fn new(options: ResidencyOptions, env: Env) -> Self {
        Self(Cache::new(options, env))
    }

    /// Keeps the runs within what executing guests leave of `budget`. Only the first call has an effect.
    pub fn share_memory(&self, budget: &Arc<MemoryBudget>) {
        self.0.share_memory(budget);
    }

    /// Continues a resident run with `answer` in the background, or returns it to the publisher. Does not block.
    pub fn offer(&self, answer: Answer) {
        self.0.offer(answer);
    }

    /// Parks a run's guest and makes room for it in the cache. If the run has no `entry` yet, this creates one.
    ///
    /// `cost` is that of its journal replay. Returns `None` if the run is evicted instead.
    pub(super) fn keep(
        &self,
        mut run: LiveRun,
        entry: &mut Option<ResidentGuard<LiveRun>>,
        wait: Wait,
        continue_run: &Continue<LiveRun>,
        mut cost: u32,
    ) -> Option<LiveRun> {
        if wait == Wait::InQueue && !run.execution.run().cursor.has_resumed() {
            // Any number of new runs can wait in a lane for their first step. Evicting one causes only one short
            // journal replay, so it counts as free.
            cost = 0;
        }
        // A guest that stays in memory can hide that its flow is not deterministic, so a host may be configured to
        // evict some runs on purpose.
        if self.0.checks_replay(run.execution.run().cursor.started()) {
            tracing::trace!("a run is evicted to check its replay");
            return None;
        }
        let guard = entry
            .get_or_insert_with(|| self.0.new_entry(run.item.id, run.item.tenant.clone(), Arc::clone(continue_run)));
        // If the guest waits with a timeout, `offer` must see to it that an answer is stored before that fires.
        guard.set_timer(run.execution.run().cursor.timer_delay());
        if !self.0.keep(guard, RunSize { bytes: run.memory_bytes(), cost }) {
            return None;
        }
        run.execution.park();
        Some(run)
    }
}

/// What a suspending run waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    /// None of its new steps could be sent at once, so all of them wait in their lanes.
    InQueue,
    /// Anything else, such as a request in flight.
    UnderWay,
}

/// A run between two segments.
pub(super) struct LiveRun {
    /// The latest claim.
    pub(super) item: ClaimedWorkItem,
    /// The run's input without its bodies, which only the first segment needs.
    pub(super) input: Input,
    /// Boxed, because it is large and each step moves it through several futures.
    pub(super) execution: Box<Execution>,
    /// The answers that the guest has seen and its commit has not stored, by the numbers of their steps.
    pub(super) unconfirmed: BTreeMap<u32, AttemptOutcome>,
}

impl LiveRun {
    pub(super) fn new(item: ClaimedWorkItem, input: Input, execution: Box<Execution>) -> Self {
        Self { item, input: input.into_resumed(execution.seen().clone()), execution, unconfirmed: BTreeMap::new() }
    }

    /// Returns `true` if the guest has received answers that the journal may lack.
    pub(super) fn is_ahead(&self) -> bool {
        !self.unconfirmed.is_empty()
    }

    fn memory_bytes(&self) -> u64 {
        let state_bytes = self.execution.seen().state.as_ref().map_or(0, |state| state.len());
        let answer_bytes: usize = self.unconfirmed.values().map(|outcome| outcome.record.journal_bytes()).sum();
        self.execution.run().memory_bytes() + (state_bytes + answer_bytes) as u64
    }

    /// Catches up with the journal after `claim`. Returns `false` if the run must be replayed from it instead.
    pub(super) async fn catch_up(&mut self, claim: &ClaimedWorkItem, journal: &StoredJournal, now: Timestamp) -> bool {
        let item = &self.item;
        let has_ended = self.execution.run().outcome().is_some();
        let cursor = self.execution.cursor_mut();
        let is_same_attempt = (item.generation, item.attempt) == (claim.generation, claim.attempt);
        // The guest cannot go on if the run has moved to another version of its pack, has begun another attempt or has
        // been cancelled since. A guest learns of a cancellation only through a journal replay.
        if !is_same_attempt || cursor.cancellation() != claim.cancellation {
            return false;
        }
        if !journal.confirm(&self.unconfirmed, now).await {
            return false;
        }
        if !self.unconfirmed.is_empty() {
            let mut given_up = cursor.withdrawn_numbers();
            if has_ended {
                given_up.extend(cursor.outstanding_numbers());
            }
            // A step may have ended before an answer, and been stored only after the guest had looked. A journal replay
            // would let it win their race, so the guest must not have given it up.
            let Ok(losers) = journal.read_changed(given_up, item.epoch).await else { return false };
            if self.unconfirmed.keys().any(|number| cursor.has_overtaken(*number, &losers)) {
                return false;
            }
        }
        // Every claim advances the epoch by one. If this is the very next claim, no other execution has changed the
        // journal, and only the new outcomes need to be read.
        if claim.epoch == item.epoch + 1 {
            journal.read_outcomes(cursor, item.epoch).await
        } else {
            journal.refresh(cursor, item.epoch).await
        }
    }
}
