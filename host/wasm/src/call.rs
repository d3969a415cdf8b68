//! A single guest call, with its own store, instance and resource limits.
//!
//! The deadline is enforced in two ways. Running wasm yields at every epoch tick and traps once the deadline has
//! passed. Every other wait, such as for an instance, has a timeout.
//!
//! ```text
//! wait for a permit ──> instantiate ──> call ──> lift the result ──> drop store, instance, permit
//!        └───────────────────┴─ timeout ─┴─ fuel, epochs, limiter ─┘
//! ```
//!
//! Fuel, the deadline and the log budget apply to a segment. Only `run` can have more than one (see `instance`).

use std::sync::{Arc, OnceLock};

use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::names::TenantName;
use forebay_platform::env;
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use wasmtime::{AsContextMut, Engine, Store, StoreContextMut, Trap, UpdateDeadline};

use super::blobs::BlobSource;
use super::contract::Connector;
use super::failure::{classify, classify_instantiation, deadline as deadline_failure};
use super::imports::{CallState, LinkedComponent};
use super::long_calls::{LongCallLimiter, Turn};
use super::ticker::{TICK, Ticker, TickerGuard};
use super::waiting::WaitingCalls;

/// Lifting budget on top of the output and the result. Records and lists take more space in the host than in guest
/// memory.
const LIFT_OVERHEAD_BYTES: usize = 1024 * 1024;

/// The engine and the host-wide limits that every call shares.
pub(super) struct InstancePool {
    pub(super) engine: Engine,
    pub(super) permits: Arc<Semaphore>,
    /// Shares half of the instances between tenants. The other half covers their overdraft (SHR-6).
    pub(super) shares: Arc<FairSemaphore>,
    pub(super) waiting: WaitingCalls,
    pub(super) ticker: Ticker,
    pub(super) long_calls: LongCallLimiter,
    pub(super) blobs: OnceLock<Arc<dyn BlobSource>>,
}

/// Where the calls of one generation and tenant get their permits.
pub(super) struct PermitSource {
    pub(super) pool: Arc<InstancePool>,
    /// Enforces the pack's `limits.concurrency`.
    pub(super) pack: Arc<FairSemaphore>,
    pub(super) tenant: Option<TenantName>,
}

/// What an instance needs in order to execute.
pub(super) struct Permits {
    _running: TickerGuard,
    _pool: OwnedSemaphorePermit,
    _share: FairPermit,
    _pack: FairPermit,
}

impl PermitSource {
    /// Waits for the permits of the pack, the tenant and the pool.
    pub(super) async fn acquire(&self, deadline: Instant) -> Result<Permits, Failure> {
        let pool = &self.pool;
        let tenant = self.tenant.as_ref();
        // Acquire the pack's permit first, so that a call waiting for it does not occupy a pool slot.
        let pack = wait_for("the pack's concurrency limit", self.pack.acquire(tenant, 1), deadline).await?;
        // This wait does not count as pressure, which would slow the claims of other tenants.
        let share = wait_for("a guest instance", pool.shares.acquire(tenant, 1), deadline).await?;
        let _waiting = pool.waiting.enter();
        let permit = wait_for("a guest instance", Arc::clone(&pool.permits).acquire_owned(), deadline).await?;
        let permit = permit.expect("the semaphore is never closed");
        Ok(Permits { _running: pool.ticker.enter(), _pool: permit, _share: share, _pack: pack })
    }
}

/// Decides at each epoch tick whether a guest goes on.
pub(super) struct Preemption {
    deadline: Instant,
    turn: Turn,
}

impl Preemption {
    /// Gives up the guest's turn on a core before it waits for I/O. Returns the deadline of that wait.
    pub(super) fn yield_turn(&self) -> Instant {
        self.turn.release();
        self.deadline
    }
}

/// An instance that is ready to be called once.
pub(super) struct Call {
    pub(super) store: Store<CallState>,
    pub(super) connector: Connector,
    pub(super) permits: Permits,
}

