//! Fuzzes how the host follows chains of redirects. Each request of a chain is checked with the WHATWG parser of the
//! `url` crate.
//!
//! The input is three lines with a base URL, a host pattern and the target of a `POST`. Each further line is a status, a
//! space and a `Location`. These responses repeat until the chain ends.
//!
//! - A hop that carries the credential is below the base URL and keeps its parameters.
//! - Any other hop goes to a declared host, and no later one carries the credential.
//! - A hop to another origin lacks the guest's own secrets.
//! - A chain is bounded and never drops TLS, and its method changes only to a `GET` without a body.

use forebay_core::http::{Hop, REDIRECTS_MAX, Redirects, Scope};
use forebay_core::model::url::{is_absolute, normalize, parse_base};
use http::header::LOCATION;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use url::Url;

use crate::url_mapping::assert_below;
use crate::urls::{assert_keeps_parameters, covers};
use crate::{Subject, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

fn check(input: &[u8]) -> bool {
    let Some(([base, pattern, target], responses)) = split_lines(input) else { return false };
    let Ok(base) = normalize(base).and_then(|base| parse_base(&base)) else { return false };
    let Ok(target) = (if is_absolute(target) { normalize(target) } else { Ok(target.to_owned()) }) else {
        return false;
    };
    let hosts = Vec::from_iter(pattern.parse().ok());
    let scope = Scope { base: &base, hosts: &hosts, redirect_hosts: &[], redirects: Redirects::All };
    let Ok(mut hop) = scope.first(Method::POST, &target) else { return false };
    let mut url = assert_in_scope(&scope, &hop);

    let responses = Vec::from_iter(responses.split(|byte| *byte == b'\n').filter_map(parse_response));
    for ((status, headers), count) in responses.iter().cycle().zip(1..) {
        let Ok(Some(next)) = scope.follow(&hop, *status, headers) else { break };
        let next_url = assert_in_scope(&scope, &next);
        assert!(count <= REDIRECTS_MAX, "the chain does not end");
        assert!(next.is_outside || !hop.is_outside, "{next_url} has the credential again");
        assert!(next.is_diverted || !hop.is_diverted && next_url.origin() == url.origin(), "{next_url} gets secrets");
        assert!(next_url.scheme() == "https" || url.scheme() == "http", "{next_url} drops TLS");
        assert_eq!(next.method, if next.is_retrieval { Method::GET } else { Method::POST });
        (hop, url) = (next, next_url);
    }
    hop.redirects > 0
}

fn parse_response(line: &[u8]) -> Option<(StatusCode, HeaderMap)> {
    let status = StatusCode::from_bytes(line.get(..3)?).ok()?;
    Some((status, HeaderMap::from_iter([(LOCATION, HeaderValue::from_bytes(line.get(4..)?).ok()?)])))
}

/// Returns the URL of `hop` as the WHATWG parser reads it.
fn assert_in_scope(scope: &Scope<'_>, hop: &Hop) -> Url {
    let url = Url::parse(&hop.url.to_string()).unwrap();
    if hop.is_outside {
        assert!(scope.hosts.iter().any(|pattern| covers(pattern, &url)), "{url} is not declared");
    } else {
        assert_below(scope.base, &hop.url.to_string());
        assert_keeps_parameters(&Url::parse(&scope.base.to_string()).unwrap(), &url);
    }
    url
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "https://api.example/v1\n\n/a\n307 b/../c?d#e\n303 /v1/%2e%2e/admin",
        "https://api.example/v1?key=1\n*.cdn.example\n/a\n301 /v1/b?k%65y=1&x\n302 //a.cdn.example/f\n308 /g",
        "https://api.example/\n*\n\n307 https://b.example\n307 https://api.example/\n307 http://api.example/",
        "http://api.example/\nfiles.example\nhttp://files.example/a\n308 https://files.example:8443\n302 \\\\x@api.example",
        "https://api.example/v1/\n[::1]\n/a\n307 ?again",
    ];
    let many = format!("https://api.example/?{}\n\n/a\n307 ?{}", "a&".repeat(30), "b&".repeat(2_000));
    seeds.into_iter().chain([many.as_str()]).map(Vec::from).collect()
}
