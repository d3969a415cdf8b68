//! Integer codes for enum columns, and named fragments of SQL, both of which statements use as `{placeholders}`.
//!
//! In a statement, `state = {ready}` stands for `state = 1`, and `{is_latest}` for the condition of that name in
//! [`CONSTANTS`]. An unknown name is a compile error. The codes are stored in the database, so they must never change.
//!
//! The fragments refer to the store's main tables:
//!
//! - An `event` is a stored input, such as a webhook. Its `receipt` is the request that brought it.
//! - A `work_item` (WorkItem) is the queue row of one execution of a run. A long run can continue in a successor, and
//!   an operator can replay a run, each of which is another WorkItem.
//! - A `step` is an operation of a run, such as a request or a sleep.
//! - A `message` is a queued outgoing request or timer, which may belong to a step.

use forebay_core::model::blob::BlobState;
use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::lane::LaneKind;
use forebay_core::model::message::{MessageKind, MessageState};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::record::RecordKind;
use forebay_core::model::step::StepKind;
use forebay_core::model::work_item::{Conclusion, WorkState, WorkType};

use crate::error::{SqlError, corrupt};
use crate::row::Column;
use crate::values::{Kind, Nullable, Value};

/// An enum that is stored as an integer.
pub trait Coded {
    /// Returns the stored code.
    fn code(self) -> i64;
}

/// Implements encoding and decoding for each enum, and makes its variants' names placeholders.
macro_rules! codes {
    ($($type:ident, $label:literal { $($variant:ident, $name:literal = $number:literal;)+ })+) => {
        $(
            impl Coded for $type {
                fn code(self) -> i64 {
                    match self {
                        $($type::$variant => $number,)+
                    }
                }
            }

            impl From<$type> for Value {
                fn from(value: $type) -> Self {
                    Value::Integer(value.code())
                }
            }

            impl Nullable for $type {
                const KIND: Kind = Kind::Integer;
            }

            impl Column for $type {
                type Stored<'r> = i64;

                fn from_stored(code: i64) -> Result<Self, SqlError> {
                    match code {
                        $($number => Ok($type::$variant),)+
                        _ => Err(corrupt($label, code)),
                    }
                }
            }
        )+

        pub(crate) const CODES: &[(&str, &str)] = &[$($(($name, stringify!($number)),)+)+];
    };
}

codes! {
    WorkState, "work item state" {
        // Negative, so that `state < {done}` selects all unfinished items.
        Waiting, "waiting" = -1;
        Blocked, "blocked" = 0;
        Ready, "ready" = 1;
        Delayed, "delayed" = 2;
        Processing, "processing" = 3;
        Done, "done" = 4;
        Dead, "dead" = 5;
    }
    RunOrigin, "origin" {
        Route, "origin_route" = 0;
        App, "origin_app" = 1;
        Api, "origin_api" = 2;
        Schedule, "origin_schedule" = 3;
        Timer, "origin_timer" = 4;
        Child, "origin_child" = 5;
        Successor, "origin_successor" = 6;
        Connection, "origin_connection" = 7;
        Replay, "origin_replay" = 8;
    }
    Conclusion, "conclusion" {
        Returned, "conclusion_returned" = 0;
        Ignored, "conclusion_ignored" = 1;
        Cancelled, "conclusion_cancelled" = 2;
        Signal, "conclusion_signal" = 3;
    }
    WorkType, "work type" {
        ConnectorEvent, "connector_event" = 1;
        WorkflowActionApply, "workflow_action_apply" = 2;
    }
    QueueClass, "queue class" {
        Interactive, "interactive" = 0;
        Default, "default" = 1;
        Bulk, "bulk" = 2;
    }
    Cancellation, "cancellation" {
        None, "cancellation_none" = 0;
        Requested, "cancellation_requested" = 1;
        Completed, "cancellation_completed" = 2;
    }
    RecordKind, "record kind" {
        Shared, "record_shared" = 0;
        State, "record_state" = 1;
        Deleted, "record_deleted" = 2;
    }
    StepKind, "step kind" {
        Request, "step_request" = 0;
        Sleep, "step_sleep" = 1;
        Wait, "step_wait" = 2;
        Callback, "step_callback" = 3;
        Start, "step_start" = 4;
        Call, "step_call" = 5;
        Signal, "step_signal" = 6;
        Respond, "step_respond" = 7;
        Records, "step_records" = 8;
        Timer, "step_timer" = 9;
        Continue, "step_continue" = 10;
    }
    BlobState, "blob state" {
        Writing, "blob_writing" = 0;
        Stored, "blob_stored" = 1;
        Discarded, "blob_discarded" = 2;
    }
    LaneKind, "lane kind" {
        Source, "source_lane" = 1;
        Route, "route_lane" = 2;
        Projection, "projection_lane" = 3;
    }
    MessageKind, "message kind" {
        Message, "kind_message" = 0;
        Request, "kind_request" = 1;
        Timer, "kind_timer" = 2;
    }
    MessageState, "message state" {
        Scheduled, "message_scheduled" = 0;
        Publishing, "message_publishing" = 1;
        RetryWait, "message_retry_wait" = 2;
        Uncertain, "message_uncertain" = 3;
        Published, "message_published" = 4;
        Cancelled, "message_cancelled" = 5;
        Expired, "message_expired" = 6;
        Dead, "message_dead" = 7;
        HandedOff, "message_handed_off" = 8;
    }
}

