//! Where a request and its redirects may go.
//!
//! A destination's credential may be sent only to URLs below its *base URL*. A pack can declare further hosts, which
//! are *outside* and get no credential. The HTTP exchange asks the [`Scope`] for the first request, and again for each
//! redirect. Each request in that chain is a [`Hop`].
//!
//! The base URL may have query parameters of its own, which every request below it carries.
//!
//! Invariants:
//! - A hop that is not [outside](Hop::is_outside) has a URL that [`url::join`] has built from the base URL,
//!   or from one of the operator's `redirect_hosts`.
//! - Once a hop is outside, all later ones are, even if they lead back to the base URL.

use std::collections::HashSet;

use http::header::LOCATION;
use http::uri::Scheme;
use http::{HeaderMap, Method, Request, StatusCode, Uri};

use crate::model::url::{self, HostPattern, PathError, UrlError};

/// Maximum number of redirects that one attempt follows.
pub const REDIRECTS_MAX: u32 = 10;
/// Maximum length of a `Location` that is followed, which is also that of a step's URL.
const LOCATION_BYTES_MAX: usize = 16 * 1024;

/// The URLs that a request may reach.
#[derive(Debug, Clone, Copy)]
pub struct Scope<'a> {
    /// The tenant's base URL, below which requests carry the credential.
    pub base: &'a Uri,
    /// Hosts that may be called without it.
    pub hosts: &'a [HostPattern],
    /// Hosts that count as the base URL once the API itself has redirected to them, on the same scheme and port.
    /// The operator lists them for an API that redirects to another of its own hosts, which needs the
    /// credential too.
    pub redirect_hosts: &'a [HostPattern],
    /// The redirects to follow.
    pub redirects: Redirects,
}

/// The kinds of redirect that a request follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Redirects {
    /// None, so that a redirect is the response.
    Manual,
    /// Those that repeat the request. A `GET` in place of a message would succeed without delivering it.
    Repeating,
    /// Also those that turn it into a `GET`.
    All,
}

/// One request in a chain of redirects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hop {
    /// HTTP method.
    pub method: Method,
    /// Absolute URL.
    pub url: Uri,
    /// Number of redirects that have led here.
    pub redirects: u32,
    /// Whether the chain has left the base URL, so that the request carries nothing of the host's.
    pub is_outside: bool,
    /// Whether a redirect has left the base URL, or the outside origin that the guest has called. Secret headers that
    /// the guest itself has set, such as `authorization`, are then removed, because they were not meant for the new
    /// target.
    pub is_diverted: bool,
    /// Whether a redirect has turned the request into a `GET` without a body. An earlier hop has then been processed. A
    /// failure from here on must therefore not cause the write to be repeated.
    pub is_retrieval: bool,
}

/// Reason why a request cannot be sent. Messages never quote the URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    /// The path is invalid.
    #[error("invalid path: {0}")]
    Path(#[from] PathError),
    /// The absolute URL is invalid.
    #[error("the URL {0}")]
    Url(#[from] UrlError),
    /// The absolute URL is out of scope.
    #[error("the URL is not below the destination's base URL: add its host to the destination's `hosts` in pack.toml")]
    Undeclared,
}

/// Reason why a redirect is not followed. Messages never quote its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RedirectError {
    /// The target is out of scope.
    #[error(
        "it leaves the destination's base URL: correct that URL or, for a step, add the target's host to the \
         destination's `hosts` in pack.toml (or to its `redirect_hosts` on the host, if it needs the credential \
         and has the same scheme and port)"
    )]
    Undeclared,
    /// The target is not a valid outbound URL, or overrides the base URL's query.
    #[error("its target is not a valid URL for this destination")]
    Invalid,
    /// The target would be requested without TLS.
    #[error("it leads from https to http")]
    Downgrade,
    /// The target's URL would disclose the credential. A `Scope` does not know the credential, so its caller checks
    /// this.
    #[error("its target is outside the base URL and contains the credential")]
    Disclosure,
    /// The request would become a `GET`.
    #[error("it would replace the message with a GET request: correct the destination's URL")]
    DropsBody,
    /// The chain is too long, and probably a loop.
    #[error("there were {REDIRECTS_MAX} redirects before it")]
    TooMany,
}

