//! Offers new Events to legacy workers.
//!
//! `materialize` calls this for every group of webhooks. If the pack's mode says so, an Event is copied into
//! `legacy_event`, the table that those workers poll. Packs that are not in a cutover get no such rows.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use forebay_core::compat::ExecutionMode;
use forebay_core::model::header::Header;
use forebay_core::model::names::PackName;
use forebay_core::model::pack::{Coalescing, Ordering};
use forebay_sql::{Connection, Query, ReadBatch, ReadHandle, ReadResults, SqlError, columns, query};

use crate::queue::projection::lane_key;
use crate::{NewEvent, Webhook, WebhookKind};

/// Packs in `native` mode, the one without a cutover, are neither returned nor locked.
const LOCK_MODES: &str = "
    SELECT pack, mode FROM {batch} {join} cutover {index:PRIMARY} ON pack = :pack AND mode <> 'native'
    FOR SHARE OF cutover";

const INSERT: &str = "
    INSERT INTO legacy_event (ordinal, id, pack, tenant, route, dedup_key, source_key, event_type, received_at, mirror,
        queue_class, in_route_lane, coalesces, projection_lane, content_type, headers, body, ordering_scope)
    VALUES {batch}";

/// The modes that apply to one enqueue transaction, and the Events that it offers to legacy workers.
#[derive(Default)]
pub(crate) struct Offers {
    modes: BTreeMap<PackName, ExecutionMode>,
    inserts: Vec<Query>,
}

impl Offers {
    /// Adds a query that share-locks the modes of packs in a cutover, so that a step of the cutover
    /// waits for this transaction's Events.
    ///
    /// It must precede the locks on ordering lanes. The backfill, which creates the runs of Events that only legacy
    /// workers had, takes the locks in that order, and would otherwise deadlock with this.
    pub(crate) fn look_up(reads: &mut ReadBatch, webhooks: &[&Webhook]) -> ReadHandle {
        let packs: BTreeSet<&PackName> = webhooks.iter().map(|webhook| &webhook.pack).collect();
        reads.add(packs.into_iter().map(|pack| query!(LOCK_MODES, pack)))
    }

    pub(crate) fn from_lookup(results: &ReadResults, lookup: ReadHandle) -> Result<Self, SqlError> {
        Ok(Self { modes: BTreeMap::from_iter(results.read_with(lookup, columns!(pack, mode))?), inserts: Vec::new() })
    }

    /// Returns the mode that applies to `webhook`. Legacy workers only get the webhooks of providers. Other inputs,
    /// such as a schedule's tick or a signal, are always handled as in `native` mode.
    pub(crate) fn mode(&self, webhook: &Webhook) -> ExecutionMode {
        match (&webhook.kind, self.modes.get(&webhook.pack)) {
            (WebhookKind::Provider | WebhookKind::App, Some(mode)) => *mode,
            _ => Default::default(),
        }
    }

    /// Offers a new Event to legacy workers if its pack's mode calls for that.
    pub(crate) fn add(&mut self, ordinal: i64, webhook: &Webhook, event: &NewEvent) {
        let Webhook { pack, tenant, route, coalescing, .. } = webhook;
        let mode = self.mode(webhook);
        if !mode.offers_to_legacy() {
            return;
        }
        let source_key = event.source_key.as_deref();
        let projected_source = if *coalescing == Coalescing::SourceProjection { source_key } else { None };
        self.inserts.push(query!(
            INSERT,
            ordinal,
            id = event.id.to_string(),
            pack,
            tenant,
            route,
            dedup_key = event.dedup_key.as_str(),
            source_key,
            event_type = event.event_type.as_deref(),
            received_at = webhook.received_at,
            // `open` means that either side may claim the Event's mirror. `none` means that there is none yet, because
            // only legacy workers run.
            mirror = if mode.creates_work_items() { "open" } else { "none" },
            // These four record the route's rules for priority, ordering and coalescing (skipping all but a source's
            // latest event), so that a WorkItem which is created later follows them. The API for legacy workers applies
            // the last three too.
            queue_class = event.queue_class,
            in_route_lane = webhook.ordering == Ordering::Route,
            coalesces = (*coalescing == Coalescing::LatestBySource).then_some(route),
            projection_lane = projected_source.map(|source| lane_key(route, source)),
            content_type = webhook.content_type.as_str(),
            headers = to_json(&webhook.headers),
            body = Bytes::clone(&event.body),
            ordering_scope = &webhook.lane_scope(),
        ));
    }

    pub(crate) fn store(self, connection: &mut Connection<'_>) {
        connection.buffer(self.inserts);
    }
}

/// Encodes headers as a JSON array of `[name, value]` pairs.
fn to_json(headers: &[Header]) -> String {
    let pair = |header: &Header| serde_json::json!([header.name, String::from_utf8_lossy(&header.value)]);
    headers.iter().map(pair).collect::<serde_json::Value>().to_string()
}
