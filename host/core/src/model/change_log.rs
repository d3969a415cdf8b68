//! A bounded log of changed keys, which lets any number of readers follow a large collection incrementally.

use std::collections::VecDeque;

/// Number of changes retained.
const CHANGES_MAX: usize = 4_096;

/// The keys of a collection's latest changes. Each reader remembers the revision that it has applied.
#[derive(Debug)]
pub struct ChangeLog<K> {
    keys: VecDeque<K>,
    revision: u64,
}

impl<K> Default for ChangeLog<K> {
    fn default() -> Self {
        Self { keys: VecDeque::new(), revision: 0 }
    }
}

impl<K: Clone + Ord> ChangeLog<K> {
    /// Records that `key` was added, changed or removed.
    pub fn record(&mut self, key: K) {
        if self.keys.len() == CHANGES_MAX {
            self.keys.pop_front();
        }
        self.keys.push_back(key);
        self.revision += 1;
    }

    /// Records that all keys have changed.
    pub fn record_all(&mut self) {
        self.keys.clear();
        self.revision += 1;
    }

    /// Returns the number of changes so far.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the distinct keys that changed after `revision`, and advances it.
    ///
    /// Returns `None` if the log does not reach back that far. The reader must then assume that all keys changed.
    pub fn catch_up(&self, revision: &mut u64) -> Option<Vec<K>> {
        let missed = self.revision - *revision;
        *revision = self.revision;
        let first_missed = self.keys.len().checked_sub(usize::try_from(missed).ok()?)?;
        let mut keys: Vec<K> = self.keys.range(first_missed..).cloned().collect();
        keys.sort_unstable();
        keys.dedup();
        Some(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_gets_only_new_keys_unless_it_is_too_far_behind() {
        let (mut log, mut revision) = (ChangeLog::default(), 0);
        (0..=CHANGES_MAX).for_each(|key| log.record(key));
        assert_eq!(log.catch_up(&mut 1).map(|keys| keys.len()), Some(CHANGES_MAX));
        assert_eq!(log.catch_up(&mut revision), None);
        [7, 3, 7].into_iter().for_each(|key| log.record(key));
        assert_eq!(log.catch_up(&mut revision), Some(vec![3, 7]));
        assert_eq!(log.catch_up(&mut revision), Some(vec![]));
    }
}
