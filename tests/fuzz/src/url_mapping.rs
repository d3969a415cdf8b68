//! Fuzzes how an absolute URL that a flow requests is normalized and mapped to a destination, whose credential it then
//! gets.
//!
//! The input is a line with a base URL and a line with the URL that a guest requests.
//!
//! - Normalization yields printable ASCII without a password, and repeating it changes nothing.
//! - A URL that gets the credential is below the base URL, for the WHATWG parser and for a server that decodes the path
//!   before it normalizes it.
//! - A URL below the manifest's `url` stays below the operator's base URL, whatever that is.
//! - Without `hosts`, no other URL has a destination, except an `http` link that is sent to its HTTPS base.

use forebay_core::model::names::DestinationName;
use forebay_core::model::pack::DeclaredDestination;
use forebay_core::model::url::{join, normalize, parse, relative_to, split_origin};
use forebay_core::model::url_mapping::{map, resolve};
use http::Uri;
use url::Url;

use crate::{Subject, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

fn check(input: &[u8]) -> bool {
    let Some(([base, text], _)) = split_lines(input) else { return false };
    let (Ok(base), Ok(url)) = (normalize(base).and_then(|base| parse(&base)), normalize(text)) else { return false };
    assert!(url.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#'), "{url}");
    assert_eq!(normalize(&url).as_ref(), Ok(&url));
    let reference = Url::parse(&url).unwrap();
    assert_eq!(reference.password(), None);
    assert!(split_origin(&url).1.starts_with(reference.path()), "{url}");

    let name: DestinationName = "api".parse().unwrap();
    let declared = [DeclaredDestination { url: Some(base.clone()), ..name.clone().into() }];
    let mapped = map(&declared, None, &url).map(|(_, path)| path);
    let is_resolved = resolve(&[name.clone().into()], &[(name, base.clone())], None, &url).is_ok();
    if is_resolved && mapped.is_none() {
        assert_eq!((base.scheme_str(), reference.scheme()), (Some("https"), "http"), "{url}");
        assert_eq!(Url::parse(&base.to_string()).unwrap().host(), reference.host(), "{url}");
        let path = relative_to(&base, &parse(&url).unwrap()).unwrap();
        if let Ok(sent) = join(&base, &path) {
            assert_below(&base, &sent.to_string());
        }
        return true;
    }
    assert_eq!(is_resolved, mapped.is_some(), "{url}");
    let Some(path) = mapped else { return false };
    assert_eq!(relative_to(&base, &parse(&url).unwrap()).as_ref(), Some(&path));
    assert_below(&base, &url);
    for base in [base, Uri::from_static("https://operator.example/a/b")] {
        if let Ok(sent) = join(&base, &path) {
            assert_below(&base, &sent.to_string());
        }
    }
    true
}

/// Asserts that `url` is below `base`, also for a server that decodes the path before it normalizes it.
pub(crate) fn assert_below(base: &Uri, url: &str) {
    let parse = |text: &str| Url::parse(text).unwrap();
    let directory = |url: &Url| format!("{}/", url.path().trim_end_matches('/'));
    let (base, url) = (parse(&base.to_string()), parse(url));
    assert_eq!((url.origin(), url.username()), (base.origin(), ""));
    let rest = directory(&url).strip_prefix(&directory(&base)).map(str::to_ascii_lowercase);
    let rest = rest.unwrap_or_else(|| panic!("{url} leaves {base}")).replace("%2f", "/").replace("%5c", "/");
    assert!(parse(&format!("http://a.example/base/{rest}")).path().starts_with("/base/"), "{url} leaves {base}");
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "https://api.example\nHTTPS://API.example:443/a b/./ü?c[]={d}|e#f",
        "https://api.example/v1/\nhttps://api.example/v1/group%2Fproject/a%2F..b/c...d",
        "https://api.example/v1\nhttps://api.example/v1/a/%2e%2e/..%2f..%5c/;/b",
        "https://api.example/v1\nhttps:\\\\api.example\\v1\\..\\v1-admin",
        "https://api.example/v1?key=1\nhttps://api.example/v1?page=2&key=1&*****",
        "https://bücher.example/\nhttps://xn--bcher-kva.example//a.example",
        "https://api.example\nhttps://api.example:password@evil.example/",
        "http://127.0.0.1:80/a\nhttp://0x7f.1/a/",
        "http://[::1]:8/\nhttp://[0::1]:08?a",
    ];
    seeds.map(Vec::from).into()
}
