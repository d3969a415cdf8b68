//! Adapters for keys with a unit suffix, used as `#[serde(rename = "deadline_ms", with = "Millis")]`.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serializer};

/// Bytes per KiB.
pub const KIB: usize = 1_024;
/// Bytes per MiB.
pub const MIB: usize = 1_024 * KIB;

macro_rules! unit {
    ($doc:literal, $name:ident, $type:ty, $from_count:expr, $to_count:expr) => {
        #[doc = $doc]
        #[derive(JsonSchema)]
        #[schemars(with = "u64")]
        pub struct $name;

        impl $name {
            /// Writes the value as a number of units.
            ///
            /// # Errors
            ///
            /// Fails if the serializer does.
            pub fn serialize<S: Serializer>(value: &$type, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_u64($to_count(value) as u64)
            }

            /// Reads a number of units.
            ///
            /// # Errors
            ///
            /// Fails if the value is not an integer in the range of the count.
            pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<$type, D::Error> {
                Deserialize::deserialize(deserializer).map($from_count)
            }
        }
    };
}

unit!("A duration in milliseconds.", Millis, Duration, Duration::from_millis, Duration::as_millis);
unit!("A duration in seconds.", Seconds, Duration, Duration::from_secs, Duration::as_secs);
unit!("A size in KiB.", Kib, usize, |count| KIB.saturating_mul(count), |bytes: &usize| bytes / KIB);
unit!("A size in MiB.", Mib, usize, |count| MIB.saturating_mul(count), |bytes: &usize| bytes / MIB);
