//! Records the runs that continue in a successor, in the order of their commits. A list of runs uses that order to tell
//! which of them its first page could see.
//!
//! Times and ordinals cannot tell, because a server commits transactions in another order than they are dated and
//! numbered. A transaction that continues runs therefore increments a counter, whose row stays locked until it commits.
//! Whoever reads a counter thus sees exactly the commits up to that number.
//!
//! The increment is sent together with the commit. There are several counters, called *stripes*, so that few commits
//! wait for each other.

use forebay_core::model::ids::EventId;
use forebay_sql::{Connection, query};

/// Number of counters. A cursor contains all of them, so they cannot be as many as the write connections.
pub(crate) const STRIPES: usize = 8;

const INSERT: &str = "INSERT INTO continuation (ordinal, event_id, successor_event, stripe, number) VALUES {batch}";

const INCREMENT: &str =
    "INSERT INTO mark (name, value) VALUES (:name, 1) ON CONFLICT (name) DO UPDATE SET value = mark.value + 1";

const SET_NUMBER: &str = "
    UPDATE continuation {index:PRIMARY} SET number = (SELECT value FROM mark WHERE name = :name)
    FROM {batch} WHERE ordinal = :ordinal";

/// A WorkItem that has continued.
pub(crate) struct Continuation {
    pub(crate) ordinal: i64,
    pub(crate) event_id: EventId,
    pub(crate) successor_event: EventId,
}

/// Returns the name of a stripe's row in `mark`, which is missing until its first commit.
pub(crate) fn counter_name(stripe: usize) -> String {
    format!("continuations_{stripe}")
}

/// Stores `continuations` under the next number of the stripe that `choice` maps to. The transaction must not wait for
/// any lock afterwards.
pub(super) fn write(connection: &mut Connection<'_>, continuations: &[Continuation], choice: i64) {
    if continuations.is_empty() {
        return;
    }
    let stripe = choice.rem_euclid(STRIPES as i64) as usize;
    let name = &counter_name(stripe)[..];
    connection.buffer(continuations.iter().map(|&Continuation { ordinal, event_id, successor_event }| {
        query!(INSERT, ordinal, event_id, successor_event, stripe, number = 0_i64)
    }));
    connection.buffer(query!(INCREMENT, name));
    connection.buffer(continuations.iter().map(|&Continuation { ordinal, .. }| query!(SET_NUMBER, name, ordinal)));
}
