//! The placeholders in a credential's URLs, `account` and `api_url`, and in the templates for its secrets.
//!
//! `{shop}` is a variable, whose value the application passes when it creates a customer's link to connect.
//! `{/team/id}` is a JSON pointer into the token response. `{/a|/b}` takes the first pointer that has a value.
//! `{/*/id}` is the value that all items of an array agree on.
//! `{callback.realmId}` is a variable that the provider's redirect supplies.
//!
//! With these, one OAuth2 client serves all customers of a provider. `account` names the customer's identity there, and
//! `api_url` the base URL of that customer's API.

use std::collections::BTreeMap;

use data_encoding::BASE64URL_NOPAD;
use serde_json::Value;

use super::TOKEN_BYTES_MAX;

/// Maximum length of a DNS label (RFC 1035).
const VALUE_BYTES_MAX: usize = 63;
/// Maximum number of variables and pointers in a template. Each can copy or decode a large part of the response.
const LOOKUPS_MAX: usize = 16;
/// Maximum depth at which a pointer can enter a JWT.
const JWT_DEPTH_MAX: usize = 8;

/// The start of the names of the variables that are parameters of the provider's redirect.
pub(super) const CALLBACK_PREFIX: &str = "callback.";

/// The values of variables, by name. Those that can be part of a URL are [identifiers](is_identifier).
pub(super) type Variables = BTreeMap<String, String>;

/// Returns the contents of each placeholder.
fn placeholders(template: &str) -> impl Iterator<Item = &str> {
    template.split('{').skip(1).filter_map(|rest| Some(rest.split_once('}')?.0))
}

/// Returns the names of the variables in a template.
pub(super) fn variables(template: &str) -> impl Iterator<Item = &str> {
    placeholders(template).filter(|placeholder| !placeholder.starts_with('/'))
}

/// Returns the pointers into the token response that a template has.
pub(super) fn pointers(template: &str) -> impl Iterator<Item = &str> {
    placeholders(template).filter(|text| text.starts_with('/')).flat_map(|text| text.split('|')).take(LOOKUPS_MAX)
}

/// Returns `true` if a template takes a value from the token response.
pub(super) fn reads_response(template: &str) -> bool {
    placeholders(template).any(|placeholder| placeholder.starts_with('/'))
}

/// Reason why a template is invalid. Messages are phrased to follow the name of the key that has it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TemplateError {
    #[error("must not have more than {limit} variables and pointers", limit = LOOKUPS_MAX)]
    TooManyLookups,
    #[error(
        "may only have placeholders such as `{{shop}}`, a variable, or `{{/team/id}}`, a part of the token response"
    )]
    InvalidPlaceholder,
}

/// Checks that all braces enclose a variable or pointers.
pub(super) fn check(template: &str) -> Result<(), TemplateError> {
    if has_too_many_lookups(template) {
        return Err(TemplateError::TooManyLookups);
    }
    let is_pointers = |text: &str| text.split('|').all(|pointer| pointer.starts_with('/') && !pointer.contains('}'));
    let valid =
        placeholders(template).filter(|text| is_name(text) || is_callback_name(text) || is_pointers(text)).count();
    if template.matches('{').count() != valid || template.matches('}').count() != valid {
        return Err(TemplateError::InvalidPlaceholder);
    }
    Ok(())
}

/// Returns `true` if `text` can be the name of a variable, a secret or a field.
pub(super) fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
}

/// Returns `true` for a name such as `callback.realmId`. `code` and `state` are excluded, because they are secrets, and
/// the values of variables are not treated as such.
fn is_callback_name(text: &str) -> bool {
    text.strip_prefix(CALLBACK_PREFIX).is_some_and(|name| is_identifier(name) && !matches!(name, "code" | "state"))
}

/// Returns `true` if `text` can stand anywhere in a URL without changing the rest of it.
pub(super) fn is_identifier(text: &str) -> bool {
    (1..=VALUE_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

fn has_too_many_lookups(template: &str) -> bool {
    template.matches(['{', '|']).count() > LOOKUPS_MAX
}

/// Returns `true` if no value of a variable can change the scheme, the port or the domain of a URL.
pub(super) fn has_fixed_domain(url: &str) -> bool {
    let Some((scheme, rest)) = url.split_once("://") else { return false };
    let authority = rest.split(['/', '?']).next().unwrap_or_default();
    let is_fixed = authority.rsplit_once('}').is_none_or(|(_, suffix)| {
        // The label that has the last variable is skipped. A domain of two labels must follow it, and must not end in a
        // number, because the host could then be an IP address.
        let labels: Vec<_> = suffix.split(':').next().unwrap_or_default().split('.').skip(1).collect();
        let is_name = |label: &&str| label.starts_with(|first: char| first.is_ascii_alphabetic());
        labels.len() >= 2 && labels.last().is_some_and(is_name)
    });
    is_fixed && !scheme.contains('{')
}

/// Returns a variable's value in lowercase, if it is one DNS label.
///
/// Host names ignore case, so two spellings would otherwise be two accounts for one customer.
pub(super) fn normalize_value(value: &str) -> Option<String> {
    let is_label = (1..=VALUE_BYTES_MAX).contains(&value.len())
        && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        && !value.starts_with('-')
        && !value.ends_with('-');
    is_label.then(|| value.to_ascii_lowercase())
}

/// Fills in all placeholders, or returns the first that has no value. Values are not expanded again.
pub(super) fn expand<'a>(template: &'a str, variables: &Variables, response: &Value) -> Result<String, &'a str> {
    if has_too_many_lookups(template) {
        return Err(placeholders(template).last().unwrap_or_default());
    }
    let mut expanded = String::new();
    let mut rest = template;
    while let Some((text, after)) = rest.split_once('{')
        && let Some((placeholder, after)) = after.split_once('}')
    {
        let value = if placeholder.starts_with('/') {
            placeholder.split('|').find_map(|pointer| read(response, pointer))
        } else {
            variables.get(placeholder).cloned()
        };
        expanded.push_str(text);
        expanded.push_str(&value.ok_or(placeholder)?);
        rest = after;
    }
    Ok(expanded + rest)
}

