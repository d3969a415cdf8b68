//! The rule by which tenants share a resource: how much of it each may hold at once.
//!
//! The unit is the caller's choice, such as requests, connections or bytes. Nothing is ever taken back from a holder,
//! and it may hold on for as long as it likes. A holder's *weight* is its configured share relative to the others. A
//! request is admitted on any of three grounds:
//!
//! 1. **Spare capacity.** A holder may hold three times what then remains free, multiplied by its weight. One busy
//!    holder gets 3/4 of the capacity, two settle at 3/7 each, and so on.
//! 2. **The guarantee.** A holder may always hold half of its fair share, which is the capacity divided by weight
//!    among the current holders, and at least one unit. It does not have to wait for earlier holders to release their
//!    excess: the resource is overdrawn until they do.
//! 3. **A first request.** A holder that holds nothing may make one request of any size up to the capacity, unless
//!    that takes the total above twice the capacity.
//!
//! The overdraft is bounded, because each further holder is guaranteed less. If `n` holders of equal weight arrive in
//! sequence, take all they can in small amounts and release nothing, they hold `1/4 + H(n)/2` times the capacity, where
//! `H` is the harmonic number: 1.4 times for five, 2.5 for fifty and 4 for a thousand. Large first requests add at
//! most 1.75 times the capacity to that, and the minimum one unit per holder.
//!
//! A [`NestedLedger`] applies the guarantee again within each holder, for example to a tenant's destinations.
//!
//! Round robin alone is not fair: a tenant whose destinations answer slowly is granted no more permits than others, but
//! keeps each for longer, and soon has them all. A fixed reserve cannot replace the overdraft, because the first holder
//! would have to leave room for an unknown number of later ones.

use std::collections::HashMap;
use std::hash::Hash;

/// A holder of weight 1 may hold this multiple of what remains free.
const HELD_PER_FREE_MAX: u128 = 3;
/// A holder is guaranteed its fair share divided by this.
const GUARANTEE_DIVISOR: u128 = 2;
/// A request that no holder's guarantee covers may take the total up to this multiple of the capacity.
const OVERDRAFT_MAX: u64 = 2;

/// Returns `true` if a holder may hold `held` of a resource of which `free` then remains.
///
/// This is the first ground alone, for a resource that cannot be overdrawn and whose holders are not all known.
pub fn leaves_spare_capacity(held: u64, weight: u32, free: u64) -> bool {
    u128::from(held) <= HELD_PER_FREE_MAX * u128::from(weight) * u128::from(free)
}

/// Returns the part of `capacity` that a holder is guaranteed, if the `weights` of all holders include its own `weight`.
pub fn guarantee(capacity: u64, weight: u32, weights: u64) -> u64 {
    fraction(capacity, weight.into(), GUARANTEE_DIVISOR * u128::from(weights.max(1))).max(1).min(capacity)
}

/// Records what each holder holds of one resource, and decides whether it may take more.
#[derive(Debug, Clone)]
pub struct Ledger<K> {
    capacity: u64,
    total: u64,
    /// The sum of the weights in `holdings`.
    weights: u64,
    /// Only holders that hold something have an entry.
    holdings: HashMap<K, Holding>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Holding {
    amount: u64,
    weight: u32,
}

impl<K: Clone + Eq + Hash> Ledger<K> {
    /// Creates an empty ledger. A capacity of zero admits nothing.
    pub fn new(capacity: u64) -> Self {
        Self { capacity, total: 0, weights: 0, holdings: HashMap::new() }
    }

    /// Returns the amount that is shared.
    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Changes the capacity. What is already held stays valid.
    pub fn set_capacity(&mut self, capacity: u64) {
        self.capacity = capacity;
    }

    /// Returns the amount that all holders hold together, which may exceed the capacity.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns the amount that `holder` holds.
    pub fn held(&self, holder: &K) -> u64 {
        self.holding(holder).amount
    }

    /// Returns `true` unless another holder has several units, and more for its weight than `holder`.
    pub fn holds_most(&self, holder: &K) -> bool {
        let own = self.holding(holder);
        let weighted = |amount: u64, weight: u32| u128::from(amount) * u128::from(weight.max(1));
        let has_more = |other: &Holding| weighted(other.amount, own.weight) > weighted(own.amount, other.weight);
        !self.holdings.values().any(|other| other.amount > 1 && has_more(other))
    }

    /// Returns the most that `holder` may hold while the others keep what they have, apart from a first request.
    pub fn limit(&self, holder: &K, weight: u32) -> u64 {
        self.limit_of(self.holding(holder), weight)
    }

    /// Returns `true` if `holder` may take `amount` more.
    pub fn admits(&self, holder: &K, weight: u32, amount: u64) -> bool {
        let holding = self.holding(holder);
        holding.amount.saturating_add(amount) <= self.limit_of(holding, weight)
            || (holding.amount == 0 && self.can_overdraw(amount))
    }

