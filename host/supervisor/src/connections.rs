//! Runs the `on_connect` and `on_disconnect` flows of connections, and applies their results.
//!
//! While a connection is being set up or removed, it is in a *phase* (see `credentials::phases` in `forebay-tenants`).
//! The supervisor spawns one [`ConnectionRunner`], which starts the flows of each phase, waits for their runs and then
//! ends the phase. It follows each connection by itself, so that slow flows delay no other.
//!
//! Every host follows every connection that is in a phase, and any host may advance it. Each action is safe to repeat:
//! a phase's ID is the dedup key of its Events, and the connection's stored document changes only while it is still in
//! that phase.
//!
//! Invariants:
//! - Only the runs that are recorded in a phase count. It waits neither for the runs that those start, nor for an
//!   operator's replay of one.
//! - A phase ends after its runs have, so a host that starts them late only stores duplicates.

pub(super) mod cleanup;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use forebay_admission::{ActiveGeneration, Recipient};
use forebay_api::{ConnectionInput, Execution, RunStatus};
use forebay_core::model::connection::Owner;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::pack::ConnectionFlows;
use forebay_core::model::tenant::{TenantDirectory, TenantState};
use forebay_platform::env::{self, Env};
use forebay_platform::semaphore::FairSemaphore;
use forebay_store::{CancelMode, EnqueueOutcome, Store, StoreError};
use forebay_tenants::{CredentialId, Credentials, PendingPhase, PhaseKind, TenantError};
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use metrics::{counter, describe_counter, describe_gauge, gauge};
use serde_json::Value;
use tokio::time::timeout;

use super::routes::Routes;

/// Time after which the unfinished runs of a phase are cancelled. Each host measures it for itself, and starts again
/// after the store has failed, so an outage ends no phase.
const FLOW_TIMEOUT: Duration = Duration::from_secs(600);
/// Replaces [`FLOW_TIMEOUT`] if the grant has been revoked and no run is queued or executing. The requests that those
/// runs wait for would never be sent.
const REVOKED_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a connection in a phase is looked at again. The end of a run is noticed at once.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of connections for which this host uses the store or calls a provider at once.
const SLOTS: usize = 16;
/// Number of consecutive failures after which one is logged.
const FAILURES_PER_LOG_LINE: u64 = 60;

const PENDING: &str = "forebay_connections_pending";
const TIMEOUTS: &str = "forebay_connection_timeouts_total";

pub(super) fn describe() {
    describe_gauge!(PENDING, "Connections that are connecting or disconnecting");
    describe_counter!(TIMEOUTS, "Times that the flows of a connection were cancelled because they did not end");
}

/// Takes connections through their phases.
pub(super) struct ConnectionRunner {
    store: Store,
    env: Env,
    credentials: Arc<Credentials>,
    routes: Arc<Routes>,
    tenants: TenantDirectory,
    public_url: Option<String>,
    /// Limits the work on connections to [`SLOTS`] at once, shared fairly between tenants.
    slots: Arc<FairSemaphore>,
}

/// A flow that a phase must run.
struct Flow {
    generation: ActiveGeneration,
    name: RouteName,
    /// Shared by all of the pack's runs for this connection, so that they execute in order and see the same state.
    source_key: String,
}

/// The phase whose timeout this host is measuring.
struct WatchedPhase {
    id: String,
    /// The monotonic time at which the measurement began.
    since: Duration,
}

/// Why a run of a phase has no result. The run's own error is left out, because it may quote the provider.
#[derive(Debug, thiserror::Error)]
enum FlowError {
    #[error("run {0} has been deleted")]
    Deleted(WorkItemId),
    #[error("flow `{flow}` of pack `{pack}` was cancelled, or did not end in time: see `forebay run show {id}`")]
    Cancelled { flow: RouteName, pack: PackName, id: WorkItemId },
    #[error("flow `{flow}` of pack `{pack}` failed: see `forebay run show {id}`")]
    Failed { flow: RouteName, pack: PackName, id: WorkItemId },
}

/// Returns the flows that a phase of this kind must run, from the active packs that the connection's tenant uses.
fn flows(routes: &Routes, tenants: &TenantDirectory, id: &CredentialId, kind: PhaseKind) -> Vec<Flow> {
    let Some(tenant) = id.tenant.as_ref().and_then(|name| tenants.get(name)) else { return Vec::new() };
    let mut flows = Vec::new();
    for generation in routes.open() {
        if !tenant.uses(&generation.pack) {
            continue;
        }
        let Some(declared) = generation.manifest.connections.iter().find(|declared| declared.app == id.name) else {
            continue;
        };
        let name = match kind {
            PhaseKind::Connecting => declared.on_connect.clone(),
            PhaseKind::Disconnecting => declared.on_disconnect.clone(),
            PhaseKind::Revoking => None,
        };
        if let Some(name) = name {
            let source_key = ConnectionFlows::source_key(&declared.app);
            flows.push(Flow { generation, name, source_key });
        }
    }
    flows
}

