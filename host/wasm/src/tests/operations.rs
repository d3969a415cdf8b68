//! Tests of steps and results that an SDK would refuse before the host sees them.

use forebay_core::model::step::{ChildRun, Operation, Relation, Retries};

use super::*;
use crate::contract::{lower_event, steps, types};
use crate::operation::{take_successor, validate_step};
use crate::output::validate_json;

fn manifest() -> Manifest {
    let text = "name = 'p'\nversion = '1'\nflows = ['next']\ndestinations = ['api']\nlimits = { response_kib = 1 }";
    parse_manifest(text).unwrap()
}

fn validate(step: steps::Step) -> Result<Operation, String> {
    validate_step(step, &manifest(), Timestamp::default()).map_err(|failure| failure.message)
}

fn write(changes: &[(&str, &[u8])]) -> steps::Step {
    let change = |(key, value): &(&str, &[u8])| steps::RecordWrite {
        key: (*key).to_owned(),
        value: Some(value.to_vec()),
        version: None,
    };
    steps::Step::WriteRecords(changes.iter().map(change).collect())
}

fn list(prefix: &str, after: Option<&str>, limit: u32) -> steps::Step {
    steps::Step::ListRecords(steps::RecordRange { prefix: prefix.to_owned(), after: after.map(str::to_owned), limit })
}

#[test]
fn json_that_is_nested_too_deeply_is_not_called_invalid() {
    let check = |text: String| {
        validate_json(text.into_bytes(), format_args!("the result"), &manifest()).map_err(|failure| failure.message)
    };
    let nest = |levels: usize| ["[".repeat(levels), "]".repeat(levels)].concat();
    check(nest(127)).unwrap();
    let message = check(nest(128)).unwrap_err();
    assert!(message.contains("the result is nested too deeply: the limit is 127 levels"), "{message}");
    let message = check("[".to_owned()).unwrap_err();
    assert!(message.contains("the result is not valid JSON"), "{message}");
}

