//! Types for rewinds, and for the hold that follows a restore.
//!
//! The *hold* stops the work that a [`Rewind`] has brought back, or all work, until an operator releases it, so that
//! nothing is repeated unchecked. `GET /api/v1/stats` returns [`Rewinds`], and the readiness check reports its
//! [`findings`](Rewinds::findings).

use forebay_core::health::Finding;
use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The times that the database has lost its latest commits.
#[apply(response!)]
#[derive(Default)]
pub struct Rewinds {
    /// Whether an operator holds all delivery and flows. Webhooks and messages are still accepted.
    pub held: bool,
    /// The work that a rewind has brought back, until an operator releases it. New work does not wait for that.
    pub restored: Option<HeldWork>,
    /// Whether the API tokens from before a rewind are refused, because it may have undone their revocation.
    /// `admin.token` and newer tokens work.
    pub tokens_suspended: bool,
    /// The latest rewinds, oldest first.
    pub items: Vec<Rewind>,
}

/// What was unfinished when a rewind was recorded, and may have been carried out or cancelled in the lost commits.
#[apply(response!)]
pub struct HeldWork {
    /// Number of runs. `GET /api/v1/runs` lists those that remain, given `stuck`.
    pub runs: u64,
    /// Number of messages, including timers and the queued requests of those runs.
    pub messages: u64,
}

/// A loss of commits, as when a backup is restored or a lagging replica is promoted.
#[apply(response!)]
pub struct Rewind {
    /// Counts the rewinds of the database.
    pub number: u64,
    /// Everything that may be lost was sent at or after this time.
    pub since: Timestamp,
    /// Everything that may be lost was sent before this time.
    pub until: Timestamp,
    /// When the rewind was recorded.
    pub noticed_at: Timestamp,
    /// Number of surviving runs that were active in the interval, counted up to 10,000. `GET /api/v1/runs` lists
    /// them, given `since` as `active_since` and `noticed_at` as `until`.
    pub runs: u64,
    /// Whether an operator has dealt with it.
    pub acknowledged: bool,
}

/// Request body of `PATCH /api/v1/rewinds`.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RewindsUpdate {
    /// `true` holds all delivery and flows. `false` releases them, and also the work that a rewind has brought back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<bool>,
    /// Acknowledges the rewind with this number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acknowledge: Option<u64>,
    /// Accepts the API tokens from before a rewind again. First repeat the revocations that it has lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resume_tokens: bool,
}

impl Rewinds {
    /// Returns the rewinds that have not been acknowledged.
    pub fn open(&self) -> impl Iterator<Item = &Rewind> {
        self.items.iter().filter(|rewind| !rewind.acknowledged)
    }

    /// Returns `true` if any work waits for an operator's release.
    pub fn holds_work(&self) -> bool {
        self.held || self.restored.is_some()
    }

    /// Returns warnings for the hold, for suspended tokens and for each rewind that has not been acknowledged.
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.open().map(Rewind::finding));
        if self.held {
            let detail = "delivery and flows are held on all hosts, while webhooks are accepted";
            let remedy = "cancel the runs and messages that must not be repeated, then `forebay rewind --release`";
            findings.push(Finding::warning("hold", detail).with_remedy(remedy));
        } else if let Some(HeldWork { runs, messages }) = self.restored {
            let detail = format!(
                "work from before the rewind is held, because it may have been done or cancelled (runs: {runs}, \
                 messages and timers: {messages}); new work goes on"
            );
            let remedy = "cancel what must not be repeated (`forebay run list --stuck`, `forebay message show`), then \
                          `forebay rewind --release`";
            findings.push(Finding::warning("hold", detail).with_remedy(remedy));
        }
        if self.tokens_suspended {
            let detail = "API tokens from before the rewind are refused, because it may have undone revocations";
            let remedy = "review `forebay token show`, then `forebay rewind --resume-tokens`";
            findings.push(Finding::warning("tokens", detail).with_remedy(remedy));
        }
        findings
    }
}

impl Rewind {
    /// The limit of [`Rewind::runs`].
    pub const RUNS_MAX: u64 = 10_000;

    /// Returns the interval that covers all of `rewinds`, unless there are none.
    pub fn span<'a>(rewinds: impl Iterator<Item = &'a Self>) -> Option<(Timestamp, Timestamp)> {
        rewinds.map(|rewind| (rewind.since, rewind.until)).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))
    }

    fn finding(&self) -> Finding {
        let Self { number, since, until, noticed_at, runs, .. } = self;
        let more = if *runs < Self::RUNS_MAX { "" } else { " or more" };
        let detail = format!(
            "the database may have lost what it accepted from {since} to {until}; runs active then: {runs}{more}"
        );
        Finding::warning("rewind", detail).with_remedy(format_args!(
            "check that interval's writes, which a resend repeats; have it resent, check \
             `forebay run list --active-since {since} --until {noticed_at}`, then \
             `forebay rewind --acknowledge {number}`"
        ))
    }
}
