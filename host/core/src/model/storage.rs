//! What a tenant stores, its quota, and what happens as it uses more of it.
//!
//! Reaching the quota stops new input, but not the work that was accepted before. That work can store more, so two
//! higher levels stop what could otherwise grow without end. No level deletes anything. Only the journals of
//! successful runs give way, well before the quota is reached.
//!
//! Failing accepted work would drop what was acknowledged, and stopping it at the quota would strand every backlog that
//! has reached it. Bytes count before compression and without indexes, so that a tenant can predict the number, and it
//! is the same on every engine. The check locks nothing, so concurrent transactions can exceed a quota by up to the
//! hosts' admission budgets.

use std::ops::{Add, AddAssign, Neg};

use macro_rules_attribute::apply;

use crate::named_enum;

/// Maximum [`Usage::backlog`] of a tenant that has no quota of rows.
pub const BACKLOG_MAX: u64 = 10_000_000;

/// Maximum number of unfinished notifications about a tenant that was created at runtime. They are the host's
/// messages to the operator's application, and count against no quota, so they need a bound of their own.
pub const NOTIFICATION_BACKLOG_MAX: u64 = 10_000;

/// Largest quota that can be set, in MiB.
pub const QUOTA_MIB_MAX: u64 = 1_000_000_000;
/// Largest quota that can be set, in rows.
pub const QUOTA_ROWS_MAX: u64 = 1_000_000_000_000;

/// Multiple of the quota at which runs wait. A tenant can have 16 destinations, and must be able to copy a full quota
/// of accepted input to each of them without reaching it.
const RUNAWAY_FACTOR: u64 = 20;
/// Runs never wait below these amounts, because a single request can be many times a small quota.
const RUNAWAY_ROWS_MIN: u64 = 100_000;
const RUNAWAY_BYTES_MIN: u64 = 256 << 20;

/// What a tenant stores, or a change to it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Number of its rows in any state: events, variants, runs, lanes, messages, logged attempts, source states, audit
    /// entries and blobs.
    pub rows: i64,
    /// Uncompressed size of their bodies, headers, journals, documents and contents.
    pub bytes: i64,
    /// Unfinished messages from the send API, or unfinished notifications. They are also among the `rows`.
    pub backlog: i64,
    /// The part of `bytes` that is in the object store.
    pub blob_bytes: i64,
}

impl Usage {
    /// Returns the usage of `rows` rows without content.
    pub fn rows(rows: u64) -> Self {
        Self { rows: rows.cast_signed(), ..Self::default() }
    }

    /// Returns the usage of content that belongs to a row which is counted separately.
    pub fn bytes(bytes: u64) -> Self {
        Self { bytes: bytes.cast_signed(), ..Self::default() }
    }

    /// Returns the usage of one row with `bytes` of content.
    pub fn row(bytes: u64) -> Self {
        Self::rows(1) + Self::bytes(bytes)
    }

    /// Returns the usage of a blob of this size.
    pub fn blob(bytes: u64) -> Self {
        Self { blob_bytes: bytes.cast_signed(), ..Self::row(bytes) }
    }

    /// Returns a change of the backlog alone.
    pub fn backlog(backlog: i64) -> Self {
        Self { backlog, ..Self::default() }
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            rows: self.rows + other.rows,
            bytes: self.bytes + other.bytes,
            backlog: self.backlog + other.backlog,
            blob_bytes: self.blob_bytes + other.blob_bytes,
        }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Neg for Usage {
    type Output = Self;

    fn neg(self) -> Self {
        Self { rows: -self.rows, bytes: -self.bytes, backlog: -self.backlog, blob_bytes: -self.blob_bytes }
    }
}

/// How much of its storage quota a tenant uses, in rows or bytes. Each level includes the effects of the lower ones.
#[apply(named_enum!)]
pub enum QuotaLevel {
    /// Less than 80%, or the tenant has no quota.
    Ok,
    /// At least 80%. The operator is warned.
    Near,
    /// At least 100%. New webhooks, sends and replays are refused.
    Reached,
    // The tenant can still add rows in these ways after its input has been stopped.
    /// At least 200%. Timers and schedules wait, further attempts are not logged, and the tenant's tokens can make no
    /// audited request.
    Overrun,
    /// At least 2,000%. All runs wait.
    Runaway,
}

/// Limits on a tenant's [`Usage`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StorageQuota {
    /// Limit on rows, if there is one.
    pub rows: Option<u64>,
    /// Limit on bytes, if there is one.
    pub bytes: Option<u64>,
}

