//! The options of an OAuth2 client. They hold secrets, so [`OAuth2Spec`] does not implement `Debug`.
//!
//! If all tenants share the client, it is an *app*. Each customer then gives consent at a single-use *link*, and the
//! resulting tokens are that tenant's *grant*. Some providers, such as GitHub, instead issue tokens to an
//! *installation* of the app, in exchange for a JWT that the client signs.

use std::collections::BTreeMap;

use forebay_core::model::url::HostPattern;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// An OAuth2 client.
///
/// The first of these keys that is set selects the grant: `installation_token_url`, `authorize_url`, `refresh_token`,
/// and `private_key` unless `client_auth` uses it. Without any, the client credentials grant is used.
///
/// In the maps of parameters, headers and claims, an entry replaces the default of that name, and an empty value
/// removes it. Values may contain placeholders such as `{client_id}` and `{scope}`.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OAuth2Spec {
    /// The provider's token endpoint. Only a key file or a fixed installation makes it unnecessary.
    #[serde(default)]
    pub token_url: String,
    /// The page at which a user gives consent. Selects the authorization code grant.
    pub authorize_url: Option<String>,
    /// The endpoint for refreshes, if it is not `token_url`.
    pub refresh_url: Option<String>,
    /// The endpoint at which a grant is revoked on disconnecting (RFC 7009).
    pub revoke_url: Option<String>,
    /// Whether revoking ends the account's other grants too. It is then left out while another connection may have that
    /// account.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub revoke_ends_account: bool,
    /// Client ID. Only a key file makes it unnecessary.
    #[serde(default)]
    pub client_id: String,
    /// Client secret. A public client has none.
    pub client_secret: Option<String>,
    /// How the client authenticates at the token endpoint.
    #[serde(default)]
    #[schema(inline)]
    pub client_auth: ClientAuth,
    /// Scopes to request.
    #[serde(default)]
    pub scopes: Vec<String>,
    /// Text between scopes, a space by default.
    pub scope_separator: Option<String>,
    /// Whether authorization uses PKCE. By default it does, except for installations.
    pub pkce: Option<bool>,
    /// A refresh token obtained elsewhere. Nothing else may use it afterwards.
    pub refresh_token: Option<String>,
    /// Encoding of the parameters of token requests.
    #[serde(default)]
    #[schema(inline)]
    pub request_format: RequestFormat,
    /// Query parameters of the consent page, such as `prompt`.
    #[serde(default)]
    pub authorize_params: BTreeMap<String, String>,
    /// Parameters of token requests other than refreshes, such as `audience` or `grant_type`.
    #[serde(default)]
    pub token_params: BTreeMap<String, String>,
    /// Like `token_params`, for secrets such as `password`. Each name is also a placeholder.
    #[serde(default)]
    pub secret_params: BTreeMap<String, String>,
    /// Parameters of refreshes.
    #[serde(default)]
    pub refresh_params: BTreeMap<String, String>,
    /// Parameters of revocations.
    #[serde(default)]
    pub revoke_params: BTreeMap<String, String>,
    /// Headers of token requests and revocations.
    #[serde(default)]
    pub token_headers: BTreeMap<String, String>,
    /// JSON pointer to the access token in a response, `/access_token` by default.
    pub access_token_pointer: Option<String>,
    /// JSON pointer to the refresh token. By default, it is `refresh_token` next to the access token.
    pub refresh_token_pointer: Option<String>,
    /// JSON pointer to the token's lifetime or time of expiry. If it is empty, what the provider says is ignored.
    pub expiry_pointer: Option<String>,
    /// Unit of the lifetime in a response.
    #[serde(default)]
    #[schema(inline)]
    pub expiry_unit: ExpiryUnit,
    /// Lifetime in seconds of an access token for which the provider states none.
    pub token_lifetime_s: Option<u32>,
    /// Header that carries the access token, `authorization` by default.
    pub header: Option<String>,
    /// Text before the access token. The default is `Bearer ` in `authorization`, and nothing in other headers.
    pub prefix: Option<String>,
    /// Query parameter that carries the access token, in place of a header.
    pub query_param: Option<String>,
    /// Further headers of the requests to the API. Their values can contain `{access_token}`, `{client_id}`,
    /// `{client_secret}`, the names of `secret_params`, and parameters of the provider's redirect as `{callback.NAME}`.
    #[serde(default)]
    pub api_headers: BTreeMap<String, String>,
    /// Key that signs JWTs: unencrypted PEM, or the JSON key file of a service account.
    pub private_key: Option<String>,
    /// Header fields of JWTs, such as `alg` and `kid`.
    #[serde(default)]
    pub jwt_header: BTreeMap<String, String>,
    /// Claims of JWTs, such as `sub` and `aud`.
    #[serde(default)]
    pub jwt_claims: BTreeMap<String, Value>,
    /// Seconds until a JWT expires, 180 by default.
    pub jwt_lifetime_s: Option<u32>,
    /// The endpoint that issues an installation's tokens to the bearer of a JWT. It contains `{installation_id}`.
    pub installation_token_url: Option<String>,
    /// A fixed installation. Without it, a user chooses one at `authorize_url`.
    pub installation_id: Option<String>,
    /// The endpoint that lists a user's installations, against which the user's choice is verified.
    pub installations_url: Option<String>,
    /// The URLs to which a link may return the browser. A link may add a query.
    #[serde(default)]
    pub return_urls: Vec<String>,
    /// The provider's issuer identifier. If set, its redirect must have the same `iss` (RFC 9207).
    pub issuer: Option<String>,
    /// A URL that an app requests with each new grant, for the pointers in `account`, `label` and `api_url`. A path is
    /// below `api_url`, or else at the host of `token_url`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<String>,
    /// A JSON object, such as a GraphQL query, that makes the check a `POST`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub check_body: BTreeMap<String, Value>,
    /// Template of the customer's account ID, such as `{/team/id}` or `{/id_token/sub}`.
    pub account: Option<String>,
    /// Scopes that an app requests besides `scopes`, because `account` or `label` needs them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub account_scopes: Vec<String>,
    /// Template of what people call the account, such as `{/email}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// For an app without `account`, the default of `same_account` in links, forms and imports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub same_account: Option<bool>,
    /// Template of the customer's base URL, such as `{/instance_url}`, `https://{shop}.example.com` or
    /// `https://api.example.com/company/{callback.realmId}`.
    pub api_url: Option<String>,
    /// The hosts that a token response or a connect flow may name in the base URL, such as `*.my.example.com`.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub api_hosts: Vec<HostPattern>,
    /// The secrets that verify an app's webhooks. The default is the client secret. If a replacement with the same
    /// `client_id` has none, they are kept. Only a patch removes them.
    #[serde(default)]
    pub webhook_secrets: Vec<String>,
}

