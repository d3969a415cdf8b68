//! Fuzzes a destination's response rules, which decide from a response whether a request has succeeded, is retried or
//! has failed. What they select in a body is compared with `serde_json`'s document tree.
//!
//! The input is a line with a rule as JSON, a line with headers, and a body.
//!
//! - A rule yields only the verdict that it names, and does not see beyond the start of the body.
//! - A pointer selects the same value as [`Value::pointer`].
//! - In a document that is cut short, it selects that value or nothing, but never a part of it.

use forebay_core::http::Verdict;
use forebay_core::model::response_rule::{PREFIX_BYTES_MAX, ResponseMeaning, ResponseRule};
use forebay_core::pointer::find_in_prefix;
use serde_json::Value;

use crate::{NOW, Subject, parse_headers, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

/// The number of places at which a document is cut.
const CUTS_MAX: usize = 64;

fn check(input: &[u8]) -> bool {
    let Some(([rule, headers], body)) = split_lines(input) else { return false };
    let Some(rule) = serde_json::from_str::<ResponseRule>(rule).ok().filter(|rule| rule.check().is_ok()) else {
        return false;
    };
    let headers = parse_headers(headers);
    let judge = |body: &[u8]| rule.judge(&headers, body, NOW);
    let verdict = judge(body);
    match (verdict, rule.means) {
        (None, _)
        | (Some(Verdict::Unauthorized(_)), ResponseMeaning::Unauthorized)
        | (Some(Verdict::Throttled(_)), ResponseMeaning::Throttled)
        | (Some(Verdict::Transient(_)), ResponseMeaning::Transient)
        | (Some(Verdict::Uncertain(_)), ResponseMeaning::Uncertain)
        | (Some(Verdict::Refused), ResponseMeaning::Refused) => {}
        (Some(verdict), means) => panic!("a rule that means {means} has yielded {verdict:?}"),
    }
    assert!(rule.needs_body() || judge(b"") == verdict, "the rule reads a body that the host has not waited for");
    let padding = [b' '; PREFIX_BYTES_MAX];
    assert_eq!(judge(&[&padding[..], body].concat()), judge(&padding), "the rule sees too far");

    if let (Some(pointer), Ok(document)) = (&rule.pointer, serde_json::from_slice::<Value>(body)) {
        let expected = document.pointer(pointer).and_then(|value| match value {
            Value::String(text) => Some(text.clone()),
            Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
            Value::Null | Value::Array(_) | Value::Object(_) => None,
        });
        // Unlike the body, this text has no duplicate keys, and spells numbers as the tree does.
        let text = document.to_string().into_bytes();
        assert_eq!(find_in_prefix(&text, pointer), expected);
        for length in (0..text.len()).step_by(text.len().div_ceil(CUTS_MAX)) {
            let found = find_in_prefix(&text[..length], pointer);
            assert!(found.is_none() || found == expected, "found {found:?} in the first {length} bytes");
        }
    }
    verdict.is_some()
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        [r#""pointer":"/e/0/code","equals":["190"],"means":"unauthorized""#, "", r#"{"e":[{"code":190}],"n":-1.5e3}"#],
        [r#""pointer":"/ok","equals":["false"],"means":"refused""#, "", r#"{"a~/":[null],"ok":false}"#],
        [r#""pointer":"/a~1b","contains":"é","means":"transient""#, "retry-after:2", r#"{"a/b":"\u00e9 12"}"#],
        [r#""header":"x-error","contains":"limit","means":"throttled","wait_ms":5"#, "x-error:a|x-error:limit", ""],
        [r#""contains":"Slow down","methods":["POST"],"means":"throttled""#, "", "<error>Slow down</error>"],
    ];
    seeds.map(|[keys, headers, body]| format!("{{\"statuses\":[200],{keys}}}\n{headers}\n{body}").into_bytes()).into()
}
