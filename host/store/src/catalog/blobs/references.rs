//! Keeps the blobs that one run passes to another, for as long as the receiver is retained.
//!
//! A blob is normally deleted with the group of runs that has created it. A successor and a timer each begin a new
//! group, so that a flow which continues forever does not keep all its blobs. The transaction that creates one calls
//! [`add`] with its input. Only the pack knows what that JSON means, so a blob counts as passed on if its ID appears
//! anywhere in it.

use forebay_core::model::blob::mentioned_blobs;
use forebay_core::model::ids::BlobId;
use forebay_core::model::names::TenantName;
use forebay_sql::{SqlError, query};

use crate::commit::transaction::Transaction;

const INSERT: &str = "
    INSERT INTO blob_reference (holder_id, blob_id) VALUES {batch} ON CONFLICT (holder_id, blob_id) DO NOTHING";

/// The input can contain any ID, so this finds only the tenant's own blobs. A deleted tenant gets no new references.
const OWNED: &str = "
    SELECT stored_blob.id FROM {batch} {join} stored_blob ON stored_blob.id = :id AND stored_blob.tenant = :tenant
    {join} tenant ON tenant.name = stored_blob.tenant AND tenant.deleted_at IS NULL";

/// Deletes the references of a *holder*, the row that has the receiver's input. That is an Event, or for a timer its
/// action.
pub(crate) const DELETE: &str = "DELETE FROM blob_reference WHERE holder_id IN {batch}";

/// Makes the Event or action with the ID `holder` keep those of the tenant's blobs that `body` names.
pub(crate) async fn add(
    tx: &mut Transaction<'_>,
    holder: &[u8; 16],
    tenant: &TenantName,
    body: &[u8],
) -> Result<(), SqlError> {
    let lookups = Vec::from_iter(mentioned_blobs(body).into_iter().map(|id| query!(OWNED, id, tenant)));
    let blobs: Vec<BlobId> = tx.connection.query_all(lookups).await?;
    tx.connection.buffer(blobs.into_iter().map(|blob_id| query!(INSERT, holder_id = &holder[..], blob_id)));
    Ok(())
}
