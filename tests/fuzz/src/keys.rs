//! Fuzzes how a webhook's body is split into events, and how each gets the keys that identify duplicates and the object
//! that it is about. The result is compared with `serde_json`'s document tree.
//!
//! The input is three lines with the JSON pointers of the event list, dedup key and source key, and a body.
//!
//! - Under every kind of rule, every body yields events with distinct IDs and keys that can be stored.
//! - A batch yields exactly its elements, in order. Any other body is kept byte for byte.
//! - The streaming parser selects the same values as [`Value::pointer`].

use std::collections::BTreeSet;
use std::sync::LazyLock;

use data_encoding::HEXLOWER;
use forebay_core::model::event::{Event, KEY_BYTES_MAX};
use forebay_core::model::pack::{EventList, KeyRule, Route};
use http::HeaderMap;
use ring::digest::{SHA256, digest};
use serde_json::Value;

use crate::{Subject, route, sample, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

static ROUTE: LazyLock<Route> =
    LazyLock::new(|| route("verify = 'plain'\nordering = 'source'\nsource_key = { pointer = '/id' }"));

fn check(input: &[u8]) -> bool {
    let Some(([list, delivery, source], body)) = split_lines(input) else { return false };
    let admit = |event_list, dedup_key| {
        let source_key = Some(KeyRule::Pointer(source.to_owned()));
        let event_type = source_key.clone();
        events(&Route { event_list, dedup_key: Some(dedup_key), source_key, event_type, ..ROUTE.clone() }, body)
    };
    let name = delivery.trim_start_matches('/').to_owned();
    let composite = KeyRule::Pointers(vec![delivery.to_owned(), source.to_owned()]);
    admit(None, KeyRule::First(vec![KeyRule::Field(name.clone()), composite, KeyRule::BodyExcept(vec![name])]));

    let by_pointer = KeyRule::Pointer(delivery.to_owned());
    let single = admit(None, by_pointer.clone());
    assert!(single.len() == 1 && single[0].body == body, "the body was altered");
    let batch = admit(Some(EventList { pointer: list.to_owned(), events_max: 2 }), by_pointer);

    let json = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    let Ok(document) = serde_json::from_slice::<Value>(json) else { return false };
    let assert_keys = |event: &Event, document: &Value| {
        let is_generated = event.dedup_key.starts_with(&event.receipt_id.to_string());
        assert_key((!is_generated).then_some(event.dedup_key.as_str()), document.pointer(delivery));
        assert_key(event.source_key.as_deref(), document.pointer(source));
    };
    assert_keys(&single[0], &document);
    match document.pointer(list).and_then(Value::as_array).filter(|elements| !elements.is_empty()) {
        None => assert!(batch.len() == 1 && batch[0].body == body, "the body was altered"),
        Some(elements) => {
            assert_eq!(batch.len(), elements.len());
            for (event, element) in batch.iter().zip(elements) {
                assert_eq!(serde_json::from_slice::<Value>(&event.body).unwrap(), *element);
                assert_keys(event, element);
            }
        }
    }
    true
}

fn events(route: &Route, body: &[u8]) -> Vec<Event> {
    let (events, _) = sample(route, HeaderMap::new(), body).events();
    assert!(!events.is_empty(), "the request was dropped");
    assert_eq!(events.iter().map(|event| event.id).collect::<BTreeSet<_>>().len(), events.len());
    for key in events.iter().flat_map(|event| event.source_key.iter().chain([&event.dedup_key])) {
        assert!(is_storable(key), "{key:?}");
    }
    events
}

fn is_storable(key: &str) -> bool {
    (1..=KEY_BYTES_MAX).contains(&key.len())
}

/// Asserts that `key` stands for the value that a pointer selects in the tree.
pub(crate) fn assert_key(key: Option<&str>, expected: Option<&Value>) {
    match expected {
        Some(Value::String(text)) if is_storable(text) => assert_eq!(key, Some(text.as_str())),
        Some(Value::String(text)) if !text.is_empty() => {
            assert_eq!(key.unwrap(), format!("sha256:{}", HEXLOWER.encode(digest(&SHA256, text.as_bytes()).as_ref())));
        }
        // A key keeps the number's source text, which the tree lacks, or is the integer that the tree has as a float.
        Some(Value::Number(number)) => {
            let key = key.unwrap();
            let float = number.as_f64().unwrap();
            // The tree's floats are not always the nearest ones.
            let is_near = |integer: i64| (integer as f64 - float).abs() <= float.abs() * 1e-14;
            let is_integer = number.is_f64() && key.parse::<i64>().is_ok_and(is_near);
            assert!(is_integer || key.starts_with("sha256:") || key.parse().ok().as_ref() == Some(number));
        }
        _ => assert_eq!(key, None),
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let long = format!(r#"{{"id":"{}","s":"a "}}"#, "é".repeat(KEY_BYTES_MAX / 2 + 1));
    let seeds = [
        ["", "/id", "/o/id", r#"[{"id":1e21,"o":{"id":"a"}}, {"id":9007199254740993,"o":null},{"id":""},7]"#],
        ["/e/0", "/a~1b", "/~0/1", r#"{"e":[[{"a/b":"\ud83d\ude00","~":[0,-0.5]}]],"a\/b":"\u0000"}"#],
        ["/e", "/a", "/a/b", r#"{"a":{"b":1},"e":[1],"a":{"c":true},"e":[{"a":"x"},{"a":{"b":2}}]}"#],
        ["", "", "/00", "\u{feff} [\"a\", [1]] "],
        ["/e", "/id", "/s", &long],
        ["", "/id", "/s", r#"[{"id":72.0,"s":-7200e-2},{"id":-0,"s":0.5e1}]"#],
        ["", "/id", "/s", "payload=%7B%22id%22%3A1%2C%22s%22%3A2%7D"],
        ["", "/id", "/s", "id=a+&s=%ff"],
    ];
    seeds.map(|lines| lines.join("\n").into_bytes()).into()
}