impl Scope<'_> {
    /// Returns the first hop of a request for `target`, which is an absolute URL or a path below the base URL.
    ///
    /// # Errors
    ///
    /// [`TargetError::Url`] or [`TargetError::Path`] if `target` is invalid, and [`TargetError::Undeclared`] if it is
    /// neither below the base URL nor at a declared host.
    pub fn first(&self, method: Method, target: &str) -> Result<Hop, TargetError> {
        let (url, is_outside) = if url::is_absolute(target) {
            let url = url::parse(target)?;
            match url::relative_to(self.base, &url) {
                Some(path) => (url::join(self.base, &path)?, false),
                None if self.declares(&url) => (url, true),
                None => return Err(TargetError::Undeclared),
            }
        } else {
            (url::join(self.base, target)?, false)
        };
        Ok(Hop { method, url, redirects: 0, is_outside, is_diverted: false, is_retrieval: false })
    }

    /// Returns the hop that the response to `hop` leads to, or `None` if that response is the final one.
    ///
    /// # Errors
    ///
    /// A [`RedirectError`] if the redirect would drop a body that must be repeated, is one too many, or leads to a URL
    /// that is invalid, undeclared or no longer HTTPS.
    pub fn follow(&self, hop: &Hop, status: StatusCode, headers: &HeaderMap) -> Result<Option<Hop>, RedirectError> {
        if !matches!(status.as_u16(), 301..=303 | 307 | 308) || self.redirects == Redirects::Manual {
            return Ok(None);
        }
        let Some(location) = headers.get(LOCATION) else { return Ok(None) };
        let becomes_get = hop.becomes_get(status);
        if becomes_get && self.redirects == Redirects::Repeating {
            return Err(RedirectError::DropsBody);
        }
        if hop.redirects == REDIRECTS_MAX {
            return Err(RedirectError::TooMany);
        }
        let target = self.resolve(&hop.url, location.as_bytes()).ok_or(RedirectError::Invalid)?;
        if hop.url.scheme() == Some(&Scheme::HTTPS) && target.scheme() != Some(&Scheme::HTTPS) {
            return Err(RedirectError::Downgrade);
        }
        let inside = if hop.is_outside { None } else { self.keep_inside(&target)? };
        let (url, is_outside) = match inside {
            Some(url) => (url, false),
            None if self.declares(&target) => (target, true),
            None => return Err(RedirectError::Undeclared),
        };
        // A redirect within the outside origin that the guest itself has called diverts nothing.
        let stays_at_outside_origin = hop.is_outside && url::is_same_origin(&url, &hop.url);
        Ok(Some(Hop {
            method: if becomes_get { Method::GET } else { hop.method.clone() },
            url,
            redirects: hop.redirects + 1,
            is_outside,
            is_diverted: hop.is_diverted || (is_outside && !stays_at_outside_origin),
            is_retrieval: hop.is_retrieval || becomes_get,
        }))
    }

    /// Returns the URL for a redirect to `target` if that keeps the credential. It has the base URL's parameters again.
    fn keep_inside(&self, target: &Uri) -> Result<Option<Uri>, RedirectError> {
        let is_listed = self.redirect_hosts.iter().any(|pattern| pattern.matches(target));
        let sibling = if is_listed { sibling_base(self.base, target) } else { None };
        let base = sibling.unwrap_or_else(|| self.base.clone());
        let Some(path) = url::relative_to(&base, target) else { return Ok(None) };
        url::join(&base, &path).map(Some).map_err(|_| RedirectError::Invalid)
    }

    fn declares(&self, url: &Uri) -> bool {
        self.hosts.iter().any(|pattern| pattern.covers(url))
    }

    /// Resolves a `Location` as browsers do. Removes the base URL's parameters, which servers often copy into it.
    fn resolve(&self, from: &Uri, location: &[u8]) -> Option<Uri> {
        let location = str::from_utf8(location).ok().filter(|location| location.len() <= LOCATION_BYTES_MAX)?;
        let mut target = ::url::Url::parse(&from.to_string()).ok()?.join(location).ok()?;
        target.set_fragment(None);
        if let Some((fixed, query)) = self.base.query().zip(target.query()) {
            // The spelling may have changed on the way.
            let fixed: HashSet<_> = fixed.split('&').map(url::decode_fully).collect();
            let is_fixed = |pair| fixed.contains(&url::decode_fully(pair));
            let query = Vec::from_iter(query.split('&').filter(|pair| !is_fixed(pair))).join("&");
            target.set_query(Some(query.as_str()).filter(|query| !query.is_empty()));
        }
        url::parse(target.as_str()).ok()
    }
}

