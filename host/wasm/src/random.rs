//! The `random` import: two sequences that are the same on every attempt and replay (GST-5).
//!
//! `next` is predictable. `secure-bytes` is HMAC-SHA256 in counter mode, keyed by a [`RandomSeed`] (RND-1). Journals hold
//! the requests that guests have built from both, so neither sequence may ever change.

use std::fmt;

use forebay_core::model::event::Event;
use forebay_core::model::message::DueAction;
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};
use wasmtime::component::Linker;

use super::call::charge_fuel;
use super::contract::{PACKAGE, VERSION};
use super::failure::Stop;
use super::imports::CallState;
use super::output::bad_output;

/// Maximum length of one result of `secure-bytes`, which is also that of `crypto.getRandomValues`.
const SECURE_BYTES_MAX: u32 = 65_536;
/// Size of one output of the HMAC.
const BLOCK_BYTES: u32 = 32;
/// Roughly the number of instructions that one block takes.
const BLOCK_FUEL: u64 = 2_000;

/// The secret behind the secure random bytes of an Event or a timer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct RandomSeed(pub [u8; 32]);

impl RandomSeed {
    /// The key of tests and simulations, which have no database.
    pub const TEST_KEY: [u8; 32] = [0; 32];

    /// Derives a seed from the database's key. It reveals nothing about the key or other seeds.
    pub fn derive(key: &[u8; 32], event: &Event, timer: Option<&DueAction>) -> Self {
        let timer = timer.map_or(&[][..], |timer| timer.id.as_bytes());
        Self(hmac(key, [event.id.as_bytes(), timer]))
    }
}

impl fmt::Debug for RandomSeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RandomSeed(..)")
    }
}

/// The random sequences of one call. Each export has its own.
pub(super) struct Sequences {
    call: &'static str,
    /// Seeds `next`, together with the generation.
    id: [u8; 16],
    generation: u32,
    numbers: u64,
    /// Only a call for a single event has one.
    secret: Option<RandomSeed>,
    blocks: u64,
}

impl Sequences {
    pub(super) fn new(call: &'static str, id: [u8; 16], generation: u32, secret: Option<RandomSeed>) -> Self {
        Self { call, id, generation, numbers: 0, secret, blocks: 0 }
    }

    /// Uses SHA-256 in counter mode, so that a dependency upgrade cannot change the sequence.
    fn next(&mut self) -> u64 {
        let block = Sha256::new()
            .chain_update(self.id)
            .chain_update(self.generation.to_be_bytes())
            .chain_update(self.numbers.to_be_bytes())
            .chain_update(self.call)
            .finalize();
        self.numbers += 1;
        u64::from_be_bytes(std::array::from_fn(|index| block[index]))
    }

    /// Discards the rest of the last block.
    fn secure_bytes(&mut self, length: u32) -> Option<Vec<u8>> {
        let RandomSeed(secret) = self.secret?;
        let first = self.blocks;
        self.blocks += u64::from(length.div_ceil(BLOCK_BYTES));
        let blocks = (first..self.blocks).flat_map(|block| hmac(&secret, [&block.to_be_bytes(), self.call.as_bytes()]));
        Some(blocks.take(length as usize).collect())
    }
}

fn hmac(key: &[u8; 32], parts: [&[u8]; 2]) -> [u8; 32] {
    let hmac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts a key of any length");
    parts.into_iter().fold(hmac, Mac::chain_update).finalize().into_bytes().into()
}

/// Defines the `random` interface. The generated bindings would not give it the store, whose fuel it takes.
pub(super) fn add_random_to_linker(linker: &mut Linker<CallState>) -> wasmtime::Result<()> {
    let mut interface = linker.instance(&format!("{PACKAGE}/random@{VERSION}"))?;
    interface.func_wrap("next", |mut store, (): ()| Ok((store.data_mut().random.next(),)))?;
    interface.func_wrap("secure-bytes", |mut store, (length,): (u32,)| {
        if length > SECURE_BYTES_MAX {
            let message = format!("requested {length} random bytes at once (maximum {SECURE_BYTES_MAX})");
            return Err(Stop(bad_output(message)).into());
        }
        charge_fuel(&mut store, u64::from(length.div_ceil(BLOCK_BYTES)) * BLOCK_FUEL)?;
        let bytes = store.data_mut().random.secure_bytes(length).ok_or_else(|| {
            Stop(bad_output("secure random bytes are not available in a batch read, which serves many events"))
        })?;
        Ok((bytes,))
    })
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;

    fn sequences(call: &'static str, generation: u32) -> Sequences {
        Sequences::new(call, [1; 16], generation, Some(RandomSeed([7; 32])))
    }

    // RND-1: the expected bytes are from Python's `hmac` module.
    #[test]
    fn secure_bytes_never_change() {
        let mut run = sequences("run", 1);
        let drawn = [4, 0, 36].map(|length| HEXLOWER.encode(&run.secure_bytes(length).unwrap()));
        assert_eq!(drawn, ["9036079c", "", "8d5d0bfb6eb19e391bdf7f8f5ad71b0a8aa65d6ae5fd40d83b0343f6d18eac5c8a508959"]);
    }

    // RND-1
    #[test]
    fn secure_bytes_depend_on_the_export_but_not_on_the_generation() {
        let first = sequences("run", 1).secure_bytes(16);
        let mut later = sequences("run", 2);
        later.next();
        assert_eq!(later.secure_bytes(16), first);
        assert_ne!(later.secure_bytes(16), first);
        assert_ne!(sequences("prepare", 1).secure_bytes(16), first);
        assert_eq!(Sequences::new("encode-read", [1; 16], 1, None).secure_bytes(16), None);
    }
}
