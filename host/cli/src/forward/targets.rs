//! The `--to` arguments of `forebay forward`, and the names of their destinations.
//!
//! Pending messages belong to a destination's name. A URL without one therefore keeps the name that it had in the
//! previous run, and a changed URL takes over the name of the one that it replaces.

use std::collections::BTreeSet;
use std::net::IpAddr;

use forebay_core::model::hash::fnv1a;
use forebay_core::model::names::{DestinationName, ParseNameError};
use forebay_core::model::url;
use http::Uri;
use serde_json::Value;

/// The start of the names that the command chooses.
const DERIVED_PREFIX: &str = "url-";

/// The destination that a `--to` argument describes.
#[derive(Debug, Clone)]
pub(super) struct Target {
    pub(super) name: DestinationName,
    pub(super) url: Uri,
}

/// Why the arguments are invalid. The messages follow the name of the flag, and quote no URL, which may have a token.
#[derive(Debug, thiserror::Error)]
pub(super) enum TargetError {
    #[error("is invalid: {0}")]
    Name(#[from] ParseNameError),
    #[error(transparent)]
    Url(#[from] url::UrlError),
    #[error("has the same URL or name twice")]
    Repeated,
    #[error(
        "changes several URLs, so it is unclear where pending events should go: write each new one as NAME=URL, with \
         the name of the one that it replaces ({0}; see forward.toml) or a new name"
    )]
    Ambiguous(String),
}

/// Returns the targets of `provider` in the configuration that an earlier run has written.
pub(super) fn of_document(document: &Value, provider: &str) -> Vec<Target> {
    let names = document["forward"][provider]["to"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let targets = names.filter_map(|name| {
        let url = url::parse(document["destinations"][name]["url"].as_str()?).ok()?;
        Some(Target { name: DestinationName::parse_configured(name).ok()?, url })
    });
    targets.collect()
}

/// Parses the `arguments`, and names those that have no name after the targets of the `previous` run.
pub(super) fn parse(arguments: &[String], previous: &[Target]) -> Result<Vec<Target>, TargetError> {
    let mut parsed = Vec::new();
    for text in arguments {
        let (name, url) = match text.split_once('=').filter(|(name, _)| !name.contains('/')) {
            Some((name, url)) => (Some(DestinationName::parse_configured(name)?), url::parse(url)?),
            None => (None, url::parse(text)?),
        };
        if name.is_none() && parsed.contains(&(None, url.clone())) {
            return Err(TargetError::Repeated);
        }
        parsed.push((name, url));
    }
    let mut taken = BTreeSet::new();
    if parsed.iter().filter_map(|(name, _)| name.clone()).any(|name| !taken.insert(name)) {
        return Err(TargetError::Repeated);
    }
    for (name, url) in parsed.iter_mut().filter(|(name, _)| name.is_none()) {
        let same = previous.iter().find(|old| old.url == *url && !taken.contains(&old.name));
        *name = same.map(|old| old.name.clone());
        taken.extend(name.clone());
    }
    let names = previous.iter().map(|old| &old.name);
    let gone = Vec::from_iter(names.filter(|name| name.as_str().starts_with(DERIVED_PREFIX) && !taken.contains(*name)));
    let replaced = match (gone.as_slice(), parsed.iter().filter(|(name, _)| name.is_none()).count()) {
        ([], _) | (_, 0) => None,
        ([name], 1) => Some((*name).clone()),
        _ => return Err(TargetError::Ambiguous(Vec::from_iter(gone.iter().map(|name| name.as_str())).join(", "))),
    };
    let mut targets = Vec::new();
    for ((name, url), text) in parsed.into_iter().zip(arguments) {
        let name = name.or_else(|| replaced.clone()).unwrap_or_else(|| derive_name(text, &taken));
        taken.insert(name.clone());
        targets.push(Target { name, url });
    }
    Ok(targets)
}

/// Returns a name for a new URL. Its first choice is taken if the URL was replaced by one that is still in use.
fn derive_name(url: &str, taken: &BTreeSet<DestinationName>) -> DestinationName {
    let mut hash = fnv1a(url.bytes());
    loop {
        let name = DestinationName::parse_configured(&format!("{DERIVED_PREFIX}{:08x}", hash & 0xffff_ffff));
        let name = name.expect("hexadecimal digits are valid in a name");
        if !taken.contains(&name) {
            return name;
        }
        hash = hash.wrapping_add(1);
    }
}

impl Target {
    /// Returns the networks to allow because the operator has named an address explicitly. A host otherwise refuses to
    /// send to private addresses.
    pub(super) fn networks(&self) -> Vec<String> {
        let host = self.url.host().unwrap_or_default();
        match host.trim_matches(['[', ']']).parse() {
            Ok(IpAddr::V4(address)) => vec![format!("{address}/32")],
            Ok(IpAddr::V6(address)) => vec![format!("{address}/128")],
            Err(_) if host.eq_ignore_ascii_case("localhost") => vec!["127.0.0.1/32".to_owned(), "::1/128".to_owned()],
            Err(_) => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(arguments: &str, previous: &[Target]) -> Result<Vec<Target>, TargetError> {
        parse(&Vec::from_iter(arguments.split(' ').map(str::to_owned)), previous)
    }

    #[test]
    fn changed_url_takes_over_the_name_unless_that_is_ambiguous() {
        let first = run("http://a/ http://b/", &[]).unwrap();
        let second = run("http://b/ http://c/", &first).unwrap();
        assert_eq!([&second[0].name, &second[1].name], [&first[1].name, &first[0].name]);
        let third = run("http://a/ http://b/ http://c/", &second).unwrap();
        assert!(third[2].name == first[0].name && third[0].name != first[0].name);

        assert!(matches!(run("http://c/ http://d/", &first), Err(TargetError::Ambiguous(_))));
        let named = run(&format!("{}=http://c/ http://d/", first[1].name), &first).unwrap();
        assert_eq!(named[1].name, first[0].name);
        for repeated in ["http://a/ http://a/", "x=http://a/ x=http://b/"] {
            assert!(matches!(run(repeated, &first), Err(TargetError::Repeated)), "{repeated}");
        }
    }
}
