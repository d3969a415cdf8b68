//! Fuzzes how a webhook with a batch of events, which arrives at the route that all tenants of an app share, is divided
//! among the customers' accounts. The result is compared with `serde_json`'s document tree.
//!
//! The input is two lines with the JSON pointers of the event list and the account, and a body.
//!
//! - Each element goes to the account that it names, once, and after that account's earlier elements.
//! - No account gets anything else of the request: neither the JSON around the list, nor a body that cannot be split.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use forebay_core::model::pack::{AccountRule, EventList, KeyRule, Route};
use forebay_core::pointer::strip_bom;
use http::HeaderMap;
use serde_json::Value;

use crate::keys::assert_key;
use crate::{Subject, route, sample, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

static ROUTE: LazyLock<Route> = LazyLock::new(|| {
    route("verify = 'github'\napp = 'crm'\nevent_list = { pointer = '/e' }\naccount = { pointer = '/a' }")
});

fn check(input: &[u8]) -> bool {
    let Some(([list, account], body)) = split_lines(input) else { return false };
    let event_list = Some(EventList { pointer: list.to_owned(), events_max: 2 });
    let mut route = Route { event_list, ..ROUTE.clone() };
    route.app.as_mut().unwrap().account = AccountRule::PerEvent(KeyRule::Pointer(account.to_owned()));
    let groups = sample(&route, HeaderMap::new(), body).accounts();
    assert!(!groups.is_empty(), "the request was dropped");
    assert_eq!(BTreeSet::from_iter(groups.iter().map(|group| &group.account)).len(), groups.len());
    assert!(groups.iter().all(|group| group.headers.is_empty()), "an account sees the JSON around the list");

    let Ok(document) = serde_json::from_slice::<Value>(strip_bom(body)) else { return false };
    let Some(elements) = document.pointer(list).and_then(Value::as_array).filter(|list| !list.is_empty()) else {
        // Where the whole body should be a list, a provider may send a single event.
        assert!(list.is_empty() || groups[0].account.is_empty(), "an account got a body that was not split");
        return false;
    };
    let mut distributed = Vec::new();
    for group in &groups {
        let mut later = elements.iter();
        for event in &group.events {
            let value: Value = serde_json::from_slice(&event.body).unwrap();
            assert_key(Some(group.account.as_str()).filter(|name| !name.is_empty()), value.pointer(account));
            assert!(later.any(|element| *element == value), "an account's events are out of order");
            distributed.push(value.to_string());
        }
    }
    let mut expected = Vec::from_iter(elements.iter().map(Value::to_string));
    expected.sort();
    distributed.sort();
    assert_eq!(distributed, expected);
    true
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        ["/e", "/a", r#"{"owner":"b","e":[{"a":"b","n":1},{"a":7},{"a":"7"},{"a":"b","n":2},{"a":""},{},null]}"#],
        ["", "/o/0", r#"[{"o":[9007199254740993]},{"o":[9007199254740992]},{"o":["x"],"o":["\u0079"]}]"#],
        ["/e", "/a", r#"{"a":"b","e":{"a":"c"}}"#],
        ["", "/a", "\u{feff}{\"a\":\"b\"}"],
    ];
    seeds.map(|lines| lines.join("\n").into_bytes()).into()
}
