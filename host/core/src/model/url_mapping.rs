//! Decides which destination an absolute URL of a flow belongs to.
//!
//! A flow can request a full URL instead of naming a destination. A base URL is *above* a URL if both have the same
//! origin, and its path is a prefix of the other's.
//!
//! This happens in two stages. [`map`] uses only the pack's manifest, so its result is the same in every execution. It
//! can therefore be part of the digest by which the request is recognized when the flow's code is executed again.
//! [`resolve`] also uses the operator's current configuration, which may change, so it runs only once, when the request
//! is stored as a step of the run.
//!
//! Neither grants the credential. The host attaches it when it sends the request, and only to a URL that is below the
//! base URL at that time.

use http::Uri;

use super::names::DestinationName;
use super::pack::DeclaredDestination;
use super::url::{self, UrlError, is_same_origin, relative_to};

/// The base URLs at which a tenant reaches those of a pack's destinations that exist. A destination has several if
/// the new steps use several connections. Each request is checked against its own connection's when it is sent.
pub type BaseUrls = [(DestinationName, Uri)];

/// The reason why an absolute URL has no destination.
///
/// The messages are for the pack's author. They quote only the origin, because the rest of the URL may be a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    /// The URL is invalid.
    #[error("the URL {0}")]
    Url(#[from] UrlError),
    /// Two base URLs are equally close above it.
    #[error(
        "`{first}` and `{second}` have the same base URL at {origin}: name the destination in the request, or give \
         each a `url` of its own in pack.toml"
    )]
    Ambiguous {
        /// The destination that is declared earlier.
        first: DestinationName,
        /// The destination that is declared later.
        second: DestinationName,
        /// The URL's origin.
        origin: String,
    },
    /// A destination has its origin, but does not cover its path.
    #[error(
        "the URL is at {origin}, but its path is not below the base URL of `{name}`, or continues with `//` or an \
         encoded `..`: correct the path, or declare another destination with a shorter `url` in pack.toml"
    )]
    OutsideBase {
        /// That destination.
        name: DestinationName,
        /// The URL's origin.
        origin: String,
    },
    /// The destination that the flow has named does not cover its origin.
    #[error(
        "destination `{name}` does not cover {origin}: to call that host without the credential, declare \
         `{{ name = \"{name}\", hosts = [\"{host}\"] }}` in pack.toml"
    )]
    OutsideNamed {
        /// That destination.
        name: DestinationName,
        /// The URL's origin.
        origin: String,
        /// The URL's host, with its port unless that is the default.
        host: String,
    },
    /// No destination covers its origin.
    #[error(
        "no destination covers {origin}: add `{{ name = \"NAME\", url = \"{origin}\" }}` to `destinations` in \
         pack.toml, or, if it needs no credential, add `hosts = [\"{host}\"]` to one of the entries"
    )]
    Undeclared {
        /// The URL's origin.
        origin: String,
        /// The URL's host, with its port unless that is the default.
        host: String,
    },
}

/// Returns the destination whose `url` in the manifest is closest above `url`, and the path that leads from there.
///
/// `url` must be [normalized](url::normalize). If the flow has `named` a destination, no other is considered.
pub fn map<'a>(
    declared: &'a [DeclaredDestination],
    named: Option<&DestinationName>,
    url: &str,
) -> Option<(&'a DestinationName, String)> {
    let url = url::parse(url).ok()?;
    let bases = candidates(declared, named).filter_map(|declared| Some((&declared.name, declared.url.as_ref()?)));
    // A link that says `http://` is left to `resolve`, because journals have it as an absolute URL.
    let bases = bases.filter(|(_, base)| is_same_origin(base, &url));
    let above = bases.filter_map(|(name, base)| Some((depth(base), name, relative_to(base, &url)?)));
    above.max_by_key(|(depth, ..)| *depth).map(|(_, name, path)| (name, path))
}

