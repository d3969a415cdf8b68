//! Message bodies. The first part is stored with the payload, so that nearly all bodies need no row of their own.

use bytes::Bytes;
use forebay_core::model::ids::MessageId;

use crate::body::{BodyTable, PART_BYTES};
use crate::engine::connection::Connection;
use crate::engine::values::values;

const LENGTH: &str = "SELECT payload.ordinal, payload.body_bytes FROM message \
     {join} message_payload AS payload ON payload.ordinal = message.ordinal WHERE message.id = ?";

/// Extends the decoded first part of a message's body to the whole body.
pub(crate) async fn complete(
    connection: &mut Connection<'_>,
    id: MessageId,
    body: &mut Bytes,
) -> Result<(), sqlx::Error> {
    if body.len() == PART_BYTES {
        let (ordinal, length) = connection.read_one(LENGTH, values![id]).await?;
        *body = BodyTable::Messages.complete(connection, ordinal, length, std::mem::take(body)).await?;
    }
    Ok(())
}
