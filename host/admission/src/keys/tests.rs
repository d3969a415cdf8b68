//! Tests of extracting an event's keys from the headers and body of a webhook.

use std::collections::BTreeSet;

use http::HeaderValue;

use super::*;
use crate::tests::fixture::{plain_route, preset_route};

const DEDUP: HeaderName = HeaderName::from_static("x-dedup");
const SOURCE: HeaderName = HeaderName::from_static("x-source");

fn header(name: HeaderName) -> Option<KeyRule> {
    Some(KeyRule::Header(name))
}

fn pointer(text: &str) -> Option<KeyRule> {
    Some(KeyRule::Pointer(text.to_owned()))
}

fn route(dedup_key: Option<KeyRule>, source_key: Option<KeyRule>) -> Route {
    let ordering = if source_key.is_some() { Ordering::Source } else { Ordering::None };
    Route { dedup_key, source_key, ordering, ..plain_route("hooks") }
}

fn extract(route: &Route, headers: &HeaderMap, body: &[u8]) -> Keys {
    super::extract(route, headers, body, Extent::Request)
}

fn keys(webhook: Option<&str>, source: Option<&str>) -> Keys {
    Keys {
        webhook: webhook.map(str::to_owned),
        source: source.map(str::to_owned),
        event_type: None,
        queue_class: QueueClass::Default,
        anomalies: Anomalies::default(),
    }
}

fn flagged(anomalies: &[Anomaly]) -> Keys {
    Keys { anomalies: anomalies.iter().copied().collect(), ..keys(None, None) }
}

fn headers(pairs: &[(HeaderName, &[u8])]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in pairs {
        headers.append(name, HeaderValue::from_bytes(value).unwrap());
    }
    headers
}

#[test]
fn extracts_keys_from_headers_and_body() {
    let request = headers(&[(DEDUP, b"d-1"), (SOURCE, "café".as_bytes())]);
    let body = br#"{"id": "evt_1", "object": {"id": 9007199254740993}}"#;
    assert_eq!(extract(&route(header(DEDUP), header(SOURCE)), &request, b"not json"), keys(Some("d-1"), Some("café")));
    assert_eq!(
        extract(&route(pointer("/id"), pointer("/object/id")), &request, body),
        keys(Some("evt_1"), Some("9007199254740993"))
    );
    assert_eq!(extract(&route(header(DEDUP), pointer("/id")), &request, body), keys(Some("d-1"), Some("evt_1")));
    assert_eq!(extract(&route(pointer("/id"), header(SOURCE)), &request, body), keys(Some("evt_1"), Some("café")));
}

#[test]
fn route_without_rules_requires_no_keys() {
    assert_eq!(extract(&route(None, None), &HeaderMap::new(), b"\xff"), keys(None, None));
}

/// An event without its key is stored anyway, because a duplicate is better than a loss.
#[test]
fn missing_dedup_key_is_flagged() {
    let missing = flagged(&[Anomaly::DedupKeyMissing]);
    let by_header = route(header(DEDUP), None);
    let repeated = headers(&[(DEDUP, b"1"), (DEDUP, b"1")]);
    for request in [headers(&[]), headers(&[(DEDUP, b"")]), headers(&[(DEDUP, b"\xff")]), repeated] {
        assert_eq!(extract(&by_header, &request, b""), missing, "{request:?}");
    }
    let by_pointer = route(pointer("/id"), None);
    for body in [r#"{}"#, r#"{"id": null}"#, r#"{"id": ""}"#, r#"{"id": {}}"#, r#"[1]"#, "7"] {
        assert_eq!(extract(&by_pointer, &HeaderMap::new(), body.as_bytes()), missing, "{body}");
    }
    for body in ["", "id=1", r#"{"id": 1"#] {
        assert_eq!(
            extract(&by_pointer, &HeaderMap::new(), body.as_bytes()),
            flagged(&[Anomaly::DedupKeyMissing, Anomaly::BodyNotJson]),
            "{body}"
        );
    }
}

