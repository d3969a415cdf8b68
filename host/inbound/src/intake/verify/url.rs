//! URL canonicalization for schemes that sign the request URL.

use std::borrow::Cow;

use forebay_core::model::verification::{SignatureScheme, SignedPart, UriForm};

/// The percent-escapes that HubSpot decodes before signing a URL.
const HUBSPOT_ESCAPES: [(&str, char); 12] = [
    ("3A", ':'),
    ("2F", '/'),
    ("3F", '?'),
    ("40", '@'),
    ("21", '!'),
    ("24", '$'),
    ("27", '\''),
    ("28", '('),
    ("29", ')'),
    ("2A", '*'),
    ("2C", ','),
    ("3B", ';'),
];

/// Returns the one or two forms of `uri` that the provider may have signed.
pub(super) fn candidates<'request>(scheme: &SignatureScheme, uri: &'request str) -> Vec<Cow<'request, str>> {
    let form = scheme.signed.iter().find_map(|part| match part {
        SignedPart::Uri(form) => Some(*form),
        _ => None,
    });
    match form {
        Some(UriForm::HubSpot) if uri.contains('%') => vec![Cow::Owned(hubspot_decode(uri))],
        Some(UriForm::HubSpot | UriForm::AsRequested) | None => vec![Cow::Borrowed(uri)],
        Some(UriForm::AnyPort) => {
            let mut candidates = vec![Cow::Borrowed(uri)];
            candidates.extend(toggle_port(uri).map(Cow::Owned));
            candidates
        }
    }
}

/// Decodes only the percent-escapes in [`HUBSPOT_ESCAPES`].
///
/// See <https://developers.hubspot.com/docs/apps/legacy-apps/authentication/validating-requests>.
fn hubspot_decode(uri: &str) -> String {
    let mut decoded = String::with_capacity(uri.len());
    let mut rest = uri;
    while let Some((before, after)) = rest.split_once('%') {
        decoded.push_str(before);
        let escaped = after.get(..2).and_then(|hex| {
            HUBSPOT_ESCAPES.into_iter().find(|(code, _)| code.eq_ignore_ascii_case(hex)).map(|(_, character)| character)
        });
        match escaped {
            Some(character) => {
                decoded.push(character);
                rest = &after[2..];
            }
            None => {
                decoded.push('%');
                rest = after;
            }
        }
    }
    decoded.push_str(rest);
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
