//! Validation of outbound URLs for destinations, readers and object stores.
//!
//! The configuration and the HTTP client share these rules, so a URL accepted at startup is called as written. Errors
//! quote at most the host, because the rest of a URL may contain a token.
//!
//! A guest adds a path and a query to a destination's base URL. It must not be able to leave the base path or override
//! the base's parameters, however the receiving server parses the result.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt::{self, Write as _};
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU16;
use std::str::FromStr;

use http::Uri;
use http::uri::Scheme;

use crate::text::{string_schema, text_form};

/// Maximum length of a DNS name (RFC 1035).
const NAME_LENGTH_MAX: usize = 253;
/// Maximum length of a DNS label (RFC 1035).
const LABEL_LENGTH_MAX: usize = 63;
/// Maximum number of parameters of a base URL. Each costs work for every request: it is compared with the request's
/// parameters, and masked in the response, because it may be a token.
const BASE_PARAMETERS_MAX: usize = 32;

/// Reason why a URL is invalid. Messages are phrased to follow the setting's name: "`url` must …".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The URL cannot be parsed.
    #[error("is not a valid URL")]
    Malformed,
    /// The scheme is missing or unsupported.
    #[error("must begin with http:// or https://")]
    Scheme,
    /// The host is missing.
    #[error("must include a host")]
    NoHost,
    /// The URL contains userinfo.
    #[error("must not contain a user or a password")]
    UserInfo,
    /// The URL contains a fragment.
    #[error("must not contain a fragment")]
    Fragment,
    /// The host is neither a canonical IP address nor a DNS name.
    #[error("has the host `{0}`, which is neither a canonical IP address nor a DNS name")]
    Host(String),
    /// The port is malformed or out of range.
    #[error("must have a port between 1 and 65535")]
    Port,
    /// The query of a base URL has too many parameters.
    #[error("must not have more than {BASE_PARAMETERS_MAX} query parameters")]
    Parameters,
    /// A base URL has a character that a paste has brought along, and that its reader cannot see.
    #[error("has an invisible character or a special space, U+{0:04X}: type the URL again")]
    Invisible(u32),
    /// A base URL was copied from an output that hides its path.
    #[error("has `/…`, which stands for a hidden path: give the whole URL")]
    Redacted,
}

/// The host of a URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Host {
    /// An IP address literal.
    Address(IpAddr),
    /// A DNS name.
    Name(String),
}

impl Host {
    /// Extracts the host of `url`.
    ///
    /// Rejects non-canonical IP addresses such as `127.1` and `0x7f000001`. The system resolver accepts them, and they
    /// are a common way to evade address filters.
    ///
    /// # Errors
    ///
    /// [`UrlError::Host`] if the host is neither a canonical IP address nor a DNS name.
    pub fn from_url(url: &Uri) -> Result<Self, UrlError> {
        let text = url.host().unwrap_or_default();
        let error = || UrlError::Host(text.to_owned());
        if let Some(inner) = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')) {
            return inner.parse::<Ipv6Addr>().map(|ip| Host::Address(ip.into())).map_err(|_| error());
        }
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(Host::Address(ip));
        }
        if is_dns_name(text) { Ok(Host::Name(text.to_ascii_lowercase())) } else { Err(error()) }
    }
}

/// Hosts that a pack may call without a credential: a name or address, `*.DOMAIN` for its subdomains, or `*` for all.
///
/// It may end in `:PORT`, or in `:*` for any port. It matches either scheme. A match does not bypass the HTTP client's
/// separate check of the IP addresses that it may connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPattern(String);

/// Error returned when parsing a malformed [`HostPattern`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected a host such as `files.example.com` or `*.example.com:8443`, without a scheme or path")]
pub struct HostPatternError;

impl HostPattern {
    /// Returns `true` if `url` has the pattern's host, and its port if it names one. A pattern without a port matches
    /// every port, so the caller must decide whether the URL's is acceptable.
    pub fn matches(&self, url: &Uri) -> bool {
        let (own, port) = split_port(&self.0);
        let host = url.host().unwrap_or_default().to_ascii_lowercase();
        let has_port = port.is_none_or(|port| port == "*" || port.parse().ok() == port_or_default(url).ok());
        has_port && own.strip_prefix('*').map_or(host == own, |suffix| host.ends_with(suffix))
    }

