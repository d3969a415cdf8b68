//! Verifies a fully received request and converts it into a webhook.
//!
//! Intake builds a [`Submission`] once it has the whole body. [`Submission::validate`] checks the signature, answers a
//! handshake, splits a batch into events, and gives each its IDs and keys. Whatever is odd about an authentic request
//! becomes an [`Anomaly`], and never a rejection. Only a request that is too large to be kept whole is refused. On the
//! route of an app, the events are grouped by the account that each names.
//!
//! This module uses no I/O, clock or random source, so large bodies can be validated on the blocking pool.
//!
//! If a signature does not cover the account, anyone who has a signed text could send it under any account. Providers
//! also sign redirects, tokens and proofs with the client secret, and customers see those. None of them is a JSON
//! object or array, so only such a body gets an account there.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use forebay_core::clock::WallTime;
use forebay_core::model::anomaly::{Anomalies, Anomaly};
use forebay_core::model::event::CONTENT_TYPE_BYTES_MAX;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{EventId, ReceiptId, WorkItemId};
use forebay_core::model::names::TenantName;
use forebay_core::model::pack::{AccountRule, AppRoute, KeyRule, Route};
use forebay_core::model::query::QUERY_HEADER;
use forebay_core::model::verification::{SignedPart, Verification};
use forebay_platform::offload::INLINE_BYTES_MAX;
use forebay_platform::secrets::Secret;
use forebay_store::{AccountEvents, NewEvent, Webhook};
use http::header::CONTENT_ENCODING;
use http::{HeaderMap, HeaderName, Method};
use jsonwebtoken::DecodingKey;
use serde::de::IgnoredAny;
use sha2::{Digest, Sha256};

use super::keys::Extent;
use super::pointer::strip_bom;
use super::response::{HandshakeReply, Rejection};
use super::routes::RouteEntry;
use super::split::{COMPANION_HEADER, Part, split};
use super::verify::{SignedDigest, SignedRequest, passes_max, signed_digest, token_digest, verify};
use super::{form, handshake, keys, query};

/// The cost of deriving the IDs and digests of one event of a batch, expressed as a number of bytes to hash.
const EVENT_WORK_BYTES: usize = 64;

/// Random bytes for three IDs: those of the *receipt* (the record of the request), of the first event, and of the *work
/// item* that queues that event's run.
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
    /// The published key that the request's JSON Web Token names.
    pub(super) issuer_key: Option<Arc<DecodingKey>>,
    pub(super) time: WallTime,
    pub(super) entropy: IdEntropy,
}

/// A verified request.
pub(super) enum ValidatedRequest {
    /// A webhook to be stored.
    Webhook(Webhook),
    /// A webhook whose signature does not cover its body. It may be stored once its token is spent on it.
    SingleUse(Webhook, TokenUse),
    /// The events of a request to an app's route, by account, and the digest of what was signed.
    Accounts(Vec<AccountEvents>, SignedDigest),
    /// A handshake, with the response to send.
    Handshake(HandshakeReply),
}

/// A signed one-time token, and the body that it has arrived with.
#[derive(Clone, Copy)]
pub(super) struct TokenUse {
    /// What the signature covers. A captured signature cannot be used again for another tenant, nor with a character
    /// moved from the token to its neighbour.
    pub(super) message: SignedDigest,
    pub(super) token: SignedDigest,
    pub(super) body: [u8; 32],
}

/// What all events of a request have in common.
struct Envelope {
    /// The body, or the payload of its form if only that is authenticated.
    body: Bytes,
    content_type: String,
    /// The JSON around the list of events, if the body is a batch.
    companion: Option<Bytes>,
    query: Option<Header>,
    anomalies: Anomalies,
}

impl Submission {
    /// Returns `true` if [`Self::validate`] takes too little time to stall the other connections of its thread.
    ///
    /// A small request can be costly: each secret takes a pass over the body, and each event one over its headers.
    pub(super) fn is_cheap(&self) -> bool {
        let route = &self.entry.route;
        let verified_bytes = self.body.len() * passes_max(&route.verification, &self.secrets);
        if verified_bytes > INLINE_BYTES_MAX {
            return false;
        }
        if route.event_list.is_none() {
            return true;
        }
        let names = route.rules().flat_map(|(_, rule)| rule.headers());
        let header_bytes: usize = names.filter_map(|name| self.headers.get(name)).map(|value| value.len()).sum();
        // Counting commas bounds the number of events without parsing a body that is not authenticated yet.
        let events_max = 1 + self.body.iter().filter(|byte| **byte == b',').count();
        verified_bytes + events_max * (EVENT_WORK_BYTES + header_bytes) <= INLINE_BYTES_MAX
    }

