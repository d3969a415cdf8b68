//! Builds the Events that arrive on no route: flows and signals from the API, the requests to callback URLs, the
//! flows of connections and the ticks of schedules.
//!
//! Each is returned as a [`Webhook`], which is the store's input for any Event, so that all take the same path into the
//! queue. Unlike a provider, a caller of the API can act on an error, so a dedup key that it reuses with other content
//! is refused instead of stored.
//!
//! A request to a callback URL is stored as a signal.

use bytes::Bytes;
use forebay_core::model::anomaly::Anomalies;
use forebay_core::model::event::{API_KEY_PREFIX, CONNECTION_KEY_PREFIX};
use forebay_core::model::flow::tick_body;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{EventId, ReceiptId, WorkItemId};
use forebay_core::model::message::fold_header;
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::pack::{Coalescing, GenerationNumber, Ordering, ReusedKey};
use forebay_core::model::query::is_credential_name;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::signal::{CallbackToken, SignalAddress};
use forebay_core::model::source_rules::SourceRules;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_store::{NewEvent, Webhook, WebhookKind};
use http::HeaderMap;
use http::request::Parts;
use sha2::{Digest, Sha256};

use super::response::Rejection;
use super::{query, validate};

/// Headers that describe the connection or are stored separately.
const TRANSPORT_HEADERS: [&str; 10] = [
    "connection",
    "content-length",
    "content-type",
    "expect",
    "host",
    "keep-alive",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The pack that receives an Event, in one tenant.
#[derive(Debug, Clone)]
pub struct Recipient {
    /// The tenant that owns the Event.
    pub tenant: TenantName,
    /// The pack's name.
    pub pack: PackName,
    /// The generation whose manifest allowed the Event.
    pub generation: GenerationNumber,
}

impl Recipient {
    /// Returns the Event that starts `flow`. Runs with the same source key execute in order.
    pub fn start(
        self,
        flow: RouteName,
        input: Bytes,
        source_key: Option<String>,
        idempotency_key: Option<&str>,
        env: &Env,
    ) -> Webhook {
        let dedup_key = self.dedup_key("run", idempotency_key, env);
        let ordering = if source_key.is_some() { Ordering::Source } else { Ordering::None };
        Webhook { ordering, ..self.webhook(WebhookKind::Start, flow, dedup_key, source_key, input, env) }
    }

    /// Returns the Event that starts `flow` when a tenant connects or disconnects its account at a provider. `phase`
    /// identifies that one occasion.
    ///
    /// Every host may submit it, perhaps with another input. The first one creates the run. One with another input is
    /// kept as a *variant* of that Event, which is neither refused nor executed.
    pub fn connection(self, flow: RouteName, input: Bytes, source_key: String, phase: &str, env: &Env) -> Webhook {
        let dedup_key = format!("{CONNECTION_KEY_PREFIX}{}:{phase}", self.pack);
        let webhook = self.webhook(WebhookKind::Connection, flow, dedup_key, Some(source_key), input, env);
        Webhook { ordering: Ordering::Source, reused_key: ReusedKey::Variant, ..webhook }
    }

    /// Returns the Event of a schedule's tick at the time `at`. Every host may submit it, and the dedup key makes those
    /// one Event.
    pub fn tick(self, schedule: RouteName, at: Timestamp, env: &Env) -> Webhook {
        // Keys are unique per route, and two packs may use the same name for a schedule.
        let dedup_key = format!("{}@{}", self.pack, at.as_millis());
        let source_key = Some(schedule.to_string());
        let body = tick_body(&schedule, at);
        let mut webhook = self.webhook(WebhookKind::Tick, schedule, dedup_key, source_key, body, env);
        webhook.events[0].event_type = Some("tick".to_owned());
        // The schedule is the source, so its runs never overlap. Of the ticks that pile up behind a slow run, only the
        // latest runs.
        let coalescing = Coalescing::LatestBySource;
        Webhook { ordering: Ordering::Source, coalescing, reused_key: ReusedKey::NewEvent, ..webhook }
    }

    /// Returns the Event of a tick that the API has asked for.
    pub fn extra_tick(self, schedule: RouteName, idempotency_key: Option<&str>, env: &Env) -> Webhook {
        let dedup_key = self.dedup_key("run", idempotency_key, env);
        let mut webhook = self.tick(schedule, env.now(), env);
        webhook.events[0].dedup_key = dedup_key;
        // The digest decides whether a reused key has other content. It must not cover the body, because that has the
        // time, which differs when the request is repeated.
        webhook.events[0].payload_digest = Sha256::digest(webhook.route.as_str()).into();
        Webhook { reused_key: ReusedKey::Refuse, ..webhook }
    }

    /// Returns the Event of a signal.
    pub fn signal(self, address: SignalAddress, body: Bytes, idempotency_key: Option<&str>, env: &Env) -> Webhook {
        let dedup_key = self.dedup_key("signal", idempotency_key, env);
        self.signal_with_key(address, dedup_key, body, env)
    }

    /// Returns the Event of the request to a callback URL. Its dedup key makes it the only one.
    pub(super) fn callback(
        self,
        token: &CallbackToken,
        request: &Parts,
        body: Bytes,
        env: &Env,
    ) -> Result<Webhook, Rejection> {
        let address = SignalAddress::for_callback(token);
        let content_type = validate::storable_content_type(&request.headers)?;
        let query = query::of_callback(request.uri.query().unwrap_or_default(), token);
        let mut headers = callback_headers(&request.headers, token);
        headers.extend(query.map_err(|_| Rejection::QueryTooLong)?);
        let dedup_key = address.key.clone();
        Ok(Webhook { content_type, headers, ..self.signal_with_key(address, dedup_key, body, env) })
    }

    /// Returns the dedup key of a request to the API. Without an idempotency key, it is unique.
    ///
    /// It has the kind and the pack, because dedup keys are scoped only by route, and the flows, signals and routes of
    /// all packs can have the same name.
    fn dedup_key(&self, kind: &str, idempotency_key: Option<&str>, env: &Env) -> String {
        match idempotency_key {
            Some(key) => format!("{API_KEY_PREFIX}{kind}:{}:{key}", self.pack),
            None => format!("{API_KEY_PREFIX}{}", ReceiptId::new(env.now(), env.id_entropy())),
        }
    }

    fn signal_with_key(
        self,
        SignalAddress { name, key }: SignalAddress,
        dedup_key: String,
        body: Bytes,
        env: &Env,
    ) -> Webhook {
        let route = RouteName::from(&name);
        self.webhook(WebhookKind::Signal(name, None), route, dedup_key, Some(key), body, env)
    }

    fn webhook(
        self,
        kind: WebhookKind,
        route: RouteName,
        dedup_key: String,
        source_key: Option<String>,
        body: Bytes,
        env: &Env,
    ) -> Webhook {
        let now = env.now();
        let event = NewEvent {
            id: EventId::new(now, env.id_entropy()),
            work_item_id: WorkItemId::new(now, env.id_entropy()),
            dedup_key,
            source_key,
            event_type: None,
            anomalies: Anomalies::default(),
            queue_class: QueueClass::Default,
            payload_digest: Sha256::digest(&body).into(),
            body,
        };
        Webhook {
            receipt_id: ReceiptId::new(now, env.id_entropy()),
            tenant: self.tenant,
            pack: self.pack,
            generation: self.generation,
            route,
            content_type: "application/json".to_owned(),
            headers: Vec::new(),
            received_at: now,
            ordering: Ordering::None,
            coalescing: Coalescing::None,
            source_rules: SourceRules::NONE,
            reused_key: ReusedKey::Refuse,
            kind,
            owner: None,
            trace: None,
            events: vec![event],
        }
    }
}

/// Returns the headers that a flow receives of a request to its callback URL.
///
/// Any header that contains the secret token is left out, because a proxy may have copied the URL into one.
/// So are those that look like credentials, and the `forebay-` headers, which a sender must not be able to forge. Names
/// are compared with all punctuation folded to `-`, because some servers treat such spellings as equal.
fn callback_headers(headers: &HeaderMap, token: &CallbackToken) -> Vec<Header> {
    let token = token.to_string();
    let retained = headers.iter().filter(|(name, value)| {
        let name = fold_header(name.as_str());
        !TRANSPORT_HEADERS.contains(&&*name)
            && !is_credential_name(&name)
            && !name.contains("forebay-")
            && !String::from_utf8_lossy(value.as_bytes()).contains(&token)
    });
    retained.map(|(name, value)| Header { name: name.to_string(), value: value.as_bytes().to_vec().into() }).collect()
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_parts_matter;

    use super::*;

    #[test]
    fn idempotency_key_is_scoped_to_its_kind_and_pack() {
        assert_parts_matter(|[kind, pack, key]| {
            let recipient = Recipient {
                tenant: "acme".parse().unwrap(),
                pack: pack.parse().unwrap(),
                generation: GenerationNumber(1),
            };
            recipient.dedup_key(kind, Some(key), &Env::system())
        });
    }
}
