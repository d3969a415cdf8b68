//! Converts Rust values to the parameters of a statement.
//!
//! The `query!` macro calls `Value::from` on each argument, so a type can be bound if it is listed here. Every value is
//! an integer, text or a blob, on every engine. The encodings mirror the decoders in `row`.

use bytes::Bytes;
use forebay_core::model::account::{AccountStamp, Accounts};
use forebay_core::model::connection::{ConnectionNumber, StorageScope};
use forebay_core::model::failure::FailureClass;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{
    AuditId, BlobId, EventId, HostId, LeaseToken, MessageId, ReceiptId, ShardId, WorkItemId,
};
use forebay_core::model::lane::Blockers;
use forebay_core::model::names::{CredentialName, DestinationName, FeedName, PackName, RouteName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::step::RequestOptions;
use forebay_core::model::time::Timestamp;
use forebay_core::model::trace::TraceContext;
use sqlx::Arguments as _;
use sqlx::sqlite::SqliteArguments;

use crate::headers;

/// A bind parameter.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Value {
    /// NULL, in a column of this type.
    Null(Kind),
    /// A whole number or a boolean.
    Integer(i64),
    /// UTF-8 text.
    Text(String),
    /// Bytes.
    Blob(Vec<u8>),
}

/// The SQL type of a value. PostgreSQL needs it even for NULL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    /// A 64-bit integer.
    Integer,
    /// Text.
    Text,
    /// Bytes.
    Blob,
}

/// A type whose `Option` can be bound.
pub trait Nullable: Into<Value> {
    /// The SQL type of its NULL.
    const KIND: Kind;
}

impl Value {
    /// A NULL for SQLite, which ignores its type.
    pub(crate) const NULL: Self = Value::Null(Kind::Integer);

    pub(crate) fn kind(&self) -> Kind {
        match self {
            Value::Null(kind) => *kind,
            Value::Integer(_) => Kind::Integer,
            Value::Text(_) => Kind::Text,
            Value::Blob(_) => Kind::Blob,
        }
    }

    /// Appends the value to the arguments of an SQLite statement.
    pub(crate) fn bind(self, arguments: &mut SqliteArguments) {
        let result = match self {
            Value::Null(_) => arguments.add(None::<i64>),
            Value::Integer(number) => arguments.add(number),
            Value::Text(text) => arguments.add(text),
            Value::Blob(bytes) => arguments.add(bytes),
        };
        result.expect("encoding integers, strings and bytes cannot fail");
    }

    /// Returns the approximate encoded size in bytes.
    pub(crate) fn encoded_size(&self) -> usize {
        match self {
            Value::Null(_) | Value::Integer(_) => 8,
            Value::Text(text) => text.len(),
            Value::Blob(bytes) => bytes.len(),
        }
    }
}

macro_rules! impl_into_value {
    ($($type:ty as $kind:ident: |$value:ident| $convert:expr;)+) => {
        $(
            impl From<$type> for Value {
                fn from($value: $type) -> Self {
                    Value::$kind($convert)
                }
            }

            impl Nullable for $type {
                const KIND: Kind = Kind::$kind;
            }
        )+
    };
}

impl_into_value! {
    i64 as Integer: |number| number;
    bool as Integer: |flag| i64::from(flag);
    u16 as Integer: |number| i64::from(number);
    u32 as Integer: |number| i64::from(number);
    // Real values never come close to `i64::MAX`.
    u64 as Integer: |number| i64::try_from(number).unwrap_or(i64::MAX);
    usize as Integer: |number| i64::try_from(number).unwrap_or(i64::MAX);
    GenerationNumber as Integer: |number| number.0.into();
    ConnectionNumber as Integer: |number| number.0.into();
    ShardId as Integer: |shard| shard.0.into();
    Blockers as Integer: |blockers| blockers.0.into();
    Timestamp as Integer: |time| time.as_millis();
    &str as Text: |text| text.to_owned();
    String as Text: |text| text;
    &TenantName as Text: |name| name.as_str().to_owned();
    &PackName as Text: |name| name.as_str().to_owned();
    &RouteName as Text: |name| name.as_str().to_owned();
    &FeedName as Text: |name| name.as_str().to_owned();
    &CredentialName as Text: |name| name.as_str().to_owned();
    &DestinationName as Text: |name| name.as_str().to_owned();
    &StorageScope as Text: |scope| scope.to_string();
    FailureClass as Text: |class| class.as_str().to_owned();
    TraceContext as Text: |context| context.to_string();
    &RequestOptions as Text: |options| serde_json::json!(options).to_string();
    &AccountStamp as Text: |stamp| serde_json::json!(stamp).to_string();
    &Accounts as Text: |accounts| serde_json::json!(accounts).to_string();
    &[u8] as Blob: |bytes| bytes.to_vec();
    Vec<u8> as Blob: |bytes| bytes;
    // Reuses the allocation if it is not shared, which avoids copying bodies.
    Bytes as Blob: |bytes| Vec::from(bytes);
    [u8; 32] as Blob: |digest| digest.to_vec();
    ReceiptId as Blob: |id| id.as_bytes().to_vec();
    EventId as Blob: |id| id.as_bytes().to_vec();
    WorkItemId as Blob: |id| id.as_bytes().to_vec();
    MessageId as Blob: |id| id.as_bytes().to_vec();
    BlobId as Blob: |id| id.as_bytes().to_vec();
    LeaseToken as Blob: |token| token.as_bytes().to_vec();
    HostId as Blob: |id| id.as_bytes().to_vec();
    AuditId as Blob: |id| id.as_bytes().to_vec();
    &[Header] as Blob: |list| headers::encode(list);
}

impl<T: Nullable> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Self {
        value.map_or(Value::Null(T::KIND), Into::into)
    }
}
