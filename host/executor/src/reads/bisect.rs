//! Bisects a failed batch read to isolate the keys that cause the failure.
//!
//! This is a pure state machine: it takes the result of each call and yields the keys for the next.
//!
//! A batch read looks up the keys of many events in one call to a provider's API. One bad key can make that call fail,
//! and must not take the other events with it.
//!
//! ```text
//!   all keys ──success──> done
//!      │ failure, by suspected cause
//!      ├─ a key ─────────────────────────────────────────────────────> bisect
//!      ├─ a key or the provider ─> probe two single keys ─ one succeeds ─┘
//!      │                                      └─────────── both fail ─> fail all remaining keys
//!      └─ unrelated to the keys ──────────────────────────────────────> fail all remaining keys
//! ```
//!
//! Invariants:
//! - A key set costs a bounded number of calls, and at most three if the provider is down.
//! - Each key is resolved exactly once, with a result or a failure.

use std::collections::VecDeque;

/// Maximum calls per key set: about twice the bisection depth needed to find one bad key in a thousand.
const CALLS_MAX: usize = 24;
/// Single-key calls used to test whether the provider is up. Two are needed because one may hit the bad key.
const PROBES_MAX: u32 = 2;

/// Fraction of the remaining time allowed for the first call, if it has several keys.
const FIRST_CALL_FRACTION: TimeFraction = TimeFraction { numerator: 3, denominator: 4 };

/// A fraction of the time remaining until the deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TimeFraction {
    pub(super) numerator: u32,
    pub(super) denominator: u32,
}

/// Suspected cause of a failed batch read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SuspectedCause {
    /// One of the keys. The others would succeed without it.
    Key,
    /// Either a key or the provider. A successful call for another key rules out the provider.
    KeyOrProvider,
    /// A condition that affects all keys equally.
    Systemic,
}

/// Bisection state for the unresolved keys of one set.
pub(super) struct Bisection {
    pending: VecDeque<Vec<String>>,
    calls_left: usize,
    /// Whether any call has succeeded.
    provider_up: bool,
    probes_failed: u32,
}

impl Bisection {
    /// Starts with all keys in one call.
    pub(super) fn new(keys: Vec<String>) -> Self {
        Self { pending: VecDeque::from([keys]), calls_left: CALLS_MAX, provider_up: false, probes_failed: 0 }
    }

    /// Returns the keys for the next call, or `None` once all are resolved.
    pub(super) fn next(&mut self) -> Option<Vec<String>> {
        let next = self.pending.pop_front();
        self.calls_left -= usize::from(next.is_some());
        next
    }

    /// Returns the fraction of the remaining time allowed for the call that `next` just returned.
    ///
    /// The rest is reserved for bisecting that call and for pending calls. A final single key gets all of the time.
    pub(super) fn time_fraction(&self, key_count: usize) -> TimeFraction {
        if key_count > 1 && self.calls_left + 1 == CALLS_MAX {
            return FIRST_CALL_FRACTION;
        }
        // Each level of splitting these keys, and each pending set, is left as much time as this call gets.
        let depth = key_count.next_power_of_two().trailing_zeros();
        let pending = u32::try_from(self.pending.len()).unwrap_or(u32::MAX);
        TimeFraction { numerator: 1, denominator: 1_u32.saturating_add(depth).saturating_add(pending) }
    }

    /// Records a successful call, which shows that the provider is up.
    pub(super) fn record_success(&mut self) {
        self.provider_up = true;
    }

    /// Records a failed call and returns the keys that fail for good. The others are queued for another call.
    pub(super) fn record_failure(&mut self, mut keys: Vec<String>, cause: SuspectedCause) -> Vec<String> {
        match cause {
            SuspectedCause::Systemic => self.fail_all(keys),
            SuspectedCause::KeyOrProvider if !self.provider_up => self.probe(keys),
            SuspectedCause::Key | SuspectedCause::KeyOrProvider => {
                // Split only if enough calls remain for both halves and every pending set.
                if keys.len() == 1 || self.calls_left < self.pending.len() + 2 {
                    return keys;
                }
                let second = keys.split_off(keys.len() / 2);
                self.pending.extend([keys, second]);
                Vec::new()
            }
        }
    }

    /// Probes the provider with the first key alone and, if that fails, with the last.
    fn probe(&mut self, mut keys: Vec<String>) -> Vec<String> {
        if keys.len() > 1 {
            if self.calls_left < self.pending.len() + 2 {
                return keys;
            }
            let rest = keys.split_off(1);
            self.pending.push_front(rest);
            self.pending.push_front(keys);
            return Vec::new();
        }
        self.probes_failed += 1;
        if self.probes_failed == PROBES_MAX {
            return self.fail_all(keys);
        }
        // The first probe has failed. The last key is split off as the second one, if that leaves a call for every
        // pending set.
        let has_spare_call = self.calls_left > self.pending.len();
        if let Some(rest) = self.pending.front_mut().filter(|rest| has_spare_call && rest.len() > 1) {
            let last = rest.split_off(rest.len() - 1);
            self.pending.push_front(last);
        }
        keys
    }

