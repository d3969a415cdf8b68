//! Encodes the store's parameters, and decodes its rows, in PostgreSQL's binary format.
//!
//! The store uses only integers, text and blobs. It merges repetitions of a statement into a *batch*, which has one row
//! of values for each. The statement then receives each column of the batch as one array parameter, so its text is the
//! same for any number of rows. The databases that flows call have their own conversions, in
//! `destination::postgres_types`.

use std::borrow::Cow;
use std::error::Error;
use std::fmt::{self, Write as _};

use bytes::{BufMut as _, BytesMut};
use tokio_postgres::types::{FromSql, IsNull, ToSql, Type, to_sql_checked};

use crate::error::{SqlError, corrupt};
use crate::values::{Kind, Value};

type ConversionError = Box<dyn Error + Send + Sync>;

/// Text cannot hold NUL, so NUL and this byte are stored as this byte followed by their value plus one. The mapping
/// preserves equality and order.
const ESCAPE: u8 = 1;

/// The parameters of a statement, in the order of their numbers.
#[derive(Default)]
pub(crate) struct Parameters<'a>(Vec<Parameter<'a>>);

pub(crate) enum Parameter<'a> {
    Value(Cow<'a, Value>),
    /// The first value and every `stride`th after it, which are one column of a batch.
    Array {
        values: &'a [Value],
        stride: usize,
    },
}

impl<'a> Parameters<'a> {
    /// Appends a placeholder for `value`. Placeholders for the same borrowed value share a number.
    pub(crate) fn push(&mut self, sql: &mut String, value: Cow<'a, Value>) {
        let is_same =
            |known: &Parameter<'_>| matches!(known, Parameter::Value(known) if std::ptr::eq(&**known, &*value));
        let known = self.0.iter().position(is_same);
        let scalar = scalar_type(value.kind());
        let index = known.unwrap_or(self.0.len());
        if known.is_none() {
            self.0.push(Parameter::Value(value));
        }
        let _ = write!(sql, "${}::{}", index + 1, scalar.name());
    }

    /// Appends a placeholder for an array of the first of `values` and every `stride`th after it.
    pub(crate) fn push_array(&mut self, sql: &mut String, values: &'a [Value], stride: usize) {
        self.0.push(Parameter::Array { values, stride });
        let _ = write!(sql, "${}::{}[]", self.0.len(), scalar_type(values[0].kind()).name());
    }

    pub(crate) fn types(&self) -> Vec<Type> {
        self.0.iter().map(Parameter::sql_type).collect()
    }

    pub(crate) fn into_values(self) -> Vec<Parameter<'a>> {
        self.0
    }
}

impl Parameter<'_> {
    fn sql_type(&self) -> Type {
        match self {
            Self::Value(value) => scalar_type(value.kind()),
            Self::Array { values, .. } => array_type(values[0].kind()),
        }
    }
}

fn scalar_type(kind: Kind) -> Type {
    match kind {
        Kind::Integer => Type::INT8,
        Kind::Text => Type::TEXT,
        Kind::Blob => Type::BYTEA,
    }
}

fn array_type(kind: Kind) -> Type {
    match kind {
        Kind::Integer => Type::INT8_ARRAY,
        Kind::Text => Type::TEXT_ARRAY,
        Kind::Blob => Type::BYTEA_ARRAY,
    }
}

impl ToSql for Parameter<'_> {
    fn to_sql(&self, sql_type: &Type, output: &mut BytesMut) -> Result<IsNull, ConversionError> {
        match self {
            Self::Value(value) => Ok(encode(value, output)),
            Self::Array { values, stride } => {
                let elements = values.iter().step_by(*stride).map(|value| Parameter::Value(Cow::Borrowed(value)));
                elements.collect::<Vec<_>>().to_sql(sql_type, output)
            }
        }
    }

    /// Statements are prepared with [`Parameters::types`].
    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

/// Omits the value, because tokio-postgres logs parameters at the debug level.
impl fmt::Debug for Parameter<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("_")
    }
}