/// Returns the destination for a `url` that [`map`] has left absolute.
///
/// That is the one whose base URL is closest above it, or else the first with the most specific match among its `hosts`.
///
/// # Errors
///
/// A [`ResolveError`] if `url` is invalid, no candidate covers it, or two base URLs are equally close above it.
pub fn resolve<'a>(
    declared: &'a [DeclaredDestination],
    base_urls: &BaseUrls,
    named: Option<&DestinationName>,
    url: &str,
) -> Result<&'a DestinationName, ResolveError> {
    let url = url::parse(url)?;
    let origin = url::origin(&url);
    let bases = |name: &'a DestinationName| base_urls.iter().filter(move |(own, _)| own == name).map(|(_, base)| base);
    let mut above = Vec::new();
    for DeclaredDestination { name, url: public, .. } in candidates(declared, named) {
        // The manifest's URL matters only for a link that says `http://`, where a base with that scheme is closer.
        let covering = bases(name).chain(public).filter(|base| relative_to(base, &url).is_some());
        let closest = covering.map(|base| (is_same_origin(base, &url), depth(base))).max();
        above.extend(closest.map(|depth| (depth, name)));
    }
    above.sort_by_key(|(depth, _)| *depth);
    match above[..] {
        [.., (depth, first), (same, second)] if depth == same => {
            // Guessing could send the request with the wrong credential.
            return Err(ResolveError::Ambiguous { first: first.clone(), second: second.clone(), origin });
        }
        [.., (_, name)] => return Ok(name),
        [] => {}
    }

    // No base URL is above the URL. A destination's `hosts` are the other hosts that it may call, without its
    // credential.
    let patterns = candidates(declared, named)
        .flat_map(|declared| declared.hosts.iter().map(|pattern| (pattern, &declared.name)))
        .filter(|(pattern, _)| pattern.covers(&url));
    if let Some((_, name)) = patterns.min_by_key(|(pattern, _)| std::cmp::Reverse(pattern.specificity())) {
        return Ok(name);
    }

    // No destination covers the URL. What follows only chooses the most helpful error.
    for candidate in candidates(declared, named) {
        if candidate.url.iter().chain(bases(&candidate.name)).any(|base| is_same_origin(base, &url)) {
            return Err(ResolveError::OutsideBase { name: candidate.name.clone(), origin });
        }
    }
    let port = url::unusual_port(&url).map(|port| format!(":{port}")).unwrap_or_default();
    let host = format!("{}{port}", url.host().unwrap_or_default());
    match named {
        Some(name) => Err(ResolveError::OutsideNamed { name: name.clone(), origin, host }),
        None => Err(ResolveError::Undeclared { origin, host }),
    }
}

fn candidates<'a>(
    declared: &'a [DeclaredDestination],
    named: Option<&DestinationName>,
) -> impl Iterator<Item = &'a DeclaredDestination> {
    declared.iter().filter(move |declared| named.is_none_or(|name| *name == declared.name))
}

