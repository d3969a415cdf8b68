//! Tests for reuse and integrity checking of the compilation cache.

use std::os::unix::fs::{MetadataExt, PermissionsExt};

use forebay_core::model::pack::ImportName;

use super::hostile::NOOP_GUEST;
use super::*;

/// A cache in a temporary directory.
struct TempCache(tempfile::TempDir);

impl TempCache {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("cache")
    }

    /// Starts a new engine on this cache, simulating a restart.
    fn engine(&self) -> TestEngine {
        TestEngine::with_cache(self.path(), 4)
    }

    fn artifacts(&self) -> Vec<PathBuf> {
        std::fs::read_dir(self.path()).unwrap().map(|entry| entry.unwrap().path()).collect()
    }
}

async fn runs_ok(generation: &LoadedGeneration) -> bool {
    let event = event("hostile", &[], r#"{"do":"note","text":"fine"}"#);
    run_flow(generation, &event).await.is_ok()
}

#[tokio::test]
async fn artifact_is_reused_and_private() {
    let cache = TempCache::new();
    load(&cache.engine(), unique_component(0)).await.unwrap();
    let artifacts = cache.artifacts();
    assert_eq!(artifacts.len(), 1);
    assert_eq!(std::fs::metadata(cache.path()).unwrap().permissions().mode() & 0o777, 0o700);
    // A new artifact would be renamed into its place.
    let inode = std::fs::metadata(&artifacts[0]).unwrap().ino();
    assert!(runs_ok(&load(&cache.engine(), unique_component(0)).await.unwrap()).await);
    assert_eq!(std::fs::metadata(&artifacts[0]).unwrap().ino(), inode);
}

#[tokio::test]
async fn corrupt_artifact_is_recompiled() {
    let cache = TempCache::new();
    load(&cache.engine(), unique_component(0)).await.unwrap();
    let artifact = cache.artifacts().remove(0);
    let original = std::fs::read(&artifact).unwrap();
    for corrupt in [truncate as fn(&mut Vec<u8>), |bytes| flip(bytes), replace] {
        let mut bytes = original.clone();
        corrupt(&mut bytes);
        std::fs::write(&artifact, &bytes).unwrap();
        load(&cache.engine(), unique_component(0)).await.unwrap();
        assert_eq!(std::fs::read(&artifact).unwrap(), original);
    }

    fn truncate(bytes: &mut Vec<u8>) {
        bytes.truncate(bytes.len() / 2);
    }
    fn flip(bytes: &mut [u8]) {
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
    }
    fn replace(bytes: &mut Vec<u8>) {
        *bytes = b"not code".to_vec();
    }
}

#[tokio::test]
async fn artifact_under_wrong_key_is_recompiled() {
    let cache = TempCache::new();
    load(&cache.engine(), unique_component(0)).await.unwrap();
    let first = cache.artifacts().remove(0);
    load(&cache.engine(), unique_component(1)).await.unwrap();
    let second = cache.artifacts().into_iter().find(|artifact| *artifact != first).unwrap();
    std::fs::copy(&first, &second).unwrap();
    assert!(runs_ok(&load(&cache.engine(), unique_component(1)).await.unwrap()).await);
    assert_ne!(std::fs::read(&first).unwrap(), std::fs::read(&second).unwrap());
}

/// Returns a no-op component made unique by a custom section.
fn unique_component(number: u8) -> Bytes {
    let mut component = NOOP_GUEST.component().to_vec();
    component.extend_from_slice(&[0, 2, 0, number]);
    component.into()
}

async fn load(engine: &TestEngine, component: Bytes) -> Result<Arc<LoadedGeneration>, GenerationError> {
    let mut manifest = example("hostile").manifest;
    manifest.imports = ImportName::ALL.to_vec();
    engine.host.load(GenerationNumber(1), Arc::new(manifest), component).await
}

#[tokio::test]
async fn warm_cache_avoids_compilation() {
    check_warm_cache(3).await;
}

async fn check_warm_cache(components: u8) {
    let cache = TempCache::new();
    for expected in [components, 0] {
        let engine = cache.engine();
        for number in 0..components {
            load(&engine, unique_component(number)).await.unwrap();
        }
        assert_eq!(engine.host.compilation_count(), u64::from(expected));
    }
}

#[tokio::test]
async fn cached_component_is_checked_against_each_manifest() {
    let engine = TestEngine::start();
    engine.load("github", |_| ()).await;
    let PackFile { mut manifest, component, .. } = example("github");
    manifest.imports.clear();
    let compilations = engine.host.compilation_count();
    let error = engine.host.load(GenerationNumber(1), Arc::new(manifest), component).await.unwrap_err();
    assert!(error.to_string().contains("which pack.toml does not declare"), "{error}");
    assert_eq!(engine.host.compilation_count(), compilations);
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn warm_cache_avoids_compilation_of_many_packs() {
        check_warm_cache(20).await;
    }
}
