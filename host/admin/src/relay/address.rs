//! How a direct call names its tenant, destination and connection, and presents its token.
//!
//! ```text
//!  in the path   /direct/TENANT/DESTINATION[@CONNECTION]/PATH   with the key TOKEN
//!  in the key    /PATH                                          with the key direct/TENANT/DESTINATION[@CONNECTION]/TOKEN
//! ```
//!
//! The second is for clients that take a host and a port, but no path. `PATH` is passed on as it has arrived, and may
//! also be an absolute URL. The separator is `@`, because Octokit takes a colon and a word for a placeholder.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use forebay_core::model::url;
use forebay_platform::secrets::Secret;
use forebay_publisher::relay::RelayTarget;
use forebay_tenants::PresentedToken;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Uri};
use percent_encoding::percent_decode_str;

use crate::error::ApiError;

/// What a call's path starts with after its slash, or else its key.
pub(super) const PREFIX: &str = "direct/";

/// What a client has sent as its API key. It is empty if there is none.
pub(super) struct Key(String);

impl Key {
    /// Returns the key of a request if that is a direct call.
    pub(super) fn of_call(uri: &Uri, headers: &HeaderMap) -> Option<Self> {
        let key = headers.get(AUTHORIZATION).and_then(parse_authorization).unwrap_or_default();
        (in_path(uri).is_some() || key.starts_with(PREFIX)).then_some(Self(key))
    }

    fn token(&self) -> &str {
        self.0.strip_prefix(PREFIX).map_or(self.0.as_str(), |rest| rest.splitn(3, '/').nth(2).unwrap_or_default())
    }

    /// Rewrites the `Authorization` header to the form that the rest of the API takes.
    pub(super) fn write_as_bearer(&self, headers: &mut HeaderMap) {
        match HeaderValue::try_from(format!("Bearer {}", self.token())) {
            Ok(value) if !self.0.is_empty() => drop(headers.insert(AUTHORIZATION, value)),
            Ok(_) | Err(_) => drop(headers.remove(AUTHORIZATION)),
        }
    }
}

/// Returns the key after `Bearer`, `token` or any other scheme, or the one in the user or password of `Basic`.
fn parse_authorization(value: &HeaderValue) -> Option<String> {
    let text = value.to_str().ok()?;
    let (scheme, key) = text.split_once(' ').unwrap_or(("", text));
    if !scheme.eq_ignore_ascii_case("basic") {
        return Some(key.trim().to_owned());
    }
    let pair = String::from_utf8(STANDARD.decode(key.trim()).ok()?).ok()?;
    let (user, password) = pair.split_once(':').unwrap_or((&pair, ""));
    // Some clients send the key as the user, with a dummy password.
    let is_user = password.is_empty() || user.starts_with(PREFIX) || PresentedToken::parse(user.as_bytes()).is_some();
    Some(if is_user { user } else { password }.to_owned())
}

/// Returns what follows the prefix in the path.
fn in_path(uri: &Uri) -> Option<&str> {
    uri.path().strip_prefix('/')?.strip_prefix(PREFIX)
}

/// Where a call goes.
pub(super) struct Address {
    pub(super) target: RelayTarget,
    /// The path or absolute URL at the provider, with the query.
    pub(super) path: String,
    /// The part of the request's path that precedes `path`.
    pub(super) base: String,
    pub(super) token: Secret,
}

impl Address {
    pub(super) fn parse(uri: &Uri, key: Key) -> Result<Self, ApiError> {
        let (names, base, path) = match (in_path(uri), key.0.strip_prefix(PREFIX)) {
            (Some(names), None) => {
                let rest = names.match_indices('/').nth(1).map_or("", |(at, _)| &names[at..]);
                (names, &uri.path()[..uri.path().len() - rest.len()], rest)
            }
            (None, Some(names)) => (names, "", uri.path()),
            _ => return Err(ApiError::invalid("name the tenant and the destination in the path or the key, not both")),
        };
        let mut names = names.split('/').map(|name| percent_decode_str(name).decode_utf8_lossy());
        let tenant = names.next().unwrap_or_default();
        let destination = names.next().unwrap_or_default();
        let (destination, connection) = match destination.split_once('@') {
            Some((destination, connection)) => (destination, Some(connection.to_owned())),
            None => (&*destination, None),
        };
        let invalid = |what: &str| {
            ApiError::Invalid(format!("the {what}'s name is invalid: expected direct/TENANT/DESTINATION[@CONNECTION]/"))
        };
        let target = RelayTarget {
            tenant: tenant.parse().map_err(|_| invalid("tenant"))?,
            destination: destination.parse().map_err(|_| invalid("destination"))?,
            connection,
        };
        let mut path = embedded_url(path).unwrap_or_else(|| path.to_owned());
        if let Some(query) = uri.query() {
            path = format!("{path}?{query}");
        }
        Ok(Self { target, path, base: base.to_owned(), token: Secret::new(key.token().as_bytes()) })
    }
}

/// Returns the URL in a path such as `/https://api.example/items`, even if a proxy has merged its slashes.
fn embedded_url(path: &str) -> Option<String> {
    let (scheme, rest) = path.strip_prefix('/').filter(|text| url::is_absolute(text))?.split_once(':')?;
    Some(format!("{scheme}://{}", rest.trim_start_matches('/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(path: &str, authorization: &str) -> Option<Result<String, String>> {
        let uri = path.parse().unwrap();
        let key = Key::of_call(&uri, &HeaderMap::from_iter([(AUTHORIZATION, authorization.parse().unwrap())]))?;
        Some(Address::parse(&uri, key).map_err(|error| error.to_string()).map(|address| {
            let Address { target: RelayTarget { tenant, destination, connection }, path, base, token } = address;
            let token = String::from_utf8_lossy(token.expose()).into_owned();
            format!("{tenant} {destination} {connection:?} {base} {path} {token}")
        }))
    }

    #[test]
    fn call_is_addressed_by_its_path_or_by_its_key() {
        let basic = |pair: &str| format!("Basic {}", STANDARD.encode(pair));
        for (path, authorization, expected) in [
            ("/direct/a/b/x%2Fy?q=%20", "Bearer t", "a b None /direct/a/b /x%2Fy?q=%20 t"),
            ("/direct/a/b%40work?q", "token t", "a b Some(\"work\") /direct/a/b%40work ?q t"),
            ("/direct/a/b/", "t", "a b None /direct/a/b / t"),
            ("/direct/a/b/https:/c.example/x", &basic("me:t"), "a b None /direct/a/b https://c.example/x t"),
            ("/api/v1/tenants", &basic("direct/a/b@b.2/t/u:X"), "a b Some(\"b.2\")  /api/v1/tenants t/u"),
            ("/v1/x", "bearer direct/a/b/t", "a b None  /v1/x t"),
        ] {
            assert_eq!(parse(path, authorization), Some(Ok(expected.to_owned())), "{path}");
        }
        assert_eq!(parse("/api/v1/tenants", "Bearer t"), None);
    }

    #[test]
    fn bad_address_names_its_fault() {
        for (path, authorization, expected) in [
            ("/direct/a", "Bearer t", "the destination's name is invalid"),
            ("/direct//b/x", "Bearer t", "the tenant's name is invalid"),
            ("/direct/a/b/x", "Bearer direct/c/d/t", "not both"),
        ] {
            assert!(parse(path, authorization).unwrap().unwrap_err().contains(expected), "{path}");
        }
    }
}
