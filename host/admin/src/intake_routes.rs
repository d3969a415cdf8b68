//! Describes the URLs at which tenants receive webhooks.
//!
//! Webhooks arrive at the intake listener, which is separate from the admin listener. The server passes its address and
//! its table of routes to the admin API as [`IntakeRoutes`], so that handlers can list the URLs, and build the links at
//! which a customer connects an account.

use std::net::SocketAddr;

use forebay_admission::{Apps, RouteEntry, RouteTable};
use forebay_api as api;
use forebay_core::model::verification::Verification;
use forebay_platform::secrets::Secrets;

use crate::console;
use crate::scope::{Caller, Role};

/// The intake listener's address and routes.
pub struct IntakeRoutes {
    /// The open routes.
    pub table: RouteTable,
    /// The secrets that verify requests.
    pub secrets: Secrets,
    /// The apps that routes name. An app parks the events that no tenant can take yet.
    pub apps: Apps,
    /// The value of `intake.public_url`.
    pub public_url: Option<String>,
    /// `http` or `https`.
    pub scheme: &'static str,
    /// Address of the listener.
    pub address: SocketAddr,
}

/// Returns the base of the URLs that the host hands out for connections: links, redirect URIs and routes.
///
/// This is `public_url` if that is set. Otherwise it is the intake listener's own address, but only on loopback. The
/// host cannot know under which name browsers reach any other address, and `None` is returned.
pub fn connection_base(public_url: Option<&str>, scheme: &str, address: SocketAddr) -> Option<String> {
    match public_url {
        Some(url) => Some(url.to_owned()),
        None if address.ip().is_loopback() => Some(console::origin(scheme, address)),
        None => None,
    }
}

impl IntakeRoutes {
    /// Returns the base of links and redirect URIs.
    pub(crate) fn link_base(&self) -> Option<String> {
        connection_base(self.public_url.as_deref(), self.scheme, self.address)
    }

    /// Returns the base of the listener's URLs.
    pub(crate) fn base(&self) -> String {
        self.public_url.clone().unwrap_or_else(|| console::origin(self.scheme, self.address))
    }

    pub(crate) fn describe(&self, entry: &RouteEntry, caller: &Caller) -> api::Route {
        let base = self.base();
        let verification = match entry.route.verification {
            Verification::Plain => "plain",
            Verification::SharedToken { .. } | Verification::QueryToken { .. } => "token",
            Verification::Basic { .. } => "basic",
            Verification::Signature { .. } => "signature",
            Verification::Jwt { .. } => "jwt",
        };
        let app = entry.route.app.as_ref().map(|app| app.name.clone());
        let url = format!("{base}{}", entry.path());
        let may_confirm = caller.has_role(Role::Admin) && (app.is_none() || caller.is_operator());
        api::Route {
            offered_secrets: may_confirm.then(|| self.apps.offered_secrets(entry, &self.secrets)),
            name: entry.route.path.clone(),
            connection_url: entry.route.registered_secret().map(|_| format!("{url}/{{connection}}")),
            url,
            pack: entry.pack.clone(),
            generation: entry.generation,
            verification: verification.to_owned(),
            // The route of an app is verified with the app's secret, so the tenant has none to set.
            secret: if app.is_none() { entry.route.verification.secret().cloned() } else { None },
            app,
            problem: self
                .apps
                .check_route(entry, &self.secrets, self.public_url.as_deref())
                .err()
                .map(|error| error.to_string()),
        }
    }
}
