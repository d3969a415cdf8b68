//! Streaks: several consecutive items of an ordering lane, executed in one slot and recorded in one commit.
//!
//! Only the head of an ordering lane can be claimed. Without streaks, every item would wait for two commits: its
//! predecessor's finish and its own claim. The executor of the head therefore goes on to the items behind it, its
//! *followers*. They stay blocked in the store, so an unrecorded streak leaves no trace. Guests have no side effects,
//! so a discarded execution is harmless.
//!
//! A streak ends at the first item that is not done or changes a timer, or when it has delayed the head's commit for
//! long enough.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use forebay_core::model::flow::FlowChanges;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use forebay_store::Disposition;

use super::input::Input;
use super::loader::InputLoader;

/// Maximum number of items in a streak, including the head.
pub const STREAK_ITEMS_MAX: u32 = 64;
/// Maximum number of followers loaded for one claim.
const CLAIM_FOLLOWERS_MAX: u32 = 512;
/// Followers loaded per head before any streak has been observed.
const FOLLOWERS_INITIAL: u32 = 8;
/// A larger Event ends the streak, and is claimed like any other.
const FOLLOWER_BYTES_MAX: u64 = 256 * 1_024;
/// No follower is started once the streak has taken this long.
const STREAK_TIME_MAX: Duration = Duration::from_millis(25);
/// A follower that takes longer is abandoned, and later runs as a head with its full deadline.
pub(super) const FOLLOWER_TIME_MAX: Duration = Duration::from_millis(250);
/// No follower is started once the streak has emitted this many messages, or this many bytes.
const STREAK_MESSAGES_MAX: usize = 256;
const STREAK_OUTPUT_BYTES_MAX: usize = 1_024 * 1_024;

/// The followers of one head.
#[derive(Default)]
pub(super) struct Streak {
    pending: VecDeque<(ClaimedWorkItem, Input)>,
    /// Results to record along with the head's.
    pub(super) results: Vec<(WorkItemId, Disposition)>,
    /// The memory that is reserved for the body of each follower. It is held until the results are recorded.
    permits: Vec<FairPermit>,
    messages: usize,
    output_bytes: usize,
}

impl Streak {
    /// Returns the next follower to execute, given the head's result and the time since it started.
    pub(super) fn next(&mut self, head: &Disposition, elapsed: Duration) -> Option<(ClaimedWorkItem, Input)> {
        let previous = self.results.last().map_or(head, |(_, disposition)| disposition);
        self.messages += previous.messages().len();
        self.output_bytes += previous.changes().map_or(0, FlowChanges::bytes);
        self.output_bytes += previous.messages().iter().map(|message| message.body.len()).sum::<usize>();
        if let Some(changes) = previous.changes() {
            // A successor takes this item's place at the head of the ordering lane, so the followers must go on
            // waiting.
            if !changes.timers.is_empty() || changes.has_successor() {
                return None;
            }
            // A pack can keep state for each source. The followers loaded theirs before this item changed it, and the
            // change is not in the store yet.
            if let Some((source, state)) = &changes.state {
                let has_source = |input: &Input| input.event.source_key.as_ref() == Some(&source.key);
                // Only the store can tell whether a run of another scope sees the change.
                let foreign = self
                    .pending
                    .iter()
                    .position(|(item, input)| has_source(input) && item.accounts.scope() != source.scope);
                self.pending.truncate(foreign.unwrap_or(usize::MAX));
                for (_, input) in self.pending.iter_mut().filter(|(_, input)| has_source(input)) {
                    input.state = state.as_ref().map(|state| state.value.clone());
                }
            }
        }
        let has_room = elapsed < STREAK_TIME_MAX
            && self.messages < STREAK_MESSAGES_MAX
            && self.output_bytes < STREAK_OUTPUT_BYTES_MAX;
        if has_room && matches!(previous, Disposition::Done { .. }) { self.pending.pop_front() } else { None }
    }
}

/// Loads streaks, and adapts their length to how many followers a pack's flow gets through.
pub(super) struct StreakLoader {
    /// Followers to load per head.
    window: AtomicU32,
}

impl StreakLoader {
    pub(super) fn new() -> Self {
        Self { window: AtomicU32::new(FOLLOWERS_INITIAL) }
    }

    /// Returns a streak of at most `items_max` items for each head. Followers never wait for memory or for the store:
    /// what cannot be loaded right away is left to later claims.
    pub(super) async fn load(
        &self,
        heads: &[&ClaimedWorkItem],
        items_max: u32,
        loader: &InputLoader,
        budget: &Arc<FairSemaphore>,
    ) -> Vec<Streak> {
        let share = CLAIM_FOLLOWERS_MAX / u32::try_from(heads.len().max(1)).unwrap_or(u32::MAX);
        let limit = self.window.load(Ordering::Relaxed).min(share).min(items_max.saturating_sub(1));
        let mut streaks: Vec<Streak> = heads.iter().map(|_| Streak::default()).collect();
        let mut queues = loader.followers(heads, limit).await;
        for (streak, queue) in streaks.iter_mut().zip(&mut queues) {
            for follower in queue.iter() {
                // Followers run in order, so one that cannot be loaded ends the streak instead of being skipped.
                if follower.body_bytes > FOLLOWER_BYTES_MAX {
                    break;
                }
                let Some(permit) = budget.try_acquire(Some(&follower.item.tenant), follower.body_bytes) else { break };
                streak.permits.push(permit);
            }
            queue.truncate(streak.permits.len());
        }
        let items: Vec<_> = queues.iter().flatten().map(|follower| &follower.item).collect();
        if items.is_empty() {
            return streaks;
        }
        let mut inputs = loader.load_small(&items, u32::MAX).await;
        for (streak, queue) in streaks.iter_mut().zip(queues) {
            for follower in queue {
                let Ok(input) = inputs.take(&follower.item) else { break };
                streak.pending.push_back((follower.item, input));
            }
        }
        streaks
    }

    /// Frees the unused followers of a streak that has ended. Later streaks get longer if there were none, and
    /// shorter otherwise.
    pub(super) fn end(&self, streak: &mut Streak) {
        let executed = u32::try_from(streak.results.len()).unwrap_or(STREAK_ITEMS_MAX);
        if streak.results.len() < streak.permits.len() {
            self.window.store((self.window.load(Ordering::Relaxed) / 2).max(executed).max(1), Ordering::Relaxed);
        } else {
            self.window.fetch_max(2 * executed, Ordering::Relaxed);
        }
        streak.pending.clear();
        streak.permits.truncate(streak.results.len());
    }
}