    /// Verifies the signature and classifies the request as a webhook or a handshake.
    pub(super) fn validate(self) -> Result<ValidatedRequest, Rejection> {
        let signed = SignedRequest {
            method: Method::POST.as_str(),
            uri: &self.uri,
            query: &self.query,
            headers: &self.headers,
            body: &self.body,
            issuer_key: self.issuer_key.as_deref(),
        };
        let mut now = self.time.trusted;
        let mut verdict = verify(&self.entry.route.verification, signed, &self.secrets, now);
        // After a sudden jump of the wall clock, the host does not yet know which time is right: `trusted` continues
        // from before the jump, and `shown` is what the clock says. The sender's signed timestamp may agree with
        // either. Everything that is stored uses `trusted`.
        if matches!(verdict, Err(Rejection::SignatureStale)) && self.time.shown != now {
            now = self.time.shown;
            verdict = verify(&self.entry.route.verification, signed, &self.secrets, now);
        }
        match verdict {
            Ok(()) => {}
            // The signature may cover the decoded body, but decoding before authentication would allow zip bombs.
            Err(Rejection::SignatureMismatch) if is_encoded(&self.headers) => return Err(Rejection::ContentEncoding),
            Err(rejection) => return Err(rejection),
        }
        if let Some(handshake) = &self.entry.route.handshake {
            // During rotation there are several secrets. Respond with the one that the provider signed with.
            let signed_with = |secret: &&Secret| {
                verify(&self.entry.route.verification, signed, std::slice::from_ref(*secret), now).is_ok()
            };
            if let Some(reply) =
                handshake::reply_to_body(handshake, &self.body, || self.secrets.iter().find(signed_with))?
            {
                return Ok(ValidatedRequest::Handshake(reply));
            }
            // Some handshakes sign a token that the caller chooses. Such a token must not pass as a signed webhook.
            if !handshake::may_deliver(handshake, &self.body) {
                return Err(Rejection::SignatureMismatch);
            }
        }
        match (&self.entry.route.app, &self.entry.tenant) {
            (Some(app), _) => {
                // If the account is named in an unsigned header, the caller uses this digest to notice that the same
                // signed message is sent again for another account.
                let digest = signed_digest(app.name.as_str(), &self.entry.route.verification, signed, now)?;
                Ok(ValidatedRequest::Accounts(self.to_accounts(app)?, digest))
            }
            (None, Some(tenant)) if self.entry.route.verification.is_single_use() => {
                let message = signed_digest("", &self.entry.route.verification, signed, now)?;
                let token = token_digest(tenant, &self.entry.route.verification, &self.body)?;
                let body = Sha256::digest(&self.body).into();
                Ok(ValidatedRequest::SingleUse(self.to_webhook(tenant.clone())?, TokenUse { message, token, body }))
            }
            (None, Some(tenant)) => Ok(ValidatedRequest::Webhook(self.to_webhook(tenant.clone())?)),
            (None, None) => Err(Rejection::NoRoute),
        }
    }

    /// Splits the body into events and derives their keys. Does not verify the signature.
    pub(super) fn to_webhook(&self, tenant: TenantName) -> Result<Webhook, Rejection> {
        let (Envelope { content_type, companion, query, anomalies, .. }, parts) = self.open()?;
        let is_kept = |name: &HeaderName| self.entry.route.keep_headers.contains(name);
        let headers = retained_headers(&self.headers, is_kept, companion, query);
        let receipt_id = ReceiptId::new(self.time.trusted, self.entropy[0]);
        let events = self.events(parts, anomalies, &self.entropy);
        Ok(Webhook { content_type, headers, ..self.entry.webhook(tenant, receipt_id, self.time.trusted, events) })
    }

