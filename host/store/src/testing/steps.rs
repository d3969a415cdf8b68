//! Runs that have responded or created a callback URL, for the tests of those who wait for them or call them.
//!
//! A flow can *respond* to the HTTP request that caused its run, or create a *callback URL* at which a provider can
//! resume it. Both are steps, which are recorded in the run's journal. These helpers commit what an executor would, so
//! the tests need no flow.

use bytes::Bytes;
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::ids::MessageId;
use forebay_core::model::journal::{Effect, JournalUpdate, RecordedInput, Step, operation_bytes};
use forebay_core::model::reading::RecordedReads;
use forebay_core::model::signal::CallbackToken;
use forebay_core::model::step::{Operation, StepResponse};
use forebay_core::model::work_item::ClaimedWorkItem;

use super::Fixture;
use crate::{Disposition, FinishOutcome};

impl Fixture {
    /// Gives `response` as the first step of `item`, which then waits.
    pub async fn suspend_with_response(&self, item: &ClaimedWorkItem, response: StepResponse) {
        self.suspend_after(item, Operation::Respond(response), Bytes::new(), vec![Effect::Respond(0)]).await;
    }

    /// Creates a callback URL as the first step of `item`, which then waits.
    pub async fn suspend_with_callback(&self, item: &ClaimedWorkItem) -> CallbackToken {
        let token = CallbackToken::new(item.id, 0, &self.entropy());
        self.suspend_after(item, Operation::Callback, token.url("https://hooks.example").into(), Vec::new()).await;
        token
    }

    async fn suspend_after(&self, item: &ClaimedWorkItem, operation: Operation, outcome: Bytes, effects: Vec<Effect>) {
        let (now, message) = (self.now(), MessageId::new(self.now(), self.entropy()));
        let bytes = (operation_bytes(&operation) + outcome.len() as u64).cast_signed();
        let step = Step {
            number: 0,
            started_after: 0,
            reception: None,
            is_shielded: false,
            sent_at: None,
            message,
            idempotency_key: message,
            retries: 0,
            inherited: false,
            operation,
            started_at: now,
            finished: Some((Ok(StepResponse::ok(outcome)), now)),
        };
        let changes = Box::new(FlowChanges {
            input: Some(RecordedInput { started_at: now, state: None, settings: None }),
            journal: Some(JournalUpdate { steps: vec![step], effects, bytes, ..JournalUpdate::default() }),
            ..FlowChanges::default()
        });
        let disposition = Disposition::Wait { messages: Vec::new(), reads: RecordedReads::NONE, changes };
        assert_eq!(self.finish(item, disposition).await, FinishOutcome::Applied);
    }
}
