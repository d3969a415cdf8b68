//! Parameters and rows in PostgreSQL's binary format.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut as _, BytesMut};
use fallible_iterator::FallibleIterator as _;
use postgres_protocol::message::backend::{DataRowBody, RowDescriptionBody};
use postgres_protocol::message::frontend::{self, BindError};
use postgres_protocol::types::{ArrayDimension, array_to_sql};
use postgres_protocol::{IsNull, Oid};

use crate::error::{SqlError, corrupt};
use crate::values::{Kind, Value};

const BOOL: Oid = 16;
const BYTEA: Oid = 17;
const NAME: Oid = 19;
const INT8: Oid = 20;
const INT2: Oid = 21;
const INT4: Oid = 23;
const TEXT: Oid = 25;
const VARCHAR: Oid = 1043;
const NUMERIC: Oid = 1700;

const BINARY_FORMAT: [i16; 1] = [1];

/// Text cannot hold NUL, so NUL and this byte are stored as this byte followed by their value plus one. The mapping
/// preserves equality and order.
const ESCAPE: u8 = 1;

/// The parameters of a statement, in the order of their numbers.
#[derive(Default)]
pub(crate) struct Parameters<'a>(Vec<Parameter<'a>>);

enum Parameter<'a> {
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
        let (name, _) = describe(value.kind());
        let index = known.unwrap_or_else(|| {
            self.0.push(Parameter::Value(value));
            self.0.len() - 1
        });
        let _ = write!(sql, "${}::{name}", index + 1);
    }

    /// Appends a placeholder for an array of the first of `values` and every `stride`th after it.
    pub(crate) fn push_array(&mut self, sql: &mut String, values: &'a [Value], stride: usize) {
        self.0.push(Parameter::Array { values, stride });
        let _ = write!(sql, "${}::{}[]", self.0.len(), describe(values[0].kind()).0);
    }

    /// Appends the messages that execute the prepared `statement`.
    pub(super) fn execute(&self, statement: &str, output: &mut BytesMut) -> io::Result<()> {
        let encode = |parameter: &Parameter<'_>, output: &mut BytesMut| match parameter {
            Parameter::Value(value) => Ok(encode(value, output)),
            Parameter::Array { values, stride } => {
                let dimension = ArrayDimension { len: values.len().div_ceil(*stride).try_into()?, lower_bound: 1 };
                let elements = values.iter().step_by(*stride);
                let (_, oid) = describe(values[0].kind());
                array_to_sql([dimension], oid, elements, |value, output| Ok(encode(value, output)), output)?;
                Ok(IsNull::No)
            }
        };
        match frontend::bind("", statement, BINARY_FORMAT, &self.0, encode, BINARY_FORMAT, output) {
            Ok(()) => frontend::execute("", 0, output),
            Err(BindError::Conversion(error)) => Err(io::Error::other(error)),
            Err(BindError::Serialization(error)) => Err(error),
        }
    }
}

fn describe(kind: Kind) -> (&'static str, Oid) {
    match kind {
        Kind::Integer => ("int8", INT8),
        Kind::Text => ("text", TEXT),
        Kind::Blob => ("bytea", BYTEA),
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

/// A column of a statement's result.
pub(super) struct Column {
    name: Box<str>,
    oid: Oid,
}

impl Column {
    pub(super) fn list(description: &RowDescriptionBody) -> io::Result<Arc<[Self]>> {
        let columns = description.fields().map(|field| Ok(Self { name: field.name().into(), oid: field.type_oid() }));
        Ok(columns.collect::<Vec<_>>()?.into())
    }
}

/// A value that is not NULL.
pub enum Datum<'r> {
    Integer(i64),
    /// Still [escaped](unescape).
    Text(&'r [u8]),
    Blob(&'r [u8]),
}

/// A row of a statement's result.
pub struct PostgresRow {
    columns: Arc<[Column]>,
    body: DataRowBody,
    /// Where in `body` each value is, unless it is NULL.
    ranges: Vec<Option<Range<usize>>>,
}

impl PostgresRow {
    pub(super) fn new(columns: Arc<[Column]>, body: DataRowBody) -> io::Result<Self> {
        Ok(Self { columns, ranges: body.ranges().collect()?, body })
    }

    pub(crate) fn len(&self) -> usize {
        self.columns.len()
    }

    pub(crate) fn column_index(&self, name: &str) -> Result<usize, SqlError> {
        let mut found = self.columns.iter().enumerate().filter(|(_, column)| *column.name == *name);
        let (index, _) = found.next().ok_or_else(|| SqlError::no_column(name))?;
        debug_assert!(found.next().is_none(), "{name} is ambiguous");
        Ok(index)
    }

    pub(crate) fn get(&self, index: usize) -> Result<Option<Datum<'_>>, SqlError> {
        let (Some(column), Some(range)) = (self.columns.get(index), self.ranges.get(index)) else {
            return Err(SqlError::no_column(index));
        };
        let Some(range) = range else { return Ok(None) };
        let bytes = &self.body.buffer()[range.clone()];
        let number = match column.oid {
            BYTEA => return Ok(Some(Datum::Blob(bytes))),
            TEXT | NAME | VARCHAR => return Ok(Some(Datum::Text(bytes))),
            INT8 => bytes.try_into().ok().map(i64::from_be_bytes),
            INT4 => bytes.try_into().ok().map(|bytes| i32::from_be_bytes(bytes).into()),
            INT2 => bytes.try_into().ok().map(|bytes| i16::from_be_bytes(bytes).into()),
            BOOL => bytes.try_into().ok().map(|bytes| u8::from_be_bytes(bytes).into()),
            NUMERIC => whole_number(bytes),
            oid => return Err(corrupt("column", format_args!("{} has the unsupported type {oid}", column.name))),
        };
        Ok(Some(Datum::Integer(number.ok_or_else(|| corrupt("number", &column.name))?)))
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
