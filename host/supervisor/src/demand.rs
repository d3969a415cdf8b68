//! Decides which generations a host keeps compiled in memory, so that its memory follows what is in use.
//!
//! The `reconciler` asks [`Demand`] whenever work appears, and once a second. Its main input is a survey. A generation
//! that is no longer required *lingers* for a configured period before it is unloaded. It is *retired* if it is neither
//! active nor has unfinished work.
//!
//! | generation | is loaded |
//! |---|---|
//! | has a run that is ready, executing or about to be due | yes, and for the linger period afterwards |
//! | is active, and its pack has had work within [`IN_USE_FOR`] | yes, so that neither a pause nor a deploy delays a run |
//! | is active, and its pack is one of the [`WARM_PACKS`] that have had work last | yes |
//! | any other, even if runs are sleeping on it | no |

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_core::model::names::PackName;
use forebay_core::model::time::Timestamp;
use forebay_store::{ServingGeneration, Survey};

use super::loader::GenerationKey;

/// Time after its last work for which a pack is in use.
const IN_USE_FOR: Duration = Duration::from_secs(60);

/// Number of packs that stay loaded however long they are idle. Most hosts have no more, and never wait for a load.
const WARM_PACKS: usize = 4;

/// A generation is loaded this long before a retry is due.
const LEAD_TIME: Duration = Duration::from_secs(2);

/// Maximum number of retired generations per pack that linger. The most recently used ones do.
const LINGERING_MAX: usize = 2;

/// What a host knows about the use of generations. Times are monotonic.
#[derive(Default)]
pub(super) struct Demand {
    /// The generations that are *active*, which means that new events of their pack use them, or have unfinished work.
    serving: BTreeMap<GenerationKey, ServingGeneration>,
    /// Generations with claimable rows that the survey lacks. A wrong counter must not strand those rows.
    unsurveyed: BTreeSet<GenerationKey>,
    /// When each pack last had work.
    used_at: BTreeMap<PackName, Duration>,
    /// The loaded generations that are not required, and since when.
    idle_since: BTreeMap<GenerationKey, Duration>,
}

/// Returns the generations that a survey shows to have work. A run that another host has leased counts too, because
/// this host may have to take it over.
pub(super) fn with_work(survey: &Survey, now: Timestamp) -> impl Iterator<Item = GenerationKey> {
    let busy = survey
        .queues
        .iter()
        .filter(move |(_, queue)| queue.lease_ends_at.is_some() || queue.has_work_by(now + LEAD_TIME));
    busy.map(|(key, _)| key.clone())
}

impl Demand {
    /// Records the generations that are active or have unfinished work, and a survey from about the same time.
    pub(super) fn set_serving(&mut self, serving: Vec<ServingGeneration>, survey: &Survey) {
        let packs = BTreeSet::from_iter(serving.iter().map(|generation| &generation.pack));
        self.used_at.retain(|pack, _| packs.contains(pack));
        self.serving.clear();
        self.unsurveyed.clear();
        for generation in serving {
            let key = (generation.pack.clone(), generation.number);
            if generation.has_claimable && !survey.queues.contains_key(&key) {
                self.unsurveyed.insert(key.clone());
            }
            self.serving.insert(key, generation);
        }
    }

    pub(super) fn is_serving(&self, key: &GenerationKey) -> bool {
        self.serving.contains_key(key)
    }

    /// Returns the generations that must be loaded, given those that have work.
    pub(super) fn required(&mut self, mut busy: BTreeSet<GenerationKey>, now: Duration) -> BTreeSet<GenerationKey> {
        busy.extend(self.unsurveyed.iter().cloned());
        self.used_at.extend(busy.iter().map(|(pack, _)| (pack.clone(), now)));
        let mut active = Vec::from_iter(self.serving.values().filter(|generation| generation.active));
        // The most recently used packs come first. A host that has just started knows of no use, and guesses from
        // whether a pack has any runs, and then from the time of its activation.
        active.sort_by_cached_key(|generation| {
            Reverse((self.used_at.get(&generation.pack), generation.pack_has_runs, generation.activated_at))
        });
        for (rank, ServingGeneration { pack, number, .. }) in active.into_iter().enumerate() {
            if rank < WARM_PACKS || self.used_at.get(pack).is_some_and(|used_at| now < *used_at + IN_USE_FOR) {
                busy.insert((pack.clone(), *number));
            }
        }
        busy
    }

