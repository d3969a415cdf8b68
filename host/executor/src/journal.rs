//! Reads a run's steps from the store.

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

    /// Leaves out the steps from number `end` on, as a replay from that step does.
    pub fn before(self, end: u32) -> Self {
        Self { end, ..self }
    }

    /// Adds the outcomes that have arrived to the cursor of a resident run, which nobody else has executed in the
    /// meantime. Returns `false` if they cannot be read.
    pub(super) async fn read_outcomes(&self, cursor: &mut Cursor) -> bool {
        let mut numbers = cursor.outstanding_numbers();
        // Few steps of a large join finish between two claims, and a number is much cheaper to read than an entry.
        if numbers.len() > PAGE_STEPS as usize {
            let outstanding = query_with_retry(|| self.store.journals().outstanding_steps(self.id, numbers[0])).await;
            let Ok(outstanding) = outstanding else { return false };
            numbers.retain(|number| outstanding.binary_search(number).is_err());
        }
        let end = cursor.started();
        let entries = query_with_retry(|| self.store.journals().entries(self.id, &numbers, end)).await;
        entries.map(|(entries, _)| cursor.add_finished(entries)).is_ok()
    }

    /// Like [`Self::read_outcomes`], for a run that is about to receive `offered` outcomes without a claim. These must
    /// not overtake the ones that have been recorded for its other steps.
    pub(super) async fn read_earlier_outcomes(&self, cursor: &mut Cursor, offered: usize) -> bool {
        let has_other_steps = cursor.outstanding().nth(offered).is_some();
        !has_other_steps
            || matches!(self.store.journals().is_waiting(self.id).await, Ok(true))
            || self.read_outcomes(cursor).await
    }

    /// Brings the cursor of a resident run up to date. Returns `false` if the run must be replayed instead.
    pub(super) async fn refresh(&self, cursor: &mut Cursor) -> bool {
        let (numbers, start) = cursor.unsettled();
        let entries = query_with_retry(|| self.store.journals().entries(self.id, &numbers, start)).await;
        entries.is_ok_and(|(unsettled, page)| cursor.refresh(unsettled, page))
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
            LoadError::Unavailable => Failure::new(FailureClass::NotRun, "failed to read the journal"),
            LoadError::Corrupt => Failure::new(FailureClass::Host, "failed to decode the journal"),
        }
    }
}
