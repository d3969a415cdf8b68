//! Loads the pack files passed at startup.

use std::path::{Path, PathBuf};

use forebay_wasm::{PackFile, read_pack_file};

use super::StartError;

/// Reads and validates each pack file, stopping at the first error.
pub(super) fn read(paths: &[PathBuf]) -> Result<Vec<PackFile>, StartError> {
    paths.iter().map(|path| read_one(path)).collect()
}

fn read_one(path: &Path) -> Result<PackFile, StartError> {
    let pack_error = |reason: String| StartError::Pack { path: path.to_owned(), reason };
    let bytes = read_pack_file(path).map_err(|error| pack_error(format!("failed to read pack: {error}")))?;
    PackFile::parse(&bytes).map_err(|error| pack_error(error.to_string()))
}
