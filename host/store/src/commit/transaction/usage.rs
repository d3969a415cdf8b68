//! Counts the rows and bytes that each tenant stores, which its quota limits. A tenant's counter is the sum of
//! several rows, called *stripes*, so that concurrent transactions do not wait for the same row.
//!
//! Invariant: whatever inserts, resizes or deletes a counted row records the change in `Transaction::usage`, which is
//! written with the commit. `operations::maintenance::counters` has the definition in SQL, and checks the counters
//! against it.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::model::names::TenantName;
use forebay_core::model::storage::Usage;
use forebay_core::model::tenant::TenantDirectory;
use forebay_sql::{Connection, Query, ReadBatch, ReadHandle, ReadResults, SqlError, columns, from_row, query};

/// Number of stripes of a tenant that was created at runtime, rather than in the configuration file.
///
/// Every restart gives the writers new stripes, so a starting host merges the old ones. There can be too many runtime
/// tenants for that, so the writers share this fixed set for them.
pub(super) const STRIPES: i64 = 32;

const SELECT: &str = "
    SELECT tenant, stored_rows, stored_bytes, backlog, blob_bytes FROM {batch} {join} usage_counter ON tenant = :tenant";

const ADD: &str = "
    INSERT INTO usage_counter (tenant, stripe, stored_rows, stored_bytes, backlog, blob_bytes) VALUES {batch}
    ON CONFLICT (tenant, stripe) DO UPDATE
    SET stored_rows = usage_counter.stored_rows + excluded.stored_rows,
        stored_bytes = usage_counter.stored_bytes + excluded.stored_bytes,
        backlog = usage_counter.backlog + excluded.backlog,
        blob_bytes = usage_counter.blob_bytes + excluded.blob_bytes";

from_row!(|row| Usage { rows: row.get("stored_rows")?, bytes: row.get("stored_bytes")?, backlog, blob_bytes });

/// The usage of some tenants, or a transaction's changes to it.
#[derive(Debug, Default)]
pub struct UsageByTenant(BTreeMap<TenantName, Usage>);

impl UsageByTenant {
    /// Returns the usage of `tenant`, which is zero if it was not read.
    pub fn get(&self, tenant: &TenantName) -> Usage {
        self.0.get(tenant).copied().unwrap_or_default()
    }

    /// Adds the query for `tenants` to `reads`. Pass its results to [`Self::receive`].
    pub(crate) fn look_up<'a>(reads: &mut ReadBatch, tenants: impl Iterator<Item = &'a TenantName>) -> ReadHandle {
        reads.add(BTreeSet::from_iter(tenants).into_iter().map(|tenant| query!(SELECT, tenant)))
    }

    pub(crate) fn receive(results: &ReadResults, handle: ReadHandle) -> Result<Self, SqlError> {
        let mut sums = Self::default();
        for (tenant, usage) in results.read_with::<(TenantName, Usage)>(handle, columns!(tenant, usage))? {
            sums.add(&tenant, usage);
        }
        Ok(sums)
    }

    pub(crate) async fn load<'a>(
        connection: &mut Connection<'_>,
        tenants: impl Iterator<Item = &'a TenantName>,
    ) -> Result<Self, SqlError> {
        let mut reads = ReadBatch::default();
        let handle = Self::look_up(&mut reads, tenants);
        Self::receive(&reads.fetch(connection).await?, handle)
    }

    pub(crate) fn add(&mut self, tenant: &TenantName, change: Usage) {
        match self.0.get_mut(tenant) {
            Some(usage) => *usage += change,
            None => _ = self.0.insert(tenant.clone(), change),
        }
    }

    /// Adds these changes to the counters, in key order so that writers cannot deadlock.
    ///
    /// `stripe` is the writer's own. A tenant from the configuration file may have all of the traffic, so it gets that
    /// one, for which no other writer waits.
    pub(super) fn write(self, connection: &mut Connection<'_>, tenants: &TenantDirectory, stripe: i64) {
        let changes = self.0.into_iter().filter(|(_, change)| *change != Usage::default());
        connection.buffer(changes.map(|(tenant, change)| {
            add(&tenant, if tenants.is_configured(&tenant) { stripe } else { stripe % STRIPES }, change)
        }));
    }
}

/// Returns the statement that adds to one stripe of a tenant's counter.
pub(crate) fn add(tenant: &TenantName, stripe: i64, Usage { rows, bytes, backlog, blob_bytes }: Usage) -> Query {
    query!(ADD, tenant, stripe, stored_rows = rows, stored_bytes = bytes, backlog, blob_bytes)
}
