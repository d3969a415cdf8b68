//! The query string of a webhook, from its receipt to the request that forwards it to a destination.
//!
//! It travels as the header [`QUERY_HEADER`], first of the stored webhook (the Event) and then of each forwarded
//! message. Whatever stores, shows, copies or counts headers therefore handles it too, and a request without a query
//! costs nothing.
//!
//! The sender chooses the query, and most signatures do not cover it. Once it is stored, it never makes a
//! message invalid.

use std::fmt::Write;

use http::Uri;

use super::header::Header;
use super::url::{ReservedNames, parameter_names};

/// Header that carries a query, without its `?`. A message's is appended to its destination's URL, and is not sent.
pub const QUERY_HEADER: &str = "forebay-query";

/// Maximum length of a stored query. It is that of a request's head, so only masking and escaping can exceed it.
pub const QUERY_BYTES_MAX: usize = 32 * 1_024;

/// Replaces a secret. A sender cannot imitate it, because `<` is escaped.
const MASK: &str = "<redacted>";

/// Parts of the names of headers and parameters that may carry a credential.
const CREDENTIAL_NAME_PARTS: [&str; 9] =
    ["auth", "cookie", "token", "secret", "password", "session", "jwt", "api-key", "apikey"];
/// Further parts, and whole names, that senders use in queries.
const PARAMETER_NAME_PARTS: [&str; 6] = ["signature", "hmac", "credential", "passwd", "passphrase", "access-key"];
const PARAMETER_NAMES: [&str; 4] = ["key", "sig", "pass", "pwd"];

/// A parameter that makes many frameworks disregard the method of a request.
const METHOD_OVERRIDE: &str = "_method";

/// Returns `true` if a header may carry a credential, judging by its lowercase name with `-` for punctuation.
pub fn is_credential_name(name: &str) -> bool {
    // `author` contains `auth`, but is harmless unless it is part of `authorization`.
    let mentions_author = name.contains("author") && !name.contains("authoriz") && !name.contains("authoris");
    let name = if mentions_author { name.replace("author", "") } else { name.to_owned() };
    CREDENTIAL_NAME_PARTS.iter().any(|part| name.contains(part))
}

/// A query exceeds [`QUERY_BYTES_MAX`] in its stored form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the query exceeds {QUERY_BYTES_MAX} bytes")]
pub struct QueryTooLong;

/// Masks the secrets in a query, and escapes what a URL cannot contain. Returns the [`QUERY_HEADER`], unless there
/// are no parameters.
///
/// A value is masked if its name suggests a credential or is one of `secret_names`. A parameter for which
/// `reveals_secret` returns `true` is masked too, and is left out if the secret is in its name.
///
/// # Errors
///
/// Fails if the result exceeds [`QUERY_BYTES_MAX`].
pub fn retain(
    query: &str,
    secret_names: &[&str],
    reveals_secret: impl Fn(&str) -> bool,
) -> Result<Option<Header>, QueryTooLong> {
    let mut kept = String::new();
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        if reveals_secret(name) {
            continue;
        }
        let is_secret = !value.is_empty()
            && (parameter_names(parameter).any(|name| is_secret_name(&name, secret_names)) || reveals_secret(value));
        let parameter = if is_secret { format!("{}={MASK}", escape(name)) } else { escape(parameter) };
        let separator = if kept.is_empty() { "" } else { "&" };
        kept.extend([separator, &parameter]);
    }
    if kept.len() > QUERY_BYTES_MAX {
        return Err(QueryTooLong);
    }
    Ok((!kept.is_empty()).then(|| Header { name: QUERY_HEADER.to_owned(), value: kept.into() }))
}

/// Returns `true` if the decoded name of a parameter suggests a credential, or is one of `secret_names`.
fn is_secret_name(name: &[u8], secret_names: &[&str]) -> bool {
    let name = fold(name);
    is_credential_name(&name)
        || PARAMETER_NAME_PARTS.iter().any(|part| name.contains(part))
        || PARAMETER_NAMES.contains(&name.as_str())
        || secret_names.iter().any(|secret| fold(secret.as_bytes()) == name)
}