    /// Like [`Self::to_webhook`], but groups the events by account.
    ///
    /// Each group is numbered as if it had been the whole batch, so that it reveals nothing about the others.
    /// It also has the headers that the route's rules read. An event that no tenant can take yet is parked, and the
    /// rules are applied to it again when it is handed to its tenant.
    pub(super) fn to_accounts(&self, app: &AppRoute) -> Result<Vec<AccountEvents>, Rejection> {
        let (Envelope { body, content_type, companion, query, anomalies }, parts) = self.open()?;
        let route = &*self.entry.route;
        // Such a body may have been signed for another purpose than a webhook, so its events get no account.
        let is_foreign = self.has_unsigned_account(app.account.location()) && !is_json_container(&body);
        let anomalies: Anomalies = anomalies.iter().chain(is_foreign.then_some(Anomaly::BodyNotJson)).collect();
        let of_request = match &app.account {
            AccountRule::PerRequest(rule) => keys::account(rule, &self.headers, &body),
            AccountRule::PerEvent(_) => None,
        };
        let mut groups = Vec::<(String, Vec<Part>)>::new();
        let mut indexes = HashMap::new();
        for mut part in parts {
            let account = match &app.account {
                _ if is_foreign => None,
                AccountRule::PerEvent(rule) if is_one_event(route, &part) => {
                    keys::account(rule, &self.headers, &part.body)
                }
                AccountRule::PerEvent(_) | AccountRule::PerRequest(_) => of_request.clone(),
            };
            let index = *indexes.entry(account).or_insert_with_key(|account| {
                groups.push((account.clone().unwrap_or_default(), Vec::new()));
                groups.len() - 1
            });
            let (_, group) = &mut groups[index];
            if let (Extent::Element(_), Some(list)) = (part.extent, &route.event_list) {
                part.extent = Extent::Element(group.len());
                part.anomaly = (group.len() >= list.events_max as usize).then_some(Anomaly::TooManyEvents);
            }
            group.push(part);
        }
        let is_needed = |name: &HeaderName| route.keep_headers.contains(name) || is_read_by_rules(route, name);
        let headers = retained_headers(&self.headers, is_needed, companion, query);
        let mut accounts = Vec::with_capacity(groups.len());
        for (index, (account, parts)) in groups.into_iter().enumerate() {
            let anomalies = anomalies.iter().chain(account.is_empty().then_some(Anomaly::AccountMissing)).collect();
            let events = self.events(parts, anomalies, &derive_entropy(&self.entropy, index));
            let content_type = content_type.clone();
            accounts.push(AccountEvents { account, content_type, headers: headers.clone(), events });
        }
        Ok(accounts)
    }

    /// Returns `true` if `rule` reads a header of this request that its signature does not cover.
    ///
    /// The signature then proves only that the provider has signed these bytes, for any purpose. An app's client secret
    /// also signs queries and tokens that customers get to see, so the body must at least look like a webhook.
    fn has_unsigned_account(&self, rule: &KeyRule) -> bool {
        let Verification::Signature { scheme, .. } = &self.entry.route.verification else { return false };
        let is_signed = |name: &HeaderName| scheme.signed.contains(&SignedPart::Header(name.clone()));
        rule.headers().into_iter().any(|name| self.headers.contains_key(name) && !is_signed(name))
    }

    /// Separates the bodies of the events from what they have in common.
    fn open(&self) -> Result<(Envelope, Vec<Part>), Rejection> {
        let route = &self.entry.route;
        let payload = if route.verification.signs_payload() { form::payload(&self.body) } else { None };
        let (body, content_type) = match payload {
            // The form around the payload is not authenticated.
            Some(payload) => (payload.into(), "application/json".to_owned()),
            None => (self.body.clone(), storable_content_type(&self.headers)?),
        };
        let mut batch = split(body.clone(), route.event_list.as_ref());
        // The JSON around the list may describe the other accounts of the batch.
        if route.app.as_ref().is_some_and(|app| !app.shares_companion) {
            batch.companion = None;
        }
        if batch.is_too_large() {
            return Err(Rejection::BatchTooLarge);
        }
        let query = query::of_webhook(&self.query, &route.verification, &self.secrets);
        let query = query.map_err(|_| Rejection::QueryTooLong)?;
        let anomalies = is_encoded(&self.headers).then_some(Anomaly::ContentEncoded).into_iter().collect();
        Ok((Envelope { body, content_type, companion: batch.companion, query, anomalies }, batch.parts))
    }

