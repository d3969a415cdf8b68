//! A single guest call, with its own store, instance and resource limits.
//!
//! The deadline is enforced in two ways. Running wasm yields at every epoch tick and traps once the deadline has
//! passed. Every other wait, such as for an instance, has a timeout.
//!
//! ```text
//! wait for a permit ──> instantiate ──> call ──> lift the result ──> drop store, instance, permit
//!        └───────────────────┴─ timeout ─┴─ fuel, epochs, limiter ─┘
//! ```

use std::sync::Arc;

use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::names::TenantName;
use forebay_platform::env;
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use wasmtime::{Engine, Store, UpdateDeadline};

use super::contract::Connector;
use super::failure::{classify, deadline as deadline_failure};
use super::imports::{CallState, LinkedComponent};
use super::long_calls::LongCallLimiter;
use super::ticker::{TICK, Ticker, TickerGuard};
use super::waiting::WaitingCalls;
use forebay_core::model::pack::GuestLimits;

/// Lifting budget on top of the output limit. Records and lists take more space in the host than in guest memory.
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
}

/// Fuel accounting and log settings shared by the calls of one flow.
#[derive(Debug, Default)]
pub(super) struct FuelMeter {
    /// Fuel consumed so far.
    pub(super) fuel: u64,
    /// Whether guest log lines are dropped.
    pub(super) muted: bool,
}

/// An instance that is ready to be called once.
pub(super) struct Call {
    pub(super) store: Store<CallState>,
    pub(super) connector: Connector,
    _running: TickerGuard,
    _permits: (OwnedSemaphorePermit, FairPermit, FairPermit),
}

impl Call {
    /// Acquires the pack and pool permits, then instantiates the component.
    pub(super) async fn start(
        pool: &InstancePool,
        linked: &LinkedComponent,
        pack_permits: &Arc<FairSemaphore>,
        tenant: Option<&TenantName>,
        limits: &GuestLimits,
        state: CallState,
        deadline: Instant,
    ) -> Result<Self, Failure> {
        // Acquire the pack's permit first, so that a call waiting for it does not occupy a pool slot.
        let pack_permit = wait_for("the pack's concurrency limit", pack_permits.acquire(tenant, 1), deadline).await?;
        // This wait does not count as pressure, which would slow the claims of other tenants.
        let share = wait_for("a guest instance", pool.shares.acquire(tenant, 1), deadline).await?;
        let waiting_guard = pool.waiting.enter();
        let pool_permit = wait_for("a guest instance", Arc::clone(&pool.permits).acquire_owned(), deadline).await?;
        let pool_permit = pool_permit.expect("the semaphore is never closed");
        drop(waiting_guard);
        let running = pool.ticker.enter();
        let mut store = Store::new(&pool.engine, state);
        store.limiter(|state| &mut state.memory);
        store.set_hostcall_fuel(
            usize::try_from(limits.output_bytes).unwrap_or(usize::MAX).saturating_add(LIFT_OVERHEAD_BYTES),
        );
        store.set_epoch_deadline(1);
        let turn = pool.long_calls.turn(tenant);
        store.epoch_deadline_callback(move |_| {
            Ok(if env::has_passed(deadline) {
                UpdateDeadline::Interrupt
            } else {
                UpdateDeadline::YieldCustom(1, Box::pin(turn.clone().next(deadline)))
            })
        });
        let result = match store.set_fuel(limits.fuel) {
            Ok(()) => with_deadline(deadline, linked.instantiate_async(&mut store)).await,
            Err(error) => Some(Err(error)),
        };
        match result {
            Some(Ok(connector)) => {
                Ok(Self { store, connector, _running: running, _permits: (pool_permit, share, pack_permit) })
            }
            Some(Err(error)) => Err(classify(&error, store.data(), limits)),
            None => Err(deadline_failure(limits, "")),
        }
    }

    /// Suppresses guest logging if `meter` belongs to a dry run.
    pub(super) fn configure_logging(&mut self, meter: &FuelMeter) {
        self.store.data_mut().muted = meter.muted;
    }

    /// Adds the fuel consumed by this call to `meter`.
    pub(super) fn record_fuel(&self, limits: &GuestLimits, meter: &mut FuelMeter) {
        let remaining = self.store.get_fuel().unwrap_or(0);
        meter.fuel += limits.fuel.saturating_sub(remaining);
    }

    /// Releases the instance and converts errors into a [`Failure`]. `result` is `None` if [`with_deadline`] timed out.
    pub(super) fn finish<T>(self, limits: &GuestLimits, result: Option<wasmtime::Result<T>>) -> Result<T, Failure> {
        self.store.data().report_log_truncation();
        match result {
            Some(Ok(value)) => Ok(value),
            Some(Err(error)) => Err(classify(&error, self.store.data(), limits)),
            None => Err(deadline_failure(limits, "")),
        }
    }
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
