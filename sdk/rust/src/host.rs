//! Host functions. In native tests, [`crate::testing::TestHost`] implements them.

#[cfg(target_arch = "wasm32")]
use crate::export::bindings::forebay::connector as wire;
#[cfg(target_arch = "wasm32")]
pub(crate) use crate::export::bindings::forebay::connector::{
    codecs::decode_text,
    steps::{read_blob, state_limit, tag},
};
#[cfg(not(target_arch = "wasm32"))]
pub(crate) use crate::testing::{decode_text, read_blob, state_limit, tag};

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

/// A clock that advances only while the flow waits.
pub mod clock {
    use crate::Timestamp;

    /// Returns the time at which the flow began or last stopped waiting. A replay sees the same time, and it never goes
    /// backwards. The event has its own [time of arrival](crate::Event::received_at).
    pub fn now() -> Timestamp {
        #[cfg(target_arch = "wasm32")]
        return Timestamp::from_millis(super::wire::clock::now());
        #[cfg(not(target_arch = "wasm32"))]
        crate::testing::now()
    }
}

/// Random numbers that are the same on every attempt and replay.
///
/// With the SDK's `getrandom` feature, [`secure_bytes`](random::secure_bytes) also backs crates such as `rand` and `uuid`.
pub mod random {
    /// The most that the host returns at a time.
    const SECURE_BYTES_MAX: usize = 65_536;

    /// Returns the next 64 bits of a sequence that is seeded by the event.
    ///
    /// Use [`secure_bytes`] for secrets.
    pub fn next() -> u64 {
        #[cfg(target_arch = "wasm32")]
        return super::wire::random::next();
        #[cfg(not(target_arch = "wasm32"))]
        crate::testing::random()
    }

    /// Returns the next bytes of a sequence that is seeded by a stored secret of the run. Outsiders cannot predict it.
    pub fn secure_bytes(length: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(length);
        for start in (0..length).step_by(SECURE_BYTES_MAX) {
            let count = (length - start).min(SECURE_BYTES_MAX) as u32;
            #[cfg(target_arch = "wasm32")]
            bytes.extend(super::wire::random::secure_bytes(count));
            #[cfg(not(target_arch = "wasm32"))]
            bytes.extend((0..count).map(|_| crate::testing::random() as u8));
        }
        bytes
    }
}

/// Backends for `getrandom`. They are behind a feature because they keep the `random` import even if nothing calls them.
#[cfg(all(feature = "getrandom", target_arch = "wasm32"))]
mod getrandom_backends {
    use super::random::secure_bytes;

    /// Serves versions 0.3 and 0.4, for which `forebay pack build` selects the custom backend.
    #[unsafe(no_mangle)]
    unsafe extern "Rust" fn __getrandom_v03_custom(buffer: *mut u8, length: usize) -> Result<(), getrandom::Error> {
        // SAFETY: `getrandom` passes a buffer that is valid for `length` bytes of writes.
        unsafe { buffer.copy_from_nonoverlapping(secure_bytes(length).as_ptr(), length) };
        Ok(())
    }

    fn fill(buffer: &mut [u8]) -> Result<(), getrandom02::Error> {
        buffer.copy_from_slice(&secure_bytes(buffer.len()));
        Ok(())
    }

    getrandom02::register_custom_getrandom!(fill);
}
