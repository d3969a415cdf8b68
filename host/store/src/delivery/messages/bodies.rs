//! Reads the bodies of messages, which `crate::body` splits into compressed parts of 1 MiB.
//!
//! The first part is stored in the row of `message_payload`, so nearly all bodies need no row of their own and no
//! second query.

use bytes::Bytes;
use forebay_core::model::ids::MessageId;
use forebay_sql::{Connection, Row, SqlError, columns, query};

use crate::body::{BodyTable, PART_BYTES, Part};

const LENGTH: &str = "
    SELECT payload.ordinal, body_bytes
    FROM message {join} message_payload AS payload ON payload.ordinal = message.ordinal WHERE id = :id";

/// Decodes the columns `codec` and `body` of a payload.
pub(crate) fn first_part(row: &Row) -> Result<Bytes, SqlError> {
    Part { codec: row.get("codec")?, bytes: row.get("body")? }.decode()
}

/// Extends the decoded first part of a message's body to the whole body.
pub(super) async fn complete(connection: &mut Connection<'_>, id: MessageId, body: &mut Bytes) -> Result<(), SqlError> {
    // Only a full first part can be followed by others.
    if body.len() == PART_BYTES {
        let (ordinal, length) = connection.query(query!(LENGTH, id)).await?.one(columns!(ordinal, body_bytes))?;
        *body = BodyTable::Messages.complete(connection, ordinal, length, std::mem::take(body)).await?;
    }
    Ok(())
}
