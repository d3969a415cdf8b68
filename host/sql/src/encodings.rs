//! Column encodings of the domain types that are neither plain numbers nor [enum codes](crate::codes).
//!
//! A [`StepTag`], which marks a queued message as a step of a run, is packed into one integer. An [`AccountStamp`] and
//! [`Accounts`] are JSON, a [`StorageScope`] is its text, and a [`Gate`] is a small integer.

use forebay_core::model::account::{AccountStamp, Accounts};
use forebay_core::model::connection::{ConnectionNumber, StorageScope};
use forebay_core::model::destination_lane::Gate;
use forebay_core::model::step::StepTag;

use crate::error::{SqlError, corrupt};
use crate::row::Column;
use crate::values::Value;

/// Returns the value of `message.step`: the step's number, followed by three flag bits. A single column keeps the cost
/// low for messages that are not steps.
///
/// - 4: the message is the step's timer, and not its request.
/// - 2: the flow has seen a rate limit, so the tenant's other messages to the destination must wait for this one's due
///   time.
/// - 1: an attempt that may or may not have arrived is reported to the flow instead of being repeated.
pub fn encode_tag(tag: StepTag) -> i64 {
    (i64::from(tag.number) << 3)
        | (i64::from(tag.is_timer) << 2)
        | (i64::from(tag.throttles_lane) << 1)
        | i64::from(tag.report_uncertain)
}

impl Column for StepTag {
    type Stored<'r> = i64;

    fn from_stored(stored: i64) -> Result<Self, SqlError> {
        let number = u32::from_stored(stored >> 3)?;
        Ok(Self {
            number,
            is_timer: stored & 4 != 0,
            throttles_lane: stored & 2 != 0,
            report_uncertain: stored & 1 != 0,
        })
    }
}

impl Column for AccountStamp {
    type Stored<'r> = &'r str;

    fn from_stored(stored: &str) -> Result<Self, SqlError> {
        serde_json::from_str(stored).map_err(|error| corrupt("account stamp", error))
    }

    fn from_null() -> Result<Self, SqlError> {
        Ok(Self::default())
    }
}

impl Column for Accounts {
    type Stored<'r> = &'r str;

    fn from_stored(stored: &str) -> Result<Self, SqlError> {
        serde_json::from_str(stored).map_err(|error| corrupt("accounts", error))
    }

    fn from_null() -> Result<Self, SqlError> {
        Ok(Self::default())
    }
}

impl Column for StorageScope {
    type Stored<'r> = &'r str;

    fn from_stored(stored: &str) -> Result<Self, SqlError> {
        stored.parse().map_err(|error| corrupt("scope", error))
    }

    fn from_null() -> Result<Self, SqlError> {
        Ok(Self::Tenant)
    }
}

impl Column for ConnectionNumber {
    type Stored<'r> = i64;

    fn from_stored(stored: i64) -> Result<Self, SqlError> {
        u32::from_stored(stored).map(Self)
    }
}

const PAUSED: i64 = 1;
const CLOSED: i64 = 2;

impl Column for Gate {
    type Stored<'r> = i64;

    fn from_stored(stored: i64) -> Result<Self, SqlError> {
        // Only a gate that is not open has a row. An unknown value counts as closed, so that nothing is sent by
        // mistake.
        Ok(if stored == PAUSED { Gate::Paused } else { Gate::Closed })
    }
}

impl From<Gate> for Value {
    fn from(gate: Gate) -> Self {
        match gate {
            // An open gate has no row.
            Gate::Open => Value::Integer(0),
            Gate::Paused => Value::Integer(PAUSED),
            Gate::Closed => Value::Integer(CLOSED),
        }
    }
}
