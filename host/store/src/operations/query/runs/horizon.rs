//! Keeps a run at one position while a caller pages through a list, although it may continue meanwhile.
//!
//! The cursor has the counters of `transaction::continuations` as of the first page. All pages ignore the continuations
//! with higher numbers: such a run is listed at the Event of the predecessor, and not at that of the successor.

use std::collections::BTreeSet;

use forebay_core::model::ids::EventId;
use forebay_sql::{Connection, Query, SqlError, columns, query};

use crate::commit::transaction::continuations::{STRIPES, counter_name};
use crate::operations::query::scan::LOOKUP_ROWS_MAX;

/// Size of an encoded [`Horizon`].
pub(super) const ENCODED_BYTES: usize = 8 * STRIPES;

/// It is one statement, so that a horizon never includes a continuation without the earlier ones of its run.
const COUNTERS: &str = "SELECT :stripe AS stripe, value FROM {batch} {join} mark {index:PRIMARY} ON name = :name";

const BY_SUCCESSOR: &str = "
    SELECT successor_event, stripe, number
    FROM {batch} {join} continuation {indexed_by:continuation_by_successor} ON successor_event = :id";

const LATER_PREDECESSORS: &str = "
    SELECT event_id AS id FROM continuation {indexed_by:continuation_by_commit}
    WHERE stripe = :stripe AND number > :number ORDER BY number LIMIT :limit {union_all}";

/// The continuations that the first page of a list could see, as the last number of each stripe.
#[derive(Clone, Copy)]
pub(super) struct Horizon([i64; STRIPES]);

impl Horizon {
    pub(super) async fn read(connection: &mut Connection<'_>) -> Result<Self, SqlError> {
        let lookups = Vec::from_iter((0..STRIPES).map(|stripe| query!(COUNTERS, stripe, name = counter_name(stripe))));
        let counters: Vec<(u32, i64)> = connection.query(lookups).await?.all(columns!(stripe, value))?;
        let mut numbers = [0; STRIPES];
        for (stripe, number) in counters {
            numbers[stripe as usize] = number;
        }
        Ok(Self(numbers))
    }

    /// Returns `true` if this commit came after the first page.
    pub(super) fn precedes(&self, stripe: u32, number: i64) -> bool {
        self.0.get(stripe as usize).is_some_and(|&last| last < number)
    }

    /// Returns `events` without those in which runs have continued since the first page.
    pub(super) async fn without_later_successors(
        &self,
        connection: &mut Connection<'_>,
        mut events: BTreeSet<EventId>,
    ) -> Result<BTreeSet<EventId>, SqlError> {
        let lookups = Vec::from_iter(events.iter().map(|&id| query!(BY_SUCCESSOR, id)));
        let successors: Vec<(EventId, u32, i64)> =
            connection.query(lookups).await?.all(columns!(successor_event, stripe, number))?;
        for (event, stripe, number) in successors {
            if self.precedes(stripe, number) {
                events.remove(&event);
            }
        }
        Ok(events)
    }

    /// Selects the Events from which runs have continued since the first page.
    pub(super) fn later_predecessors(self) -> impl Iterator<Item = Query> {
        let counters = self.0.into_iter().enumerate();
        counters.map(|(stripe, number)| query!(LATER_PREDECESSORS, stripe, number, limit = LOOKUP_ROWS_MAX))
    }

    pub(super) fn encode(&self) -> [u8; ENCODED_BYTES] {
        std::array::from_fn(|index| self.0[index / 8].to_be_bytes()[index % 8])
    }

    pub(super) fn decode(bytes: [u8; ENCODED_BYTES]) -> Self {
        Self(std::array::from_fn(|stripe| i64::from_be_bytes(bytes.as_chunks::<8>().0[stripe])))
    }
}
