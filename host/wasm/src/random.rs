//! The `random` import, which gives a guest numbers and secure bytes that are the same whenever its run executes.
//!
//! A flow is executed again after a failure or a restart, and must then make the requests that its journal has
//! recorded. Both sequences therefore derive from the run's [`RandomSeed`], in counter mode, and neither
//! algorithm may ever change.
//!
//! The exception is an operator's replay, which draws anew the values of a rejected write, as its [`Redraw`] decides.

use std::fmt;

use forebay_core::model::event::Event;
use forebay_core::model::keys::{RunKeys, digest_parts};
use forebay_core::model::message::DueAction;
use forebay_core::model::redraw::Redraw;
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};
use wasmtime::component::Linker;

use super::contract::{PACKAGE, Stop, VERSION};
use super::limits::charge_fuel;
use super::output::bad_output;

/// Maximum length of one result of `secure-bytes`, which is also that of `crypto.getRandomValues`.
const SECURE_BYTES_MAX: u32 = 65_536;
/// Size of one output of the HMAC.
const BLOCK_BYTES: u32 = 32;
/// Roughly the number of instructions that one block takes.
const BLOCK_FUEL: u64 = 2_000;

/// The identity of a run, from which its random values and its idempotency keys derive.
#[derive(Clone, PartialEq, Eq)]
pub struct RandomSeed {
    /// The secret of the Event or timer.
    pub secret: [u8; 32],
    /// One entry for each operator's replay that has led to the run.
    pub redraws: Vec<Redraw>,
}

impl RandomSeed {
    /// Derives the seed of an original run from its seed key. It reveals nothing about the key or other seeds.
    ///
    /// An *original* run is one that is no replay. Each run records the number of the key that was the newest when it
    /// was created.
    ///
    /// The seed depends on the identity of the Event rather than on its ID, so an Event that the database has lost gets
    /// the same seed when it is received again.
    pub fn derive(key: &[u8; 32], event: &Event, timer: Option<&DueAction>) -> Self {
        // The timestamp in a timer's ID is left out, because only the rest stays the same if the database loses the
        // timer and it is created again.
        let timer = timer.map_or(&[][..], |timer| timer.id.untimed());
        Self::new(hmac(key, [&event.identity, timer]))
    }

    /// Returns a seed that is no secret, for tests and simulations, which have no database.
    pub fn public(event: &Event, timer: Option<&DueAction>) -> Self {
        let timer = timer.map_or(&[][..], |timer| timer.id.as_bytes());
        Self::new(digest_parts([event.id.as_bytes(), timer]))
    }

    pub(super) fn new(secret: [u8; 32]) -> Self {
        Self { secret, redraws: Vec::new() }
    }

    /// Returns the source of the run's idempotency keys. It depends on the number of replays, so that a replay has new
    /// keys for the requests that need one.
    pub fn keys(&self) -> RunKeys {
        self.keys_after(self.redraws.len())
    }

    /// Returns the source of the keys of the execution that this number of replays has led to.
    pub fn keys_after(&self, replays: usize) -> RunKeys {
        RunKeys(hmac(&self.secret, [&(replays as u64).to_be_bytes(), b"keys"]))
    }

    /// Returns the value that `generate` makes from the secret, or from that of the last replay that draws it anew.
    fn draw<T: AsRef<[u8]>>(&self, segment: u32, generate: impl Fn(&[u8; 32]) -> T) -> T {
        let mut value = generate(&self.secret);
        for (replay, redraw) in (1_u64..).zip(&self.redraws) {
            if redraw.covers(segment, value.as_ref()) {
                value = generate(&hmac(&self.secret, [&replay.to_be_bytes(), b"redraw"]));
            }
        }
        value
    }
}

impl fmt::Debug for RandomSeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RandomSeed(..)")
    }
}

/// The random sequences of one call. Each export has its own.
pub(super) struct Sequences {
    /// The name of the export, which is mixed into every value.
    call: &'static str,
    seed: RandomSeed,
    /// Number of awaits that the guest has returned from, each with the outcome of a step or with a timeout. A `Redraw`
    /// identifies the stretch of code that drew a value by this number.
    pub(super) segment: u32,
    numbers: u64,
    /// `None` if the seed is no secret, so that there are no secure bytes.
    blocks: Option<u64>,
}

impl Sequences {
    /// Creates the sequences of a call for a single event.
    pub(super) fn new(call: &'static str, seed: RandomSeed) -> Self {
        Self { call, seed, segment: 0, numbers: 0, blocks: Some(0) }
    }

    /// Creates the sequence of a batch read. It belongs to no single run, so its seed is only a digest of what it
    /// reads.
    pub(super) fn without_secret(call: &'static str, seed: [u8; 32]) -> Self {
        Self { blocks: None, ..Self::new(call, RandomSeed::new(seed)) }
    }

    /// Uses SHA-256 in counter mode, so that a dependency upgrade cannot change the sequence.
    fn next(&mut self) -> u64 {
        let number = self.numbers.to_be_bytes();
        self.numbers += 1;
        u64::from_be_bytes(self.seed.draw(self.segment, |secret| {
            let block = Sha256::new().chain_update(secret).chain_update(number).chain_update(self.call).finalize();
            std::array::from_fn(|index| block[index])
        }))
    }

