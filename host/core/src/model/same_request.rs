//! Decides whether an operation is a stored step although their digests differ.
//!
//! A [journal replay](super::journal) recognizes an operation by the digest that is stored with its step. It calls this
//! module if that fails, which can happen when a run has moved to a new version of its pack.
//!
//! A client library puts its version into its headers, so every update of a dependency changes the digests of all its
//! requests. Stored digests and keys never change. Instead, the operations themselves are compared. A step that matches
//! keeps its stored digest and idempotency key, so the keys of later steps do not depend on the generation.

use std::sync::LazyLock;

use super::keys::digest_parts;
use super::step::{Operation, StepRequest};

static CLIENT_HEADERS: LazyLock<Vec<&str>> = LazyLock::new(|| {
    include_str!("client_headers.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect()
});

/// A header with one of these words in its name may change between two attempts of one write.
const ATTEMPT_HEADER_WORDS: [&str; 8] =
    ["idempotency", "retry", "retries", "attempt", "date", "timestamp", "nonce", "signature"];

/// Returns `true` if two requests differ at most in headers that describe the client or the attempt.
pub fn is_same_request(stored: &Operation, new: &Operation) -> bool {
    match (stored.request(), new.request()) {
        (Some(stored), Some(new)) => essential_digest(stored) == essential_digest(new),
        _ => false,
    }
}

/// Returns `true` if `new` can stand for `stored` under a looser rule. An operator opts into it when replaying a run or
/// moving it to a new version of its pack, so that a write which the new code words differently is not repeated.
///
/// Headers, the query, the body and the API's version may differ, but not what the request is aimed at. Otherwise a flow
/// that has gained a step would receive the response to another.
pub fn has_same_target(stored: &Operation, new: &Operation) -> bool {
    if stored.connection() != new.connection() {
        return false;
    }
    let (Some(stored_request), Some(new_request)) = (stored.request(), new.request()) else {
        return stored.is_write()
            && (stored.kind(), stored.target(), stored.key()) == (new.kind(), new.target(), new.key());
    };
    // A new request to an absolute URL has no destination yet, because that is looked up only when its step is stored.
    // Its origin is part of its path, which is compared below.
    let has_same_destination = new.absolute_url().is_some() || stored.target() == new.target();
    has_same_destination
        && stored_request.method == new_request.method
        && resource(&stored_request.path).eq(resource(&new_request.path))
}

/// Identifies a write across the attempts of a client library, or of a loop in a flow's code.
///
/// Besides the client's headers, it leaves out what such code generates for each attempt: a key, a counter, a date and
/// the boundary of a multipart body.
pub fn write_identity(request: &StepRequest) -> [u8; 32] {
    let mut request = request.clone();
    request.headers.retain(|header| {
        let name = header.name.to_ascii_lowercase();
        let is_per_attempt = |word| ATTEMPT_HEADER_WORDS.contains(&word);
        !name.split('-').any(is_per_attempt) && !name.ends_with("request-id")
    });
    if let Some((media_type, boundary)) = request.content_type.split_once("boundary=") {
        let boundary = boundary.split(';').next().unwrap_or_default().trim_matches('"');
        let delimiter = format!("--{boundary}");
        let lines = request.body.split(|byte| *byte == b'\n').filter(|line| !line.starts_with(delimiter.as_bytes()));
        request.body = digest_parts(lines).to_vec().into();
        request.content_type = media_type.to_owned();
    }
    essential_digest(&request)
}

fn essential_digest(request: &StepRequest) -> [u8; 32] {
    let mut request = request.clone();
    request.headers.retain(|header| !is_client_header(&header.name));
    // The order of different headers means nothing, and a library may change it. The sort is stable.
    request.headers.sort_by(|left, right| left.name.cmp(&right.name));
    Operation::Request(request).digest()
}

fn is_client_header(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    CLIENT_HEADERS.iter().any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == *pattern,
    })
}

/// Returns the segments of a path or URL, without its query and its API's version.
fn resource(path: &str) -> impl Iterator<Item = &str> {
    let path = path.split_once('?').map_or(path, |(path, _)| path);
    path.split('/').filter(|segment| !is_version(segment))
}

/// Recognizes `v2`, Salesforce's `v61.0` and Shopify's `2026-01`.
fn is_version(segment: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    match (segment.strip_prefix('v'), segment.split_once('-')) {
        (Some(number), _) => number.split('.').all(is_number),
        (None, Some((year, month))) => (year.len(), month.len()) == (4, 2) && is_number(year) && is_number(month),
        (None, None) => false,
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use crate::model::header::Header;

    fn post(path: &str, headers: &[(&str, &'static str)], body: &'static str) -> Operation {
        Operation::Request(StepRequest {
            destination: Some("api".parse().unwrap()),
            method: Method::POST,
            path: path.to_owned(),
            content_type: String::new(),
            headers: headers.iter().map(|&(name, value)| Header { name: name.into(), value: value.into() }).collect(),
            body: body.into(),
            report_uncertain: false,
            options: Default::default(),
        })
    }

    #[test]
    fn only_headers_of_the_client_may_differ() {
        let stored = post("/a", &[("user-agent", "1"), ("stripe-version", "1"), ("accept", "*/*")], "x");
        let updated = [("accept", "*/*"), ("x-stainless-retry-count", "0"), ("stripe-version", "1")];
        assert!(is_same_request(&stored, &post("/a", &updated, "x")));
        assert!(!is_same_request(&stored, &post("/a", &updated, "y")));
        assert!(!is_same_request(&stored, &post("/a?b", &updated, "x")));
        assert!(!is_same_request(&stored, &post("/a", &[("stripe-version", "2"), ("accept", "*/*")], "x")));
    }

    #[test]
    fn write_keeps_its_identity_across_attempts() {
        let identity = |headers: &[(&str, &'static str)], boundary: &str, text: &str| {
            let Operation::Request(request) = post("/a", headers, "") else { unreachable!() };
            write_identity(&StepRequest {
                content_type: format!("multipart/form-data; boundary={boundary}"),
                body: format!("--{boundary}\r\n\r\n{text}\r\n--{boundary}--\r\n").into(),
                ..request
            })
        };
        let first = identity(&[("idempotency-key", "1")], "one", "x");
        let retry = [("idempotency-key", "2"), ("x-retry-count", "1"), ("x-request-id", "2"), ("user-agent", "a")];
        assert_eq!(identity(&retry, "two", "x"), first);
        assert_ne!(identity(&[], "one", "y"), first);
        assert_ne!(identity(&[("stripe-account", "a")], "one", "x"), first);
    }

    #[test]
    fn same_write_has_the_same_resource() {
        let stored = post("/v1/orders/7", &[], "x");
        for path in ["/v1/orders/7?expand=1", "/v61.0/orders/7", "/2026-01/orders/7"] {
            assert!(has_same_target(&stored, &post(path, &[("a", "b")], "y")), "{path}");
        }
        for path in ["/v1/orders/8", "/v1/orders", "/vip/orders/7"] {
            assert!(!has_same_target(&stored, &post(path, &[], "x")), "{path}");
        }
    }
}
