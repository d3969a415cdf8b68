//! Loads generations into the shared wasmtime engine, and calls their exports.
//!
//! [`GuestHost::load`] compiles and links a component, and makes a *trial* instantiation, so that a broken pack fails
//! then instead of at its first event. The executor then calls the [`LoadedGeneration`]. For each event, `prepare`
//! names the keys that the flow wants to read, `encode-read` and `decode-read` convert the keys of many events to one
//! request and its response to records, and `run` executes the flow.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use forebay_core::model::failure::Failure;
use forebay_core::model::names::TenantName;
use forebay_core::model::pack::{GenerationNumber, ImportName, Manifest, Reader};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::reading::{Reading, RequestedRead};
use forebay_core::model::run_log::LogSegment;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env::Env;
use forebay_platform::semaphore::FairSemaphore;
use futures_util::FutureExt;
use http::header;
use tokio::sync::Semaphore;
use wasmtime::component::{Component, HasSelf, Linker};
use wasmtime::{Engine, Trap};

use super::call::{Call, InstancePool, PermitSource};
use super::codecs::add_codecs_to_linker;
use super::compile::{Compiler, blocking};
use super::contract::{
    Connector, ConnectorPre, PACKAGE, ReadResponse, VERSION, clock, config, diagnostics, log, lower_event,
    lower_response, types,
};
use super::cores::{Caller, Cores};
use super::deadline::Deadline;
use super::failure::describe_denial;
use super::imports::{CallState, EntryPoint, LinkedComponent};
use super::instance::add_steps_to_linker;
use super::log_rate::{LogRates, LogShare};
use super::memory::MemoryBudget;
use super::outline::Outline;
use super::output::validate_reads;
use super::random::add_random_to_linker;
use super::reads::{DecodedRecords, ReadContext, ReadRequest, validate_records, validate_request};
use super::run::Segment;
use super::slots::{Occupant, Slots};
use super::waiting::WaitingCalls;
use super::{BlobSource, GenerationError, GuestOptions, Invocation, LoadError, check, engine, forward, instance};

/// The memory of a pack without a `limits.memory_mib`, however small the host's budget is.
const DEFAULT_MEMORY_BYTES_MIN: u64 = 64 << 20;
/// Fuel limit for a trial instantiation, roughly one second of CPU time.
const TRIAL_FUEL_MAX: u64 = 1_000_000_000;
/// How much of a guest's output the error of a trial instantiation includes.
const TRIAL_OUTPUT_BYTES_MAX: usize = 2 * 1_024;

/// A cheaply cloneable handle to the engine and its bounded instance pool.
#[derive(Clone)]
pub struct GuestHost {
    shared: Arc<SharedEngine>,
}

/// State shared by all guest calls.
struct SharedEngine {
    pool: Arc<InstancePool>,
    compiler: Arc<Compiler>,
    log_rates: Arc<LogRates>,
    /// Permits for the pool's slots for trial instantiations.
    trials: Arc<Semaphore>,
    memory_bytes_max: u64,
    /// The most that a pack without a `limits.memory_mib` gets.
    default_memory_bytes_max: u64,
    instances_max: usize,
    /// Number of live [`LoadedGeneration`]s.
    loaded_generations: AtomicUsize,
}

/// A snapshot of the resources in use by guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GuestUsage {
    /// Number of generations in memory, including those kept alive only by running calls.
    pub generations: usize,
    /// Number of instances in use, except those that are *parked* while their flows wait for a step's outcome.
    pub instances: usize,
}