    /// Uses HMAC-SHA256, and discards the rest of the last block.
    fn secure_bytes(&mut self, length: u32) -> Option<Vec<u8>> {
        let first = self.blocks?;
        let end = first + u64::from(length.div_ceil(BLOCK_BYTES));
        self.blocks = Some(end);
        Some(self.seed.draw(self.segment, |secret| {
            let blocks = (first..end).flat_map(|block| hmac(secret, [&block.to_be_bytes(), self.call.as_bytes()]));
            Vec::from_iter(blocks.take(length as usize))
        }))
    }
}

fn hmac(key: &[u8; 32], parts: [&[u8]; 2]) -> [u8; 32] {
    let hmac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts a key of any length");
    parts.into_iter().fold(hmac, Mac::chain_update).finalize().into_bytes().into()
}

/// Defines the `random` interface. The generated bindings would not give it the store, whose fuel it takes.
pub(super) fn add_random_to_linker<State: 'static>(
    linker: &mut Linker<State>,
    sequences: fn(&mut State) -> &mut Sequences,
) -> wasmtime::Result<()> {
    let mut interface = linker.instance(&format!("{PACKAGE}/random@{VERSION}"))?;
    interface.func_wrap("next", move |mut store, (): ()| Ok((sequences(store.data_mut()).next(),)))?;
    interface.func_wrap("secure-bytes", move |mut store, (length,): (u32,)| {
        if length > SECURE_BYTES_MAX {
            let message = format!("requested {length} random bytes at once (maximum {SECURE_BYTES_MAX})");
            return Err(Stop(bad_output(message)).into());
        }
        charge_fuel(&mut store, u64::from(length.div_ceil(BLOCK_BYTES)) * BLOCK_FUEL)?;
        let bytes = sequences(store.data_mut()).secure_bytes(length).ok_or_else(|| {
            Stop(bad_output("secure random bytes are not available in a batch read, which serves many events"))
        })?;
        Ok((bytes,))
    })
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;
    use forebay_core::model::ids::{EventId, MessageId};
    use forebay_core::model::time::Timestamp;
    use forebay_core::testing::{self, assert_changes_matter, assert_distinct};

    use super::*;

    fn sequences(call: &'static str) -> Sequences {
        Sequences::new(call, RandomSeed::new([7; 32]))
    }

    /// The expected bytes are from Python's `hmac` module.
    #[test]
    fn secure_bytes_never_change() {
        let mut run = sequences("run");
        let drawn = [4, 0, 36].map(|length| HEXLOWER.encode(&run.secure_bytes(length).unwrap()));
        assert_eq!(drawn, ["9036079c", "", "8d5d0bfb6eb19e391bdf7f8f5ad71b0a8aa65d6ae5fd40d83b0343f6d18eac5c8a508959"]);
    }

    #[test]
    fn secure_bytes_depend_on_the_export_but_not_on_the_other_sequence() {
        let first = sequences("run").secure_bytes(16);
        let mut later = sequences("run");
        later.next();
        assert_eq!(later.secure_bytes(16), first);
        assert_ne!(later.secure_bytes(16), first);
        assert_ne!(sequences("prepare").secure_bytes(16), first);
        assert_eq!(Sequences::without_secret("encode-read", [1; 32]).secure_bytes(16), None);
    }

    #[test]
    fn seed_depends_on_the_key_the_identity_and_the_timer_but_on_no_time() {
        let seeds = |millis| {
            let time = Timestamp::from_millis(millis);
            [(0, 0, None), (1, 0, None), (0, 1, None), (0, 0, Some(0)), (0, 0, Some(1))].map(
                |(key, identity, timer)| {
                    let event = Event {
                        id: EventId::new(time, [0; 10]),
                        identity: [identity; 32],
                        received_at: time,
                        ..testing::event()
                    };
                    let timer = timer.map(|id| DueAction {
                        id: MessageId::new(time, [id; 10]),
                        name: "remind".to_owned(),
                        body: "".into(),
                        due_at: time,
                    });
                    RandomSeed::derive(&[key; 32], &event, timer.as_ref())
                },
            )
        };
        assert_distinct(&seeds(1));
        assert_eq!(seeds(1), seeds(2));
    }

    #[test]
    fn each_run_and_each_replay_has_its_own_keys() {
        assert_changes_matter(
            &RandomSeed::new([7; 32]),
            RandomSeed::keys,
            &[
                |seed| seed.secret = [8; 32],
                |seed| seed.redraws = vec![Redraw::default()],
                |seed| seed.redraws = vec![Redraw::default(); 2],
            ],
        );
    }

    #[test]
    fn numbers_depend_on_the_seed_the_export_and_the_position() {
        let mut run = sequences("run");
        let mut other = Sequences::new("run", RandomSeed::new([8; 32]));
        assert_distinct(&[run.next(), run.next(), other.next(), sequences("prepare").next()]);
    }
}
