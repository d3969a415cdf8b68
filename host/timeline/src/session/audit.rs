//! Answers the watchdog's question why a message that is due in SQL has not been sent.
//!
//! The watchdog periodically reads such rows, and sends them to the session (the shard's event loop), which calls
//! [`verdict`] for each. A message that stays [`Verdict::Unknown`] shows that the shard's index has lost track of it,
//! and makes the watchdog rebuild the index.

use forebay_core::lanes::BlockReason;
use forebay_core::model::message::{MessageEntry, MessageState};
use forebay_core::model::time::Timestamp;

use super::queues::Queues;
use crate::claims::POSTPONEMENT_MAX;
use crate::database::IndexError;
use crate::request::Verdict;
use crate::values::EntryState;

/// Judges one message. `blocked` applies to the entire shard.
pub(super) fn verdict(
    queues: &mut Queues,
    row: &MessageEntry,
    blocked: Option<BlockReason>,
    now: Timestamp,
) -> Result<Verdict, IndexError> {
    let Some(entry) = queues.index.entry(row.id)? else { return Ok(Verdict::Unknown) };
    if queues.claims.contains(&entry.claim_key()) {
        return Ok(Verdict::Claimed);
    }
    // An entry may be due earlier than its row, because a restored index learns of past outcomes lazily. It may be due
    // later only by a postponement, which is not stored in SQL.
    if row.state == MessageState::Publishing
        || entry.generation != row.generation
        || entry.eligible_at > row.eligible_at.max(now + POSTPONEMENT_MAX)
    {
        return Ok(Verdict::Unknown);
    }
    if entry.state == EntryState::Expiring || entry.eligible_at > row.eligible_at.max(now) {
        return Ok(Verdict::Blocked);
    }
    let reason = blocked.or(queues.schedule.block_reason(entry.lane, now));
    // A restored lane counts as recovering until it is reconciled with SQL, which happens only once its head is due.
    // Until then, the message really waits for that head.
    if entry.order.is_some()
        && matches!(reason, None | Some(BlockReason::Recovering))
        && let Some(head) = queues.index.head_id(&entry)?
        && queues.index.entry(head)?.is_some_and(|head| head.eligible_at > now)
    {
        return Ok(Verdict::Behind(head));
    }
    Ok(if reason.is_some() { Verdict::Blocked } else { Verdict::Ready })
}
