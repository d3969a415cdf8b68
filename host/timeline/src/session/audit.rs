//! Answers the watchdog's question why a message that is due in SQL has not been sent.
//!
//! The watchdog periodically reads such rows, and sends them to the session, which calls [`verdict`] for each. A
//! message that stays [`Verdict::Unknown`] shows that the shard's index has lost track of it, and makes the watchdog
//! rebuild the index.

use forebay_core::lanes::{BlockReason, Withholding};
use forebay_core::model::message::{MessageEntry, MessageState};
use forebay_core::model::time::Timestamp;

use super::queues::Queues;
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
    // The index contradicts the row in three cases. A `publishing` row must have a claim, and this one has none. A
    // different generation means that the index has missed a reschedule or a resend. And an entry may be due later than
    // its row only by a postponement, a bounded wait that the host imposes without storing it in SQL. It may well be
    // due earlier, because an index that was restored from an older copy learns of past attempts lazily.
    if row.state == MessageState::Publishing
        || entry.generation != row.generation
        || entry.eligible_at > row.eligible_at.max(now + Withholding::DELAY_MAX)
    {
        return Ok(Verdict::Unknown);
    }
    // Both are good reasons not to send: the message is too close to its expiry, or it is postponed.
    if entry.state == EntryState::Expiring || entry.eligible_at > row.eligible_at.max(now) {
        return Ok(Verdict::Blocked);
    }
    let reason = blocked.or(queues.schedule.block_reason(entry.lane, now));
    // An ordered lane sends nothing past its first message, the *head*. If that is not due, it is named, so that the
    // watchdog can check in SQL that it is really unfinished. This also applies to a `Recovering` lane, whose restored
    // entries have yet to be compared with SQL, because that happens only once its head is due.
    if entry.order.is_some()
        && matches!(reason, None | Some(BlockReason::Recovering))
        && let Some(head) = queues.index.head_id(&entry)?
        && queues.index.entry(head)?.is_some_and(|head| head.eligible_at > now)
    {
        return Ok(Verdict::Behind(head));
    }
    Ok(if reason.is_some() { Verdict::Blocked } else { Verdict::Ready })
}
