//! Wrappers for the host's log, settings, clock and random numbers.
//!
//! The host's functions exist only in a *pack*, the connector as it is built for Wasm. A native unit test may still
//! call code that logs or reads a setting, so the public functions here have fallbacks.
//!
//! The host may run a flow again from the start, which is a *replay*. The flow must then take the same path, so its
//! clock and random numbers repeat their values.

use crate::bindings::forebay::connector as wire;
pub(crate) use wire::steps::{connection, emit, progress, state_limit, tag};
#[cfg(target_arch = "wasm32")]
pub(crate) use wire::{codecs::decode_text, steps::read_blob};

#[cfg(not(target_arch = "wasm32"))]
pub(crate) use crate::testing::native::{decode_text, read_blob};

/// Whether the host's functions exist.
const IS_PACK: bool = cfg!(target_arch = "wasm32");

/// Logging. Output beyond the manifest's limit is truncated and counted.
pub mod log {
    pub use ::log::Level;

    /// Writes a log line, which must not contain payloads or secrets.
    pub fn write(level: Level, message: &str) {
        if !super::IS_PACK {
            return eprintln!("{level}: {message}");
        }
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
        if super::IS_PACK { super::wire::config::get(name) } else { None }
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
    #[allow(clippy::disallowed_methods, reason = "only a native test reads the real clock")]
    pub fn now() -> Timestamp {
        if super::IS_PACK {
            // After the flow has returned, `step/linger.rs` moves its clock ahead of the host's, to see whether a
            // sleeping task would still do anything.
            Timestamp::from_millis(super::wire::clock::now()).max(crate::runtime::SKIPPED_TO.get())
        } else {
            std::time::SystemTime::now().into()
        }
    }
}

/// Random numbers that are the same on every attempt and replay.
///
/// Crates such as `rand` and `uuid` draw from [`secure_bytes`](random::secure_bytes).
pub mod random {
    use std::hash::{BuildHasher, RandomState};

    /// The most that the host returns at a time.
    const SECURE_BYTES_MAX: usize = 65_536;

    /// Returns the next 64 bits of a sequence that is seeded by the event.
    ///
    /// Use [`secure_bytes`] for secrets.
    pub fn next() -> u64 {
        if super::IS_PACK { super::wire::random::next() } else { RandomState::new().hash_one(0) }
    }

    /// Returns the next bytes of a sequence that is seeded by a stored secret of the run. Outsiders cannot predict it.
    pub fn secure_bytes(length: usize) -> Vec<u8> {
        if !super::IS_PACK {
            return (0..length).map(|_| next() as u8).collect();
        }
        let mut bytes = Vec::with_capacity(length);
        for start in (0..length).step_by(SECURE_BYTES_MAX) {
            bytes.extend(super::wire::random::secure_bytes((length - start).min(SECURE_BYTES_MAX) as u32));
        }
        bytes
    }
}
