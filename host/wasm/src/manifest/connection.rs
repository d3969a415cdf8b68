//! Validates the manifest's `[[connections]]` tables.
//!
//! Each table names the flows that the host starts when a tenant connects to an app or disconnects from it, for example
//! to subscribe to webhooks.

use forebay_core::model::names::{CredentialName, RouteName};
use forebay_core::model::pack::ConnectionFlows;
use schemars::JsonSchema;
use serde::Deserialize;

use super::values::{Invalid, Parsed, invalid};

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawConnection {
    /// Name of the app: a shared `oauth2` credential with an `authorize_url`, or a `form`.
    #[schemars(example = &"crm")]
    pub(super) app: Parsed<CredentialName>,
    /// Flow that runs after a tenant has connected or reconnected. It may return `account` and `api_url`.
    #[schemars(example = &"subscribe")]
    on_connect: Option<Parsed<RouteName>>,
    /// Flow that runs before a tenant's grant is removed.
    #[schemars(example = &"unsubscribe")]
    on_disconnect: Option<Parsed<RouteName>>,
}

impl RawConnection {
    /// `taken` are the names of the pack's routes, schedules and `flows`.
    pub(super) fn check(self, taken: &[RouteName]) -> Result<ConnectionFlows, Invalid> {
        let [on_connect, on_disconnect] = [self.on_connect, self.on_disconnect].map(|flow| flow.map(|name| name.0));
        match (&on_connect, &on_disconnect) {
            (None, None) => return invalid("on_connect", "or `on_disconnect` is required"),
            (Some(first), Some(second)) if first == second => {
                return invalid("on_disconnect", "must differ from `on_connect`");
            }
            _ => {}
        }
        for (key, flow) in [("on_connect", &on_connect), ("on_disconnect", &on_disconnect)] {
            if let Some(name) = flow.as_ref().filter(|name| taken.contains(name)) {
                let reason = "because only the host may start this flow";
                return invalid(key, format!("`{name}` must not also be a route, a schedule or in `flows`, {reason}"));
            }
        }
        Ok(ConnectionFlows { app: self.app.0, on_connect, on_disconnect })
    }
}
