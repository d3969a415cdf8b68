//! The wait of a message that may not be sent now, although the rest of its lane may.
//!
//! Only the payload shows that, so the message is claimed first, and then returns to its lane with a delay. Nothing
//! wakes it if the cause ends sooner. It is claimed and examined again, which must stay cheap for a large backlog.

use std::time::Duration;

use super::block_reason::BlockReason;
use crate::model::ids::MessageId;

/// What each queued message adds to the time over which a backlog's next claims are spread.
const SPREAD_PER_MESSAGE: Duration = Duration::from_millis(10);

/// Why a message is withheld, and the bounds on its delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Withholding {
    /// What operators are told.
    pub reason: BlockReason,
    /// The time before which nothing can change.
    pub min: Duration,
    /// The longest wait that is acceptable if the cause ends at once.
    pub max: Duration,
}

impl Withholding {
    /// The longest delay.
    pub const DELAY_MAX: Duration = Duration::from_secs(300);

    /// Returns the delay of the message `id`, whose lane has `queued` messages.
    ///
    /// The delays of a large backlog are spread evenly, so that some of it is always due, and notices a recovery.
    pub fn delay(self, id: MessageId, queued: u64) -> Duration {
        let min = self.min.min(Self::DELAY_MAX);
        let wanted = SPREAD_PER_MESSAGE * u32::try_from(queued).unwrap_or(u32::MAX);
        let spread = wanted.min(self.max).min(Self::DELAY_MAX).saturating_sub(min);
        let [.., high, low] = *id.as_bytes();
        min + spread * u32::from(u16::from_be_bytes([high, low])) / u32::from(u16::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_backlog_is_spread() {
        let delays = |max, queued| {
            let withholding = Withholding {
                reason: BlockReason::CircuitOpen,
                min: Duration::from_secs(1),
                max: Duration::from_secs(max),
            };
            [0, 255].map(|byte| withholding.delay(MessageId::from_bytes([byte; 16]), queued).as_secs())
        };
        assert_eq!([delays(8, 50), delays(8, 500), delays(8, 72_000)], [[1, 1], [1, 5], [1, 8]]);
        assert_eq!(delays(3_600, u64::MAX), [1, 300]);
    }
}