/// Returns the non-empty string or the integer at `pointer`, which may lead into the claims of a JWT.
///
/// The JWT's signature is not checked, because it came straight from the token endpoint (OpenID Connect Core, 3.1.3.7).
fn read(response: &Value, pointer: &str) -> Option<String> {
    if let Some(value) = response.pointer(pointer) {
        return scalar(value);
    }
    if let Some((outer, inner)) = pointer.split_once("/*/") {
        let inner = format!("/{inner}");
        let mut values = response.pointer(outer)?.as_array()?.iter().map(|item| scalar(item.pointer(&inner)?));
        let first = values.next()??;
        return values.all(|value| value.as_ref() == Some(&first)).then_some(first);
    }
    // Any `/` of the pointer may be the place at which it enters a JWT.
    let mut offsets = pointer.match_indices('/').take(JWT_DEPTH_MAX + 1);
    offsets.find_map(|(offset, _)| read_claim(response, &pointer[..offset], &pointer[offset..]))
}

/// Returns the claim at the pointer `inner` of the JWT that `response` has at the pointer `outer`.
fn read_claim(response: &Value, outer: &str, inner: &str) -> Option<String> {
    let jwt = response.pointer(outer)?.as_str().filter(|jwt| jwt.len() <= TOKEN_BYTES_MAX)?;
    let encoded = jwt.split('.').nth(1)?;
    let claims = BASE64URL_NOPAD.decode(encoded.trim_end_matches('=').as_bytes()).ok()?;
    scalar(serde_json::from_slice::<Value>(&claims).ok()?.pointer(inner)?)
}

/// Returns a non-empty string, or the digits of an integer. A float may have been rounded to another account's ID.
pub(super) fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) if !text.is_empty() => Some(text.clone()),
        Value::Number(number) if !number.is_f64() => Some(number.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn expands_variables_and_pointers() {
        let claims = BASE64URL_NOPAD.encode(br#"{"sub":"u1","https://a.example/org":{"id":7}}"#);
        let response = json!({
            "hub_id": 9_007_199_254_740_993_u64, "team": null, "enterprise": {"id": "E1"}, "empty": "", "float": 1e21,
            "id_token": format!("e30.{claims}.c2ln"), "nested": "{shop}", "list": [{"id": "a"}],
            "sites": [{"id": "a", "product": "x", "url": "u"}, {"id": "a", "product": "y"}], "none": [],
        });
        let variables = Variables::from([("shop".to_owned(), "acme".to_owned())]);
        for (template, expected) in [
            ("{/hub_id}", Ok("9007199254740993")),
            ("{/team/id|/enterprise/id}", Ok("E1")),
            ("{/id_token/sub}:{/list/0/id}", Ok("u1:a")),
            ("{/id_token/https:~1~1a.example~1org/id}", Ok("7")),
            ("https://{shop}.example.com/{/nested}", Ok("https://acme.example.com/{shop}")),
            ("{/sites/*/id}", Ok("a")),
            ("{/sites/*/product}", Err("/sites/*/product")),
            ("{/sites/*/url}", Err("/sites/*/url")),
            ("{/none/*/id}", Err("/none/*/id")),
            ("{/empty}", Err("/empty")),
            ("{/float}", Err("/float")),
            ("{/enterprise}", Err("/enterprise")),
            ("{/id_token/missing}", Err("/id_token/missing")),
            ("a{other}", Err("other")),
        ] {
            assert_eq!(check(template), Ok(()), "{template}");
            assert_eq!(expand(template, &variables, &response), expected.map(str::to_owned), "{template}");
        }
        for template in ["{", "}", "{}", "{a{b}}", "{Shop}", "{/a|b}", "{a}}", "}{"] {
            assert!(check(template).is_err(), "{template}");
        }
    }

    /// No value of a link's variable can move a request out of the domain that the app names.
    #[test]
    fn variables_cannot_leave_the_domain() {
        for url in ["https://{a}.example.com/t", "https://{a}-x.{b}.example.com:8443", "http://127.0.0.1:1/{a}?b={a}"] {
            assert!(has_fixed_domain(url), "{url}");
        }
        for host in
            ["{a}", "{a}.com", "{a}example.com", "example.{a}", "a.example.com{a}", "a.example:{a}", "{a}.0.0.1"]
        {
            assert!(!has_fixed_domain(&format!("https://{host}/token")), "{host}");
        }
        assert!(!has_fixed_domain("{a}://a.example.com/") && !has_fixed_domain("{a}"));
        for value in ["", "a.b", "a/b", "a@b", "a#", "a?", "a\\b", "a:1", "..", "%2e", "-a", "é", &"a".repeat(64)] {
            assert_eq!(normalize_value(value), None, "{value}");
        }
        assert_eq!(normalize_value("My-Shop1").as_deref(), Some("my-shop1"));
    }
}
