//! The host's copy of the stored [`WriteGuard`]s, and the changes that it has yet to store.
//!
//! Screening must not wait for the store. So a loss or a success changes the copy at once, and is stored in the
//! background. A trial is different, because only the store can grant it to one host among several. The write that asks
//! for one is withheld briefly, and the next write takes it.
//!
//! The timeline [reloads](WriteGuards::reload) the copy with the gates, and claims nothing before its first reload.

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::lanes::{
    GuardChange, GuardEvent, GuardId, GuardTicket, GuardUpdate, GuardWatch, Passage, Witness, WriteGuard,
};
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use forebay_store::{Store, StoreError};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use super::store_retry::StoreRetry;

/// The most changes in one transaction.
const CHANGES_PER_CALL_MAX: usize = 256;
/// The most guards that a server outside the base URL has on average: the common one, and those of hosts.
const GUARDS_PER_SERVER_MAX: usize = 16;

/// The write guards of all endpoints.
pub struct WriteGuards {
    store: Store,
    host_key: u64,
    runtime: Handle,
    state: Mutex<State>,
    /// Held from the start of a read or write until its result is in `state`, so that no older result replaces it.
    exchange: tokio::sync::Mutex<()>,
    task: TaskTracker,
}

#[derive(Default)]
struct State {
    /// The stored guards, with `unstored` applied. Has no entry for a server whose writes succeed.
    guards: BTreeMap<GuardId, (WriteGuard, GuardWatch)>,
    /// A task is storing them unless there are none. An attempt adds at most two, and none starts while the store fails.
    unstored: Vec<GuardChange>,
}

impl State {
    fn guard(&self, id: &GuardId) -> Option<WriteGuard> {
        self.guards.get(id).map(|(guard, _)| *guard)
    }

    fn of_endpoint(&self, endpoint: &EndpointName) -> impl Iterator<Item = (&GuardId, WriteGuard)> {
        let id = |server| GuardId { endpoint: endpoint.clone(), server };
        self.guards.range(id(0)..=id(u64::MAX)).map(|(id, (guard, _))| (id, *guard))
    }

    fn set(&mut self, id: GuardId, guard: Option<WriteGuard>) {
        match guard {
            Some(guard) => self.guards.entry(id).or_insert_with(|| (guard, GuardWatch::default())).0 = guard,
            None => _ = self.guards.remove(&id),
        }
    }

    /// Replaces the guards `ids` with what is `stored` of them, and applies the unstored changes again.
    fn adopt(&mut self, ids: Vec<GuardId>, stored: BTreeMap<GuardId, WriteGuard>) {
        let mut update = GuardUpdate { guards: stored, trials: Vec::new() };
        for change in self.unstored.iter().filter(|change| !matches!(change.event, GuardEvent::Trial { .. })) {
            update.apply(change.clone());
        }
        for id in ids {
            let guard = update.guards.get(&id).copied();
            self.set(id, guard);
        }
    }

    /// Takes the result of storing the first `count` changes.
    fn confirm(&mut self, count: usize, update: GuardUpdate) {
        let changes = Vec::from_iter(self.unstored.drain(..count));
        for GuardChange { id, event, .. } in &changes {
            if let (GuardEvent::Trial { .. }, Some((_, watch))) = (event, self.guards.get_mut(id)) {
                watch.answer(update.trials.contains(id));
            }
        }
        self.adopt(changes.into_iter().map(|change| change.id).collect(), update.guards);
    }
}

/// A guard's trial or check. Dropping it refunds it.
pub(super) struct Ticket {
    guards: Arc<WriteGuards>,
    id: GuardId,
    unspent: Option<GuardTicket>,
}

impl Ticket {
    /// Records that the check has been sent, or that the trial is lost.
    pub(super) fn spend(mut self) {
        self.unspent = None;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Some(ticket) = self.unspent
            && let Some((_, watch)) = self.guards.state.lock().guards.get_mut(&self.id)
        {
            watch.refund(ticket);
        }
    }
}

impl WriteGuards {
    /// Creates an empty copy, on the current tokio runtime. See [`PublishOptions::host_key`](crate::PublishOptions::host_key).
    pub fn new(store: Store, host_key: u64) -> Arc<Self> {
        let exchange = tokio::sync::Mutex::default();
        Arc::new(Self {
            store,
            host_key,
            runtime: Handle::current(),
            state: Mutex::default(),
            exchange,
            task: TaskTracker::new(),
        })
    }