    /// Like [`Self::matches`], but a host without a port stands for the default port of the scheme.
    ///
    /// Another port of the same host may be an unrelated service, which the pattern's author did not mean to allow. The
    /// pattern `*` allows any service anyway, so it covers all ports.
    pub fn covers(&self, url: &Uri) -> bool {
        self.matches(url) && (self.0 == "*" || split_port(&self.0).1.is_some() || unusual_port(url).is_none())
    }

    /// Returns `true` if the pattern has no wildcard in its host.
    pub fn is_one_host(&self) -> bool {
        !self.0.starts_with('*')
    }

    /// Orders the patterns that match one host, from the widest to the narrowest.
    pub fn specificity(&self) -> usize {
        split_port(&self.0).0.trim_start_matches('*').len()
    }
}

impl FromStr for HostPattern {
    type Err = HostPatternError;

    fn from_str(text: &str) -> Result<Self, HostPatternError> {
        let (host, port) = split_port(text);
        let is_host = || parse(&format!("http://{host}/")).is_ok_and(|url| url.host() == Some(host));
        let is_port = |port: &str| port.parse::<NonZeroU16>().is_ok_and(|number| number.to_string() == port);
        let is_valid = (host == "*" || host.strip_prefix("*.").map_or_else(is_host, is_dns_name))
            && port.is_none_or(|port| port == "*" || is_port(port));
        if is_valid { Ok(Self(text.to_ascii_lowercase())) } else { Err(HostPatternError) }
    }
}

/// Splits a pattern into its host and its port. An IPv6 address has colons too, but ends in a bracket.
fn split_port(pattern: &str) -> (&str, Option<&str>) {
    match pattern.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
        _ => (pattern, None),
    }
}

/// Returns the port of `url`, unless that is the default port of its scheme.
pub fn unusual_port(url: &Uri) -> Option<u16> {
    let default = if url.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 };
    url.port_u16().filter(|port| *port != default)
}

impl fmt::Display for HostPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_form!(HostPattern, string_schema());

/// Returns the explicit port of `url`, or the default port of its scheme.
///
/// # Errors
///
/// [`UrlError::NoHost`] without an authority, and [`UrlError::Port`] unless the port is a number from 1 to 65535.
pub fn port_or_default(url: &Uri) -> Result<u16, UrlError> {
    let authority = url.authority().ok_or(UrlError::NoHost)?;
    // `http::Uri` reports a malformed port as absent, which would silently select the default port.
    let host_and_port =
        authority.as_str().rsplit_once('@').map_or(authority.as_str(), |(_, host_and_port)| host_and_port);
    match host_and_port.strip_prefix(authority.host()).unwrap_or(host_and_port) {
        "" => Ok(if url.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 }),
        port => {
            let digits = port.strip_prefix(':').filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()));
            digits.and_then(|digits| digits.parse().ok()).filter(|port| *port > 0).ok_or(UrlError::Port)
        }
    }
}

/// Parses and validates an outbound URL.
///
/// # Errors
///
/// Fails unless `text` is an HTTP or HTTPS URL with a valid host and port, and without user information or a fragment.
pub fn parse(text: &str) -> Result<Uri, UrlError> {
    let url: Uri =
        text.parse().map_err(|_| if text.contains("://") { UrlError::Malformed } else { UrlError::Scheme })?;
    if !matches!(url.scheme_str(), Some("http" | "https")) {
        return Err(UrlError::Scheme);
    }
    let authority = url.authority().ok_or(UrlError::NoHost)?;
    if authority.as_str().contains('@') {
        return Err(UrlError::UserInfo);
    }
    if authority.host().is_empty() {
        return Err(UrlError::NoHost);
    }
    if text.contains('#') {
        return Err(UrlError::Fragment);
    }
    Host::from_url(&url)?;
    port_or_default(&url)?;
    Ok(url)
}