    /// Takes `amount` if the rule [admits](Self::admits) it, and returns whether it did.
    pub fn try_take(&mut self, holder: &K, weight: u32, amount: u64) -> bool {
        let is_admitted = self.admits(holder, weight, amount);
        if is_admitted {
            self.take(holder, weight, amount);
        }
        is_admitted
    }

    /// Records that `holder` has taken `amount`, whether or not the rule admits it.
    pub fn take(&mut self, holder: &K, weight: u32, amount: u64) {
        if amount == 0 {
            return;
        }
        let holding = self.holdings.entry(holder.clone()).or_default();
        self.weights = self.weights - u64::from(holding.weight) + u64::from(weight);
        *holding = Holding { amount: holding.amount + amount, weight };
        self.total += amount;
    }

    /// Records that `holder` has given back `amount`. Panics if it holds less.
    pub fn release(&mut self, holder: &K, amount: u64) {
        if amount == 0 {
            return;
        }
        let holding = self.holdings.get_mut(holder).filter(|holding| holding.amount >= amount);
        let holding = holding.expect("a holder releases only what it has taken");
        holding.amount -= amount;
        self.total -= amount;
        if holding.amount == 0 {
            self.weights -= u64::from(holding.weight);
            self.holdings.remove(holder);
        }
    }

    fn holding(&self, holder: &K) -> Holding {
        self.holdings.get(holder).copied().unwrap_or_default()
    }

    fn can_overdraw(&self, amount: u64) -> bool {
        amount <= self.capacity && self.total.saturating_add(amount) <= self.capacity.saturating_mul(OVERDRAFT_MAX)
    }

    fn limit_of(&self, holding: Holding, weight: u32) -> u64 {
        // Solving `held <= factor * (available - held)` for `held` gives `available * factor / (factor + 1)`.
        let factor = HELD_PER_FREE_MAX * u128::from(weight.max(1));
        let available = self.capacity.saturating_sub(self.total - holding.amount);
        fraction(available, factor, factor + 1).max(self.guarantee_of(self.capacity, holding, weight))
    }

    /// Returns a holder's guaranteed part of `capacity`.
    fn guarantee_of(&self, capacity: u64, holding: Holding, weight: u32) -> u64 {
        let weight = weight.max(1);
        guarantee(capacity, weight, self.weights - u64::from(holding.weight) + u64::from(weight))
    }
}

fn fraction(amount: u64, numerator: u128, denominator: u128) -> u64 {
    u64::try_from(u128::from(amount) * numerator / denominator).expect("the fraction is at most one")
}

/// The ground on which a [`NestedLedger`] admits a request, from weakest to strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// The request is not admitted.
    Refused,
    /// The holder may take it, but its other parts have an equal claim.
    Shared,
    /// The part is entitled to it, whatever the holder's other parts hold or wait for.
    Guaranteed,
}

/// A part of a holder, with the weights of both.
#[derive(Debug, Clone)]
pub struct Part<K, P> {
    /// The holder, such as a tenant.
    pub holder: K,
    /// The holder's weight among all holders.
    pub holder_weight: u32,
    /// The part, such as one of the tenant's destinations.
    pub name: P,
    /// The part's weight within its holder.
    pub weight: u32,
}

/// A [`Ledger`] whose holders consist of parts, none of which can lock out the others.
///
/// A part is guaranteed half of its fair share of its holder's guarantee. A part that holds nothing may also make one
/// request of any size, unless its holder is above its limit. Both may overdraw the holder's limit, but never take the
/// total above twice the capacity, so the bound on the total is that of a plain ledger.
#[derive(Debug)]
pub struct NestedLedger<K, P> {
    holders: Ledger<K>,
    /// What the parts of each current holder hold. The capacity of these ledgers is unused.
    parts: HashMap<K, Ledger<P>>,
}

impl<K: Clone + Eq + Hash, P: Clone + Eq + Hash> NestedLedger<K, P> {
    /// Creates an empty ledger.
    pub fn new(capacity: u64) -> Self {
        Self { holders: Ledger::new(capacity), parts: HashMap::new() }
    }

    /// Returns the ledger of the holders.
    pub fn holders(&self) -> &Ledger<K> {
        &self.holders
    }

    /// See [`Ledger::set_capacity`].
    pub fn set_capacity(&mut self, capacity: u64) {
        self.holders.set_capacity(capacity);
    }

    /// Returns whether, and on what ground, `part` may take `amount` more.
    pub fn standing(&self, part: &Part<K, P>, amount: u64) -> Standing {
        let holders = &self.holders;
        if self.is_entitled(part, amount) && holders.can_overdraw(amount) {
            Standing::Guaranteed
        } else if holders.admits(&part.holder, part.holder_weight, amount) {
            Standing::Shared
        } else {
            Standing::Refused
        }
    }

