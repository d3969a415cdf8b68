//! URL canonicalization for schemes that sign the request URL.

use std::borrow::Cow;

use data_encoding::HEXLOWER_PERMISSIVE;
use forebay_core::model::verification::{SignatureScheme, SignedPart, UriForm};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use crate::form::pairs;

/// The characters whose percent-escapes HubSpot decodes before signing a URL.
const HUBSPOT_DECODED: &[u8] = b":/?@!$'()*,;";

/// The characters that JavaScript's `encodeURIComponent` escapes.
const COMPONENT: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'!')
    .remove(b'\'')
    .remove(b'(')
    .remove(b')')
    .remove(b'*')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Returns the up to four forms of `uri` that the provider may have signed.
pub(super) fn candidates<'request>(scheme: &SignatureScheme, uri: &'request str) -> Vec<Cow<'request, str>> {
    match uri_form(scheme) {
        Some(UriForm::HubSpot) if uri.contains('%') => vec![Cow::Owned(hubspot_decode(uri))],
        Some(UriForm::HubSpot | UriForm::AsRequested) | None => vec![Cow::Borrowed(uri)],
        // Twilio may sign the URL with or without its port, and with other escapes in its query.
        Some(UriForm::AnyPort) => {
            let mut candidates = vec![Cow::Borrowed(uri)];
            candidates.extend(toggle_port(uri).map(Cow::Owned));
            if let Some(encoded) = reencode_query(uri) {
                candidates.extend(toggle_port(&encoded).map(Cow::Owned));
                candidates.push(Cow::Owned(encoded));
            }
            candidates
        }
    }
}

/// Returns a form of `uri` that is the same for all spellings of its query that one signature verifies.
pub(super) fn canonical<'request>(scheme: &SignatureScheme, uri: &'request str) -> Cow<'request, str> {
    match uri_form(scheme) {
        Some(UriForm::AnyPort) => reencode_query(uri).map_or(Cow::Borrowed(uri), Cow::Owned),
        Some(UriForm::HubSpot | UriForm::AsRequested) | None => candidates(scheme, uri).remove(0),
    }
}

fn uri_form(scheme: &SignatureScheme) -> Option<UriForm> {
    scheme.signed.iter().find_map(|part| match part {
        SignedPart::Uri(form) => Some(*form),
        _ => None,
    })
}

/// Decodes the names and values of the URL's query, and encodes them again. Returns `None` if that changes nothing.
///
/// Unlike Twilio's SDK, this keeps invalid UTF-8 and the order of repeated names, so that different queries stay
/// different.
fn reencode_query(uri: &str) -> Option<String> {
    let (base, query) = uri.split_once('?')?;
    let fields = pairs(query.as_bytes())
        .map(|(name, value)| format!("{}={}", percent_encode(&name, COMPONENT), percent_encode(&value, COMPONENT)));
    let encoded = Vec::from_iter(fields).join("&");
    (encoded != query).then(|| format!("{base}?{encoded}"))
}

/// Decodes only the percent-escapes of [`HUBSPOT_DECODED`].
///
/// See <https://developers.hubspot.com/docs/apps/legacy-apps/authentication/validating-requests>.
fn hubspot_decode(uri: &str) -> String {
    let mut parts = uri.split('%');
    let mut decoded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.get(..2).and_then(|hex| HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok()).as_deref() {
            Some(&[byte]) if HUBSPOT_DECODED.contains(&byte) => {
                decoded.push(byte.into());
                decoded.push_str(&part[2..]);
            }
            _ => decoded.extend(["%", part]),
        }
    }
    decoded
}

/// Removes the URL's port, or adds the scheme's default port if it has none.
///
/// See <https://www.twilio.com/docs/usage/security#validating-requests>.
fn toggle_port(uri: &str) -> Option<String> {
    let (scheme, rest) = uri.split_once("://")?;
    let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    // A colon inside an IPv6 literal does not start a port.
    let port_colon =
        authority.rfind(':').filter(|index| authority[index + 1..].bytes().all(|byte| byte.is_ascii_digit()));
    match port_colon {
        Some(index) => Some(format!("{scheme}://{}{path}", &authority[..index])),
        None => {
            let port = if scheme == "http" { 80 } else { 443 };
            Some(format!("{scheme}://{authority}:{port}{path}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hubspot_decodes_only_listed_escapes() {
        let decoded = hubspot_decode("https://a.example/in/t%2Fh?q=%40%3a%21%20%25%4&x=%C3%A4%");
        assert_eq!(decoded, "https://a.example/in/t/h?q=@:!%20%25%4&x=%C3%A4%");
    }

    #[test]
    fn toggle_port_adds_or_removes_port() {
        for (input, expected) in [
            ("https://a.example/in?x=1", "https://a.example:443/in?x=1"),
            ("http://a.example?x=http://b:1", "http://a.example:80?x=http://b:1"),
            ("https://a.example:8443/in", "https://a.example/in"),
            ("https://[::1]:8443/in", "https://[::1]/in"),
            ("https://[::1]/in", "https://[::1]:443/in"),
        ] {
            assert_eq!(toggle_port(input).as_deref(), Some(expected), "{input}");
        }
        assert_eq!(toggle_port(""), None);
    }
}
