//! The secret with which the keys of erased Events are hashed.
//!
//! Erasing an Event removes its personal data, but its deduplication key must stay comparable, so that a duplicate is
//! still recognized. That key can be an email address, whose plain digest would let anyone confirm a guess. An HMAC
//! does not.

use std::fmt;

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

use super::keys::digest_parts;

/// Hashes what must stay comparable after an erasure.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ErasureKey([u8; 32]);

impl ErasureKey {
    /// Derives the key from a secret that has other uses too.
    pub fn derive(secret: [u8; 32]) -> Self {
        Self(Self(secret).hash([b"erasure".as_slice()]))
    }

    /// Returns the HMAC of `parts`.
    pub fn hash<'a>(&self, parts: impl IntoIterator<Item = &'a [u8]>) -> [u8; 32] {
        let mac = Hmac::<Sha256>::new_from_slice(&self.0).expect("HMAC accepts a key of any length");
        mac.chain_update(digest_parts(parts)).finalize().into_bytes().into()
    }
}

impl fmt::Debug for ErasureKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ErasureKey(..)")
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::testing::{assert_distinct, assert_parts_matter};

    #[test]
    fn hash_depends_on_the_secret_and_each_part() {
        let keys = [ErasureKey::derive([1; 32]), ErasureKey::derive([2; 32]), ErasureKey([1; 32])];
        assert_distinct(&keys.map(|key| key.hash([b"a".as_slice()])));
        assert_parts_matter(|parts: [&str; 2]| keys[0].hash(parts.map(str::as_bytes)));
    }
}