/// Like [`parse`], for a URL to which requests add a path or parameters.
///
/// # Errors
///
/// As for [`parse`], and if the query has too many parameters or the text is not what its author has meant to paste.
pub fn parse_base(text: &str) -> Result<Uri, UrlError> {
    let is_invisible = |character: char| {
        character.is_whitespace() && !character.is_ascii() || "\u{ad}\u{200b}\u{2060}\u{feff}".contains(character)
    };
    if let Some(character) = text.chars().find(|character| is_invisible(*character)) {
        return Err(UrlError::Invisible(character.into()));
    }
    if text.contains("/…") {
        return Err(UrlError::Redacted);
    }
    let url = parse(text)?;
    let parameters = url.query().unwrap_or_default().split(['&', ';']).count();
    if parameters > BASE_PARAMETERS_MAX { Err(UrlError::Parameters) } else { Ok(url) }
}

/// Returns the URL that `fetch` would request for `text`, according to the WHATWG URL Standard.
///
/// The result is printable ASCII, and has no fragment or dot segments. It still has to pass [`parse`]. A user and a
/// password become `***`, so that the URL can be stored and is then refused.
///
/// # Errors
///
/// [`UrlError::Scheme`] if `text` is relative or is not HTTP or HTTPS, and another variant if the standard rejects it.
pub fn normalize(text: &str) -> Result<String, UrlError> {
    let mut url = ::url::Url::parse(text).map_err(|error| match error {
        ::url::ParseError::RelativeUrlWithoutBase => UrlError::Scheme,
        ::url::ParseError::EmptyHost => UrlError::NoHost,
        ::url::ParseError::InvalidPort => UrlError::Port,
        _ => UrlError::Malformed,
    })?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(UrlError::Scheme);
    }
    if !url.username().is_empty() || url.password().is_some() {
        url.set_password(None).and(url.set_username("***")).map_err(|()| UrlError::UserInfo)?;
    }
    url.set_fragment(None);
    Ok(url.into())
}

/// Returns the scheme, host and port of `url`. Unlike the rest of a URL, they may appear in errors.
pub fn origin(url: &Uri) -> String {
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    format!("{}://{}{port}", url.scheme_str().unwrap_or_default(), url.host().unwrap_or_default())
}

/// Returns `true` if both URLs are valid, and have the same scheme, host and port.
pub fn is_same_origin(left: &Uri, right: &Uri) -> bool {
    let origin = |url: &Uri| Some((url.scheme()?.clone(), Host::from_url(url).ok()?, port_or_default(url).ok()?));
    origin(left).is_some_and(|left| Some(left) == origin(right))
}

/// Splits the path of a step into its origin, which is empty unless it is a normalized absolute URL, and the rest.
pub fn split_origin(path_or_url: &str) -> (&str, &str) {
    let slash = path_or_url.match_indices('/').nth(2).map_or(path_or_url.len(), |(offset, _)| offset);
    path_or_url.split_at(if is_absolute(path_or_url) { slash } else { 0 })
}

/// Replaces the query of an absolute URL, which is often a signature, with an ellipsis. A path is returned unchanged.
pub fn elide_query(path_or_url: String) -> String {
    match path_or_url.split_once('?') {
        Some((url, _)) if is_absolute(url) => format!("{url}?…"),
        Some(_) | None => path_or_url,
    }
}

/// Reason why a guest's path is invalid. Messages never quote the path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// The path is an absolute URL, or lacks its leading slash.
    #[error("the path must start with a single `/`: it is appended to the destination's base URL")]
    NotRelative,
    /// The path contains a character that must be escaped, or is too long.
    #[error("the path is not valid in a URL: percent-encode spaces, `#`, `\\` and non-ASCII characters")]
    Malformed,
    /// The path contains a dot segment.
    #[error("the path must not leave the destination's base URL: remove `.` and `..` segments")]
    Traversal,
    /// The query sets a parameter that the operator has fixed.
    #[error("the query must not repeat a parameter of the destination's base URL")]
    ReservedParameter,
}

