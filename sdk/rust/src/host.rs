//! Host functions. In native tests, [`crate::testing::TestHost`] implements them.

#[cfg(target_arch = "wasm32")]
use crate::export::bindings::forebay::connector as wire;

/// Logging. Output beyond the manifest's limit is truncated and counted.
pub mod log {
    pub use level::Level;

    mod level {
        /// Severity of a log line.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Level {
            /// Very verbose diagnostics.
            Trace,
            /// Debugging information.
            Debug,
            /// Normal operation.
            Info,
            /// A potential problem.
            Warn,
            /// An error.
            Error,
        }
    }

    /// Writes a log line, which must not contain payloads or secrets.
    pub fn write(level: Level, message: &str) {
        #[cfg(target_arch = "wasm32")]
        super::wire::log::write(
            match level {
                Level::Trace => super::wire::log::Level::Trace,
                Level::Debug => super::wire::log::Level::Debug,
                Level::Info => super::wire::log::Level::Info,
                Level::Warn => super::wire::log::Level::Warn,
                Level::Error => super::wire::log::Level::Error,
            },
            message,
        );
        #[cfg(not(target_arch = "wasm32"))]
        crate::testing::log(level, message);
    }

    /// Writes a line at level `Info`.
    pub fn info(message: impl AsRef<str>) {
        write(Level::Info, message.as_ref());
    }

    /// Writes a line at level `Warn`.
    pub fn warn(message: impl AsRef<str>) {
        write(Level::Warn, message.as_ref());
    }

    /// Writes a line at level `Error`.
    pub fn error(message: impl AsRef<str>) {
        write(Level::Error, message.as_ref());
    }
}

/// The pack's settings, from the manifest or the operator's overrides for the tenant.
pub mod config {
    use std::fmt::Display;
    use std::str::FromStr;

    use crate::Failure;

    /// Returns the value of a setting, or `None` if it is not set.
    pub fn get(name: &str) -> Option<String> {
        #[cfg(target_arch = "wasm32")]
        return super::wire::config::get(name);
        #[cfg(not(target_arch = "wasm32"))]
        crate::testing::setting(name)
    }

    /// Parses a setting, or returns `default` if it is not set.
    ///
    /// # Errors
    ///
    /// Returns [`Failure::Other`] if the value cannot be parsed.
    pub fn parse_or<T: FromStr<Err: Display>>(name: &str, default: T) -> Result<T, Failure> {
        match get(name) {
            None => Ok(default),
            Some(text) => text.parse().map_err(|error| Failure::Other(format!("invalid setting `{name}`: {error}"))),
        }
    }
}

/// A deterministic clock that advances only at steps.
pub mod clock {
    use crate::Timestamp;

    /// Returns the event's admission time or the timer's due time, and after a step, the time at which it finished.
    /// It never goes backwards.
    pub fn now() -> Timestamp {
        #[cfg(target_arch = "wasm32")]
        return Timestamp::from_millis(super::wire::clock::now());
        #[cfg(not(target_arch = "wasm32"))]
        crate::testing::now()
    }
}

/// Deterministic random numbers, seeded by the event and the pack generation.
///
/// Every attempt gets the same sequence. It is predictable, so do not use it for secrets.
pub mod random {
    /// Returns the next 64 random bits.
    pub fn next() -> u64 {
        #[cfg(target_arch = "wasm32")]
        return super::wire::random::next();
        #[cfg(not(target_arch = "wasm32"))]
        crate::testing::random()
    }
}
