//! Works out what a credential adds to a request: headers, a suffix for the base URL, and a client certificate.
//!
//! It also lists the strings to *mask*, which the host overwrites with asterisks wherever a response repeats them.
//! [`render`] runs when a version of a credential is loaded, and also to validate a credential before it is stored.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use data_encoding::BASE64;
use forebay_api::{CredentialSpec, OAuth2Spec, TemplateSpec};
use forebay_core::model::message::is_privileged_header;
use forebay_core::model::redact::quotable;
use forebay_core::model::url;
use forebay_platform::outbound::ClientIdentity;
use http::header::AUTHORIZATION;
use http::{HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::invalid;
use super::template::{self, Variables};
use crate::TenantError;

/// What a credential adds to each request below the base URL.
#[derive(Default)]
pub(crate) struct Rendered {
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    /// A path and a query to append to the base URL. Usually empty.
    pub(crate) url_suffix: String,
    pub(crate) identity: Option<ClientIdentity>,
    /// Strings to mask in responses.
    pub(crate) secrets: Vec<String>,
}

/// The bytes that are percent-encoded in a path. Telegram's tokens have a colon, which it does not accept encoded.
const PATH_SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b':');
/// The passwords that APIs prescribe when the user name is the key. They are public, and occur in ordinary responses.
const PUBLIC_PASSWORDS: [&str; 5] = ["api", "api_key", "api_token", "apikey", "x-oauth-basic"];
/// Maximum size of any other such password.
const PUBLIC_PASSWORD_BYTES_MAX: usize = 16;
/// Minimum size of a user name that is taken for a key.
const KEY_BYTES_MIN: usize = 20;
/// Maximum number of a template's headers, parameters and values together. Every response is searched for each secret.
const TEMPLATE_ENTRIES_MAX: usize = 32;
/// Maximum size of each of them once it is filled in.
const EXPANDED_BYTES_MAX: usize = 32 * 1_024;

/// Works out what a credential adds. That is nothing for an OAuth2 client without an access token.
pub(super) fn render(
    spec: &CredentialSpec,
    access_token: Option<&str>,
    variables: &Variables,
) -> Result<Rendered, TenantError> {
    let mut rendered = Rendered::default();
    match (spec, access_token) {
        (CredentialSpec::Bearer { token }, _) => rendered.add_token(AUTHORIZATION, "Bearer ", token)?,
        (CredentialSpec::Basic { username, password }, _) => {
            rendered.add_token(AUTHORIZATION, "Basic ", &BASE64.encode(format!("{username}:{password}").as_bytes()))?;
            // Many APIs take their key as the user name, with an empty or dummy password.
            rendered.secrets.push(if is_public(password, username) { username } else { password }.clone());
        }
        (CredentialSpec::ApiKey { header, prefix, key }, _) => rendered.add_token(header_name(header)?, prefix, key)?,
        (CredentialSpec::Template(template), _) => {
            check_entries(template)?;
            rendered.add_template(template)?;
        }
        (CredentialSpec::Oauth2(client), Some(token)) => rendered.add_oauth2(client, token, variables)?,
        // An AWS key signs each request instead. A form or a connection only describes how a tenant gets its
        // credential, and is replaced by that before it is used.
        (CredentialSpec::Oauth2(_), None)
        | (CredentialSpec::AwsSigv4(_) | CredentialSpec::Form(_) | CredentialSpec::Connection(_), _) => {}
    }
    Ok(rendered)
}

/// Returns `true` if the password of a `basic` credential is a fixed word, and the user name is the secret.
fn is_public(password: &str, username: &str) -> bool {
    if password.len() <= 1 || PUBLIC_PASSWORDS.contains(&password) {
        return true;
    }

    let is_key = username.len() >= KEY_BYTES_MIN && !username.contains('@');
    is_key && password.len() <= PUBLIC_PASSWORD_BYTES_MAX && password.split(['-', '_', ' ']).all(is_word)
}

