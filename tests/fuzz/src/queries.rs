//! Fuzzes how the query string of a webhook is stored, and then added to the request that forwards it.
//!
//! The input is a line with a destination's URL and a line with the query.
//!
//! - What is stored is bounded and printable, and lacks the route's secret.
//! - What is forwarded always makes a valid URL, with the destination's path and parameters.
//! - No token and no method override is forwarded.

use forebay_core::model::query::{QUERY_BYTES_MAX, forwarded, retain};
use forebay_core::model::url::{join, normalize, parse_base};
use url::Url;

use crate::urls::assert_keeps_parameters;
use crate::{Subject, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

const SECRET: &str = "s3cr3t";

fn check(input: &[u8]) -> bool {
    let Some(([base, query], _)) = split_lines(input) else { return false };
    let Ok(base) = normalize(base).and_then(|base| parse_base(&base)) else { return false };
    let Ok(Some(stored)) = retain(query, &[], |text| text.contains(SECRET)) else { return false };
    let stored = str::from_utf8(&stored.value).unwrap();
    assert!(stored.len() <= QUERY_BYTES_MAX && stored.bytes().all(|byte| byte.is_ascii_graphic()), "{stored}");
    assert!(!stored.contains(SECRET), "{stored}");

    let added = forwarded(&base, stored.as_bytes());
    let sent = join(&base, &added).expect("the sender has made the message fail");
    let [base, sent] = [base, sent].map(|url| Url::parse(&url.to_string()).unwrap());
    assert_eq!((sent.origin(), sent.path()), (base.origin(), base.path()));
    assert_keeps_parameters(&base, &sent);
    for (name, value) in url::form_urlencoded::parse(added.strip_prefix('?').unwrap_or_default().as_bytes()) {
        let name = name.to_ascii_lowercase();
        assert!(name != "_method" && (value.is_empty() || !name.contains("token")), "forwarded `{name}`");
    }
    true
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "https://app.example/in\npage=2&access_token=a&x=s3cr3t&s3cr3t=1&_method=PUT&token=",
        "https://app.example/in?account=1&a[b]=2\n%61ccount=2&account[]=3&x=1;account=4&a[c]=5&a.b",
        "https://app.example/in?a%3Bb=1&;\na;b=2&;&c;d",
        "https://app.example/\nq=\"ü <redacted>\"#&&=&%ff=%",
    ];
    seeds.map(Vec::from).into()
}
