//! Verifies a fully received request and converts it into a webhook.
//!
//! This module uses no I/O, clock or random source, so large bodies can be validated on the blocking pool.

use std::sync::Arc;

use bytes::Bytes;
use forebay_core::model::anomaly::Anomaly;
use forebay_core::model::event::{CONTENT_TYPE_BYTES_MAX, Header};
use forebay_core::model::ids::{EventId, ReceiptId, WorkItemId};
use forebay_core::model::pack::Route;
use forebay_core::model::query::QUERY_HEADER;
use forebay_core::model::time::Timestamp;
use forebay_platform::secrets::Secret;
use forebay_store::{NewEvent, Webhook, WebhookKind};
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, Method};
use sha2::{Digest, Sha256};

use super::handshake;
use super::response::HandshakeReply;
use super::response::Rejection;
use super::routes::RouteEntry;
use super::split::{COMPANION_BYTES_MAX, COMPANION_HEADER, Part, Split, split};
use super::verify::{SignedRequest, verify};
use super::{form, keys, query};

/// Random bytes for the ids of the receipt, the first event and the first work item.
pub(super) type IdEntropy = [[u8; 10]; 3];

/// A fully received request and everything needed to validate it.
pub(super) struct Submission {
    pub(super) entry: Arc<RouteEntry>,
    /// The URL that the sender used. Empty if the route's signature does not cover it.
    pub(super) uri: String,
    /// The query, without its `?`.
    pub(super) query: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    pub(super) secrets: Arc<[Secret]>,
    pub(super) now: Timestamp,
    pub(super) entropy: IdEntropy,
}

/// A verified request.
pub(super) enum ValidatedRequest {
    /// A webhook to be stored.
    Webhook(Webhook),
    /// A handshake, with the response to send.
    Handshake(HandshakeReply),
}

impl Submission {
    /// Verifies the signature and classifies the request as a webhook or a handshake.
    pub(super) fn validate(self) -> Result<ValidatedRequest, Rejection> {
        let signed =
            SignedRequest { method: Method::POST.as_str(), uri: &self.uri, headers: &self.headers, body: &self.body };
        match verify(&self.entry.route.verification, signed, &self.secrets, self.now) {
            Ok(()) => {}
            Err(Rejection::SignatureMissing)
                if handshake::is_probe(self.entry.route.handshake.as_ref(), &self.body) =>
            {
                return Ok(ValidatedRequest::Handshake(HandshakeReply::Text(String::new())));
            }
            // The signature may cover the decoded body, but decoding before authentication would allow zip bombs.
            Err(Rejection::SignatureMismatch) if is_encoded(&self.headers) => return Err(Rejection::ContentEncoding),
            Err(rejection) => return Err(rejection),
        }
        if let Some(handshake) = &self.entry.route.handshake {
            // During rotation there are several secrets. Respond with the one that the provider signed with.
            let signed_with = |secret: &&Secret| {
                verify(&self.entry.route.verification, signed, std::slice::from_ref(*secret), self.now).is_ok()
            };
            if let Some(reply) =
                handshake::reply_to_body(handshake, &self.body, || self.secrets.iter().find(signed_with))?
            {
                return Ok(ValidatedRequest::Handshake(reply));
            }
            if !handshake::may_deliver(handshake, &self.body) {
                return Err(Rejection::SignatureMismatch);
            }
        }
        Ok(ValidatedRequest::Webhook(self.into_webhook()))
    }

