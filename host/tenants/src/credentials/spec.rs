//! Validates a submitted credential, and turns it into a request header.

use data_encoding::BASE64;
use forebay_api::{CredentialSpec, OAuth2Spec};
use forebay_core::model::message::is_privileged_header;
use http::header::AUTHORIZATION;
use http::{HeaderName, HeaderValue};
use serde_json::{Value, json};

use super::aws::AwsKey;
use crate::TenantError;

/// A request header, and the strings to mask in responses.
pub(super) type Rendered = ((HeaderName, HeaderValue), Vec<String>);

/// Maximum size of a credential's keys as JSON. Patches add up, and every host keeps every credential in memory.
const SPEC_BYTES_MAX: usize = 32 * 1_024;
/// Maximum nesting of the keys. The stored document adds levels, and could not be read back beyond 128.
const DEPTH_MAX: usize = 16;

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

pub(super) fn validate(spec: &CredentialSpec) -> Result<(), TenantError> {
    let keys = json!(spec);
    if depth(&keys) > DEPTH_MAX {
        return Err(invalid(format!("the credential's keys must not be nested more than {DEPTH_MAX} levels deep")));
    }
    if keys.to_string().len() > SPEC_BYTES_MAX {
        return Err(invalid(format!("the credential's keys would exceed {SPEC_BYTES_MAX} bytes: remove some")));
    }
    match spec {
        CredentialSpec::Oauth2(client) => {
            super::oauth::validate(&super::apps::validate(client)?).map_err(invalid)?;
            render_token(client, "token").map(drop)
        }
        CredentialSpec::AwsSigv4(key) => AwsKey::new(key).map(drop),
        CredentialSpec::Basic { username, .. } if username.contains(':') => {
            Err(invalid("`username` must not contain `:`"))
        }
        _ => render(spec, None).map(drop),
    }
}

/// Builds the header. Returns `None` for an OAuth2 client without an access token.
pub(super) fn render(spec: &CredentialSpec, access_token: Option<&str>) -> Result<Option<Rendered>, TenantError> {
    match spec {
        CredentialSpec::Bearer { token } => render_header(AUTHORIZATION, "Bearer ", token).map(Some),
        CredentialSpec::Oauth2(client) => access_token.map_or(Ok(None), |token| render_token(client, token)),
        CredentialSpec::AwsSigv4(_) | CredentialSpec::Connection(_) => Ok(None),
        CredentialSpec::Basic { username, password } => {
            let encoded = BASE64.encode(format!("{username}:{password}").as_bytes());
            let (header, mut secrets) = render_header(AUTHORIZATION, "Basic ", &encoded)?;
            // Some APIs take their key as the user name, with an empty or dummy password.
            secrets.push(if password.len() > 1 { password } else { username }.clone());
            Ok(Some((header, secrets)))
        }
        CredentialSpec::ApiKey { header, prefix, key } => render_header(header_name(header)?, prefix, key).map(Some),
    }
}

/// Returns the header that carries an access token, or `None` if the token is sent in the query.
fn render_token(client: &OAuth2Spec, token: &str) -> Result<Option<Rendered>, TenantError> {
    if client.query_param.is_some() {
        return Ok(None);
    }
    let name = client.header.as_deref().map_or(Ok(AUTHORIZATION), header_name)?;
    let prefix = client.prefix.as_deref().unwrap_or(if name == AUTHORIZATION { "Bearer " } else { "" });
    render_header(name, prefix, token).map(Some)
}

/// Returns the `name=value` that carries an access token in the query, if it does, and the strings to mask.
pub(super) fn render_query(spec: &CredentialSpec, access_token: Option<&str>) -> Option<(String, Vec<String>)> {
    let name = spec.oauth2()?.query_param.as_deref()?;
    let token = access_token?;
    let encode = |text: &str| String::from_iter(form_urlencoded::byte_serialize(text.as_bytes()));
    // Links to further pages repeat the parameter. If its name is masked too, they can be followed (CRD-9).
    let secrets = vec![format!("{name}={token}"), token.to_owned(), encode(token)];
    Some((format!("{}={}", encode(name), encode(token)), secrets))
}

fn header_name(text: &str) -> Result<HeaderName, TenantError> {
    let name = text.parse().ok().filter(|name: &HeaderName| !is_privileged_header(name.as_str()));
    name.ok_or_else(|| invalid("`header` is not a valid name, or is reserved"))
}

fn render_header(name: HeaderName, prefix: &str, secret: &str) -> Result<Rendered, TenantError> {
    let value = HeaderValue::try_from(format!("{prefix}{secret}")).ok().filter(|_| !secret.is_empty());
    let mut value = value.ok_or_else(|| invalid("the token or key must be one non-empty line of printable text"))?;
    value.set_sensitive(true);
    Ok(((name, value), vec![secret.to_owned()]))
}

fn invalid(message: impl Into<String>) -> TenantError {
    TenantError::Invalid(message.into())
}
