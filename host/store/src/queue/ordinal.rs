//! The layout of a WorkItem's *ordinal*, which is its integer primary key.
//!
//! The ordinal of an Event's first WorkItem is computed from the Event's own, so either row can be found from the other
//! without an index. Later runs of the Event, which are an operator's replays and timers, have negative ordinals.

use forebay_core::model::work_item::WorkType;
use forebay_sql::codes::Coded as _;

/// Work type of an Event's original WorkItem, the one created by its webhook.
pub(crate) const WORK_TYPE: WorkType = WorkType::ConnectorEvent;

/// A WorkItem's ordinal is its Event's ordinal times this value, plus the work type. The SQL constants `original_item`
/// and `event_items` hard-code this value and the code of [`WORK_TYPE`].
pub(crate) const WORK_TYPES_PER_EVENT: i64 = 16;

/// Returns the ordinal of an Event's WorkItem of the given type.
pub(crate) fn item_ordinal(event: i64, work_type: WorkType) -> i64 {
    event * WORK_TYPES_PER_EVENT + work_type.code()
}

/// Returns `true` if the ordinal belongs to a replay or an action's WorkItem.
pub(crate) fn is_replay(ordinal: i64) -> bool {
    ordinal < 0
}

/// Returns `true` if the ordinal belongs to the WorkItem of a timer, or to a replay of that.
pub(crate) fn is_timer_item(ordinal: i64) -> bool {
    ordinal.rem_euclid(WORK_TYPES_PER_EVENT) == WorkType::WorkflowActionApply.code()
}

#[cfg(test)]
mod tests {
    use super::*;
    use forebay_sql::codes::CONSTANTS;

    #[test]
    fn sql_constants_match_ordinal_layout() {
        let original = format!("event.ordinal * {WORK_TYPES_PER_EVENT} + {}", item_ordinal(0, WORK_TYPE));
        assert!(CONSTANTS.contains(&("original_item", &original)));
        let last = WORK_TYPES_PER_EVENT - 1;
        let items =
            format!("event.ordinal * {WORK_TYPES_PER_EVENT} AND event.ordinal * {WORK_TYPES_PER_EVENT} + {last}");
        assert!(CONSTANTS.contains(&("event_items", &items)));
    }
}