impl GuestHost {
    /// Starts the engine.
    ///
    /// # Errors
    ///
    /// Fails if Wasmtime cannot create an engine with these options, or the cache directory cannot be opened.
    pub fn start(options: GuestOptions, env: Env) -> Result<Self, LoadError> {
        let engine = engine::start(&options)?;
        let pool = InstancePool {
            growth_bytes_max: engine::growth_bytes_max(&options),
            permits: Arc::new(Semaphore::new(options.instances_max as usize)),
            // Tenants may overdraw this to get their guaranteed shares, which the other half of the instances covers.
            shares: FairSemaphore::new(options.instances_max as usize / 2, TenantDirectory::default()),
            waiting: WaitingCalls::default(),
            cores: Cores::new(options.time_slices_max),
            memory: MemoryBudget::new(options.budget_bytes),
            blobs: Default::default(),
            slots: Slots::new(engine),
        };
        let shared = SharedEngine {
            compiler: Arc::new(Compiler::new(&pool.slots.engine, &options.cache_dir, options.compile_limits, env)?),
            trials: Arc::new(Semaphore::new(engine::TRIALS_MAX as usize)),
            memory_bytes_max: options.memory_bytes_max,
            // One guest may exceed the budget by its own limit, for which a small machine has no room.
            default_memory_bytes_max: options.budget_bytes.max(DEFAULT_MEMORY_BYTES_MIN).min(options.memory_bytes_max),
            instances_max: options.instances_max as usize,
            loaded_generations: AtomicUsize::new(0),
            log_rates: Arc::default(),
            pool: Arc::new(pool),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Lets flows read blobs from `source`. Only the first call has an effect.
    pub fn set_blobs(&self, source: Arc<dyn BlobSource>) {
        self.shared.pool.blobs.get_or_init(|| source);
    }

    /// Returns a counter of the calls waiting for an instance.
    pub fn waiting_calls(&self) -> WaitingCalls {
        self.shared.pool.waiting.clone()
    }

    /// Returns the memory budget that executing runs share with resident ones.
    pub fn memory(&self) -> &Arc<MemoryBudget> {
        &self.shared.pool.memory
    }

    /// Returns the current resource usage.
    pub fn usage(&self) -> GuestUsage {
        GuestUsage {
            generations: self.shared.loaded_generations.load(Ordering::Relaxed),
            instances: self.shared.instances_max.saturating_sub(self.shared.pool.permits.available_permits()),
        }
    }

    /// Validates and compiles a component in a child process, unless it is cached, and instantiates it once.
    ///
    /// # Errors
    ///
    /// [`GenerationError::Rejected`] if the manifest exceeds the host's memory limit, or the component is invalid,
    /// exceeds the limits on compilation or cannot be instantiated.
    pub async fn load(
        &self,
        number: GenerationNumber,
        mut manifest: Arc<Manifest>,
        component: Bytes,
    ) -> Result<Arc<LoadedGeneration>, GenerationError> {
        // A forwarding pack has no component. A built-in flow copies its events to its destinations.
        if manifest.forward.is_some() {
            return Ok(LoadedGeneration::new(Arc::clone(&self.shared), number, manifest, None, 0));
        }
        if manifest.limits.is_memory_default && manifest.limits.memory_bytes > self.shared.default_memory_bytes_max {
            Arc::make_mut(&mut manifest).limits.memory_bytes = self.shared.default_memory_bytes_max;
        }
        self.shared.check_memory(&manifest)?;
        let compiled = self.shared.compiler.get_or_compile(component.clone()).await?;
        let permit = Arc::clone(&self.shared.trials).acquire_owned().await.expect("the semaphore is never closed");
        let shared = Arc::clone(&self.shared);
        blocking(move || {
            let _permit = permit;
            let linked = link_and_validate(&shared.pool.slots, &manifest, &compiled)?;
            let image_bytes = Outline::read(&component).image_bytes;
            Ok(LoadedGeneration::new(shared, number, manifest, Some(linked), image_bytes))
        })
        .await
    }

    /// Returns whether the component with this SHA-256 digest can probably be loaded without compiling it.
    pub fn is_compiled(&self, component_digest: &[u8; 32]) -> bool {
        self.shared.compiler.is_cached(component_digest)
    }

    /// Returns the number of components compiled since startup, excluding cache hits.
    pub fn compilation_count(&self) -> u64 {
        self.shared.compiler.compilation_count()
    }
}

impl SharedEngine {
    /// Checks that the manifest's memory limit fits the instance pool.
    fn check_memory(&self, manifest: &Manifest) -> Result<(), LoadError> {
        let requested = manifest.limits.memory_bytes;
        let allowed = self.memory_bytes_max;
        if requested <= allowed {
            return Ok(());
        }
        Err(LoadError(format!(
            "pack `{}` requests {requested} bytes of memory, but this host allows {allowed}: lower \
             `limits.memory_mib`, or raise the host's `memory.guest_max_mib`",
            manifest.name
        )))
    }
}

/// Links a component, instantiates it once and type-checks its exports, so that a broken pack fails at load time.
pub(super) fn link_and_validate(
    slots: &Arc<Slots>,
    manifest: &Arc<Manifest>,
    component: &Component,
) -> Result<LinkedComponent, LoadError> {
    let engine = &slots.engine;
    let component_type = component.component_type();
    check::check_declared(component_type.imports(engine).map(|(name, _)| name), &manifest.imports)?;
    let linked = link(engine, &manifest.imports, component).map_err(mismatch_error)?;
    let mut store = Occupant::new(slots, CallState::for_trial(manifest), 0);
    store.set_fuel(manifest.limits.fuel.min(TRIAL_FUEL_MAX)).map_err(mismatch_error)?;
    let instance = slots
        .fill(linked.instance_pre().instantiate_async(&mut *store))
        .now_or_never()
        .expect("a trial is not preempted, and has neither steps nor a memory budget")
        .map_err(|error| instantiation_error(error, store.data_mut()))?;
    Connector::new(&mut *store, &instance).map_err(mismatch_error)?;
    Ok(linked)
}

/// Links a component, providing only the implicit imports and those that its manifest declares.
fn link(engine: &Engine, declared: &[ImportName], component: &Component) -> wasmtime::Result<LinkedComponent> {
    let linker = &mut Linker::new(engine);
    types::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?;
    add_steps_to_linker(linker)?;
    add_codecs_to_linker(linker, |state| &mut state.digests)?;
    diagnostics::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?;
    for import in declared {
        match import {
            ImportName::Log => log::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?,
            ImportName::Config => config::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?,
            ImportName::Clock => clock::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?,
            ImportName::Random => add_random_to_linker(linker, |state| &mut state.random)?,
        }
    }
    ConnectorPre::new(linker.instantiate_pre(component)?)
}

fn mismatch_error(error: wasmtime::Error) -> LoadError {
    LoadError(format!(
        "the component is incompatible with {PACKAGE}@{VERSION}: {error:#}. Rebuild it against that version"
    ))
}

fn instantiation_error(error: wasmtime::Error, state: &mut CallState) -> LoadError {
    let reason = match (state.memory.last_denial(), error.downcast_ref::<Trap>()) {
        (Some(denial), _) => describe_denial(denial, &state.manifest.limits),
        (None, Some(Trap::OutOfFuel)) => {
            "out of fuel during initialization: reduce the work or raise `limits.fuel`".to_owned()
        }
        (None, Some(trap)) => format!("trapped during initialization: {trap}"),
        (None, None) => return mismatch_error(error),
    };
    let mut message = format!("failed to instantiate component: {reason}");
    let output = trial_output(state);
    if !output.is_empty() {
        message.push_str("\nThe guest's output:");
        message.push_str(&output);
    }
    LoadError(message)
}

/// Returns the start of what a guest has reported and logged. Each line is indented, and follows a line feed.
fn trial_output(state: &mut CallState) -> String {
    // This ends the last line.
    state.renew_log_budget();
    let crash = state.crash.take().map(|crash| crash.message);
    let logged = state.log_buffer.lines().into_segments().flat_map(LogSegment::into_lines).map(|(_, line)| line);
    let mut output = String::new();
    for text in crash.into_iter().chain(logged) {
        for line in text.lines() {
            output.push_str("\n  ");
            // The text is shown on an operator's terminal.
            output.push_str(&line.replace(char::is_control, " "));
        }
    }
    output.truncate(output.floor_char_boundary(TRIAL_OUTPUT_BYTES_MAX));
    output
}

/// A generation that is ready to be called.
pub struct LoadedGeneration {
    /// `None` for the built-in forwarding flow, which makes no guest calls.
    linked: Option<LinkedComponent>,
    /// The part of the initial memory that instances share until they write to it.
    image_bytes: u64,
    engine: Arc<SharedEngine>,
    /// Permits that enforce the pack's `limits.concurrency`.
    call_permits: Arc<FairSemaphore>,
    manifest: Arc<Manifest>,
    number: GenerationNumber,
}

impl LoadedGeneration {
    fn new(
        engine: Arc<SharedEngine>,
        number: GenerationNumber,
        manifest: Arc<Manifest>,
        linked: Option<LinkedComponent>,
        image_bytes: u64,
    ) -> Arc<Self> {
        engine.loaded_generations.fetch_add(1, Ordering::Relaxed);
        let call_permits = FairSemaphore::strict(manifest.limits.concurrency as usize);
        Arc::new(Self { linked, image_bytes, engine, call_permits, manifest, number })
    }

    /// Returns the pack's manifest.
    pub fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    /// Returns the generation number.
    pub fn number(&self) -> GenerationNumber {
        self.number
    }

    /// Calls `prepare` if the pack has readers.
    ///
    /// The first segment of `run` shares `deadline` with this call.
    ///
    /// # Errors
    ///
    /// Fails if the guest gets no capacity in time, returns an error, traps, exceeds a limit or asks for invalid reads.
    pub async fn prepare(&self, invocation: Invocation<'_>, deadline: Deadline) -> Result<Vec<RequestedRead>, Failure> {
        let (reads, _fuel) = self.metered_prepare(invocation, deadline).await;
        reads
    }

    /// Like [`Self::prepare`], but also returns the fuel consumed.
    pub async fn metered_prepare(
        &self,
        invocation: Invocation<'_>,
        deadline: Deadline,
    ) -> (Result<Vec<RequestedRead>, Failure>, u64) {
        if self.manifest.readers.is_empty() {
            return (Ok(Vec::new()), 0);
        }
        let log_share = self.log_share(&invocation.event.tenant);
        let state = CallState::for_call(&self.manifest, invocation, EntryPoint::Prepare, log_share);
        let source = self.permit_source(&invocation.event.tenant, invocation.class);
        let prepare = |mut call: Call| async move {
            let event = lower_event(invocation, &self.manifest);
            let flow = call.connector.forebay_connector_flow();
            let result = flow.call_prepare(&mut *call.store, &event, invocation.state).await;
            call.finish(result)
        };
        // Boxed, so that the runs of packs without readers do not allocate its state.
        let result = Box::pin(source.call(self.linked(), state, &deadline, prepare)).await;
        let (result, fuel) = result.unwrap_or_else(|failure| (Err(failure), 0));
        (result.and_then(|reads| validate_reads(reads, &self.manifest)), fuel)
    }

    /// Calls `run` until the flow ends or first awaits a step. A [`Run`](crate::Run) continues from there.
    pub async fn run(&self, invocation: Invocation<'_>, readings: &[Reading], deadline: Deadline) -> Segment {
        if let Some(settings) = &self.manifest.forward {
            return forward::run(settings, &self.manifest, invocation.event).into();
        }
        let log_share = self.log_share(&invocation.event.tenant);
        let state = CallState::for_call(&self.manifest, invocation, EntryPoint::Run, log_share);
        let source = self.permit_source(&invocation.event.tenant, invocation.class);
        let run = |call| instance::run(call, source.clone(), invocation, readings);
        source.call(self.linked(), state, &deadline, run).await.unwrap_or_else(|failure| Err(failure).into())
    }

    /// Calls `encode-read` to build the request for `keys`.
    ///
    /// # Errors
    ///
    /// Fails if the guest gets no capacity in time, returns an error, traps, exceeds a limit or builds an invalid
    /// request.
    pub async fn encode_read(
        &self,
        reader: &Reader,
        keys: &[String],
        context: &ReadContext,
        deadline: Deadline,
    ) -> Result<ReadRequest, Failure> {
        let log_share = self.log_share(&context.tenant);
        let state = CallState::for_read(
            self.manifest(),
            self.number(),
            reader,
            keys,
            context,
            EntryPoint::EncodeRead,
            log_share,
        );
        let source = self.permit_source(&context.tenant, QueueClass::Default);
        let encode = |mut call: Call| async move {
            let flow = call.connector.forebay_connector_flow();
            let result = flow.call_encode_read(&mut *call.store, reader.name.as_str(), keys).await;
            let (result, _fuel) = call.finish(result);
            result
        };
        validate_request(source.call(self.linked(), state, &deadline, encode).await??, reader, self.manifest())
    }

    /// Calls `decode-read` to extract the records for `keys` from `response`.
    ///
    /// # Errors
    ///
    /// Fails if the guest gets no capacity in time, returns an error, traps, exceeds a limit or returns invalid
    /// records.
    pub async fn decode_read(
        &self,
        reader: &Reader,
        keys: &[String],
        mut response: ReadResponse,
        context: &ReadContext,
        deadline: Deadline,
    ) -> Result<DecodedRecords, Failure> {
        // Cookies may contain credentials.
        response.headers.remove(header::SET_COOKIE);
        let log_share = self.log_share(&context.tenant);
        let state = CallState::for_read(
            self.manifest(),
            self.number(),
            reader,
            keys,
            context,
            EntryPoint::DecodeRead,
            log_share,
        );
        let source = self.permit_source(&context.tenant, QueueClass::Default);
        let response = lower_response(&response);
        let decode = |mut call: Call| async move {
            let flow = call.connector.forebay_connector_flow();
            let result = flow.call_decode_read(&mut *call.store, reader.name.as_str(), keys, &response).await;
            let (result, _fuel) = call.finish(result);
            result
        };
        validate_records(source.call(self.linked(), state, &deadline, decode).await??, keys, self.manifest())
    }

    fn linked(&self) -> &LinkedComponent {
        self.linked.as_ref().expect("a forwarding pack has no readers, and runs natively")
    }

    /// Returns the tenant's limit on the rate at which its guests write to the host's log.
    fn log_share(&self, tenant: &TenantName) -> LogShare {
        LogShare { rates: Arc::clone(&self.engine.log_rates), tenant: tenant.clone() }
    }

    fn permit_source(&self, tenant: &TenantName, class: QueueClass) -> PermitSource {
        let caller = Caller { tenant: tenant.clone(), pack: self.manifest.name.clone(), class };
        let pool = Arc::clone(&self.engine.pool);
        PermitSource { pool, pack: Arc::clone(&self.call_permits), caller, image_bytes: self.image_bytes }
    }
}

impl Drop for LoadedGeneration {
    fn drop(&mut self) {
        self.engine.loaded_generations.fetch_sub(1, Ordering::Relaxed);
    }
}

impl std::fmt::Debug for LoadedGeneration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&super::generation_label(&self.manifest.name, self.number))
    }
}