    /// Returns those of the `loaded` generations that must be unloaded now.
    pub(super) fn evict(
        &mut self,
        loaded: Vec<GenerationKey>,
        required: &BTreeSet<GenerationKey>,
        linger: Duration,
        now: Duration,
    ) -> Vec<GenerationKey> {
        let known = std::mem::take(&mut self.idle_since);
        let mut idle = BTreeSet::new();
        for key in loaded {
            if !required.contains(&key) {
                idle.insert((known.get(&key).copied().unwrap_or(now), key));
            }
        }
        let mut retired = BTreeMap::<PackName, usize>::new();
        let mut evicted = Vec::new();
        // The most recently used generations come first, so they are the ones that may linger.
        for (since, key) in idle.into_iter().rev() {
            let mut is_excess = false;
            if !self.is_serving(&key) {
                let count = retired.entry(key.0.clone()).or_default();
                *count += 1;
                is_excess = *count > LINGERING_MAX;
            }
            if is_excess || now >= since + linger {
                evicted.push(key);
            } else {
                self.idle_since.insert(key, since);
            }
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::model::pack::GenerationNumber;

    use super::*;

    const LINGER: Duration = Duration::from_secs(10);

    fn key(pack: &str, number: u32) -> GenerationKey {
        (pack.parse().unwrap(), GenerationNumber(number))
    }

    fn active(pack: &str) -> ServingGeneration {
        let (pack, number) = key(pack, 9);
        ServingGeneration { pack, number, active: true, activated_at: None, has_claimable: false, pack_has_runs: false }
    }

    #[test]
    fn lingering_is_bounded_by_count_and_time() {
        let mut demand = Demand::default();
        let mut evict = |loaded: &[GenerationKey], now| demand.evict(loaded.to_vec(), &BTreeSet::new(), LINGER, now);
        let all = [key("a", 1), key("a", 2), key("a", 3), key("b", 1)];
        assert_eq!(evict(&all[..3], Duration::ZERO), [key("a", 1)], "the two most recent generations stay loaded");
        assert_eq!(evict(&all[1..], LINGER), [key("a", 3), key("a", 2)]);
    }

    /// The active generation of a pack that is in use stays loaded, and so do those of the most recently used packs.
    #[test]
    fn all_packs_in_use_are_loaded_but_only_a_few_idle_ones() {
        let packs = ["a", "b", "c", "d", "e", "f"];
        let mut demand = Demand::default();
        demand.set_serving(packs.map(active).into(), &Survey::default());
        assert_eq!(demand.required(BTreeSet::new(), Duration::ZERO).len(), WARM_PACKS);
        demand.required(packs.map(|pack| key(pack, 1)).into(), Duration::ZERO);
        assert_eq!(demand.required([key("f", 9)].into(), LINGER), packs.map(|pack| key(pack, 9)).into());
        let idle = demand.required(BTreeSet::new(), 100 * IN_USE_FOR);
        assert!(idle.len() == WARM_PACKS && idle.contains(&key("f", 9)), "{idle:?}");
    }

    /// A wrong answer of the survey can delay work, but strands none.
    #[test]
    fn rows_that_the_counters_lack_load_their_generation() {
        let mut demand = Demand::default();
        demand.set_serving(
            vec![ServingGeneration { active: false, has_claimable: true, ..active("a") }],
            &Survey::default(),
        );
        assert_eq!(demand.required(BTreeSet::new(), Duration::ZERO), [key("a", 9)].into());
    }
}
