//! Decodes the result rows of every engine into Rust types, by column name.
//!
//! A type that comes from one column implements [`Column`], by converting from a [`Stored`] representation that all
//! drivers can produce: an integer, text or bytes. A struct that comes from several columns implements [`FromRow`],
//! usually through the `row_struct!` or `from_row!` macro. A malformed value produces an error, never a panic or a
//! default.

use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use forebay_core::compat::{ExecutionMode, ExecutionOwner, LegacyStatus};
use forebay_core::model::failure::FailureClass;
use forebay_core::model::generation::EntryPoints;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{
    AuditId, BlobId, EventId, HostId, LeaseToken, MessageId, ReceiptId, ShardId, WorkItemId,
};
use forebay_core::model::journal::{DeferredSteps, StartTimes};
use forebay_core::model::lane::Blockers;
use forebay_core::model::lineage::{Ancestry, Lineage};
use forebay_core::model::names::{
    CredentialName, DestinationName, FeedName, PackName, RouteName, SignalName, TenantName,
};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::run_status::RunStatus;
use forebay_core::model::step::{RecordVerb, RequestOptions, StepErrorKind};
use forebay_core::model::tags::Tags;
use forebay_core::model::time::Timestamp;
use forebay_core::model::trace::TraceContext;
use metrics::counter;
use sqlx::mysql::MySqlRow;
use sqlx::sqlite::SqliteRow;
use sqlx::{Column as _, ColumnIndex, Decode, Row as _, Sqlite, Type};

use crate::error::{SqlError, corrupt};
use crate::headers;
use crate::postgres_types::{Datum, PostgresRow, unescape};
use crate::values::Value;

/// A result row from any engine.
pub enum Row {
    /// An SQLite row.
    Sqlite(SqliteRow),
    /// A row of SQLite's writer.
    Writer(WriterRow),
    /// A MySQL row.
    MySql(MySqlRow),
    /// A PostgreSQL row.
    Postgres(PostgresRow),
}

/// A row of a statement's result.
pub struct WriterRow {
    pub(crate) names: Arc<[Box<str>]>,
    pub(crate) values: Vec<Value>,
}

impl Row {
    /// Decodes the column `name`.
    ///
    /// # Errors
    ///
    /// Fails if there is no such column, or if its value is not a valid `T`.
    pub fn get<T: Column>(&self, name: &str) -> Result<T, SqlError> {
        self.at(match self {
            Row::Sqlite(row) => column_index(row, name),
            Row::Writer(row) => {
                row.names.iter().position(|own| **own == *name).ok_or_else(|| SqlError::no_column(name))
            }
            Row::MySql(row) => column_index(row, name),
            Row::Postgres(row) => row.column_index(name),
        }?)
    }

    /// Decodes `T` from the columns that it names.
    ///
    /// # Errors
    ///
    /// Fails if a column is missing or its value is malformed.
    pub fn read<T: FromRow<M>, M: 'static>(&self) -> Result<T, SqlError> {
        T::from_row(self)
    }

    pub(crate) fn at<T: Column>(&self, index: usize) -> Result<T, SqlError> {
        self.try_get(index, &mut Vec::new())?.map_or_else(T::from_null, T::from_stored)
    }

    fn len(&self) -> usize {
        match self {
            Row::Sqlite(row) => row.len(),
            Row::Writer(row) => row.values.len(),
            Row::MySql(row) => row.len(),
            Row::Postgres(row) => row.len(),
        }
    }

    fn try_get<'r, T: Stored<'r>>(&'r self, index: usize, buffer: &'r mut Vec<u8>) -> Result<Option<T>, SqlError> {
        match self {
            Row::Sqlite(row) => Ok(row.try_get(index)?),
            Row::Writer(row) => match row.values.get(index).ok_or_else(|| SqlError::no_column(index))? {
                Value::Null(_) => Ok(None),
                Value::Integer(number) => T::from_integer(*number, buffer).map(Some),
                Value::Text(text) => T::from_text(text.as_bytes()).map(Some),
                Value::Blob(bytes) => T::from_text(bytes).map(Some),
            },
            Row::MySql(row) => row.try_get_unchecked::<Option<&[u8]>, _>(index)?.map(T::from_text).transpose(),
            Row::Postgres(row) => row.get(index)?.map(|datum| T::from_postgres(datum, buffer)).transpose(),
        }
    }
}