impl Call {
    /// Acquires the permits, then instantiates the component.
    pub(super) async fn start(
        source: &PermitSource,
        linked: &LinkedComponent,
        mut state: CallState,
        deadline: Instant,
    ) -> Result<Self, Failure> {
        let permits = source.acquire(deadline).await?;
        let limits = state.manifest.limits;
        state.preemption = Some(Preemption { deadline, turn: source.pool.long_calls.turn(source.tenant.as_ref()) });
        let mut store = Store::new(&source.pool.engine, state);
        store.limiter(|state| &mut state.memory);
        let lifted_bytes_max = usize::try_from(limits.output_bytes + limits.response_bytes).unwrap_or(usize::MAX);
        store.set_hostcall_fuel(lifted_bytes_max.saturating_add(LIFT_OVERHEAD_BYTES));
        store.epoch_deadline_callback(|store| {
            Ok(match &store.data().preemption {
                Some(Preemption { deadline, turn }) if !env::has_passed(*deadline) => {
                    UpdateDeadline::YieldCustom(1, Box::pin(turn.clone().next(*deadline)))
                }
                Some(_) | None => UpdateDeadline::Interrupt,
            })
        });
        let result = match begin_segment(store.as_context_mut(), deadline) {
            Ok(()) => with_deadline(deadline, linked.instantiate_async(&mut store)).await,
            Err(error) => Some(Err(error)),
        };
        match result {
            Some(Ok(connector)) => Ok(Self { store, connector, permits }),
            Some(Err(error)) => Err(classify_instantiation(&error, store.data(), &limits)),
            None => Err(deadline_failure(&limits, "")),
        }
    }

    /// Releases the instance, and returns the result with the fuel consumed. `result` is `None` if [`with_deadline`]
    /// timed out.
    pub(super) fn finish<T>(mut self, result: Option<wasmtime::Result<T>>) -> (Result<T, Failure>, u64) {
        let fuel = end_segment(self.store.as_context_mut());
        let state = self.store.data();
        let result = match result {
            Some(result) => result.map_err(|error| classify(&error, state, &state.manifest.limits)),
            None => Err(deadline_failure(&state.manifest.limits, "")),
        };
        (result, fuel)
    }
}

/// Gives the guest its fuel, its deadline and the rest of the current epoch tick.
pub(super) fn begin_segment(mut store: StoreContextMut<'_, CallState>, deadline: Instant) -> wasmtime::Result<()> {
    if let Some(preemption) = &mut store.data_mut().preemption {
        preemption.deadline = deadline;
    }
    store.set_epoch_deadline(1);
    store.set_fuel(store.data().manifest.limits.fuel)
}

/// Takes fuel for the work that a host function is about to do. Traps like the guest if not enough is left.
pub(super) fn charge_fuel(store: &mut StoreContextMut<'_, CallState>, fuel: u64) -> wasmtime::Result<()> {
    let left = store.get_fuel()?.checked_sub(fuel);
    store.set_fuel(left.unwrap_or(0))?;
    left.map(drop).ok_or_else(|| Trap::OutOfFuel.into())
}

/// Ends the guest's turn and renews its log budget. Returns the fuel consumed since [`begin_segment`].
pub(super) fn end_segment(mut store: StoreContextMut<'_, CallState>) -> u64 {
    let remaining = store.get_fuel().unwrap_or(0);
    let state = store.data_mut();
    if let Some(preemption) = &state.preemption {
        preemption.turn.release();
    }
    state.renew_log_budget();
    state.manifest.limits.fuel.saturating_sub(remaining)
}

async fn wait_for<T>(resource: &str, permit: impl Future<Output = T>, deadline: Instant) -> Result<T, Failure> {
    let timed_out = |_| Failure::new(FailureClass::NotRun, format!("timed out waiting for {resource}"));
    tokio::time::timeout_at(deadline, permit).await.map_err(timed_out)
}

/// Awaits `step`, returning `None` on timeout.
///
/// The timeout fires two ticks after the deadline, so that a running guest traps first and produces a backtrace.
pub(super) async fn with_deadline<T>(deadline: Instant, step: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout_at(deadline + 2 * TICK, step).await.ok()
}
