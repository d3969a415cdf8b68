//! Finds the run that a request refers to: by its Event, by the ID of its chain, or by a callback URL.
//!
//! Users know a run by the ID of its first WorkItem.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::signal::{CallbackToken, SignalAddress};
use forebay_core::model::work_item::WorkState;
use forebay_sql::{columns, query, row_struct};

use crate::StoreError;
use crate::handles::Runs;

const ORIGINAL_RUN: &str = "
    SELECT work_item.id FROM event {join} work_item {index:PRIMARY} ON work_item.ordinal = {original_item}
    WHERE event.id = :event";

/// Selects the WorkItems of the chain that `:id` begins, apart from those that have continued.
/// That leaves the latest and the failed ones that have been replayed. The first is never among them, because its
/// `chain_id` is NULL.
///
/// A WorkItem *is given up* if it was dismissed, which leaves no mark of a cancellation on the chain, or if it is a
/// replay that was cancelled.
const ENDS_OF_CHAIN: &str = "
    SELECT own.id AS run, own.state AS first_state, later.id, later.state, later.replayed_at IS NOT NULL AS is_replayed,
        later.conclusion = {conclusion_cancelled} AND (own.chain_cancellation = 0 OR later.replay_of IS NOT NULL) AS is_given_up
    FROM {batch} {join} work_item AS own {index:work_item_id} ON own.id = :id
    {join} work_item AS later {index:work_item_chain} ON later.chain_id = own.id AND later.is_continued = 0";

/// Selects the step that has created a callback URL, whose recorded response is that URL. A request to the URL is
/// stored as the Event of a signal, with a dedup key that derives from the URL. If that Event exists, the URL has been
/// used.
const CALLBACK: &str = "
    SELECT work_item.tenant, work_item.pack, work_item.generation, work_item.state, step.response_body AS url,
        event.id IS NOT NULL AS is_used
    FROM work_item
    {join} step ON step.work_item_id = work_item.id AND step.number = :number AND step.kind = {step_callback}
    LEFT JOIN event ON event.tenant = work_item.tenant AND event.route = :route AND event.dedup_key = :dedup_key
    WHERE work_item.id = :run";

const HAS_URL: &str = "
    SELECT EXISTS (SELECT 1 FROM step WHERE work_item_id = :run AND number = :number AND response_body = :url)";

const REPLAY: &str = "SELECT id, state, generation FROM work_item WHERE replay_of = :run";

row_struct! {
    /// A genuine callback URL.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Callback {
        /// The tenant of the run that created it.
        pub tenant: TenantName,
        /// The pack of that run.
        pub pack: PackName,
        /// The generation of that run, or of its last replay.
        pub generation: GenerationNumber,
        /// The state of that run, or of its last replay. A replay that no longer has the URL counts as done.
        pub state: WorkState,
        /// Whether the URL has received its request.
        pub is_used: bool,
    }
}

row_struct! {
    /// A later WorkItem of a chain, which is its latest or has failed.
    struct ChainEnd {
        run: WorkItemId,
        first_state: WorkState,
        id: WorkItemId,
        state: WorkState,
        is_replayed: bool,
        is_given_up: bool,
    }
}

/// Why the replay of a chain concerns a WorkItem other than its first. The last variant takes precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TargetReason {
    /// The chain has not ended, so the replay is refused.
    Unfinished,
    /// It has failed and has been replayed. A client that repeats its request after a lost response must find the
    /// replay that it has created, and not start the chain over.
    Replayed,
    /// It has failed, and has not been replayed yet.
    Failed,
    /// It has ended the chain after a failure. Its replay is another run, so it remains the target.
    GivenUp,
}

impl ChainEnd {
    fn reason(&self) -> Option<TargetReason> {
        match self.state {
            WorkState::Dead if self.is_replayed => Some(TargetReason::Replayed),
            WorkState::Dead => Some(TargetReason::Failed),
            WorkState::Done => self.is_given_up.then_some(TargetReason::GivenUp),
            // If the first WorkItem has failed, the chain goes on only because it has been replayed. It then remains
            // the target, so that a repeated request finds that replay.
            _ => (self.first_state != WorkState::Dead).then_some(TargetReason::Unfinished),
        }
    }
}

impl Runs<'_> {
    /// Returns the run that was created together with an Event, as opposed to its replays and timers.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn original_run(self, event: EventId) -> Result<Option<WorkItemId>, StoreError> {
        self.store.query_optional(query!(ORIGINAL_RUN, event)).await
    }

    /// Returns the WorkItem that a request to replay each of `ids` refers to. The ID of a chain stands for the
    /// part of it that has failed. The ID of a later WorkItem stands for that item itself.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn replay_targets(self, ids: &[WorkItemId]) -> Result<HashMap<WorkItemId, WorkItemId>, StoreError> {
        let lookups = Vec::from_iter(BTreeSet::from_iter(ids).into_iter().map(|&id| query!(ENDS_OF_CHAIN, id)));
        let mut ends: Vec<ChainEnd> = self.store.query_all(lookups).await?;
        ends.retain(|end| end.reason().is_some());
        ends.sort_unstable_by_key(|end| (end.reason(), end.id));
        let mut targets = HashMap::<WorkItemId, WorkItemId>::from_iter(ids.iter().map(|&id| (id, id)));
        // For each chain the last entry wins, which after the sort is the one whose reason takes precedence.
        targets.extend(ends.into_iter().map(|end| (end.run, end.id)));
        Ok(targets)
    }

    /// Checks a token against the step that it names. Returns `None` if it is forged, or its run has been deleted.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) while copying a journal that a replay
    /// inherits.
    pub async fn callback(self, token: &CallbackToken) -> Result<Option<Callback>, StoreError> {
        let SignalAddress { name, key } = SignalAddress::for_callback(token);
        let query = query!(CALLBACK, run = token.run, number = token.step, route = name.as_str(), dedup_key = key);
        let row: Option<(Callback, Option<Bytes>)> =
            self.store.query(query).await?.optional(columns!(callback, url))?;
        let Some((mut callback, Some(url))) = row else { return Ok(None) };
        if !CallbackToken::from_url(&String::from_utf8_lossy(&url)).is_ok_and(|issued| issued.matches(token)) {
            return Ok(None);
        }
        // The replay of a failed (`Dead`) run takes over its recorded steps, and so its URLs. The state that matters is
        // therefore that of the last replay.
        let mut run = token.run;
        while callback.state == WorkState::Dead
            && let Some(replay) =
                self.store.query(query!(REPLAY, run)).await?.optional(columns!(id, state, generation))?
        {
            (run, callback.state, callback.generation) = replay;
        }
        if run != token.run {
            // A replay may have replaced the step, so the URL is looked up in its own journal. A long journal is copied
            // to a replay only when it is first read, and that copy must be complete.
            self.store.journals().complete_inheritance(run).await?;
            let has_url: bool = self.store.query_one(query!(HAS_URL, run, number = token.step, url)).await?;
            if !has_url {
                callback.state = WorkState::Done;
            }
        }
        Ok(Some(callback))
    }
}