impl ConnectionRunner {
    /// Creates a runner, and tells `credentials` how to find out whether a connection has flows. A connection without
    /// any skips its phases.
    pub(super) fn new(
        store: Store,
        env: Env,
        credentials: Arc<Credentials>,
        routes: Arc<Routes>,
        tenants: TenantDirectory,
        public_url: Option<String>,
    ) -> Self {
        let table = Arc::clone(&routes);
        let directory = tenants.clone();
        credentials.set_flow_check(move |id, kind| !flows(&table, &directory, id, kind).is_empty());
        let slots = FairSemaphore::new(SLOTS, tenants.clone());
        Self { store, env, credentials, routes, tenants, public_url, slots }
    }

    /// Runs until the task is aborted. It does nothing while no credential changes and none is in a phase.
    pub(super) async fn run(self) {
        let mut watch = self.credentials.watch_phases();
        let mut followed = BTreeSet::new();
        let mut tasks = FuturesUnordered::new();
        loop {
            gauge!(PENDING).set(followed.len() as f64);
            tokio::select! {
                id = watch.next() => {
                    if followed.insert(id.clone()) {
                        tasks.push(self.follow(id));
                    }
                }
                Some(id) = tasks.next() => {
                    followed.remove(&id);
                }
            }
        }
    }

    /// Advances a connection until it is in no phase, and returns its identity.
    async fn follow(&self, id: CredentialId) -> CredentialId {
        let mut watched = None;
        let mut failures = 0;
        while let Some(phase) = self.credentials.pending_phase(&id).transpose() {
            let result = match phase {
                Ok(phase) if self.is_held(&phase) => {
                    // The hold stops the runs, so their timeout starts again after it.
                    watched = None;
                    env::sleep(POLL_INTERVAL).await;
                    Ok(())
                }
                Ok(phase) => self.advance(&id, &phase, self.age(&id, &phase, &mut watched)).await,
                Err(error) => Err(error),
            };
            let Err(error) = result else {
                failures = 0;
                continue;
            };
            if failures % FAILURES_PER_LOG_LINE == 0 {
                tracing::warn!(app = %id.name, tenant = ?id.tenant, %error, "failed to advance a connection; will retry");
            }
            failures += 1;
            env::sleep(POLL_INTERVAL).await;
        }
        id
    }

    /// Returns `true` if an operator holds all work, or the runs of `phase` are held because a rewind has brought them
    /// back.
    fn is_held(&self, phase: &PendingPhase) -> bool {
        let runs = phase.runs.as_deref().unwrap_or_default();
        let restored = self.tenants.restored_work();
        self.tenants.is_on_hold() || restored.is_some_and(|restored| runs.iter().any(|run| restored.covers(run.time())))
    }

    /// Returns how much of their timeout the runs of `phase` have used. The measurement in `watched` starts again with
    /// each new phase, and does not advance while the tenant is inactive.
    fn age(&self, id: &CredentialId, phase: &PendingPhase, watched: &mut Option<WatchedPhase>) -> Duration {
        let now = self.env.clock.monotonic();
        let state = id.tenant.as_ref().and_then(|name| self.tenants.get(name)).map(|tenant| tenant.state);
        // An inactive tenant can finish connecting later, but a request to give up its grant must not wait for that.
        let is_paused = !phase.is_ending && state != Some(TenantState::Active);
        watched.take_if(|watched| is_paused || watched.id != phase.id);
        let since = watched.get_or_insert_with(|| WatchedPhase { id: phase.id.clone(), since: now }).since;
        now.saturating_sub(phase.store_failed_at.max(since))
    }

