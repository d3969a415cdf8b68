//! Fuzzes the tokens of callback URLs, which a run hands out so that another service can signal it once. The
//! input is a URL.
//!
//! - A token has exactly one spelling, so a URL that has been used cannot be used again under another.
//! - Changing a digit makes a token that does not match.
//! - The secret part is in neither the debug output nor the signal's address.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::signal::{CallbackToken, SignalAddress};

use crate::Subject;

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

const BASE: &str = "https://hooks.example";

fn check(input: &[u8]) -> bool {
    let url = String::from_utf8_lossy(input);
    let Ok(token) = CallbackToken::from_url(&url) else { return false };
    assert!(url.ends_with(&token.url("")), "{url} is another spelling of {token}");
    assert!(CallbackToken::from_url(&token.url(BASE)).unwrap().matches(&token));

    let text = token.to_string();
    let mut altered = text.clone();
    let position = input.len() % CallbackToken::LENGTH;
    altered.replace_range(position..=position, if text.as_bytes()[position] == b'0' { "1" } else { "0" });
    assert!(!altered.parse::<CallbackToken>().unwrap().matches(&token), "{altered} matches {token}");

    // The run and the step are no secret, and the fuzzer may give the secret the same digits.
    let (public, secret) = text.split_at(CallbackToken::LENGTH - 32);
    let shown = format!("{token:?} {:?}", SignalAddress::for_callback(&token));
    assert!(public.contains(secret) || !shown.contains(secret), "{shown}");
    true
}

fn seeds() -> Vec<Vec<u8>> {
    let token = CallbackToken::new(WorkItemId::from_bytes([0xab; 16]), 7, b"entropy");
    let urls = [token.url(BASE), token.url("https://proxy.example/callbacks/"), token.url(BASE).to_uppercase()];
    urls.map(String::into_bytes).into()
}
