//! The bounds on parked events (APP-18).
//!
//! An *app* has one webhook URL for all tenants, and each event on it names an account at the provider. If no tenant
//! can take an event yet, for example because nobody has connected that account, the event is *parked*: it is stored
//! until one can. The store asks [`Room::of`] before it parks a request.
//!
//! An account is *connected* if a tenant has connected it, and *unknown* otherwise. Strangers can own unknown accounts,
//! so these get less room, and must not be able to crowd out a customer's events.
//!
//! A request is parked if the amounts before it are below the bounds, so they can be exceeded by one request.

use std::ops::AddAssign;

use macro_rules_attribute::apply;

use super::names::TenantName;
use crate::named_enum;

/// What any account can have parked on one route.
pub const ACCOUNT_MAX: Amount = Amount { events: 10_000, bytes: 64 << 20 };

/// What a connected account can have parked on one route while its app has room.
const CONNECTED_MAX: Amount = Amount { events: 50_000, bytes: 512 << 20 };

/// What an app can have parked before connected accounts are limited to [`ACCOUNT_MAX`] too. It exceeds [`UNKNOWN_MAX`]
/// by [`CONNECTED_MAX`], so that unknown accounts cannot take that room from a customer.
const OVERDRAFT_MAX: Amount = Amount { events: 150_000, bytes: 1_536 << 20 };

/// What an app can have parked before events of unknown accounts are dropped.
pub const UNKNOWN_MAX: Amount = Amount { events: 100_000, bytes: 1 << 30 };

/// What an app can have parked in all. The difference from [`UNKNOWN_MAX`] is reserved for connected accounts.
pub const APP_MAX: Amount = Amount { events: 200_000, bytes: 2 << 30 };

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
    /// Decides for an account, given what it and its app have parked. `tenant` is `None` for an unknown account.
    pub fn of(tenant: Option<&TenantName>, account: Amount, app: Amount) -> Self {
        if tenant.is_none() {
            let is_full = account.reaches(ACCOUNT_MAX) || app.reaches(UNKNOWN_MAX);
            return if is_full { Self::Drop } else { Self::Available };
        }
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

    // APP-18
    #[test]
    fn unknown_account_loses_events_once_ten_thousand_wait() {
        for (events, room) in [(9_999, Room::Available), (10_000, Room::Drop)] {
            let amount = Amount { events, bytes: 0 };
            assert_eq!(Room::of(None, amount, amount), room);
        }
    }

    // APP-18
    #[test]
    fn one_account_leaves_room_for_the_others() {
        for (tenant, when_full) in [(None, Room::Drop), ("acme".parse().ok(), Room::Refuse)] {
            let mut amount = Amount::default();
            while Room::of(tenant.as_ref(), amount, amount) == Room::Available {
                amount += Amount { events: 5_000, bytes: 1 << 20 };
            }
            assert_eq!(Room::of(tenant.as_ref(), amount, amount), when_full);
            assert_eq!(Room::of(None, Amount::default(), amount), Room::Available);
        }
    }
}
