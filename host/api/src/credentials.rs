//! Request and response types for credentials, bindings and pack settings.

use std::collections::BTreeMap;

use forebay_core::model::names::{CredentialName, TenantName};
use forebay_core::model::rate_limit::RateLimit;
use forebay_core::model::time::Timestamp;
use forebay_core::named_enum;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::tenants::present;

/// The status of a credential or an app. Its secrets are never returned.
#[apply(response!)]
pub struct Credential {
    /// Credential name.
    pub name: CredentialName,
    /// Owning tenant, or null for a shared credential.
    pub tenant: Option<TenantName>,
    /// `bearer`, `basic`, `api_key`, `template`, `aws_sigv4`, `oauth2` or `form`. Null if the credential is
    /// unreadable.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// Whether an operator has set it. A tenant's token can then only patch its secrets. Otherwise, an operator can
    /// only replace or remove it.
    #[serde(default)]
    pub by_operator: bool,
    /// Whether the credential works.
    pub state: CredentialState,
    /// The latest error.
    pub error: Option<String>,
    /// The customer's account ID, if the grant has revealed one.
    pub account: Option<String>,
    /// The base URL of the customer's API, if the grant has revealed one.
    pub api_url: Option<String>,
    /// Details of an app, or null for any other credential.
    pub app: Option<App>,
    /// The keys of an OAuth2 client or a form that are set and cannot hold a secret. The queries of URLs are left out.
    pub options: BTreeMap<String, serde_json::Value>,
    /// When a link last gave a grant.
    pub authorized_at: Option<Timestamp>,
    /// When the current access token expires.
    pub expires_at: Option<Timestamp>,
    /// ID of the key that encrypts the credential.
    pub key_id: Option<String>,
    /// When the credential was last set or refreshed.
    pub changed_at: Timestamp,
}

/// A shared OAuth2 client or form to which tenants connect.
#[apply(response!)]
pub struct App {
    /// The redirect URI to register with the provider. Null for a form, and if the host has no public URL.
    pub redirect_uri: Option<String>,
    /// The variables that each link must supply.
    pub variables: Vec<String>,
    /// What a customer has to enter. Empty unless the app is a form.
    pub fields: Vec<crate::FormField>,
    /// The key that verifies the app's webhooks. Null if it has neither.
    pub webhooks_verified_with: Option<WebhookSecretSource>,
}

/// The key of an app that verifies its webhooks.
#[apply(named_enum!)]
pub enum WebhookSecretSource {
    /// The app has secrets for this purpose.
    WebhookSecrets,
    /// The app has no `webhook_secrets`.
    ClientSecret,
}

/// Request for a link.
#[derive(Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct LinkRequest {
    /// Where the browser goes afterwards: one of the app's `return_urls`, optionally with a query. The host adds
    /// `status`, `error`, `tenant` and `app`. For a connection it also adds `connection` (the name) and, on success,
    /// `connection_id`, each unless the query already has it. Without a `return_url`, the host shows the result on a
    /// page of its own.
    pub return_url: Option<String>,
    /// The link only works from a page at this origin, such as `https://app.example.com`, so that a customer cannot
    /// pass it to a victim. Defaults to the origin of `return_url`, and is required without one. With `*`, it works
    /// from anywhere.
    pub origin: Option<String>,
    /// Values for the variables in the app's URLs, such as `shop`. For a form, these fix some of the fields that
    /// are not secret.
    pub variables: BTreeMap<String, String>,
    /// Whether the grant is for the account that the connection has or last had, which renews it, or for a new one. It
    /// counts only if the host cannot compare the two, as for an app without `account`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub same_account: Option<bool>,
    /// Create the tenant if it does not exist.
    pub create_tenant: bool,
}

/// A link at which a customer gives consent.
#[apply(response!)]
pub struct Link {
    /// The URL to send the customer's browser to. It works once.
    pub url: String,
    /// When the link stops working, unless it has been opened.
    pub expires_at: Timestamp,
    /// The redirect URI, which must be registered with the provider. Null for a form.
    pub redirect_uri: Option<String>,
}

// A run must draw the same random values whenever its code is executed again, so they derive from a secret *seed key*.
// Each run records the number of its seed key. Seed keys are stored encrypted with `credentials.key`, like credentials,
// and a *key rotation* encrypts all of these again with a new `credentials.key`.
/// A change of the keys from which the random values and idempotency keys of runs derive.
#[apply(named_enum!)]
pub enum SeedKeyChange {
    /// Runs that are created from now on use a new key. Use this after a leak.
    Replace,
    /// Keys that this host cannot decrypt are overwritten, so their runs get other values. Use this only if the original
    /// `credentials.key` is lost.
    Reset,
}

/// Progress of a key rotation.
#[apply(response!)]
pub struct Rekeyed {
    /// ID of the current key.
    pub key_id: String,
    /// Number of the seed key that new runs use.
    pub seed_key: u32,
    /// Number of credentials and secrets that this request re-encrypted. Repeat the request until it is 0.
    pub rekeyed: usize,
    /// Number of those that still use another key.
    pub remaining: usize,
}

/// Changes to a tenant's overrides for a destination. An omitted key is unchanged, and null restores the destination's
/// setting.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BindingUpdate {
    /// Base URL.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub url: Option<Option<String>>,
    /// Name of one of the tenant's credentials.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<CredentialName>)]
    pub credential: Option<Option<String>>,
    /// Request rate, such as `100/10s`.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<RateLimit>)]
    pub rate_limit: Option<Option<String>>,
}

/// A tenant's overrides for a destination. Null means that the destination's setting applies.
#[apply(response!)]
pub struct Binding {
    /// Tenant name.
    pub tenant: TenantName,
    /// Scheme, host and port of the base URL. The rest is redacted.
    pub url: Option<String>,
    /// Credential name.
    pub credential: Option<CredentialName>,
    /// Request rate.
    pub rate_limit: Option<RateLimit>,
}

/// Changes to a tenant's pack settings.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SettingsUpdate {
    /// Values to set. Null restores the pack's default, and omitted settings are unchanged.
    pub overrides: BTreeMap<String, Option<String>>,
}

/// A pack's settings in one tenant.
#[apply(response!)]
pub struct PackSettings {
    /// The `[settings]` of the active generation.
    pub defaults: BTreeMap<String, String>,
    /// The tenant's own values.
    pub overrides: BTreeMap<String, String>,
    /// The overrides that an operator has set, which a tenant's token cannot change.
    #[serde(default)]
    pub operator_keys: Vec<String>,
}

/// Whether a credential works.
#[apply(named_enum!)]
pub enum CredentialState {
    /// No problem is known.
    Ready,
    /// A user has to give consent or a working key, for the first time or again.
    NeedsAuthorization,
    /// The grant is being revoked. Then the credential is removed.
    Disconnecting,
    /// The last token request failed, and will be retried.
    Failing,
    /// This host cannot decrypt the credential.
    Unreadable,
}