impl StorageQuota {
    /// No limits.
    pub const NONE: Self = Self { rows: None, bytes: None };

    /// Fills in the limits that are not set.
    #[must_use]
    pub fn or(self, default: Self) -> Self {
        Self { rows: self.rows.or(default.rows), bytes: self.bytes.or(default.bytes) }
    }

    /// Returns the level of whichever limit `usage` is further along.
    pub fn level(self, usage: Usage) -> QuotaLevel {
        level(usage.rows, self.rows, RUNAWAY_ROWS_MIN).max(level(usage.bytes, self.bytes, RUNAWAY_BYTES_MIN))
    }

    /// Returns `true` if a new webhook, or an operator's replay of a run, is accepted.
    ///
    /// Its size is ignored. A request that is larger than the whole quota could otherwise never succeed, although its
    /// refusal says to retry.
    pub fn admits(self, usage: Usage) -> bool {
        self.level(usage) < QuotaLevel::Reached
    }

    /// Returns the bytes that remain of the quota after `usage`, or `None` if that exceeds it.
    pub fn room_after(self, usage: Usage) -> Option<u64> {
        self.bytes.unwrap_or(u64::MAX).checked_sub(u64::try_from(usage.bytes).unwrap_or(0))
    }

    /// Returns how many bytes of journals must give way. They may fill three quarters of the quota, so that they do not
    /// even cause a warning.
    pub fn excess_bytes(self, usage: Usage) -> u64 {
        self.bytes.map_or(0, |limit| u64::try_from(usage.bytes).unwrap_or(0).saturating_sub(limit - limit / 4))
    }

    /// Like [`Self::admits`], for a message that an application sends through the API. A quota of rows bounds the
    /// backlog of these messages, and `BACKLOG_MAX` does so for a tenant that has none.
    pub fn admits_send(self, usage: Usage) -> bool {
        self.admits(usage) && (self.rows.is_some() || usage.backlog < BACKLOG_MAX.cast_signed())
    }
}

fn level(used: i64, limit: Option<u64>, runaway_min: u64) -> QuotaLevel {
    let Some(limit) = limit else { return QuotaLevel::Ok };
    match u64::try_from(used).unwrap_or(0) {
        used if used >= limit.saturating_mul(RUNAWAY_FACTOR).max(runaway_min) => QuotaLevel::Runaway,
        used if used >= limit.saturating_mul(2) => QuotaLevel::Overrun,
        used if used >= limit => QuotaLevel::Reached,
        used if used >= limit - limit / 5 => QuotaLevel::Near,
        _ => QuotaLevel::Ok,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_follows_the_fuller_limit() {
        let quota = StorageQuota { rows: Some(10), bytes: Some(1 << 30) };
        assert_eq!([7, 8, 10, 20, RUNAWAY_ROWS_MIN].map(|rows| quota.level(Usage::rows(rows))), QuotaLevel::ALL);
        assert_eq!(quota.level(Usage::rows(RUNAWAY_ROWS_MIN - 1)), QuotaLevel::Overrun);
        assert_eq!([0, 9, 10, 199, 200].map(|tenths| quota.level(Usage::row((tenths << 30) / 10))), QuotaLevel::ALL);
        assert_eq!(quota.level(-Usage::row(1)), QuotaLevel::Ok);
    }
}
