//! Rules with which a destination says what a response means, when its status does not.
//!
//! A rule sees only the first [`PREFIX_BYTES_MAX`] bytes of a body, so the result does not depend on how the body was
//! split into chunks, and a download is not held up.
//!
//! Rules belong to the destination rather than to a flow, because a message has no flow, and only the host can replace
//! a token or postpone the tenant's other requests. A rule only chooses one of the verdicts that a status can have, so
//! retries, refunds and throttling need no further case. It must name its statuses, so that the host reads ahead in few
//! responses.

use http::{HeaderMap, HeaderName, Method, StatusCode};
use macro_rules_attribute::apply;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{named_enum, pointer};

/// Number of bytes at the start of a decoded body that rules can see.
pub const PREFIX_BYTES_MAX: usize = 16 * 1024;
/// Maximum length of a rule's header name, pointer and values.
const TEXT_BYTES_MAX: usize = 200;

/// Says what some responses mean. It tests `header`, or the value at `pointer`, or else the text of the body.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ResponseRule {
    /// The statuses that the rule applies to.
    #[schemars(length(min = 1, max = 16), inner(range(min = 200, max = 599)), example = [200])]
    pub statuses: Vec<u16>,
    /// The request methods that the rule applies to, such as `POST`. By default, all of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    pub methods: Vec<String>,
    /// A header that must be present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header: Option<String>,
    /// A JSON pointer to a string, number or boolean that must be in the first 16 KiB of the body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pointer: Option<String>,
    /// The value must be one of these. Numbers and booleans are compared as they are written, such as `"190"`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub equals: Vec<String>,
    /// Text that the value must contain. Without `header` and `pointer`, the first 16 KiB of the body must contain it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1))]
    pub contains: Option<String>,
    /// What a matching response means.
    pub means: ResponseMeaning,
    /// Time to wait before the next attempt, unless the response's headers name one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 86_400_000))]
    pub wait_ms: Option<u32>,
    /// For `throttled`, the starts of the paths that each have a limit of their own, such as `/search`. A segment `*`
    /// stands for a limit for each of its values. The first that matches applies, and all other paths share one limit.
    /// By default, all requests share one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub scopes: Vec<String>,
}

/// The meaning of a response that matches a rule.
#[apply(named_enum!)]
#[derive(JsonSchema)]
pub enum ResponseMeaning {
    /// The token has expired or is invalid, as with `401`.
    Unauthorized,
    /// The caller is over a rate limit, as with `429`.
    Throttled,
    /// The request was not carried out, but may succeed later, as with `408`.
    Transient,
    /// The request has failed, but may have been carried out, as with `500`.
    Uncertain,
    /// The request has failed for good. A message is not retried, and a step receives the response.
    Refused,
}

/// The reason why a [`ResponseRule`] is invalid. The text is phrased to follow the rule's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// A method, header name, pointer or value is too long.
    #[error("has a value of more than {TEXT_BYTES_MAX} bytes")]
    ValueTooLong,
    /// A method is empty, or is not in capitals.
    #[error("needs `methods` in capitals, such as `POST`")]
    InvalidMethod,
    /// The rule names two values to test.
    #[error("must not have both `header` and `pointer`")]
    HeaderAndPointer,
    /// The header name is malformed.
    #[error("has a `header` that is not a header name")]
    InvalidHeader,
    /// The JSON pointer does not start with `/`.
    #[error("needs a `pointer` such as `/errors/0/code`")]
    InvalidPointer,
    /// The rule has `equals`, but names no value to test.
    #[error("needs a `header` or a `pointer` to compare with `equals`")]
    NothingToCompare,
    /// The rule has two tests for its value.
    #[error("must not have both `equals` and `contains`")]
    EqualsAndContains,
    /// The rule sets the delay of a retry that never happens.
    #[error("must not have `wait_ms`, because a refused request is not repeated")]
    WaitAfterRefusal,
    /// A scope is not the start of a path.
    #[error("needs `scopes` such as `/search` or `/*`, without a query, and with `*` only as a whole segment")]
    InvalidScope,
    /// The rule divides a limit, but is not about one.
    #[error("must not have `scopes` unless it means `throttled`")]
    ScopesWithoutLimit,
}

