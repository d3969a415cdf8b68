//! Request and response types for verification and recorded reads.

use forebay_core::model::reading::{Reading, RecordedReads};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Body, Outcome, syntax};
use forebay_supervisor as supervise;

/// Request body of `POST /api/v1/events/verify`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VerifyRequest {
    /// Number of most recent events to verify.
    #[schema(minimum = 1, maximum = 10000)]
    pub last: u32,
    /// Restricts verification to this pack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<syntax::Name>)]
    pub pack: Option<String>,
}

/// Result of a verification.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Verification {
    /// Number of runs whose output matched.
    pub same: u64,
    /// Number of runs whose output differed.
    pub differing: u64,
    /// Number of runs that could not be compared.
    pub unknown: u64,
    /// Whether the time limit was reached, in which case the result may be partial.
    pub timed_out: bool,
    /// The most recent differing or unknown runs. Also includes matching runs when a single event is verified.
    pub runs: Vec<VerifiedRun>,
}

/// Verification result for a single run.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct VerifiedRun {
    /// Event ID.
    pub event_id: String,
    /// Work item ID.
    pub work_item_id: String,
    /// Pack generation that ran the work item.
    pub generation: u32,
    /// Result of the comparison: `same`, `differs` or `unknown`.
    pub result: String,
    /// Reason why the run could not be compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// SHA-256 of the recorded output, if the outputs differ.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recorded_sha256: Option<String>,
    /// SHA-256 of the re-run's output, if the outputs differ and the flow succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actual_sha256: Option<String>,
    /// Outcome of the re-run, if the outputs differ.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actual: Option<Outcome>,
}

/// Reads performed by a run.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Reads {
    /// Number of keys read.
    pub count: u32,
    /// Whether the reads were recorded. False if they were too large.
    pub recorded: bool,
    /// Recorded reads, in execution order.
    pub records: Vec<ReadRecord>,
}

/// A recorded read.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ReadRecord {
    /// Reader name.
    pub reader: String,
    /// Requested key.
    pub key: String,
    /// Returned value, or null if the record does not exist.
    #[schema(required = true)]
    pub value: Option<Body>,
}

impl Reads {
    /// Converts recorded reads. Returns `None` if the run performed no reads.
    pub(super) fn from_recorded(reads: &RecordedReads) -> Option<Self> {
        match reads {
            RecordedReads::Retained(readings) if readings.is_empty() => None,
            RecordedReads::Retained(readings) => Some(Self {
                count: u32::try_from(readings.len()).unwrap_or(u32::MAX),
                recorded: true,
                records: readings.iter().map(ReadRecord::from).collect(),
            }),
            RecordedReads::TooLarge { count, .. } => Some(Self { count: *count, recorded: false, records: Vec::new() }),
        }
    }
}

impl From<&Reading> for ReadRecord {
    fn from(reading: &Reading) -> Self {
        Self {
            reader: reading.reader.to_string(),
            key: reading.key.clone(),
            value: reading.value.as_ref().map(|value| Body::from_bytes(value)),
        }
    }
}

impl From<supervise::Verification> for Verification {
    fn from(verification: supervise::Verification) -> Self {
        Self {
            same: verification.same,
            differing: verification.differing,
            unknown: verification.unknown,
            timed_out: verification.timed_out,
            runs: verification.runs.into_iter().map(VerifiedRun::from).collect(),
        }
    }
}

impl From<supervise::VerifiedRun> for VerifiedRun {
    fn from(source: supervise::VerifiedRun) -> Self {
        let hex = |digest: &[u8; 32]| data_encoding::HEXLOWER.encode(digest);
        let run = Self {
            event_id: source.event.to_string(),
            work_item_id: source.work_item.to_string(),
            generation: source.generation.0,
            result: "same".to_owned(),
            reason: None,
            recorded_sha256: None,
            actual_sha256: None,
            actual: None,
        };
        match source.result {
            supervise::RunComparison::Same => run,
            supervise::RunComparison::Unknown { reason } => {
                Self { result: "unknown".to_owned(), reason: Some(reason), ..run }
            }
            supervise::RunComparison::Differs { recorded, actual } => Self {
                result: "differs".to_owned(),
                recorded_sha256: Some(hex(&recorded)),
                actual_sha256: actual.as_ref().ok().and_then(forebay_wasm::RunOutcome::digest).as_ref().map(hex),
                actual: Some((&actual).into()),
                ..run
            },
        }
    }
}
