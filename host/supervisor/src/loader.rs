//! Loads generations: reads the WebAssembly component from the store and compiles it, with bounded concurrency.
//!
//! The reconciler loads those that have work, and dry runs and rollouts load the ones that they examine.

use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_store::{Store, StoreError};
use forebay_wasm::{GenerationError, GuestHost, LoadedGeneration, PackFile, parse_manifest};
use std::sync::Arc;
use tokio::sync::Semaphore;

use super::error::RolloutError;

/// Maximum number of components that are read from the store and not loaded yet. The limit applies separately to those
/// that need compiling, so that the others never wait for a compilation.
const LOADS_MAX: usize = 4;

/// Placeholder number for loading a pack file that is not installed yet.
const UNNUMBERED: GenerationNumber = GenerationNumber(0);

/// Identifies a generation by pack and number.
pub(super) type GenerationKey = (PackName, GenerationNumber);

/// Compiles generations without registering them for execution. Clones share the concurrency limit.
#[derive(Clone)]
pub(super) struct Loader {
    store: Store,
    guests: GuestHost,
    cached_loads: Arc<Semaphore>,
    compiling_loads: Arc<Semaphore>,
}

impl Loader {
    pub(super) fn new(store: Store, guests: GuestHost) -> Self {
        let permits = || Arc::new(Semaphore::new(LOADS_MAX));
        Self { store, guests, cached_loads: permits(), compiling_loads: permits() }
    }

    /// Reads a generation from the store and loads it into the guest engine.
    ///
    /// # Errors
    ///
    /// [`RolloutError::Rejected`] if retrying would give the same result. Any other error is transient.
    pub(super) async fn load_stored(
        &self,
        (pack, number): &GenerationKey,
    ) -> Result<Arc<LoadedGeneration>, RolloutError> {
        let Some(generation) = self.store.packs().generation(pack, *number).await.map_err(classify)? else {
            return Err(RolloutError::Rejected("generation not found in the store".to_owned()));
        };
        let manifest = Arc::new(parse_manifest(&generation.manifest)?);
        // A pack that only forwards webhooks has no code to compile, because the host implements its flow.
        let is_cached = manifest.forward.is_some() || self.guests.is_compiled(&generation.component_digest);
        let permits = if is_cached { &self.cached_loads } else { &self.compiling_loads };
        let _permit = permits.acquire().await.expect("the semaphore is never closed");
        let component = self.store.packs().component(&generation).await.map_err(classify)?;
        Ok(self.guests.load(generation.number, manifest, component).await?)
    }

    /// Loads a pack file that is not installed. This takes no permit here, because the caller has one that limits
    /// concurrent uploads.
    pub(super) async fn load_file(&self, file: &PackFile) -> Result<Arc<LoadedGeneration>, GenerationError> {
        self.guests.load(UNNUMBERED, Arc::new(file.manifest.clone()), file.component.clone()).await
    }
}

/// Separates the errors that mean a stored generation can never be read from those of a store that is only unavailable.
fn classify(error: StoreError) -> RolloutError {
    match error {
        StoreError::InvalidState(reason) | StoreError::Rejected(reason) | StoreError::Unstorable(reason) => {
            RolloutError::Rejected(reason)
        }
        error => error.into(),
    }
}
