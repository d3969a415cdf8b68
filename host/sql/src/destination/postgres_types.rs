//! Converts between a flow's JSON and the types of a SQL destination on PostgreSQL.
//!
//! A [`Parameter`] is sent as text, which lets the server parse the types that the host does not know. Results arrive
//! in the binary format, and [`Raw::to_json`] converts each value.

use std::error::Error;

use bytes::{Buf as _, BytesMut};
use data_encoding::{BASE64, HEXLOWER};
use forebay_core::model::sql::ValueType;
use serde_json::value::RawValue;
use tokio_postgres::types::{Format, FromSql, IsNull, Kind, ToSql, Type, to_sql_checked};

use super::Family;
use super::coercion::coerce;
use super::values::{Bound, convert, float_json, quote};

type ConversionError = Box<dyn Error + Send + Sync>;

/// PostgreSQL counts from the year 2000.
const EPOCH: jiff::civil::DateTime = jiff::civil::datetime(2000, 1, 1, 0, 0, 0, 0);
const DAY_MICROS: i64 = 86_400_000_000;
/// The calendar repeats after 400 years, which have this many days.
const CYCLE_DAYS: i64 = 146_097;

/// PostgreSQL's own limit on an array.
const DIMENSIONS_MAX: usize = 6;

/// Returns the form that the scalar type `kind` has in JSON, unless it is one that only the server can read and write.
pub(super) fn value_type(kind: &Type) -> Option<ValueType> {
    if let Kind::Domain(base) = kind.kind() {
        return value_type(base);
    }
    Some(match *kind {
        Type::BOOL => ValueType::Boolean,
        Type::INT2 | Type::INT4 | Type::INT8 => ValueType::Integer,
        Type::FLOAT4 | Type::FLOAT8 => ValueType::Float,
        Type::NUMERIC => ValueType::Decimal,
        Type::TIMESTAMP | Type::TIMESTAMPTZ => ValueType::Timestamp,
        Type::DATE => ValueType::Date,
        Type::BYTEA => ValueType::Bytes,
        Type::JSON | Type::JSONB => ValueType::Json,
        Type::UUID => ValueType::Uuid,
        Type::VOID => ValueType::Text,
        _ if matches!(kind.kind(), Kind::Enum(_)) || <&str as FromSql>::accepts(kind) => ValueType::Text,
        _ => return None,
    })
}

/// A parameter in the text format, or null.
#[derive(Debug)]
pub(super) struct Parameter(Option<String>);

impl Parameter {
    /// Converts JSON text, or returns what was expected instead.
    pub(super) fn new(json: &str, kind: &Type) -> Result<Self, &'static str> {
        match kind.kind() {
            Kind::Domain(base) => Self::new(json, base),
            Kind::Array(member) if json.starts_with('[') => Ok(Self(Some(array_literal(json, member, 1)?))),
            // The server parses a string such as `{1,2}`.
            Kind::Array(_) if json != "null" && !json.starts_with('"') => Err("an array"),
            _ => match coerce(json, value_type(kind).unwrap_or(ValueType::Text), Family::Postgres) {
                Ok(value) => Ok(value.into()),
                Err(expected) => match serde_json::from_str::<String>(json) {
                    Ok(text) if is_time_for_server(&text, kind) => Ok(Self(Some(text))),
                    _ => Err(expected),
                },
            },
        }
    }

    /// Like [`Self::new`] for `:tenant`, the tenant's name. It must have the exact form of its type, because a lenient
    /// conversion could make two tenants the same value.
    pub(super) fn tenant(json: &str, kind: &Type) -> Result<Self, &'static str> {
        convert(json, value_type(kind).unwrap_or(ValueType::Text)).map(Self::from)
    }
}

impl From<Bound> for Parameter {
    fn from(value: Bound) -> Self {
        Self(match value {
            Bound::Null => None,
            // The transaction's time zone is UTC.
            Bound::Text(text) | Bound::Timestamp(text) => Some(text),
            Bound::Integer(number) => Some(number.to_string()),
            Bound::Float(number) => Some(format!("{number:e}")),
            Bound::Boolean(value) => Some(value.to_string()),
            Bound::Bytes(bytes) => Some(format!(r"\x{}", HEXLOWER.encode(&bytes))),
        })
    }
}

