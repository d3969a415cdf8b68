//! Applies the real admission rules to a sample request, without a listener or a store.
//!
//! The tools for pack authors use this to turn a fixture's request into the events that a running host would store.

use std::sync::Arc;

use bytes::Bytes;
use forebay_core::model::anomaly::Anomalies;
use forebay_core::model::event::Event;
use forebay_core::model::ids::ReceiptId;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::{GenerationNumber, Route};
use forebay_core::model::time::Timestamp;
use forebay_platform::secrets::Secret;
use forebay_store::{AccountEvents, NewEvent, Webhook};
use http::HeaderMap;

use super::apps::webhook_for;
use super::routes::RouteEntry;
use super::validate::{Submission, resolve_aliases};
use super::verify::{SignedRequest, verify};

/// A sample request and its target route.
#[derive(Debug)]
pub struct Sample<'s> {
    /// The target tenant.
    pub tenant: TenantName,
    /// The pack that declares the route.
    pub pack: PackName,
    /// The generation that would admit it.
    pub generation: GenerationNumber,
    /// The target route.
    pub route: &'s Route,
    /// The request's query, without its `?`.
    pub query: String,
    /// The request's headers.
    pub headers: HeaderMap,
    /// The request's body.
    pub body: Bytes,
    /// The simulated arrival time.
    pub received_at: Timestamp,
    /// Distinguishes the IDs of samples that arrive at the same time.
    pub entropy: [u8; 10],
}

impl Sample<'_> {
    /// Returns whether the request, if posted to `uri`, passes the route's verification with one of `secrets`.
    pub fn is_authentic(self, uri: &str, secrets: &[Secret]) -> bool {
        let headers = resolve_aliases(self.route, self.headers);
        let request = SignedRequest {
            method: "POST",
            uri,
            query: &self.query,
            headers: &headers,
            body: &self.body,
            issuer_key: None,
        };
        verify(&self.route.verification, request, secrets, self.received_at).is_ok()
    }

    /// Returns the events in payload order, with deterministic ids, and the anomalies among them.
    ///
    /// Does not verify the signature. On the route of an app, the events are grouped by account, and the tenant gets
    /// those of every account. A request that intake refuses as too large has none.
    pub fn events(self) -> (Vec<Event>, Anomalies) {
        let submission = self.submission();
        let webhooks = match &self.route.app {
            None => Vec::from_iter(submission.to_webhook(self.tenant).ok()),
            Some(app) => {
                let receipt_id = ReceiptId::new(self.received_at, self.entropy);
                let to_webhook =
                    |events| webhook_for(&submission.entry, self.tenant.clone(), receipt_id, self.received_at, events);
                submission.to_accounts(app).unwrap_or_default().into_iter().map(to_webhook).collect()
            }
        };
        let mut events = Vec::new();
        for webhook in &webhooks {
            events.extend(webhook.events.iter().map(|event| as_stored(webhook, event)));
        }
        let new_events = webhooks.iter().flat_map(|webhook| &webhook.events);
        (events, new_events.flat_map(|event| event.anomalies.iter()).collect())
    }

    /// Returns the events of each account, or nothing unless the route belongs to an app. Does not verify the
    /// signature.
    pub fn accounts(self) -> Vec<AccountEvents> {
        self.route.app.as_ref().and_then(|app| self.submission().to_accounts(app).ok()).unwrap_or_default()
    }

    pub(super) fn submission(&self) -> Submission {
        Submission {
            entry: Arc::new(RouteEntry {
                tenant: self.route.app.is_none().then(|| self.tenant.clone()),
                connection: None,
                pack: self.pack.clone(),
                generation: self.generation,
                route: Arc::new(self.route.clone()),
            }),
            // The URL and the secrets are left empty, because the signature is not verified.
            uri: String::new(),
            query: self.query.clone(),
            headers: resolve_aliases(self.route, self.headers.clone()),
            body: self.body.clone(),
            secrets: Arc::new([]),
            issuer_key: None,
            time: self.received_at.into(),
            // These are the random parts of the IDs of the receipt, the first event and its run.
            entropy: [self.entropy; 3],
        }
    }
}

/// Returns the Event that the store would make of one of the events of `webhook`.
fn as_stored(webhook: &Webhook, new_event: &NewEvent) -> Event {
    Event {
        id: new_event.id,
        receipt_id: webhook.receipt_id,
        tenant: webhook.tenant.clone(),
        pack: webhook.pack.clone(),
        generation: webhook.generation,
        route: webhook.route.clone(),
        source_key: new_event.source_key.clone(),
        dedup_key: new_event.dedup_key.clone(),
        event_type: new_event.event_type.clone(),
        payload_digest: new_event.payload_digest,
        // This is a placeholder for the digest from which a stored Event's run derives its random values.
        identity: [0; 32],
        // This is set only when a long run continues in a new execution, and never for a webhook.
        chain_route: None,
        collected: Vec::new(),
        content_type: webhook.content_type.clone(),
        headers: webhook.headers.clone(),
        body: new_event.body.clone(),
        received_at: webhook.received_at,
        trace: None,
    }
}
