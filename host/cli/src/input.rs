//! Reads the files that arguments name, and parses the arguments that several commands share.

use std::io::Read;
use std::path::Path;

use forebay_core::encoding;
use serde::de::IgnoredAny;
use serde_json::Value;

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

/// The reason why a file is not JSON.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotJson {
    #[error(transparent)]
    Encoding(#[from] encoding::DecodeError),
    #[error(transparent)]
    Syntax(#[from] serde_json::Error),
}

/// Decodes `bytes`, and returns them if they are JSON.
pub(super) fn json_text(bytes: &[u8]) -> Result<String, NotJson> {
    let text = encoding::decode(bytes)?;
    let Err(error) = serde_json::from_str::<IgnoredAny>(&text) else { return Ok(text.into_owned()) };
    // Skipping over a value accepts numbers of any size, but only the full parser names a trailing comma.
    let full = serde_json::from_str::<Value>(&text).err();
    let is_same = |full: &serde_json::Error| (full.line(), full.column()) >= (error.line(), error.column());
    Err(full.filter(is_same).unwrap_or(error).into())
}

/// Parses the value of `--header`.
pub(super) fn parse_header(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once(':').ok_or("expected NAME:VALUE")?;
    Ok((name.to_owned(), value.trim().to_owned()))
}