    fn fail_all(&mut self, keys: Vec<String>) -> Vec<String> {
        keys.into_iter().chain(self.pending.drain(..).flatten()).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn keys(count: usize) -> Vec<String> {
        (0..count).map(|number| format!("k{number}")).collect()
    }

    /// Simulates reading `count` keys, where `cause` decides whether and how each call fails.
    ///
    /// Returns the sorted failed keys and the size of each call.
    fn simulate(count: usize, cause: impl Fn(&[usize]) -> Option<SuspectedCause>) -> (Vec<usize>, Vec<usize>) {
        let number = |key: &String| key[1..].parse::<usize>().unwrap();
        let mut bisection = Bisection::new(keys(count));
        let (mut failed, mut succeeded, mut sizes) = (Vec::new(), 0, Vec::new());
        while let Some(keys) = bisection.next() {
            sizes.push(keys.len());
            match cause(&keys.iter().map(number).collect::<Vec<_>>()) {
                None => {
                    bisection.record_success();
                    succeeded += keys.len();
                }
                Some(cause) => failed.extend(bisection.record_failure(keys, cause).iter().map(number)),
            }
        }
        failed.sort_unstable();
        assert_eq!(failed.len() + succeeded, count, "each key is resolved exactly once");
        (failed, sizes)
    }

    fn fail_on(bad: &'static [usize], cause: SuspectedCause) -> impl Fn(&[usize]) -> Option<SuspectedCause> {
        move |keys| keys.iter().any(|key| bad.contains(key)).then_some(cause)
    }

    #[test]
    fn bisection_isolates_bad_key() {
        assert_eq!(simulate(8, fail_on(&[3], SuspectedCause::Key)), (vec![3], vec![8, 4, 4, 2, 2, 1, 1]));
    }

    #[test]
    fn ambiguous_failure_probes_with_single_key() {
        assert_eq!(
            simulate(9, fail_on(&[3], SuspectedCause::KeyOrProvider)),
            (vec![3], vec![9, 1, 8, 4, 4, 2, 2, 1, 1])
        );
        // The first probe hits the bad key, the second succeeds, and one more call reads the rest.
        assert_eq!(simulate(9, fail_on(&[0], SuspectedCause::KeyOrProvider)), (vec![0], vec![9, 1, 1, 7]));
        assert_eq!(simulate(2, fail_on(&[0], SuspectedCause::KeyOrProvider)), (vec![0], vec![2, 1, 1]));
    }

    #[test]
    fn outage_costs_three_calls_and_throttling_one() {
        let all = |count: usize| (0..count).collect::<Vec<_>>();
        assert_eq!(simulate(100, |_| Some(SuspectedCause::KeyOrProvider)), (all(100), vec![100, 1, 1]));
        assert_eq!(simulate(1, |_| Some(SuspectedCause::KeyOrProvider)), (all(1), vec![1]));
        assert_eq!(simulate(100, |_| Some(SuspectedCause::Systemic)), (all(100), vec![100]));
        // Throttling midway also fails the pending keys without further calls.
        let throttled =
            |keys: &[usize]| Some(if keys.len() == 100 { SuspectedCause::Key } else { SuspectedCause::Systemic });
        assert_eq!(simulate(100, throttled), (all(100), vec![100, 50]));
    }

    #[test]
    fn remaining_time_is_shared_with_later_calls() {
        let mut bisection = Bisection::new(keys(100));
        let fraction = |denominator| TimeFraction { numerator: 1, denominator };
        let all = bisection.next().unwrap();
        assert_eq!(bisection.time_fraction(100), TimeFraction { numerator: 3, denominator: 4 });
        assert!(bisection.record_failure(all, SuspectedCause::KeyOrProvider).is_empty());
        assert_eq!((bisection.next().unwrap().len(), bisection.time_fraction(1)), (1, fraction(2)), "one set pending");
        bisection.record_success();
        assert_eq!(
            (bisection.next().unwrap().len(), bisection.time_fraction(99)),
            (99, fraction(8)),
            "seven bisections"
        );
        assert_eq!(bisection.time_fraction(1), fraction(1));
        let mut single = Bisection::new(keys(1));
        single.next();
        assert_eq!(single.time_fraction(1), fraction(1), "a single key gets all of the time");
    }

    proptest! {
        #[test]
        fn only_the_bad_key_fails(count in 2_usize..=1_000, index in 0_usize..1_000, ambiguous: bool) {
            let bad = index % count;
            let cause = if ambiguous { SuspectedCause::KeyOrProvider } else { SuspectedCause::Key };
            let (failed, sizes) = simulate(count, |keys| keys.contains(&bad).then_some(cause));
            prop_assert_eq!(failed, vec![bad]);
            prop_assert!(sizes.len() <= CALLS_MAX);
        }

        #[test]
        fn call_count_is_bounded(bad in proptest::collection::btree_set(0_usize..200, 0..40)) {
            let (failed, sizes) = simulate(200, |keys| keys.iter().any(|key| bad.contains(key)).then_some(SuspectedCause::KeyOrProvider));
            prop_assert!(bad.iter().all(|key| failed.contains(key)));
            prop_assert!(sizes.len() <= CALLS_MAX);
        }
    }
}