    /// Returns `true` if `amount` is within the part's guarantee, or is a first request that its holder can afford.
    fn is_entitled(&self, part: &Part<K, P>, amount: u64) -> bool {
        // A holder without an entry holds nothing, so this is a first request.
        let Some(parts) = self.parts.get(&part.holder) else { return true };
        let holders = &self.holders;
        let holding = holders.holding(&part.holder);
        let own = parts.holding(&part.name);
        let guarantee = holders.guarantee_of(holders.capacity, holding, part.holder_weight);
        own.amount.saturating_add(amount) <= parts.guarantee_of(guarantee, own, part.weight)
            || (own.amount == 0 && holding.amount <= holders.limit_of(holding, part.holder_weight))
    }

    /// See [`Ledger::take`].
    pub fn take(&mut self, part: &Part<K, P>, amount: u64) {
        if amount > 0 {
            self.holders.take(&part.holder, part.holder_weight, amount);
            let parts = self.parts.entry(part.holder.clone()).or_insert_with(|| Ledger::new(0));
            parts.take(&part.name, part.weight, amount);
        }
    }

    /// See [`Ledger::release`].
    pub fn release(&mut self, part: &Part<K, P>, amount: u64) {
        self.holders.release(&part.holder, amount);
        if let Some(parts) = self.parts.get_mut(&part.holder) {
            parts.release(&part.name, amount);
            if parts.total == 0 {
                self.parts.remove(&part.holder);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Takes `amount` as often as the holder can, and returns what it then holds.
    fn fill(ledger: &mut Ledger<u32>, holder: u32, weight: u32, amount: u64) -> u64 {
        while ledger.try_take(&holder, weight, amount) {}
        ledger.held(&holder)
    }

    /// Each tenant is guaranteed half of its weighted fair share among the current holders, and at least one unit,
    /// whatever the others hold and for however long.
    #[test]
    fn holders_that_never_release_leave_a_newcomer_half_of_its_fair_share() {
        let mut ledger = Ledger::new(512);
        let held: Vec<_> = (0..1_000).map(|holder| fill(&mut ledger, holder, 1, 1)).collect();
        assert_eq!(held[..6], [384, 128, 85, 64, 51, 42]);
        assert_eq!((held[50], held[999]), (5, 1));
    }

    #[test]
    fn large_first_requests_are_bounded_and_do_not_lock_out_small_ones() {
        let mut ledger = Ledger::new(64 << 20);
        assert!(!ledger.admits(&0, 1, (64 << 20) + 1));
        let held: Vec<_> = (0..50).map(|holder| fill(&mut ledger, holder, 1, 16 << 20) >> 24).collect();
        assert_eq!((&held[..7], ledger.total()), (&[3, 1, 1, 1, 1, 1, 0][..], 128 << 20));
        assert_eq!(fill(&mut ledger, 50, 1, 1 << 20), 4 << 20);
    }

    /// Busy tenants converge on shares in proportion to their weights, within the resource's capacity.
    #[test]
    fn holders_that_release_settle_within_the_capacity_by_weight() {
        let (mut ledger, weights) = (Ledger::new(1_000), [(0, 1), (1, 2), (2, 5)]);
        for _ in 0..1_000 {
            for (holder, weight) in weights {
                ledger.release(&holder, ledger.held(&holder).min(1));
                fill(&mut ledger, holder, weight, 1);
            }
        }
        for (holder, weight) in weights {
            assert!(ledger.held(&holder).abs_diff(120 * u64::from(weight)) <= 12, "{ledger:?}");
        }
        assert!(ledger.total() <= 1_000);
    }

    proptest! {
        /// The total exceeds the capacity only to honour a guarantee, and only by a bounded amount.
        #[test]
        fn any_history_keeps_the_guarantee_and_the_bound(
            steps in prop::collection::vec((0..20_u32, prop_oneof![1..50_u64, 1..1_200_u64], 0..4_u8), 0..400),
        ) {
            let mut ledger = Ledger::new(1_000);
            for (holder, amount, kind) in steps {
                match kind {
                    0 => ledger.release(&holder, ledger.held(&holder).min(amount)),
                    _ => _ = fill(&mut ledger, holder, 1, amount),
                }
                prop_assert!(ledger.admits(&20, 1, 1_000 / (2 * 21)));
                // Twice the capacity, and half of it times H(20).
                prop_assert!(ledger.total() <= 2_000 + 1_800);
            }
            (0..20).for_each(|holder| ledger.release(&holder, ledger.held(&holder)));
            prop_assert_eq!((ledger.total, ledger.weights, ledger.holdings.len()), (0, 0, 0));
        }
    }
}
