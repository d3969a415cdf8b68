//! The headers that a direct call takes to the provider, and those that its response brings back.
//!
//! Each connection has its own framing and compression. Beyond that, the provider learns nothing of the caller's
//! session with the host, and its response has no say over the admin origin, which also serves the console.

use forebay_core::http::Redirects;
use forebay_core::model::message::{fold_header, is_privileged_header, is_reserved_header};
use forebay_core::model::url;
use http::header::{self, HeaderName};
use http::{HeaderMap, HeaderValue, Method, StatusCode};

use crate::error::ApiError;

/// Has the code of an error with which the host itself has answered.
pub(super) const ERROR: HeaderName = HeaderName::from_static("forebay-error");
/// Marks the provider's response, and so tells it from the error page of a proxy.
pub(super) const RELAYED: HeaderName = HeaderName::from_static("forebay-relayed");
/// Is `manual` if the caller wants a redirect as the response.
const REDIRECT: HeaderName = HeaderName::from_static("forebay-redirect");

/// Request headers that a message's sender may not set, but without which a call would mean something else.
const FOR_THE_PROVIDER: [&str; 5] =
    ["content-type", "user-agent", "x-http-method", "x-http-method-override", "x-method-override"];
/// Request headers that concern the host, besides those that are reserved for it.
const FOR_THE_HOST: [&str; 6] = ["accept-encoding", "authorization", "cookie", "origin", "referer", "via"];

/// The starts of the response headers that instruct a browser, a cache or a proxy in front of the host.
const INSTRUCTIONS: [&str; 24] = [
    "access-control-",
    "alt-svc",
    "cache-control",
    "cdn-cache-control",
    "clear-site-data",
    "cloudflare-cdn-cache-control",
    "content-security-policy",
    "cross-origin-",
    "expires",
    "forebay-",
    "nel",
    "origin-agent-cluster",
    "refresh",
    "report-to",
    "reporting-endpoints",
    "service-worker-",
    "set-cookie",
    "set-login",
    "speculation-rules",
    "strict-transport-security",
    "surrogate-control",
    "x-accel-",
    "x-frame-options",
    "x-sendfile",
];

/// A page gets an origin of its own, runs no script and loads nothing.
const POLICY: HeaderValue = HeaderValue::from_static("sandbox; default-src 'none'; frame-ancestors 'none'");

/// Iterates over the headers that `Connection` does not declare to be for one hop only.
fn end_to_end(headers: &HeaderMap) -> impl Iterator<Item = (&HeaderName, &HeaderValue)> {
    let lists = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let listed = Vec::from_iter(lists.flat_map(|list| list.split(',')).map(str::trim));
    headers.iter().filter(move |(name, _)| !listed.iter().any(|other| other.eq_ignore_ascii_case(name.as_str())))
}

/// Returns the headers of a request that go to the provider.
pub(super) fn to_provider(headers: &HeaderMap) -> HeaderMap {
    let is_passed = |name: &HeaderName| {
        FOR_THE_PROVIDER.contains(&name.as_str())
            || !is_privileged_header(name.as_str()) && !FOR_THE_HOST.contains(&&*fold_header(name.as_str()))
    };
    end_to_end(headers).filter(|(name, _)| is_passed(name)).map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Returns the redirects that the host follows for a request.
pub(super) fn redirects(headers: &HeaderMap) -> Result<Redirects, ApiError> {
    match headers.get(REDIRECT).map(HeaderValue::as_bytes) {
        None | Some(b"follow") => Ok(Redirects::All),
        Some(b"manual") => Ok(Redirects::Manual),
        Some(_) => Err(ApiError::invalid("`forebay-redirect` must be `follow` or `manual`")),
    }
}

/// Returns the URL at which the caller has reached a listener with this `scheme`.
///
/// It only goes back to the same caller, so the headers of a proxy need not be trusted.
pub(super) fn own_url(headers: &HeaderMap, scheme: &str) -> String {
    let first = |name: &str| Some(headers.get(name)?.to_str().ok()?.split(',').next()?.trim());
    let scheme = first("x-forwarded-proto").unwrap_or(scheme);
    let host = first("x-forwarded-host").or_else(|| first("host")).unwrap_or_default();
    format!("{scheme}://{host}{}", first("x-forwarded-prefix").unwrap_or_default().trim_end_matches('/'))
}

/// Returns the headers of the response from `origin` that go to the caller.
///
/// A client sends its key to the URLs that it finds in them, so those are made to lead through `base`, the call's base
/// URL at the host. The exception is a redirect, which reaches only a caller that has asked for it.
pub(super) fn to_caller(
    headers: &HeaderMap,
    method: &Method,
    status: StatusCode,
    origin: &str,
    base: &str,
) -> HeaderMap {
    let through_host = |reference: &str| match reference {
        _ if url::is_absolute(reference) => format!("{base}/{reference}"),
        _ if reference.starts_with("//") => format!("{base}/{}:{reference}", origin.split(':').next().unwrap_or("")),
        _ if reference.starts_with('/') => format!("{base}/{origin}{reference}"),
        _ => reference.to_owned(),
    };
    let mut passed = HeaderMap::with_capacity(headers.len());
    for (name, value) in end_to_end(headers) {
        let text = || String::from_utf8_lossy(value.as_bytes());
        let value = match name.as_str() {
            "link" => HeaderValue::try_from(map_links(&text(), through_host)).ok(),
            "location" if !status.is_redirection() => HeaderValue::try_from(through_host(&text())).ok(),
            "content-type" => Some(value.clone()),
            "content-length" if method == Method::HEAD => Some(value.clone()),
            name if is_reserved_header(name) || INSTRUCTIONS.iter().any(|start| name.starts_with(start)) => None,
            _ => Some(value.clone()),
        };
        if let Some(value) = value {
            passed.append(name.clone(), value);
        }
    }
    passed.insert(header::CONTENT_SECURITY_POLICY, POLICY);
    passed.insert(RELAYED, HeaderValue::from_static("true"));
    passed
}

/// Replaces each `<reference>` in a `Link` header.
///
/// That includes any within a quoted parameter, because clients search the header with a pattern.
fn map_links(mut links: &str, map: impl Fn(&str) -> String) -> String {
    let mut mapped = String::new();
    while let Some((before, rest)) = links.split_once('>') {
        match before.rsplit_once('<') {
            Some((before, reference)) => mapped.extend([before, "<", &map(reference.trim()), ">"]),
            None => mapped.extend([before, ">"]),
        }
        links = rest;
    }
    mapped + links
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_link_leads_through_the_host() {
        let base = "http://host/direct/a/b";
        for (link, expected) in [
            ("<https://api/x?a=1,2>; rel=\"next\"", "<B/https://api/x?a=1,2>; rel=\"next\""),
            ("</x>; rel=prev, <//other/y>; rel=next", "<B/https://api/x>; rel=prev, <B/https://other/y>; rel=next"),
            ("<?page=2>; title=\"<a <HTTP://c/>\"", "<?page=2>; title=\"<a <B/HTTP://c/>\""),
        ] {
            let headers = HeaderMap::from_iter([(header::LINK, link.parse().unwrap())]);
            let passed = to_caller(&headers, &Method::GET, StatusCode::OK, "https://api", base);
            assert_eq!(passed[header::LINK], expected.replace('B', base).as_str());
        }
    }
}
