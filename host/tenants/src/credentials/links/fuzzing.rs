//! The part of [`crate::fuzzing`] that reads a browser's requests for links.
//!
//! Anyone can send these requests, so their parsers are exposed to the fuzzer.

use std::collections::BTreeMap;

use forebay_api::OAuth2Spec;
use http::HeaderMap;

use super::{LinkError, LinkPage, authorization_code, check_origin, check_return_url, identify, is_at, pages};
use crate::CredentialId;

/// Returns the credential among whose links the host would look for this one.
pub fn claimed_credential(page: &LinkPage<'_>) -> Option<CredentialId> {
    identify(page.segment, page.last)
}

/// Returns the cookies of a request as `name=value`.
pub fn link_cookies(headers: &HeaderMap) -> Vec<&str> {
    pages::cookies(headers)
}

/// Returns `true` if a link can be restricted to pages at `origin`, and a request with this `referer` would open it.
pub fn is_referred_by(origin: &str, referer: &str) -> bool {
    check_origin(origin).is_ok() && is_at(origin, referer)
}

/// Returns the code in the query of a callback.
///
/// # Errors
///
/// Fails if the callback has no acceptable code. The error is what the operator is told, if anything.
pub fn callback_code<'a>(client: &OAuth2Spec, query: &'a BTreeMap<String, String>) -> Result<&'a str, Option<String>> {
    authorization_code(client, query).map_err(|error| error.detail())
}

/// Returns where the browser goes after access was denied, if the client allows `return_url`.
pub fn return_location(client: &OAuth2Spec, return_url: &str, id: &CredentialId) -> Option<String> {
    check_return_url(client.into(), return_url).ok()?;
    Some(pages::with_result(return_url, id, &Err(LinkError::AccessDenied)))
}
