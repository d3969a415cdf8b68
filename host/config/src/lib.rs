//! Configuration loading and validation.
//!
//! Settings come from a TOML file, environment variables and command-line flags, in increasing order of precedence.
//! Each key is declared once, as a struct field with its description, range and default. Validation, environment
//! variables and the reference all derive from the [`SCHEMA`] of those structs.
//!
//! Invariants:
//! - An unknown key is an error. An unknown `FOREBAY_*` variable is only a warning, because platforms inject such
//!   variables. Both suggest the closest known name.
//! - All problems are reported together, and no message includes a value that may be a secret.
//! - Only the CLI and `server` depend on this crate. Other crates define their own options structs.

mod admin;
mod document;
mod forward;
mod notifications;
mod objects;
mod operational_events;
mod reference;
mod sections;
mod sources;
#[cfg(test)]
mod tests;

pub use admin::{AdminConfig, TOKEN_BYTES_MIN};
pub use document::{Config, ConfigError, SCHEMA};
pub use forebay_publisher::StandIn;
pub use forebay_publisher::destinations::parse_destination_value;
pub use objects::{CheckpointsConfig, ObjectsConfig};
pub use reference::reference;
pub use sections::{
    FlowConfig, InboundConfig, IntakeConfig, LogConfig, LogFormat, MemoryConfig, PublishConfig, QuotaConfig,
    RetentionConfig, ShutdownConfig, StoreConfig, TimelineConfig,
};
pub use sources::{FlagOverride, Sources};
