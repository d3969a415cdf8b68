//! Response types for intake's routes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Response to `GET /api/v1/routes`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Routes {
    /// Routes sorted by name.
    pub items: Vec<Route>,
    /// The value of `intake.public_url`. If null, the URLs use the listener's address.
    #[schema(required = true)]
    pub public_url: Option<String>,
}

/// An open route of a tenant.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Route {
    /// Route name.
    pub name: String,
    /// URL to give to the provider.
    pub url: String,
    /// Pack that declares the route.
    pub pack: String,
    /// Generation that admits new events.
    pub generation: u32,
    /// How requests are authenticated: `signature`, `token`, `basic` or `plain` (not at all).
    pub verification: String,
    /// Name of the verification secret, if the route has one.
    #[schema(required = true)]
    pub secret: Option<String>,
    /// Why this host cannot verify requests, such as a missing secret. Null if it can.
    #[schema(required = true)]
    pub problem: Option<String>,
}
