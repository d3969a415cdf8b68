//! Column encodings of steps.

use forebay_core::model::step::StepTag;

use crate::engine::row::Column;

/// Returns the value of `message.step`. A single column keeps the cost low for messages that are not steps.
pub(crate) fn encode_tag(tag: StepTag) -> i64 {
    let flags = [tag.is_timer, tag.throttles_lane, tag.report_uncertain];
    flags.into_iter().fold(i64::from(tag.number), |bits, flag| (bits << 1) | i64::from(flag))
}

impl Column for StepTag {
    type Stored<'r> = i64;

    fn from_stored(stored: i64) -> Result<Self, sqlx::Error> {
        let number = u32::from_stored(stored >> 3)?;
        Ok(Self {
            number,
            is_timer: stored & 4 != 0,
            throttles_lane: stored & 2 != 0,
            report_uncertain: stored & 1 != 0,
        })
    }
}
