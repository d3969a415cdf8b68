//! The values of MySQL's binary protocol, for SQL destinations: encodes a statement's parameters, and converts the
//! columns of its result to the JSON that the flow receives.
//!
//! The constants are the protocol's type codes, `MYSQL_TYPE_*`.

use bytes::{Buf as _, Bytes};
use data_encoding::BASE64;
use forebay_core::model::sql::ValueType;
use serde_json::value::RawValue;

use super::inference::Conversion;
use super::packets::{Error, put_string, take_bytes, take_string};
use crate::destination::CallError;
use crate::destination::values::{Bound, decimal_digits, float_json, quote};

const OLD_DECIMAL: u8 = 0;
const TINY: u8 = 1;
const SHORT: u8 = 2;
const LONG: u8 = 3;
const FLOAT: u8 = 4;
const DOUBLE: u8 = 5;
const TIMESTAMP: u8 = 7;
const LONGLONG: u8 = 8;
const INT24: u8 = 9;
const DATE: u8 = 10;
const TIME: u8 = 11;
const DATETIME: u8 = 12;
const YEAR: u8 = 13;
const VARCHAR: u8 = 15;
const BIT: u8 = 16;
const JSON: u8 = 245;
const DECIMAL: u8 = 246;
/// The types from this one to [`STRING`] are all strings.
const ENUM: u8 = 247;
const BLOB: u8 = 252;
const VAR_STRING: u8 = 253;
const STRING: u8 = 254;
const GEOMETRY: u8 = 255;

const BINARY_COLLATION: u16 = 63;
const UNSIGNED_COLUMN: u16 = 0x20;
const UNSIGNED_PARAMETER: u8 = 0x80;

/// Describes a column of a result, or a parameter.
pub(super) struct Column {
    pub(super) name: String,
    kind: u8,
    is_unsigned: bool,
    is_binary: bool,
}

impl Column {
    pub(super) fn parse(mut payload: Bytes) -> Result<Self, Error> {
        // The catalog, the schema, and the table's alias and name.
        for _ in 0..4 {
            take_string(&mut payload)?;
        }
        let alias = take_string(&mut payload)?;
        let name = take_string(&mut payload)?;
        let name = String::from_utf8_lossy(if alias.is_empty() { &name } else { &alias }).into_owned();
        let _length_of_the_rest = take_bytes(&mut payload, 1)?;
        let is_binary = payload.try_get_u16_le()? == BINARY_COLLATION;
        let _width = payload.try_get_u32_le()?;
        let kind = payload.try_get_u8()?;
        Ok(Self { name, kind, is_unsigned: payload.try_get_u16_le()? & UNSIGNED_COLUMN != 0, is_binary })
    }

    /// Returns the size of the column's values, unless each starts with its own.
    pub(super) fn fixed_bytes(&self) -> Option<usize> {
        match self.kind {
            TINY => Some(1),
            SHORT | YEAR => Some(2),
            LONG | INT24 | FLOAT => Some(4),
            LONGLONG | DOUBLE => Some(8),
            _ => None,
        }
    }

    /// Returns the type to which the server would silently convert a string that is bound to this parameter. The caller
    /// refuses strings that are not of that type, since MySQL would take `7-up` for 7.
    pub(super) fn conversion(&self) -> Option<Conversion> {
        match self.kind {
            DATE | TIME | DATETIME | TIMESTAMP | YEAR => Some(Conversion::Temporal),
            BIT => Some(Conversion::Known(ValueType::Integer)),
            _ => self.numeric_type().map(Conversion::Known),
        }
    }

    /// Returns the form of the column's values, if they are numbers.
    fn numeric_type(&self) -> Option<ValueType> {
        match self.kind {
            TINY | SHORT | INT24 | LONG | LONGLONG | YEAR => Some(ValueType::Integer),
            OLD_DECIMAL | DECIMAL | FLOAT | DOUBLE => Some(ValueType::Decimal),
            _ => None,
        }
    }

    /// Returns the JSON for a value. The protocol tells neither a boolean from a small integer, nor MariaDB's JSON from
    /// text, so those have to be `declared`.
    pub(super) fn to_json(&self, raw: Option<&[u8]>, declared: Option<ValueType>) -> Result<String, CallError> {
        let Some(raw) = raw else { return Ok("null".to_owned()) };
        // If only this value is at fault, the flow's call is refused. If the column's whole type is unsupported, the
        // call waits for an operator to correct the statement.
        self.convert(raw, declared).ok_or_else(|| match self.kind {
            // Such as the date 0000-00-00, or a text that is not JSON.
            DATE | DATETIME | TIMESTAMP | VARCHAR | JSON | ENUM..=STRING => CallError::unreadable_value(&self.name),
            TIME => CallError::unreadable(&self.name, "TIME"),
            GEOMETRY => CallError::unreadable(&self.name, "GEOMETRY"),
            other => CallError::unreadable(&self.name, &other.to_string()),
        })
    }

