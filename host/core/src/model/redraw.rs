//! Decides which random values an operator's replay of a run draws anew.
//!
//! In a *replay*, an operator executes a run again, usually after a failure. It inherits the original run's journal,
//! and sends again the writes that an API had rejected with a 4xx status.
//!
//! The store builds a [`Redraw`] from the original run's journal, and the guest's source of randomness consults it for
//! each value. A *mark* is the first eight hexadecimal digits of a number in a request.
//!
//! A replay normally draws the same values as the original run, or its requests would not match the journal. But an API
//! answers the idempotency key of a rejected request with the stored error, so a random key of such a request must
//! change. The host cannot see how a guest uses a value, so it assumes that one belongs to a rejected write if:
//!
//! - It was drawn in the segment that started the write, and that segment started nothing else but sleeps, or
//! - The write contains it in hexadecimal or as a UUID, and no other step does.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::step::{Operation, StepKind};

/// Maximum number of marks. Each one can match a value by chance.
const MARKS_MAX: usize = 4_096;

/// The values that one replay draws anew.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Redraw {
    /// Segments whose values are all drawn anew. Each is identified by the number of step results that the guest had
    /// received before it.
    segments: BTreeSet<u32>,
    /// The marks that occur only in rejected writes. See [`marks`].
    marks: BTreeSet<u32>,
}

impl Redraw {
    /// Includes the values of a rejected write, which was started in `segment`.
    pub fn include(&mut self, segment: u32, operation: &Operation) {
        self.segments.insert(segment);
        self.marks.extend(marks(operation).take(MARKS_MAX - self.marks.len()));
    }

    /// Excludes the values of any other step, which must stay the same for that step to match the journal. This must
    /// follow all calls of [`Self::include`].
    pub fn exclude(&mut self, segment: u32, operation: &Operation) {
        if !matches!(operation.kind(), StepKind::Sleep | StepKind::Timer) {
            self.segments.remove(&segment);
        }
        for mark in marks(operation) {
            self.marks.remove(&mark);
        }
    }

    /// Returns `true` if the replay must get another value than the one that the previous execution drew in `segment`.
    pub fn covers(&self, segment: u32, value: &[u8]) -> bool {
        // The text of a value begins with its first bytes, or with its last ones if it is read as a little-endian
        // number, as Rust's `uuid` does.
        let ends =
            [value.first_chunk().copied().map(u32::from_be_bytes), value.last_chunk().copied().map(u32::from_le_bytes)];
        self.segments.contains(&segment) || ends.into_iter().flatten().any(|mark| self.marks.contains(&mark))
    }
}

/// Returns the first eight digits of each hexadecimal number in an operation, which are also the first group of a UUID.
fn marks(operation: &Operation) -> impl Iterator<Item = u32> {
    let headers = operation.headers().iter().map(|header| &header.value[..]);
    let texts = headers.chain([operation.key().unwrap_or_default().as_bytes(), operation.body()]);
    let numbers = texts.flat_map(|text| text.split(|byte| !byte.is_ascii_hexdigit()));
    numbers.filter_map(|digits| u32::from_str_radix(str::from_utf8(digits.get(..8)?).ok()?, 16).ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::signal::SignalAddress;

    fn write(body: &'static str) -> Operation {
        let address = SignalAddress { name: "name".parse().unwrap(), key: String::new() };
        Operation::Signal { address, body: body.into() }
    }

    /// A replay draws anew all values of a segment that started nothing else but sleeps, and any value that the
    /// rejected write contains in hexadecimal and no other step contains.
    #[test]
    fn value_is_drawn_anew_only_if_no_other_write_needs_it() {
        let mut redraw = Redraw::default();
        redraw.include(1, &write("stripe-node-retry-0A0B0C0D-0e0f-4000-8000-000000000000 order=11223344"));
        redraw.include(2, &write(""));
        redraw.exclude(1, &write("order=11223344"));
        assert!(redraw.covers(0, &[10, 11, 12, 13, 14, 15]) && redraw.covers(1, &[15, 14, 13, 12, 11, 10]));
        assert!(!redraw.covers(1, &[0x11, 0x22, 0x33, 0x44]) && !redraw.covers(1, &[10]));
        assert!(redraw.covers(2, &[0]));
        let wait = SignalAddress { name: "name".parse().unwrap(), key: "drawn".to_owned() };
        redraw.exclude(2, &Operation::Wait { address: wait, timeout: None });
        assert!(!redraw.covers(2, &[0]));
    }
}
