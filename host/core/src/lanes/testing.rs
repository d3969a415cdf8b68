//! Service bounds of deficit round robin for backlogged keys, checked by the tests and by `forebay-bench drr --check`.
//!
//! Deficit round robin visits its keys (queues) in turn. Each visit adds a *quantum* to the key's credit, which is
//! called its *deficit*, and serves items while that covers their cost. A *backlogged* key always has another item.
//!
//! Costs are integers. A key has a quantum `Q`, a maximum cost `L` and a maximum carried-over deficit `d = L - 1`. `F`
//! is the sum of all quanta. In a hierarchy, each level's bound is applied to the bound of the level below.

/// Scheduling parameters of one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    /// Relative weight.
    pub weight: u32,
    /// Credit granted per visit (`Q`).
    pub quantum: u64,
    /// Maximum cost of one item (`L`).
    pub cost_max: u64,
}

impl Share {
    /// Returns the largest deficit that can carry over between visits (`d`).
    pub(super) fn carry_max(&self) -> u64 {
        self.cost_max - 1
    }
}

/// Returns an upper bound (`psi`) on the total work served until `key` has received another `service` units.
pub fn work_until(shares: &[Share], key: usize, service: u64) -> u64 {
    // The key may leave some credit unspent, which takes extra visits. Meanwhile, each other key can spend its quantum
    // for every visit, and the credit that it had carried over.
    let visits = (service + shares[key].carry_max()) / shares[key].quantum + 1;
    let others = (0..shares.len()).filter(|other| *other != key);
    service + others.map(|other| visits * shares[other].quantum + shares[other].carry_max()).sum::<u64>()
}