    /// Reads the stored guards.
    ///
    /// # Errors
    ///
    /// Fails if the store does.
    pub async fn reload(&self) -> Result<(), StoreError> {
        let _exchange = self.exchange.lock().await;
        let stored = BTreeMap::from_iter(self.store.destinations().write_guards().await?);
        let mut state = self.state.lock();
        let ids = state.guards.keys().chain(stored.keys()).cloned().collect();
        state.adopt(ids, stored);
        Ok(())
    }

    /// Returns `true` if some of the writes of `endpoint` may have to wait.
    pub(super) fn any_is_closed(&self, endpoint: &EndpointName, now: Timestamp) -> bool {
        let state = self.state.lock();
        !state.guards.is_empty()
            && state.of_endpoint(endpoint).any(|(_, guard)| guard.is_closed() && !guard.has_lapsed(now))
    }

    /// Returns `true` if `id` has a guard, or its endpoint has fewer than `guards_max` common ones.
    ///
    /// The hosts' own guards can outlast those, and so have a bound too.
    pub(super) fn has_room(&self, id: &GuardId, guards_max: usize) -> bool {
        let state = self.state.lock();
        let guards = || state.of_endpoint(&id.endpoint);
        state.guards.contains_key(id)
            || state.guards.contains_key(&id.of_host(self.host_key))
            || (guards().filter(|(id, _)| !id.is_of_host()).count() < guards_max
                && guards().count() < guards_max * GUARDS_PER_SERVER_MAX)
    }

    /// Decides about a write, and asks the store for a trial if one is due. Also returns the guard that has decided.
    pub(super) fn pass(self: &Arc<Self>, id: &GuardId, now: Timestamp) -> (Passage, GuardId) {
        let mut state = self.state.lock();
        for id in self.with_own(id) {
            let passage = state.guards.get_mut(&id).map_or(Passage::Open, |(guard, watch)| watch.pass(*guard, now));
            if let Passage::Ask(event, _) = passage {
                self.push(&mut state, GuardChange { id: id.clone(), event, now });
            }
            if passage != Passage::Open {
                return (passage, id);
            }
        }
        (Passage::Open, id.clone())
    }

    /// Wraps the right that [`Self::pass`] has given.
    pub(super) fn ticket(self: &Arc<Self>, id: GuardId, ticket: GuardTicket) -> Ticket {
        Ticket { guards: Arc::clone(self), id, unspent: Some(ticket) }
    }

    /// Applies the end of a write. Returns `true` if that has closed a guard.
    pub(super) fn record(self: &Arc<Self>, id: &GuardId, event: GuardEvent, now: Timestamp) -> bool {
        self.with_own(id).map(|id| self.apply(id, event, now)).contains(&true)
    }

    /// Records the loss of a write to `id` that was a `trial`. The guard that has granted it has counted it since then.
    pub(super) fn lose_trial(self: &Arc<Self>, id: &GuardId, trial: Ticket, now: Timestamp) {
        if trial.id == *id {
            self.apply(id.of_host(self.host_key), GuardEvent::LostCommonTrial, now);
        }
        trial.spend();
    }

    /// See [`GuardWatch::observe`].
    pub(super) fn observe(&self, id: &GuardId, witness: Witness, is_up: bool) {
        let mut state = self.state.lock();
        for id in self.with_own(id) {
            if let Some((_, watch)) = state.guards.get_mut(&id) {
                watch.observe(witness, is_up);
            }
        }
    }

    /// Waits until all changes are stored, or never can be.
    pub(super) async fn drain(&self) {
        self.task.close();
        self.task.wait().await;
    }

    /// Returns the common guard `id`, and then this host's own.
    fn with_own(&self, id: &GuardId) -> [GuardId; 2] {
        [id.clone(), id.of_host(self.host_key)]
    }

    /// Changes one guard. Returns `true` if that has closed it.
    fn apply(self: &Arc<Self>, id: GuardId, event: GuardEvent, now: Timestamp) -> bool {
        let mut state = self.state.lock();
        let before = state.guard(&id);
        let after = event.apply(before, now);
        if after != before {
            state.set(id.clone(), after);
            self.push(&mut state, GuardChange { id, event, now });
        }
        after.is_some_and(WriteGuard::is_closed) && !before.is_some_and(WriteGuard::is_closed)
    }