#[test]
fn steps_on_records_are_validated() {
    let get = |key: &str, count| steps::Step::GetRecords(vec![key.to_owned(); count]);
    for step in
        [get(&"é".repeat(256), 1_000), list("", None, 1_000), list("a", Some(""), 1), write(&[("a", &[b'1'; 512])])]
    {
        validate(step).unwrap();
    }
    for (step, expected) in [
        (get("a", 1_001), "more than 1000 records"),
        (get("", 1), "but has 0 bytes"),
        (get(&"é".repeat(257), 1), "but has 514 bytes"),
        (list("a\0", None, 1), "no U+0000"),
        (list("", Some("\0"), 1), "no U+0000"),
        (list("", None, 0), "cannot list 0 records"),
        (list("", None, 1_001), "cannot list 1001 records"),
        (write(&[("a", b"1"), ("a", b"2")]), "the same record twice"),
        (write(&[("a", &[b'1'; 513])]), "is 513 bytes, which exceeds 512"),
        (write(&[("a", b"")]), "not valid JSON"),
        (write(&[("a", br#"1},{"key":"b""#)]), "not valid JSON"),
        (write(&[("a", b"\"\xff\"")]), "not valid JSON"),
    ] {
        let message = validate(step).unwrap_err();
        assert!(message.contains(expected), "{message}");
    }
    let stored = validate(write(&[("a", b"null"), ("b", br#""\ud83d""#)])).unwrap();
    assert_eq!(stored.body(), br#"{"write":[{"key":"a","value":null},{"key":"b","value":"\ud83d"}]}"#);
}

#[test]
fn request_has_one_place_for_the_secret_of_a_route() {
    const SECRET: &str = forebay_core::model::step::ROUTE_SECRET_PLACEHOLDER;
    let text = "name = 'p'\nversion = '1'\ndestinations = ['api']\n\
                routes = [{ path = 'hook', verify = 'gitlab', registered = true }]";
    let manifest = parse_manifest(text).unwrap();
    let register = |path: &str, body: &str| {
        let request = types::HttpRequest {
            method: "POST".to_owned(),
            path: format!("/{path}"),
            headers: Vec::new(),
            body: body.into(),
        };
        let options = steps::RequestOptions {
            registers: Some(steps::Registration { route: "hook".to_owned(), pointer: None }),
            report_uncertain: false,
            timeout: None,
            manual_redirect: false,
            store: false,
            attachments: Vec::new(),
            attempts: None,
            retry_time: None,
            allow: Vec::new(),
        };
        let request = steps::Request { destination: Some("api".to_owned()), request, options: Some(options) };
        validate_step(steps::Step::Request(request), &manifest, Timestamp::default()).map_err(|failure| failure.message)
    };
    register("", SECRET).unwrap();
    register(SECRET, "").unwrap();
    for (path, body) in [(SECRET, SECRET), ("", &format!("secret={SECRET}&name={SECRET}"))] {
        let message = register(path, body).map(drop).unwrap_err();
        assert!(message.contains("more than once"), "{message}");
    }
}

#[test]
fn retries_of_a_request_are_validated() {
    let retries = |attempts, retry_time, allow: &[u16]| {
        let request = types::HttpRequest {
            method: "GET".to_owned(),
            path: "/".to_owned(),
            headers: Vec::new(),
            body: Vec::new(),
        };
        let options = steps::RequestOptions {
            registers: None,
            report_uncertain: false,
            timeout: None,
            manual_redirect: false,
            store: false,
            attachments: Vec::new(),
            attempts,
            retry_time,
            allow: allow.to_vec(),
        };
        let step = steps::Step::Request(steps::Request {
            destination: Some("api".to_owned()),
            request,
            options: Some(options),
        });
        validate(step).ok().map(|operation| operation.request().unwrap().options.retries.clone())
    };
    let expected = Retries { attempts: Some(1), time: Some(crate::output::FUTURE_MAX), allow: vec![100, 599] };
    assert_eq!(retries(Some(1), Some(u64::MAX), &[100, 599]), Some(expected));
    assert_eq!(
        [retries(Some(0), None, &[]), retries(None, Some(0), &[]), retries(None, None, &[600])],
        [None, None, None]
    );
}

#[test]
fn header_that_declares_a_request_idempotent_is_neither_sent_nor_compared() {
    let with_headers = |headers| {
        let request = types::HttpRequest { method: "POST".to_owned(), path: "/".to_owned(), headers, body: Vec::new() };
        let destination = Some("api".to_owned());
        validate(steps::Step::Request(steps::Request { destination, request, options: None })).unwrap()
    };
    let plain = with_headers(Vec::new());
    let declared = with_headers(vec![types::Header { name: "Forebay-Idempotent".to_owned(), value: b"true".to_vec() }]);
    assert_eq!([&plain, &declared].map(|step| step.request().unwrap().options.is_idempotent), [false, true]);
    assert_eq!((declared.headers(), declared.digest()), (plain.headers(), plain.digest()));
}

#[test]
fn successor_is_validated_and_keeps_the_source() {
    let output = |flow: &str, input: &str| types::Output {
        note: None,
        value: None,
        messages: Vec::new(),
        timers: Vec::new(),
        state: types::StateChange::Keep,
        ignored: false,
        successor: Some(types::Successor { flow: flow.to_owned(), input: input.into() }),
    };
    let source_key = Some("s".to_owned());
    let event = Event { source_key: source_key.clone(), ..event("next", &[], "1") };
    let event = lower_event(Invocation::new(&event, 1), &manifest());
    let take = |output| take_successor(&mut Ok(output), &event, &manifest());
    let child = ChildRun {
        flow: "next".parse().unwrap(),
        input: "2".into(),
        source_key,
        connection: None,
        relation: Relation::Successor,
        rules: Default::default(),
    };
    assert_eq!(take(output("next", "2")), Ok(Some(Operation::Child(child))));
    for (output, expected) in [
        (output("other", "2"), "add it to the manifest's `flows`"),
        (output("next", "{"), "the input for `next`"),
        (output("next", &"1".repeat(1_025)), "is 1025 bytes"),
        (types::Output { value: Some("1".into()), ..output("next", "2") }, "cannot also have a result"),
        (types::Output { ignored: true, ..output("next", "2") }, "ignore its event"),
    ] {
        let message = take(output).unwrap_err().message;
        assert!(message.contains(expected), "{message}");
    }
}
