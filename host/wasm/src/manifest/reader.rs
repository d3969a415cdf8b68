//! Validates the manifest's `[[readers]]` tables.
//!
//! A *reader* is an API from which the host fetches records by key before a flow runs. It combines the keys of many
//! events into one request, which the pack's code encodes and decodes.

use std::time::Duration;

use forebay_core::model::names::{DestinationName, ReaderName};
use forebay_core::model::pack::Reader;
use schemars::JsonSchema;
use serde::Deserialize;

use super::values::{Invalid, Parsed, default, unique};

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawReader {
    /// Name by which the guest refers to the reader.
    #[schemars(example = &"contacts")]
    pub(super) name: Parsed<ReaderName>,
    /// Destination to read from, sharing its base URL, credential and rate limits with steps and messages.
    #[schemars(example = &"crm")]
    pub(super) destination: Parsed<DestinationName>,
    /// Maximum keys per request.
    #[schemars(range(min = 1, max = 1_000), example = 100)]
    max_keys: u32,
    /// Maximum response size.
    #[serde(default = "default::<1_024>")]
    #[schemars(range(min = 1, max = 16_384))]
    response_kib: u32,
    /// Timeout for one request.
    #[schemars(range(min = 1, max = 300_000))]
    timeout_ms: Option<u64>,
    /// Client error statuses that the guest decodes, instead of the read failing.
    #[serde(default)]
    #[schemars(length(max = 16), inner(range(min = 400, max = 499)))]
    decoded_statuses: Vec<u16>,
}

impl RawReader {
    pub(super) fn check(self) -> Result<Reader, Invalid> {
        Ok(Reader {
            name: self.name.0,
            destination: self.destination.0,
            keys_max: self.max_keys,
            response_bytes_max: u64::from(self.response_kib) * 1_024,
            timeout: self.timeout_ms.map(Duration::from_millis),
            decoded_statuses: unique("decoded_statuses", self.decoded_statuses)?,
        })
    }
}
