//! Reads the files that arguments name, and parses the arguments that several commands share.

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

/// Parses the value of `--header`.
pub(super) fn parse_header(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once(':').ok_or("expected NAME:VALUE")?;
    Ok((name.to_owned(), value.trim().to_owned()))
}
