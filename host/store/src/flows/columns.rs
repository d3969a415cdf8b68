//! Column encodings of steps.

use forebay_core::model::step::StepTag;

use crate::engine::row::Column;

/// Returns the value of `message.step`. A single column keeps the cost low for messages that are not steps.
pub(crate) fn encode_tag(tag: StepTag) -> i64 {
    (i64::from(tag.number) << 2) | (i64::from(tag.throttles_lane) << 1) | i64::from(tag.report_uncertain)
}

impl Column for StepTag {
    type Stored<'r> = i64;

    fn from_stored(stored: i64) -> Result<Self, sqlx::Error> {
        let number = u32::from_stored(stored >> 2)?;
        Ok(Self { number, throttles_lane: stored & 2 != 0, report_uncertain: stored & 1 != 0 })
    }
}