/// Orders the base URLs that are above one URL, from the farthest to the closest.
fn depth(base: &Uri) -> usize {
    base.path().trim_end_matches('/').len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> DestinationName {
        text.parse().unwrap()
    }

    fn declared() -> Vec<DeclaredDestination> {
        let destination = |text: &str, url: Option<&str>, hosts: &[&str]| DeclaredDestination {
            url: url.map(|url| url.parse().unwrap()),
            hosts: hosts.iter().map(|host| host.parse().unwrap()).collect(),
            ..name(text).into()
        };
        vec![
            destination("api", Some("https://api.example"), &["*.cdn.example"]),
            destination("upload", Some("https://api.example/upload/"), &["*.eu.cdn.example", "a.cdn.example"]),
            destination("books", Some("https://xn--bcher-kva.example/v1"), &[]),
            destination("shop", None, &["*.cdn.example"]),
            destination("admin", None, &[]),
        ]
    }

    fn mapped(named: Option<&str>, url: &str) -> Option<String> {
        let url = url::normalize(url).unwrap();
        map(&declared(), named.map(name).as_ref(), &url).map(|(name, path)| format!("{name} {path}"))
    }

    fn resolved(bases: &[(&str, &str)], named: Option<&str>, url: &str) -> Result<String, String> {
        let bases = Vec::from_iter(bases.iter().map(|(text, base)| (name(text), base.parse().unwrap())));
        let url = url::normalize(url).unwrap();
        resolve(&declared(), &bases, named.map(name).as_ref(), &url)
            .map(|name| name.to_string())
            .map_err(|error| error.to_string())
            .inspect_err(|error| assert!(!error.contains("secret"), "{error}"))
    }

    #[test]
    fn url_below_a_manifest_url_becomes_a_path() {
        for (url, expected) in [
            ("https://api.example", "api "),
            ("HTTPS://API.example:443/a/./b/../c#top", "api /a/c"),
            (" https://api.example/a b/ü?q=a b&r=ü\n", "api /a%20b/%C3%BC?q=a%20b&r=%C3%BC"),
            ("https://api.example/projects/group%2Fproject", "api /projects/group%2Fproject"),
            ("https://api.example/contents/a%2F..b/compare/a...b", "api /contents/a%2F..b/compare/a...b"),
            ("https://api.example/a[0]|b:c@d?e[]=f|g&h={i}&j=../k\\", "api /a[0]|b:c@d?e[]=f|g&h={i}&j=../k\\"),
            ("https://api.example/upload/a", "upload /a"),
            ("https://api.example/uploads", "api /uploads"),
            ("https://api.example/upload/%2e%2e/a", "api /a"),
            ("https://Bücher.example/v1?page=2", "books ?page=2"),
        ] {
            assert_eq!(mapped(None, url).as_deref(), Some(expected), "{url}");
        }
        assert_eq!(mapped(Some("api"), "https://api.example/upload/a").as_deref(), Some("api /upload/a"));
        assert_eq!(mapped(Some("shop"), "https://api.example/a"), None);
    }

    #[test]
    fn similar_urls_are_not_mapped() {
        for url in [
            "http://api.example:8080/",
            "https://api.example:8443/",
            "https://api.example./",
            "https://api.example.evil.example/",
            "https://api.example@evil.example/",
            "https://user:secret@api.example/",
            "https://evil.example\\@api.example/",
            "https://evil.example#@api.example/",
            "https://bücher.example/v1/../secret",
            "https://bücher.example/v1/..%2Fsecret",
            "https://bücher.example/v10",
        ] {
            assert_eq!(mapped(None, url), None, "{url}");
            assert!(resolved(&[], None, url).is_err(), "{url}");
        }
    }

    /// An absolute URL belongs to the destination whose `url` in the manifest is closest above it, else to the one
    /// whose base URL is, else to the one whose `hosts` match it.
    #[test]
    fn closest_base_url_precedes_the_most_specific_pattern() {
        let bases = [("shop", "https://a.cdn.example/shop?key=1"), ("admin", "https://a.cdn.example/shop/admin/")];
        for (named, url, expected) in [
            (None, "https://a.cdn.example/shop/orders?page=2", "shop"),
            (None, "https://a.cdn.example/shop/admin/users", "admin"),
            (Some("shop"), "https://a.cdn.example/shop/admin/users", "shop"),
            (None, "https://a.cdn.example/file", "upload"),
            (None, "https://b.eu.cdn.example/file", "upload"),
            (None, "http://b.cdn.example:80//a%2F..%2Fb", "api"),
            (Some("shop"), "https://a.cdn.example/file", "shop"),
        ] {
            assert_eq!(resolved(&bases, named, url).as_deref(), Ok(expected), "{url}");
        }
    }

    #[test]
    fn http_link_of_an_https_api_stays_absolute_and_belongs_to_it() {
        assert_eq!(mapped(None, "http://api.example/items?page=2"), None);
        let bases = [("shop", "https://shop.example/v1"), ("admin", "http://shop.example/v1/admin")];
        for (url, expected) in [
            ("http://api.example/items?page=2", "api"),
            ("http://shop.example/v1/orders", "shop"),
            ("http://shop.example/v1/admin/users", "admin"),
        ] {
            assert_eq!(resolved(&bases, None, url).as_deref(), Ok(expected), "{url}");
        }
    }

    #[test]
    fn refusal_says_what_to_declare() {
        let bases = [("shop", "https://shop.example/api"), ("admin", "https://shop.example/api/")];
        for (named, url, expected) in [
            (None, "https://b.example:8/secret?secret", r#"`{ name = "NAME", url = "https://b.example:8" }`"#),
            (None, "https://b.example:8/secret?secret", r#"`hosts = ["b.example:8"]`"#),
            (None, "https://b.cdn.example:8/secret", r#"`hosts = ["b.cdn.example:8"]`"#),
            (Some("admin"), "https://b.cdn.example/secret", r#"`{ name = "admin", hosts = ["b.cdn.example"] }`"#),
            (None, "https://shop.example/secret", "is not below the base URL of `shop`"),
            (None, "https://shop.example/api/secret", "`shop` and `admin` have the same base URL"),
            (None, "https://secret:secret@shop.example/api", "must not contain a user or a password"),
        ] {
            let error = resolved(&bases, named, url).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