#[test]
fn missing_source_key_is_tolerated() {
    let request = headers(&[(DEDUP, b"d-1")]);
    for body in [r#"{}"#, r#"{"object": {"id": true}}"#, "payload=%7B%7D", ""] {
        let result = extract(&route(header(DEDUP), pointer("/object/id")), &request, body.as_bytes());
        assert_eq!((result.source, result.anomalies.iter().next()), (None, Some(Anomaly::SourceKeyMissing)), "{body}");
    }
    assert_eq!(extract(&route(None, header(SOURCE)), &request, b""), flagged(&[Anomaly::SourceKeyMissing]));
}

#[test]
fn unordered_route_has_no_source_key() {
    let unordered = Route { ordering: Ordering::None, ..route(header(DEDUP), pointer("/id")) };
    let request = headers(&[(DEDUP, b"d-1")]);
    assert_eq!(extract(&unordered, &request, br#"{"id": 1}"#), keys(Some("d-1"), None));
}

#[test]
fn long_keys_are_hashed_and_stay_distinct() {
    let rule = route(header(DEDUP), None);
    let key_for = |key: &str| extract(&rule, &headers(&[(DEDUP, key.as_bytes())]), b"").webhook.unwrap();
    let longest = "k".repeat(KEY_BYTES_MAX);
    assert_eq!(key_for(&longest), longest);
    let (first, second) = (key_for(&format!("{longest}1")), key_for(&format!("{longest}2")));
    assert!(first.starts_with("sha256:") && first.len() == 71 && first != second);
}

/// The manifest determines the class at admission.
#[test]
fn queue_class_is_fixed_or_selected_by_value() {
    let class = |rule: QueueClassRule, request: &HeaderMap, body: &[u8]| {
        extract(&Route { queue_class: rule, ..plain_route("hooks") }, request, body).queue_class
    };
    assert_eq!(class(QueueClassRule::Fixed(QueueClass::Bulk), &HeaderMap::new(), b""), QueueClass::Bulk);
    let by_value = |location| QueueClassRule::ByValue {
        location,
        classes: [("import".to_owned(), QueueClass::Bulk), ("7".to_owned(), QueueClass::Default)].into(),
        otherwise: QueueClass::Interactive,
    };
    let by_header = |value: &[u8]| class(by_value(KeyRule::Header(SOURCE)), &headers(&[(SOURCE, value)]), b"not json");
    assert_eq!(by_header(b"import"), QueueClass::Bulk);
    assert_eq!(by_header(b"Import"), QueueClass::Interactive);
    let by_pointer =
        |body: &str| class(by_value(KeyRule::Pointer("/kind".to_owned())), &HeaderMap::new(), body.as_bytes());
    assert_eq!(by_pointer(r#"{"kind": "import"}"#), QueueClass::Bulk);
    assert_eq!(by_pointer(r#"{"kind": 7}"#), QueueClass::Default);
    for body in [r#"{"kind": null}"#, "{}", "not json", ""] {
        assert_eq!(by_pointer(body), QueueClass::Interactive, "{body}");
    }
}

#[test]
fn composite_key_is_unambiguous() {
    let rule = Some(KeyRule::Pointers(vec!["/a".to_owned(), "/b".to_owned()]));
    let key = |body: &str| extract(&route(rule.clone(), None), &HeaderMap::new(), body.as_bytes()).webhook;
    assert_eq!(key(r#"{"a":1,"b":"x"}"#), Some("1:1,1:x,".to_owned()));
    // Values that contain the separators must not collide.
    assert_ne!(key(r#"{"a":"1","b":"1:x,"}"#), key(r#"{"a":"1,1:1","b":"x"}"#));
    assert_eq!(key(r#"{"a":1}"#), None);
    assert_eq!(key("no JSON"), None);
    let source = extract(&route(None, rule.clone()), &HeaderMap::new(), br#"{"a":1,"b":2}"#).source;
    assert_eq!(source.as_deref(), Some("1:1,1:2,"));
}

#[test]
fn type_fits_its_column() {
    let route = Route { event_type: pointer("/type"), ..plain_route("hooks") };
    let type_of =
        |name: &str| extract(&route, &HeaderMap::new(), format!(r#"{{"type":"{name}"}}"#).as_bytes()).event_type;
    assert_eq!(type_of(&"€".repeat(50)), Some("€".repeat(42)));
    assert_eq!((type_of("a "), type_of(" ")), (Some("a".to_owned()), None));
}

#[test]
fn json_strings_are_not_form_fields() {
    let route = route(Some(KeyRule::Field("id".to_owned())), None);
    assert_eq!(extract(&route, &HeaderMap::new(), b"a=1&id=x+y"), keys(Some("x y"), None));
    assert_eq!(extract(&route, &HeaderMap::new(), br#"{"text":"&id=x&"}"#).webhook, None);
}

fn field(name: &str) -> Option<KeyRule> {
    Some(KeyRule::Field(name.to_owned()))
}

fn form_headers(parameters: &str) -> HeaderMap {
    let content_type = format!("application/x-www-form-urlencoded{parameters}");
    headers(&[(http::header::CONTENT_TYPE, content_type.as_bytes())])
}

#[test]
fn form_fields_that_are_not_utf8_stay_distinct() {
    let both = route(field("id"), field("id"));
    let bodies: [&[u8]; 4] = [b"id=M%FCller", b"id=M%F6ller", b"id=M\xe4ller", b"id=M%EF%BF%BDller"];
    for parameters in ["", "; charset=windows-1252", "; charset=utf-8", "; charset=unheard-of"] {
        let request = form_headers(parameters);
        let found = bodies.map(|body| {
            let keys = extract(&both, &request, body);
            [keys.webhook, keys.source, account(&field("id").unwrap(), &request, body)].map(Option::unwrap)
        });
        for kind in 0..3 {
            let distinct = BTreeSet::from_iter(found.iter().map(|keys| &keys[kind]));
            assert_eq!(distinct.len(), bodies.len(), "{parameters}: {found:?}");
        }
    }
}

#[test]
fn form_field_is_read_in_its_declared_charset() {
    let by_source = route(None, field("id"));
    for (parameters, body, key) in [
        ("; charset=windows-1252", "id=M%FCller", "Müller"),
        (r#";a=b; Charset="Shift_JIS""#, "id=%95%5C&charset=latin1", "表"),
        ("", "id=M%FCller+%2B&charset=windows-1252", "Müller +"),
        ("", "_charset_=latin1&i%64=M%FCller", "Müller"),
        ("; charset=windows-1252", "id=M%C3%BCller", "Müller"),
        // The SDKs' tests have these too.
        ("", "charset=koi8-r&_charset_=latin1&id=M%FCller", "Müller"),
        ("", "charset=iso-2022-jp&id=%1B%24BI%3D%1B%28B", "表"),
        ("", "charset=utf-16le&id=a%00", "a"),
        ("", "id=%EF%BB%BFa", "a"),
        ("", "id=%FF%FEa%00", "a"),
    ] {
        assert_eq!(extract(&by_source, &form_headers(parameters), body.as_bytes()), keys(None, Some(key)), "{body}");
    }
}

#[test]
fn content_type_changes_no_dedup_key_no_account_and_no_signed_key() {
    let body = b"id=M%FCller";
    let [western, cyrillic] = ["; charset=windows-1252", "; charset=windows-1251"].map(form_headers);
    let by_field = route(field("id"), None);
    assert_eq!(extract(&by_field, &western, body), extract(&by_field, &cyrillic, body));
    let rule = field("id").unwrap();
    assert_eq!(account(&rule, &western, body), account(&rule, &cyrillic, body));
    let signed = Route { verification: preset_route("github", "").verification, ..route(None, field("id")) };
    assert_eq!(extract(&signed, &western, body), extract(&signed, &cyrillic, body));
}

#[test]
fn form_payload_that_is_not_utf8_has_the_keys_of_its_json() {
    let none = HeaderMap::new();
    let by_pointer = route(pointer("/id"), None);
    let missing = flagged(&[Anomaly::DedupKeyMissing, Anomaly::BodyNotJson]);
    assert_eq!(extract(&by_pointer, &none, b"{\"id\":\"M\xfcller\"}"), missing);
    assert_eq!(extract(&by_pointer, &none, br#"payload={"id":"M%FCller"}"#), missing);
    assert_eq!(extract(&by_pointer, &none, br#"payload={"name":"M%FCller","id":7}"#), keys(Some("7"), None));
}

#[test]
fn half_of_a_surrogate_pair_elsewhere_does_not_hide_a_key() {
    let none = HeaderMap::new();
    let by_pointer = Route { event_type: pointer("/type"), ..route(pointer("/id"), pointer("/o/id")) };
    for body in [r#"{"\ud83d":1,"id":"e","o":{"\ude00":1,"id":7}}"#, r#"{"type":"\ud83d","id":"e","o":{"id":7}}"#] {
        assert_eq!(extract(&by_pointer, &none, body.as_bytes()), keys(Some("e"), Some("7")), "{body}");
    }
    let by_hash = route(Some(KeyRule::BodyExcept(vec!["try".to_owned()])), None);
    let hash = |body: &str| extract(&by_hash, &none, body.as_bytes()).webhook.unwrap();
    assert_eq!(hash(r#"{"\ud83d":1,"try":1}"#), hash(r#"{"try":2,"\ud83d":1}"#));
    assert_ne!(hash(r#"{"\ud83d":1}"#), hash(r#"{"\ud83d":2}"#));
    assert_ne!(hash(r#"{"\ud83d":1}"#), hash(r#"{"\ud83e":1}"#));
}

#[test]
fn integer_has_one_key_however_it_is_written() {
    let none = HeaderMap::new();
    let both = route(Some(KeyRule::Pointers(vec!["/id".to_owned()])), pointer("/id"));
    let integers = [
        ("72.0", "72"),
        ("7.2E+1", "72"),
        ("7200e-2", "72"),
        ("-0.072e4", "-720"),
        ("-0.0", "0"),
        ("9007199254740991.0", "9007199254740991"),
        (r#""72.0""#, "72.0"),
    ];
    let others = ["72.50", "72.00000000000000000001", "1e-400", "9007199254740992.0", "1e21", "1e99999999999999999999"];
    for (written, key) in integers.into_iter().chain(others.map(|text| (text, text))) {
        let body = format!(r#"{{"id":{written}}}"#);
        let joined = format!("{}:{key},", key.len());
        assert_eq!(extract(&both, &none, body.as_bytes()), keys(Some(joined.as_str()), Some(key)), "{written}");
        assert_eq!(account(&KeyRule::Pointer("/id".to_owned()), &none, body.as_bytes()).as_deref(), Some(key));
    }
}

#[test]
fn value_inside_base64_is_read_in_either_alphabet() {
    let rule = KeyRule::Base64 { at: "/data".to_owned(), pointer: "/a".to_owned() };
    for (data, expected) in [
        ("eyJhIjoiPz8+In0=", Some("??>")),
        ("eyJhIjoiPz8-In0=", Some("??>")),
        ("eyJhIjoiPz8-In0", Some("??>")),
        ("eyJhIjo3fQ==", Some("7")),
        ("eyJiIjo3fQ==", None),
        ("bm8gSlNPTg==", None),
        ("not base64", None),
    ] {
        let body = format!(r#"{{"data":"{data}"}}"#);
        assert_eq!(super::account(&rule, &HeaderMap::new(), body.as_bytes()).as_deref(), expected, "{data}");
    }
}
