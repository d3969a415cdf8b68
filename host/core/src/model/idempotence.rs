//! Decides whether a step's request is safe to repeat after an attempt that may have been carried out.
//!
//! Most APIs ignore idempotency keys, so a second `POST` sends a second email. A request is therefore repeated only if
//! its method is idempotent, or somebody who knows the API has declared it safe: the operator or a preset, the pack's
//! manifest, or the request itself. A declaration is about the API, and so covers nothing outside the base URL.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use http::Method;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::redact::quotable;
use super::time::Timestamp;

/// The header with which a guest declares one request idempotent. The host removes it.
///
/// A field in the WIT's `request-options` would change that record's type, which installed packs are linked against.
pub const IDEMPOTENT_HEADER: &str = "forebay-idempotent";
/// Stands in a pattern's place for the method, and matches the GraphQL requests that have no mutation.
const GRAPHQL: &str = "GRAPHQL";
const PATTERN_BYTES_MAX: usize = 200;

/// Whether a request may be sent again after an attempt that may have been carried out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repetition {
    /// A repeat has no further effect, or the operator accepts that it has.
    Safe,
    /// The API recognizes a repeat by its idempotency key, for this long after the first attempt.
    Keyed(Duration),
    /// A repeat could take effect again.
    Unsafe,
}

impl Repetition {
    /// Returns `true` if the API may have forgotten the key by `at`.
    pub fn has_lapsed(self, first_attempt: Timestamp, at: Timestamp) -> bool {
        matches!(self, Self::Keyed(lifetime) if first_attempt + lifetime <= at)
    }
}

/// What a destination or a manifest declares about an API.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Idempotence {
    /// The requests that are safe to repeat whatever their method.
    pub requests: Vec<RequestPattern>,
    /// For how long the API remembers an idempotency key, if it honours them.
    pub key_lifetime: Option<Duration>,
}

impl Idempotence {
    /// Parses the keys `idempotent` and `idempotency_key_hours`.
    ///
    /// # Errors
    ///
    /// Fails if one of the patterns is invalid.
    pub fn parse(requests: &IdempotentRequests, key_hours: Option<u16>) -> Result<Self, InvalidPattern> {
        let requests = match requests {
            IdempotentRequests::All(true) => vec![RequestPattern::all()],
            IdempotentRequests::All(false) => Vec::new(),
            IdempotentRequests::Matching(patterns) => {
                patterns.iter().map(|pattern| pattern.parse()).collect::<Result<_, _>>()?
            }
        };
        Ok(Self { requests, key_lifetime: key_hours.map(|hours| Duration::from_secs(u64::from(hours) * 3_600)) })
    }

    /// Returns `true` if a pattern matches the request. `path` is relative to the base URL.
    pub fn covers(&self, method: &Method, path: &str, body: &[u8]) -> bool {
        self.requests.iter().any(|pattern| pattern.matches(method, path, body))
    }

    /// Returns `true` if a pattern [covers](Self::covers) the request, or its method is idempotent.
    ///
    /// Some APIs add a comment with every `PUT`. A pattern that names such a method therefore decides for its paths.
    pub fn is_safe(&self, method: &Method, path: &str, body: &[u8]) -> bool {
        let decides =
            |pattern: &RequestPattern| pattern.method.as_deref() == Some(method.as_str()) && pattern.matches_path(path);
        (method.is_idempotent() && !self.requests.iter().any(decides)) || self.covers(method, path, body)
    }

    /// Returns `true` if every request is declared safe.
    pub fn covers_all(&self) -> bool {
        self.requests.contains(&RequestPattern::all())
    }
}

/// The value of the key `idempotent`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "must be `true`, or an array of patterns such as `[\"/search\"]`")]
pub enum IdempotentRequests {
    /// All requests, or none.
    All(bool),
    /// The requests that match one of these patterns.
    Matching(#[schemars(length(max = 64))] Vec<String>),
}

impl Default for IdempotentRequests {
    fn default() -> Self {
        Self::All(false)
    }
}

/// A set of requests, such as `PATCH /issues/*`.
///
/// The method is optional. `*` stands for any text within a segment, and a segment `**` for any number of segments. The
/// pattern must match the whole path, because `/search/7/publish` need not be as harmless as `/search`.
///
/// Words such as `!template` may follow, for an API where an option makes a harmless call add something. The pattern
/// then matches only a JSON object in which none of them is a key or a string. A word such as `!?rename` applies to the
/// query instead, which must not contain it in any case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestPattern {
    method: Option<String>,
    path: String,
    /// Each is in the quotes that it has in JSON.
    exceptions: Vec<String>,
    /// In lower case.
    query_exceptions: Vec<String>,
}