impl ResponseRule {
    /// Checks the constraints between the keys.
    ///
    /// # Errors
    ///
    /// Returns the first constraint that is violated.
    pub fn check(&self) -> Result<(), RuleError> {
        let Self { methods, header, pointer, equals, contains, scopes, .. } = self;
        let mut values = methods.iter().chain(header).chain(pointer).chain(equals).chain(contains).chain(scopes);
        if values.any(|text| text.len() > TEXT_BYTES_MAX) {
            return Err(RuleError::ValueTooLong);
        }
        let is_method = |text: &String| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_uppercase());
        if !methods.iter().all(is_method) {
            return Err(RuleError::InvalidMethod);
        }
        match (header, pointer) {
            (Some(_), Some(_)) => return Err(RuleError::HeaderAndPointer),
            (Some(name), None) if name.parse::<HeaderName>().is_err() => return Err(RuleError::InvalidHeader),
            (None, Some(pointer)) if !pointer.starts_with('/') => return Err(RuleError::InvalidPointer),
            (None, None) if !equals.is_empty() => return Err(RuleError::NothingToCompare),
            _ => {}
        }
        if !equals.is_empty() && contains.is_some() {
            return Err(RuleError::EqualsAndContains);
        }
        if self.means == ResponseMeaning::Refused && self.wait_ms.is_some() {
            return Err(RuleError::WaitAfterRefusal);
        }
        let is_segment = |text: &str| text == "*" || !text.is_empty() && !text.contains(['*', '?', '#', ' ']);
        if !scopes.iter().all(|scope| scope.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_segment))) {
            return Err(RuleError::InvalidScope);
        }
        if self.means != ResponseMeaning::Throttled && !scopes.is_empty() {
            return Err(RuleError::ScopesWithoutLimit);
        }
        Ok(())
    }

    /// Returns the start of `path` that names its limit, which is empty for the paths that match no scope, or `None` if
    /// the rule has no scopes. `path` is relative to the base URL, and may have a query.
    pub fn scope_of<'a>(&self, path: &'a str) -> Option<&'a str> {
        let path = path.split_once('?').map_or(path, |(path, _)| path);
        let start = self.scopes.iter().find_map(|scope| matching_start(scope, path));
        (!self.scopes.is_empty()).then(|| start.unwrap_or_default())
    }

    /// Returns `true` if the rule concerns a response with this status, to a request with this method.
    pub fn applies_to(&self, method: &Method, status: StatusCode) -> bool {
        self.statuses.contains(&status.as_u16())
            && (self.methods.is_empty() || self.methods.iter().any(|name| name == method.as_str()))
    }

    /// Returns `true` if the rule tests the body.
    pub fn needs_body(&self) -> bool {
        self.header.is_none() && (self.pointer.is_some() || self.contains.is_some())
    }

    /// Returns `true` if a response passes the rule's test. `body` may be incomplete.
    pub(crate) fn matches(&self, headers: &HeaderMap, body: &[u8]) -> bool {
        let prefix = &body[..body.len().min(PREFIX_BYTES_MAX)];
        match (&self.header, &self.pointer) {
            (Some(name), _) => headers
                .get_all(name.as_str())
                .iter()
                .any(|value| self.accepts(&String::from_utf8_lossy(value.as_bytes()))),
            (None, Some(pointer)) => pointer::find_in_prefix(prefix, pointer).is_some_and(|value| self.accepts(&value)),
            (None, None) => self.accepts(&String::from_utf8_lossy(prefix)),
        }
    }

    /// Returns `true` if the tested value satisfies `equals` and `contains`.
    fn accepts(&self, value: &str) -> bool {
        (self.equals.is_empty() || self.equals.iter().any(|expected| expected == value))
            && self.contains.as_deref().is_none_or(|text| value.contains(text))
    }
}

