//! Ties a signed webhook to the first account that uses it, if its signature does not cover the account.
//!
//! All tenants share an app's webhook route, and the request names the provider account that it is for. If that name is
//! not signed, whoever has one genuine request could send it again for another account. Intake calls this to refuse
//! that. Likewise, it ties a one-time token to the digest of its body, in place of an account.
//!
//! Rows hold only digests and belong to no tenant, so they outlast Events, disconnections and erasure. Otherwise,
//! deleting a tenant's data would make its old requests usable for another account.

use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_sql::query;

use crate::StoreError;
use crate::handles::Signatures;

/// Time for which a signature is remembered. It bounds the size of the table.
const REMEMBERED_FOR: Duration = Duration::from_secs(90 * 86_400);

const INSERT: &str = "
    INSERT INTO used_signature (digest, account, used_at) VALUES (:digest, :account, :now)
    ON CONFLICT (digest) DO NOTHING";
const ACCOUNT: &str = "SELECT account FROM used_signature WHERE digest = :digest";
const EXPIRED: &str = "SELECT digest FROM used_signature WHERE used_at < :before LIMIT :limit";
const DELETE: &str = "DELETE FROM used_signature WHERE digest IN {batch}";

impl Signatures<'_> {
    /// Durably records that `account` uses the signed message with `digest`. Returns `false` if another one has used it.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn claim(self, digest: [u8; 32], account: [u8; 32], now: Timestamp) -> Result<bool, StoreError> {
        self.store.write_queries("claim_signature", vec![query!(INSERT, digest, account, now)]).await?;
        let first: Option<[u8; 32]> = self.store.query_optional(query!(ACCOUNT, digest)).await?;
        Ok(first == Some(account))
    }

    /// Forgets up to `limit` old signatures, and returns their number.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn purge(self, limit: u32, now: Timestamp) -> Result<usize, StoreError> {
        // This is the earliest time of the host's and the database's clocks, so that a fast one deletes nothing early.
        let before = self.store.retention_time(now).await? - REMEMBERED_FOR;
        let digests: Vec<[u8; 32]> = self.store.query_all(query!(EXPIRED, before, limit)).await?;
        self.store
            .write_queries("purge_signatures", digests.iter().map(|&digest| query!(DELETE, digest)).collect())
            .await?;
        Ok(digests.len())
    }
}
