//! Fuzzes the parsing of the responses of OAuth2 token endpoints, including the API URLs that some providers put there.
//!
//! The input is three lines with a client as JSON, a status and headers, and a body.
//!
//! - A token comes only from a success, and can be sent in a header. Its lifetime cannot overflow a timestamp.
//! - A response in the form of RFC 6749 yields exactly its token and its lifetime.
//! - An error quotes at most a short code, and a failure of the provider never ends a grant.
//! - A revealed URL is at one of the client's `api_hosts` for the WHATWG parser too, and does not drop TLS.

use std::time::Duration;

use forebay_api::{ExpiryUnit, OAuth2Spec};
use forebay_platform::outbound::Response;
use forebay_tenants::fuzzing::{Denied, Granted, read_token_response};
use http::{HeaderValue, StatusCode, Uri};
use serde_json::Value;
use url::{ParseError, Url};

use crate::urls::covers;
use crate::{NOW, Subject, parse_headers, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

const MESSAGE_BYTES_MAX: usize = 80;

fn check(input: &[u8]) -> bool {
    let Some(([client, status, headers], body)) = split_lines(input) else { return false };
    let (Ok(client), Ok(status)) = (serde_json::from_str::<OAuth2Spec>(client), status.parse::<StatusCode>()) else {
        return false;
    };
    let response = Response { status, headers: parse_headers(headers), body: body.to_vec().into() };
    let standard = standard_grant(&client, body).filter(|_| status.is_success());
    match read_token_response(&client, &Uri::from_static("https://default.example/v1"), &response, NOW) {
        Ok(Granted { access, lifetime, base_url }) => {
            assert!(status.is_success() && !access.is_empty() && HeaderValue::from_str(&access).is_ok(), "{access:?}");
            assert!(lifetime.is_none_or(|lifetime| lifetime.as_secs() <= u32::MAX.into()), "{lifetime:?}");
            if let Some((token, seconds)) = standard {
                assert_eq!((access, lifetime), (token, Some(Duration::from_secs(seconds))));
            }
            base_url.inspect(|url| assert_allowed(&client, url));
            true
        }
        Err(Denied { message, is_revoked }) => {
            assert_eq!(standard, None, "{message}");
            let is_printable = message.bytes().all(|byte| matches!(byte, b' '..=b'~'));
            assert!(is_printable && message.len() <= MESSAGE_BYTES_MAX, "{message}");
            assert!(!is_revoked || !status.is_server_error() && status != StatusCode::TOO_MANY_REQUESTS);
            false
        }
    }
}

/// Returns the token and its lifetime in seconds, if neither the client nor the body deviates from RFC 6749.
fn standard_grant(client: &OAuth2Spec, body: &[u8]) -> Option<(String, u64)> {
    let has_pointers = client.access_token_pointer.is_some() || client.expiry_pointer.is_some();
    let is_standard = !has_pointers && matches!(client.expiry_unit, ExpiryUnit::Seconds);
    let body: Value = serde_json::from_slice(body).ok().filter(|_| is_standard)?;
    let is_token = |text: &&str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
    let token = body["access_token"].as_str().filter(is_token)?;
    // Larger numbers may be Unix times.
    Some((token.to_owned(), body["expires_in"].as_u64().filter(|seconds| *seconds < 1_000_000_000)?))
}

fn assert_allowed(client: &OAuth2Spec, url: &Uri) {
    // The operator has chosen a URL that takes nothing from the response.
    if !client.api_url.as_ref().unwrap().contains("{/") {
        return;
    }
    let url = match Url::parse(&url.to_string()) {
        // DNS does not require `xn--` labels to be valid Punycode.
        Err(ParseError::IdnaError) => return,
        result => result.unwrap(),
    };
    assert!(client.api_hosts.iter().any(|pattern| covers(pattern, &url)), "{url} is not allowed");
    assert!(url.scheme() == "https" || client.token_url.starts_with("http://"), "{url} drops TLS");
    assert_eq!((url.username(), url.query(), url.fragment()), ("", None, None));
}

fn seeds() -> Vec<Vec<u8>> {
    let reveals = r#"{"api_url":"{/url|/id_token/api}","api_hosts":["*.crm.example"],"account":"{/team/id}"}"#;
    let nested = r#"{"access_token_pointer":"/user/token","expiry_pointer":"/ttl","expiry_unit":"minutes"}"#;
    let seeds = [
        ["{}", "200", "", r#"{"access_token":"a.b","expires_in":3600,"refresh_token":"r"}"#],
        ["{}", "200", "", "access_token=Bearer+t&expires=1800003600000"],
        ["{}", "200", "date:Fri, 15 Jan 2027 08:00:00 GMT", r#"{"accessToken":"t","expiresAt":"2027-01-15 09:00:00"}"#],
        [
            "{}",
            "201",
            "",
            r#"{"access_token":"e30.eyJleHAiOjE4MDAwMDM2MDB9.","expires_on":"/Date(1800003600000+0100)/"}"#,
        ],
        [nested, "200", "", r#"{"access_token":"bot","user":{"token":"t"},"ttl":"1e300"}"#],
        [reveals, "200", "", r#"{"access_token":"t","team":{"id":7},"url":"https://eu.crm.example:443/api"}"#],
        [
            reveals,
            "200",
            "",
            r#"{"access_token":"t","team":{"id":"a"},"id_token":".eyJhcGkiOiJodHRwczovL2EuY3JtLmV4YW1wbGUifQ."}"#,
        ],
        ["{}", "400", "retry-after:5", r#"{"error":"invalid_grant","errors":[{"code":"Refresh token expired"}]}"#],
        ["{}", "503", "", r#"{"error":{"type":"revoked"}}"#],
    ];
    seeds.map(|lines| lines.join("\n").into_bytes()).into()
}
