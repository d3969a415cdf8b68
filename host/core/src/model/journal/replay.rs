//! What an operator's replay may repeat of the output of the executions before it.
//!
//! A run's *output* is its messages, its state and its timers. Only an execution that is done has one, so this concerns
//! the replays of a success. A message that is the same keeps its idempotency key, by which the receiver recognizes it.
//! Nothing could recognize the rest, so the replay stops instead.

use crate::model::pack::GenerationNumber;

/// The terms on which an execution runs. The default is that of one which is no replay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ReplayTerms {
    /// No earlier execution of its Event has had an output.
    #[default]
    First,
    /// It must not repeat the effects of this one.
    Follows(EarlierSuccess),
    /// The operator allows it to repeat anything.
    AllowsRepeats,
}

/// The latest execution that has succeeded among those that lead to a replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EarlierSuccess {
    /// The number of replays from which the keys of its messages derive.
    pub key_replays: usize,
    /// The version of the pack that has executed it.
    pub generation: GenerationNumber,
    /// The digest of its output, if that was recorded.
    pub output_digest: Option<[u8; 32]>,
}

impl EarlierSuccess {
    /// Returns `true` if the same code has had another output. Its messages then stand for the same events under other
    /// keys, for example because they contain the time. New code is meant to send other messages.
    pub fn is_varied_by(&self, generation: GenerationNumber, output_digest: [u8; 32]) -> bool {
        self.generation == generation && self.output_digest.is_some_and(|digest| digest != output_digest)
    }
}
