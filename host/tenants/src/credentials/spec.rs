//! The credential that an operator submits. These types hold secrets, so they do not implement `Debug`.

use std::collections::BTreeMap;

use data_encoding::BASE64;
use forebay_core::model::message::is_reserved_header;
use forebay_core::model::url;
use http::header::AUTHORIZATION;
use http::{HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::TenantError;

/// A credential. The API accepts it but never returns it.
#[derive(Clone, Serialize, Deserialize, ToSchema, strum::IntoStaticStr)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
#[strum(serialize_all = "snake_case")]
pub enum CredentialSpec {
    /// Sent as `Authorization: Bearer TOKEN`.
    Bearer {
        /// The token.
        token: String,
    },
    /// HTTP Basic authentication.
    Basic {
        /// User name, without a colon.
        username: String,
        /// Password. May be empty.
        password: String,
    },
    /// A key in a header of the provider's choice.
    ApiKey {
        /// Header name, such as `x-api-key`.
        header: String,
        /// Text before the key, such as `Token `.
        #[serde(default)]
        prefix: String,
        /// The key.
        key: String,
    },
    /// An OAuth2 client, whose access tokens the host fetches and sends as bearer tokens.
    Oauth2(OAuth2Spec),
}

/// An OAuth2 client. Without `authorize_url` and `refresh_token`, it uses the client credentials grant.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OAuth2Spec {
    /// The provider's token endpoint.
    pub token_url: String,
    /// The provider's authorization endpoint, with any extra query parameters. Selects the authorization code grant.
    pub authorize_url: Option<String>,
    /// Client ID.
    pub client_id: String,
    /// Client secret. A public client has none.
    pub client_secret: Option<String>,
    /// How the client secret is sent.
    #[serde(default)]
    #[schema(inline)]
    pub client_auth: ClientAuth,
    /// Scopes to request.
    #[serde(default)]
    pub scopes: Vec<String>,
    /// Extra form fields for the token endpoint, such as `audience`.
    #[serde(default)]
    pub token_params: BTreeMap<String, String>,
    /// A refresh token obtained elsewhere. Nothing else may use it afterwards.
    pub refresh_token: Option<String>,
}

/// How an OAuth2 client authenticates at the token endpoint.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClientAuth {
    /// HTTP Basic authentication (`client_secret_basic`).
    #[default]
    Basic,
    /// Form fields (`client_secret_post`).
    Body,
}

/// A request header, and the strings to mask in responses.
pub(super) type Rendered = ((HeaderName, HeaderValue), Vec<String>);

impl CredentialSpec {
    pub(super) fn oauth2(&self) -> Option<&OAuth2Spec> {
        if let Self::Oauth2(spec) = self { Some(spec) } else { None }
    }

    pub(super) fn validate(&self) -> Result<(), TenantError> {
        match self {
            Self::Oauth2(spec) => spec.validate(),
            Self::Basic { username, .. } if username.contains(':') => Err(invalid("`username` must not contain `:`")),
            _ => self.render(None).map(drop),
        }
    }

    /// Builds the header. Returns `None` for an OAuth2 client without an access token.
    pub(super) fn render(&self, access_token: Option<&str>) -> Result<Option<Rendered>, TenantError> {
        let bearer = |token: &str| render(AUTHORIZATION, "Bearer ", token);
        match self {
            Self::Bearer { token } => bearer(token).map(Some),
            Self::Oauth2(_) => access_token.map(bearer).transpose(),
            Self::Basic { username, password } => {
                let encoded = BASE64.encode(format!("{username}:{password}").as_bytes());
                let (header, mut secrets) = render(AUTHORIZATION, "Basic ", &encoded)?;
                // Some APIs take their key as the user name, with an empty or dummy password.
                secrets.push(if password.len() > 1 { password } else { username }.clone());
                Ok(Some((header, secrets)))
            }
            Self::ApiKey { header, prefix, key } => {
                let is_allowed = |name: &HeaderName| name == AUTHORIZATION || !is_reserved_header(name.as_str());
                let name = header.parse().ok().filter(is_allowed);
                render(name.ok_or_else(|| invalid("`header` is not a valid name, or is reserved"))?, prefix, key)
                    .map(Some)
            }
        }
    }
}

impl OAuth2Spec {
    /// Returns `true` if tokens come from a user's grant rather than from the client credentials.
    pub(super) fn needs_grant(&self) -> bool {
        self.authorize_url.is_some() || self.refresh_token.is_some()
    }

    /// Returns `true` if the grant obtained for `previous` stays valid, as when only the client secret is rotated.
    /// Submitting the same refresh token again must not bring it back, because it may have been spent.
    pub(super) fn continues(&self, previous: &Self) -> bool {
        (self.needs_grant() && previous.needs_grant())
            && (&self.token_url, &self.client_id) == (&previous.token_url, &previous.client_id)
            && (self.refresh_token.is_none() || self.refresh_token == previous.refresh_token)
    }

    fn validate(&self) -> Result<(), TenantError> {
        for (key, text) in [("token_url", Some(&self.token_url)), ("authorize_url", self.authorize_url.as_ref())] {
            text.map(|text| url::parse(text)).transpose().map_err(|error| invalid(format!("`{key}` {error}")))?;
        }
        if self.client_id.is_empty() {
            return Err(invalid("`client_id` must not be empty"));
        }
        if !self.needs_grant() && self.client_secret.is_none() {
            return Err(invalid("set `client_secret` for the client credentials grant, or else `authorize_url`"));
        }
        Ok(())
    }
}

fn render(name: HeaderName, prefix: &str, secret: &str) -> Result<Rendered, TenantError> {
    let value = HeaderValue::try_from(format!("{prefix}{secret}")).ok().filter(|_| !secret.is_empty());
    let mut value = value.ok_or_else(|| invalid("the token or key must be one non-empty line of printable text"))?;
    value.set_sensitive(true);
    Ok(((name, value), vec![secret.to_owned()]))
}

fn invalid(message: impl Into<String>) -> TenantError {
    TenantError::Invalid(message.into())
}
