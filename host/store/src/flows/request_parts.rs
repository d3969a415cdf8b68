//! The bodies of requests that are [too large for their step's row](forebay_core::model::journal::fits_row).
//!
//! Such a row has an empty `request_body`, and the body's size in `parts_bytes`. SQL gets the size of any step's body
//! from `{request_bytes}`. The body is stored in parts of 1 MiB in `component_chunk`, like a
//! [blob](crate::catalog::blobs), under a `digest` that begins with the WorkItem's ID.
//!
//! Whoever inserts, copies or deletes the row of such a step does the same to its parts, in the same transaction.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, Query, SqlError, corrupt, query};

/// Size of every part but the last. Only a journal that is larger than this can have parts.
pub(super) const PART_BYTES: usize = 1 << 20;
/// The `position`s of one step. It leaves the first unused, because position 0 marks a blob.
const POSITIONS: u64 = 4_096;

const INSERT: &str = "INSERT INTO component_chunk (digest, position, stored_at, bytes) VALUES {batch}";

const SELECT: &str = "
    SELECT bytes FROM component_chunk WHERE digest = :digest AND position >= :first AND position < :end
    ORDER BY position";

const COPY: &str = "
    INSERT INTO component_chunk (digest, position, stored_at, bytes)
    SELECT :child, position, stored_at, bytes
    FROM component_chunk AS parent WHERE parent.digest = :parent AND parent.position >= :first AND parent.position < :end";

const DELETE: &str = "DELETE FROM component_chunk WHERE digest = :digest AND position >= :first AND position < :end";

/// Returns the writes that store `body` for step `number`.
pub(super) fn insert(id: WorkItemId, number: u32, body: &Bytes) -> Vec<Query> {
    let parts = (first_position(number) + 1..).zip(body.chunks(PART_BYTES));
    // An unused component is deleted some time after `stored_at`, which a part never reaches.
    Vec::from_iter(parts.map(|(position, part)| {
        query!(INSERT, digest = key(id), position, stored_at = Timestamp::MAX, bytes = body.slice_ref(part))
    }))
}

/// Returns the body of step `number`, which has `length` bytes.
pub(super) async fn read(
    connection: &mut Connection<'_>,
    id: WorkItemId,
    number: u32,
    length: usize,
) -> Result<Bytes, SqlError> {
    let select = query!(SELECT, digest = key(id), first = first_position(number), end = first_position(number + 1));
    let mut body = BytesMut::with_capacity(length);
    for part in connection.query_all::<Bytes, _>(select).await? {
        body.extend_from_slice(&part);
    }
    if body.len() != length {
        return Err(corrupt("request body", format_args!("{} bytes instead of {length}", body.len())));
    }
    Ok(body.freeze())
}

/// Returns the write that gives `child` the parts of its `parent`'s steps `numbers`.
pub(super) fn copy(parent: WorkItemId, child: WorkItemId, numbers: Range<u32>) -> Query {
    let first = first_position(numbers.start);
    let end = first_position(numbers.end);
    query!(COPY, parent = key(parent), child = key(child), first, end)
}

/// Returns the write that deletes the parts of the steps `numbers`.
pub(super) fn delete(id: WorkItemId, numbers: Range<u32>) -> Query {
    query!(DELETE, digest = key(id), first = first_position(numbers.start), end = first_position(numbers.end))
}

fn first_position(number: u32) -> u64 {
    u64::from(number) * POSITIONS
}

/// The key of a blob is padded with zeros instead.
fn key(id: WorkItemId) -> [u8; 32] {
    let mut key = [0xff; 32];
    key[..16].copy_from_slice(id.as_bytes());
    key
}
