//! Checks that the simulated host keeps its concurrency limits.
//!
//! The `monitor` calls `check` whenever the host begins to use a limited resource, with all that is in use then.

use std::collections::BTreeSet;

use super::scenario::{DESTINATIONS, Limits, SLOTS_DEFAULT};

/// One use of a limited resource.
#[derive(Clone)]
pub(super) enum Usage {
    /// A webhook waits for the store.
    Webhook { tenant: String },
    /// A guest computes, or waits for a core.
    Guest { tenant: String, pack: String, is_bulk: bool },
    /// A request is in flight.
    Attempt { tenant: String, destination: String },
}

/// Checks the limits that `new` counts towards, given `all` that is in use with it. The error describes the excess.
pub(super) fn check<'a>(limits: &Limits, new: &Usage, all: impl Iterator<Item = &'a Usage>) -> Result<(), String> {
    match new {
        Usage::Webhook { .. } => {
            let tenants =
                all.filter_map(|usage| if let Usage::Webhook { tenant } = usage { Some(tenant) } else { None });
            shared("webhooks wait for the store", tenants.collect(), limits.requests)
        }
        Usage::Guest { pack, is_bulk, .. } => {
            let guests = all.filter_map(|usage| match usage {
                Usage::Guest { tenant, pack: other, is_bulk } if other == pack => Some((tenant, *is_bulk)),
                _ => None,
            });
            check_guests(limits, pack, *is_bulk, guests.collect())
        }
        Usage::Attempt { tenant, destination } => {
            let attempts = all.filter_map(|usage| match usage {
                Usage::Attempt { tenant, destination } => Some((tenant, destination)),
                _ => None,
            });
            let attempts: Vec<_> = attempts.collect();
            // Ordered lanes are left out, because the checker of the history notices if they send out of order.
            if DESTINATIONS.contains(&(destination, "none")) {
                let count = attempts.iter().filter(|lane| **lane == (tenant, destination)).count();
                let limit = limits.in_flight_per_lane.unwrap_or(limits.in_flight / 2);
                at_most(&format!("requests to {destination} are in flight"), count, limit)?;
            }
            shared("requests are in flight", attempts, limits.in_flight)
        }
    }
}

/// Takes the tenant of each of the pack's guests, and whether its work is bulk.
fn check_guests(limits: &Limits, pack: &str, is_bulk: bool, guests: Vec<(&String, bool)>) -> Result<(), String> {
    let Limits { slots, reserves_bulk, drain_budget, .. } = *limits;
    at_most(&format!("runs of {pack} execute"), guests.len(), drain_budget.unwrap_or(usize::MAX))?;
    if slots != SLOTS_DEFAULT {
        at_most(&format!("runs of {pack} execute"), guests.len(), slots)?;
    }
    shared(&format!("runs of {pack} execute"), guests.iter().map(|(tenant, _)| tenant).collect(), slots)?;
    // Only the pack `ledger` has bulk work. A quarter of its slots is reserved for the other queue class, provided that
    // enough slots remain.
    let is_reserved_for_others = pack == "ledger" && if is_bulk { slots >= 2 } else { reserves_bulk && slots >= 3 };
    let available = if is_reserved_for_others { slots - (slots / 4).max(1) } else { slots };
    let tenants = guests.iter().filter(|(_, other)| *other == is_bulk).map(|(tenant, _)| tenant);
    shared(&format!("runs of one class of {pack} execute"), tenants.collect(), available)
}

/// Checks a resource of which each of `holders` has one unit.
///
/// The capacity may be exceeded, because a holder that arrives late still gets its guaranteed share. The nth
/// holder is guaranteed `capacity / (2 * n)` units, and at least one.
fn shared<T: Ord>(what: &str, holders: Vec<T>, capacity: usize) -> Result<(), String> {
    let guarantees = (2..=BTreeSet::from_iter(&holders).len()).map(|nth| (capacity / (2 * nth)).max(1));
    at_most(what, holders.len(), capacity + guarantees.sum::<usize>())
}

fn at_most(what: &str, count: usize, limit: usize) -> Result<(), String> {
    if count <= limit { Ok(()) } else { Err(format!("{count} {what}, where the limit is {limit}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        requests: 2,
        slots: 4,
        reserves_bulk: true,
        drain_budget: None,
        in_flight: 4,
        in_flight_per_lane: Some(2),
    };

    fn allows(limits: &Limits, usages: &[Usage]) -> bool {
        check(limits, &usages[0], usages.iter()).is_ok()
    }

    #[test]
    fn only_another_tenant_may_overdraw() {
        let webhooks =
            |tenants: &str| Vec::from_iter(tenants.chars().map(|name| Usage::Webhook { tenant: name.into() }));
        assert_eq!(
            ["aa", "aaa", "aab", "aabb"].map(|tenants| allows(&LIMITS, &webhooks(tenants))),
            [true, false, true, false]
        );
    }

    #[test]
    fn runs_keep_to_their_class_and_the_drain_budget() {
        let guests = |count, is_bulk| vec![Usage::Guest { tenant: "a".into(), pack: "ledger".into(), is_bulk }; count];
        assert!(allows(&LIMITS, &[guests(3, true), guests(1, false)].concat()));
        assert!(!allows(&LIMITS, &[guests(3, true), guests(2, false)].concat()));
        assert!(!allows(&LIMITS, &guests(4, true)));
        assert!(!allows(&LIMITS, &guests(4, false)));
        assert!(allows(&Limits { reserves_bulk: false, ..LIMITS }, &guests(4, false)));
        assert!(!allows(&Limits { drain_budget: Some(1), ..LIMITS }, &guests(2, false)));
    }

    #[test]
    fn requests_keep_to_their_lane_and_the_permits() {
        let attempts = |count, name: &str| vec![Usage::Attempt { tenant: "a".into(), destination: name.into() }; count];
        assert!(allows(&LIMITS, &attempts(2, "api")) && !allows(&LIMITS, &attempts(3, "api")));
        assert!(allows(&LIMITS, &attempts(4, "ordered")) && !allows(&LIMITS, &attempts(5, "ordered")));
    }
}