    /// Does the next thing that a phase needs, or waits for up to [`POLL_INTERVAL`] for its runs to end.
    async fn advance(&self, id: &CredentialId, phase: &PendingPhase, age: Duration) -> Result<(), TenantError> {
        // This phase has no flows. The host that began it asks the provider to revoke the grant, and this one takes
        // over only if that host has not finished in time.
        if phase.kind == PhaseKind::Revoking {
            env::sleep(POLL_INTERVAL).await;
            let _slot = self.slots.acquire(id.tenant.as_ref(), 1).await;
            return self.credentials.resume_revoking(id).await;
        }
        let Some(runs) = &phase.runs else {
            let _slot = self.slots.acquire(id.tenant.as_ref(), 1).await;
            return self.start(id, phase).await;
        };
        let ends = try_join_all(runs.iter().map(|run| self.store.runs().wait_for_end(*run)));
        let has_ended = match timeout(POLL_INTERVAL, ends).await {
            Ok(Ok(_)) => true,
            Ok(Err(error)) => return Err(error.into()),
            Err(_) => false,
        };
        let limit = if phase.input.revoked { REVOKED_TIMEOUT } else { FLOW_TIMEOUT };
        if !has_ended && age < limit {
            return Ok(());
        }
        let _slot = self.slots.acquire(id.tenant.as_ref(), 1).await;
        let found = try_join_all(runs.iter().map(|run| self.store.queries().work_item(*run))).await?;
        if has_ended {
            let results = runs.iter().zip(&found).map(|(id, run)| result(*id, run.as_ref()));
            let results: Result<Vec<Value>, FlowError> = results.collect();
            return self.credentials.end_phase(id, &phase.id, results.map_err(|error| error.to_string())).await;
        }
        let is_busy = |run: &Execution| matches!(run.status, RunStatus::Queued | RunStatus::Running);
        if age >= FLOW_TIMEOUT || !found.iter().flatten().any(is_busy) {
            tracing::warn!(app = %id.name, tenant = ?id.tenant, "cancelling the unfinished flows of a connection");
            counter!(TIMEOUTS).increment(1);
            // A forced cancellation ends the runs without executing them again. The next call then ends the phase.
            self.store.runs().cancel(runs.clone(), CancelMode::Force, self.env.now()).await?;
        }
        Ok(())
    }

    /// Starts the flows of a phase, unless another host has, and records their runs.
    async fn start(&self, id: &CredentialId, phase: &PendingPhase) -> Result<(), TenantError> {
        let mut runs = Vec::new();
        if let Some(tenant) = &id.tenant {
            for flow in flows(&self.routes, &self.tenants, id, phase.kind) {
                runs.push(self.enqueue(tenant, flow, phase).await?);
            }
        }
        // If the phase is already over, a forced removal may have ended it, and nothing else would cancel these runs.
        // After a normal end, the runs have ended too, and cancelling them does nothing.
        if !self.credentials.record_runs(id, &phase.id, &runs).await? && !runs.is_empty() {
            self.store.runs().cancel(runs, CancelMode::Force, self.env.now()).await?;
        }
        Ok(())
    }

    /// Stores the Event that starts `flow`, and returns its run. If another host has stored it, returns that host's
    /// run.
    async fn enqueue(&self, tenant: &TenantName, flow: Flow, phase: &PendingPhase) -> Result<WorkItemId, StoreError> {
        let Flow { generation: ActiveGeneration { pack, number, manifest }, name, source_key } = flow;
        let scope = phase.owner.as_ref().map(Owner::lane_scope).unwrap_or_default();
        let routes = self.public_url.as_ref().map(|base| manifest.route_urls(base, tenant, &scope)).unwrap_or_default();
        let input = serde_json::json!(ConnectionInput { routes, ..phase.input.clone() }).to_string();
        let recipient = Recipient { tenant: tenant.clone(), pack, generation: number };
        let mut webhook = recipient.connection(name, input.into(), source_key, &phase.id, &self.env);
        webhook.owner.clone_from(&phase.owner);
        let new_run = webhook.events[0].work_item_id;
        let run = match self.store.work().enqueue(webhook).await? {
            EnqueueOutcome::Stored { .. } => Some(new_run),
            EnqueueOutcome::Duplicate { events, .. } => self.store.runs().original_run(events[0]).await?,
            EnqueueOutcome::OverQuota | EnqueueOutcome::Conflict => None,
        };
        run.ok_or_else(|| StoreError::Unavailable("the run of a connection's flow was not found".to_owned()))
    }
}

/// Returns the result of the run `id`, which has ended. `run` is `None` if it has been deleted.
fn result(id: WorkItemId, run: Option<&Execution>) -> Result<Value, FlowError> {
    let Some(Execution { status, result, route, pack, .. }) = run else { return Err(FlowError::Deleted(id)) };
    match status {
        RunStatus::Succeeded | RunStatus::Ignored => Ok(serde_json::to_value(result).unwrap_or_default()),
        RunStatus::Cancelled => Err(FlowError::Cancelled { flow: route.clone(), pack: pack.clone(), id }),
        _ => Err(FlowError::Failed { flow: route.clone(), pack: pack.clone(), id }),
    }
}