/// Returns what to [join](super::url::join) to `base` to forward a query: `?` and its parameters, or nothing.
///
/// It lacks the parameters that are masked, because their values were not stored. It also lacks those that a receiver
/// may take for one of the base's or for `_method`, so that the sender cannot override what the operator has
/// configured.
pub fn forwarded(base: &Uri, query: &[u8]) -> String {
    let reserved = ReservedNames::of(&format!("{METHOD_OVERRIDE}&{}", base.query().unwrap_or_default()));
    let is_allowed =
        |parameter: &&str| !parameter.is_empty() && !parameter.ends_with(MASK) && !reserved.are_set_by(parameter);
    let query = String::from_utf8_lossy(query);
    let allowed = Vec::from_iter(query.split('&').filter(is_allowed).map(escape));
    if allowed.is_empty() { String::new() } else { format!("?{}", allowed.join("&")) }
}

/// Returns a name in lowercase, with `-` for all punctuation, in which to look for words that suggest a secret.
fn fold(name: &[u8]) -> String {
    name.iter().map(|byte| if byte.is_ascii_alphanumeric() { byte.to_ascii_lowercase().into() } else { '-' }).collect()
}

/// Percent-encodes the bytes that browsers encode in a query. The others, including `%`, keep their spelling.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_graphic() && !b"\"#<>".contains(&byte) {
            escaped.push(byte.into());
        } else {
            let _ = write!(escaped, "%{byte:02X}");
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::url::join;

    fn retained(query: &str) -> String {
        let header = retain(query, &["X-Shop"], |text| text == "hunter2").unwrap();
        header.map(|header| String::from_utf8(header.value.into()).unwrap()).unwrap_or_default()
    }

    #[test]
    fn secrets_are_masked_and_the_rest_keeps_its_spelling() {
        let plain = "customer=a+b%2F&tag=1&tag=2&flag&author=me&keyword=x&list[]=%zz&token=";
        assert_eq!(retained(plain), plain);
        for name in ["token", "hub.verify_token", "apiKey", "API_KEY", "%74oken", "Authorization", "sig", "x_shop"] {
            assert_eq!(retained(&format!("a=1&{name}=x")), format!("a=1&{name}=<redacted>"));
        }
        assert_eq!(retained("a=1;token=x&b=hunter2&hunter2"), "a=<redacted>&b=<redacted>");
        assert_eq!(retained("a=<redacted>&é=\" #"), "a=%3Credacted%3E&%C3%A9=%22%20%23");
        assert_eq!(retain("&&", &[], |_| false), Ok(None));
    }

    #[test]
    fn query_is_kept_whole_or_refused() {
        let query = format!("a={}", "x".repeat(QUERY_BYTES_MAX - 2));
        assert_eq!(retained(&query), query);
        assert_eq!(retain(&format!("{query}x"), &[], |_| false), Err(QueryTooLong));
    }

    /// A forwarded query cannot replace a parameter of the destination's URL, and no query makes a forward fail.
    #[test]
    fn appended_query_cannot_override_the_base_or_fail() {
        let base: Uri = "https://a.example/hook/?account_id=1".parse().unwrap();
        let appended =
            |query: &[u8]| join(&base, &forwarded(&base, query)).unwrap().to_string().replace(&base.to_string(), "");
        assert_eq!(appended(b"x=../a?b&token=<redacted>&x=2"), "&x=../a?b&x=2");
        for query in
            ["account_id=2", "ACCOUNT%5Fid", "account.id=2", "+account_id[]=2", "x;account_id=2", "_method=PUT"]
        {
            assert_eq!(appended(format!("{query}&y=1").as_bytes()), "&y=1", "{query}");
        }
        for byte in u8::MIN..=u8::MAX {
            assert!(appended(&[b'y', b'=', byte]).starts_with("&y="), "{byte}");
        }
        assert_eq!(appended(b"token=<redacted>"), "");
    }
}
