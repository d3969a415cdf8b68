//! Tells other hosts of commits that they would otherwise find by polling.
//!
//! PostgreSQL's `NOTIFY` holds a server-wide lock until its transaction has committed, which would serialize the
//! flushes of durable transactions. Wakeups are therefore collected after the commit, and sent by the monitor task on
//! its own connection. They may be lost, which only delays the other hosts until their next poll (A11).
//!
//! The host that makes work ready usually claims it at once, and a wakeup would cost every other host a futile claim.
//! Ready rows are therefore announced only if this host has not claimed as many within [`LOCAL_CLAIM_TIME`]. A host that
//! has claimed nothing since its last announcement, such as one without executors, does not wait.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_platform::env;
use metrics::counter;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::ShardId;

pub(crate) const SENT: &str = "forebay_store_notifications_total";

/// Enough for a claim on a database in another availability zone.
const LOCAL_CLAIM_TIME: Duration = Duration::from_millis(25);

/// Something that a host may be waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wakeup {
    /// Any change. It makes an idle host resume its polls, and is sent at most once a second.
    Change,
    /// Runs may have become claimable.
    Work,
    /// A queue of outgoing messages has been opened, paused or closed.
    Gates,
    /// The configuration that is stored in the database, such as a tenant or a credential, has changed.
    Resources,
    /// The messages of this shard have changed, which its owner must read.
    Feed(ShardId),
}

impl fmt::Display for Wakeup {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Change => formatter.write_str("change"),
            Self::Work => formatter.write_str("work"),
            Self::Gates => formatter.write_str("gates"),
            Self::Resources => formatter.write_str("resources"),
            Self::Feed(shard) => write!(formatter, "feed:{}", shard.0),
        }
    }
}

/// Returns the wakeups in the payload of a notification. Unknown ones, which a newer host may send, are skipped.
pub(super) fn parse(payload: &str) -> impl Iterator<Item = Wakeup> {
    payload.split(' ').filter_map(|word| match word {
        "change" => Some(Wakeup::Change),
        "work" => Some(Wakeup::Work),
        "gates" => Some(Wakeup::Gates),
        "resources" => Some(Wakeup::Resources),
        _ => word.strip_prefix("feed:")?.parse().ok().map(|shard| Wakeup::Feed(ShardId(shard))),
    })
}

/// The wakeups that have yet to be sent to the other hosts.
#[derive(Default)]
pub(crate) struct Peers {
    are_present: AtomicBool,
    unsent: Mutex<BTreeSet<Wakeup>>,
    unclaimed: Mutex<Option<Unclaimed>>,
    /// Whether this host has claimed a row since it last announced some.
    is_claiming: AtomicBool,
    added: Notify,
}

/// The rows that this host has made ready, and has neither claimed nor announced.
struct Unclaimed {
    rows: u64,
    announce_at: Instant,
}

impl Peers {
    /// Returns `true` if another host is listening.
    pub(crate) fn are_present(&self) -> bool {
        self.are_present.load(Ordering::Relaxed)
    }

    /// Records whether another host is listening, and returns the previous value.
    pub(super) fn set_present(&self, are_present: bool) -> bool {
        self.are_present.swap(are_present, Ordering::Relaxed)
    }

    /// Queues `wakeup`, unless nobody would receive it.
    pub(crate) fn wake(&self, wakeup: Wakeup) {
        if self.are_present() && self.unsent.lock().insert(wakeup) {
            self.added.notify_one();
        }
    }

    /// Notes that this host has made `rows` rows ready.
    pub(crate) fn add_ready(&self, rows: u64) {
        if !self.are_present() {
            return;
        }
        let mut unclaimed = self.unclaimed.lock();
        match &mut *unclaimed {
            Some(unclaimed) => unclaimed.rows += rows,
            None => {
                let wait = if self.is_claiming.load(Ordering::Relaxed) { LOCAL_CLAIM_TIME } else { Duration::ZERO };
                *unclaimed = Some(Unclaimed { rows, announce_at: env::deadline(wait) });
                self.added.notify_one();
            }
        }
    }

    /// Notes that this host has taken `rows` ready rows.
    pub(crate) fn remove_ready(&self, rows: u64) {
        self.is_claiming.store(true, Ordering::Relaxed);
        let mut unclaimed = self.unclaimed.lock();
        match &mut *unclaimed {
            Some(unclaimed) if unclaimed.rows > rows => unclaimed.rows -= rows,
            _ => *unclaimed = None,
        }
    }

