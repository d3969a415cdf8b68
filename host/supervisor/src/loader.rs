//! Loads stored generations into the guest engine, with bounded concurrency.

use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_store::{Store, StoreError};
use forebay_wasm::{GuestHost, LoadError, LoadedGeneration, PackFile, parse_manifest};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Maximum number of concurrent generation loads. The guest engine has its own, lower limit on compilations; this one
/// is higher so that cache hits do not queue behind them.
const LOADS_MAX: usize = 4;

/// Placeholder number for loading a pack file that is not installed yet.
const UNNUMBERED: GenerationNumber = GenerationNumber(0);

/// Identifies a generation by pack and number.
pub(super) type GenerationKey = (PackName, GenerationNumber);

/// Error loading a stored generation.
pub(super) enum GenerationLoadError {
    /// Permanent failure. Retrying would give the same result.
    Permanent(String),
    /// Transient store failure. The next reconciliation retries the load.
    Store(StoreError),
}

impl From<LoadError> for GenerationLoadError {
    fn from(error: LoadError) -> Self {
        GenerationLoadError::Permanent(error.to_string())
    }
}

impl From<StoreError> for GenerationLoadError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::InvalidState(reason) | StoreError::Rejected(reason) | StoreError::Unstorable(reason) => {
                GenerationLoadError::Permanent(reason)
            }
            error => GenerationLoadError::Store(error),
        }
    }
}

/// Compiles generations without registering them for execution. Clones share the concurrency limit.
#[derive(Clone)]
pub(super) struct Loader {
    store: Store,
    guests: GuestHost,
    loads: Arc<Semaphore>,
}

impl Loader {
    pub(super) fn new(store: Store, guests: GuestHost) -> Self {
        Self { store, guests, loads: Arc::new(Semaphore::new(LOADS_MAX)) }
    }

    /// Reads a generation from the store and loads it into the guest engine.
    pub(super) async fn load_stored(
        &self,
        (pack, number): &GenerationKey,
    ) -> Result<Arc<LoadedGeneration>, GenerationLoadError> {
        let _permit = self.loads.acquire().await.expect("the semaphore is never closed");
        let Some(generation) = self.store.generation(pack, *number).await? else {
            return Err(GenerationLoadError::Permanent("generation not found in the store".to_owned()));
        };
        let manifest = Arc::new(parse_manifest(&generation.manifest)?);
        let component = self.store.component(&generation).await?;
        Ok(self.guests.load(generation.number, manifest, component).await?)
    }

    /// Loads a pack file that is not installed. The caller's upload permit bounds concurrency.
    pub(super) async fn load_file(&self, file: &PackFile) -> Result<Arc<LoadedGeneration>, LoadError> {
        self.guests.load(UNNUMBERED, Arc::new(file.manifest.clone()), file.component.clone()).await
    }
}
