//! Fuzzes the parsing and joining of outbound URLs, and compares them with the WHATWG parser of the `url` crate.
//!
//! The input is a line with a destination's URL and a line with the path that a guest appends to it.
//!
//! - Both parsers find the same host and port, so no notation disguises an address as a name.
//! - The SSRF guard denies every loopback, private and link-local address.
//! - After normalization, a guest's path stays below the base URL and cannot override its parameters.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;

use forebay_core::model::url::{Host, HostPattern, join, parse, port_or_default};
use forebay_platform::outbound::SsrfGuard;
use url::{ParseError, Url};

use crate::{Subject, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

static GUARD: LazyLock<SsrfGuard> = LazyLock::new(|| SsrfGuard::new(&[], &[]).unwrap());

fn check(input: &[u8]) -> bool {
    let Some(([text, path], _)) = split_lines(input) else { return false };
    let Ok(base) = parse(text) else { return false };
    let reference = match Url::parse(text) {
        // DNS does not require `xn--` labels to be valid Punycode.
        Err(ParseError::IdnaError) => return false,
        result => result.expect("accepted an invalid URL"),
    };
    let (host, port) = (Host::from_url(&base).unwrap(), port_or_default(&base).unwrap());
    let expected = match reference.host().unwrap() {
        url::Host::Domain(name) => Host::Name(name.to_owned()),
        url::Host::Ipv4(address) => Host::Address(address.into()),
        url::Host::Ipv6(address) => Host::Address(address.into()),
    };
    assert_eq!((&host, Some(port)), (&expected, reference.port_or_known_default()));
    assert_eq!((reference.username(), reference.password(), reference.fragment()), ("", None, None));
    if let Host::Address(address) = host {
        assert!(!is_internal(address) || GUARD.check(SocketAddr::new(address, port)).is_err(), "{address} is allowed");
    }

    let Ok(joined) = join(&base, path) else { return false };
    let joined = Url::parse(&joined.to_string()).unwrap();
    assert_eq!(joined.origin(), reference.origin());
    let directory = |url: &Url| format!("{}/", url.path().trim_end_matches('/'));
    assert!(directory(&joined).starts_with(&directory(&reference)), "{joined} leaves the base URL");
    assert_keeps_parameters(&reference, &joined);
    true
}

/// Asserts that `url` has each parameter of `base` exactly as often as `base` does.
pub(crate) fn assert_keeps_parameters(base: &Url, url: &Url) {
    let counts = count_parameters(url);
    for (name, count) in count_parameters(base) {
        // Lossy decoding makes different invalid names look alike.
        let is_lossy = name.contains(char::REPLACEMENT_CHARACTER);
        assert!(is_lossy || counts.get(&name) == Some(&count), "{url} overrides `{name}`");
    }
}

fn count_parameters(url: &Url) -> BTreeMap<Cow<'_, str>, usize> {
    let mut counts = BTreeMap::new();
    for (name, _) in url.query_pairs() {
        *counts.entry(name).or_default() += 1;
    }
    counts
}

/// Returns `true` if `pattern` covers the host that the WHATWG parser has found in `url`.
pub(crate) fn covers(pattern: &HostPattern, url: &Url) -> bool {
    let text = pattern.to_string();
    let pattern = text.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(&*text, |(host, _)| host);
    match pattern.strip_prefix('*') {
        Some(suffix) => url.host_str().unwrap().ends_with(suffix),
        None => Url::parse(&format!("http://{pattern}")).is_ok_and(|own| own.host() == url.host()),
    }
}

fn is_internal(address: IpAddr) -> bool {
    match address.to_canonical() {
        address if address.is_loopback() || address.is_unspecified() => true,
        IpAddr::V4(address) => address.is_private() || address.is_link_local(),
        IpAddr::V6(address) => address.is_unique_local() || address.is_unicast_link_local(),
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "https://api.example/v1/?account=1\n/items/a%2Fb?page=2",
        "https://A.example.:8443/a/b\n/.x./%2e%2ex/..x;y",
        "http://a.example/a?b%20c=1\n?b+c=2",
        "http://a.example/a?b%3Bc=1\n?b;c=2",
        "http://127.0.0.1:80/a\n/%252e%252e/",
        "http://0x7f.1/\n",
        "http://169.254.169.254\n?a",
        "http://[::ffff:10.0.0.1]:1/\n/",
        "http://[fe80::1]/\n//b.example",
        "http://user:password@a.example/#b\n\\",
    ];
    seeds.map(Vec::from).into()
}