/// Checks that a guest's path and query stay below any base URL. An empty path refers to the base URL itself.
///
/// # Errors
///
/// [`PathError::NotRelative`] unless the path starts with exactly one `/`, [`PathError::Malformed`] for a forbidden
/// character, and [`PathError::Traversal`] for a dot segment, even an encoded one.
pub fn check_path(path_and_query: &str) -> Result<(), PathError> {
    let (path, _) = split_query(path_and_query);
    if !(path.is_empty() || path.starts_with('/')) || path.starts_with("//") {
        return Err(PathError::NotRelative);
    }
    if !path_and_query.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#') || path.contains('\\') {
        return Err(PathError::Malformed);
    }
    // Servers and proxies variously decode before normalizing, split at backslashes, and drop `;parameters`.
    let decoded = decode_fully(path);
    if decoded.split(|byte| b"/\\".contains(byte)).any(is_dot_segment) { Err(PathError::Traversal) } else { Ok(()) }
}

/// Returns `true` if a server may read a decoded segment of a path as `.` or `..`.
fn is_dot_segment(segment: &[u8]) -> bool {
    let name = segment.split(|byte| b";?#\0".contains(byte)).next().unwrap_or_default();
    matches!(name.trim_ascii(), b"." | b"..")
}

/// Appends a guest's path and query to `base`, keeping the base's own path and query.
///
/// # Errors
///
/// As for [`check_path`], and [`PathError::ReservedParameter`] if the query sets a parameter of `base`.
pub fn join(base: &Uri, path_and_query: &str) -> Result<Uri, PathError> {
    if path_and_query.is_empty() {
        return Ok(base.clone());
    }
    check_path(path_and_query)?;
    let (path, query) = split_query(path_and_query);
    let base_query = base.query().unwrap_or_default();
    if ReservedNames::of(base_query).are_set_by(query) {
        return Err(PathError::ReservedParameter);
    }
    let prefix = if path.is_empty() { base.path() } else { base.path().trim_end_matches('/') };
    // `Uri` refuses these, which `fetch` would encode.
    let path = escape_where(path, |byte| b"<>`".contains(&byte));
    let query = escape_where(query, |byte| b"<>\"".contains(&byte));
    let joined = match (base_query, &*query) {
        ("", "") => format!("{prefix}{path}"),
        (query, "") | ("", query) => format!("{prefix}{path}?{query}"),
        _ => format!("{prefix}{path}?{base_query}&{query}"),
    };
    let mut parts = base.clone().into_parts();
    parts.path_and_query = Some(joined.parse().map_err(|_| PathError::Malformed)?);
    Uri::from_parts(parts).map_err(|_| PathError::Malformed)
}

/// Returns `true` if a guest has given an absolute URL rather than a path.
pub fn is_absolute(path_or_url: &str) -> bool {
    path_or_url
        .split_once(':')
        .is_some_and(|(scheme, _)| ["http", "https"].iter().any(|supported| scheme.eq_ignore_ascii_case(supported)))
}

/// Returns the path and query that lead from `base` to `url`, or `None` unless `url` is below `base`.
///
/// This is the inverse of [`join`], for a URL that a guest may have taken from a response, such as the link to a next
/// page. A parameter that repeats one of the base exactly is left out, because `join` adds it again. So is one that the
/// host has masked in that response, to hide it from the guest.
///
/// An API behind a proxy often writes `http://` in such links. They count as below an HTTPS base, whose scheme and port
/// `join` restores.
pub fn relative_to(base: &Uri, url: &Uri) -> Option<String> {
    if !is_same_origin(base, url) && !is_downgrade_of(base, url) {
        return None;
    }
    let path =
        if url.path() == base.path() { "" } else { url.path().strip_prefix(base.path().trim_end_matches('/'))? };
    if path.is_empty() && url.path() != base.path() {
        return None;
    }
    let fixed: HashSet<&str> = base.query().into_iter().flat_map(|query| query.split('&')).collect();
    // The host overwrites credentials in a response with `*`. The length of such a mask says nothing, because an access
    // token may have been replaced since.
    let is_mask = |pair: &str| !fixed.is_empty() && !pair.is_empty() && pair.bytes().all(|byte| byte == b'*');
    let is_fixed = |pair: &str| fixed.contains(pair) || is_mask(pair);
    let query = Vec::from_iter(url.query().unwrap_or_default().split('&').filter(|pair| !is_fixed(pair))).join("&");
    let relative = if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") };
    check_path(&relative).ok().map(|()| relative)
}

