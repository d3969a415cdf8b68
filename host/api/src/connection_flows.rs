//! The input of the flows that run when a tenant connects to an app or disconnects from it.
//!
//! The host serializes a [`ConnectionInput`] as the body of the flow's event.

use std::collections::BTreeMap;

use forebay_core::model::connection::{ConnectionId, ConnectionNumber};
use forebay_core::model::names::{ConnectionName, CredentialName};
use serde::Serialize;

/// The body of the Event that starts an `on_connect` or `on_disconnect` flow.
#[derive(Debug, Clone, Serialize)]
pub struct ConnectionInput {
    /// Name of the app.
    pub app: CredentialName,
    /// The connection's ID.
    pub connection: ConnectionId,
    /// The connection's name.
    pub name: ConnectionName,
    /// The account, if it is known.
    pub account: Option<String>,
    /// The API's URL for this account, if it is known.
    pub api_url: Option<String>,
    /// Whether the new grant replaces an earlier one. Always `false` on disconnecting.
    pub reconnected: bool,
    /// Whether the grant no longer works, so that calling the API is pointless.
    pub revoked: bool,
    /// The public URL of each of the pack's routes for this connection. Empty if the host knows no URL of its own.
    pub routes: BTreeMap<String, String>,
}

impl ConnectionInput {
    /// Returns the input for a first connection about which nothing is known.
    pub fn new(app: CredentialName) -> Self {
        Self {
            connection: ConnectionId { app: app.clone(), number: ConnectionNumber::FIRST },
            name: ConnectionName::default(),
            app,
            account: None,
            api_url: None,
            reconnected: false,
            revoked: false,
            routes: BTreeMap::new(),
        }
    }
}
