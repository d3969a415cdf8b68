//! The credential that an operator submits. These types hold secrets, so they do not implement `Debug`.
//!
//! [`CredentialSpec`] is the body of `PUT /api/v1/credentials/{name}`.

mod fault;

use std::collections::BTreeMap;

use forebay_core::model::url::HostPattern;
use forebay_core::named_enum;
use macro_rules_attribute::apply;
use serde::de::Error as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::OAuth2Spec;

/// A credential. The API accepts it but never returns it.
#[derive(Clone, Serialize, Deserialize, ToSchema, strum::IntoStaticStr)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
#[strum(serialize_all = "snake_case")]
#[allow(clippy::large_enum_variant, reason = "credentials are few, and are shared rather than moved")]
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
    /// An OAuth2 client, whose access tokens the host fetches and sends.
    Oauth2(OAuth2Spec),
    /// An AWS access key, with which the host signs each request (Signature Version 4).
    AwsSigv4(AwsSpec),
    /// Secrets in any number of headers, in the query or in the path, or a client certificate.
    Template(TemplateSpec),
    /// An app whose customers fill in a form, such as with an API key, instead of giving consent. It must be shared.
    Form(FormSpec),
    /// A tenant's grant for the app of the same name. The API has other operations for it than for credentials.
    Connection(ConnectionGrant),
}

/// What connects a tenant without a link: the `fields` of a form. Instead, an admin can import a grant that was obtained
/// elsewhere with the app's client.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ConnectionGrant {
    /// What a customer has entered for an app of the type `form`. It is checked, and the connect flows run.
    pub fields: BTreeMap<String, String>,
    /// Whether the grant is for the account that the connection has or last had, which renews it, or for a new one. It
    /// counts only if the host cannot compare the two, as for an app without `account`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub same_account: Option<bool>,
    /// To import: the refresh token. Nothing else may use it afterwards.
    pub refresh_token: Option<String>,
    /// To import: an access token that does not expire.
    pub access_token: Option<String>,
    /// To import: the customer's account ID. Without it, the app's `check` names the account.
    pub account: Option<String>,
    /// To import: the base URL of the customer's API.
    pub api_url: Option<String>,
    /// To import: values for the variables in the app's URLs.
    pub variables: BTreeMap<String, String>,
}

/// Where secrets go in a request. In `headers`, `query` and `path`, `{name}` stands for a secret or a variable.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TemplateSpec {
    /// Headers to set, such as `dd-api-key` with the value `{api_key}`.
    pub headers: BTreeMap<String, String>,
    /// Parameters to add to the query.
    pub query: BTreeMap<String, String>,
    /// Text to append to the path of the base URL, such as `/bot{token}`.
    pub path: Option<String>,
    /// The secrets by name. They are masked in responses.
    pub secrets: BTreeMap<String, String>,
    /// Other values by name, which responses may contain.
    pub variables: BTreeMap<String, String>,
    /// A client certificate for TLS, any intermediate ones, and its private key, all in PEM.
    pub certificate: Option<String>,
}

/// An app whose customers supply their own key. In its templates, `{name}` stands for the field of that name.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FormSpec {
    /// The provider's name in the heading of the form. The default is the app's.
    pub title: Option<String>,
    /// What a customer has to enter.
    #[schema(inline)]
    #[serde(deserialize_with = "crate::request::objects")]
    pub fields: Vec<FormField>,
    /// The credential that the fields make: its `type` and its keys, such as `bearer` with the `token` `{token}`.
    pub credential: BTreeMap<String, Value>,
    /// A URL, or a path below `api_url`, that answers a `GET` with a 2xx status only if the key works. Without it, a
    /// pack's `on_connect` flow has to check the key.
    pub check: Option<String>,
    /// A JSON object, such as a GraphQL query, that makes the check a `POST`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub check_body: BTreeMap<String, Value>,
    /// Template of the customer's account ID, such as `{/id}`, which is a JSON pointer into the check's response.
    pub account: Option<String>,
    /// Template of what people call the account, such as `{/email}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// For an app without `account`, the default of `same_account` in links, forms and imports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub same_account: Option<bool>,
    /// Template of the customer's base URL, such as `https://{site}.example.com/api`.
    pub api_url: Option<String>,
    /// The hosts that the check's response or a connect flow may name in the base URL.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub api_hosts: Vec<HostPattern>,
    /// The URLs to which a link may return the browser. A link may add a query.
    #[serde(default)]
    pub return_urls: Vec<String>,
    /// The secrets that verify the webhooks on the app's own routes. If a replacement has none, they are kept.
    #[serde(default)]
    pub webhook_secrets: Vec<String>,
}

/// A value that a customer has to enter.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FormField {
    /// Its name in templates: lowercase letters and `_`.
    pub name: String,
    /// What it may be. The default is `secret`.
    #[serde(default)]
    pub kind: FieldKind,
    /// Its caption. The default is its name.
    pub label: Option<String>,
    /// A sentence that tells the customer where to find it.
    pub help: Option<String>,
}

/// What a field of a form holds.
#[apply(named_enum!)]
#[derive(Default)]
pub enum FieldKind {
    /// A key or a password on one line.
    #[default]
    Secret,
    /// A secret on several lines, such as a private key.
    Pem,
    /// A line that is no secret, such as a user name.
    Text,
    /// One label of a host name. Only this kind can be part of a URL that the app names.
    Subdomain,
}

impl FieldKind {
    /// Returns `true` if the value is never shown, and is masked in responses.
    pub fn is_secret(self) -> bool {
        matches!(self, Self::Secret | Self::Pem)
    }
}

/// An AWS access key. Services that are compatible with AWS, such as other vendors' S3, need `region` and `service`.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AwsSpec {
    /// Access key ID.
    pub access_key_id: String,
    /// Secret access key.
    pub secret_access_key: String,
    /// Session token of a temporary key.
    pub session_token: Option<String>,
    /// Region to sign for, such as `eu-west-1`. By default, the one in the destination's host name.
    pub region: Option<String>,
    /// Service to sign for, such as `sqs`. By default, the one in the destination's host name.
    pub service: Option<String>,
}

impl CredentialSpec {
    /// Parses the keys of a credential.
    ///
    /// # Errors
    ///
    /// Fails unless they fit its `type`. The error has the path to the wrong value, as far as that is safe to quote. It
    /// never quotes a value.
    pub fn parse(keys: &Value) -> serde_json::Result<Self> {
        fault::parse(keys).map_err(|fault| serde_json::Error::custom(fault.explain(keys)))
    }

    /// Checks the name of a key, whatever its value.
    ///
    /// # Errors
    ///
    /// Fails if `kind` is a type of credential that has no such key.
    pub fn check_key(kind: &str, key: &str) -> serde_json::Result<()> {
        let mut keys = json!({"type": kind});
        keys[key] = Value::Null;
        match fault::parse(&keys) {
            Err(unknown @ fault::Fault::UnknownKey { .. }) => Err(serde_json::Error::custom(unknown)),
            _ => Ok(()),
        }
    }

    /// Returns the form, if this is one.
    pub fn form(&self) -> Option<&FormSpec> {
        if let Self::Form(spec) = self { Some(spec) } else { None }
    }

    /// Returns the OAuth2 client, if this is one.
    pub fn oauth2(&self) -> Option<&OAuth2Spec> {
        if let Self::Oauth2(spec) = self { Some(spec) } else { None }
    }
}