/// Returns `true` if `url` has the host and port of an HTTPS `base`, or like it names no port, but the scheme `http`.
fn is_downgrade_of(base: &Uri, url: &Uri) -> bool {
    (base.scheme(), url.scheme()) == (Some(&Scheme::HTTPS), Some(&Scheme::HTTP))
        && Host::from_url(base).is_ok_and(|host| Ok(host) == Host::from_url(url))
        && (port_or_default(base) == port_or_default(url)
            || unusual_port(base).is_none() && unusual_port(url).is_none())
}

/// Percent-encodes the spaces and non-ASCII characters of a path and query, as `fetch` does.
pub fn escape(path_and_query: &str) -> Cow<'_, str> {
    escape_where(path_and_query, |byte| byte == b' ' || !byte.is_ascii())
}

/// `is_escaped` must cover any non-ASCII bytes of `text`.
fn escape_where(text: &str, is_escaped: impl Fn(u8) -> bool) -> Cow<'_, str> {
    if !text.bytes().any(&is_escaped) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        if is_escaped(byte) {
            _ = write!(escaped, "%{byte:02X}");
        } else {
            escaped.push(char::from(byte));
        }
    }
    escaped.into()
}

fn split_query(path_and_query: &str) -> (&str, &str) {
    path_and_query.split_once('?').unwrap_or((path_and_query, ""))
}

/// Parameters that a query must not set, however its receiver parses names.
pub(super) struct ReservedNames(Vec<FoldedName>);

impl ReservedNames {
    /// Reserves the parameters of `query`.
    pub(super) fn of(query: &str) -> Self {
        Self(parameter_names(query).map(FoldedName::new).collect())
    }

    /// Returns `true` if a receiver may take a parameter of `query` for a reserved one, or let it replace one.
    pub(super) fn are_set_by(&self, query: &str) -> bool {
        let is_reserved = |name: FoldedName| self.0.iter().any(|reserved| reserved.overlaps(&name));
        !self.0.is_empty() && parameter_names(query).map(FoldedName::new).any(is_reserved)
    }
}

/// A parameter's name without the differences that common parsers ignore.
struct FoldedName {
    /// The name as one word. PHP reads `api.ver`, `api ver` and `api[ver` as `api_ver`.
    flat: String,
    /// The keys between brackets. Rack and `qs` read `[account]` as `account`, and `account[]` replaces it.
    keys: Vec<String>,
}

impl FoldedName {
    fn new(name: Vec<u8>) -> Self {
        // Parsers in C stop at a NUL. The detour through uppercase also folds letters such as `ſ`.
        let name = name.split(|byte| *byte == 0).next().unwrap_or_default();
        let name = String::from_utf8_lossy(name).to_uppercase().to_lowercase();
        let flatten = |text: &str| text.replace(']', "").replace([' ', '.', '-', '['], "_");
        let keys = name.split(['[', ']']).map(str::trim).filter(|key| !key.is_empty());
        Self { flat: flatten(name.trim_start()), keys: keys.map(flatten).collect() }
    }

    /// Returns `true` if the names are the same, or one is nested in the other. `a[b]` and `a[c]` are unrelated.
    fn overlaps(&self, other: &Self) -> bool {
        let depth = self.keys.len().min(other.keys.len());
        self.flat == other.flat || depth > 0 && self.keys[..depth] == other.keys[..depth]
    }
}

/// Returns every name that a receiver may find in `query`. Some also separate parameters at `;`, and others do not.
pub(super) fn parameter_names(query: &str) -> impl Iterator<Item = Vec<u8>> {
    let pairs = query.split(['&', ';']).chain(query.split('&').filter(|pair| pair.contains(';')));
    let names = pairs.filter(|pair| !pair.is_empty()).filter_map(|pair| pair.split('=').next());
    names.map(|name| decode_fully(name).into_iter().map(|byte| if byte == b'+' { b' ' } else { byte }).collect())
}

