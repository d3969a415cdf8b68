//! Encrypts the page cursors of a tenant's searches.
//!
//! The lists of events, runs and messages scan a bounded window of an index that all tenants share. The cursor is the
//! last ID scanned, which can be that of another tenant's row. A keyed permutation of the 16 bytes hides that ID. It
//! also maps any ID that the tenant passes in to a random one, so the tenant cannot test whether an ID exists. An index
//! per tenant would need no encryption, but would slow down every write.

use sha2::{Digest, Sha256};

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::scope::Caller;

/// A Feistel network needs four rounds to resist chosen inputs in both directions.
const ROUNDS: u8 = 4;

/// The permutation of one caller's cursors. It is the identity for a token of all tenants.
pub(crate) struct CursorCipher {
    key: Option<[u8; 32]>,
}

impl CursorCipher {
    pub(crate) async fn load(deps: &AdminDeps, caller: &Caller) -> Result<Self, ApiError> {
        let Some(tenant) = &caller.tenant else { return Ok(Self { key: None }) };
        // All hosts know the store's random identity, and no tenant does.
        let identity = deps.store.identity().await?;
        Ok(Self { key: Some(Sha256::new().chain_update(identity).chain_update(tenant.as_str()).finalize().into()) })
    }

    pub(crate) fn encrypt(&self, id: &[u8; 16]) -> [u8; 16] {
        self.permute(*id, 0..ROUNDS)
    }

    pub(crate) fn decrypt(&self, cursor: &[u8; 16]) -> [u8; 16] {
        self.permute(*cursor, (0..ROUNDS).rev())
    }

    fn permute(&self, mut block: [u8; 16], rounds: impl Iterator<Item = u8>) -> [u8; 16] {
        let Some(key) = self.key else { return block };
        for round in rounds {
            let (left, right) = block.split_at_mut(8);
            let (source, target) = if round.is_multiple_of(2) { (left, right) } else { (right, left) };
            let mask = Sha256::new().chain_update(key).chain_update([round]).chain_update(source).finalize();
            for (byte, mask) in target.iter_mut().zip(mask) {
                *byte ^= mask;
            }
        }
        block
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_distinct;

    use super::*;

    #[test]
    fn each_half_of_a_cursor_depends_on_the_key_and_the_whole_id() {
        let cursors = [(0, 0), (1, 0), (0, 1), (0, 1 << 127)].map(|(key, id)| {
            let cipher = CursorCipher { key: Some([key; 32]) };
            let cursor = cipher.encrypt(&u128::to_be_bytes(id));
            assert_eq!(u128::from_be_bytes(cipher.decrypt(&cursor)), id);
            cursor
        });
        assert_distinct(&Vec::from_iter(cursors.as_flattened().chunks(8)));
    }
}