/// Looks `name` up in the map that the driver builds once per result set.
fn column_index<R: sqlx::Row>(row: &R, name: &str) -> Result<usize, SqlError>
where
    for<'n> &'n str: ColumnIndex<R>,
{
    let index = name.index(row)?;
    debug_assert!(row.columns().iter().filter(|column| column.name() == name).count() == 1, "{name} is ambiguous");
    Ok(index)
}

/// The rows that a query returned.
#[derive(Default)]
pub struct Rows(pub(crate) Vec<Row>);

impl Rows {
    /// Decodes every row.
    ///
    /// # Errors
    ///
    /// Returns the first error of `decode`.
    pub fn all<T>(self, decode: impl FnMut(&Row) -> Result<T, SqlError>) -> Result<Vec<T>, SqlError> {
        self.0.iter().map(decode).collect()
    }

    /// Decodes the first row, if there is one.
    ///
    /// # Errors
    ///
    /// Returns the error of `decode`.
    pub fn optional<T>(self, decode: impl FnOnce(&Row) -> Result<T, SqlError>) -> Result<Option<T>, SqlError> {
        self.0.first().map(decode).transpose()
    }

    /// Decodes the first row.
    ///
    /// # Errors
    ///
    /// Returns the error of `decode`, or [`SqlError::no_row`] if there is no row.
    pub fn one<T>(self, decode: impl FnOnce(&Row) -> Result<T, SqlError>) -> Result<T, SqlError> {
        self.optional(decode)?.ok_or_else(SqlError::no_row)
    }
}

/// A type that is decoded from a row. A [`Column`] is decoded from a row of exactly one column.
///
/// Implement it with [`row_struct!`](crate::row_struct) or [`from_row!`](crate::from_row).
///
/// `Marker` is always inferred. It lets a crate implement the trait for a type of a third crate, which the orphan rule
/// only allows if one of the trait's parameters is its own.
pub trait FromRow<Marker>: Sized + 'static {
    /// Decodes `row`.
    ///
    /// # Errors
    ///
    /// Fails if a column is missing or its value is malformed.
    fn from_row(row: &Row) -> Result<Self, SqlError>;

    /// Decodes the field `name` of a struct. A [`Column`] is read from the column of that name, and any other type
    /// from the columns that it names itself.
    ///
    /// # Errors
    ///
    /// Fails if a column is missing or its value is malformed.
    fn from_field(row: &Row, _name: &str) -> Result<Self, SqlError> {
        Self::from_row(row)
    }
}

impl<T: Column + 'static> FromRow<()> for T {
    fn from_row(row: &Row) -> Result<Self, SqlError> {
        match row.len() {
            1 => row.at(0),
            selected => Err(corrupt("row", format_args!("{selected} columns selected, but 1 decoded"))),
        }
    }

    fn from_field(row: &Row, name: &str) -> Result<Self, SqlError> {
        row.get(name)
    }
}

/// Implements [`FromRow`] for an existing struct. Each field is decoded from the column of the same name, unless it has
/// an expression: `from_row!(Scope { pack, generation })` or `from_row!(|row| Lane { head, last: row.get("tail")? })`.
#[macro_export]
macro_rules! from_row {
    (@field $row:ident $field:ident) => { $crate::FromRow::from_field($row, stringify!($field))? };
    (@field $row:ident $field:ident $value:expr) => { $value };
    ($type:ident $fields:tt) => { $crate::from_row!(|row| $type $fields); };
    (|$row:ident| $type:ident { $($field:ident $(: $value:expr)?),+ $(,)? }) => {
        const _: () = {
            #[allow(unreachable_pub, reason = "callers in other modules infer the type")]
            pub enum Local {}

            impl $crate::FromRow<Local> for $type {
                fn from_row($row: &$crate::Row) -> Result<Self, $crate::SqlError> {
                    Ok(Self { $($field: $crate::from_row!(@field $row $field $($value)?)),+ })
                }
            }
        };
    };
}

