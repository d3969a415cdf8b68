//! Provider-specific challenges that verify a URL before webhooks are sent to it.
//!
//! A handshake is not a webhook and is never stored.
//!
//! Signature schemes are data, but handshakes have too little in common, so a new one needs a release. Leaving them to
//! packs would run guests for unverified requests.

use super::names::SecretName;

/// URL verification protocol of a provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Handshake {
    /// `GET ?challenge=…`; the host echoes the challenge as plain text.
    Dropbox,
    /// `GET ?hub.mode=subscribe&hub.verify_token=…&hub.challenge=…`; the host echoes the challenge as plain text if the
    /// token matches. Also used by WebSub.
    Meta {
        /// Verify token that the operator registered with the provider.
        secret: SecretName,
    },
    /// Unsigned `POST ?validationToken=…`; the host echoes the token as plain text.
    MicrosoftGraph,
    /// `GET ?crc_token=…`; the host returns the token's HMAC-SHA-256, keyed with the route's secret.
    X,
    /// Signed `{"type":"url_verification","challenge":…}`; the host echoes the challenge as plain text.
    /// An unsigned `ssl_check=1` form gets an empty `200`.
    Slack,
    /// Signed `{"event":"endpoint.url_validation","payload":{"plainToken":…}}`; the host returns the token and its
    /// HMAC-SHA-256, keyed with the route's secret.
    Zoom,
    /// Signed ping; the host returns `204`, or `{"type":1}` for an interaction ping.
    Discord,
    /// Unsigned `HEAD`; the host returns `200` (Intercom).
    Head,
    /// Unsigned `GET` without a challenge; the host returns `200` (Mailchimp).
    Get,
    /// Unsigned `webhook_id=…` form; the host returns `200`.
    WooCommerce,
    /// Unsigned `POST` with `X-Hook-Secret`; the host echoes the header while a step is registering the route. It does
    /// not keep the value, but takes the secret from the response to that step. A signed heartbeat gets a `200`.
    Asana,
    /// Unsigned `{"verification_token":…}`; the host returns `200` and shows the token to administrators. It verifies
    /// nothing until one of them stores it as the route's secret.
    Notion,
}

impl Handshake {
    /// Returns `true` if the provider's first request brings the route's secret, for an administrator to store.
    pub fn offers_secret(&self) -> bool {
        matches!(self, Handshake::Notion)
    }

    /// Returns the secret required in addition to the route's, if any.
    pub fn secret(&self) -> Option<&SecretName> {
        match self {
            Handshake::Meta { secret } => Some(secret),
            Handshake::Dropbox
            | Handshake::MicrosoftGraph
            | Handshake::X
            | Handshake::Slack
            | Handshake::Zoom
            | Handshake::Discord
            | Handshake::Head
            | Handshake::Get
            | Handshake::WooCommerce
            | Handshake::Asana
            | Handshake::Notion => None,
        }
    }

    /// For a handshake that happens during a registering step, returns where the step's response has the secret.
    pub fn registration_pointer(&self) -> Option<&'static str> {
        (*self == Handshake::Asana).then_some("/X-Hook-Secret")
    }

    /// Returns `true` if the response is computed from the route's secret.
    ///
    /// Such a handshake signs a value that the caller chooses. Its secret must therefore serve no other purpose, or the
    /// caller could have a forged webhook signed.
    pub fn uses_route_secret(&self) -> bool {
        matches!(self, Handshake::X | Handshake::Zoom)
    }
}
