//! The idempotency keys of a run's requests and messages, by which a receiver recognizes a repetition.
//!
//! A key is a hash of the run's identity, of what is sent, and of how often the run has sent the same before. It
//! depends on no time, ID or step number. It therefore survives a rewind, after which the run executes again and may
//! start parallel steps in another order.
//!
//! Random values derive from the same identity, because client libraries make idempotency keys of their own from them.
//! The price is that an identical webhook gets the same keys and values after its first Event has been deleted, since
//! nothing tells it from one that a rewind has lost.

use std::collections::BTreeMap;
use std::fmt;

use sha2::{Digest, Sha256};

use super::ids::MessageId;
use super::time::Timestamp;

/// Returns `true` if an API may have stored this failure `status` under the request's key, and would repeat it. When an
/// operator replays the run (executes it again after a failure), that request then needs another key.
///
/// The excepted statuses say that the request was not looked at, or that an earlier attempt is still running
/// (<https://docs.stripe.com/error-low-level#idempotency>). Such an attempt may take effect, so its key must stay.
pub fn spends_key(status: u16) -> bool {
    !matches!(status, 401 | 408 | 409 | 425 | 429)
}

/// Approximate size of one entry of [`Occurrences`].
const ENTRY_BYTES: u64 = 24;

/// The secret from which the keys of one run derive. It is computed from the run's identity, such as the webhook that
/// caused it, and differs for each time that an operator replays the run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct RunKeys(pub [u8; 32]);

/// Something that a run sends, told apart from its identical predecessors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Occurrence {
    /// The digest of what is sent.
    pub digest: [u8; 32],
    /// How often the run has sent the same before.
    pub earlier: u32,
}

/// Counts how often a run has sent each thing. The limits on its steps and output bound the size.
#[derive(Debug, Clone, Default)]
pub struct Occurrences {
    /// Keyed by the beginning of the digest, to save memory. If two digests share a count, their keys still differ.
    counts: BTreeMap<[u8; 8], u32>,
}

impl RunKeys {
    /// Returns the idempotency key of an occurrence. It has the form of an ID, but no time.
    pub fn key(&self, Occurrence { digest, earlier }: Occurrence) -> MessageId {
        let hash =
            Sha256::new().chain_update(self.0).chain_update(digest).chain_update(earlier.to_be_bytes()).finalize();
        MessageId::from_bytes(std::array::from_fn(|index| hash[index]))
    }

    /// Returns the ID for a child run or a timer that this run creates.
    ///
    /// The ID sorts by `time`. Its [other bytes](MessageId::untimed) do not depend on the time, and serve as the
    /// identity of the run that it starts. That run's own keys therefore survive a rewind too.
    pub fn id(&self, occurrence: Occurrence, time: Timestamp) -> MessageId {
        let key = self.key(occurrence);
        MessageId::new(time, std::array::from_fn(|index| key.as_bytes()[index]))
    }
}

impl fmt::Debug for RunKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RunKeys(..)")
    }
}

impl Occurrences {
    /// Counts an occurrence of the thing with this digest.
    pub fn add(&mut self, digest: [u8; 32]) -> Occurrence {
        let count = self.counts.entry(std::array::from_fn(|index| digest[index])).or_default();
        let earlier = *count;
        *count += 1;
        Occurrence { digest, earlier }
    }

    /// Counts an occurrence of the thing that consists of `parts`.
    pub fn add_parts<'a>(&mut self, parts: impl IntoIterator<Item = &'a [u8]>) -> Occurrence {
        self.add(digest_parts(parts))
    }

    /// Returns the memory in use, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.counts.len() as u64 * ENTRY_BYTES
    }
}

/// Hashes `parts` with their lengths, so that no other list has the same digest.
pub fn digest_parts<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> [u8; 32] {
    let mut digest = Sha256::new();
    for part in parts {
        digest.update((part.len() as u64).to_be_bytes());
        digest.update(part);
    }
    digest.finalize().into()
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::testing::{assert_distinct, assert_parts_matter};

    #[test]
    fn digest_depends_on_each_part_and_never_changes() {
        assert_parts_matter(|parts: [&str; 3]| digest_parts(parts.map(str::as_bytes)));
        assert_eq!(digest_parts(["a", "", "bc"].map(str::as_bytes))[..4], [0xfb, 0x9a, 0xbc, 0xb0]);
    }

    /// No derived key stands for two different requests, apart from the headers of a forward and the differences that a
    /// replay accepts.
    #[test]
    fn key_depends_on_the_run_the_content_and_the_count() {
        let cases = [(0, 0, 0), (1, 0, 0), (0, 1, 0), (0, 0, 1)]
            .map(|(run, digest, earlier)| (RunKeys([run; 32]), Occurrence { digest: [digest; 32], earlier }));
        assert_distinct(&cases.map(|(keys, occurrence)| keys.key(occurrence)));
        let untimed_ids = |millis| {
            cases.map(|(keys, occurrence)| keys.id(occurrence, Timestamp::from_millis(millis)).untimed().to_vec())
        };
        assert_distinct(&untimed_ids(1));
        assert_eq!(untimed_ids(1), untimed_ids(2));
    }

    #[test]
    fn only_the_same_content_counts_as_earlier() {
        let mut sent = Occurrences::default();
        assert_eq!([1, 2, 1, 1, 2].map(|digest| sent.add([digest; 32]).earlier), [0, 0, 1, 2, 1]);
    }
}