/// Writes a JSON array, which is the `dimension`th of its parameter, in PostgreSQL's syntax.
fn array_literal(json: &str, member: &Type, dimension: usize) -> Result<String, &'static str> {
    if dimension > DIMENSIONS_MAX {
        return Err("an array of at most six dimensions");
    }
    // A nested array is a further dimension, unless a single item can itself be written as a JSON array.
    let takes_arrays = is_array(member) || matches!(value_type(member), Some(ValueType::Json | ValueType::Bytes));
    let mut items = Vec::new();
    for item in serde_json::from_str::<Vec<&RawValue>>(json).map_err(|_| "an array")? {
        if item.get().starts_with('[') && !takes_arrays {
            items.push(array_literal(item.get(), member, dimension + 1)?);
            continue;
        }
        items.push(match Parameter::new(item.get(), member)?.0 {
            Some(text) => format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\"")),
            None => "NULL".to_owned(),
        });
    }
    Ok(format!("{{{}}}", items.join(",")))
}

/// Returns `true` if the server can be left to parse a date or time that is not in ISO 8601, such as `infinity`.
fn is_time_for_server(text: &str, kind: &Type) -> bool {
    // It would take the Unix time 1701011201 for a day in the year 170101, and move a leap second.
    if text.trim().parse::<f64>().is_ok_and(f64::is_finite) || text.contains(":60") {
        return false;
    }
    match *kind {
        Type::DATE | Type::TIMESTAMPTZ => true,
        // It would ignore an offset.
        Type::TIMESTAMP => !text.contains(':') || ["Z", "GMT", "UTC"].iter().any(|zone| text.ends_with(zone)),
        _ => false,
    }
}

impl ToSql for Parameter {
    fn to_sql(&self, _: &Type, output: &mut BytesMut) -> Result<IsNull, ConversionError> {
        let Some(text) = &self.0 else { return Ok(IsNull::Yes) };
        output.extend_from_slice(text.as_bytes());
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Text
    }

    to_sql_checked!();
}

/// A value of a result in its binary form, or null.
pub(super) struct Raw<'a>(Option<&'a [u8]>);

impl<'a> FromSql<'a> for Raw<'a> {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, ConversionError> {
        Ok(Self(Some(raw)))
    }

    fn from_sql_null(_: &Type) -> Result<Self, ConversionError> {
        Ok(Self(None))
    }

    fn accepts(kind: &Type) -> bool {
        match kind.kind() {
            Kind::Domain(inner) | Kind::Array(inner) => Self::accepts(inner),
            _ => value_type(kind).is_some(),
        }
    }
}

/// Returns `true` if `kind` is an array, or a domain of one.
pub(super) fn is_array(kind: &Type) -> bool {
    match kind.kind() {
        Kind::Domain(base) => is_array(base),
        other => matches!(other, Kind::Array(_)),
    }
}

impl Raw<'_> {
    /// Returns the value's JSON. An array is cut once it exceeds `bytes_max`, so the caller must refuse such a result.
    pub(super) fn to_json(&self, kind: &Type, bytes_max: usize) -> Result<String, ConversionError> {
        let Some(raw) = self.0 else { return Ok("null".to_owned()) };
        match kind.kind() {
            Kind::Domain(base) => return self.to_json(base, bytes_max),
            Kind::Array(member) => return array(raw, member, bytes_max),
            _ => {}
        }
        Ok(match *kind {
            Type::BOOL => bool::from_sql(kind, raw)?.to_string(),
            Type::INT2 => i16::from_sql(kind, raw)?.to_string(),
            Type::INT4 => i32::from_sql(kind, raw)?.to_string(),
            Type::INT8 => i64::from_sql(kind, raw)?.to_string(),
            Type::FLOAT4 => float_json(f32::from_sql(kind, raw)?),
            Type::FLOAT8 => float_json(f64::from_sql(kind, raw)?),
            Type::NUMERIC => quote(&numeric(raw)?),
            Type::TIMESTAMP | Type::TIMESTAMPTZ => quote(&match i64::from_sql(kind, raw)? {
                i64::MAX => "infinity".to_owned(),
                i64::MIN => "-infinity".to_owned(),
                micros => time(micros.div_euclid(DAY_MICROS), micros.rem_euclid(DAY_MICROS))?,
            }),
            Type::DATE => quote(&match i32::from_sql(kind, raw)? {
                i32::MAX => "infinity".to_owned(),
                i32::MIN => "-infinity".to_owned(),
                days => time(days.into(), 0)?.replace("T00:00:00Z", ""),
            }),
            Type::BYTEA => quote(&BASE64.encode(raw)),
            Type::JSON => str::from_utf8(raw)?.to_owned(),
            Type::JSONB => str::from_utf8(raw.strip_prefix(&[1]).ok_or("unknown version of jsonb")?)?.to_owned(),
            Type::UUID => quote(&uuid::Uuid::from_slice(raw)?.to_string()),
            Type::VOID => "null".to_owned(),
            _ => quote(<&str>::from_sql(kind, raw)?),
        })
    }
}

