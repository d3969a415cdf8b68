//! Integer codes for enum columns, and symbolic names for them in SQL.
//!
//! [`sql!`] expands `state = {ready}` to `state = 1` at compile time. An unknown name is a compile error.

use forebay_core::model::lane::LaneKind;
use forebay_core::model::message::MessageState;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::work_item::{WorkState, WorkType};

use super::row::{Column, corrupt};
use super::template::{INDEX_HINT, PLACEHOLDERS};
use super::values::{Kind, Nullable, Value};

/// An enum that is stored as an integer.
pub(crate) trait Coded {
    /// Returns the stored code.
    fn code(self) -> i64;
}

/// Implements encoding and decoding for each enum, and registers its variants' names with [`sql!`].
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

                fn from_stored(code: i64) -> Result<Self, sqlx::Error> {
                    match code {
                        $($number => Ok($type::$variant),)+
                        _ => Err(corrupt($label, code)),
                    }
                }
            }
        )+

        const CODES: &[(&str, &str)] = &[$($(($name, stringify!($number)),)+)+];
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
    WorkType, "work type" {
        ConnectorEvent, "connector_event" = 1;
        WorkflowActionApply, "workflow_action_apply" = 2;
    }
    QueueClass, "queue class" {
        Interactive, "interactive" = 0;
        Default, "default" = 1;
        Bulk, "bulk" = 2;
    }
    LaneKind, "lane kind" {
        Source, "source_lane" = 1;
        Route, "route_lane" = 2;
        Projection, "projection_lane" = 3;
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

/// Named SQL fragments. SQLite only uses a partial index if the query repeats its predicate verbatim.
const FRAGMENTS: &[(&str, &str)] = &[
    // States in which a WorkItem is claimable, now or once its delay or lease expires.
    ("claimable", "1, 2, 3"),
    ("any_work_type", "1, 2"),
    // The id of a body's first part is its owner's ordinal times this. See `body`.
    ("body_parts", "4096"),
    ("any_class", "0, 1, 2"),
    // Message states that need an operator's attention.
    ("message_needs_attention", "3, 7"),
    // The columns from which a `MessageEntry` is decoded.
    (
        "message_entry",
        "message.id, message.seq, message.event_id, message.work_item_id, message.tenant, message.destination, \
         message.state, message.generation, message.attempt, message.due_at, message.eligible_at, message.expire_at, \
         message.bytes, message.ordering_key, coalesce(message.lane_seq, message.seq) AS lane_seq, message.step",
    ),
    // The message's own type, or else that of its Event.
    (
        "message_type",
        "coalesce(message.event_type, (SELECT event.event_type FROM event WHERE event.id = message.event_id))",
    ),
    // The ordinal of an Event's original WorkItem, and the ordinal range across all work types. See `materialize`.
    ("original_item", "event.ordinal * 16 + 1"),
    ("event_items", "event.ordinal * 16 AND event.ordinal * 16 + 15"),
    // The Event was given to legacy workers, and has no WorkItem on purpose. See `compat`.
    (
        "awaits_backfill",
        "EXISTS (SELECT 1 FROM legacy_event WHERE legacy_event.ordinal = event.ordinal AND legacy_event.mirror = 'none')",
    ),
];

/// Returns the SQL for the placeholder `{name}`.
pub(crate) const fn constant(name: &str) -> Option<&'static str> {
    let mut index = 0;
    while index < CODES.len() + FRAGMENTS.len() {
        let (known, sql) = if index < CODES.len() { CODES[index] } else { FRAGMENTS[index - CODES.len()] };
        if super::syntax::equals(known, name) {
            return Some(sql);
        }
        index += 1;
    }
    None
}

/// Expands `{name}` placeholders in an SQL string at compile time.
macro_rules! sql {
    ($template:expr $(,)?) => {{
        const TEMPLATE: &str = $template;
        const BYTES: [u8; $crate::engine::codes::expanded_len(TEMPLATE)] = $crate::engine::codes::expand(TEMPLATE);
        const TEXT: &str = match std::str::from_utf8(&BYTES) {
            Ok(text) => text,
            Err(_) => panic!("expanded SQL must be valid UTF-8"),
        };
        TEXT
    }};
}
pub(crate) use sql;