/// A text that is not a [`RequestPattern`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "contains `{0}`: expected a path such as `/search` or `PATCH /issues/*`, without a query, with at most one `*` \
     in each segment and at most one segment `**`, and then only words such as `!template`"
)]
pub struct InvalidPattern(String);

impl RequestPattern {
    fn all() -> Self {
        Self { method: None, path: "/**".to_owned(), exceptions: Vec::new(), query_exceptions: Vec::new() }
    }

    fn matches(&self, method: &Method, path: &str, body: &[u8]) -> bool {
        let query = path.split_once('?').map_or("", |(_, query)| query);
        self.matches_path(path)
            && !self.query_exceptions.iter().any(|word| query.to_ascii_lowercase().contains(word.as_str()))
            && (self.exceptions.is_empty() || is_object_without(&self.exceptions, body))
            && match self.method.as_deref() {
                None => true,
                Some(GRAPHQL) => is_graphql_query(body),
                Some(name) => name == method.as_str(),
            }
    }

    fn matches_path(&self, path: &str) -> bool {
        let mut actual = segments(path.split_once('?').map_or(path, |(path, _)| path));
        let (head, tail) = self.path.split_once("**").map_or((&*self.path, None), |(head, tail)| (head, Some(tail)));
        if !segments(head).all(|pattern| matches_segment(pattern, actual.next())) {
            return false;
        }
        match tail {
            Some(tail) => segments(tail).rev().all(|pattern| matches_segment(pattern, actual.next_back())),
            None => actual.next().is_none(),
        }
    }
}

impl FromStr for RequestPattern {
    type Err = InvalidPattern;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut words = text.split_whitespace().peekable();
        let method = words.next_if(|word| !word.starts_with('/')).map(str::to_ascii_uppercase);
        let path = words.next().unwrap_or_default();
        let is_name =
            |name: &&str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        let (of_query, of_body): (Vec<&str>, Vec<&str>) = words.partition(|word| word.starts_with("!?"));
        let exceptions: Option<Vec<String>> = of_body
            .iter()
            .map(|word| word.strip_prefix('!').filter(is_name).map(|name| format!("\"{name}\"")))
            .collect();
        let query_exceptions: Option<Vec<String>> =
            of_query.iter().map(|word| word.strip_prefix("!?").filter(is_name).map(str::to_ascii_lowercase)).collect();
        let is_valid = text.len() <= PATTERN_BYTES_MAX
            && method.iter().flat_map(|method| method.bytes()).all(|byte| byte.is_ascii_alphabetic())
            && path.starts_with('/')
            && path.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#{}".contains(&byte))
            && path.matches("**").count() <= 1
            && segments(path).all(|segment| segment == "**" || segment.matches('*').count() <= 1);
        match (exceptions, query_exceptions) {
            (Some(exceptions), Some(query_exceptions)) if is_valid => {
                Ok(Self { method, path: path.to_owned(), exceptions, query_exceptions })
            }
            _ => Err(InvalidPattern(quotable(text))),
        }
    }
}

impl fmt::Display for RequestPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(method) = &self.method {
            write!(f, "{method} ")?;
        }
        f.write_str(&self.path)?;
        self.exceptions.iter().try_for_each(|word| write!(f, " !{}", word.trim_matches('"')))?;
        self.query_exceptions.iter().try_for_each(|word| write!(f, " !?{word}"))
    }
}

fn segments(path: &str) -> impl DoubleEndedIterator<Item = &str> {
    path.split('/').filter(|segment| !segment.is_empty())
}

fn matches_segment(pattern: &str, segment: Option<&str>) -> bool {
    let Some(segment) = segment else { return false };
    match pattern.split_once('*') {
        Some((start, end)) => segment.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => segment == pattern,
    }
}

/// Returns `true` if `body` begins as a JSON object, and has none of the `quoted` words.
fn is_object_without(quoted: &[String], body: &[u8]) -> bool {
    str::from_utf8(body)
        .is_ok_and(|json| json.trim_start().starts_with('{') && !quoted.iter().any(|word| json.contains(word.as_str())))
}

/// Returns `true` if `body` is a GraphQL request that cannot have a mutation.
///
/// A mutation needs its keyword. A query that merely contains that word is taken for one, which errs on the safe side.
fn is_graphql_query(body: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Request {
        query: String,
    }
    serde_json::from_slice(body).is_ok_and(|Request { query }| query.contains('{') && !query.contains("mutation"))
}

#[cfg(test)]
mod tests;