/// Declares a struct whose fields are decoded from the columns of the same names.
#[macro_export]
macro_rules! row_struct {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $type:ident {
            $($(#[$field_attribute:meta])* $field_visibility:vis $field:ident: $field_type:ty,)+
        }
    ) => {
        $(#[$attribute])*
        $visibility struct $type {
            $($(#[$field_attribute])* $field_visibility $field: $field_type,)+
        }

        $crate::from_row!($type { $($field),+ });
    };
}

/// Returns a function that decodes a row as a tuple, like a struct with these fields: `rows.all(columns!(id, epoch))`.
#[macro_export]
macro_rules! columns {
    ($($name:ident),+ $(,)?) => {
        |row: &$crate::Row| Ok(($($crate::FromRow::from_field(row, stringify!($name))?,)+))
    };
}

/// Tests decode the rows of their own queries as tuples, by position.
#[cfg(feature = "test-util")]
macro_rules! test_tuples {
    ($(($($part:ident $index:tt)+))+) => {
        $(
            impl<$($part: Column + 'static),+> FromRow<()> for ($($part,)+) {
                fn from_row(row: &Row) -> Result<Self, SqlError> {
                    Ok(($(row.at::<$part>($index)?,)+))
                }
            }
        )+
    };
}

#[cfg(feature = "test-util")]
test_tuples! { (A 0 B 1) (A 0 B 1 C 2) (A 0 B 1 C 2 D 3) }

/// A type that is decoded from a single column.
pub trait Column: Sized {
    /// Representation that all drivers can decode.
    type Stored<'r>: Stored<'r>;

    /// Converts from the stored representation.
    ///
    /// # Errors
    ///
    /// Returns a [`corrupt`] error if `stored` is not a valid value of this type.
    fn from_stored(stored: Self::Stored<'_>) -> Result<Self, SqlError>;

    /// Returns the value for NULL.
    ///
    /// # Errors
    ///
    /// Returns a [`corrupt`] error by default, because the SQLite driver would silently decode NULL as 0.
    fn from_null() -> Result<Self, SqlError> {
        Err(corrupt("value", "NULL"))
    }
}

/// A type that all drivers can decode. Any whole number or boolean decodes as an integer.
pub trait Stored<'r>: Decode<'r, Sqlite> + Type<Sqlite> {
    /// Decodes text or bytes. In MySQL's text protocol, that includes numbers.
    ///
    /// # Errors
    ///
    /// Returns a [`corrupt`] error if this type cannot represent the value.
    fn from_text(text: &'r [u8]) -> Result<Self, SqlError>;

    /// Decodes a value from PostgreSQL, using `buffer` if it has to be converted.
    ///
    /// # Errors
    ///
    /// Returns a [`corrupt`] error if this type cannot represent the value.
    fn from_postgres(datum: Datum<'r>, buffer: &'r mut Vec<u8>) -> Result<Self, SqlError> {
        match datum {
            Datum::Integer(number) => Self::from_integer(number, buffer),
            // PostgreSQL's text cannot hold NUL, so the store writes that as an escape sequence, which is undone here.
            Datum::Text(stored) if unescape(stored, buffer) => Self::from_text(buffer),
            Datum::Text(bytes) | Datum::Blob(bytes) => Self::from_text(bytes),
        }
    }

    /// Decodes a number as if the server had sent its digits.
    ///
    /// # Errors
    ///
    /// Returns a [`corrupt`] error if this type cannot represent the value.
    fn from_integer(number: i64, buffer: &'r mut Vec<u8>) -> Result<Self, SqlError> {
        *buffer = number.to_string().into_bytes();
        Self::from_text(buffer)
    }
}

impl<'r> Stored<'r> for i64 {
    fn from_text(text: &'r [u8]) -> Result<Self, SqlError> {
        <&str>::from_text(text)?.parse().map_err(|error| corrupt("number", error))
    }

    fn from_integer(number: i64, _: &'r mut Vec<u8>) -> Result<Self, SqlError> {
        Ok(number)
    }
}

impl<'r> Stored<'r> for &'r str {
    fn from_text(text: &'r [u8]) -> Result<Self, SqlError> {
        std::str::from_utf8(text).map_err(|error| corrupt("text", error))
    }
}

impl<'r> Stored<'r> for &'r [u8] {
    fn from_text(text: &'r [u8]) -> Result<Self, SqlError> {
        Ok(text)
    }
}

impl<'r> Stored<'r> for Vec<u8> {
    fn from_text(text: &'r [u8]) -> Result<Self, SqlError> {
        Ok(text.to_vec())
    }
}

impl<T: Column> Column for Option<T> {
    type Stored<'r> = T::Stored<'r>;

    fn from_stored(stored: Self::Stored<'_>) -> Result<Self, SqlError> {
        T::from_stored(stored).map(Some)
    }

    fn from_null() -> Result<Self, SqlError> {
        Ok(None)
    }
}

macro_rules! impl_column {
    ($($type:ty as $stored:ty: |$value:ident| $convert:expr;)+) => {
        $(
            impl Column for $type {
                type Stored<'r> = $stored;

                fn from_stored($value: Self::Stored<'_>) -> Result<Self, SqlError> {
                    $convert
                }
            }
        )+
    };
}

impl_column! {
    i64 as i64: |stored| Ok(stored);
    bool as i64: |stored| Ok(stored != 0);
    String as &'r str: |stored| Ok(stored.to_owned());
    u16 as i64: |stored| number(stored);
    u32 as i64: |stored| number(stored);
    u64 as i64: |stored| number(stored);
    GenerationNumber as i64: |stored| number(stored).map(Self);
    ShardId as i64: |stored| number(stored).map(Self);
    Blockers as i64: |stored| number(stored).map(Self);
    Timestamp as i64: |stored| Ok(Self::from_millis(stored));
    Bytes as Vec<u8>: |stored| Ok(stored.into());
    ReceiptId as &'r [u8]: |stored| bytes(stored, "id").map(Self::from_bytes);
    EventId as &'r [u8]: |stored| bytes(stored, "id").map(Self::from_bytes);
    WorkItemId as &'r [u8]: |stored| bytes(stored, "id").map(Self::from_bytes);
    MessageId as &'r [u8]: |stored| bytes(stored, "id").map(Self::from_bytes);
    BlobId as &'r [u8]: |stored| bytes(stored, "id").map(Self::from_bytes);
    LeaseToken as &'r [u8]: |stored| bytes(stored, "lease token").map(Self::from_bytes);
    HostId as &'r [u8]: |stored| bytes(stored, "id").map(Self::from_bytes);
    AuditId as &'r [u8]: |stored| bytes(stored, "id").map(Self::from_bytes);
    [u8; 16] as &'r [u8]: |stored| bytes(stored, "id");
    [u8; 32] as &'r [u8]: |stored| bytes(stored, "digest");
    TenantName as &'r str: |stored| parse(stored, "name");
    PackName as &'r str: |stored| parse(stored, "name");
    RouteName as &'r str: |stored| parse(stored, "name");
    SignalName as &'r str: |stored| parse(stored, "name");
    FeedName as &'r str: |stored| parse(stored, "name");
    CredentialName as &'r str: |stored| parse(stored, "name");
    DestinationName as &'r str: |stored| parse(stored, "name");
    RecordVerb as &'r str: |stored| parse(stored, "verb");
    StepErrorKind as &'r str: |stored| parse(stored, "step error");
    RunStatus as &'r str: |stored| parse(stored, "run status");
    http::Method as &'r str: |stored| parse(stored, "HTTP method");
    // These three are stored as text, because a legacy worker reads and writes them too.
    ExecutionMode as &'r str: |stored| parse(stored, "ExecutionMode");
    ExecutionOwner as &'r str: |stored| parse(stored, "ExecutionOwner");
    LegacyStatus as &'r str: |stored| parse(stored, "LegacyStatus");
    Lineage as &'r [u8]: |blob| Self::decode(blob).ok_or_else(|| corrupt("lineage", format!("{} bytes", blob.len())));
    FailureClass as &'r str: |stored| failure_class(stored).ok_or_else(|| corrupt("failure class", stored));
    TraceContext as &'r str: |stored| Self::parse(stored).ok_or_else(|| corrupt("trace context", stored));
    EntryPoints as &'r str: |stored| serde_json::from_str(stored).map_err(|error| corrupt("entry points", error));
    DeferredSteps as &'r str: |stored| serde_json::from_str(stored).map_err(|error| corrupt("deferred steps", error));
    StartTimes as &'r str: |stored| serde_json::from_str(stored).map_err(|error| corrupt("start times", error));
    Ancestry as &'r [u8]: |blob| Self::decode(blob).ok_or_else(|| corrupt("ancestry", format!("{} bytes", blob.len())));
    Tags as &'r [u8]: |blob| Ok(Self::decode(blob));
    RequestOptions as &'r str: |stored| serde_json::from_str(stored).map_err(|error| corrupt("request options", error));
    Vec<Header> as Vec<u8>: |stored| headers(stored);
    Sum as i64: |stored| Ok(Self::clamped(stored));
}

fn number<T: TryFrom<i64>>(stored: i64) -> Result<T, SqlError> {
    T::try_from(stored).map_err(|_| corrupt("number", stored))
}

fn bytes<const N: usize>(stored: &[u8], kind: &'static str) -> Result<[u8; N], SqlError> {
    stored.try_into().map_err(|_| corrupt(kind, format_args!("{} bytes", stored.len())))
}

fn parse<T: FromStr>(stored: &str, kind: &'static str) -> Result<T, SqlError> {
    stored.parse().map_err(|_| corrupt(kind, stored))
}

fn headers(stored: Vec<u8>) -> Result<Vec<Header>, SqlError> {
    let blob = Bytes::from(stored);
    headers::decode(&blob).ok_or_else(|| corrupt("header list", format_args!("{} bytes", blob.len())))
}

/// Parses a failure class. The retry delay that a pack has asked for is not stored here, but in the column `run_after`.
///
/// `NotRun` means that an execution never started. That is never stored, so finding it means that the row is corrupt.
fn failure_class(name: &str) -> Option<FailureClass> {
    name.parse().ok().filter(|class| *class != FailureClass::NotRun)
}

/// The sum of a counter that is spread over several rows to avoid lock contention, clamped at zero.
///
/// A database server's snapshot can include a transaction but miss an earlier one whose lock it waited for. A reader
/// then sees a decrement without the earlier increment, and the sum is briefly negative. A persistently negative sum
/// means that the counter is wrong (see the store's `operations::maintenance::counters`), so every occurrence is
/// recorded in a metric.
pub struct Sum(pub u64);

impl Sum {
    fn clamped(stored: i64) -> Self {
        Self(u64::try_from(stored).unwrap_or_else(|_| {
            counter!("forebay_store_negative_sums_total").increment(1);
            0
        }))
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::model::work_item::WorkState;
    use sqlx::Connection as _;
    use sqlx::sqlite::SqliteConnection;

    use super::*;
    use crate::{Connection, Query};

    async fn row(sql: &str) -> Row {
        let mut connection = SqliteConnection::connect("sqlite::memory:").await.unwrap();
        Connection::sqlite(&mut connection).query(Query::unchecked(sql)).await.unwrap().0.remove(0)
    }

    fn error_message<T>(result: Result<T, SqlError>) -> String {
        result.err().expect("decoding should fail").to_string()
    }

    row_struct! {
        #[derive(Debug, PartialEq)]
        struct Item {
            state: WorkState,
            at: Option<Timestamp>,
        }
    }

    #[tokio::test]
    async fn columns_decode_by_name() {
        let row = row("SELECT NULL AS at, -5 AS total, x'0102' AS bytes, 1 AS state").await;
        let result: Result<(Item, Bytes, Sum), SqlError> = columns!(item, bytes, total)(&row);
        let (item, bytes, Sum(total)) = result.unwrap();
        assert_eq!((item, &bytes[..], total), (Item { state: WorkState::Ready, at: None }, &[1, 2][..], 0));
    }

    #[tokio::test]
    async fn column_mismatch_is_an_error() {
        let row = row("SELECT 1 AS state, 2").await;
        assert!(error_message(row.read::<i64, _>()).contains("row is malformed: 2 columns selected, but 1 decoded"));
        assert_eq!(error_message(row.read::<Item, _>()), "the result has no column `at`");
    }

    #[tokio::test]
    async fn malformed_value_is_an_error() {
        assert!(error_message(row("SELECT -1").await.read::<u32, _>()).contains("number is malformed: -1"));
        assert!(
            error_message(row("SELECT 9").await.read::<Option<WorkState>, _>())
                .contains("work item state is malformed: 9")
        );
        assert!(error_message(row("SELECT x'00'").await.read::<EventId, _>()).contains("id is malformed: 1 bytes"));
        assert!(error_message(row("SELECT 'a b'").await.read::<PackName, _>()).contains("name is malformed: a b"));
        for null in [
            row("SELECT NULL").await.read::<i64, _>().map(drop),
            row("SELECT NULL").await.read::<String, _>().map(drop),
        ] {
            assert!(error_message(null).contains("value is malformed: NULL"));
        }
    }
}
