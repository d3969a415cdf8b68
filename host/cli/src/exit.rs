//! Command errors and their exit codes.

use std::ffi::c_int;
use std::io::{self, Write};

use forebay_store::{SqlError, StoreError};

use super::output::sanitize_multiline;

/// Exit code for usage errors, the same as clap's.
pub(super) const USAGE: u8 = 2;

/// Error returned by a command. The variant determines the exit code.
#[derive(Debug)]
pub(super) enum CliError {
    /// Any other failure.
    Failed(String),
    /// Invalid arguments or configuration.
    Usage(String),
    /// The object does not exist.
    NotFound(String),
    /// The command conflicts with the object's current state.
    Conflict(String),
    /// The host is unreachable.
    Unreachable(String),
    /// A comparison found a difference.
    Differs(String),
    /// The time to wait has passed.
    TimedOut(String),
    /// Stdout was closed (broken pipe). Treated as success.
    OutputClosed,
}

impl CliError {
    /// Returns the error message, which is empty for a broken pipe.
    pub(super) fn message(&self) -> &str {
        match self {
            CliError::Failed(message)
            | CliError::Usage(message)
            | CliError::NotFound(message)
            | CliError::Conflict(message)
            | CliError::Unreachable(message)
            | CliError::Differs(message)
            | CliError::TimedOut(message) => message,
            CliError::OutputClosed => "",
        }
    }

    /// Prints the message on standard error, and returns the exit code.
    pub(super) fn report(self) -> u8 {
        let (code, message) = match self {
            CliError::Failed(message) => (1, message),
            CliError::Usage(message) => (USAGE, message),
            CliError::NotFound(message) => (3, message),
            CliError::Conflict(message) => (4, message),
            CliError::Unreachable(message) => (5, message),
            CliError::Differs(message) => (6, message),
            CliError::TimedOut(message) => (7, message),
            CliError::OutputClosed => return 0,
        };
        let mut text = format!("forebay: {}", sanitize_multiline(&message));
        // The reason why a service has not started must show in `journalctl -p err`. systemd takes the prefix `<3>` as
        // the priority of an error.
        if forebay_server::telemetry::is_stderr_journal() {
            text = format!("<3>{}", text.replace('\n', "\n<3>"));
        }
        // If stderr is not writable, the exit code still reports the failure.
        let _ = writeln!(io::stderr(), "{text}");
        code
    }
}

/// Ends the process with this exit code, without running the destructors of C++ statics.
///
/// A host indexes its pending messages in RocksDB, on threads that may still be running after a forced shutdown or an
/// interrupted start. A normal exit would destroy RocksDB's global mutexes under them, and the process would abort
/// instead of reporting its code.
pub(super) fn exit_now(code: u8) -> ! {
    #[expect(unsafe_code, reason = "the standard library has no `_exit`")]
    unsafe extern "C" {
        safe fn _exit(code: c_int) -> !;
    }
    // A reader that has gone away is no reason for another code.
    let _ = io::stdout().flush();
    _exit(code.into())
}

impl From<io::Error> for CliError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => CliError::OutputClosed,
            _ => CliError::Failed(error.to_string()),
        }
    }
}

impl From<StoreError> for CliError {
    fn from(error: StoreError) -> Self {
        CliError::Failed(error.to_string())
    }
}

impl From<SqlError> for CliError {
    fn from(error: SqlError) -> Self {
        StoreError::from(error).into()
    }
}

impl From<anyhow::Error> for CliError {
    fn from(error: anyhow::Error) -> Self {
        // Include the whole context chain: the root cause alone lacks the file name.
        match error.downcast_ref::<io::Error>() {
            Some(cause) if cause.kind() == io::ErrorKind::BrokenPipe => CliError::OutputClosed,
            Some(_) | None => CliError::Failed(describe(&error)),
        }
    }
}

/// Joins an error with its causes, except those that the message before them already quotes.
fn describe(error: &anyhow::Error) -> String {
    let causes = error.chain().skip(1).map(ToString::to_string);
    causes.fold(error.to_string(), |text, cause| if text.ends_with(&cause) { text } else { format!("{text}: {cause}") })
}

#[cfg(test)]
mod tests {
    use anyhow::Context as _;

    use super::*;

    #[test]
    fn message_includes_context() {
        let missing = Err::<(), _>(io::Error::from(io::ErrorKind::NotFound)).context("nowhere/fixtures").unwrap_err();
        let CliError::Failed(message) = CliError::from(missing) else { panic!("expected a generic failure") };
        assert!(message.starts_with("nowhere/fixtures: "), "{message}");
    }

    #[test]
    fn quoted_cause_is_not_repeated() {
        let error = anyhow::anyhow!("the disk is full").context("failed to write: the disk is full").context("backup");
        assert_eq!(CliError::from(error).message(), "backup: failed to write: the disk is full");
    }

    #[test]
    fn broken_pipe_is_not_a_failure() {
        let closed = anyhow::Error::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert!(matches!(CliError::from(closed), CliError::OutputClosed));
    }
}
