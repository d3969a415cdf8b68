//! Response types for intake's routes.
//!
//! A *route* is a URL at which a pack receives webhooks, with the rules that verify the requests to it.

use forebay_core::model::names::{CredentialName, PackName, RouteName, SecretName};
use forebay_core::model::pack::GenerationNumber;
use macro_rules_attribute::apply;

/// Response to `GET /api/v1/routes`.
#[apply(response!)]
pub struct Routes {
    /// Routes sorted by name.
    pub items: Vec<Route>,
    /// The value of `intake.public_url`. If null, the URLs use the listener's address.
    pub public_url: Option<String>,
}

/// An open route of a tenant.
#[apply(response!)]
pub struct Route {
    /// Route name.
    pub name: RouteName,
    /// URL to give to the provider.
    pub url: String,
    /// For a registered route, the URL of each connection that is not named `default`. It ends in `{connection}`, which
    /// stands for the connection's ID.
    pub connection_url: Option<String>,
    /// Pack that declares the route.
    pub pack: PackName,
    /// Generation that admits new events.
    pub generation: GenerationNumber,
    /// How requests are authenticated: `signature`, `jwt`, `token`, `basic` or `plain` (not at all).
    pub verification: String,
    /// Name of the verification secret, if the route has one.
    pub secret: Option<SecretName>,
    /// The app whose secrets verify requests instead. If set, all tenants share the URL.
    pub app: Option<CredentialName>,
    /// Why this host cannot verify requests, such as a missing secret. Null if it can.
    pub problem: Option<String>,
    /// Unconfirmed secrets that handshakes have brought to this host in the last hour, newest first. Anyone can send
    /// one, so store only the one that the provider accepts. Null without the role `admin`, which for the route of an
    /// app must be for all tenants.
    pub offered_secrets: Option<Vec<String>>,
}
