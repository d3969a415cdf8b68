//! Reads a run's journal from the store.
//!
//! A new guest reads it page by page through [`JournalSource`], for a journal replay. A resident run only needs what
//! has changed: the other methods bring its [`Cursor`], which is its position in the journal, up to date. An `epoch` is
//! the number of a claim of the run.
//!
//! The only write here is that of the responses which a resident run has seen before they were stored.

use std::collections::BTreeMap;

use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::{Cursor, Finished, PAGE_STEPS, Step, StepEntry};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_store::{AttemptOutcome, OutcomeRecord, Store};
use forebay_wasm::JournalSource;
use futures_util::future::{BoxFuture, join_all};

use super::loader::{LoadError, query_with_retry};

/// A number that no step has, and that fits the integer columns of every engine.
const NO_STEP: u32 = 1 << 30;

/// The journal of one WorkItem.
pub struct StoredJournal {
    store: Store,
    id: WorkItemId,
    /// Pages end before the step with this number.
    end: u32,
}

impl StoredJournal {
    /// Creates a source for the steps of the WorkItem `id`.
    pub fn new(store: Store, id: WorkItemId) -> Self {
        Self { store, id, end: u32::MAX }
    }

    /// Leaves out the steps from number `end` on, as happens when an operator has a run repeated from that step.
    pub fn before(self, end: u32) -> Self {
        Self { end, ..self }
    }

    /// Adds the outcomes that have arrived to the cursor of a resident run, which nobody else has executed since it was
    /// claimed with `epoch`. Returns `false` if they cannot be read.
    pub(super) async fn read_outcomes(&self, cursor: &mut Cursor, epoch: u32) -> bool {
        let Ok(entries) = self.read_changed(cursor.outstanding_numbers(), epoch).await else { return false };
        cursor.add_finished(entries);
        true
    }

    /// Returns those of the stored steps `numbers` that may have changed since the claim with `epoch`.
    pub(super) async fn read_changed(&self, numbers: Vec<u32>, epoch: u32) -> Result<Vec<StepEntry>, LoadError> {
        self.read(&self.possibly_changed(numbers, epoch).await?).await
    }

    async fn read(&self, numbers: &[u32]) -> Result<Vec<StepEntry>, LoadError> {
        if numbers.is_empty() {
            return Ok(Vec::new());
        }
        // The page that comes with them begins beyond any journal, and so is empty.
        let (entries, _) = query_with_retry(|| self.store.journals().entries(self.id, numbers, NO_STEP)).await?;
        Ok(entries)
    }

    /// Like [`Self::read_outcomes`], for a run that is about to receive a number of `offered` responses straight from
    /// the publisher, without a claim. These must not overtake the outcomes that have been recorded for its other
    /// steps. Returns `false` if the run must not receive them.
    pub(super) async fn read_earlier_outcomes(&self, cursor: &mut Cursor, epoch: u32, offered: usize) -> bool {
        if cursor.outstanding().nth(offered).is_none() {
            return true;
        }
        match self.store.journals().state_in_epoch(self.id, epoch).await {
            // Recording another outcome would have woken the run.
            Ok(Some(WorkState::Waiting)) => true,
            Ok(Some(_)) => self.read_outcomes(cursor, epoch).await,
            // A later claim may have received outcomes and suspended again, without storing their order. It also keeps
            // this guest's commit from applying, so there is nothing to gain.
            Ok(None) | Err(_) => false,
        }
    }

    /// Makes sure that the journal has the `responses` that a guest has seen, which are given by the numbers of their
    /// steps. Returns `false` if a step has another outcome, or the store does not take its response.
    ///
    /// The publisher is recording these responses too, but a claim for another step of the run can overtake it. An
    /// outcome applies at most once, so it does not matter which side comes first.
    pub(super) async fn confirm(&self, responses: &BTreeMap<u32, AttemptOutcome>, now: Timestamp) -> bool {
        let Ok(missing) = self.missing(responses).await else { return false };
        if missing.is_empty() {
            return true;
        }
        tracing::trace!("a claim records a response that its guest has seen");
        join_all(missing.into_iter().map(|outcome| self.record(outcome.clone(), now))).await;
        self.missing(responses).await.is_ok_and(|missing| missing.is_empty())
    }

