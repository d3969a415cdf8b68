//! The order in which caches and pools take something back when they are full.
//!
//! Where an entry can be evicted, nobody needs to be refused. The holder with the largest total loses its oldest entry,
//! so one that holds no more than its fair share never pays for the demands of another.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;

/// Identifies an entry of an [`EvictionQueue`]. Later entries have greater tickets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(u64);

/// Values of type `V` that belong to holders of type `H`. Every operation takes logarithmic time.
pub struct EvictionQueue<H, V> {
    entries: HashMap<Ticket, Entry<H, V>>,
    holdings: HashMap<H, Holding>,
    /// Each holder's total and oldest entry. The last element is evicted next.
    ranking: BTreeSet<Rank>,
    total: u64,
    last_ticket: u64,
}

type Rank = (u64, Reverse<Ticket>);

struct Entry<H, V> {
    holder: H,
    amount: u64,
    value: V,
}

#[derive(Default)]
struct Holding {
    amount: u64,
    tickets: BTreeSet<Ticket>,
}

impl Holding {
    fn rank(&self) -> Option<Rank> {
        Some((self.amount, Reverse(*self.tickets.first()?)))
    }
}

impl<H, V> Default for EvictionQueue<H, V> {
    fn default() -> Self {
        Self { entries: HashMap::new(), holdings: HashMap::new(), ranking: BTreeSet::new(), total: 0, last_ticket: 0 }
    }
}

impl<H: Clone + Eq + Hash, V> EvictionQueue<H, V> {
    /// Returns the sum of all amounts.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Adds the newest entry of `holder`. To record a use of an entry, remove it and insert it again.
    pub fn insert(&mut self, holder: H, amount: u64, value: V) -> Ticket {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        self.update(&holder, |holding| {
            holding.amount += amount;
            holding.tickets.insert(ticket);
        });
        self.total += amount;
        self.entries.insert(ticket, Entry { holder, amount, value });
        ticket
    }

    /// Removes an entry, unless it is already gone.
    pub fn remove(&mut self, ticket: Ticket) -> Option<V> {
        let Entry { holder, amount, value } = self.entries.remove(&ticket)?;
        self.update(&holder, |holding| {
            holding.amount -= amount;
            holding.tickets.remove(&ticket);
        });
        self.total -= amount;
        Some(value)
    }

    /// Removes the oldest entry of the largest holder.
    pub fn evict(&mut self) -> Option<V> {
        let &(_, Reverse(ticket)) = self.ranking.last()?;
        self.remove(ticket)
    }

    fn update(&mut self, holder: &H, change: impl FnOnce(&mut Holding)) {
        let holding = self.holdings.entry(holder.clone()).or_default();
        if let Some(rank) = holding.rank() {
            self.ranking.remove(&rank);
        }
        change(holding);
        match holding.rank() {
            Some(rank) => _ = self.ranking.insert(rank),
            None => _ = self.holdings.remove(holder),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_holder_loses_its_oldest_entry() {
        let mut queue = EvictionQueue::default();
        let entries = [("quiet", 3, 'a'), ("noisy", 2, 'b'), ("noisy", 2, 'c'), ("noisy", 2, 'd'), ("noisy", 2, 'e')];
        let tickets = entries.map(|(holder, amount, value)| queue.insert(holder, amount, value));
        assert_eq!((queue.remove(tickets[2]), queue.remove(tickets[2]), queue.total()), (Some('c'), None, 9));
        assert_eq!(std::iter::from_fn(|| queue.evict()).collect::<String>(), "bdae");
        assert_eq!((queue.total, queue.holdings.len()), (0, 0));
    }
}
