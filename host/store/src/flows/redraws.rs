//! Works out which random values an operator's replay must draw anew, and which keys its messages
//! keep. The executor asks before it runs a replay.
//!
//! A replay normally gets the same random values as the run that it replays, its *predecessor*, so that its requests
//! match the journal. But an API may answer the idempotency key of a rejected write with the same error forever. The
//! values that went into such writes must therefore change, and a [`Redraw`] describes them.
//!
//! A step's `completion` is its position in the order in which the flow has received the outcomes, and `started_after`
//! is the number of completions before it was started. A failure counts as *handled* if the flow started a successful
//! step after receiving it, as when it creates a resource after a 404. A replay reuses such a failure from the journal
//! instead of sending the request again, so its values must stay.
//!
//! Nothing is stored for this. The predecessors have ended and are retained with their Event, and outcomes that arrived
//! after a replay was created are ignored. Every execution of the replay therefore gets the same result.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::{EarlierSuccess, ReplayTerms};
use forebay_core::model::keys::spends_key;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::redraw::Redraw;
use forebay_core::model::time::Timestamp;
use forebay_sql::{columns, query, row_struct};

use crate::StoreError;
use crate::handles::Journals;

/// `inherited_steps` is the number of steps that the replay takes over from its predecessor. Only those can show that a
/// failure was handled.
const PREDECESSOR: &str = "
    SELECT replay_of AS id, created_at AS replayed_at,
        CASE WHEN inherited_steps > 0 THEN (
            SELECT max(started_after) FROM step
            WHERE step.work_item_id = work_item.replay_of AND {step_status} < 400
                AND step.number < work_item.inherited_steps AND step.finished_at <= work_item.created_at)
        END AS handled
    FROM work_item WHERE id = :id AND replay_of IS NOT NULL";

const ORIGIN: &str = "SELECT replay_of, created_at FROM work_item WHERE id = :id";

const EXECUTION: &str = "
    SELECT replay_of, allows_repeats, state = {done} AND conclusion = {conclusion_returned} AS has_succeeded, generation,
        output_digest
    FROM work_item WHERE id = :id";

/// Selects the writes that got a 4xx which the flow has not handled. A write with a 5xx may have taken effect, so it
/// keeps its values.
const REFUSED: &str = "
    SELECT number, {step_status} AS status FROM step
    WHERE work_item_id = :id AND is_write = 1 AND {step_status} >= 400 AND step.status < 500
        AND finished_at <= :replayed_at AND (completion IS NULL OR completion >= :handled)
    ORDER BY number";

row_struct! {
    /// The run that a replay repeats.
    struct Predecessor {
        id: WorkItemId,
        replayed_at: Timestamp,
        /// The number of completions that the replay takes over even if they are failures.
        handled: Option<u32>,
    }
}

row_struct! {
    /// A replay, or one of the runs that lead to it.
    struct Execution {
        replay_of: Option<WorkItemId>,
        allows_repeats: bool,
        has_succeeded: bool,
        generation: GenerationNumber,
        output_digest: Option<[u8; 32]>,
    }
}

impl Journals<'_> {
    /// Returns what the run `id` may repeat of the output of its predecessors.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn replay_terms(self, id: WorkItemId) -> Result<ReplayTerms, StoreError> {
        let Some(own): Option<Execution> = self.store.query_optional(query!(EXECUTION, id)).await? else {
            return Ok(ReplayTerms::First);
        };
        if own.allows_repeats {
            return Ok(ReplayTerms::AllowsRepeats);
        }
        let mut predecessors = Vec::new();
        let mut next = own.replay_of;
        while let Some(id) = next {
            let predecessor: Option<Execution> = self.store.query_optional(query!(EXECUTION, id)).await?;
            next = predecessor.as_ref().and_then(|predecessor| predecessor.replay_of);
            predecessors.extend(predecessor);
        }
        let mut terms = ReplayTerms::First;
        for (replays, run) in predecessors.into_iter().rev().enumerate().filter(|(_, run)| run.has_succeeded) {
            // Unless it was allowed to repeat them, a success has itself kept the keys of the one before it.
            let key_replays = match terms {
                ReplayTerms::Follows(earlier) if !run.allows_repeats => earlier.key_replays,
                _ => replays,
            };
            let Execution { generation, output_digest, .. } = run;
            terms = ReplayTerms::Follows(EarlierSuccess { key_replays, generation, output_digest });
        }
        Ok(terms)
    }

    /// Follows the predecessors of the run `id` back to the original run, and returns when that was created. Returns
    /// `None` if any of them has been deleted.
    ///
    /// A write that a replay sends again may have first taken effect as early as that.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn original_created_at(self, mut id: WorkItemId) -> Result<Option<Timestamp>, StoreError> {
        loop {
            let run: Option<(Option<WorkItemId>, Timestamp)> =
                self.store.query(query!(ORIGIN, id)).await?.optional(columns!(replay_of, created_at))?;
            match run {
                Some((Some(predecessor), _)) => id = predecessor,
                Some((None, created_at)) => return Ok(Some(created_at)),
                None => return Ok(None),
            }
        }
    }

    /// Returns one entry for each replay that leads from the original run to the run `id`, in order.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn redraws(self, mut id: WorkItemId) -> Result<Vec<Redraw>, StoreError> {
        let mut redraws = Vec::new();
        while let Some(predecessor) = self.store.query_optional(query!(PREDECESSOR, id)).await? {
            let Predecessor { replayed_at, handled, .. } = predecessor;
            id = predecessor.id;
            redraws.push(self.redraw(id, replayed_at, handled.unwrap_or(0)).await?);
        }
        redraws.reverse();
        Ok(redraws)
    }

    /// Returns what a replay of the run `id` draws anew, if it is created at `replayed_at` and takes over `handled`
    /// completions even if they are failures.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn redraw(self, id: WorkItemId, replayed_at: Timestamp, handled: u32) -> Result<Redraw, StoreError> {
        let refused: Vec<(u32, u16)> =
            self.store.query(query!(REFUSED, id, replayed_at, handled)).await?.all(columns!(number, status))?;
        // Some statuses, such as 409 and 429, say that the API has not looked at the request, or is still processing an
        // earlier attempt. Their keys must stay.
        let rejected = refused.into_iter().filter(|(_, status)| spends_key(*status));
        let rejected = Vec::from_iter(rejected.map(|(number, _)| number));
        let mut redraw = Redraw::default();
        if rejected.is_empty() {
            return Ok(redraw);
        }
        // The first pass includes the values of the rejected writes. The second excludes those that other steps use
        // too, because those steps would no longer match the journal.
        for wants_rejected in [true, false] {
            let mut page = self.step_page(id, 0).await?;
            while let Some(next) = page.last().map(|last| last.number + 1) {
                for step in &page {
                    match (wants_rejected, rejected.binary_search(&step.number).is_ok()) {
                        (true, true) => redraw.include(step.started_after, &step.operation),
                        (false, false) => redraw.exclude(step.started_after, &step.operation),
                        (true, false) | (false, true) => {}
                    }
                }
                page = self.step_page(id, next).await?;
            }
        }
        Ok(redraw)
    }
}