    /// Returns those of `responses` that are not the stored outcomes of their steps.
    async fn missing<'r>(
        &self,
        responses: &'r BTreeMap<u32, AttemptOutcome>,
    ) -> Result<Vec<&'r AttemptOutcome>, LoadError> {
        let entries = self.read(&Vec::from_iter(responses.keys().copied())).await?;
        let entries = BTreeMap::from_iter(entries.into_iter().map(|entry| (entry.number, entry)));
        let mut missing = Vec::new();
        for (number, outcome) in responses {
            if !entries.get(number).is_some_and(|entry| has_ended_with(entry, &outcome.record)) {
                missing.push(outcome);
            }
        }
        Ok(missing)
    }

    /// Tries to record an outcome. Only the journal shows whether it has applied, here or in the publisher's commit.
    async fn record(&self, AttemptOutcome { lease, direct, record }: AttemptOutcome, now: Timestamp) {
        let messages = self.store.messages();
        let result = match direct {
            Some(attempt) => messages.record_direct_outcomes(lease, vec![(attempt, Some(record))], now).await,
            None => messages.record_outcomes(lease, vec![record], now).await.map(drop),
        };
        if let Err(error) = result {
            tracing::debug!(%error, "failed to record the response of a resident run");
        }
    }

    /// Brings the cursor of a resident run that was claimed with `epoch` up to date. Returns `false` if the run must be
    /// replayed instead.
    pub(super) async fn refresh(&self, cursor: &mut Cursor, epoch: u32) -> bool {
        // Another host may have executed the run meanwhile. Read the stored steps that can still change, and the page
        // after them. The guest is of no use if any of them is gone, or contradicts what it has seen.
        let (numbers, start) = cursor.unsettled();
        let Ok(numbers) = self.possibly_changed(numbers, epoch).await else { return false };
        let entries = query_with_retry(|| self.store.journals().entries(self.id, &numbers, start)).await;
        entries.is_ok_and(|(changed, page)| changed.len() == numbers.len() && cursor.refresh_changed(changed, page))
    }

    /// Returns those of `numbers` that have to be read. A flow may await many steps at once, of which few change
    /// between two claims, and reading them all each time would be quadratic.
    async fn possibly_changed(&self, mut numbers: Vec<u32>, epoch: u32) -> Result<Vec<u32>, LoadError> {
        // The store tracks changes only beyond the first page, so that page is always read. It cannot say what has
        // changed if the flow has had a step sent again, and then everything is read.
        if numbers.len() > PAGE_STEPS as usize
            && let Some(changed) = query_with_retry(|| self.store.journals().changed_steps(self.id, epoch)).await?
        {
            numbers.retain(|number| *number < PAGE_STEPS || changed.contains(number));
        }
        Ok(numbers)
    }
}

/// Returns the end of a step as its run sees it, if `record` has a response or ends a sleep.
pub(super) fn finished_by(record: &OutcomeRecord) -> Option<Finished> {
    let finished = Finished::new(record.step_outcome.clone()?, record.ended_at);
    Some(Finished { sent_at: record.response().map(|_| record.sent_at()), ..finished })
}

/// Returns `true` if the outcome of `entry` is the response in `record`.
fn has_ended_with(entry: &StepEntry, record: &OutcomeRecord) -> bool {
    let (Some(stored), Some(seen)) = (&entry.finished, finished_by(record)) else { return false };
    (entry.message, stored.at, stored.status, stored.bytes) == (record.id, seen.at, seen.status, seen.bytes)
}

impl JournalSource for StoredJournal {
    fn page(&self, start: u32) -> BoxFuture<'_, Result<Vec<StepEntry>, Failure>> {
        Box::pin(async move {
            let (_, mut page) = query_with_retry(|| self.store.journals().entries(self.id, &[], start)).await?;
            page.retain(|entry| entry.number < self.end);
            Ok(page)
        })
    }

    fn step(&self, number: u32) -> BoxFuture<'_, Result<Option<Step>, Failure>> {
        Box::pin(async move {
            Ok(query_with_retry(|| self.store.journals().steps(self.id, number..number + 1)).await?.pop())
        })
    }

    fn sent_at(&self, numbers: Vec<u32>) -> BoxFuture<'_, Result<Timestamp, Failure>> {
        Box::pin(async move { Ok(query_with_retry(|| self.store.journals().sent_at(self.id, &numbers)).await?) })
    }
}

impl From<LoadError> for Failure {
    fn from(error: LoadError) -> Self {
        match error {
            // `NotRun` does not count against the run's retries, because an outage is not its fault.
            LoadError::Unavailable => Failure::new(FailureClass::NotRun, "failed to read the journal"),
            LoadError::Corrupt => Failure::new(FailureClass::Host, "failed to decode the journal"),
        }
    }
}