/// Returns the length of the expanded template in bytes.
pub(crate) const fn expanded_len(template: &str) -> usize {
    let template = template.as_bytes();
    let (mut index, mut length) = (0, 0);
    while index < template.len() {
        if starts_code(template, index) {
            let end = placeholder_end(template, index);
            length += lookup(template, index + 1, end).len();
            index = end + 1;
        } else {
            length += 1;
            index += 1;
        }
    }
    length
}

/// Expands the placeholders in `template`. `N` must be its [`expanded_len`].
pub(crate) const fn expand<const N: usize>(template: &str) -> [u8; N] {
    let template = template.as_bytes();
    let mut output = [0; N];
    let (mut index, mut length) = (0, 0);
    while index < template.len() {
        if starts_code(template, index) {
            let end = placeholder_end(template, index);
            let code = lookup(template, index + 1, end).as_bytes();
            let mut copied = 0;
            while copied < code.len() {
                output[length] = code[copied];
                length += 1;
                copied += 1;
            }
            index = end + 1;
        } else {
            output[length] = template[index];
            length += 1;
            index += 1;
        }
    }
    output
}

/// Returns `true` if a placeholder starts at `index` and does not depend on the engine.
const fn starts_code(template: &[u8], index: usize) -> bool {
    if template[index] != b'{' {
        return false;
    }
    let (end, mut row) = (placeholder_end(template, index), 0);
    while row < PLACEHOLDERS.len() && !name_matches(template, index + 1, end, PLACEHOLDERS[row].as_bytes()) {
        row += 1;
    }
    let hint_end = index + 1 + INDEX_HINT.len();
    row == PLACEHOLDERS.len() && !(hint_end < end && name_matches(template, index + 1, hint_end, INDEX_HINT.as_bytes()))
}

/// Returns the index of the brace that closes the placeholder at `index`.
const fn placeholder_end(template: &[u8], index: usize) -> usize {
    let mut end = index;
    while template[end] != b'}' {
        end += 1;
        assert!(end < template.len(), "unclosed placeholder in SQL template");
    }
    end
}

/// Returns the expansion of the name at `template[start..end]`.
const fn lookup(template: &[u8], start: usize, end: usize) -> &'static str {
    let tables = [CODES, FRAGMENTS];
    let mut table = 0;
    while table < tables.len() {
        let mut row = 0;
        while row < tables[table].len() {
            let (name, code) = tables[table][row];
            if name_matches(template, start, end, name.as_bytes()) {
                return code;
            }
            row += 1;
        }
        table += 1;
    }
    panic!("unknown placeholder in SQL template")
}

const fn name_matches(template: &[u8], start: usize, end: usize, name: &[u8]) -> bool {
    if end - start != name.len() {
        return false;
    }
    let mut index = 0;
    while index < name.len() {
        if template[start + index] != name[index] {
            return false;
        }
        index += 1;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn join_codes<T: Coded>(values: impl IntoIterator<Item = T>) -> String {
        values.into_iter().map(|value| value.code().to_string()).collect::<Vec<_>>().join(", ")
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
    fn sql_macro_expands_placeholders() {
        assert_eq!(sql!("state = {ready} AND x < {message_handed_off}"), "state = 1 AND x < 8");
        assert_eq!(sql!("SELECT 1"), "SELECT 1");
        assert_eq!(sql!("{claimable}"), join_codes([WorkState::Ready, WorkState::Delayed, WorkState::Processing]));
        assert_eq!(sql!("{any_work_type}"), join_codes([WorkType::ConnectorEvent, WorkType::WorkflowActionApply]));
        assert_eq!(sql!("{any_class}"), join_codes(QueueClass::ALL));
        assert_eq!(sql!("{message_needs_attention}"), join_codes([MessageState::Uncertain, MessageState::Dead]));
    }

    #[test]
    fn placeholder_names_are_unique() {
        let mut names: Vec<&str> = CODES.iter().chain(FRAGMENTS).map(|(name, _)| *name).collect();
        names.extend(PLACEHOLDERS);
        names.sort_unstable();
        assert!(names.windows(2).all(|pair| pair[0] != pair[1]), "{names:?}");
    }
}
