//! A single call into a guest, with its own wasmtime store, instance and resource limits.
//!
//! `generation` makes every call through [`PermitSource::call`]. The guest computes in time slices (see `cores`), and
//! traps once its deadline has passed.
//!
//! ```text
//! wait for permits ──> instantiate ──> call ──> lift the result ──> drop store, instance, permits
//!                      └───────────── time slices, deadline, fuel, limiter ─────────────┘
//! ```
//!
//! Fuel, the deadline and the log budget apply to a segment. Only the export `run` can have more than one (see
//! `instance`).
//!
//! Limits per segment mean that a journal replay meets the same limits as the original, so a run that could execute can
//! always be recovered, however long it is.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};

use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::pack::GuestLimits;
use forebay_platform::env;
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use wasmtime::{AsContextMut, StoreContextMut};

use super::blobs::BlobSource;
use super::contract::Connector;
use super::cores::{Caller, Cores, Stopped};
use super::deadline::Deadline;
use super::failure::{classify, classify_instantiation, deadline as deadline_failure};
use super::imports::{CallState, LinkedComponent};
use super::memory::{Charge, MemoryBudget};
use super::preemption;
use super::slots::{Occupant, Slots};
use super::waiting::WaitingCalls;

/// Allowance for *lifting*, which copies a guest's values into the host, on top of the pack's limits on its output and
/// result. Records and lists take more space in the host than in guest memory.
const LIFT_OVERHEAD_BYTES: usize = 1024 * 1024;

/// The engine and the host-wide limits that every call shares.
pub(super) struct InstancePool {
    pub(super) slots: Arc<Slots>,
    /// See [`growth_bytes_max`](super::engine::growth_bytes_max).
    pub(super) growth_bytes_max: u64,
    pub(super) permits: Arc<Semaphore>,
    /// Shares half of the instances between tenants. A tenant that is below its guaranteed share may overdraw this
    /// semaphore, and the other half of the instances is there to cover that.
    pub(super) shares: Arc<FairSemaphore>,
    pub(super) waiting: WaitingCalls,
    pub(super) cores: Arc<Cores>,
    pub(super) memory: Arc<MemoryBudget>,
    pub(super) blobs: OnceLock<Arc<dyn BlobSource>>,
}

/// Where the calls of one generation and tenant get their permits.
#[derive(Clone)]
pub(super) struct PermitSource {
    pub(super) pool: Arc<InstancePool>,
    /// Enforces the pack's `limits.concurrency`.
    pub(super) pack: Arc<FairSemaphore>,
    pub(super) caller: Caller,
    /// The size of the generation's *image*: the initial memory that its instances share, copy-on-write.
    pub(super) image_bytes: u64,
}

/// What an instance needs in order to execute.
pub(super) struct Permits {
    _pool: OwnedSemaphorePermit,
    _share: FairPermit,
    _pack: FairPermit,
}

impl PermitSource {
    /// Waits for the permits of the pack, the tenant and the pool. That spends nothing of `deadline`, but the call is not
    /// run if it takes longer than what remains.
    pub(super) async fn acquire(&self, deadline: &Deadline) -> Result<Permits, Failure> {
        deadline.excluding(self.acquire_until(deadline.instant())).await
    }

    /// Runs `guest` in the tenant's time slices. `charge` is its instance's part of the host's memory budget.
    ///
    /// The caller pins it, because a future that is passed by value would be stored twice in this one.
    pub(super) async fn compute<T>(
        &self,
        charge: &Charge,
        deadline: &Deadline,
        limits: &GuestLimits,
        mut guest: Pin<&mut impl Future<Output = T>>,
    ) -> Result<T, Failure> {
        // Pages of the image that the guest writes to are no longer shared, so `watch_image` counts its page faults.
        let watched = poll_fn(|context| charge.watch_image(|| guest.as_mut().poll(context)));
        self.pool.cores.compute(&self.caller, deadline, watched).await.map_err(|stopped| match stopped {
            Stopped::Deadline => deadline_failure(deadline.limit(), limits, ""),
            // Other guests have kept this one from the cores for too long. `NotRun` says that the flow is not at fault.
            Stopped::CrowdedOut => Failure::new(FailureClass::NotRun, "timed out waiting for a core"),
        })
    }

