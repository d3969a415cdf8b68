//! Extracts an event's dedup key, source key, type and queue class according to its route's rules.
//!
//! The *dedup key* recognizes a provider's retry of an event. The *source key* names the object that the event is
//! about, so that the runs for one object can execute in order. A rule reads a header, a form field or a JSON pointer.
//! An [`Anomaly`] is a flag that is stored with the event, to show that something was unusual.
//!
//! The request is already authenticated, so extraction never fails:
//! - A missing dedup key or source key is an [`Anomaly`].
//! - A queue class rule that matches nothing yields its fallback class.
//! - If the body is a form whose only field is `payload`, pointers refer to that field's JSON.
//! - A form field that is not valid text is replaced by its hash.
//! - A key longer than [`KEY_BYTES_MAX`] is replaced by its hash, and so is a dedup key that imitates one of the API.

use std::collections::BTreeMap;
use std::fmt;

use data_encoding::{BASE64_NOPAD, BASE64URL_NOPAD, HEXLOWER};
use forebay_core::model::anomaly::{Anomalies, Anomaly};
use forebay_core::model::event::{API_KEY_PREFIX, EVENT_TYPE_BYTES_MAX, KEY_BYTES_MAX};
use forebay_core::model::pack::{Coalescing, KeyRule, Ordering, QueueClassRule, Route};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::verification::Verification;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName};
use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

use super::form;
use super::pointer::{self, NotJson};

/// The values that a route's rules select from one event.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Keys {
    /// The dedup key. `None` if it is missing, or the route declares none.
    pub(super) webhook: Option<String>,
    /// The source key. `None` if it is missing, or the route neither orders, coalesces nor signals by it.
    pub(super) source: Option<String>,
    pub(super) event_type: Option<String>,
    pub(super) queue_class: QueueClass,
    pub(super) anomalies: Anomalies,
}

/// The part of a request that an event's body holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    /// The whole body of a route without an event list.
    Request,
    /// The batch element at this position.
    Element(usize),
    /// A batch that could not be split.
    Unsplit,
}

/// Extracts the keys of one event. The body is parsed only if a rule needs it, and usually only once.
pub(super) fn extract(route: &Route, headers: &HeaderMap, body: &[u8], extent: Extent) -> Keys {
    // Three features read the source key. A signal route uses it to find the waiting run that the event wakes. Ordering
    // runs one source's events in sequence, and a projection replaces a source's waiting event with a newer one.
    let needs_source =
        route.signal.is_some() || route.ordering != Ordering::None || route.coalescing == Coalescing::SourceProjection;
    let source_rule = if needs_source { route.source_key.as_ref() } else { None };
    let class_rule = match &route.queue_class {
        QueueClassRule::Fixed(_) => None,
        QueueClassRule::ByValue { location, .. } => Some(location),
    };
    let webhook_rule = route.dedup_key.as_ref();
    let type_rule = route.event_type.as_ref();
    let pointers = [webhook_rule, source_rule, type_rule, class_rule].map(|rule| rule.and_then(leading_pointer));
    let payload = form::payload(body);
    let json = payload.as_deref().unwrap_or(body);
    let values = pointer::find_keys(json, pointers);
    let fields = Fields { headers, body, content_type: "", json, pointers, values };

    let webhook = webhook_rule.and_then(|rule| fields.dedup_key(rule, extent)).and_then(normalize);
    // Runs that are started through the API have dedup keys with this prefix. A webhook's sender must not be able to
    // choose one of those, or the two requests would count as duplicates of each other.
    let webhook = webhook.map(|key| if key.starts_with(API_KEY_PREFIX) { hash_key(key.as_bytes()) } else { key });
    // The remaining values should equal what a flow reads, such as the key for which it awaits a signal. But another
    // source key makes another Event, so nothing that a signature leaves out may change it.
    let is_signed = matches!(route.verification, Verification::Signature { .. });
    let content_type = if is_signed { String::new() } else { content_type(headers) };
    let fields = Fields { content_type: &content_type, ..fields };
    let source = source_rule.and_then(|rule| fields.value(rule)).and_then(normalize);
    let lacks_webhook = webhook_rule.is_some() && webhook.is_none();
    let lacks_source = source_rule.is_some() && source.is_none();
    let anomalies = [
        lacks_webhook.then_some(Anomaly::DedupKeyMissing),
        lacks_source.then_some(Anomaly::SourceKeyMissing),
        ((lacks_webhook || lacks_source) && fields.values.is_err()).then_some(Anomaly::BodyNotJson),
    ];
    Keys {
        webhook,
        source,
        event_type: type_rule.and_then(|rule| fields.value(rule)).and_then(truncate_type),
        queue_class: queue_class(&route.queue_class, class_rule.and_then(|rule| fields.value(rule))),
        anomalies: anomalies.into_iter().flatten().collect(),
    }
}

