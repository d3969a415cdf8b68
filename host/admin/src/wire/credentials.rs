//! Request and response types for credentials, bindings and pack settings.

use std::collections::BTreeMap;

use forebay_core::model::names::TenantName;
use forebay_tenants::CredentialStatus;
pub use forebay_tenants::{ClientAuth, CredentialSpec, OAuth2Spec};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::destinations::redact_url;
use super::{rfc3339, syntax};

/// The status of a credential. Its contents are never returned.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Credential {
    /// Credential name.
    pub name: String,
    /// Owning tenant, or null for a shared credential.
    #[schema(required = true)]
    pub tenant: Option<String>,
    /// `bearer`, `basic`, `api_key` or `oauth2`. Null if the credential is unreadable.
    #[schema(required = true)]
    pub r#type: Option<String>,
    /// `ready`, `needs_authorization`, `failing` (token requests are being retried) or `unreadable` (on this host).
    pub state: String,
    /// The latest error.
    #[schema(required = true)]
    pub error: Option<String>,
    /// When the current access token expires.
    #[schema(required = true)]
    pub expires_at: Option<String>,
    /// ID of the key that encrypts the credential.
    #[schema(required = true)]
    pub key_id: Option<String>,
    /// When the credential was last set or refreshed.
    pub changed_at: String,
}

/// Request to start an OAuth2 authorization.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BeginAuthorization {
    /// Where the provider sends the user afterwards. Must be registered with the provider.
    pub redirect_uri: String,
}

/// An OAuth2 authorization in progress.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Authorization {
    /// URL that the user must open within an hour.
    pub url: String,
}

/// The query parameters of the provider's redirect.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FinishAuthorization {
    /// Authorization code.
    pub code: String,
    /// Value that ties the redirect to the authorization.
    pub state: String,
}

/// Progress of a key rotation.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Rekeyed {
    /// ID of the current key.
    pub key_id: String,
    /// Number of credentials that this request re-encrypted. Repeat the request until it is 0.
    pub rekeyed: usize,
    /// Number of credentials that still use another key.
    pub remaining: usize,
}

/// A tenant's overrides for a destination. Omitted keys keep the destination's setting.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BindingUpdate {
    /// Base URL.
    pub url: Option<String>,
    /// Name of one of the tenant's credentials.
    #[schema(value_type = Option<syntax::Name>)]
    pub credential: Option<String>,
    /// Request rate, such as `100/10s`.
    #[schema(value_type = Option<syntax::RateLimit>)]
    pub rate_limit: Option<String>,
}

/// A tenant's overrides for a destination. Null means that the destination's setting applies.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Binding {
    /// Tenant name.
    pub tenant: String,
    /// Scheme, host and port of the base URL. The rest is redacted.
    #[schema(required = true)]
    pub url: Option<String>,
    /// Credential name.
    #[schema(required = true)]
    pub credential: Option<String>,
    /// Request rate.
    #[schema(required = true)]
    pub rate_limit: Option<String>,
}

/// Changes to a tenant's pack settings.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SettingsUpdate {
    /// Values to set. Null restores the pack's default, and omitted settings are unchanged.
    pub overrides: BTreeMap<String, Option<String>>,
}

/// A pack's settings in one tenant.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct PackSettings {
    /// The `[settings]` of the active generation.
    pub defaults: BTreeMap<String, String>,
    /// The tenant's own values.
    pub overrides: BTreeMap<String, String>,
}

impl From<CredentialStatus> for Credential {
    fn from(status: CredentialStatus) -> Self {
        Self {
            name: status.id.name.to_string(),
            tenant: status.id.tenant.as_ref().map(ToString::to_string),
            r#type: status.kind.map(str::to_owned),
            state: <&str>::from(status.state).to_owned(),
            error: status.error,
            expires_at: status.expires_at.map(rfc3339),
            key_id: status.key_id,
            changed_at: rfc3339(status.changed_at),
        }
    }
}

impl Binding {
    pub(crate) fn new(tenant: &TenantName, binding: Option<&forebay_tenants::Binding>) -> Self {
        Self {
            tenant: tenant.to_string(),
            url: binding.and_then(|binding| binding.url.as_ref()).map(redact_url),
            credential: binding.and_then(|binding| binding.credential.as_ref()).map(ToString::to_string),
            rate_limit: binding.and_then(|binding| binding.rate_limit.as_ref()).map(ToString::to_string),
        }
    }
}
