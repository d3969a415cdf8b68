//! Prints clap's help and errors without echoing credentials.
//!
//! Clap quotes any argument that it rejects, even one from a hidden environment variable. A credential can also be
//! passed in the wrong position, so redaction depends on the value and not on the option.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use forebay_core::model::redact::may_be_credential;

use super::exit;

/// Prints `error` and returns the exit code.
pub(super) fn report(error: &clap::Error) -> ExitCode {
    let rejected = error.get(match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        _ => ContextKind::InvalidValue,
    });
    // Ignore a broken pipe.
    let _ = match rejected {
        Some(ContextValue::String(value)) if may_be_credential(value) || is_padded_base64(value) => {
            io::stderr().write_all(error.to_string().replace(value, "<redacted>").as_bytes())
        }
        _ => error.print(),
    };
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(exit::USAGE))
}

/// Returns `true` if `text` looks more like base64 with padding than like a lowercase key with an empty value.
pub(super) fn is_padded_base64(text: &str) -> bool {
    let data = text.trim_end_matches('=');
    let has_capital = data.bytes().any(|byte| byte.is_ascii_uppercase());
    !data.is_empty() && !data.contains('=') && (text.ends_with("==") || (text.ends_with('=') && has_capital))
}

/// An argument does not have the form `KEY=VALUE`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected KEY=VALUE")]
pub(super) struct NotAPair;

/// Parses a `KEY=VALUE` argument.
pub(super) fn parse_pair(text: &str) -> Result<(String, String), NotAPair> {
    text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or(NotAPair)
}
