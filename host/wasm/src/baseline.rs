//! Unmetered baseline for the guest benchmark.
//!
//! Like the host, it uses a fresh store and pooled instance for each call. It has no fuel, epochs, limits, deadline or
//! output validation.

use std::sync::Arc;

use forebay_core::model::event::Event;
use forebay_core::model::pack::Manifest;
use wasmtime::component::Component;
use wasmtime::{Engine, Store};

use super::contract::raw::Failure;
use super::contract::{Connector, LinkedComponent};
use super::imports::{CallState, EntryPoint};
use super::{GuestOptions, Invocation, LoadError, PackFile, check, engine};

/// A compiled component that runs without resource limits.
pub struct BaselineGuest {
    engine: Engine,
    linked: LinkedComponent,
    manifest: Arc<Manifest>,
}

impl BaselineGuest {
    /// Compiles a pack's component.
    pub fn compile(pack: &PackFile, options: &GuestOptions) -> Result<Self, LoadError> {
        let load_error = |error: wasmtime::Error| LoadError(format!("failed to load component: {error:#}"));
        let engine = engine::unmetered(options)?;
        let imports = &pack.manifest.imports;
        let version = check::check(&pack.component, imports)?.contract;
        let component = Component::new(&engine, &pack.component).map_err(load_error)?;
        let linked = LinkedComponent::link(version, &engine, imports, &component).map_err(load_error)?;
        Ok(Self { engine, linked, manifest: Arc::new(pack.manifest.clone()) })
    }

    /// Creates an instance and drops it.
    pub async fn instantiate(&self, event: &Event) -> Result<(), LoadError> {
        self.start(event).await.map(drop)
    }

    /// Calls `run`. Returns the number of emitted messages.
    pub async fn run_flow(&self, event: &Event) -> Result<usize, LoadError> {
        let trap_error = |error: wasmtime::Error| LoadError(format!("guest call trapped: {error:#}"));
        let guest_error = |failure: Failure| LoadError(format!("guest returned a failure: {failure:?}"));
        let (mut store, connector) = self.start(event).await?;
        let output = connector.run(&mut store, Invocation::new(event, 1), &[]).await.map_err(trap_error)?;
        Ok(output.map_err(guest_error)?.messages.len())
    }

    async fn start(&self, event: &Event) -> Result<(Store<CallState>, Connector), LoadError> {
        let mut store =
            Store::new(&self.engine, CallState::for_call(&self.manifest, Invocation::new(event, 1), EntryPoint::Run));
        let connector = self.linked.instantiate(&mut store).await;
        let connector = connector.map_err(|error| LoadError(format!("failed to instantiate component: {error:#}")))?;
        Ok((store, connector))
    }
}