/// Unlike a generated password, a word has no digits, and changes its case only after its first letter.
fn is_word(word: &str) -> bool {
    word.bytes().all(|byte| byte.is_ascii_alphabetic())
        && (word.bytes().skip(1).all(|byte| byte.is_ascii_lowercase())
            || word.bytes().all(|byte| byte.is_ascii_uppercase()))
}

/// Returns the names that a template's headers, query and path refer to.
pub(super) fn used_names(spec: &TemplateSpec) -> BTreeSet<String> {
    let texts = spec.headers.values().chain(spec.query.values()).chain(&spec.path);
    texts.flat_map(|text| template::variables(text)).map(str::to_owned).collect()
}

fn check_entries(spec: &TemplateSpec) -> Result<(), TenantError> {
    let used = used_names(spec);
    for (name, value) in &spec.secrets {
        // A tenant may set the `secrets` of an operator's credential. One with the name of a variable would override
        // the operator's value.
        if value.is_empty() || !used.contains(name) || spec.variables.contains_key(name) {
            let name = quotable(name);
            return Err(invalid(format!(
                "`secrets.{name}` must have a value, be used as `{{{name}}}` in `headers`, `query` or `path`, and not be a variable"
            )));
        }
    }
    if spec.secrets.is_empty() && spec.certificate.is_none() {
        return Err(invalid("a template needs `secrets` or a `certificate`: other text is not masked in responses"));
    }
    Ok(())
}

impl Rendered {
    /// Masks `secret` after the others, unless it is among them.
    pub(super) fn add_secret(&mut self, secret: String) {
        if !self.secrets.contains(&secret) {
            self.secrets.push(secret);
        }
    }

    /// Adds an access token, and the client's `api_headers`, which are filled in like those of a `template` credential.
    fn add_oauth2(&mut self, client: &OAuth2Spec, token: &str, variables: &Variables) -> Result<(), TenantError> {
        let mut spec = TemplateSpec {
            headers: client.api_headers.clone(),
            variables: variables.clone(),
            ..TemplateSpec::default()
        };
        if let Some(name) = &client.query_param {
            spec.query.insert(name.clone(), "{access_token}".to_owned());
        } else {
            let name = client.header.as_deref().map_or(Ok(AUTHORIZATION), header_name)?;
            let prefix = client.prefix.as_deref().unwrap_or(if name == AUTHORIZATION { "Bearer " } else { "" });
            self.add_token(name, prefix, token)?;
        }
        spec.variables.insert("client_id".to_owned(), client.client_id.clone());
        spec.secrets.clone_from(&client.secret_params);
        spec.secrets.insert("access_token".to_owned(), token.to_owned());
        spec.secrets.extend(client.client_secret.clone().map(|secret| ("client_secret".to_owned(), secret)));
        let used = used_names(&spec);
        // Values that no template uses are not sent this way, so they must not count against the limit.
        spec.secrets.retain(|name, _| used.contains(name));
        spec.variables.retain(|name, _| used.contains(name));
        self.add_template(&spec)
    }

