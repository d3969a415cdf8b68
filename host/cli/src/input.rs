//! Reads the files that arguments name.

use std::io::Read;
use std::path::Path;

use super::exit::CliError;

/// Reads a file, or standard input if `path` is `-`.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, CliError> {
    let mut input = Vec::new();
    let result = if path == Path::new("-") {
        std::io::stdin().read_to_end(&mut input).map(|_| input)
    } else {
        std::fs::read(path)
    };
    result.map_err(|error| CliError::Usage(format!("failed to read {}: {error}", path.display())))
}
