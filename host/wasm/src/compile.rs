//! Turns untrusted components into machine code, and caches it.
//!
//! A few kilobytes of WebAssembly can keep a validator or compiler busy for hours, or make it allocate gigabytes, and
//! neither can be interrupted. So the host leaves both to a child process that has limits.
//!
//! No list of static limits covers all such components: types can double at each level of nesting, and two bytes of
//! data can span a large memory image. The child's time limit is on CPU time, so that a busy host rejects no good pack.
//! It is no sandbox against bugs in the compiler, because the host runs the code that it returns.
//!
//! Invariants:
//! - The host does not parse a component. It only loads the code that a successful compilation has returned.
//! - Only a component whose imports and exports match our WIT world is cached, so a cache hit needs no child.
//! - At most [`COMPILATIONS_MAX`] compilations run at a time.

mod artifact;
mod cache;
mod child;
mod functions;
mod process;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use forebay_platform::env::{self, Env};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;
use wasmtime::Engine;
use wasmtime::component::Component;

use self::cache::ArtifactCache;
pub use self::child::compiler_entry_point;
use self::functions::FunctionCache;
use super::engine::{self, COMPILATIONS_MAX, Threads};
use super::{GenerationError, LoadError, check};

/// Maximum size of a compiled component, all of which the host keeps in memory.
const CODE_BYTES_MAX: usize = 128 * 1024 * 1024;

/// Limits on the compilation of one component.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct CompileLimits {
    /// Memory of the compiling process, in bytes.
    pub memory_bytes: u64,
    /// CPU time of the compiling process.
    pub cpu_time: Duration,
    /// Number of threads that compile.
    pub threads: u32,
}

impl CompileLimits {
    /// The limits of a host that does not configure them. SpiderMonkey needs almost 500 MiB.
    pub const DEFAULT: Self = Self { memory_bytes: 768 * 1024 * 1024, cpu_time: Duration::from_secs(120), threads: 1 };
}

/// Provides the compiled components of one engine.
pub(super) struct Compiler {
    engine: Engine,
    cache: ArtifactCache,
    cache_dir: PathBuf,
    limits: CompileLimits,
    compilations: Semaphore,
    compilation_count: AtomicU64,
}

impl Compiler {
    pub(super) fn new(engine: &Engine, cache_dir: &Path, limits: CompileLimits, env: Env) -> Result<Self, LoadError> {
        Ok(Self {
            engine: engine.clone(),
            cache: ArtifactCache::open(cache_dir, engine, env)?,
            cache_dir: cache_dir.to_owned(),
            limits,
            compilations: Semaphore::new(COMPILATIONS_MAX as usize),
            compilation_count: AtomicU64::new(0),
        })
    }

    /// Returns the number of successful compilations.
    pub(super) fn compilation_count(&self) -> u64 {
        self.compilation_count.load(Ordering::Relaxed)
    }

    /// Returns whether the component with this SHA-256 digest is in the cache.
    pub(super) fn is_cached(&self, digest: &[u8; 32]) -> bool {
        self.cache.contains(digest)
    }

    /// Returns the cached component, or validates, compiles and caches it. Dropping the future ends the compilation.
    pub(super) async fn get_or_compile(self: &Arc<Self>, component: Bytes) -> Result<Component, GenerationError> {
        let compiler = Arc::clone(self);
        let bytes = component.clone();
        let (digest, cached) = blocking(move || {
            let digest = Sha256::digest(bytes).into();
            Ok((digest, compiler.cache.get(&compiler.engine, &digest)))
        })
        .await?;
        if let Some(compiled) = cached {
            return Ok(compiled);
        }
        let _permit = self.compilations.acquire().await.expect("the semaphore is never closed");
        let code = compile(&self.engine, component, self.limits, Some(&self.cache_dir)).await?;
        self.compilation_count.fetch_add(1, Ordering::Relaxed);
        let compiler = Arc::clone(self);
        blocking(move || {
            let compiled = code.load(&compiler.engine)?;
            // A failed write only causes a recompilation later.
            if let Err(error) = compiler.cache.put(&digest, &code) {
                tracing::warn!(%error, "failed to write to compilation cache");
            }
            Ok(compiled)
        })
        .await
    }
}

/// The output of a compilation. Only this module creates one, which is why [`Code::load`] is safe.
pub(super) struct Code(Vec<u8>);

/// Validates and compiles a component for `engine` within `limits`.
///
/// A program that does not call [`compiler_entry_point`], such as a unit test, has no child to start. It compiles on a
/// thread instead, without limits.
pub(super) async fn compile(
    engine: &Engine,
    component: Bytes,
    limits: CompileLimits,
    cache_dir: Option<&Path>,
) -> Result<Code, GenerationError> {
    let cache_dir = cache_dir.map(Path::to_owned);
    if child::is_available() {
        let job = child::Job { parent: std::process::id(), engine: engine::compatibility_hash(engine), limits };
        process::compile(&job, &component, cache_dir.as_deref()).await
    } else {
        blocking(move || compile_here(&component, cache_dir.as_deref(), Threads::One)).await
    }
}

/// Validates and compiles a component in this process, without limits.
///
/// `cache_dir` holds the [`FunctionCache`]. Every JavaScript pack contains the same JavaScript engine, whose machine
/// code that cache reuses.
pub(super) fn compile_here(component: &[u8], cache_dir: Option<&Path>, threads: Threads) -> Result<Code, LoadError> {
    let (_, outline) = check::check_contract(component)?;
    let functions = cache_dir.and_then(|directory| FunctionCache::open(directory, &outline)).map(Arc::new);
    let engine = engine::without_pool(threads, functions.clone().map(|functions| functions as _))?;
    let code = engine.precompile_component(component).map_err(compile_error)?;
    if code.len() > CODE_BYTES_MAX {
        return Err(LoadError(format!(
            "the compiled component has {} bytes (maximum {CODE_BYTES_MAX}): reduce its code and initial data",
            code.len()
        )));
    }
    if let Some(functions) = functions {
        // A failed write only makes the next compilation slower.
        let _ = functions.save();
    }
    Ok(Code(code))
}

fn compile_error(error: wasmtime::Error) -> LoadError {
    LoadError(format!("failed to compile component: {error:#}"))
}

/// Runs `work` on the blocking thread pool.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, LoadError> + Send + 'static,
) -> Result<T, GenerationError> {
    let result = env::spawn_blocking(work).await;
    Ok(result.map_err(|error| LoadError(format!("failed to load the component: {error}")))??)
}
