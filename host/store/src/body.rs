//! Storage of bodies: compressed, in parts, and in tables of their own whose rows are never updated.
//!
//! A body is split into parts of 1 MiB, so that no row approaches a server's row or packet limit. Each part is
//! compressed separately. The owner's row stores the body's length, from which the number of parts follows.

use bytes::Bytes;

use crate::engine::compression::{compress, decompress};
use crate::engine::connection::Connection;
use crate::engine::row::{Columns, FromColumns, corrupt};
use crate::engine::statement::Statement;
use crate::engine::values::Values;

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
    codec: i64,
    bytes: Bytes,
}

impl EncodedBody {
    /// Splits and compresses `body`. Intake does this before it submits a request, to keep the work off the writer.
    ///
    /// # Panics
    ///
    /// Panics if the body exceeds 4 GiB, which the configuration does not allow.
    pub(crate) fn new(body: &Bytes) -> Self {
        assert!(i64::try_from(body.len() / PART_BYTES).is_ok_and(|parts| parts < PARTS_MAX), "body is too large");
        let part = |start: usize| {
            let bytes = body.slice(start..body.len().min(start + PART_BYTES));
            match compress(&bytes) {
                Some(frame) => Part { codec: ZSTD, bytes: frame.into() },
                None => Part { codec: VERBATIM, bytes },
            }
        };
        Self((0..body.len().max(1)).step_by(PART_BYTES).map(part).collect())
    }

    /// Returns each part with its position.
    pub(crate) fn into_parts(self) -> impl Iterator<Item = (i64, Part)> {
        (0..).zip(self.0)
    }
}

impl Part {
    /// Binds `codec` and `bytes`, which are NULL if there is no part.
    pub(crate) fn bind(values: &mut Values, part: Option<Self>) {
        let (codec, bytes) = part.map(|part| (part.codec, part.bytes)).unzip();
        values.push(codec).push(bytes);
    }

    /// Returns the uncompressed bytes.
    pub(crate) fn decode(self) -> Result<Bytes, sqlx::Error> {
        match self.codec {
            VERBATIM => Ok(self.bytes),
            ZSTD => decompress(&self.bytes).map(Bytes::from).ok_or_else(|| corrupt("body", "invalid zstd frame")),
            codec => Err(corrupt("body codec", codec)),
        }
    }
}

crate::engine::from_row!(Part { codec, bytes });

impl FromColumns for Part {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self { codec: columns.next()?, bytes: columns.next()? })
    }
}

/// A table with the columns `id`, `codec` and `bytes`. Declared with [`body_table!`].
pub(crate) struct BodyTable {
    pub(crate) insert: Statement,
    pub(crate) select: Statement,
    pub(crate) delete: Statement,
}

/// Builds the [`BodyTable`] with the given name.
macro_rules! body_table {
    ($table:literal) => {{
        use $crate::engine::dialect::Conflict;
        use $crate::engine::statement::Statement;
        $crate::body::BodyTable {
            insert: Statement::insert(concat!($table, " (id, codec, bytes)"), Conflict::Fail),
            select: Statement::select(
                "(id)",
                concat!(
                    "SELECT part.id, codec, bytes FROM requested {join} ",
                    $table,
                    " AS part ON part.id = requested.id"
                ),
            ),
            delete: Statement::delete($table, "id"),
        }
    }};
}
pub(crate) use body_table;

impl BodyTable {
    /// Inserts bodies, given with their owners' ordinals.
    pub(crate) async fn insert(
        &'static self,
        connection: &mut Connection<'_>,
        bodies: Vec<(i64, EncodedBody)>,
    ) -> Result<(), sqlx::Error> {
        let mut rows = Vec::with_capacity(bodies.len());
        for (owner, body) in bodies {
            rows.extend(body.into_parts().map(|(position, part)| (owner * PARTS_MAX + position, part)));
        }
        self.insert.write(connection, rows, |values, (id, part)| Part::bind(values.push(id), Some(part))).await
    }

    /// Inserts all parts but the first, which it returns for the caller to store in the owner's row.
    pub(crate) async fn insert_rest(
        &'static self,
        connection: &mut Connection<'_>,
        owner: i64,
        body: EncodedBody,
    ) -> Result<Option<Part>, sqlx::Error> {
        let mut parts = body.into_parts().map(|(position, part)| (owner * PARTS_MAX + position, part));
        let first = parts.next().map(|(_, part)| part);
        self.insert
            .write(connection, parts.collect(), |values, (id, part)| Part::bind(values.push(id), Some(part)))
            .await?;
        Ok(first)
    }

    /// Returns the whole body, given its decoded first part. Most bodies have no other, and need no query.
    pub(crate) async fn complete(
        &'static self,
        connection: &mut Connection<'_>,
        owner: i64,
        length: u64,
        first: Bytes,
    ) -> Result<Bytes, sqlx::Error> {
        if first.len() as u64 == length {
            return Ok(first);
        }
        let ids = part_ids(owner, length).skip(1).collect();
        let mut rest: Vec<(i64, Part)> =
            self.select.fetch(connection, ids, Values::bind_one, FromColumns::read).await?;
        rest.sort_unstable_by_key(|(id, _)| *id);
        let mut body = Vec::from(first);
        body.reserve_exact(rest.len() * PART_BYTES);
        for (_, part) in rest {
            body.extend_from_slice(&part.decode()?);
        }
        if body.len() as u64 != length {
            return Err(corrupt("body", format_args!("{} bytes instead of {length}", body.len())));
        }
        Ok(body.into())
    }

    /// Deletes bodies, given by their owners' ordinals and their lengths.
    pub(crate) async fn delete(
        &'static self,
        connection: &mut Connection<'_>,
        bodies: Vec<(i64, u64)>,
    ) -> Result<(), sqlx::Error> {
        let ids = bodies.into_iter().flat_map(|(owner, length)| part_ids(owner, length)).collect();
        self.delete.write(connection, ids, Values::bind_one).await
    }
}

fn part_ids(owner: i64, length: u64) -> std::ops::Range<i64> {
    let parts = i64::try_from(length.div_ceil(PART_BYTES as u64)).unwrap_or(PARTS_MAX).clamp(1, PARTS_MAX);
    owner * PARTS_MAX..owner * PARTS_MAX + parts
}