    fn convert(&self, raw: &[u8], declared: Option<ValueType>) -> Option<String> {
        Some(match (self.kind, self.integer(raw)) {
            (_, Some(number @ 0..=1)) if declared == Some(ValueType::Boolean) => (number == 1).to_string(),
            (_, Some(number)) => number.to_string(),
            (FLOAT, _) => float_json(f32::from_le_bytes(raw.try_into().ok()?)),
            (DOUBLE, _) => float_json(f64::from_le_bytes(raw.try_into().ok()?)),
            (OLD_DECIMAL | DECIMAL, _) => quote(str::from_utf8(raw).ok()?),
            (DATE, _) => quote(&date_time(raw)?.date().to_string()),
            (DATETIME | TIMESTAMP, _) => quote(&format!("{}Z", date_time(raw)?)),
            (kind, _) if kind == JSON || declared == Some(ValueType::Json) => {
                serde_json::from_slice::<&RawValue>(raw).ok()?.to_string()
            }
            (VARCHAR | ENUM..=STRING, _) if self.is_binary => quote(&BASE64.encode(raw)),
            (VARCHAR | ENUM..=STRING, _) => quote(str::from_utf8(raw).ok()?),
            _ => return None,
        })
    }

    fn integer(&self, mut raw: &[u8]) -> Option<i128> {
        let bytes = raw.len();
        if self.kind == BIT && bytes <= 8 {
            return Some(raw.get_uint(bytes).into());
        }
        if self.numeric_type() != Some(ValueType::Integer) {
            return None;
        }
        Some(if self.is_unsigned { raw.get_uint_le(bytes).into() } else { raw.get_int_le(bytes).into() })
    }
}

/// Decodes the binary form of a date or time, which omits the trailing parts that are zero.
fn date_time(raw: &[u8]) -> Option<jiff::civil::DateTime> {
    let mut padded = [0; 11];
    padded.get_mut(..raw.len())?.copy_from_slice(raw);
    let [year_low, year_high, month, day, hour, minute, second, micros @ ..] = padded;
    let [month, day, hour, minute, second] = [month, day, hour, minute, second].map(u8::cast_signed);
    let nanos = i32::from_le_bytes(micros).checked_mul(1_000)?;
    jiff::civil::DateTime::new(i16::from_le_bytes([year_low, year_high]), month, day, hour, minute, second, nanos).ok()
}

/// Returns a value of the type `kind` if it is within the range of MySQL's types.
pub(super) fn check_range(value: Bound, kind: ValueType) -> Result<Bound, &'static str> {
    match value {
        // The statement casts a decimal parameter to `DECIMAL(65, 30)`, which leaves 35 digits before the point. It
        // rounds to 30 places, which is as many as a column of MySQL can have.
        Bound::Text(text) if kind == ValueType::Decimal && !matches!(decimal_digits(&text), Some((..=35, _))) => {
            Err("a decimal with at most 35 digits before the point")
        }
        Bound::Integer(number) if i64::try_from(number).is_err() && u64::try_from(number).is_err() => {
            Err("an integer of at most 64 bits")
        }
        value => Ok(value),
    }
}

/// Appends the part of an execution that has the parameters. Their integers must fit in 64 bits.
pub(super) fn encode_parameters(payload: &mut Vec<u8>, values: &[Bound]) {
    if values.is_empty() {
        return;
    }
    let mut nulls = vec![0_u8; values.len().div_ceil(8)];
    // The first byte says that types follow.
    let mut types = vec![1];
    let mut data = Vec::new();
    for (index, value) in values.iter().enumerate() {
        let kind = match value {
            Bound::Null => {
                nulls[index / 8] |= 1 << (index % 8);
                VAR_STRING
            }
            // The session's time zone is UTC.
            Bound::Text(text) | Bound::Timestamp(text) => {
                put_string(&mut data, text.as_bytes());
                VAR_STRING
            }
            Bound::Bytes(bytes) => {
                put_string(&mut data, bytes);
                BLOB
            }
            Bound::Integer(number) => {
                data.extend_from_slice(&number.to_le_bytes()[..8]);
                LONGLONG
            }
            Bound::Float(number) => {
                data.extend_from_slice(&number.to_le_bytes());
                DOUBLE
            }
            Bound::Boolean(value) => {
                data.push(u8::from(*value));
                TINY
            }
        };
        let is_unsigned = matches!(value, Bound::Integer(number) if *number > i128::from(i64::MAX));
        types.extend([kind, if is_unsigned { UNSIGNED_PARAMETER } else { 0 }]);
    }
    payload.extend(nulls.into_iter().chain(types));
    payload.append(&mut data);
}
