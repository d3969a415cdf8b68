//! Fuzzes a browser's requests for links and for their OAuth2 callbacks. Anyone may send these.
//!
//! The input is three lines with a request's target, its `Referer` and a link's return URL, and a `Cookie` header.
//!
//! - A page is never a webhook's path, and names only the credential and the tenant that its path spells out.
//! - A code counts only if it comes from the expected issuer and without an error. An error quotes only a short word.
//! - A link that is bound to an origin opens only from that origin, according to the WHATWG parser.
//! - A return URL leads to the allowed page, and cannot state a result of its own.
//! - No other cookie hides the link's own, or passes for one.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use forebay_api::OAuth2Spec;
use forebay_tenants::fuzzing::{callback_code, claimed_credential, is_referred_by, link_cookies, return_location};
use forebay_tenants::{CredentialId, LinkPage};
use http::header::COOKIE;
use http::{HeaderMap, HeaderValue, Request};
use url::Url;

use crate::{Subject, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

const ORIGIN: &str = "https://app.example";
const ISSUER: &str = "https://login.example";

static CLIENT: LazyLock<OAuth2Spec> = LazyLock::new(|| OAuth2Spec {
    issuer: Some(ISSUER.to_owned()),
    return_urls: vec![format!("{ORIGIN}/done")],
    ..OAuth2Spec::default()
});

fn check(input: &[u8]) -> bool {
    let Some(([target, referer, return_url], cookies)) = split_lines(input) else { return false };
    if is_referred_by(ORIGIN, referer) {
        assert_eq!(Url::parse(referer).unwrap().origin().ascii_serialization(), ORIGIN);
    }
    check_return_url(return_url);
    check_cookies(cookies);

    let Ok(request) = Request::get(target).body(()) else { return false };
    let (request, ()) = request.into_parts();
    let Some(page) = LinkPage::parse(&request) else { return false };
    let path = request.uri.path();
    assert!(!path.starts_with("/in/"));
    if let Some(CredentialId { tenant, name, .. }) = claimed_credential(&page) {
        let (directory, token) = path.rsplit_once('/').unwrap();
        assert_eq!(directory.rsplit(['/', '.']).next(), Some(name.as_str()));
        assert!(tenant.map_or(!token.contains('.'), |tenant| token.starts_with(&format!("{tenant}."))), "{path}");
    }
    let query = url::form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes());
    check_callback(&query.into_owned().collect());
    true
}

fn check_callback(query: &BTreeMap<String, String>) {
    match callback_code(&CLIENT, query) {
        Ok(code) => {
            assert!(!code.is_empty() && query["code"] == code && query["iss"] == ISSUER);
            assert!(query.get("error").is_none_or(String::is_empty));
        }
        Err(detail) => {
            let detail = detail.unwrap_or_default();
            assert!(detail.len() <= 64 && !detail.contains(|character: char| character.is_control()), "{detail:?}");
        }
    }
}

fn check_return_url(return_url: &str) {
    let id = CredentialId::new("acme".parse().ok(), "crm".parse().unwrap());
    let Some(location) = return_location(&CLIENT, return_url, &id) else { return };
    assert!(HeaderValue::from_str(&location).is_ok(), "{location:?}");
    let url = Url::parse(&location).unwrap();
    assert_eq!((url.origin().ascii_serialization().as_str(), url.path()), (ORIGIN, "/done"));
    for (name, value) in [("status", "failed"), ("error", "access_denied"), ("tenant", "acme"), ("app", "crm")] {
        let values = Vec::from_iter(url.query_pairs().filter(|(other, _)| other == name).map(|(_, value)| value));
        assert_eq!(values, [value], "{location}");
    }
}

fn check_cookies(others: &[u8]) {
    let Ok(header) = HeaderValue::from_bytes(&[others, b"; forebay-link-1=own; ", others].concat()) else { return };
    let headers = HeaderMap::from_iter([(COOKIE, header)]);
    let found = link_cookies(&headers);
    assert!(found.contains(&"forebay-link-1=own"), "the link's cookie is hidden");
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u8]; 5] = [
        b"/connect/crm/acme.dG9rZW4\nhttps://app.example/settings?a=/\nhttps://app.example/done?next=%2F&a\na=1; b",
        b"/p/connect/acme.crm/callback?code=c&state=acme.s&iss=https://login.example\nHTTPS://APP.example:443\n\n\xff=\"",
        b"/connect/crm/callback?error=server_error&iss=https%3A//login.example\nhttps://app.example@evil.example/\n\n",
        b"/connect/crm/token\nhttps://app.example.evil.example/\nhttps://app.example/done?st%61tus=connected\nforebay-link-2=x",
        b"/in/connect/crm/token\n\nhttps://app.example/done\n",
    ];
    seeds.map(Vec::from).into()
}
