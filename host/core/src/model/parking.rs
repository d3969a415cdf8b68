//! The bounds on parked events.
//!
//! An app has one webhook URL for all tenants, and each event on it names an account at the provider. If no tenant can
//! take an event yet, for example because nobody has connected that account, the event is *parked*: it is stored until
//! one can. The store asks for [`Room`] before it parks an event.
//!
//! An account is *connected* if a tenant has connected it, and *unknown* otherwise. Strangers can own unknown accounts,
//! so these get less room, and must not be able to crowd out a customer's events.
//!
//! Nothing bounds the number of unknown accounts, so a fixed share for each would have no bounded sum. Instead, the
//! [share](unknown_share) shrinks as their events pile up. Accounts that flood stop at it, and each step takes ten
//! times as many of them as the one before, so they leave room for those that send little.
//!
//! A connected account's request is parked if the amounts before it are below the bounds, so they can be exceeded by
//! one request.

use std::ops::{Add, AddAssign};

use macro_rules_attribute::apply;

use crate::named_enum;

/// What any account can have parked on one route while its app has room.
pub const ACCOUNT_MAX: Amount = Amount { events: 10_000, bytes: 64 << 20 };

/// What a connected account can have parked on one route while its app has room.
const CONNECTED_MAX: Amount = Amount { events: 50_000, bytes: 512 << 20 };

/// What an app can have parked before connected accounts are limited to [`ACCOUNT_MAX`] too. It exceeds [`UNKNOWN_MAX`]
/// by [`CONNECTED_MAX`], so that unknown accounts cannot take that room from a customer.
const OVERDRAFT_MAX: Amount = Amount { events: 350_000, bytes: 3_584 << 20 };

/// What the unknown accounts of an app can have parked before their share shrinks.
pub const CROWDED: Amount = Amount { events: 100_000, bytes: 1 << 30 };

/// What they can park from one shrinking to the next.
const SHRINK_STEP: Amount = Amount { events: 50_000, bytes: 512 << 20 };
const SHRINK_DIVISOR: u64 = 10;

/// What they can have parked in all. Their share has shrunk to nothing by then.
pub const UNKNOWN_MAX: Amount = Amount { events: 300_000, bytes: 3 << 30 };

/// What an app can have parked before connected accounts are refused. The difference from [`UNKNOWN_MAX`] is reserved
/// for them.
const APP_MAX: Amount = Amount { events: 400_000, bytes: 4 << 30 };

/// Returns what an unknown account can have parked on one route, if all those of its app have parked `unknown`.
pub fn unknown_share(unknown: Amount) -> Amount {
    let mut share = ACCOUNT_MAX;
    let mut bound = CROWDED;
    while share.events > 0 && unknown.reaches(bound) {
        share = Amount { events: share.events / SHRINK_DIVISOR, bytes: share.bytes / SHRINK_DIVISOR };
        bound += SHRINK_STEP;
    }
    share
}

/// What happens to an event that has to be parked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Room {
    /// It is parked.
    Available,
    /// It is acknowledged, but not stored, so that a stranger cannot make the provider disable the app's URL.
    Drop,
    /// Its request gets a `503`. A customer's event is refused rather than lost.
    Refuse,
}

impl Room {
    /// Decides for an event of `bytes`, given what its unknown account and all those of its app have parked.
    pub fn for_unknown(bytes: u64, account: Amount, unknown: Amount) -> Self {
        let share = unknown_share(unknown);
        if account.events < share.events && account.bytes + bytes <= share.bytes { Self::Available } else { Self::Drop }
    }

    /// Decides for a connected account's request, given what the account and its app have parked.
    pub fn for_connected(account: Amount, app: Amount) -> Self {
        // A connected account may go beyond `ACCOUNT_MAX` only while the app has plenty of room, so that a few busy
        // accounts leave some for the others.
        let is_overdrawn = account.reaches(ACCOUNT_MAX) && app.reaches(OVERDRAFT_MAX);
        let is_full = is_overdrawn || account.reaches(CONNECTED_MAX) || app.reaches(APP_MAX);
        if is_full { Self::Refuse } else { Self::Available }
    }
}

/// Why events are parked.
#[apply(named_enum!)]
pub enum ParkedReason {
    /// The route found no account in them. They never run.
    AccountMissing,
    /// No tenant has connected the account.
    NotConnected,
    /// No active pack has this route for this app any more.
    RouteClosed,
    /// The tenant does not use the route's pack.
    PackNotUsed,
    /// The tenant is disabled.
    TenantDisabled,
    /// The tenant has reached its storage quota.
    QuotaExceeded,
    /// Nothing keeps the tenant from taking them, and they are about to be handed over.
    HandingOver,
}

/// A number of parked events, and the size of their bodies and headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Amount {
    /// Number of events.
    pub events: u64,
    /// Size in bytes.
    pub bytes: u64,
}

impl Amount {
    /// Returns `true` if either measure has reached that of `bound`.
    pub fn reaches(self, bound: Self) -> bool {
        self.events >= bound.events || self.bytes >= bound.bytes
    }

    /// Returns `true` if either measure has reached four fifths of that of `bound`.
    pub fn approaches(self, bound: Self) -> bool {
        self.reaches(Self { events: bound.events / 5 * 4, bytes: bound.bytes / 5 * 4 })
    }

    /// Subtracts `other` from each measure, down to zero.
    #[must_use]
    pub fn saturating_sub(self, other: Self) -> Self {
        Self { events: self.events.saturating_sub(other.events), bytes: self.bytes.saturating_sub(other.bytes) }
    }
}

impl Add for Amount {
    type Output = Self;

    fn add(mut self, other: Self) -> Self {
        self += other;
        self
    }
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Self) {
        self.events += other.events;
        self.bytes += other.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_account_loses_events_once_ten_thousand_wait() {
        for (events, room) in [(9_999, Room::Available), (10_000, Room::Drop)] {
            let amount = Amount { events, bytes: 0 };
            assert_eq!(Room::for_unknown(1, amount, amount), room);
        }
    }

    /// A connected account is bounded within its tenant.
    #[test]
    fn connected_account_leaves_room_for_the_others() {
        let mut amount = Amount::default();
        while Room::for_connected(amount, amount) == Room::Available {
            amount += Amount { events: 5_000, bytes: 1 << 20 };
        }
        assert_eq!(Room::for_connected(Amount::default(), amount + UNKNOWN_MAX), Room::Available);
    }

    #[test]
    fn floods_leave_a_share_until_tens_of_thousands_of_accounts_take_part() {
        for bytes in [1, 1 << 20] {
            let mut unknown = Amount::default();
            let mut accounts = 0;
            // Each account sends events of up to `bytes` until it has used up its share.
            while unknown_share(unknown).events > 0 {
                let event = Amount { events: 1, bytes: bytes.min(unknown_share(unknown).bytes) };
                let mut account = Amount::default();
                while Room::for_unknown(event.bytes, account, unknown) == Room::Available {
                    account += event;
                    unknown += event;
                }
                accounts += 1;
            }
            assert!(accounts > 20_000 && unknown.reaches(UNKNOWN_MAX), "{accounts}, {unknown:?}");
            assert!(unknown.events <= UNKNOWN_MAX.events && unknown.bytes <= UNKNOWN_MAX.bytes + bytes);
        }
    }
}