fn encode(value: &Value, output: &mut BytesMut) -> IsNull {
    match value {
        Value::Null(_) => return IsNull::Yes,
        Value::Integer(number) => output.put_i64(*number),
        Value::Blob(bytes) => output.put_slice(bytes),
        Value::Text(text) => {
            for part in text.as_bytes().split_inclusive(|byte| *byte <= ESCAPE) {
                match part {
                    [plain @ .., last @ (0 | ESCAPE)] => {
                        output.put_slice(plain);
                        output.put_slice(&[ESCAPE, last + 1]);
                    }
                    plain => output.put_slice(plain),
                }
            }
        }
    }
    IsNull::No
}

/// Appends the `stored` text with its NULs restored. Returns `false`, and appends nothing, if it has no escapes.
pub(crate) fn unescape(mut stored: &[u8], text: &mut Vec<u8>) -> bool {
    if !stored.contains(&ESCAPE) {
        return false;
    }
    loop {
        let (byte, rest) = match stored {
            [ESCAPE, next @ (1 | 2), rest @ ..] => (next - 1, rest),
            [byte, rest @ ..] => (*byte, rest),
            [] => return true,
        };
        text.push(byte);
        stored = rest;
    }
}

/// A value that is not NULL.
pub enum Datum<'r> {
    Integer(i64),
    /// Still [escaped](unescape).
    Text(&'r [u8]),
    Blob(&'r [u8]),
}

impl<'r> FromSql<'r> for Datum<'r> {
    fn from_sql(sql_type: &Type, bytes: &'r [u8]) -> Result<Self, ConversionError> {
        Ok(match *sql_type {
            Type::BYTEA => Self::Blob(bytes),
            Type::TEXT | Type::NAME | Type::VARCHAR => Self::Text(bytes),
            Type::INT8 => Self::Integer(i64::from_sql(sql_type, bytes)?),
            Type::INT4 => Self::Integer(i32::from_sql(sql_type, bytes)?.into()),
            Type::INT2 => Self::Integer(i16::from_sql(sql_type, bytes)?.into()),
            Type::BOOL => Self::Integer(bool::from_sql(sql_type, bytes)?.into()),
            Type::NUMERIC => Self::Integer(whole_number(bytes).ok_or("not a 64-bit integer")?),
            _ => return Err("unsupported type".into()),
        })
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

/// A row of a statement's result.
pub struct PostgresRow(pub(crate) tokio_postgres::Row);

impl PostgresRow {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn column_index(&self, name: &str) -> Result<usize, SqlError> {
        let mut found = self.0.columns().iter().enumerate().filter(|(_, column)| column.name() == name);
        let (index, _) = found.next().ok_or_else(|| SqlError::no_column(name))?;
        debug_assert!(found.next().is_none(), "{name} is ambiguous");
        Ok(index)
    }

    pub(crate) fn get(&self, index: usize) -> Result<Option<Datum<'_>>, SqlError> {
        let column = self.0.columns().get(index).ok_or_else(|| SqlError::no_column(index))?;
        let malformed = |_| corrupt("column", format_args!("{} of type {}", column.name(), column.type_()));
        self.0.try_get(index).map_err(malformed)
    }
}

/// Decodes a `numeric`, which is what `sum` returns, unless it has a fraction or is out of range.
fn whole_number(bytes: &[u8]) -> Option<i64> {
    // The digits are in base 10,000, without trailing zeros. The weight is the exponent of the first.
    let ([_count, weight, sign, _scale, digits @ ..], []) = bytes.as_chunks::<2>() else { return None };
    let sign = match u16::from_be_bytes(*sign) {
        0 => 1,
        0x4000 => -1,
        _ => return None,
    };
    let places = usize::try_from(i32::from(i16::from_be_bytes(*weight)) + 1).ok().filter(|all| *all >= digits.len())?;
    let digit = |place: usize| digits.get(place).map_or(0, |digit| i64::from(u16::from_be_bytes(*digit)));
    (0..places).try_fold(0_i64, |number, place| number.checked_mul(10_000)?.checked_add(sign * digit(place)))
}
