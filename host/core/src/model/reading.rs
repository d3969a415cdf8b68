//! Requests and results of batch reads.
//!
//! Before a flow runs, its pack can name the keys that it needs from a reader. The host fetches them and passes the
//! results to the flow. It also stores them with the run, so that an operator can *verify* it later: execute it again
//! with the same inputs, and compare the output.

use bytes::Bytes;

use super::names::ReaderName;

/// Keys that an event requests from one reader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestedRead {
    /// A reader declared in the manifest.
    pub reader: ReaderName,
    /// Keys to look up, without duplicates.
    pub keys: Vec<String>,
}

/// Result of looking up one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reading {
    /// Reader that performed the lookup.
    pub reader: ReaderName,
    /// Requested key.
    pub key: String,
    /// The record, or `None` if it does not exist.
    pub value: Option<Bytes>,
}

/// Record of a successful run, used to rerun it and compare the output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunRecord {
    /// Hash of the run's output.
    pub output_digest: [u8; 32],
    /// Batch-read results passed to the run.
    pub reads: RecordedReads,
}

impl RunRecord {
    /// Returns the record of a run that finished without an output of its flow, such as that of a timer which had been
    /// replaced. It is not stored.
    pub fn empty() -> Self {
        Self { output_digest: [0; 32], reads: RecordedReads::NONE }
    }
}

/// Batch-read results stored with a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordedReads {
    /// All results, in the order passed to `run`. Empty if nothing was read.
    Retained(Vec<Reading>),
    /// The results exceeded [`RECORDED_BYTES_MAX`] and were not stored.
    TooLarge {
        /// Number of records.
        count: u32,
        /// Total size in bytes.
        bytes: u64,
    },
}

/// Maximum total size of the keys and records stored per run, in bytes.
pub const RECORDED_BYTES_MAX: u64 = 256 * 1024;

fn stored_bytes(reading: &Reading) -> u64 {
    let value = reading.value.as_ref().map_or(0, Bytes::len);
    (reading.reader.as_str().len() + reading.key.len() + value) as u64
}

impl RecordedReads {
    /// Nothing was read.
    pub const NONE: RecordedReads = RecordedReads::Retained(Vec::new());

    /// Retains `readings`, or only their count and size if they exceed [`RECORDED_BYTES_MAX`].
    pub fn new(readings: Vec<Reading>) -> Self {
        let bytes: u64 = readings.iter().map(stored_bytes).sum();
        if bytes <= RECORDED_BYTES_MAX {
            return RecordedReads::Retained(readings);
        }
        RecordedReads::TooLarge { count: u32::try_from(readings.len()).unwrap_or(u32::MAX), bytes }
    }
}
