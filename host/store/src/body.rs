//! Stores the bodies of Events, parked events and messages: compressed, in parts, and in tables of their own whose rows
//! are never updated.
//!
//! A body's *owner* is the row that it belongs to, identified by its ordinal.
//!
//! A body is split into parts of 1 MiB, so that no row approaches a server's row or packet limit. Each part is
//! compressed separately. The owner's row stores the body's length, from which the number of parts follows. There is no
//! compression dictionary, so each row can be decoded on its own.

use bytes::Bytes;
use forebay_platform::env;
use forebay_sql::compression::{compress, decompress};
use forebay_sql::{Class, Connection, Query, SqlError, columns, corrupt, from_row, query};

use crate::error::StoreError;

/// Webhooks up to this size are compressed on the caller's thread, in about a millisecond.
const INLINE_ENCODING_BYTES_MAX: usize = 256 * 1024;

/// Uncompressed size of every part but the last.
pub(crate) const PART_BYTES: usize = 1024 * 1024;

/// A part's id is its owner's ordinal times this value, plus its position. SQL refers to it as `{body_parts}`.
const PARTS_MAX: i64 = 4_096;

/// Values of the `codec` column.
const VERBATIM: i64 = 0;
const ZSTD: i64 = 1;

/// A body in its stored form. It has at least one part.
#[derive(Debug, Clone)]
pub(crate) struct EncodedBody(Vec<Part>);

/// The `codec` and `bytes` columns of one part.
#[derive(Debug, Clone)]
pub(crate) struct Part {
    pub(crate) codec: i64,
    pub(crate) bytes: Bytes,
}

impl EncodedBody {
    /// Splits and compresses `body`. Intake does this before it submits a request, to keep the work off the writer.
    ///
    /// # Panics
    ///
    /// Panics if the body exceeds 4 GiB, which the configuration does not allow.
    pub(crate) fn new(body: &Bytes) -> Self {
        assert!(i64::try_from(body.len() / PART_BYTES).is_ok_and(|parts| parts < PARTS_MAX), "body is too large");
        let starts = (0..body.len().max(1)).step_by(PART_BYTES);
        Self(starts.map(|start| Part::encode(body.slice(start..body.len().min(start + PART_BYTES)))).collect())
    }

    /// Returns each part with its position.
    pub(crate) fn into_parts(self) -> impl Iterator<Item = (i64, Part)> {
        (0..).zip(self.0)
    }
}

/// Runs `encode`, which compresses this many bytes, on the blocking pool if they are many.
pub(crate) async fn offload<T: Send + 'static>(
    bytes: usize,
    encode: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StoreError> {
    if bytes <= INLINE_ENCODING_BYTES_MAX {
        return Ok(encode());
    }
    let encoded = env::spawn_blocking(encode).await;
    encoded.map_err(|error| StoreError::Unavailable(format!("failed to compress a webhook: {error}")))
}

impl Part {
    /// Compresses `bytes` if that is worthwhile, and otherwise keeps them as they are.
    fn encode(bytes: Bytes) -> Self {
        match compress(&bytes) {
            Some(frame) => Self { codec: ZSTD, bytes: frame.into() },
            None => Self { codec: VERBATIM, bytes },
        }
    }

    /// Returns the uncompressed bytes.
    pub(crate) fn decode(self) -> Result<Bytes, SqlError> {
        match self.codec {
            VERBATIM => Ok(self.bytes),
            ZSTD => decompress(&self.bytes).map(Bytes::from).ok_or_else(|| corrupt("body", "invalid zstd frame")),
            codec => Err(corrupt("body codec", codec)),
        }
    }
}

from_row!(Part { codec, bytes });

/// A table of parts.
#[derive(Clone, Copy)]
pub(crate) enum BodyTable {
    /// The bodies of Events.
    Events,
    /// Holds the parts after the first, which is stored with the message's payload.
    Messages,
    /// The bodies of webhooks that have arrived for no tenant yet, and are kept until one can take them.
    Parked,
}

