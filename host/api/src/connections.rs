//! Request and response types for connections, which link a tenant to its account at an app.
//!
//! An *app* is the operator's OAuth2 client at a provider, or a form in which a customer enters a key. A connection
//! contains the *grant*: the tokens or the key that the customer has given. A pack can declare *connect flows*, which
//! run with a new grant and may refuse it.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{CredentialName, TenantName};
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
    /// Whether the connection works.
    pub status: ConnectionStatus,
    /// Why it is `rejected`. Null in any other status.
    pub cause: Option<ConnectionCause>,
    /// The latest problem, in words. A `ready` connection can have one, such as an outage of the token endpoint.
    pub error: Option<String>,
    /// The customer's account ID at the provider, if it is known.
    pub account: Option<String>,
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
    /// It no longer exists. Only the response to its deletion has this status.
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
