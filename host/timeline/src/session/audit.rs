//! Tells the watchdog what the session makes of messages that are due in SQL.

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
    // An entry may be due before its row, because outcomes are reconciled lazily, but never after it, unless it
    // has been postponed, which only the index knows.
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
    // A lane is reconciled only once its head is due, so until then it waits for that head and not for its recovery.
    if entry.order.is_some()
        && matches!(reason, None | Some(BlockReason::Recovering))
        && let Some(head) = queues.index.head_id(&entry)?
        && queues.index.entry(head)?.is_some_and(|head| head.eligible_at > now)
    {
        return Ok(Verdict::Behind(head));
    }
    Ok(if reason.is_some() { Verdict::Blocked } else { Verdict::Ready })
}