    fn add_template(&mut self, spec: &TemplateSpec) -> Result<(), TenantError> {
        if spec.headers.len() + spec.query.len() + spec.secrets.len() + spec.variables.len() > TEMPLATE_ENTRIES_MAX {
            return Err(invalid(format!(
                "a credential may have {TEMPLATE_ENTRIES_MAX} headers, parameters and values in all"
            )));
        }
        let mut values = spec.variables.clone();
        values.extend(spec.secrets.clone());
        for (name, text) in &spec.headers {
            self.add_header(header_name(name)?, &expand(text, &values, &format!("the header `{name}`"))?)?;
        }
        if let Some(path) = &spec.path {
            let encoded = values.iter().map(|(name, value)| (name.clone(), encode_segment(value))).collect();
            self.url_suffix = expand(path, &encoded, "`path`")?;
            if self.url_suffix.contains('?') || url::check_path(&self.url_suffix).is_err() {
                return Err(invalid(
                    "`path` must start with `/`, be percent-encoded, and have no query or dot segment",
                ));
            }
        }
        for (index, (name, text)) in spec.query.iter().enumerate() {
            let value = expand(text, &values, &format!("`query.{}`", quotable(name)))?;
            self.url_suffix.push(if index == 0 { '?' } else { '&' });
            self.url_suffix.push_str(&format!("{}={}", encode_parameter(name), encode_parameter(&value)));
            // Links to further pages repeat the parameter. Its name is masked too, so that it becomes nothing but
            // asterisks. When a flow follows such a link, the host drops that part and adds the real parameter again.
            self.secrets.push(format!("{name}={value}"));
        }
        for secret in spec.secrets.values() {
            self.secrets.extend(spellings(secret));
        }
        // One secret may contain another, and would no longer be found once that is masked.
        self.secrets.sort_by_key(|secret| Reverse(secret.len()));
        let identity = spec.certificate.as_deref().map(ClientIdentity::from_pem).transpose();
        self.identity = identity.map_err(|error| invalid(format!("`certificate` {error}")))?;
        Ok(())
    }

    fn add_token(&mut self, name: HeaderName, prefix: &str, secret: &str) -> Result<(), TenantError> {
        if secret.is_empty() {
            return Err(not_a_line());
        }
        self.secrets.push(secret.to_owned());
        self.add_header(name, &format!("{prefix}{secret}"))
    }

    fn add_header(&mut self, name: HeaderName, text: &str) -> Result<(), TenantError> {
        if self.headers.iter().any(|(earlier, _)| *earlier == name) {
            return Err(invalid(format!("the header `{name}` is set twice: remove one")));
        }
        let mut value = HeaderValue::from_bytes(text.as_bytes()).map_err(|_| not_a_line())?;
        value.set_sensitive(true);
        self.headers.push((name, value));
        Ok(())
    }
}

/// Fills in a template, which errors call `subject`.
fn expand(text: &str, values: &Variables, subject: &str) -> Result<String, TenantError> {
    template::check(text).map_err(|problem| invalid(format!("{subject} {problem}")))?;
    match template::expand(text, values, &Value::Null) {
        Ok(expanded) if expanded.len() <= EXPANDED_BYTES_MAX => Ok(expanded),
        Ok(_) => Err(invalid(format!("{subject} would exceed {EXPANDED_BYTES_MAX} bytes"))),
        Err(name) => {
            Err(invalid(format!("{subject} uses `{{{}}}`, which is not a secret, variable or field", quotable(name))))
        }
    }
}

/// Returns the forms in which a server may repeat a secret of a template or an OAuth2 client.
pub(super) fn spellings(secret: &str) -> BTreeSet<String> {
    let in_json = secret.replace('\\', r"\\").replace('"', r#"\""#);
    BTreeSet::from([secret.to_owned(), in_json, encode_parameter(secret), encode_segment(secret)])
}

fn encode_parameter(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

fn encode_segment(text: &str) -> String {
    utf8_percent_encode(text, PATH_SEGMENT).to_string()
}

fn header_name(text: &str) -> Result<HeaderName, TenantError> {
    // A tenant can define a credential, so it must not set the headers that are reserved for the host and the operator.
    let name = text.parse().ok().filter(|name: &HeaderName| !is_privileged_header(name.as_str()));
    name.ok_or_else(|| invalid("a `header` is not a valid name, or is reserved"))
}

fn not_a_line() -> TenantError {
    invalid("the token or key must be one non-empty line of printable text")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_outside_ascii_is_sent_as_utf8() {
        let spec = serde_json::from_str(r#"{"type": "bearer", "token": "clé-secrète"}"#).unwrap();
        let rendered = render(&spec, None, &Variables::default()).unwrap();
        assert_eq!(rendered.headers[0].1.as_bytes(), "Bearer clé-secrète".as_bytes());
    }
}