    /// Waits until there is something to [take](Self::take).
    pub(super) async fn pending(&self) {
        loop {
            let announce_at = self.queue_unclaimed();
            if !self.unsent.lock().is_empty() {
                return;
            }
            match announce_at {
                Some(at) => _ = timeout_at(at, self.added.notified()).await,
                None => self.added.notified().await,
            }
        }
    }

    /// Queues the wakeup for the unclaimed rows if it is due, and otherwise returns when it will be.
    fn queue_unclaimed(&self) -> Option<Instant> {
        let mut unclaimed = self.unclaimed.lock();
        let announce_at = unclaimed.as_ref()?.announce_at;
        if !env::has_passed(announce_at) {
            return Some(announce_at);
        }
        *unclaimed = None;
        self.is_claiming.store(false, Ordering::Relaxed);
        self.unsent.lock().insert(Wakeup::Work);
        None
    }

    /// Removes the queued wakeups, and returns them as the payload of a notification.
    pub(super) fn take(&self) -> Option<String> {
        let words: Vec<_> = std::mem::take(&mut *self.unsent.lock()).iter().map(Wakeup::to_string).collect();
        if words.is_empty() {
            return None;
        }
        counter!(SENT).increment(1);
        Some(words.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use forebay_platform::env::ManualClock;
    use forebay_platform::env::wakeups::Sleeper;
    use tokio::time::timeout;

    use super::*;
    use crate::commit::transaction::feeds::FeedUpdates;
    use crate::commit::writer::durability::{Changes, Completion, Notifiers};
    use crate::queue::survey::ChangedWork;
    use crate::testing::{self, START};

    #[tokio::test(start_paused = true)]
    async fn only_rows_that_this_host_leaves_are_announced() {
        let peers = Peers::default();
        peers.set_present(true);
        peers.add_ready(1);
        timeout(LOCAL_CLAIM_TIME / 2, peers.pending()).await.expect("this host has claimed nothing yet");
        peers.take();
        peers.remove_ready(1);

        peers.add_ready(2);
        peers.add_ready(1);
        assert!(timeout(LOCAL_CLAIM_TIME / 2, peers.pending()).await.is_err());
        peers.remove_ready(3);
        assert!(timeout(2 * LOCAL_CLAIM_TIME, peers.pending()).await.is_err());

        // Claims of other hosts' rows give no credit for later.
        peers.remove_ready(10);
        peers.add_ready(3);
        peers.remove_ready(2);
        timeout(2 * LOCAL_CLAIM_TIME, peers.pending()).await.unwrap();
        assert_eq!(peers.take().as_deref(), Some("work"));
        assert!(timeout(2 * LOCAL_CLAIM_TIME, peers.pending()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn news_for_other_hosts_wakes_the_monitor() {
        let peers = Peers::default();
        peers.set_present(true);
        let monitor = Sleeper::new(peers.pending());
        peers.wake(Wakeup::Gates);
        monitor.finish();
        peers.take();

        let monitor = Sleeper::new(peers.pending());
        peers.add_ready(1);
        monitor.finish();
    }

    #[tokio::test(start_paused = true)]
    async fn each_kind_of_change_wakes_other_hosts() {
        let clock = Arc::new(ManualClock::at(START));
        let notifiers = Notifiers::new(1, clock.clone());
        notifiers.peers.set_present(true);
        let mut feeds = FeedUpdates::default();
        feeds.mark_changed(ShardId(0));
        let changes = Changes {
            commit: None,
            any: true,
            work: Some(ChangedWork::Anywhere),
            ready_rows: 0,
            milestones: Vec::new(),
            feeds,
            gates: true,
            resources: true,
        };
        Completion { group: Default::default(), outcome: Ok(changes), wal: None }.reply(&notifiers);
        let _activity =
            Sleeper::new(Arc::clone(&notifiers.activity).run(Arc::clone(&notifiers.peers), testing::env(&clock)));
        let sent = Vec::from_iter(parse(&notifiers.peers.take().unwrap()));
        assert_eq!(sent, [Wakeup::Change, Wakeup::Work, Wakeup::Gates, Wakeup::Resources, Wakeup::Feed(ShardId(0))]);
    }
}
