//! Tells the attempts in flight that nobody wants their steps any more: the flow has aborted one, its run was
//! cancelled by force or is being erased, or its tenant was deleted. A run that a later one has replaced gives up
//! only the requests that are safe to repeat, because it must learn the outcome of any other to compensate for it.
//!
//! The decision to abort a step can be made on any host, so this polls the store, but only while a step is in flight.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use forebay_core::model::idempotence::Repetition;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::names::TenantName;
use forebay_core::model::step::StepError;
use forebay_platform::env;
use forebay_store::Store;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::attempt_result::{AttemptReport, AttemptResult};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The attempts of steps that a publisher has in flight.
pub(super) struct Aborts {
    store: Store,
    /// `None` while nothing polls.
    attempts: Mutex<Option<HashMap<MessageId, InFlight>>>,
}

/// Why an attempt is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Abort {
    Unwanted,
    Replaced,
}

impl Abort {
    /// The request was dropped in flight, so it may have arrived. That says nothing about the destination's health.
    pub(super) fn report() -> AttemptReport {
        AttemptReport { is_unrelated: true, ..AttemptResult::no_response("the request was aborted").into() }
    }

    /// Returns the outcome of the step, unless the store decides that.
    pub(super) fn outcome(self) -> Option<StepOutcome> {
        (self == Self::Replaced).then(|| Err(StepError::run_cancelled()))
    }
}

struct InFlight {
    run: WorkItemId,
    /// `None` if this host does not know the tenant, which may be configured on another. Its absence must then not be
    /// taken for a deletion.
    tenant: Option<TenantName>,
    repetition: Repetition,
    abort: oneshot::Sender<Abort>,
}

impl Aborts {
    pub(super) fn new(store: Store) -> Arc<Self> {
        Arc::new(Self { store, attempts: Mutex::default() })
    }

    /// Resolves once the step that has this message is aborted.
    pub(super) async fn wait_for(
        self: &Arc<Self>,
        id: MessageId,
        run: WorkItemId,
        tenant: &TenantName,
        repetition: Repetition,
    ) -> Abort {
        let (abort, receiver) = oneshot::channel();
        let tenant = self.store.tenants().directory().get(tenant).map(|_| tenant.clone());
        self.register(id, InFlight { run, tenant, repetition, abort });
        // A sender that is dropped without a signal does not mean that the step was aborted.
        match receiver.await {
            Ok(abort) => abort,
            Err(_) => std::future::pending().await,
        }
    }

    /// Adds an attempt, and starts the polling task unless it is running.
    fn register(self: &Arc<Self>, id: MessageId, attempt: InFlight) {
        let mut attempts = self.attempts.lock();
        if attempts.is_none() {
            env::spawn("abort poll", Self::poll(Arc::downgrade(self)));
        }
        attempts.get_or_insert_default().insert(id, attempt);
    }

    /// Forgets the attempts that have ended. Returns `true` if none is left, in which case the polling task must end.
    fn stop_if_idle(&self) -> bool {
        let mut guard = self.attempts.lock();
        let Some(attempts) = guard.as_mut() else { return false };
        attempts.retain(|_, attempt| !attempt.abort.is_closed());
        if !attempts.is_empty() {
            return false;
        }
        *guard = None;
        true
    }

    async fn poll(aborts: Weak<Self>) {
        loop {
            env::sleep(POLL_INTERVAL).await;
            let Some(aborts) = aborts.upgrade() else { return };
            if aborts.stop_if_idle() {
                return;
            }
            aborts.abort_unwanted().await;
        }
    }

    async fn abort_unwanted(&self) {
        // If the store fails, an attempt goes on until the next poll that succeeds.
        let requests: HashSet<_> = self.store.runs().aborted_requests().await.into_iter().flatten().collect();
        // An ordinary cancellation lets a request in flight finish. Only a forced one cuts it off.
        let runs: HashSet<_> = self.store.runs().forced().await.into_iter().flatten().collect();
        let replaced: HashSet<_> = self.store.runs().replaced_requests().await.into_iter().flatten().collect();
        let tenants = self.store.tenants().directory();
        let mut attempts = self.attempts.lock();
        let Some(attempts) = attempts.as_mut() else { return };
        let unwanted = attempts.extract_if(|id, attempt| {
            let is_deleted = attempt.tenant.as_ref().is_some_and(|tenant| !tenants.serves(tenant));
            is_deleted || requests.contains(id) || runs.contains(&attempt.run)
        });
        for (_, attempt) in unwanted {
            _ = attempt.abort.send(Abort::Unwanted);
        }
        let safe = attempts.extract_if(|id, attempt| attempt.repetition == Repetition::Safe && replaced.contains(id));
        for (_, attempt) in safe {
            _ = attempt.abort.send(Abort::Replaced);
        }
    }
}
