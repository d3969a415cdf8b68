//! Assignment of shards to hosts by rendezvous hashing with bounded loads.
//!
//! Every host computes the same assignment from the same list of live hosts, so no coordinator is needed. For each
//! shard, hosts are ranked by a hash of host and shard, and the best host with spare capacity wins. Loads differ by at
//! most one, and most shards stay in place when a host joins or leaves.
//!
//! A host that cannot open a shard's local index, or is out of disk space or file descriptors, *withdraws* from the
//! shard for a while. The shard then goes to the next host, even if that exceeds the host's share. If all hosts have
//! withdrawn, the shard is still assigned so that opening is retried.

use crate::model::hash::fnv1a;
use crate::model::ids::HostId;

/// Returns the host assigned to each shard in `0..shards`. All entries are `None` if `live` is empty.
///
/// The order of `live` does not matter. `has_withdrawn` reports whether a host has withdrawn from a shard.
pub fn assign_shards(
    shards: u16,
    live: &[HostId],
    has_withdrawn: impl Fn(u16, &HostId) -> bool,
) -> Vec<Option<HostId>> {
    if live.is_empty() {
        return vec![None; usize::from(shards)];
    }
    let share = usize::from(shards) / live.len();
    let mut remainder = usize::from(shards) % live.len();
    let mut assigned = vec![0; live.len()];
    let mut owners = Vec::with_capacity(usize::from(shards));
    for shard in 0..shards {
        let best = (0..live.len()).max_by_key(|&index| Fitness {
            is_willing: !has_withdrawn(shard, &live[index]),
            // `remainder` hosts may still get one shard more than the share.
            has_capacity: assigned[index] < share || (assigned[index] == share && remainder > 0),
            rank: rank(shard, &live[index]),
            host: live[index],
        });
        let chosen = best.expect("`live` is not empty");
        if assigned[chosen] == share {
            remainder = remainder.saturating_sub(1);
        }
        assigned[chosen] += 1;
        owners.push(Some(live[chosen]));
    }
    owners
}

/// How well a host suits a shard. The derived `Ord` compares the fields in this order, and the greatest wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Fitness {
    is_willing: bool,
    has_capacity: bool,
    rank: u64,
    host: HostId,
}

fn rank(shard: u16, host: &HostId) -> u64 {
    let hash = fnv1a(host.as_bytes().iter().copied().chain(shard.to_be_bytes()));
    // FNV mixes its last bytes poorly into the high bits that dominate comparisons, so apply splitmix64's finalizer.
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::model::time::Timestamp;

    fn hosts(count: u8) -> Vec<HostId> {
        (0..count).map(|number| HostId::new(Timestamp::from_millis(1_700_000_000_000), [number; 10])).collect()
    }

    /// Assigns shards without any withdrawals.
    fn assign_all(shards: u16, live: &[HostId]) -> Vec<Option<HostId>> {
        assign_shards(shards, live, |_, _| false)
    }

    fn loads(owners: &[Option<HostId>]) -> Vec<usize> {
        let mut loads = BTreeMap::new();
        owners.iter().flatten().for_each(|host| *loads.entry(*host).or_insert(0) += 1);
        loads.into_values().collect()
    }

    #[test]
    fn shards_are_spread_evenly() {
        for (shards, count) in [(8_u16, 1_u8), (8, 2), (8, 3), (8, 8), (9, 2), (64, 5), (256, 7)] {
            let mut loads = loads(&assign_all(shards, &hosts(count)));
            loads.sort_unstable();
            assert_eq!(loads.len(), usize::from(count));
            assert_eq!(loads.iter().sum::<usize>(), usize::from(shards));
            assert!(loads[loads.len() - 1] - loads[0] <= 1, "{shards} over {count}: {loads:?}");
        }
    }

    #[test]
    fn more_hosts_than_shards() {
        let owners = assign_all(2, &hosts(5));
        assert!(owners[0].is_some() && owners[1].is_some() && owners[0] != owners[1]);
        assert_eq!(assign_all(2, &[]), [None, None]);
    }

    #[test]
    fn assignment_is_independent_of_host_order() {
        let mut live = hosts(5);
        let owners = assign_all(64, &live);
        live.reverse();
        assert_eq!(assign_all(64, &live), owners);
    }

    #[test]
    fn joining_host_moves_few_shards() {
        let (before, after) = (assign_all(256, &hosts(7)), assign_all(256, &hosts(8)));
        let newcomer = hosts(8)[7];
        let moved = before.iter().zip(&after).filter(|(before, after)| before != after).count();
        let assigned = after.iter().filter(|owner| **owner == Some(newcomer)).count();
        assert_eq!(assigned, 32);
        assert!(moved <= 3 * assigned, "{moved} of 256 shards moved to assign {assigned}");
    }

    #[test]
    fn withdrawal_reassigns_shard_with_few_moves() {
        let live = hosts(3);
        let before = assign_all(9, &live);
        for (shard, owner) in (0..).zip(&before) {
            let withdrawn = |other: u16, host: &HostId| other == shard && Some(*host) == *owner;
            let after = assign_shards(9, &live, withdrawn);
            assert_ne!(after[usize::from(shard)], *owner);
            let mut reversed = live.clone();
            reversed.reverse();
            assert_eq!(assign_shards(9, &reversed, withdrawn), after, "host order should not matter");
            let moved = before.iter().zip(&after).filter(|(before, after)| before != after).count();
            assert!(moved <= 3, "one withdrawal moved {moved} shards");
        }
    }

    #[test]
    fn shard_is_assigned_even_if_all_hosts_withdrew() {
        let live = hosts(2);
        let owners = assign_shards(4, &live, |shard, _| shard == 2);
        assert!(owners.iter().all(Option::is_some));
        // The remaining host takes all shards, exceeding its share.
        let owners = assign_shards(4, &live, |_, host| *host == live[0]);
        assert!(owners.iter().all(|owner| *owner == Some(live[1])), "{owners:?}");
    }
}
