//! On-disk format of compiled components: a SHA-256 digest followed by the serialized code.
//!
//! This module contains the host's only `unsafe` code. wasmtime maps deserialized bytes as machine code without
//! validating them. That is sound here because:
//! - [`Code`] is the complete output of a compilation by this program, in this process or in a child of it.
//! - Only the host writes artifacts, from such code. They cannot be uploaded.
//! - The cache directory is accessible only to the host's user (see `cache`).
//! - The digest covers the code and the cache key, so a truncated, corrupt or renamed file is detected.
//! - wasmtime rejects code compiled by another version or with different settings.

#![allow(unsafe_code, reason = "`Component::deserialize` is unsafe; see the module docs")]

use std::io::{self, Write};

use sha2::{Digest, Sha256};
use wasmtime::Engine;
use wasmtime::component::Component;

use super::{Code, compile_error};
use crate::LoadError;

pub(super) const DIGEST_BYTES: usize = 32;

impl Code {
    /// Loads the code into `engine`.
    ///
    /// # Errors
    ///
    /// Fails if the component does not fit a slot of the engine's instance pool.
    pub(crate) fn load(&self, engine: &Engine) -> Result<Component, LoadError> {
        // SAFETY: this is the unmodified output of `Engine::precompile_component`; see the module docs.
        unsafe { Component::deserialize(engine, &self.0) }.map_err(compile_error)
    }
}

/// Writes compiled code for storage under `key`.
pub(super) fn write(file: &mut impl Write, key: &str, code: &Code) -> io::Result<()> {
    file.write_all(&digest(key, &code.0))?;
    file.write_all(&code.0)
}

/// Why a cached artifact cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidArtifact {
    #[error("digest mismatch: the file is truncated or corrupt")]
    DigestMismatch,
    /// The file is intact, but wasmtime refuses its code.
    #[error("{0:#}")]
    Refused(wasmtime::Error),
}

/// Verifies and deserializes an artifact stored under `key`.
pub(super) fn decode(engine: &Engine, key: &str, bytes: &[u8]) -> Result<Component, InvalidArtifact> {
    let (stored_digest, code) = bytes.split_first_chunk::<DIGEST_BYTES>().ok_or(InvalidArtifact::DigestMismatch)?;
    if *stored_digest != digest(key, code) {
        return Err(InvalidArtifact::DigestMismatch);
    }
    // SAFETY: `code` is the unmodified output of `Engine::precompile_component`; see the module docs.
    unsafe { Component::deserialize(engine, code) }.map_err(InvalidArtifact::Refused)
}

fn digest(key: &str, code: &[u8]) -> [u8; DIGEST_BYTES] {
    Sha256::new().chain_update(key).chain_update([0]).chain_update(code).finalize().into()
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_parts_matter;

    use super::*;

    #[test]
    fn digest_binds_the_code_to_its_key() {
        assert_parts_matter(|[key, code]| digest(key, code.as_bytes()));
    }
}
