//! The ways in which the options of an OAuth2 client can be invalid.

use forebay_core::model::url::UrlError;

use super::jwt::KeyError;

/// Reason why the options of an OAuth2 client yield no request. No message quotes a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OptionError {
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Grant(#[from] GrantError),
    #[error("`token_url` is required")]
    NoTokenUrl,
    #[error("`{key}` {source}")]
    Url { key: &'static str, source: UrlError },
    #[error("`{key}` must be a JSON pointer, such as `/data/token`")]
    NotPointer { key: &'static str },
    #[error("`{key}` must be at least 1")]
    ZeroLifetime { key: &'static str },
    #[error("`query_param` must be a name, and cannot be combined with `header` or `prefix`")]
    QueryParam,
    #[error("`authorize_params` cannot set `{0}`; to turn PKCE off, set `pkce` to false")]
    ProtectedParameter(&'static str),
    #[error("`token_headers` has a name that is invalid or reserved, or an invalid value")]
    TokenHeader,
    #[error("`{key}.{name}` may use only the placeholders {allowed}")]
    UnknownPlaceholder { key: String, name: String, allowed: String },
    #[error("`scopes` must not exceed {bytes_max} bytes, each with its `scope_separator`")]
    ScopesTooLong { bytes_max: usize },
    #[error("`{key}` must not have more than {entries_max} entries")]
    TooManyEntries { key: String, entries_max: usize },
    #[error("`{key}` can exceed {bytes_max} bytes once filled in: use fewer placeholders")]
    ExpansionTooLarge { key: String, bytes_max: usize },
}

/// Reason why the options do not describe exactly one way to obtain tokens.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum GrantError {
    #[error("`client_id` must not be empty")]
    EmptyClientId,
    #[error("set `private_key`, with which JWTs are signed")]
    NoPrivateKey,
    #[error("set `client_secret` for the client credentials grant, or else `authorize_url` or `private_key`")]
    NoClientSecret,
    #[error("the path of `installation_token_url` must contain `{{installation_id}}`")]
    NoInstallationPlaceholder,
    #[error("`installation_id` and `installations_url` need `installation_token_url`")]
    NoInstallationTokenUrl,
    #[error("set either `installation_id` for a fixed installation, or `authorize_url` to let users choose one")]
    AmbiguousInstallation,
    #[error("set `installations_url`, against which a user's choice of installation is verified")]
    NoInstallationsUrl,
    #[error("`installation_id` must consist of letters, digits, `-` and `_`")]
    InvalidInstallationId,
    #[error("an installation has no `refresh_token`")]
    InstallationWithRefreshToken,
}
