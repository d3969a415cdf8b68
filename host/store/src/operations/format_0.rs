//! What a database that was converted from format 0 still has in its old form, because no migration can rewrite it.
//!
//! Format 0 stored the idempotency keys of a tenant's tokens as it stored the operator's, partly as digests. A key that was
//! used before the conversion therefore keeps its old form, so that a retry is still recognized.

use std::collections::HashSet;

use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, SqlError, columns, query};

use crate::handles::Format0;
use crate::{SendItem, SendKey, SendRequest, StoreError, Webhook};

const UNTIL: &str = "SELECT value FROM mark WHERE name = 'format_0_until'";

const EVENT: &str = "
    SELECT 1 FROM event {index:event_webhook} {join} receipt {index:PRIMARY} ON receipt.ordinal = event.receipt
    WHERE event.tenant = :tenant AND route = :route AND dedup_key = :dedup_key AND received_at <= :until";

const SEND_KEYS: &str = "
    SELECT message_key.id, created_at
    FROM {batch} {join} message_key ON message_key.id = :id {join} message ON message.ordinal = message_key.ordinal";

/// Reads the time of the conversion, if there has been one.
pub(crate) async fn load(connection: &mut Connection<'_>) -> Result<Option<Timestamp>, SqlError> {
    connection.query_optional(query!(UNTIL)).await
}

impl Format0<'_> {
    /// Returns when the database was converted, or `None` if it has never had format 0.
    pub fn until(self) -> Option<Timestamp> {
        self.store.format_0_until
    }

    /// Removes `prefix` from the dedup key of a request's Event, if format 0 has stored an Event with the resulting key.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn keep_event_key(self, webhook: &mut Webhook, prefix: &str) -> Result<(), StoreError> {
        let Some(until) = self.until() else { return Ok(()) };
        let Webhook { tenant, route, events, .. } = webhook;
        let dedup_key = events[0].dedup_key.replacen(prefix, "", 1);
        let stored = query!(EVENT, tenant = &*tenant, route = &*route, dedup_key = dedup_key.as_str(), until);
        if self.store.query_optional::<i64, _>(stored).await?.is_some() {
            events[0].dedup_key = dedup_key;
        }
        Ok(())
    }

    /// Gives each item the key that its sender has named, without a prefix, if format 0 has stored a message with that key.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn keep_send_keys(self, request: &mut SendRequest) -> Result<(), StoreError> {
        let Some(until) = self.until() else { return Ok(()) };
        let old_keys = Vec::from_iter(request.items.iter().map(|item| old_send_key(&request.tenant, item)));
        let lookups = Vec::from_iter(old_keys.iter().flatten().map(|key| query!(SEND_KEYS, id = &key.id[..])));
        let stored: Vec<([u8; 32], Timestamp)> = self.store.query(lookups).await?.all(columns!(id, created_at))?;
        let used = HashSet::<_>::from_iter(stored.into_iter().filter(|(_, at)| *at <= until).map(|(id, _)| id));
        for (item, old_key) in request.items.iter_mut().zip(old_keys) {
            item.key = old_key.filter(|key| used.contains(&key.id)).or(item.key);
        }
        Ok(())
    }
}

fn old_send_key(tenant: &TenantName, item: &SendItem) -> Option<SendKey> {
    Some(SendKey::new(tenant, item.messages.first()?.idempotency_key.as_deref()?, item.key?.fingerprint))
}
