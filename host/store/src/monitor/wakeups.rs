//! Tells other hosts of commits that they would otherwise find by polling.
//!
//! `NOTIFY` holds a server-wide lock until its transaction has committed, which would serialize the flushes of durable
//! transactions. Wakeups are therefore collected after the commit, and sent by the monitor. They may be lost (A11).

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use metrics::counter;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::ShardId;

pub(crate) const SENT: &str = "forebay_store_notifications_total";

/// Something that a host may be waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wakeup {
    /// Any change. It is sent at most once a second.
    Change,
    Work,
    Gates,
    Resources,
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
    added: Notify,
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

    /// Waits until there is something to [take](Self::take).
    pub(super) async fn pending(&self) {
        while self.unsent.lock().is_empty() {
            self.added.notified().await;
        }
    }

    /// Removes the queued wakeups, and returns them as the payload of a notification.
    pub(super) fn take(&self) -> Option<String> {
        let words: Vec<_> = std::mem::take(&mut *self.unsent.lock()).iter().map(Wakeup::to_string).collect();
        (!words.is_empty()).then(|| words.join(" ")).inspect(|_| counter!(SENT).increment(1))
    }
}
