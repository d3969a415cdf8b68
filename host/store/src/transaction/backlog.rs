//! Counts of unfinished messages that were sent directly, by tenant and in total (SND-3).
//!
//! The messages of flows are not counted. They cannot be refused, so one tenant's webhooks could otherwise block the
//! sends of all others.

use crate::engine::{Connection, ReadBatch, ReadHandle, ReadResults, columns, query, sorted};
use std::collections::BTreeMap;

use forebay_core::model::names::TenantName;

/// Key of the count over all tenants.
const TOTAL: &str = "";
/// Rows per tenant. The number is fixed, because there can be too many tenants to fold their stripes at startup.
const STRIPES: i64 = 32;
/// A tenant's count may reach this multiple of the capacity that is still free. Intake's budget has the same rule.
const HELD_PER_FREE_MAX: i64 = 3;

const SELECT: &str = "SELECT tenant, count FROM {batch} {join} send_counter ON tenant = :tenant";

pub(crate) const COUNT_SENT: &str = "
    INSERT INTO send_counter (tenant, stripe, count) VALUES {batch}
    ON CONFLICT (tenant, stripe) DO UPDATE SET count = send_counter.count + excluded.count";

/// The counts of some tenants and the total, or a transaction's changes to them.
#[derive(Default)]
pub(crate) struct SendBacklog(BTreeMap<String, i64>);

impl SendBacklog {
    /// Adds the query for `tenants` to `reads`. Pass its results to [`Self::receive`].
    pub(crate) fn look_up<'a>(reads: &mut ReadBatch, tenants: impl Iterator<Item = &'a TenantName>) -> ReadHandle {
        let keys = sorted(tenants.map(TenantName::as_str).chain([TOTAL]).collect());
        reads.add(keys.into_iter().map(|tenant| query!(SELECT, tenant)))
    }

    pub(crate) fn receive(results: &ReadResults, handle: ReadHandle) -> Result<Self, sqlx::Error> {
        let mut counts = BTreeMap::new();
        for (key, count) in results.read_with::<(String, i64)>(handle, columns!(tenant, count))? {
            *counts.entry(key).or_default() += count;
        }
        Ok(Self(counts))
    }

    pub(crate) fn add(&mut self, tenant: &TenantName, messages: i64) {
        for key in [TOTAL, tenant.as_str()] {
            *self.0.entry(key.to_owned()).or_default() += messages;
        }
    }

    /// Returns `true` if `tenant` would still be below its share of `limit` before the last of `messages`.
    pub(crate) fn has_room(&self, tenant: &TenantName, messages: i64, limit: u64) -> bool {
        let [held, total] = [tenant.as_str(), TOTAL].map(|key| self.0.get(key).unwrap_or(&0) + messages - 1);
        held / HELD_PER_FREE_MAX < (-total).saturating_add_unsigned(limit)
    }

    /// Adds these changes to the stored counts, in key order so that writers cannot deadlock.
    pub(crate) fn write(self, connection: &mut Connection<'_>, stripe: i64) {
        let stripe = stripe % STRIPES;
        connection.buffer(self.0.into_iter().map(|(tenant, count)| query!(COUNT_SENT, tenant, stripe, count)));
    }
}
