//! Limits how often the mark [`Session::is_rejected`] changes. A key that only some endpoints reject would otherwise
//! set and remove it all the time.

use std::time::Duration;

use forebay_core::model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::Session;

/// A key that has lost its mark this often within [`RECOVERY_PERIOD`] gets no other until that has passed.
const RECOVERIES_MAX: u32 = 3;
const RECOVERY_PERIOD: Duration = Duration::from_secs(3_600);

/// The successes that have recently removed the mark from one key.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(in crate::credentials) struct Recoveries {
    count: u32,
    /// The time of the first, as Unix time in milliseconds.
    since: i64,
}

impl Session {
    fn recent_recoveries(&self, now: Timestamp) -> Option<Recoveries> {
        // The difference counts in both directions, so that a clock that was ahead does not prolong the period.
        let is_recent = |since: i64| u128::from(now.as_millis().abs_diff(since)) < RECOVERY_PERIOD.as_millis();
        self.recoveries.filter(|recoveries| is_recent(recoveries.since))
    }

    /// Returns `true` if the mark differs from `is_rejected`, and [`RECOVERIES_MAX`] allows changing it.
    pub(in crate::credentials) fn may_mark(&self, is_rejected: bool, now: Timestamp) -> bool {
        if is_rejected == self.is_rejected {
            return false;
        }
        !is_rejected || self.recent_recoveries(now).is_none_or(|recoveries| recoveries.count < RECOVERIES_MAX)
    }

    pub(in crate::credentials) fn mark(&mut self, is_rejected: bool, now: Timestamp) {
        self.is_rejected = is_rejected;
        if !is_rejected {
            let recent = self.recent_recoveries(now).unwrap_or(Recoveries { count: 0, since: now.as_millis() });
            self.recoveries = Some(Recoveries { count: recent.count + 1, ..recent });
        }
    }
}