    /// Splits the body into events and derives their keys. Does not verify the signature.
    pub(super) fn into_webhook(self) -> Webhook {
        let Self { entry, uri: _, query, headers, body, secrets, now, entropy } = self;
        let route = &entry.route;
        let receipt_id = ReceiptId::new(now, entropy[0]);
        let payload = route.verification.signs_payload().then(|| form::payload(&body)).flatten();
        let (body, mut content_type) = match payload {
            // The form around the payload is not authenticated.
            Some(payload) => (payload.into(), "application/json".to_owned()),
            None => (body, content_type(&headers)),
        };
        let truncated = (content_type.len() > CONTENT_TYPE_BYTES_MAX).then_some(Anomaly::ContentTypeTruncated);
        content_type.truncate(content_type.floor_char_boundary(CONTENT_TYPE_BYTES_MAX));
        let encoded = is_encoded(&headers).then_some(Anomaly::ContentEncoded);
        let Split { parts, mut companion } = split(body, route.event_list.as_ref());
        let oversized = companion.take_if(|json| json.len() > COMPANION_BYTES_MAX).map(|_| Anomaly::CompanionTooLarge);
        let query = query::of_webhook(&query, &route.verification, &secrets);
        let mut events = Vec::with_capacity(parts.len());
        for (position, Part { body, extent, anomaly }) in parts.into_iter().enumerate() {
            let keys = keys::extract(route, &headers, &body, extent);
            let [event, work_item] = event_entropy(&entropy, position);
            events.push(NewEvent {
                id: EventId::new(now, event),
                work_item_id: WorkItemId::new(now, work_item),
                dedup_key: keys.webhook.unwrap_or_else(|| unique_key(route, receipt_id, position)),
                source_key: keys.source,
                queue_class: keys.queue_class,
                event_type: keys.event_type,
                anomalies: keys
                    .anomalies
                    .iter()
                    .chain(anomaly)
                    .chain(truncated)
                    .chain(encoded)
                    .chain(oversized)
                    .chain(query.is_truncated.then_some(Anomaly::QueryTruncated))
                    .collect(),
                payload_digest: Sha256::digest(&body).into(),
                body,
            });
        }
        Webhook {
            receipt_id,
            tenant: entry.tenant.clone(),
            pack: entry.pack.clone(),
            generation: entry.generation,
            route: route.path.clone(),
            content_type,
            headers: retained_headers(route, &headers, companion, query.header),
            received_at: now,
            ordering: route.ordering,
            coalescing: route.coalescing,
            reused_key: route.reused_key,
            kind: route.signal.clone().map_or(WebhookKind::Provider, WebhookKind::Signal),
            events,
            trace: None,
        }
    }
}

/// Gives aliased headers the names that the route's rules use. If a request has both names, the alias is dropped.
pub(super) fn resolve_aliases(route: &Route, mut headers: HeaderMap) -> HeaderMap {
    for (alias, name) in &route.header_aliases {
        let values: Vec<_> = headers.get_all(alias).iter().cloned().collect();
        headers.remove(alias);
        if !headers.contains_key(name) {
            // Repeated values stay repeated, so that verification rejects them.
            headers.extend(values.into_iter().map(|value| (name.clone(), value)));
        }
    }
    headers
}

/// Returns a key for an event that has none. It is not a content hash, because distinct events can have equal bodies.
fn unique_key(route: &Route, receipt_id: ReceiptId, position: usize) -> String {
    if route.event_list.is_some() { format!("{receipt_id}#{position}") } else { receipt_id.to_string() }
}

/// Returns the random bytes for one event's ids. Events after the first derive theirs by hashing `seed`.
fn event_entropy(seed: &IdEntropy, position: usize) -> [[u8; 10]; 2] {
    if position == 0 {
        return [seed[1], seed[2]];
    }
    let digest = Sha256::new().chain_update(seed.as_flattened()).chain_update(position.to_be_bytes()).finalize();
    let mut entropy = [[0; 10]; 2];
    entropy.as_flattened_mut().copy_from_slice(&digest[..20]);
    entropy
}

/// Returns the `Content-Type`. Providers do not sign it, so it is untrusted even after verification.
pub(super) fn content_type(headers: &HeaderMap) -> String {
    headers.get(CONTENT_TYPE).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).unwrap_or_default()
}

fn is_encoded(headers: &HeaderMap) -> bool {
    headers.get_all(CONTENT_ENCODING).iter().any(|value| !value.as_bytes().eq_ignore_ascii_case(b"identity"))
}

/// Returns the headers listed in the route's `keep_headers`, in arrival order, and then the companion context and query.
///
/// A request cannot supply those two as headers, which no signature covers and nothing masks.
fn retained_headers(
    route: &Route,
    headers: &HeaderMap,
    companion: Option<Bytes>,
    query: Option<Header>,
) -> Vec<Header> {
    headers
        .iter()
        .filter(|(name, _)| {
            route.keep_headers.contains(name) && ![COMPANION_HEADER, QUERY_HEADER].contains(&name.as_str())
        })
        .map(|(name, value)| Header { name: name.as_str().to_owned(), value: Bytes::copy_from_slice(value.as_bytes()) })
        .chain(companion.map(|value| Header { name: COMPANION_HEADER.to_owned(), value }))
        .chain(query)
        .collect()
}