/// Formats an array of one dimension (`array_send` in PostgreSQL's `arrayfuncs.c`).
///
/// tokio-postgres would convert all items at once, and a `numeric` of 10 bytes can have 131,072 digits.
fn array(mut raw: &[u8], member: &Type, bytes_max: usize) -> Result<String, ConversionError> {
    // The header has flags and the members' type, and then the length and the first index of each dimension.
    let header_bytes = match raw.try_get_u32()? {
        0 => 8,
        1 => 16,
        _ => return Err("the array has several dimensions".into()),
    };
    raw = raw.get(header_bytes..).ok_or("the array has no header")?;
    let mut json = "[".to_owned();
    while !raw.is_empty() && json.len() <= bytes_max {
        // The length of a null is -1.
        let item = match usize::try_from(raw.try_get_i32()?) {
            Ok(length) => Some(raw.split_off(..length).ok_or("the array ends in an item")?),
            Err(_) => None,
        };
        if json.len() > 1 {
            json.push(',');
        }
        json.push_str(&Raw(item).to_json(member, bytes_max)?);
    }
    json.push(']');
    Ok(json)
}

/// Formats a time in UTC, given its day since the epoch, and its microseconds within that day.
///
/// A year beyond 0 to 9999 gets a sign, as in JavaScript. Such years do occur, because .NET's maximum time rounds up to
/// the year 10000. jiff cannot represent them, so the date is computed within one 400-year cycle and then shifted.
fn time(days: i64, micros: i64) -> Result<String, ConversionError> {
    let in_cycle = jiff::SignedDuration::from_micros(days.rem_euclid(CYCLE_DAYS) * DAY_MICROS + micros);
    let time = EPOCH.checked_add(in_cycle)?;
    let year = i64::from(time.year()) + 400 * days.div_euclid(CYCLE_DAYS);
    let text = time.to_string();
    let rest = &text["2000".len()..];
    Ok(if (0..=9_999).contains(&year) { format!("{year:04}{rest}Z") } else { format!("{year:+07}{rest}Z") })
}

/// Formats the base-10,000 digit at `index` as four decimal digits. Those outside `digits` are zeros that were omitted.
fn decimal_group(digits: &[u16], index: i32) -> String {
    let digit = usize::try_from(index).ok().and_then(|index| digits.get(index));
    format!("{:04}", digit.unwrap_or(&0))
}

/// Formats a `numeric`, which has digits to the base 10,000 (`numeric_send` in PostgreSQL's `numeric.c`).
fn numeric(mut raw: &[u8]) -> Result<String, ConversionError> {
    let count = raw.try_get_u16()?;
    // The exponent of the first digit.
    let weight = i32::from(raw.try_get_i16()?);
    let sign = match raw.try_get_u16()? {
        0x0000 => "",
        0x4000 => "-",
        0xd000 => return Ok("Infinity".to_owned()),
        0xf000 => return Ok("-Infinity".to_owned()),
        _ => return Ok("NaN".to_owned()),
    };
    let scale = raw.try_get_u16()?;
    let digits: Vec<u16> = (0..count).map(|_| raw.try_get_u16()).collect::<Result<_, _>>()?;
    let digit_at = |exponent: i32| decimal_group(&digits, weight - exponent);
    let whole = String::from_iter((0..=weight).rev().map(digit_at));
    let mut text = format!("{sign}{:0>1}", whole.trim_start_matches('0'));
    if scale > 0 {
        let fraction = String::from_iter((1..=i32::from(scale.div_ceil(4))).map(|place| digit_at(-place)));
        text = format!("{text}.{}", &fraction[..scale.into()]);
    }
    Ok(text)
}