/// Returns the segments at the start of `path` that `scope` matches.
fn matching_start<'a>(scope: &str, path: &'a str) -> Option<&'a str> {
    let mut segments = path.strip_prefix('/')?.split('/');
    let mut bytes = 0;
    for expected in scope.split('/').skip(1) {
        bytes += 1 + segments.next().filter(|segment| expected == "*" || expected == *segment)?.len();
    }
    path.get(..bytes)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn rule(mut keys: Value) -> ResponseRule {
        let table = keys.as_object_mut().unwrap();
        table.entry("statuses").or_insert(json!([200]));
        table.entry("means").or_insert(json!("throttled"));
        serde_json::from_value(keys).unwrap()
    }

    fn matches(rule: &ResponseRule, status: u16, headers: &str, body: &str) -> bool {
        let headers = headers.lines().filter_map(|line| line.split_once(": "));
        let headers = headers.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        rule.applies_to(&Method::POST, StatusCode::from_u16(status).unwrap()) && rule.matches(&headers, body.as_bytes())
    }

    #[test]
    fn pointer_is_followed_in_the_start_of_the_body() {
        let code = rule(json!({"pointer": "/errors/0/code", "equals": ["60", "602", "false"]}));
        let padding = "x".repeat(PREFIX_BYTES_MAX);
        for (body, expected) in [
            (r#"{"errors":[{"code":"602"}]}"#, true),
            (r#"{"errors":[{"code":602}]}"#, true),
            (r#"{"errors":[{"code":false}]}"#, true),
            ("\u{feff}{\"errors\": [{\"code\": \"\\u003602\"}]}", true),
            (&format!(r#"{{"errors":[{{"code":602}}],"data":"{padding}"}}"#), true),
            (&format!(r#"{{"data":"{padding}","errors":[{{"code":602}}]}}"#), false),
            (r#"{"errors":[{"code":60"#, false),
            (r#"{"errors":[{"code":"6020"}]}"#, false),
            (r#"{"result":[{"errors":[{"code":"602"}]}]}"#, false),
            ("id,code\n1,602", false),
            ("", false),
        ] {
            assert_eq!(matches(&code, 200, "", body), expected, "{body:.60}");
        }
        let present = rule(json!({"pointer": "/error"}));
        let bodies = [r#"{"error":"a"}"#, r#"{"error":null}"#, r#"{"error":{}}"#];
        assert_eq!(bodies.map(|body| matches(&present, 200, "", body)), [true, false, false]);
    }

    /// A destination's rule classifies a response by its status, a header or a bounded prefix of its body.
    #[test]
    fn rule_tests_text_a_header_or_only_the_status() {
        let text = rule(json!({"statuses": [400], "contains": "<Code>Slow</Code>"}));
        let header = rule(json!({"statuses": [400], "header": "X-Error", "contains": "Slow"}));
        let status = rule(json!({"statuses": [400]}));
        let rules = [&text, &header, &status];
        let matched = |status, headers: &str, body: &str| rules.map(|rule| matches(rule, status, headers, body));
        assert_eq!(matched(400, "", "<Error><Code>Slow</Code></Error>"), [true, false, true]);
        assert_eq!(matched(400, "x-error: a\nx-error: TooSlow", ""), [false, true, true]);
        assert_eq!(matched(200, "x-error: Slow", "<Code>Slow</Code>"), [false; 3]);
        assert_eq!(rules.map(ResponseRule::needs_body), [true, false, false]);
        assert!(!matches(&rule(json!({"methods": ["PUT"]})), 200, "", ""));
    }

    #[test]
    fn scope_is_the_first_matching_start_of_a_path() {
        let scoped = rule(json!({"scopes": ["/search/code", "/search", "/channels/*"]}));
        for (path, scope) in [
            ("/search/code?q=/a", "/search/code"),
            ("/search/issues", "/search"),
            ("/searches", ""),
            ("/channels/7/messages", "/channels/7"),
            ("/channels", ""),
            ("?a=/search", ""),
        ] {
            assert_eq!(scoped.scope_of(path), Some(scope), "{path}");
        }
        assert_eq!(rule(json!({})).scope_of("/search"), None);
    }

    #[test]
    fn contradictory_rules_are_rejected() {
        for keys in [
            json!({"header": "a", "pointer": "/a"}),
            json!({"header": "a b"}),
            json!({"methods": ["post"]}),
            json!({"pointer": "errors.0.code"}),
            json!({"equals": ["a"]}),
            json!({"pointer": "/a", "equals": ["a"], "contains": "a"}),
            json!({"contains": "a".repeat(TEXT_BYTES_MAX + 1)}),
            json!({"means": "refused", "wait_ms": 1}),
            json!({"scopes": ["search"]}),
            json!({"scopes": ["/search/**"]}),
            json!({"means": "transient", "scopes": ["/search"]}),
        ] {
            assert!(rule(keys.clone()).check().is_err(), "{keys}");
        }
    }
}
