//! Tests of which requests are safe to repeat.

use http::Uri;

use super::*;
use crate::model::destination::HttpTarget;
use crate::model::step::StepCall;

const DAY: Duration = Duration::from_secs(86_400);

fn target(patterns: &[&str], key_hours: Option<u16>) -> HttpTarget {
    let requests = IdempotentRequests::Matching(patterns.iter().map(ToString::to_string).collect());
    let idempotence = Idempotence::parse(&requests, key_hours).unwrap();
    HttpTarget { idempotence, ..HttpTarget::new(Uri::from_static("https://api.example/v1")) }
}

fn call(request: &str) -> StepCall {
    let (method, path) = request.split_once(' ').unwrap();
    StepCall { method: method.parse().unwrap(), path: path.to_owned(), ..StepCall::default() }
}

fn classify(target: &HttpTarget, call: &StepCall) -> Repetition {
    target.repetition(call, b"", &target.url)
}

#[test]
fn without_a_declaration_only_the_method_counts() {
    let target = target(&[], None);
    for method in ["GET", "HEAD", "OPTIONS", "PUT", "DELETE"] {
        assert_eq!(classify(&target, &call(&format!("{method} /a"))), Repetition::Safe, "{method}");
    }
    for method in ["POST", "PATCH", "LOCK"] {
        assert_eq!(classify(&target, &call(&format!("{method} /a"))), Repetition::Unsafe, "{method}");
    }
}

#[test]
fn pattern_matches_the_whole_path_below_the_base_url() {
    for (pattern, request, expected) in [
        ("/search", "POST /search?q=/a", true),
        ("/search", "POST /search/", true),
        ("/search", "POST /search/7/publish", false),
        ("/search", "POST /searches", false),
        ("/search", "POST /send?next=/search", false),
        ("/search", "POST https://api.example/v1/search", true),
        ("/search", "POST https://api.example/search", false),
        (" patch  /issues/* ", "PATCH /issues/7", true),
        ("PATCH /issues/*", "POST /issues/7", false),
        ("PATCH /issues/*", "PATCH /issues", false),
        ("/*.list", "POST /users.list", true),
        ("/a*a", "POST /a", false),
        ("/**/batch/read", "POST /crm/v3/contacts/batch/read", true),
        ("/**/batch/read", "POST /batch/read", true),
        ("/a/**/a", "POST /a", false),
        ("/**", "POST ", true),
        ("/**", "POST https://other.example/v1/a", false),
    ] {
        let is_safe = classify(&target(&[pattern], None), &call(request)) == Repetition::Safe;
        assert_eq!(is_safe, expected, "{pattern}: {request}");
    }
}

#[test]
fn graphql_pattern_covers_no_mutation() {
    let target = target(&["GRAPHQL /graphql"], None);
    for (body, expected) in [
        (r#"{"query":"query { viewer { id } }","variables":{"text":"mutation"}}"#, Repetition::Safe),
        (r#"{"query":"mutation { send }"}"#, Repetition::Unsafe),
        (r#"{"query":"query A { a } \u006dutation B { send }","operationName":"B"}"#, Repetition::Unsafe),
        (r#"{"query":"","id":"persisted"}"#, Repetition::Unsafe),
        (r#"[{"query":"{ a }"},{"query":"mutation { send }"}]"#, Repetition::Unsafe),
    ] {
        assert_eq!(target.repetition(&call("POST /graphql"), body.as_bytes(), &target.url), expected, "{body}");
    }
}

#[test]
fn exception_overrides_the_idempotent_method_that_it_names() {
    let target = target(&["PUT /tickets/* !comment", "/drafts/* !comment"], None);
    for (request, body, expected) in [
        ("PUT /tickets/7", r#"{"comment":"Hello"}"#, Repetition::Unsafe),
        ("PUT /tickets/7", r#"{"status":"open"}"#, Repetition::Safe),
        ("DELETE /tickets/7", "", Repetition::Safe),
        ("PUT /drafts/7", r#"{"comment":"Hello"}"#, Repetition::Safe),
        ("PUT https://files.example/tickets/7", r#"{"comment":"Hello"}"#, Repetition::Safe),
    ] {
        assert_eq!(target.repetition(&call(request), body.as_bytes(), &target.url), expected, "{request} {body}");
    }
}

#[test]
fn exception_covers_only_an_object_without_its_word() {
    let pattern = "POST /a !template !mcp !?rename";
    assert_eq!(pattern.parse::<RequestPattern>().unwrap().to_string(), pattern);
    let target = target(&[pattern], None);
    for (body, expected) in [
        (r#" {"text":"a \"template\"","template_id":7}"#, Repetition::Safe),
        (r#"{"template":{}}"#, Repetition::Unsafe),
        (r#"{"tools":[{"type":"mcp"}]}"#, Repetition::Unsafe),
        ("template=7", Repetition::Unsafe),
        ("", Repetition::Unsafe),
    ] {
        assert_eq!(target.repetition(&call("POST /a"), body.as_bytes(), &target.url), expected, "{body}");
    }
}

/// An idempotency key makes a write safe only where it is declared to, and only for its lifetime.
#[test]
fn key_counts_only_where_it_is_sent_and_declared_and_while_it_lasts() {
    let mut from_manifest = call("POST /a");
    from_manifest.options.key_lifetime = Some(2 * DAY);
    assert_eq!(classify(&target(&[], None), &from_manifest), Repetition::Keyed(2 * DAY));
    let keyed = target(&[], Some(24));
    assert_eq!(classify(&keyed, &from_manifest), Repetition::Keyed(DAY), "the operator's setting decides");
    assert_eq!(classify(&keyed, &call("POST https://other.example/a")), Repetition::Unsafe);

    let start = Timestamp::from_millis(0);
    assert_eq!([DAY / 2, DAY].map(|age| Repetition::Keyed(DAY).has_lapsed(start, start + age)), [false, true]);
}

#[test]
fn invalid_pattern_is_refused() {
    for text in [
        "search",
        "/a?b=1",
        "/issues/{id}",
        "/a b",
        "/a !",
        "/a !?",
        "/a !b/c",
        "!b",
        "/**/a/**",
        "/a**",
        "/*a*",
        "https://api.example/a",
        "",
    ] {
        assert_eq!(text.parse::<RequestPattern>(), Err(InvalidPattern(quotable(text))));
    }
}
