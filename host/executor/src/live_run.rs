//! A run whose guest stays in memory between two segments, and the set of such runs.
//!
//! `residents` is the cache that decides which of them fit. `finish` puts a run there, and an answer (`continuation`)
//! or a claim (`executors`) takes it out again.

use std::sync::Arc;

use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::env::Env;
use forebay_publisher::Answer;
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

    /// Keeps the runs within what executing guests leave of `budget` (GST-13). Only the first call has an effect.
    pub fn share_memory(&self, budget: &Arc<MemoryBudget>) {
        self.0.share_memory(budget);
    }

    /// Lets a run go on with `answer` in the background, or drops it. Does not block.
    pub fn offer(&self, answer: Answer) {
        self.0.offer(answer);
    }

    /// Parks a run, and makes room for it in its `entry`, which is created with `continue_run` if it has none yet.
    ///
    /// Returns `None` if the run is evicted instead.
    pub(super) fn keep(
        &self,
        mut run: LiveRun,
        entry: &mut Option<ResidentGuard<LiveRun>>,
        wait: Wait,
        continue_run: &Continue<LiveRun>,
        now: Timestamp,
    ) -> Option<LiveRun> {
        let mut cost = run.execution.replay_cost(now)?;
        if wait == Wait::InQueue && !run.execution.run().cursor.has_resumed() {
            // Any number of new runs can wait in a lane, and each is replayed from its journal only once for it.
            cost = 0;
        }
        if self.0.checks_replay(run.execution.run().cursor.started()) {
            tracing::trace!("a run is evicted to check its replay");
            return None;
        }
        let state_bytes = run.execution.seen().state.as_ref().map_or(0, |state| state.len() as u64);
        let guard = entry
            .get_or_insert_with(|| self.0.new_entry(run.item.id, run.item.tenant.clone(), Arc::clone(continue_run)));
        guard.set_timer(run.execution.run().cursor.timer_delay());
        if !self.0.keep(guard, RunSize { bytes: run.execution.run().memory_bytes() + state_bytes, cost }) {
            return None;
        }
        run.execution.park();
        Some(run)
    }
}

/// What a suspending run waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    /// Its lanes have admitted none of its new steps.
    InQueue,
    /// Anything else, such as a request in flight.
    UnderWay,
}

/// A run between two segments.
pub(super) struct LiveRun {
    /// The latest claim.
    pub(super) item: ClaimedWorkItem,
    /// Without its bodies, which only the first segment needs.
    pub(super) input: Input,
    /// Boxed, because it is large and each step moves it through several futures.
    pub(super) execution: Box<Execution>,
    /// The steps whose outcomes the guest has seen, although they may not be stored. Only a claim can find out.
    pub(super) unconfirmed: Vec<u32>,
}

impl LiveRun {
    pub(super) fn new(item: ClaimedWorkItem, input: Input, execution: Box<Execution>) -> Self {
        Self { item, input: input.into_resumed(execution.seen().clone()), execution, unconfirmed: Vec::new() }
    }

    /// Returns `true` if the guest has received answers that the journal may lack.
    pub(super) fn is_ahead(&self) -> bool {
        !self.unconfirmed.is_empty()
    }

    /// Catches up with the journal after `claim`. Returns `false` if the run must be replayed from it instead.
    pub(super) async fn catch_up(&mut self, claim: &ClaimedWorkItem, journal: &StoredJournal) -> bool {
        let item = &self.item;
        let cursor = self.execution.cursor_mut();
        let is_same_attempt = (item.generation, item.attempt) == (claim.generation, claim.attempt);
        if !is_same_attempt || cursor.cancellation() != claim.cancellation {
            return false;
        }
        // Every claim advances the epoch, so no other execution has changed what this one has stored or received.
        if claim.epoch == item.epoch + 1 && self.unconfirmed.is_empty() {
            journal.read_outcomes(cursor, item.epoch).await
        } else {
            journal.refresh(cursor, item.epoch, &self.unconfirmed).await
        }
    }
}
