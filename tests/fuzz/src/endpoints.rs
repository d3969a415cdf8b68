//! Fuzzes the substitution of variables in the URLs of an OAuth2 client. A customer chooses their values.
//!
//! The input is a line with a template and a line with a value.
//!
//! - No value changes the scheme, the port or the domain to which the client's secret is sent.
//! - No value changes the number of path segments or parameters.
//! - The case of a value does not matter.

use forebay_core::model::url::parse;
use forebay_tenants::fuzzing::expand_endpoint;
use url::Url;

use crate::{Subject, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

fn check(input: &[u8]) -> bool {
    let Some(([template, value], _)) = split_lines(input) else { return false };
    assert_eq!(expand_endpoint(template, value), expand_endpoint(template, &value.to_ascii_uppercase()));
    let expand = |value| Url::parse(&parse(&expand_endpoint(template, value)?).ok()?.to_string()).ok();
    let (Some(url), Some(other)) = (expand(value), expand("other")) else { return false };
    let fixed_parts = |url: &Url| {
        let domain = Vec::from_iter(url.host_str().unwrap().rsplit('.').take(2).map(str::to_owned));
        (url.scheme().to_owned(), url.port(), domain, url.path().matches('/').count(), url.query_pairs().count())
    };
    assert_eq!(fixed_parts(&url), fixed_parts(&other), "{url}");
    true
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "https://{shop}.shops.example/admin/token\nMy-Shop",
        "https://login.example:8443/{tenant}/token?realm={realm_id}\n2e",
        "https://a-{x}.{y}b.eu.example:1\n0x7f",
        "https://{shop}.example\nevil",
        "https://login.example:{port}/{/a|/b}\nevil.example/",
    ];
    seeds.map(Vec::from).into()
}
