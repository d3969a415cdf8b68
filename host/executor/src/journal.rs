//! Reads a run's *journal*, its recorded steps and their outcomes, from the store.
//!
//! A new *guest*, which is an instance of the flow's code, reads it page by page through [`JournalSource`], to *replay*
//! what the run has done so far. A *resident* run, whose guest has stayed in memory, only needs what has changed: the
//! other methods bring its [`Cursor`], which is its position in the journal, up to date. An `epoch` is the number of a
//! claim of the run.

use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::{Cursor, PAGE_STEPS, Step, StepEntry};
use forebay_core::model::time::Timestamp;
use forebay_store::Store;
use forebay_wasm::JournalSource;
use futures_util::future::BoxFuture;

use super::loader::{LoadError, query_with_retry};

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
        let Ok(numbers) = self.possibly_changed(cursor.outstanding_numbers(), epoch, &[]).await else { return false };
        let end = cursor.started();
        let entries = query_with_retry(|| self.store.journals().entries(self.id, &numbers, end)).await;
        let Ok((entries, _)) = entries else { return false };
        cursor.add_finished(entries);
        true
    }

    /// Like [`Self::read_outcomes`], for a run that is about to receive a number of `offered` responses straight from
    /// the publisher, without a claim. These must not overtake the outcomes that have been recorded for its other
    /// steps.
    pub(super) async fn read_earlier_outcomes(&self, cursor: &mut Cursor, epoch: u32, offered: usize) -> bool {
        // There is nothing to read if the offered steps are the only outstanding ones. Nor is there if the run is still
        // `waiting`, because recording another outcome would have woken it.
        let has_other_steps = cursor.outstanding().nth(offered).is_some();
        !has_other_steps
            || matches!(self.store.journals().is_waiting(self.id).await, Ok(true))
            || self.read_outcomes(cursor, epoch).await
    }

    /// Brings the cursor of a resident run that was claimed with `epoch` up to date. It has seen outcomes of the steps
    /// `unconfirmed` that may not be stored. Returns `false` if the run must be replayed instead.
    pub(super) async fn refresh(&self, cursor: &mut Cursor, epoch: u32, unconfirmed: &[u32]) -> bool {
        // Another host may have executed the run meanwhile. Read the stored steps that can still change, and the page
        // after them. The guest is of no use if any of them is gone, or contradicts what it has seen.
        let (numbers, start) = cursor.unsettled();
        let Ok(numbers) = self.possibly_changed(numbers, epoch, unconfirmed).await else { return false };
        let entries = query_with_retry(|| self.store.journals().entries(self.id, &numbers, start)).await;
        entries.is_ok_and(|(changed, page)| changed.len() == numbers.len() && cursor.refresh_changed(changed, page))
    }

    /// Returns those of `numbers` that have to be read. A flow may await many steps at once, of which few change
    /// between two claims, and reading them all each time would be quadratic (STP-13).
    async fn possibly_changed(
        &self,
        mut numbers: Vec<u32>,
        epoch: u32,
        unconfirmed: &[u32],
    ) -> Result<Vec<u32>, LoadError> {
        // The store tracks changes only beyond the first page, so that page is always read. It cannot say what has
        // changed if the flow has had a step sent again, and then everything is read.
        if numbers.len() > PAGE_STEPS as usize
            && let Some(mut changed) = query_with_retry(|| self.store.journals().changed_steps(self.id, epoch)).await?
        {
            changed.extend(unconfirmed);
            numbers.retain(|number| *number < PAGE_STEPS || changed.contains(number));
        }
        Ok(numbers)
    }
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