    fn push(self: &Arc<Self>, state: &mut State, change: GuardChange) {
        if state.unstored.is_empty() {
            env::spawn_on(&self.runtime, "write guards", self.task.track_future(Arc::clone(self).store_changes()));
        }
        state.unstored.push(change);
    }

    /// Stores changes until none is left.
    ///
    /// Repeating an unconfirmed commit can count a loss twice, or waste a trial. Both only make the guard stricter.
    async fn store_changes(self: Arc<Self>) {
        let mut retry = StoreRetry::until_closed(&self.store);
        loop {
            let exchange = self.exchange.lock().await;
            let changes = Vec::from_iter(self.state.lock().unstored.iter().take(CHANGES_PER_CALL_MAX).cloned());
            let count = changes.len();
            let update = match self.store.destinations().change_write_guards(changes).await {
                Ok(update) => update,
                Err(error) => {
                    drop(exchange);
                    if retry.wait(&error).await {
                        continue;
                    }
                    tracing::warn!(%error, "failed to tell the other hosts about writes that have ended uncertain");
                    GuardUpdate { guards: self.copy(), trials: Vec::new() }
                }
            };
            let mut state = self.state.lock();
            state.confirm(count, update);
            if state.unstored.is_empty() {
                return;
            }
        }
    }

    fn copy(&self) -> BTreeMap<GuardId, WriteGuard> {
        self.state.lock().guards.iter().map(|(id, (guard, _))| (id.clone(), *guard)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use forebay_store::testing::{Fixture, START, tenant};

    use super::*;

    #[tokio::test]
    async fn hosts_share_the_losses_the_trials_and_the_recovery() {
        let fixture = Fixture::new().await;
        let hosts = [1, 2, 3, 4, 5, 6].map(|key| WriteGuards::new(fixture.store.clone(), key));
        let id = GuardId { endpoint: EndpointName::first(tenant(), "api".parse().unwrap()), server: 7 };
        let now = START + Duration::from_secs(1);
        let pass_on_all = async || {
            for host in &hosts {
                host.drain().await;
            }
            for host in &hosts {
                host.reload().await.unwrap();
            }
            hosts.each_ref().map(|host| host.pass(&id, now).0)
        };
        for host in &hosts[1..] {
            assert!(!host.record(&id, GuardEvent::Lost { sent_at: START }, START));
        }
        assert!(pass_on_all().await.iter().all(|passage| matches!(passage, Passage::Ask(..))));
        assert_eq!(pass_on_all().await.iter().filter(|passage| **passage == Passage::Trial).count(), 1);
        hosts[0].record(&id, GuardEvent::Answered { sent_at: None }, now);
        assert_eq!(pass_on_all().await, [Passage::Open; 6]);
    }

    /// If writes fail from only some hosts, the bound on held writes applies to each of those.
    #[tokio::test]
    async fn successes_of_another_host_let_no_further_writes_be_lost() {
        let fixture = Fixture::new().await;
        let start = |key| WriteGuards::new(fixture.store.clone(), key);
        let id = GuardId { endpoint: EndpointName::first(tenant(), "api".parse().unwrap()), server: 7 };
        let healthy = start(1);
        let mut lost = 0;
        for minute in 0..60 {
            let now = START + Duration::from_secs(60 * minute);
            // It restarts every minute.
            let failing = start(2);
            failing.reload().await.unwrap();
            failing.observe(&id, Witness::Check, true);
            for _ in 0..2 {
                match failing.pass(&id, now) {
                    (Passage::Open, _) => _ = failing.record(&id, GuardEvent::Lost { sent_at: now }, now),
                    (Passage::Trial, guard) => failing.lose_trial(&id, failing.ticket(guard, GuardTicket::Trial), now),
                    _ => {
                        failing.drain().await;
                        continue;
                    }
                }
                lost += 1;
            }
            failing.drain().await;
            healthy.reload().await.unwrap();
            assert_eq!(healthy.pass(&id, now).0, Passage::Open);
            healthy.record(&id, GuardEvent::Answered { sent_at: Some(now) }, now);
            healthy.drain().await;
        }
        assert!((10..=20).contains(&lost), "{lost}");
    }
}