/// How an OAuth2 client authenticates at the token endpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClientAuth {
    /// HTTP Basic authentication with a form-encoded ID and secret (`client_secret_basic`).
    #[default]
    Basic,
    /// HTTP Basic authentication with the ID and secret as they are.
    BasicUnencoded,
    /// The parameters `client_id` and `client_secret` (`client_secret_post`).
    Body,
    /// Neither ID nor secret is sent, except through placeholders.
    None,
    /// A JWT that is signed with `private_key` (RFC 7523).
    PrivateKeyJwt,
}

/// Encoding of the parameters of a token request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RequestFormat {
    /// A `POST` with a form.
    #[default]
    Form,
    /// A `POST` with a JSON object.
    Json,
    /// A `GET` with a query.
    Query,
}

/// Unit of a token's lifetime.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ExpiryUnit {
    /// Milliseconds.
    Milliseconds,
    /// Seconds, as in RFC 6749.
    #[default]
    Seconds,
    /// Minutes.
    Minutes,
    /// Hours.
    Hours,
    /// Days.
    Days,
}

impl OAuth2Spec {
    /// Returns `true` if tokens come from a user's grant rather than from the client's own secret or key.
    pub fn needs_grant(&self) -> bool {
        // The tokens of a fixed installation need only the client's private key.
        self.installation_id.is_none() && (self.authorize_url.is_some() || self.refresh_token.is_some())
    }

    /// Returns `true` if the grant obtained for `previous` stays valid, as when only the client secret is rotated.
    /// Submitting the same refresh token again must not bring it back, because it may have been spent.
    pub fn continues(&self, previous: &Self) -> bool {
        (self.needs_grant() && previous.needs_grant())
            && (&self.token_url, &self.client_id) == (&previous.token_url, &previous.client_id)
            && self.installation_token_url.is_some() == previous.installation_token_url.is_some()
            && (self.refresh_token.is_none() || self.refresh_token == previous.refresh_token)
    }
}