    /// Acquires the permits, instantiates the component, and passes the instance to `invoke`.
    ///
    /// The call goes on in the time slice that has created the instance. Otherwise every waiting call would create its
    /// instance first, and none would find a pool slot whose memory is still in the caches.
    pub(super) async fn call<F: Future>(
        &self,
        linked: &LinkedComponent,
        mut state: CallState,
        deadline: &Deadline,
        invoke: impl FnOnce(Call) -> F,
    ) -> Result<F::Output, Failure> {
        let permits = self.acquire(deadline).await?;
        let limits = state.manifest.limits;
        let Caller { tenant, pack, .. } = self.caller.clone();
        let charge = Charge::new(Arc::clone(&self.pool.memory), tenant, pack, self.image_bytes);
        state.memory.charge = Some(Arc::clone(&charge));
        let guest = async { Ok(invoke(Call::instantiate(&self.pool, linked, state, deadline, permits).await?).await) };
        self.compute(&charge, deadline, &limits, pin!(guest)).await?
    }

    async fn acquire_until(&self, deadline: Instant) -> Result<Permits, Failure> {
        let pool = &self.pool;
        let tenant = Some(&self.caller.tenant);
        // Acquire the pack's permit first, so that a call waiting for it does not occupy a pool slot.
        let pack = wait_for("the pack's concurrency limit", self.pack.acquire(tenant, 1), deadline).await?;
        // Calls that are counted in `pool.waiting` make the host claim fewer runs. The wait for a tenant's own share is
        // not counted, because that would slow the claims of other tenants.
        let share = wait_for("a guest instance", pool.shares.acquire(tenant, 1), deadline).await?;
        let _waiting = pool.waiting.enter();
        let permit = wait_for("a guest instance", Arc::clone(&pool.permits).acquire_owned(), deadline).await?;
        let permit = permit.expect("the semaphore is never closed");
        Ok(Permits { _pool: permit, _share: share, _pack: pack })
    }
}

/// An instance that is ready to be called once.
pub(super) struct Call {
    pub(super) store: Occupant,
    pub(super) connector: Connector,
    pub(super) permits: Permits,
}

impl Call {
    async fn instantiate(
        pool: &InstancePool,
        linked: &LinkedComponent,
        state: CallState,
        deadline: &Deadline,
        permits: Permits,
    ) -> Result<Self, Failure> {
        let limits = state.manifest.limits;
        let mut store = Occupant::new(&pool.slots, state, pool.growth_bytes_max);
        let lifted_bytes_max = usize::try_from(limits.output_bytes + limits.response_bytes).unwrap_or(usize::MAX);
        store.set_hostcall_fuel(lifted_bytes_max.saturating_add(LIFT_OVERHEAD_BYTES));
        let instantiation = async {
            preemption::enable(&mut store)?;
            begin_segment(store.as_context_mut(), deadline.clone())?;
            pool.slots.fill(linked.instantiate_async(&mut *store)).await
        };
        match instantiation.await {
            Ok(connector) => Ok(Self { store, connector, permits }),
            Err(error) => Err(classify_instantiation(&error, store.data())),
        }
    }

    /// Releases the instance, and returns the result with the fuel consumed.
    pub(super) fn finish<T>(mut self, result: wasmtime::Result<T>) -> (Result<T, Failure>, u64) {
        let fuel = end_segment(self.store.as_context_mut());
        (result.map_err(|error| classify(&error, self.store.data())), fuel)
    }
}

/// Gives the guest its fuel and its deadline.
pub(super) fn begin_segment(mut store: StoreContextMut<'_, CallState>, deadline: Deadline) -> wasmtime::Result<()> {
    // The memory limiter pauses the deadline while the guest waits for the host's memory budget.
    store.data_mut().memory.deadline = Some(deadline.clone());
    store.data_mut().deadline = Some(deadline);
    store.data_mut().frames.clear();
    store.data_mut().checked_at = env::instant();
    store.set_fuel(store.data().manifest.limits.fuel)
}

/// Renews the guest's log budget. Returns the fuel consumed since [`begin_segment`].
pub(super) fn end_segment(mut store: StoreContextMut<'_, CallState>) -> u64 {
    let remaining = store.get_fuel().unwrap_or(0);
    let state = store.data_mut();
    state.renew_log_budget();
    state.manifest.limits.fuel.saturating_sub(remaining)
}

async fn wait_for<T>(resource: &str, permit: impl Future<Output = T>, deadline: Instant) -> Result<T, Failure> {
    let timed_out = |_| Failure::new(FailureClass::NotRun, format!("timed out waiting for {resource}"));
    tokio::time::timeout_at(deadline, permit).await.map_err(timed_out)
}
