//! Offers new Events to legacy workers, according to their pack's mode.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use forebay_core::compat::ExecutionMode;
use forebay_core::model::event::Header;
use forebay_core::model::names::PackName;
use forebay_core::model::pack::Ordering;

use crate::engine::connection::Connection;
use crate::engine::dialect::{Conflict, Lock};
use crate::engine::row::FromColumns;
use crate::engine::statement::{ReadBatch, ReadHandle, ReadResults, Statement};
use crate::engine::values::{Values, values};
use crate::work::materialize::{coalesces, projection};
use crate::work::projection::lane_key;
use crate::{NewEvent, Webhook};

static LOCK_MODES: Statement = Statement::lock(
    "(pack)",
    "SELECT cutover.pack, cutover.mode FROM requested {join} cutover {index:PRIMARY} ON cutover.pack = requested.pack \
     AND cutover.mode <> 'native'",
    Lock::Share,
);

static INSERT: Statement = Statement::insert(
    "legacy_event (ordinal, id, pack, tenant, route, dedup_key, source_key, event_type, received_at, mirror, \
     queue_class, in_route_lane, coalesces, projection_lane, content_type, headers, body)",
    Conflict::Fail,
);

/// The modes that apply to one enqueue transaction, and the Events that it offers to legacy workers.
#[derive(Default)]
pub(crate) struct Offers {
    modes: BTreeMap<PackName, ExecutionMode>,
    rows: Vec<Values>,
}

impl Offers {
    /// Adds a query that share-locks the modes of packs in a cutover, so that no Event slips in behind a step.
    ///
    /// It must precede the lane locks, which is the order in which a backfill takes them.
    pub(crate) fn look_up(reads: &mut ReadBatch, webhooks: &[&Webhook]) -> ReadHandle {
        let packs: BTreeSet<&PackName> = webhooks.iter().map(|webhook| &webhook.pack).collect();
        reads.push(&LOCK_MODES, Vec::from_iter(packs), Values::bind_one)
    }

    pub(crate) fn from_lookup(results: &ReadResults, lookup: ReadHandle) -> Result<Self, sqlx::Error> {
        Ok(Self { modes: results.decode(lookup, FromColumns::read)?.into_iter().collect(), rows: Vec::new() })
    }

    pub(crate) fn mode(&self, webhook: &Webhook) -> ExecutionMode {
        self.modes.get(&webhook.pack).filter(|_| !webhook.is_tick).copied().unwrap_or_default()
    }

    /// Offers a new Event to legacy workers if its pack's mode calls for that.
    pub(crate) fn add(&mut self, ordinal: i64, webhook: &Webhook, event: &NewEvent) {
        let Webhook { pack, tenant, route, coalescing, .. } = webhook;
        let (mode, source) = (self.mode(webhook), event.source_key.as_deref());
        if !mode.offers_to_legacy() {
            return;
        }
        let projected = projection(*coalescing, route, source).and(source);
        let mut row = values![ordinal, event.id.to_string(), pack, tenant, route, event.dedup_key.as_str()];
        row.push(source).push(event.event_type.as_deref()).push(webhook.received_at);
        row.push(if mode.creates_work_items() { "open" } else { "none" }).push(event.queue_class);
        row.push(webhook.ordering == Ordering::Route).push(coalesces(*coalescing, route).as_ref());
        row.push(projected.map(|source| lane_key(tenant, pack, route, source).key));
        row.push(webhook.content_type.as_str()).push(to_json(&webhook.headers)).push(Bytes::clone(&event.body));
        self.rows.push(row);
    }

    pub(crate) async fn store(self, connection: &mut Connection<'_>) -> Result<(), sqlx::Error> {
        INSERT.write(connection, self.rows, Values::append).await
    }
}

/// Encodes headers as a JSON array of `[name, value]` pairs.
fn to_json(headers: &[Header]) -> String {
    let pair = |header: &Header| serde_json::json!([header.name, String::from_utf8_lossy(&header.value)]);
    headers.iter().map(pair).collect::<serde_json::Value>().to_string()
}