/// Extracts the customer's account at the provider, such as a Slack workspace, which decides the tenant on a route that
/// all tenants share. A number and a string with the same digits are the same account.
pub(super) fn account(rule: &KeyRule, headers: &HeaderMap, body: &[u8]) -> Option<String> {
    let payload = form::payload(body);
    let json = payload.as_deref().unwrap_or(body);
    let fields = Fields { headers, body, content_type: "", json, pointers: [None; 4], values: Ok([const { None }; 4]) };
    fields.value(rule).and_then(normalize)
}

/// The input of an event's rules.
struct Fields<'a> {
    headers: &'a HeaderMap,
    body: &'a [u8],
    /// Declares the charset of a form. It is empty for a dedup key, for an account and on a route with a signature.
    /// Providers do not sign it, and whoever replays a request must not be able to change its keys.
    content_type: &'a str,
    /// The document that pointers refer to.
    json: &'a [u8],
    /// The pointer that each rule tries first. Their `values` were found together, so that the JSON is parsed only
    /// once.
    pointers: [Option<&'a str>; 4],
    values: Result<[Option<String>; 4], NotJson>,
}

impl Fields<'_> {
    fn dedup_key(&self, rule: &KeyRule, extent: Extent) -> Option<String> {
        match (rule, extent) {
            (KeyRule::First(rules), _) => rules.iter().find_map(|rule| self.dedup_key(rule, extent)),
            // All elements of a batch share its headers, so without the position they would be each other's duplicates.
            (KeyRule::Header(_), Extent::Element(position)) => Some(format!("{}#{position}", self.value(rule)?)),
            (KeyRule::Header(_) | KeyRule::Body, _) | (_, Extent::Request | Extent::Element(_)) => self.value(rule),
            // The rule describes an element. In any other document, its value may not identify an event.
            (_, Extent::Unsplit) => None,
        }
    }

    /// Evaluates a rule. An empty value counts as missing.
    fn value(&self, rule: &KeyRule) -> Option<String> {
        let value = match rule {
            KeyRule::Header(name) => header_value(self.headers, name),
            KeyRule::Pointer(pointer) => match self.pointers.iter().position(|known| *known == Some(pointer)) {
                Some(index) => self.values.as_ref().ok()?[index].clone(),
                None => pointer::find_keys(self.json, [Some(pointer)]).ok().and_then(|[value]| value),
            },
            KeyRule::Pointers(pointers) => composite(pointers, self.json),
            KeyRule::Body => Some(hash_key(self.body)),
            KeyRule::BodyExcept(names) => hash_except(names, self.json),
            KeyRule::Field(name) => form::field(self.body, name)
                .map(|bytes| form::text(&bytes, self.body, self.content_type).unwrap_or_else(|| hash_key(&bytes))),
            KeyRule::Base64 { at, pointer } => inside_base64(self.json, at, pointer),
            KeyRule::First(rules) => rules.iter().find_map(|rule| self.value(rule)),
            KeyRule::When { flag, then } => self.is_true(flag).then(|| self.value(then)).flatten(),
        };
        value.filter(|value| !value.is_empty())
    }

    fn is_true(&self, flag: &KeyRule) -> bool {
        match flag {
            // A boolean is no key, so `value` does not return it.
            KeyRule::Pointer(pointer) => matches!(pointer::find_raw(self.json, pointer), Some("true" | r#""true""#)),
            _ => self.value(flag).is_some_and(|value| value == "true"),
        }
    }
}

/// Returns the value at `pointer` in the JSON that the string at `at` encodes, in either alphabet of base64.
fn inside_base64(json: &[u8], at: &str, pointer: &str) -> Option<String> {
    let Ok([Some(encoded)]) = pointer::find(json, [Some(at)]) else { return None };
    let encoded = encoded.trim_end_matches('=').as_bytes();
    let document = BASE64_NOPAD.decode(encoded).or_else(|_| BASE64URL_NOPAD.decode(encoded)).ok()?;
    let [value] = pointer::find_keys(&document, [Some(pointer)]).ok()?;
    value
}

/// Hashes a JSON object without the members `names`. The order of the other members does not matter.
fn hash_except(names: &[String], json: &[u8]) -> Option<String> {
    let mut deserializer = serde_json::Deserializer::from_slice(pointer::strip_bom(json));
    let mut members = deserializer.deserialize_map(Members::default()).ok()?;
    deserializer.end().ok()?;
    members.by_name.retain(|name, _| !names.contains(name));
    let mut text = serde_json::to_vec(&members.by_name).ok()?;
    if !members.by_source_text.is_empty() {
        serde_json::to_writer(&mut text, &members.by_source_text).ok()?;
    }
    Some(hash_key(&text))
}

/// The members of a JSON object.
#[derive(Default)]
struct Members<'de> {
    by_name: BTreeMap<String, &'de RawValue>,
    /// Those whose name has half of a surrogate pair, which a `String` cannot hold.
    by_source_text: BTreeMap<&'de str, &'de RawValue>,
}

