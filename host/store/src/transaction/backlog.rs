//! Counts of unfinished messages that were sent directly, by tenant and in total (SND-3).
//!
//! The messages of flows are not counted. They cannot be refused, so one tenant's webhooks could otherwise block the
//! sends of all others.

use std::collections::BTreeMap;

use forebay_core::model::names::TenantName;

use crate::engine::connection::Connection;
use crate::engine::dialect::Conflict;
use crate::engine::row::FromColumns;
use crate::engine::statement::{ReadBatch, ReadHandle, ReadResults, Statement, sorted};
use crate::engine::values::Values;

/// Key of the count over all tenants.
const TOTAL: &str = "";
/// Rows per tenant. The number is fixed, because there can be too many tenants to fold their stripes at startup.
const STRIPES: i64 = 32;
/// A tenant may hold this multiple of what remains free, as in intake's budget.
const HELD_PER_FREE_MAX: i64 = 3;

static SELECT: Statement = Statement::select(
    "(name)",
    "SELECT send_counter.tenant, send_counter.count FROM requested \
     {join} send_counter ON send_counter.tenant = requested.name",
);

pub(crate) static COUNT_SENT: Statement =
    Statement::insert("send_counter (tenant, stripe, count)", Conflict::Add("tenant, stripe", "count"));

/// The counts of some tenants and the total, or a transaction's changes to them.
#[derive(Default)]
pub(crate) struct SendBacklog(BTreeMap<String, i64>);

impl SendBacklog {
    /// Adds the query for `tenants` to `reads`. Pass its results to [`Self::receive`].
    pub(crate) fn look_up<'a>(reads: &mut ReadBatch, tenants: impl Iterator<Item = &'a TenantName>) -> ReadHandle {
        reads.push(&SELECT, sorted(tenants.map(TenantName::as_str).chain([TOTAL]).collect()), Values::bind_one)
    }

    pub(crate) fn receive(results: &ReadResults, handle: ReadHandle) -> Result<Self, sqlx::Error> {
        let mut counts = BTreeMap::new();
        for (key, count) in results.decode(handle, <(String, i64)>::read)? {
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
    pub(crate) async fn write(self, connection: &mut Connection<'_>, stripe: i64) -> Result<(), sqlx::Error> {
        let bind = |values: &mut Values, (key, delta): (String, i64)| {
            values.push(key).push(stripe % STRIPES).push(delta);
        };
        COUNT_SENT.write(connection, self.0.into_iter().collect(), bind).await
    }
}