/// The lowest `sort_key` of a WorkItem that is held until an operator releases it, as after a restore. The `sort_key`
/// of a delayed item is its due time, so a hold is simply a delay until the year 9892 or later.
pub const HELD_FROM: i64 = 250_000_000_000_000;

/// The `failing_since` of a step's request that is stuck although it is not being retried, because it is held or cannot
/// be sent. It puts the request into the index of the failing ones, where `failing_since < {held_from}` tells them
/// apart. The margin allows for the shift by a clock jump.
pub const NOT_RETRIED: i64 = HELD_FROM + 3_000_000_000_000;

/// The `failing_since` of a pending message that a rewind has brought back, while it awaits an operator's release. Like
/// [`NOT_RETRIED`], it puts the message into the index of the failing ones, where the release finds it. No clock jump
/// shifts it.
pub const AWAITING_RELEASE: i64 = HELD_FROM + 1;

/// Named fragments of SQL, which may contain placeholders themselves.
///
/// Some of them are the predicates of partial indexes, which SQLite uses only if a query repeats the predicate
/// verbatim.
pub const CONSTANTS: &[(&str, &str)] = &[
    // States in which a WorkItem is claimable, now or once its delay or lease expires.
    ("claimable", "1, 2, 3"),
    ("any_work_type", "1, 2"),
    // The `work_type` of the counters of WorkItems that are no longer the latest of their runs.
    ("replaced_items", "0"),
    ("held_from", "250000000000000"),
    ("awaiting_release", "250000000000001"),
    // Whether a row of `message` awaits the release of restored work. See `AWAITING_RELEASE`.
    ("awaits_release", "(coalesce(message.failing_since, 0) = {awaiting_release})"),
    // A large body is stored in parts. The ID of the first is the ordinal of its Event or message times this, which
    // leaves room for the others. See `body`.
    ("body_parts", "4096"),
    ("any_class", "0, 1, 2"),
    // Message states that need an operator's attention: uncertain whether it has arrived, and failed.
    ("message_needs_attention", "3, 7"),
    // Whether a row of `work_item` belongs to an inactive generation of a pack that moves unstarted runs to the active
    // one.
    (
        "is_outdated",
        "(SELECT count(*) FROM pack WHERE pack.name = work_item.pack AND pack.moves_runs = 1 \
            AND pack.active_generation <> work_item.generation)",
    ),
    // Whether a row of `generation` has a claimable WorkItem. The `LIMIT` keeps the subquery from being materialized.
    (
        "has_claimable",
        "((SELECT work_item.ordinal FROM work_item \
            WHERE work_item.pack = generation.pack AND work_item.work_type IN ({any_work_type}) \
                AND work_item.generation = generation.number AND work_item.state IN ({claimable}) LIMIT 1) IS NOT NULL)",
    ),
    // The columns of `work_item` that make up a `Kinship`, which relates it to its run's other executions and to the
    // runs that have started it.
    (
        "kinship",
        "work_item.chain_id, work_item.parent_id, work_item.parent_step, work_item.lineage, work_item.ancestry, \
            work_item.shielded_depth, work_item.blob_group_id",
    ),
    // The columns of an `EventOrdering`, from `event`, its `receipt` and its `original` (first) WorkItem. They say
    // which runs the Event's runs queue behind, and whether a later Event may supersede them. A successor's Event has a
    // `chain_route`, so that it keeps the ordering of the route on which its run began.
    (
        "event_ordering",
        "coalesce(event.chain_route, event.route) AS lane_route, event.source_key, \
            coalesce(receipt.in_route_lane, 0) AS in_route_lane, original.coalesces IS NOT NULL AS is_coalesced, \
            original.projection_key IS NOT NULL AS is_projected",
    ),
    // The new value of `step.changed_epoch`: the run's epoch, which each claim increments. It lets a host that has kept
    // a waiting run in memory find the steps that have changed since. The first page of a journal, 256 steps, is always
    // read, and so needs no index entries unless a step was retried.
    (
        "changed_epoch",
        "(CASE WHEN step.number >= 256 OR step.retries > 0 THEN \
            (SELECT epoch FROM work_item WHERE work_item.id = step.work_item_id) END)",
    ),
    // The status of a row of `step` that a replay goes by. See `StepResponse::counts_as`.
    ("step_status", "coalesce(step.counts_as, step.status)"),
    // Whether a row of `step` is a write that has, or may have, taken effect, so that a replay must not repeat it
    // unasked. A response that was `too_large` still shows that the request arrived. A step that starts or calls a
    // child run has taken effect even if the child has failed, unless the host has refused the step. The texts are
    // those of `core::model::journal::repeats`.
    (
        "has_written",
        "(is_write = 1 AND ({step_status} < 400 OR (status >= 500 AND status NOT IN (503, 529)) \
            OR coalesce(error_kind, '') IN ('uncertain', 'too_large') \
            OR substr(coalesce(error, ''), 1, 32) = 'nobody resolved the held request' \
            OR coalesce(error, '') = 'the flow aborted the request, which may have taken effect' \
            OR kind IN ({step_start}, {step_call}) AND coalesce(error_kind, '') <> 'refused'))",
    ),
    // The size of the body of a `step`. See `store::flows::request_parts`.
    ("request_bytes", "coalesce(parts_bytes, length(request_body))"),
    // The start of the first failed attempt of a `message` that is being retried. See `NOT_RETRIED`.
    ("retried_since", "(CASE WHEN failing_since < {held_from} THEN failing_since END)"),
    // Whether a row of `work_item` is a child for which its parent still waits.
    (
        "is_awaited",
        "((SELECT step.number FROM step WHERE step.work_item_id = work_item.parent_id \
            AND step.number = work_item.parent_step AND step.finished_at IS NULL) IS NOT NULL)",
    ),
    // Whether a run is blocked in one of the ordering lanes of a row of `work_item`.
    (
        "has_followers",
        "((SELECT behind.ordinal FROM work_item AS behind \
                WHERE behind.waiting_source = work_item.source_lane_id LIMIT 1) IS NOT NULL \
            OR (SELECT behind.ordinal FROM work_item AS behind \
                WHERE behind.waiting_route = work_item.route_lane_id LIMIT 1) IS NOT NULL)",
    ),
    // The `MessageKind` of a row of `message`. `step` is null unless the message belongs to a step, and has the bit 4
    // if it is that step's timer. See `encodings` for the other bits.
    (
        "message_kind",
        "(CASE WHEN message.step IS NULL THEN {kind_message} WHEN (message.step & 4) = 0 THEN {kind_request} \
            ELSE {kind_timer} END)",
    ),
    // The columns of `message` from which a `MessageEntry` is decoded.
    (
        "message_entry",
        "message.id, seq, event_id, work_item_id, tenant, destination, state, message.generation, attempt, due_at, \
            eligible_at, expire_at, bytes, ordering_key, coalesce(lane_seq, seq) AS lane_seq, step, \
            message.queue_class, is_read, head_start_ms, message.admitted_epoch, message.connection_number, \
            {awaits_release} AS awaits_release",
    ),
    // A message has its own type, or else that of its Event.
    (
        "message_type",
        "coalesce(message.event_type, (SELECT event.event_type FROM event WHERE event.id = message.event_id))",
    ),
    // The name of the `RunStatus` of a row of `work_item`, which may be missing. A delay that never ends is a hold.
    // A run that waits for its steps shows as retrying if one of their requests has failed and awaits another attempt.
    (
        "run_status",
        "(CASE WHEN work_item.state = {dead} THEN 'failed' \
            WHEN work_item.conclusion = {conclusion_cancelled} THEN 'cancelled' \
            WHEN work_item.conclusion = {conclusion_ignored} THEN 'ignored' \
            WHEN work_item.state = {done} THEN 'succeeded' \
            WHEN work_item.cancellation <> {cancellation_none} THEN 'cancelling' \
            WHEN work_item.state = {processing} THEN 'running' \
            WHEN work_item.state = {waiting} THEN coalesce(( \
                SELECT 'retrying' FROM message AS failing {indexed_by:message_failing_event} \
                WHERE failing.failing_event = work_item.event_id AND failing.work_item_id = work_item.id \
                    AND failing.failing_since < {held_from} LIMIT 1 \
            ), 'waiting') \
            WHEN work_item.state = {delayed} AND work_item.sort_key < {held_from} THEN 'retrying' \
            ELSE 'queued' END)",
    ),
    // Whether a `work_item` is the latest execution of its run: it has no successor, and has not failed and then been
    // replayed. Replaying one that is done begins another run, so that one stays the latest of its own.
    ("is_latest", "(work_item.is_continued = 0 AND (work_item.state <> {dead} OR work_item.replayed_at IS NULL))"),
    // The ordinal of an Event's original WorkItem, and the ordinal range across all work types. A WorkItem's ordinal is
    // 16 times its Event's, plus the code of its work type, so it is found without an index. See `queue::ordinal`.
    ("original_item", "event.ordinal * 16 + 1"),
    ("event_items", "event.ordinal * 16 AND event.ordinal * 16 + 15"),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn join_codes<T: Coded>(values: impl IntoIterator<Item = T>) -> String {
        values.into_iter().map(|value| value.code().to_string()).collect::<Vec<_>>().join(", ")
    }

    fn constant(name: &str) -> &str {
        CONSTANTS.iter().find(|(known, _)| *known == name).unwrap().1
    }

    fn read<T: for<'r> Column<Stored<'r> = i64>>(code: i64) -> Option<T> {
        T::from_stored(code).ok()
    }

    #[test]
    fn codes_round_trip() {
        for state in WorkState::ALL {
            assert_eq!(read(state.code()), Some(state));
        }
        for class in QueueClass::ALL {
            assert_eq!(read(class.code()), Some(class));
        }
        for state in MessageState::ALL {
            assert_eq!(read(state.code()), Some(state));
        }
        assert_eq!((read::<WorkState>(6), read::<QueueClass>(3), read::<MessageState>(9)), (None, None, None));
        assert_eq!((read::<WorkType>(0), read::<WorkType>(3)), (None, None));
        assert_eq!((read::<LaneKind>(0), read::<LaneKind>(4)), (None, None));
    }

    #[test]
    fn lists_match_their_enums() {
        assert_eq!(constant("claimable"), join_codes([WorkState::Ready, WorkState::Delayed, WorkState::Processing]));
        assert_eq!(constant("any_work_type"), join_codes([WorkType::ConnectorEvent, WorkType::WorkflowActionApply]));
        assert_eq!(constant("held_from"), HELD_FROM.to_string());
        assert_eq!(constant("awaiting_release"), AWAITING_RELEASE.to_string());
        assert_eq!(constant("any_class"), join_codes(QueueClass::ALL));
        assert_eq!(constant("message_needs_attention"), join_codes([MessageState::Uncertain, MessageState::Dead]));
    }

    #[test]
    fn placeholder_names_are_unique() {
        let mut names: Vec<&str> = CODES.iter().chain(CONSTANTS).map(|(name, _)| *name).collect();
        names.sort_unstable();
        assert!(names.windows(2).all(|pair| pair[0] != pair[1]), "{names:?}");
    }
}
