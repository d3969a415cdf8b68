//! Follows changes of the destinations and of the gates, which pause or close lanes, while this host owns a shard.
//!
//! The session calls [`LiveConfig::turn`] while [`LiveConfig::has_changes`]. Each call updates a limited number of
//! lanes. Nothing is claimed until the first snapshot of the gates has reached all of them.
//!
//! Without that first snapshot, a lane that an operator has paused would look open.

use std::sync::Arc;

use forebay_core::lanes::ResourcePressure;
use forebay_core::model::destination::Destinations;
use forebay_core::model::time::Timestamp;
use tokio::sync::watch;

use super::end::SessionEnd;
use super::queues::Queues;
use crate::context::Subscriptions;
use crate::schedule::PendingChanges;

/// Maximum number of lanes reconfigured per turn.
pub(super) const RECONFIGURE_BATCH_MAX: usize = 1_024;

/// A session's view of gates and destinations, and its progress in applying changes.
pub(crate) struct LiveConfig {
    /// Current destinations. Changes still listed in `changes` have not reached their lanes yet.
    destinations: Arc<Destinations>,
    changes: PendingChanges,
    subscriptions: Subscriptions,
    /// Whether gates have been applied to all lanes at least once.
    pub(super) gates_loaded: bool,
    /// Whether the first gate snapshot has arrived.
    has_gates: bool,
}

impl LiveConfig {
    /// Starts with the current destinations and no gates.
    pub(crate) fn new(mut subscriptions: Subscriptions) -> Self {
        let destinations = Arc::clone(&subscriptions.destinations.borrow_and_update());
        // The session must also apply a snapshot that was published before it started.
        subscriptions.gates.mark_changed();
        Self { destinations, changes: PendingChanges::default(), subscriptions, gates_loaded: false, has_gates: false }
    }

    /// Returns `true` if gate or destination changes are waiting to be applied.
    pub(super) fn has_changes(&self) -> bool {
        let Subscriptions { gates, destinations, .. } = &self.subscriptions;
        !self.changes.is_empty() || gates.has_changed().unwrap_or(false) || destinations.has_changed().unwrap_or(false)
    }

    pub(crate) fn destinations(&self) -> &Destinations {
        &self.destinations
    }

    pub(super) fn host_pressure(&self) -> ResourcePressure {
        *self.subscriptions.pressure.borrow()
    }

    /// Returns `true` while all the background tasks that feed these channels are running. A watch channel keeps its
    /// last value after its task has died, so the session must then end instead of acting on stale values.
    pub(super) fn is_live(&self) -> bool {
        let Subscriptions { gates, pressure, feed_poller, .. } = &self.subscriptions;
        gates.has_changed().is_ok() && pressure.has_changed().is_ok() && feed_poller.has_changed().is_ok()
    }

    /// Waits for a gate or destination change, or for a *wakeup*, which says that there may be new message rows or that
    /// the clock may have advanced. Changes remain marked as unseen, so that `has_changes` still finds them.
    pub(super) async fn changed(&mut self) {
        let Subscriptions { wake, gates, destinations, .. } = &mut self.subscriptions;
        tokio::select! {
            biased;
            Ok(()) = wake.changed() => {}
            Ok(()) = gates.changed() => gates.mark_changed(),
            Ok(()) = destinations.changed() => destinations.mark_changed(),
            else => std::future::pending().await,
        }
    }

    /// Waits for a wakeup only.
    pub(super) async fn woken(&mut self) -> Result<(), watch::error::RecvError> {
        self.subscriptions.wake.changed().await
    }

    /// Applies changes to the next batch of endpoints and lanes, and returns the number updated.
    ///
    /// # Errors
    ///
    /// [`SessionEnd::OrderingChanged`] if a destination that has queued messages has changed its ordering mode. That
    /// mode decides which lane a message is in, so the next session rebuilds the shard's index of queued messages.
    pub(super) fn turn(&mut self, queues: &mut Queues, now: Timestamp) -> Result<usize, SessionEnd> {
        let LiveConfig { subscriptions, destinations, changes, .. } = self;
        if subscriptions.gates.has_changed().unwrap_or(false)
            && let Some(gates) = subscriptions.gates.borrow_and_update().clone()
        {
            queues.schedule.set_gates(changes, gates);
            self.has_gates = true;
        }
        if subscriptions.destinations.has_changed().unwrap_or(false) {
            let latest = Arc::clone(&subscriptions.destinations.borrow_and_update());
            if queues.schedule.has_ordering_conflict(&queues.index, &latest) {
                return Err(SessionEnd::OrderingChanged);
            }
            queues.schedule.queue_changes(changes, destinations, &latest);
            *destinations = latest;
        }
        let updates = queues.update(now, |batch, schedule, _| {
            Ok(schedule.apply_changes(batch, &mut self.changes, &self.destinations, RECONFIGURE_BATCH_MAX, now))
        })?;
        self.gates_loaded |= self.has_gates && self.changes.is_empty();
        Ok(updates)
    }
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::wakeups::Sleeper;

    use super::*;

    #[test]
    fn each_subscription_wakes_the_session() {
        let destinations = watch::Sender::new(Arc::new(Destinations::default()));
        let gates = watch::Sender::new(None);
        let wake = watch::Sender::new(0);
        let config = || {
            let mut config = LiveConfig::new(Subscriptions {
                destinations: destinations.subscribe(),
                gates: gates.subscribe(),
                pressure: watch::channel(ResourcePressure::default()).1,
                feed_poller: watch::channel(()).1,
                wake: wake.subscribe(),
            });
            config.subscriptions.gates.mark_unchanged();
            config
        };
        let has_changes_after = |cause: &dyn Fn()| {
            let mut config = config();
            let session = Sleeper::new(config.changed());
            cause();
            session.finish();
            config.has_changes()
        };
        assert!(has_changes_after(&|| destinations.send_modify(|_| {})));
        assert!(has_changes_after(&|| gates.send_modify(|_| {})));
        assert!(!has_changes_after(&|| wake.send_modify(|_| {})));
    }
}