    /// Derives the keys and IDs of the events of one receipt. Each also gets the `common` anomalies.
    fn events(&self, parts: Vec<Part>, common: Anomalies, entropy: &IdEntropy) -> Vec<NewEvent> {
        let route = &self.entry.route;
        let now = self.time.trusted;
        let mut events = Vec::with_capacity(parts.len());
        for (position, Part { body, extent, anomaly }) in parts.into_iter().enumerate() {
            let keys = keys::extract(route, &self.headers, &body, extent);
            let [_, event, work_item] = if position == 0 { *entropy } else { derive_entropy(entropy, position) };
            events.push(NewEvent {
                id: EventId::new(now, event),
                work_item_id: WorkItemId::new(now, work_item),
                dedup_key: keys.webhook.unwrap_or_else(|| unique_key(route, ReceiptId::new(now, entropy[0]), position)),
                source_key: keys.source,
                queue_class: keys.queue_class,
                event_type: keys.event_type,
                anomalies: keys.anomalies.iter().chain(anomaly).chain(common.iter()).collect(),
                payload_digest: Sha256::digest(&body).into(),
                body,
            });
        }
        order_ids(events.iter_mut().collect());
        events
    }
}

/// Returns `false` if `part` may hold the events of several accounts, because it is a batch that could not be split.
/// Such a part gets no account, so that no tenant sees another's events.
///
/// The exception is a route whose whole body should be a list. A provider may send a single event there without the
/// list around it.
fn is_one_event(route: &Route, part: &Part) -> bool {
    let is_bare = route.event_list.as_ref().is_some_and(|list| list.pointer.is_empty());
    part.extent != Extent::Unsplit || (is_bare && part.anomaly == Some(Anomaly::EventListMissing))
}

/// Returns `true` if the whole of `body` is a JSON object or array.
fn is_json_container(body: &[u8]) -> bool {
    let body = strip_bom(body);
    matches!(body.trim_ascii_start().first(), Some(b'{' | b'[')) && serde_json::from_slice::<IgnoredAny>(body).is_ok()
}

fn is_read_by_rules(route: &Route, name: &HeaderName) -> bool {
    route.rules().any(|(_, rule)| rule.headers().contains(&name))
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

/// Derives further random bytes by hashing `seed`, since each draw from the system is a call.
pub(super) fn derive_entropy(seed: &IdEntropy, position: usize) -> IdEntropy {
    let digest = Sha256::new().chain_update(seed.as_flattened()).chain_update(position.to_be_bytes()).finalize();
    let mut entropy = IdEntropy::default();
    entropy.as_flattened_mut().copy_from_slice(&digest[..size_of::<IdEntropy>()]);
    entropy
}

/// Reassigns the IDs of `events` in ascending order. Events are listed by ID, and IDs with the same time would
/// otherwise be in a random order.
pub(super) fn order_ids(events: Vec<&mut NewEvent>) {
    let mut ids = Vec::from_iter(events.iter().map(|event| event.id));
    ids.sort_unstable();
    for (event, id) in events.into_iter().zip(ids) {
        event.id = id;
    }
}

/// Like [`keys::content_type`], but refuses one that an Event cannot hold.
pub(super) fn storable_content_type(headers: &HeaderMap) -> Result<String, Rejection> {
    let content_type = keys::content_type(headers);
    if content_type.len() > CONTENT_TYPE_BYTES_MAX { Err(Rejection::ContentTypeTooLong) } else { Ok(content_type) }
}

fn is_encoded(headers: &HeaderMap) -> bool {
    headers.get_all(CONTENT_ENCODING).iter().any(|value| !value.as_bytes().eq_ignore_ascii_case(b"identity"))
}

/// Returns the headers that `is_kept` selects, in arrival order, and then the companion context and query.
///
/// Those two are stored as headers with reserved names. A request's own headers of these names are dropped, because no
/// signature covers them and secrets in them would not be masked.
fn retained_headers(
    headers: &HeaderMap,
    is_kept: impl Fn(&HeaderName) -> bool,
    companion: Option<Bytes>,
    query: Option<Header>,
) -> Vec<Header> {
    headers
        .iter()
        .filter(|(name, _)| is_kept(name) && ![COMPANION_HEADER, QUERY_HEADER].contains(&name.as_str()))
        .map(|(name, value)| Header { name: name.as_str().to_owned(), value: Bytes::copy_from_slice(value.as_bytes()) })
        .chain(companion.map(|value| Header { name: COMPANION_HEADER.to_owned(), value }))
        .chain(query)
        .collect()
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_distinct;

    use super::*;

    #[test]
    fn each_id_of_each_event_has_its_own_entropy() {
        let entropy = [(0, 0), (1, 0), (0, 1)].map(|(seed, position)| derive_entropy(&[[seed; 10]; 3], position));
        assert_distinct(entropy.as_flattened());
    }
}