impl<'de> Visitor<'de> for Members<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((raw, value)) = map.next_entry::<&'de RawValue, &'de RawValue>()? {
            match serde_json::from_str::<String>(raw.get()) {
                Ok(name) => self.by_name.insert(name, value),
                Err(_) => self.by_source_text.insert(raw.get(), value),
            };
        }
        Ok(self)
    }
}

fn truncate_type(mut name: String) -> Option<String> {
    name.truncate(name[..name.floor_char_boundary(EVENT_TYPE_BYTES_MAX)].trim_end().len());
    if name.is_empty() { None } else { Some(name) }
}

/// Joins several values into one key, or returns `None` if any is missing. Length prefixes make it unambiguous.
fn composite(pointers: &[String], body: &[u8]) -> Option<String> {
    let mut key = String::new();
    for pointer in pointers {
        let [found] = pointer::find_keys(body, [Some(pointer.as_str())]).ok()?;
        let value = found.filter(|value| !value.is_empty())?;
        key.push_str(&format!("{}:{value},", value.len()));
    }
    Some(key)
}

fn queue_class(rule: &QueueClassRule, value: Option<String>) -> QueueClass {
    match rule {
        QueueClassRule::Fixed(class) => *class,
        QueueClassRule::ByValue { classes, otherwise, .. } => {
            value.and_then(|value| classes.get(&value).copied()).unwrap_or(*otherwise)
        }
    }
}

fn leading_pointer(rule: &KeyRule) -> Option<&str> {
    match rule {
        KeyRule::Header(_)
        | KeyRule::Pointers(_)
        | KeyRule::Body
        | KeyRule::BodyExcept(_)
        | KeyRule::Field(_)
        | KeyRule::Base64 { .. } => None,
        KeyRule::First(rules) => rules.first().and_then(leading_pointer),
        KeyRule::When { then, .. } => leading_pointer(then),
        KeyRule::Pointer(pointer) => Some(pointer),
    }
}

/// Returns the key in a header, provided that the header appears exactly once and is valid UTF-8.
fn header_value(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?;
    if values.next().is_some() {
        return None;
    }
    std::str::from_utf8(value.as_bytes()).ok().map(str::to_owned)
}

/// Hashes a key that is too long. Returns `None` for an empty key.
fn normalize(key: String) -> Option<String> {
    match key.len() {
        0 => None,
        1..=KEY_BYTES_MAX => Some(key),
        _ => Some(hash_key(key.as_bytes())),
    }
}

fn hash_key(bytes: &[u8]) -> String {
    format!("sha256:{}", HEXLOWER.encode(&Sha256::digest(bytes)))
}

/// Returns the `Content-Type`. Providers do not sign it, so it is untrusted even after verification.
pub(super) fn content_type(headers: &HeaderMap) -> String {
    headers.get(CONTENT_TYPE).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).unwrap_or_default()
}

#[cfg(test)]
mod tests;
