//! Request and response types for verification and recorded reads.
//!
//! A *verification* executes completed runs again without side effects, and checks that each produces the recorded
//! output. Reads are recorded so that the run can be repeated with the same values.

use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::{PackName, ReaderName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::reading::{Reading, RecordedReads};
use macro_rules_attribute::apply;
use serde::de::Error as _;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Body, Outcome};

/// Request body of `POST /api/v1/events/verify`. Exactly one of `event` and `last` must be set.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VerifyRequest {
    /// The event to verify.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event: Option<EventId>,
    /// Number of most recent events to verify.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 10000)]
    pub last: Option<u32>,
    /// Restricts `last` to this pack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pack: Option<PackName>,
}

/// Result of a verification.
#[apply(response!)]
#[derive(Default)]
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
#[derive(Debug, Clone, PartialEq, Serialize, ToSchema)]
pub struct VerifiedRun {
    /// Event ID.
    pub event_id: EventId,
    /// Run ID.
    pub run_id: WorkItemId,
    /// Pack generation that executed the run.
    pub generation: GenerationNumber,
    /// Result of the comparison.
    #[serde(flatten)]
    pub result: RunComparison,
}

// The derived implementation would buffer the outcome, whose values could then not be read on their own.
impl<'de> Deserialize<'de> for VerifiedRun {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Fields {
            event_id: EventId,
            run_id: WorkItemId,
            generation: GenerationNumber,
            result: String,
            recorded_sha256: Option<String>,
            actual_sha256: Option<String>,
            actual: Option<Box<Outcome>>,
            reason: Option<String>,
        }
        let fields = Fields::deserialize(deserializer)?;
        let result = match fields.result.as_str() {
            "same" => RunComparison::Same,
            "differs" => RunComparison::Differs {
                recorded_sha256: fields.recorded_sha256.ok_or_else(|| D::Error::missing_field("recorded_sha256"))?,
                actual_sha256: fields.actual_sha256,
                actual: fields.actual.ok_or_else(|| D::Error::missing_field("actual"))?,
            },
            "unknown" => {
                RunComparison::Unknown { reason: fields.reason.ok_or_else(|| D::Error::missing_field("reason"))? }
            }
            other => return Err(D::Error::unknown_variant(other, &["same", "differs", "unknown"])),
        };
        Ok(Self { event_id: fields.event_id, run_id: fields.run_id, generation: fields.generation, result })
    }
}

/// Result of comparing a repeated run with the recorded output.
#[derive(Debug, Clone, PartialEq, Serialize, ToSchema)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum RunComparison {
    /// The outputs match.
    Same,
    /// The outputs differ.
    Differs {
        /// SHA-256 of the recorded output.
        recorded_sha256: String,
        /// SHA-256 of the new output, or null if the flow did not succeed.
        #[schema(required = true)]
        actual_sha256: Option<String>,
        /// The new outcome.
        actual: Box<Outcome>,
    },
    /// The run could not be compared.
    Unknown {
        /// Human-readable explanation.
        reason: String,
    },
}

/// Reads performed by a run.
#[apply(response!)]
pub struct Reads {
    /// Number of keys read.
    pub count: u32,
    /// Whether `records` has the reads. False if they were too large to record, and for a tenant's token.
    pub recorded: bool,
    /// Recorded reads, in execution order.
    pub records: Vec<ReadRecord>,
}

/// A recorded read.
#[apply(response!)]
pub struct ReadRecord {
    /// Reader name.
    pub reader: ReaderName,
    /// Requested key.
    pub key: String,
    /// Returned value, or null if the record does not exist.
    pub value: Option<Body>,
}

impl Reads {
    /// Converts recorded reads. Returns `None` if the run performed no reads.
    pub fn from_recorded(reads: &RecordedReads) -> Option<Self> {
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
            reader: reading.reader.clone(),
            key: reading.key.clone(),
            value: reading.value.as_ref().map(|value| Body::from_bytes(value)),
        }
    }
}
