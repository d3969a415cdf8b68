//! On-disk cache of compiled components, one file per component.
//!
//! Invariants:
//! - The directory belongs to the host's user, has mode 0700 and is accessed through a `cap_std` handle.
//! - Writes are atomic: a temporary file is synced and then renamed.
//! - Any file may be deleted at the cost of a recompilation.

use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use cap_std::ambient_authority;
use cap_std::fs::Dir;
use data_encoding::HEXLOWER;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use wasmtime::Engine;
use wasmtime::component::Component;

use super::{CODE_BYTES_MAX, Code, artifact, functions};
use crate::{LoadError, engine};

/// This many of the most recently used artifacts are always kept.
const ENTRIES_MIN: usize = 64;
/// Further ones are kept up to this total size, so that a host with many packs does not compile one whenever it has work.
const CACHE_BYTES_MAX: u64 = 4 << 30;
/// They must also have been used this shortly before the newest one.
const UNUSED_MAX: Duration = Duration::from_secs(30 * 86_400);
const ARTIFACT_BYTES_MAX: u64 = (artifact::DIGEST_BYTES + CODE_BYTES_MAX) as u64;
const SUFFIX: &str = ".compiled";

/// Cache of compiled components for one engine configuration.
pub(super) struct ArtifactCache {
    directory: Dir,
    compatibility_hash: u64,
    env: Env,
}

impl ArtifactCache {
    /// Opens the cache directory, creating it if necessary, and restricts it to the current user.
    pub(super) fn open(path: &Path, engine: &Engine, env: Env) -> Result<Self, LoadError> {
        let open_error =
            |error: io::Error| LoadError(format!("failed to open compilation cache {}: {error}", path.display()));
        std::fs::create_dir_all(path).map_err(open_error)?;
        // This doubles as an ownership check: `chmod` fails on another user's directory.
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700)).map_err(open_error)?;
        let directory = Dir::open_ambient_dir(path, ambient_authority()).map_err(open_error)?;
        Ok(Self { directory, compatibility_hash: engine::compatibility_hash(engine), env })
    }

    /// Returns the file name for the component with this SHA-256 digest. The name includes the engine's hash, so that
    /// code from another version or configuration of wasmtime is never looked up.
    fn key(&self, digest: &[u8; 32]) -> String {
        format!("{}-{:016x}{SUFFIX}", HEXLOWER.encode(digest), self.compatibility_hash)
    }

    pub(super) fn contains(&self, digest: &[u8; 32]) -> bool {
        self.directory.exists(self.key(digest))
    }

    pub(super) fn get(&self, engine: &Engine, digest: &[u8; 32]) -> Option<Component> {
        let key = &self.key(digest);
        let mut bytes = Vec::new();
        let file = self.directory.open(key).ok()?.into_std();
        // The time only orders evictions, so failing to set it does no harm.
        let _ = file.set_modified(UNIX_EPOCH + self.env.now().since(Timestamp::default()));
        if let Err(error) = file.take(ARTIFACT_BYTES_MAX).read_to_end(&mut bytes) {
            tracing::warn!(%error, "failed to read cached artifact; recompiling");
            return None;
        }
        let decoded = artifact::decode(engine, key, &bytes);
        decoded.inspect_err(|error| tracing::warn!(%error, "cached artifact is invalid; recompiling")).ok()
    }

    pub(super) fn put(&self, digest: &[u8; 32], code: &Code) -> io::Result<()> {
        let key = &self.key(digest);
        let temp_name = format!("{}.writing", HEXLOWER.encode(&self.env.id_entropy()));
        let result = self.directory.create(&temp_name).and_then(|mut file| {
            artifact::write(&mut file, key, code)?;
            file.sync_all()?;
            self.directory.rename(&temp_name, &self.directory, key)
        });
        if result.is_err() {
            let _ = self.directory.remove_file(&temp_name);
        }
        result.and_then(|()| self.prune())
    }

    /// Evicts the least recently used entries.
    fn prune(&self) -> io::Result<()> {
        let mut entries = Vec::new();
        for entry in self.directory.entries()? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            entries.push((metadata.modified()?, entry.file_name(), metadata.len()));
        }
        entries.sort();
        // Keep the newest cache of the JavaScript engine's functions (see `functions`). It looks unused because it is
        // rarely written, but every compilation of a JavaScript pack needs it.
        let has_functions = |name| Path::new(name).extension().is_some_and(|found| found == functions::EXTENSION);
        if let Some(newest) = entries.iter().rposition(|(_, name, _)| has_functions(name)) {
            entries.remove(newest);
        }
        let Some(&(newest, ..)) = entries.last() else { return Ok(()) };
        let mut total = 0;
        for (index, (used_at, name, bytes)) in entries.iter().rev().enumerate() {
            total += bytes;
            if index >= ENTRIES_MIN && (total > CACHE_BYTES_MAX || *used_at + UNUSED_MAX < newest) {
                self.directory.remove_file(name)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_distinct;

    use super::*;

    #[test]
    fn key_depends_on_the_component_and_the_engine() {
        assert_distinct(&[(0, 0), (1, 0), (0, 1)].map(|(digest, compatibility_hash)| {
            let directory = Dir::open_ambient_dir(".", ambient_authority()).unwrap();
            ArtifactCache { directory, compatibility_hash, env: Env::system() }.key(&[digest; 32])
        }));
    }
}