/// Returns the base URL at another of an API's hosts, that of `target`. It has the parameters of `base`.
///
/// Returns `None` unless both have the same scheme and port, because another port may be anybody's service.
pub fn sibling_base(base: &Uri, target: &Uri) -> Option<Uri> {
    if target.scheme() != base.scheme() || url::port_or_default(target) != url::port_or_default(base) {
        return None;
    }
    let query = base.query().map(|query| format!("?{query}")).unwrap_or_default();
    url::parse(&format!("{}/{query}", url::origin(target))).ok()
}

impl Hop {
    /// Returns the request to send.
    pub fn into_request<B>(self, headers: HeaderMap, body: B) -> Request<B> {
        let mut request = Request::new(body);
        *request.method_mut() = self.method;
        *request.uri_mut() = self.url;
        *request.headers_mut() = headers;
        request
    }

    /// Returns `true` if a redirect with `status` says that this request was processed, and names its result.
    ///
    /// Unlike in a browser, `301` does not. APIs use it for renamed resources, to which the write is still to be made.
    pub fn becomes_get(&self, status: StatusCode) -> bool {
        match status {
            StatusCode::FOUND => self.method == Method::POST,
            StatusCode::SEE_OTHER => !matches!(self.method, Method::GET | Method::HEAD),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: &str = "https://a.example/api?key=s%2B1";

    /// Follows redirects from a request for `/x`, with `*.files.example` and `a.example` as `hosts` if `has_hosts`.
    fn chain(method: Method, has_hosts: bool, redirects: &[(u16, &str)]) -> Result<Hop, RedirectError> {
        let hosts = ["*.files.example", "a.example"].map(|host| host.parse().unwrap());
        let hosts = if has_hosts { &hosts[..] } else { &[] };
        let scope = Scope { base: &url::parse(BASE).unwrap(), hosts, redirect_hosts: &[], redirects: Redirects::All };
        redirects.iter().try_fold(scope.first(method, "/x").unwrap(), |hop, (status, location)| {
            let headers = HeaderMap::from_iter([(LOCATION, location.parse().unwrap())]);
            scope.follow(&hop, StatusCode::from_u16(*status).unwrap(), &headers).map(Option::unwrap)
        })
    }

    #[test]
    fn absolute_url_is_inside_only_below_the_base_url() {
        let hosts = ["a.example:*".parse().unwrap()];
        let scope =
            Scope { base: &url::parse(BASE).unwrap(), hosts: &hosts, redirect_hosts: &[], redirects: Redirects::All };
        let inside = scope.first(Method::GET, "https://A.example:443/api/x?page=2").unwrap();
        assert_eq!(
            (inside.url.to_string().as_str(), inside.is_outside),
            ("https://a.example/api/x?key=s%2B1&page=2", false)
        );
        assert_eq!(scope.first(Method::GET, "http://a.example/api/x?page=2"), Ok(inside));
        for target in [
            "https://a.example:444/api/x",
            "http://a.example:81/api/x",
            "https://a.example/api-admin",
            "https://a.example/api/%2e%2e/admin",
        ] {
            let outside = scope.first(Method::GET, target).unwrap();
            assert_eq!((outside.url.to_string().as_str(), outside.is_outside), (target, true));
            assert_eq!(Scope { hosts: &[], ..scope }.first(Method::GET, target), Err(TargetError::Undeclared));
        }
        assert_eq!(scope.first(Method::GET, "https://a.example@b.example/api"), Err(UrlError::UserInfo.into()));
    }

    #[test]
    fn location_is_resolved_and_keeps_the_base_query_inside() {
        for (location, expected, is_outside) in [
            ("y?page=2#top", "https://a.example/api/y?key=s%2B1&page=2", false),
            ("/api/a b?key=s%2b1", "https://a.example/api/a%20b?key=s%2B1", false),
            ("//eu.files.example/f?key=s%2B1&sig=a%2Fb", "https://eu.files.example/f?sig=a%2Fb", true),
            ("%2e%2e/admin", "https://a.example/admin", true),
        ] {
            let hop = chain(Method::GET, true, &[(302, location)]).unwrap();
            assert_eq!(
                (hop.url.to_string().as_str(), hop.is_outside, hop.is_diverted),
                (expected, is_outside, is_outside)
            );
        }
    }

    /// Once a redirect has left the base URL, later ones do not regain the credential.
    #[test]
    fn chain_that_has_left_stays_outside() {
        let hop = chain(Method::GET, true, &[(302, "https://eu.files.example/"), (302, "https://a.example/api/x")]);
        assert_eq!(hop.map(|hop| (hop.url.to_string(), hop.is_outside)), Ok(("https://a.example/api/x".into(), true)));
    }

    /// The host follows redirects only to where the step itself could go, and never from HTTPS to HTTP.
    #[test]
    fn unsafe_redirects_are_not_followed() {
        for (location, error) in [
            ("/api-admin", RedirectError::Undeclared),
            ("/api/..%2fadmin", RedirectError::Undeclared),
            ("\\\\b.example/api", RedirectError::Undeclared),
            ("https://a.example:444/api", RedirectError::Undeclared),
            ("http://a.example/api", RedirectError::Downgrade),
            ("https://user@a.example/api", RedirectError::Invalid),
            ("file:///etc/passwd", RedirectError::Invalid),
            ("/api/x?key=other", RedirectError::Invalid),
        ] {
            assert_eq!(chain(Method::GET, false, &[(307, location)]), Err(error), "{location}");
        }
        assert_eq!(
            chain(Method::GET, true, &[(307, "https://eu.files.example:8443/")]),
            Err(RedirectError::Undeclared)
        );
        assert!(chain(Method::GET, false, &[(307, "x"); REDIRECTS_MAX as usize]).is_ok());
        assert_eq!(chain(Method::GET, false, &[(307, "x"); REDIRECTS_MAX as usize + 1]), Err(RedirectError::TooMany));
    }

    #[test]
    fn redirect_host_gets_the_credential_only_on_the_scheme_and_port_of_the_base_url() {
        let redirect_hosts = ["*.a.example".parse().unwrap()];
        for (base, location, expected) in [
            ("https://a.example", "https://EU.a.example:443/x", Ok(false)),
            ("https://a.example:8443", "https://eu.a.example:8443/x", Ok(false)),
            ("https://a.example", "https://eu.a.example:8443/x", Err(RedirectError::Undeclared)),
            ("https://a.example:8443", "https://eu.a.example/x", Err(RedirectError::Undeclared)),
            ("http://a.example:8080", "https://eu.a.example:8080/x", Err(RedirectError::Undeclared)),
            ("https://a.example", "http://eu.a.example:443/x", Err(RedirectError::Downgrade)),
            ("https://a.example", "https://eu.a.example./x", Err(RedirectError::Undeclared)),
            ("https://a.example", "https://b.example\\.a.example/x", Err(RedirectError::Undeclared)),
            ("https://a.example", "https://eu.a.example@b.example/x", Err(RedirectError::Invalid)),
        ] {
            let base = url::parse(base).unwrap();
            let scope = Scope { base: &base, hosts: &[], redirect_hosts: &redirect_hosts, redirects: Redirects::All };
            let headers = HeaderMap::from_iter([(LOCATION, location.parse().unwrap())]);
            let next = scope.follow(&scope.first(Method::GET, "").unwrap(), StatusCode::FOUND, &headers);
            assert_eq!(next.map(|hop| hop.unwrap().is_outside), expected, "{base} to {location}");
        }
    }

    #[test]
    fn only_302_and_303_change_the_method() {
        for (method, changing) in [(Method::POST, &[302, 303][..]), (Method::PUT, &[303]), (Method::HEAD, &[])] {
            for status in [301, 302, 303, 307, 308] {
                let hop = chain(method.clone(), false, &[(status, "y")]).unwrap();
                let expected = if changing.contains(&status) { (Method::GET, true) } else { (method.clone(), false) };
                assert_eq!((hop.method, hop.is_retrieval), expected, "{method} {status}");
            }
        }
    }
}
