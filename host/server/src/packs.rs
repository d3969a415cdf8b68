//! Loads the pack files passed at startup.

use std::path::Path;

use forebay_core::health::Finding;
use forebay_wasm::{PackFile, read_pack_file};

/// Reads and validates a pack file.
pub(super) fn read(path: &Path) -> Result<PackFile, Finding> {
    let invalid = |reason: String| {
        Finding::critical("pack", format_args!("{}: {reason}", path.display()))
            .with_remedy("rebuild it with `forebay pack build`, or pass another file")
    };
    let bytes = read_pack_file(path).map_err(|error| invalid(format!("failed to read pack: {error}")))?;
    PackFile::parse(&bytes).map_err(|error| invalid(error.to_string()))
}
