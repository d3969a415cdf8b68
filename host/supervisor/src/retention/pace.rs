//! Decides how large retention's pages are, and how long it pauses between them.
//!
//! A page takes about a dozen round trips however large it is. So pages grow until most of their time goes to deleting rows,
//! which on a distant database takes thousands of them, and on SQLite a few hundred.

use std::time::Duration;

use forebay_store::PURGE_PAGE_MIN;

/// Number of rows in the largest page.
const PAGE_ROWS_MAX: u32 = 8_192;

/// On a server, a page should take this many times as long as the smallest, whose time is mostly that of its round trips.
const PAGE_TIME_FACTOR: u32 = 6;
/// Bounds on that time. A transaction on a server has a timeout. On SQLite, where other writes wait for a page, the lower
/// bound always applies.
const PAGE_TIME_MIN: Duration = Duration::from_millis(50);
const PAGE_TIME_MAX: Duration = Duration::from_secs(3);

const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The lag at which retention counts as behind. The interval between passes does not explain that much.
const LAG_HIGH: Duration = Duration::from_secs(15 * 60);

/// What the pace depends on.
#[derive(Debug, Clone, Copy)]
pub(super) struct PageReport {
    pub(super) elapsed: Duration,
    pub(super) has_deleted: bool,
    /// Whether the database is a server.
    pub(super) is_remote: bool,
    /// Whether the host has been given webhooks or sends since the previous page.
    pub(super) has_intake: bool,
    /// How long the rows that are being deleted have been overdue, or how long the pass has taken if that is longer.
    pub(super) lag: Duration,
}

#[derive(Debug)]
pub(super) struct Pace {
    /// Number of rows in the next page.
    pub(super) limit: u32,
    /// Time of the latest page of the smallest size on a server. It is measured anew, because the latency can change.
    overhead: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        Self { limit: PURGE_PAGE_MIN, overhead: Duration::ZERO }
    }
}

impl Pace {
    /// Returns to the smallest page, for rows of another kind or after a failure.
    pub(super) fn restart(&mut self) {
        self.limit = PURGE_PAGE_MIN;
    }

    /// Sizes the next page, and returns the pause before it.
    pub(super) fn record(
        &mut self,
        PageReport { elapsed, has_deleted, is_remote, has_intake, lag }: PageReport,
    ) -> Duration {
        // Skipping rows is much cheaper than deleting them, and the next page may have to delete all of its own.
        let cost = if has_deleted { elapsed } else { 4 * elapsed };
        if is_remote && self.limit == PURGE_PAGE_MIN {
            self.overhead = cost;
        }
        let is_behind = lag >= LAG_HIGH;
        // On a saturated host, even the smallest page can take `PAGE_TIME_MIN` just waiting in queues. Pages would then
        // never grow, so the target is raised once retention is behind.
        let least = if is_behind { 3 * PAGE_TIME_MIN } else { PAGE_TIME_MIN };
        let target = (self.overhead * PAGE_TIME_FACTOR).clamp(least, PAGE_TIME_MAX);
        let growth = target.div_duration_f64(cost).min(4.0);
        self.limit = ((f64::from(self.limit) * growth) as u32).clamp(PURGE_PAGE_MIN, PAGE_ROWS_MAX);
        // A useful page on an idle host needs no pause. Otherwise retention takes a third of the time, and leaves the
        // rest to other writes. Once it is behind, it takes four fifths for as long as it finds rows to delete.
        let pause = if has_deleted && !has_intake {
            Duration::ZERO
        } else if has_deleted && is_behind {
            elapsed / 4
        } else {
            elapsed * 2
        };
        pause.min(PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROW_TIME: Duration = Duration::from_micros(100);

    /// Returns the size of the pages and the share of the time that retention takes, once they have settled.
    fn settle(round_trip: Duration, has_intake: bool, lag: Duration) -> (u32, f64) {
        let mut pace = Pace::default();
        // The database was near at first, as it can be before a failover.
        pace.record(PageReport { elapsed: ROW_TIME, has_deleted: false, is_remote: true, has_intake, lag });
        let mut share = 0.0;
        for _ in 0..20 {
            let elapsed = 12 * round_trip + pace.limit * ROW_TIME;
            share = elapsed.div_duration_f64(
                elapsed + pace.record(PageReport { elapsed, has_deleted: true, is_remote: true, has_intake, lag }),
            );
        }
        (pace.limit, (share * 100.0).round())
    }

    /// Deletion is paced by its backlog, and yields to intake.
    #[test]
    fn pages_follow_the_latency_and_pauses_the_backlog() {
        let distant = Duration::from_millis(40);
        assert_eq!(settle(distant, false, Duration::ZERO), (PAGE_ROWS_MAX, 100.0));
        assert_eq!(settle(distant, true, Duration::ZERO), (PAGE_ROWS_MAX, 33.0));
        assert_eq!(settle(distant, true, LAG_HIGH), (PAGE_ROWS_MAX, 80.0));
        let (local, _) = settle(Duration::from_micros(50), true, Duration::ZERO);
        assert!((400..=500).contains(&local), "{local}");
    }
}