/// Percent-decodes `text` until no escape is left, in linear time.
pub fn decode_fully(text: &str) -> Vec<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let mut decoded = Vec::with_capacity(text.len());
    for byte in text.bytes() {
        decoded.push(byte);
        while let [.., b'%', high, low] = decoded[..]
            && let (Some(high), Some(low)) = (digit(high), digit(low))
        {
            decoded.truncate(decoded.len() - 3);
            decoded.push(high * 16 + low);
        }
    }
    decoded
}

/// Checks DNS name syntax, allowing underscores. The last label must not be numeric, because some resolvers would treat
/// the name as an IPv4 address.
fn is_dns_name(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    let last = name.rsplit('.').next().unwrap_or_default();
    let is_number = last.bytes().all(|byte| byte.is_ascii_digit())
        || last.get(..2).is_some_and(|prefix| prefix.eq_ignore_ascii_case("0x"))
            && last[2..].bytes().all(|byte| byte.is_ascii_hexdigit());
    name.len() <= NAME_LENGTH_MAX && name.split('.').all(is_dns_label) && !is_number
}

fn is_dns_label(label: &str) -> bool {
    (1..=LABEL_LENGTH_MAX).contains(&label.len())
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ip_literals_and_dns_names() {
        let host = |url: &str| Host::from_url(&url.parse().unwrap());
        assert_eq!(host("http://192.0.2.1:80/"), Ok(Host::Address("192.0.2.1".parse().unwrap())));
        assert_eq!(host("http://[2001:db8::1]/"), Ok(Host::Address("2001:db8::1".parse().unwrap())));
        for name in
            ["hooks.example.com", "hooks.example.com.", "a_b.example", "xn--bcher-kva.example", "1.2.3.4.example"]
        {
            assert_eq!(host(&format!("https://{name}/x")), Ok(Host::Name(name.to_owned())));
        }
        assert_eq!(host("https://HOOKS.Example/"), Ok(Host::Name("hooks.example".to_owned())));
    }

    #[test]
    fn base_url_is_refused_if_a_paste_has_changed_it() {
        for (text, expected) in [
            ("https://a.example/hook\u{a0}", Err(UrlError::Invisible(0xa0))),
            ("https://a.example/?key=\u{200b}1", Err(UrlError::Invisible(0x200b))),
            ("\u{feff}https://a.example/", Err(UrlError::Invisible(0xfeff))),
            ("https://a.example/…", Err(UrlError::Redacted)),
            ("https://a.example/…/v2", Err(UrlError::Redacted)),
            ("https://a.example/…?key=1", Err(UrlError::Redacted)),
            ("https://a.example/köln", Ok(())),
        ] {
            assert_eq!(parse_base(text).map(drop), expected, "{text:?}");
        }
    }

    #[test]
    fn join_keeps_the_base_path_and_query() {
        for (base, path, expected) in [
            ("/", "/v1?x=1", "/v1?x=1"),
            ("/api/", "", "/api/"),
            ("/api/", "?x=..", "/api/?x=.."),
            ("/api/", "/group%2Fproject/a...b/.github", "/api/group%2Fproject/a...b/.github"),
            ("/api?account=1", "/v1?x=1", "/api/v1?account=1&x=1"),
            ("/", "/<a>`?q=\"b\"&n<3", "/%3Ca%3E%60?q=%22b%22&n%3C3"),
        ] {
            let base = parse(&format!("https://a.example{base}")).unwrap();
            assert_eq!(join(&base, path).unwrap().to_string(), format!("https://a.example{expected}"));
        }
    }

    #[test]
    fn url_is_relative_only_to_a_base_above_it() {
        let base = parse("https://a.example/api?key=secret").unwrap();
        let relative = |url: &str| relative_to(&base, &parse(url).unwrap());
        for (url, expected) in [
            ("https://a.example/api", ""),
            ("https://A.example:443/api/", "/"),
            ("http://a.example/api/v1?page=2", "/v1?page=2"),
            ("http://A.example:443/api", ""),
            ("https://a.example/api/v1?page=2&key=secret", "/v1?page=2"),
            ("https://a.example/api/v1?**********&page=2", "/v1?page=2"),
        ] {
            assert_eq!(relative(url).as_deref(), Some(expected), "{url}");
        }
        for url in [
            "http://a.example:81/api",
            "http://b.example/api",
            "https://a.example:444/api",
            "https://a.example.b.example/api",
            "https://a.example/api-admin",
            "https://a.example/",
            "https://a.example/api/../admin",
            "https://a.example/api/%2e%2e/admin",
            "https://a.example/api//b.example",
        ] {
            assert_eq!(relative(url), None, "{url}");
        }
        for (base, url, is_below) in [
            ("https://a.example:8443", "http://a.example:8443/x", true),
            ("https://a.example:8443", "http://a.example/x", false),
            ("http://a.example", "https://a.example/x", false),
        ] {
            assert_eq!(relative_to(&parse(base).unwrap(), &parse(url).unwrap()).is_some(), is_below, "{url}");
        }
    }

    #[test]
    fn host_pattern_matches_whole_labels() {
        let matches = |pattern: &str, host: &str| {
            pattern.parse::<HostPattern>().unwrap().matches(&parse(&format!("https://{host}:8443/")).unwrap())
        };
        assert!(matches("*.a.example", "x.y.A.example") && matches("a.example", "a.example") && matches("*", "[::1]"));
        assert!(!matches("*.a.example", "a.example") && !matches("*.a.example", "xa.example"));
        assert!(!matches("a.example", "x.a.example") && !matches("*.a.example", "x.a.example.b.example"));
        for pattern in ["", "*a.example", "a.*.example", "https://a.example", "a.example:0", "a.example/x", "*.0.0.1"] {
            assert_eq!(pattern.parse::<HostPattern>(), Err(HostPatternError), "{pattern}");
        }
    }

    #[test]
    fn host_pattern_covers_only_the_port_that_it_names() {
        for (pattern, url, expected) in [
            ("a.example", "https://a.example:443", true),
            ("a.example", "http://a.example", true),
            ("a.example", "https://a.example:8443", false),
            ("*.a.example", "http://x.a.example:443", false),
            ("*.a.example:8443", "https://x.a.example:8443", true),
            ("a.example:8443", "https://a.example", false),
            ("a.example:*", "https://a.example:8443", true),
            ("[::1]", "http://[::1]:81", false),
            ("[::1]:81", "http://[::1]:81", true),
            ("*", "http://a.example:81", true),
            ("*:443", "https://a.example:81", false),
        ] {
            assert_eq!(
                pattern.parse::<HostPattern>().unwrap().covers(&parse(url).unwrap()),
                expected,
                "{pattern} {url}"
            );
        }
    }

    /// A guest's path cannot leave the destination's base URL or override its query parameters.
    #[test]
    fn path_cannot_leave_the_base_url() {
        let base = parse("https://a.example/api?account=1").unwrap();
        for (error, paths) in [
            (PathError::NotRelative, &["https://b.example/", "//b.example", "@b.example", "-admin", ".."][..]),
            (PathError::Malformed, &["/a b", "/a\r\nx: y", "/a#b", "/..\\a", "/．．/a"]),
            (PathError::Traversal, &["/..", "/a/../..", "/%2e%2E/a", "/..%2fa", "/%252e./a", "/..;/a", "/..%5ca"]),
            (PathError::ReservedParameter, &["/a?account=2", "?x&%41ccount=2"]),
        ] {
            for path in paths {
                assert_eq!(join(&base, path), Err(error), "{path}");
            }
        }
    }

    #[test]
    fn no_spelling_overrides_a_fixed_parameter() {
        let base = parse("https://a.example/?account=1&api_ver=1&filter[owner]=1&%E5%90%8D=1&sent%3E=1").unwrap();
        let forwarded = |query: &str| crate::model::query::forwarded(&base, query.as_bytes());
        let accounts = ["account[]", "account[x]", "[account]", "%5Baccount%5D", "account]", "account%00x", "+ACCOUNT"];
        let others = ["api[ver", "api.ver[]", "api+ver", "filter", "filter[]", "[filter][owner][x]", "filter.owner"];
        for name in accounts.into_iter().chain(others) {
            assert_eq!(join(&base, &format!("/q?{name}=2")), Err(PathError::ReservedParameter), "{name}");
            assert_eq!(forwarded(&format!("{name}=2")), "", "{name}");
        }
        for name in ["account_id", "accounts[]", "x[account]", "api", "filter[state]", "%E5%89%8D", "sent%3C", "[]", ""]
        {
            assert!(join(&base, &format!("/q?{name}=2")).is_ok(), "{name}");
            assert_eq!(forwarded(&format!("{name}=2")), format!("?{name}=2"));
        }
        assert_eq!(forwarded("[_method]=PUT&_method%00=PUT&.method=PUT&method=x"), "?method=x");
    }

    #[test]
    fn semicolon_may_separate_parameters_or_be_part_of_a_name() {
        for (fixed, query) in
            [("a=1", "x;a=2"), ("x=1;a=1", "a=2"), ("a%3Bb=1", "a;b=2"), ("a;b=1", "a%3Bb=2"), (";", ";")]
        {
            let base = parse(&format!("https://a.example/?{fixed}")).unwrap();
            assert_eq!(join(&base, &format!("?{query}")), Err(PathError::ReservedParameter), "{fixed}");
            assert_eq!(crate::model::query::forwarded(&base, query.as_bytes()), "", "{fixed}");
        }
    }

    #[test]
    fn rejects_non_canonical_hosts() {
        for host in [
            "2130706433",
            "0x7f000001",
            "0X7F000001",
            "0177.0.0.1",
            "127.1",
            "127.0.0.1.",
            "127.0.0.0x1",
            "256.1.1.1",
            "1.2.3.4.5",
            "0x",
            "a..b",
            ".",
            "[::1",
            "[127.0.0.1]",
            "１２７.0.0.1",
            "[fe80::1%25eth0]",
        ] {
            assert!(parse(&format!("http://{host}/")).is_err(), "{host}");
        }
        let long = format!("http://{}.example/", "a".repeat(LABEL_LENGTH_MAX + 1));
        assert!(matches!(parse(&long), Err(UrlError::Host(_))));
    }

    #[test]
    fn port_must_be_valid_or_absent() {
        for (url, port) in [
            ("http://a.example", 80),
            ("https://a.example/x:9", 443),
            ("https://a.example:1/", 1),
            ("http://[::1]:65535/", 65_535),
            ("http://[::1]/", 80),
        ] {
            assert_eq!(parse(url).and_then(|url| port_or_default(&url)), Ok(port), "{url}");
        }
        for port in ["0", "99999", "65536", "-1", "+1", "", "4294967376", "8o"] {
            for host in ["127.0.0.9", "[::1]", "a.example"] {
                let error = parse(&format!("http://{host}:{port}/ok")).unwrap_err();
                assert!(matches!(error, UrlError::Port | UrlError::Malformed), "{host}:{port}: {error:?}");
            }
        }
        assert_eq!(parse("http://127.0.0.9:99999/ok"), Err(UrlError::Port));
    }

    #[test]
    fn invalid_urls_report_the_reason() {
        for (url, error) in [
            ("hooks.example.com", UrlError::Scheme),
            ("hooks.example.com/v1", UrlError::Scheme),
            ("localhost:9000/hooks", UrlError::Scheme),
            ("ftp://hooks.example.com/", UrlError::Scheme),
            ("https://user:topsecret@example.com/", UrlError::UserInfo),
            ("https://example.com/#x", UrlError::Fragment),
            ("https://exa mple.com/", UrlError::Malformed),
            ("/only/a/path", UrlError::Scheme),
        ] {
            assert_eq!(parse(url), Err(error), "{url}");
        }
    }
}
