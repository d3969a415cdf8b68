//! Request and response types for connections, which link a tenant to its account at an app.
//!
//! `docs/reference/connections.md` defines the terms.

use forebay_core::model::connection::ConnectionId;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{ConnectionName, CredentialName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_core::named_enum;
use macro_rules_attribute::apply;

/// A tenant's connection to an app. Its keys and tokens are never returned.
#[apply(response!)]
pub struct Connection {
    /// Tenant name.
    pub tenant: TenantName,
    /// Name of the app.
    pub app: CredentialName,
    /// Its ID, such as `gmail.2`, which has one account for life. Null if its only grant was refused.
    pub id: Option<ConnectionId>,
    /// Its name among the tenant's connections to the app, which can later pass to another.
    pub name: ConnectionName,
    /// Whether the connection works.
    pub status: ConnectionStatus,
    /// Why it is `rejected`. Null in any other status.
    pub cause: Option<ConnectionCause>,
    /// The latest problem, in words. A `ready` connection can have one, such as an outage of the token endpoint.
    pub error: Option<String>,
    /// The customer's account ID at the provider, if it is known.
    pub account: Option<String>,
    /// What people call the account, such as an email address, if the app has a `label`.
    pub label: Option<String>,
    /// The base URL of the customer's API, if it is known.
    pub api_url: Option<String>,
    /// The runs that it waits for while it is connecting or disconnecting.
    pub runs: Vec<WorkItemId>,
    /// When the customer last gave consent or a key.
    pub connected_at: Option<Timestamp>,
    /// When it last changed, which includes the refresh of a token.
    pub changed_at: Timestamp,
}

/// Whether a connection works.
#[apply(named_enum!)]
pub enum ConnectionStatus {
    /// The `on_connect` flows are running with a new grant, which they may yet refuse.
    Connecting,
    /// It can be used.
    Ready,
    /// The customer has to connect again.
    Rejected,
    /// The `on_disconnect` flows are running, or the grant is being revoked.
    Disconnecting,
    /// It has been disconnected or replaced. Until its data is erased, its ID finds it, and so does this filter.
    Removed,
}

/// Why a connection has become ready or rejected, or has been removed.
#[apply(named_enum!)]
pub enum ConnectionCause {
    /// Ready: a new grant or key has been kept.
    Connected,
    /// Ready: a new grant or key has been kept, and is for another account than the previous one.
    AccountChanged,
    /// Ready: the grant or key that was rejected works again.
    Recovered,
    /// The connect flows have refused a new grant. The connection is ready if its previous grant still works, and
    /// otherwise rejected.
    NotKept,
    /// Rejected: the API keeps refusing the key, or an access token that cannot be refreshed.
    KeyRejected,
    /// Rejected: the provider refuses to issue another access token.
    Revoked,
    /// Rejected: the access token has expired, and there is no refresh token.
    Expired,
    /// Rejected: an operator has deleted the app, or has changed it so that the grant no longer fits.
    AppChanged,
    /// Removed: the connection has been deleted.
    Disconnected,
    /// Removed: its tenant has been deleted.
    TenantDeleted,
}
