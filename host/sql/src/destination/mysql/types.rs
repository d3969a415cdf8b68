//! The values of MySQL's binary protocol, for SQL destinations: encodes a statement's parameters, and converts the
//! columns of its result to the JSON that the flow receives.

use bytes::Buf as _;
use data_encoding::BASE64;
use forebay_core::model::sql::ValueType;
use mysql_common::Value;
use mysql_common::constants::ColumnType::{self, *};
use mysql_common::io::BufMutExt as _;
use mysql_common::packets::Column;
use serde_json::value::RawValue;

use crate::destination::CallError;
use crate::destination::values::{Bound, decimal_digits, float_json, quote};

const BINARY_COLLATION: u16 = 63;
const UNSIGNED_PARAMETER: u8 = 0x80;

/// What the server would make of a string.
#[derive(Clone, Copy)]
pub(in crate::destination) enum Conversion {
    /// A type whose spellings the host knows.
    Known(ValueType),
    /// A date, a time or a year. Only the server knows its spellings, such as `2020-1-1` and `20200101`.
    Temporal,
}

/// Returns the alias of a column, or else its name.
pub(super) fn column_name(column: &Column) -> &str {
    let name = if column.name_ref().is_empty() { column.org_name_ref() } else { column.name_ref() };
    str::from_utf8(name).unwrap_or("\u{fffd}")
}

/// Returns the type to which the server would silently convert a string that is bound to `parameter`. The caller
/// refuses strings that are not of that type, since MySQL would take `7-up` for 7.
pub(super) fn conversion(parameter: &Column) -> Option<Conversion> {
    match parameter.column_type() {
        MYSQL_TYPE_DATE | MYSQL_TYPE_TIME | MYSQL_TYPE_DATETIME | MYSQL_TYPE_TIMESTAMP | MYSQL_TYPE_YEAR => {
            Some(Conversion::Temporal)
        }
        MYSQL_TYPE_DECIMAL | MYSQL_TYPE_NEWDECIMAL | MYSQL_TYPE_FLOAT | MYSQL_TYPE_DOUBLE => {
            Some(Conversion::Known(ValueType::Decimal))
        }
        kind if kind == MYSQL_TYPE_BIT || kind.is_numeric_type() => Some(Conversion::Known(ValueType::Integer)),
        _ => None,
    }
}

/// Returns the JSON for a value. The protocol tells neither a boolean from a small integer, nor MariaDB's JSON from
/// text, so those have to be `declared`.
pub(super) fn to_json(column: &Column, value: &Value, declared: Option<ValueType>) -> Result<String, CallError> {
    let name = column_name(column);
    // If only this value is at fault, the flow's call is refused. If the column's whole type is unsupported, the call
    // waits for an operator to correct the statement.
    convert(column, value, declared).ok_or_else(|| match column.column_type() {
        // Such as the date 0000-00-00, or a text that is not JSON.
        MYSQL_TYPE_DATE | MYSQL_TYPE_DATETIME | MYSQL_TYPE_TIMESTAMP | MYSQL_TYPE_JSON => {
            CallError::unreadable_value(name)
        }
        kind if is_string(kind) => CallError::unreadable_value(name),
        MYSQL_TYPE_TIME => CallError::unreadable(name, "TIME"),
        MYSQL_TYPE_GEOMETRY => CallError::unreadable(name, "GEOMETRY"),
        other => CallError::unreadable(name, &u8::from(other).to_string()),
    })
}

fn convert(column: &Column, value: &Value, declared: Option<ValueType>) -> Option<String> {
    let integer = |number: i128| match number {
        0 | 1 if declared == Some(ValueType::Boolean) => (number == 1).to_string(),
        _ => number.to_string(),
    };
    Some(match (column.column_type(), value) {
        (_, Value::NULL) => "null".to_owned(),
        (_, &Value::Int(number)) => integer(number.into()),
        (_, &Value::UInt(number)) => integer(number.into()),
        (MYSQL_TYPE_BIT, Value::Bytes(bits)) => integer(bits.as_slice().try_get_uint(bits.len().min(8)).ok()?.into()),
        (_, &Value::Float(number)) => float_json(number),
        (_, &Value::Double(number)) => float_json(number),
        (MYSQL_TYPE_DECIMAL | MYSQL_TYPE_NEWDECIMAL, Value::Bytes(text)) => quote(str::from_utf8(text).ok()?),
        (kind, &Value::Date(year, month, day, hour, minute, second, micros)) => {
            let [month, day, hour, minute, second] = [month, day, hour, minute, second].map(u8::cast_signed);
            let nanos = micros.cast_signed().checked_mul(1_000)?;
            let time = jiff::civil::DateTime::new(year.cast_signed(), month, day, hour, minute, second, nanos).ok()?;
            quote(&if kind == MYSQL_TYPE_DATE { time.date().to_string() } else { format!("{time}Z") })
        }
        (kind, Value::Bytes(json)) if kind == MYSQL_TYPE_JSON || declared == Some(ValueType::Json) => {
            serde_json::from_slice::<&RawValue>(json).ok()?.to_string()
        }
        (kind, _) if !is_string(kind) => return None,
        (_, Value::Bytes(bytes)) if column.character_set() == BINARY_COLLATION => quote(&BASE64.encode(bytes)),
        (_, Value::Bytes(text)) => quote(str::from_utf8(text).ok()?),
        (_, Value::Time(..)) => return None,
    })
}

fn is_string(kind: ColumnType) -> bool {
    let is_sized_blob = matches!(kind, MYSQL_TYPE_TINY_BLOB | MYSQL_TYPE_MEDIUM_BLOB | MYSQL_TYPE_LONG_BLOB);
    is_sized_blob || kind.is_character_type() || kind.is_enum_or_set_type()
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
///
/// The library's own request would send bytes as text, which the server then reads as UTF-8.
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
                MYSQL_TYPE_VAR_STRING
            }
            // The session's time zone is UTC.
            Bound::Text(text) | Bound::Timestamp(text) => {
                data.put_lenenc_str(text.as_bytes());
                MYSQL_TYPE_VAR_STRING
            }
            Bound::Bytes(bytes) => {
                data.put_lenenc_str(bytes);
                MYSQL_TYPE_BLOB
            }
            Bound::Integer(number) => {
                data.extend_from_slice(&number.to_le_bytes()[..8]);
                MYSQL_TYPE_LONGLONG
            }
            Bound::Float(number) => {
                data.extend_from_slice(&number.to_le_bytes());
                MYSQL_TYPE_DOUBLE
            }
            Bound::Boolean(value) => {
                data.push(u8::from(*value));
                MYSQL_TYPE_TINY
            }
        };
        let is_unsigned = matches!(value, Bound::Integer(number) if *number > i128::from(i64::MAX));
        types.extend([kind.into(), if is_unsigned { UNSIGNED_PARAMETER } else { 0 }]);
    }
    payload.extend(nulls.into_iter().chain(types));
    payload.append(&mut data);
}