impl BodyTable {
    /// Inserts bodies, given with their owners' ordinals.
    pub(crate) fn insert(self, connection: &mut Connection<'_>, bodies: Vec<(i64, EncodedBody)>) {
        let parts =
            |(owner, body): (i64, EncodedBody)| body.into_parts().map(move |part| self.insert_part(owner, part));
        connection.buffer(bodies.into_iter().flat_map(parts));
    }

    /// Inserts all parts but the first, which it returns for the caller to store in the owner's row.
    pub(crate) fn insert_rest(self, connection: &mut Connection<'_>, owner: i64, body: EncodedBody) -> Option<Part> {
        let mut parts = body.into_parts();
        let first = parts.next().map(|(_, part)| part);
        connection.buffer(parts.map(|part| self.insert_part(owner, part)));
        first
    }

    fn insert_part(self, owner: i64, (position, Part { codec, bytes }): (i64, Part)) -> Query {
        let id = owner * PARTS_MAX + position;
        match self {
            Self::Events => query!("INSERT INTO event_body (id, codec, bytes) VALUES {batch}", id, codec, bytes),
            Self::Messages => query!("INSERT INTO message_body (id, codec, bytes) VALUES {batch}", id, codec, bytes),
            Self::Parked => query!("INSERT INTO parked_body (id, codec, bytes) VALUES {batch}", id, codec, bytes),
        }
    }

    /// Returns the whole body, given its decoded first part. Most bodies have no other, and need no query.
    pub(crate) async fn complete(
        self,
        connection: &mut Connection<'_>,
        owner: i64,
        length: u64,
        first: Bytes,
    ) -> Result<Bytes, SqlError> {
        if first.len() as u64 == length {
            return Ok(first);
        }
        let parts = part_ids(owner, length).skip(1).map(|id| match self {
            Self::Events => query!("SELECT id, codec, bytes FROM {batch} {join} event_body ON id = :id", id),
            Self::Messages => query!("SELECT id, codec, bytes FROM {batch} {join} message_body ON id = :id", id),
            Self::Parked => query!("SELECT id, codec, bytes FROM {batch} {join} parked_body ON id = :id", id),
        });
        let mut rest: Vec<(i64, Part)> = connection.query(parts).await?.all(columns!(id, part))?;
        rest.sort_unstable_by_key(|(id, _)| *id);
        // Decompressing many megabytes would stall the other tasks of this thread.
        let joined = env::spawn_blocking(move || join_parts(first, rest)).await;
        let body = joined.map_err(|error| SqlError::new(Class::Other, error.to_string()))??;
        if body.len() as u64 != length {
            return Err(corrupt("body", format_args!("{} bytes instead of {length}", body.len())));
        }
        Ok(body.into())
    }

    /// Deletes bodies, given by their owners' ordinals and their lengths.
    pub(crate) fn delete(self, connection: &mut Connection<'_>, bodies: Vec<(i64, u64)>) {
        connection.buffer(bodies.into_iter().flat_map(|(owner, length)| part_ids(owner, length)).map(
            |id| match self {
                Self::Events => query!("DELETE FROM event_body WHERE id IN {batch}", id),
                Self::Messages => query!("DELETE FROM message_body WHERE id IN {batch}", id),
                Self::Parked => query!("DELETE FROM parked_body WHERE id IN {batch}", id),
            },
        ));
    }
}

/// Appends the `rest` of a body's parts, which are given in order with their IDs, to its decoded `first` part.
fn join_parts(first: Bytes, rest: Vec<(i64, Part)>) -> Result<Vec<u8>, SqlError> {
    let mut body = Vec::from(first);
    body.reserve_exact(rest.len() * PART_BYTES);
    for (_, part) in rest {
        body.extend_from_slice(&part.decode()?);
    }
    Ok(body)
}

/// Returns the IDs of all parts of a body of `length` bytes.
fn part_ids(owner: i64, length: u64) -> std::ops::Range<i64> {
    let parts = i64::try_from(length.div_ceil(PART_BYTES as u64)).unwrap_or(PARTS_MAX).clamp(1, PARTS_MAX);
    owner * PARTS_MAX..owner * PARTS_MAX + parts
}
