//! Stored credentials: the passwords, keys and OAuth2 clients that the host adds to outgoing requests.
//!
//! Each is one encrypted resource, whose plaintext is a [`Document`]. It is *shared* if it belongs to no tenant. Apps
//! and the grants of connections are stored as credentials too, and are defined in `docs/reference/connections.md`.
//!
//! This file has the document, [`Credentials`] and the status that the admin API shows. The submodules add the
//! operations: `changes` sets credentials, `links` and `forms` obtain grants, `placement` decides which connection a
//! grant belongs to, `phases` tracks the flows that try it, `removal` and `cleanup` end it, `refresh` keeps access
//! tokens valid, and `render` turns a credential into headers.

mod app_spec;
mod apps;
mod aws;
mod changes;
mod check;
mod cleanup;
mod connections;
mod fields;
mod format_1;
mod forms;
pub mod fuzzing;
mod import;
mod learning;
mod links;
mod lookup;
mod oauth;
mod phases;
mod placement;
mod refresh;
mod rejections;
mod removal;
mod render;
mod retired;
mod revealed;
mod spec;
mod template;
mod upgrade;
mod variables;

use std::sync::{Arc, OnceLock};

use forebay_api::{ConnectionCause, ConnectionGrant, Credential, CredentialSpec, CredentialState, OAuth2Spec};
use forebay_core::model::connection::{ConnectionNumber, Transition};
use forebay_core::model::destination::Destinations;
use forebay_core::model::names::{ConnectionName, CredentialName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_platform::outbound::Client;
use forebay_platform::semaphore::FairSemaphore;
use forebay_store::ResourceKey;
use http::Uri;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::apps::PreviousSecret;
pub use self::apps::uses_links;
pub(crate) use self::apps::{account_key, connection_key};
pub(crate) use self::aws::AwsSigner;
use self::aws::MissingScope;
pub use self::aws::{SignError, SignedBody};
pub use self::changes::{Author, Change};
use self::learning::Inquiry;
pub(crate) use self::links::OUTCOMES as LINK_OUTCOMES;
pub use self::links::{LinkPage, redirect_uri};
use self::oauth::Caller;
pub(crate) use self::phases::ENDED_PHASES;
use self::phases::{FlowCheck, Phase};
pub use self::phases::{PendingPhase, PhaseKind, PhaseWatch};
pub(crate) use self::refresh::ActiveCredential;
use self::refresh::{REQUEST_TIMEOUT, Session};
pub use self::removal::{Data, Removal};
use self::retired::RetiredSecret;
pub(crate) use self::revealed::rebase;
use self::revealed::{Refusal, Revealed};
use self::template::Variables;
pub(crate) use self::upgrade::upgrade_app;
use crate::TenantError;
use crate::entry::Entry;
use crate::keyring::{Keyring, key_id};
use crate::resources::{CREDENTIAL_KIND, Listing, ResourceCache, not_found};
use crate::turns::Turns;

/// Concurrent token refreshes per host, which tenants share.
const REFRESHES_MAX: usize = 64;
/// Maximum length of a token. Every host keeps it in memory, and searches responses for it.
const TOKEN_BYTES_MAX: usize = 16 * 1_024;
/// Shorter secrets are not masked at all. They protect nothing, like the dummy passwords that some APIs take.
pub const MASKED_WORD_BYTES_MIN: usize = 4;

/// Identity of a credential.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CredentialId {
    /// Owning tenant, or `None` for a shared credential.
    pub tenant: Option<TenantName>,
    /// Name within the tenant.
    pub name: CredentialName,
    /// For a grant at the app `name`, the name of its connection. It is `default` for any other credential.
    pub connection: ConnectionName,
}

impl CredentialId {
    /// Returns the identity of a credential, or of the grant of a connection named `default`.
    pub fn new(tenant: Option<TenantName>, name: CredentialName) -> Self {
        Self { tenant, name, connection: ConnectionName::default() }
    }

    /// Returns the name by which it is stored and listed within its tenant.
    pub fn resource_name(&self) -> String {
        self.key().name
    }

    fn of(key: &ResourceKey) -> Option<Self> {
        let (name, connection) = key.credential_names()?;
        Some(Self { tenant: key.tenant.clone(), name, connection })
    }

    fn key(&self) -> ResourceKey {
        ResourceKey::credential(self.tenant.as_ref(), &self.name, &self.connection)
    }

    fn cli_arguments(&self) -> String {
        match &self.tenant {
            Some(tenant) if self.connection.is_default() => format!("{} --tenant {tenant}", self.name),
            Some(tenant) => format!("{} --tenant {tenant} --connection {}", self.name, self.connection),
            None => format!("{} --shared", self.name),
        }
    }

    /// Returns the error for treating a connection as a credential.
    fn not_a_credential(&self) -> TenantError {
        TenantError::Conflict(format!(
            "`{}` is a connection, and not a credential: use `forebay connection`, or /api/v1/connections",
            self.name
        ))
    }
}

/// The HTTP clients that call token endpoints.
pub struct TokenClients {
    /// For shared credentials, and for the connections to them.
    pub operator: Client,
    /// For a tenant's own credentials, which must not reach the operator's networks.
    pub tenant: Client,
}

impl From<Client> for TokenClients {
    fn from(client: Client) -> Self {
        Self { operator: client.clone(), tenant: client }
    }
}

/// The plaintext of a credential resource.
#[derive(Clone, Serialize, Deserialize)]
struct Document {
    /// The type and keys, as they were submitted.
    spec: CredentialSpec,
    /// The OAuth2 tokens, and the state of their refresh.
    session: Session,
    /// Whether a tenant's API token has set the spec, so that its URLs are not the operator's.
    is_tenant_defined: bool,
    /// Whether a tenant's token has set or rotated any of its secrets. A shared destination's response that contains
    /// one is then withheld, because masking text of the tenant's choice would let it edit what a flow sees.
    has_tenant_secrets: bool,
    /// When a link or an import last gave a grant, as Unix time in milliseconds.
    authorized_at: Option<i64>,
    /// For a connection, the app's [client ID](app_spec::AppKeys::client_id) when the grant was given.
    client_id: Option<String>,
    /// The variables of the link that gave the grant.
    variables: Variables,
    /// For a connection to a form, what the customer has entered.
    fields: Variables,
    /// The customer's account and API URL, as the provider has named them.
    revealed: Revealed,
    /// The connection whose grant it has, or last had on trial. A plain credential under an app's name has one too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    number: Option<ConnectionNumber>,
    /// What the store has to apply to the tenant's connections with the change that is about to be stored.
    #[serde(skip)]
    transitions: Vec<(ConnectionNumber, Transition)>,
    /// Whether its connection is deleted once it has been disconnected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_erased: bool,
    /// For a connection without an account, the last attempt to learn it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    inquiry: Option<Inquiry>,
    /// Set for an app without `account` that is older than `same_account`. By default, a grant then renews the
    /// connection that occupies its name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    presumes_renewal: bool,
    /// Why the account or API URL in the last refresh's response was ignored.
    refusal: Option<String>,
    /// Set while flows run for a connection, or while the grant is being revoked.
    phase: Option<Phase>,
    /// Why the flows of a connection have not kept its last grant.
    failure: Option<Refusal>,
    /// For a connection, the cause with which the application was notified that the customer must connect again, unless
    /// it has been ready since. It keeps the same change from being reported twice.
    reported_rejection: Option<ConnectionCause>,
    /// Whether the change that is about to be stored has kept or refused a new grant, for the notification that is
    /// stored with it.
    #[serde(skip)]
    grant_outcome: Option<ConnectionCause>,
    /// For an app, the client secret that was last replaced, which still verifies webhooks for a while.
    previous_secret: Option<PreviousSecret>,
    /// The secrets that recent changes have removed, which are still masked.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    retired: Vec<RetiredSecret>,
    /// What a later release has added, which must survive a refresh by this one.
    #[serde(flatten)]
    unknown: serde_json::Map<String, serde_json::Value>,
    /// The spec to use in place of `spec`, which [`Credentials::resolve`] derives.
    #[serde(skip)]
    resolved: Option<Resolved>,
}

impl Document {
    fn new(spec: CredentialSpec, session: Session) -> Self {
        Self {
            spec,
            session,
            is_tenant_defined: false,
            has_tenant_secrets: false,
            authorized_at: None,
            client_id: None,
            variables: Variables::new(),
            fields: Variables::new(),
            revealed: Revealed::default(),
            number: None,
            transitions: Vec::new(),
            is_erased: false,
            inquiry: None,
            presumes_renewal: false,
            refusal: None,
            phase: None,
            failure: None,
            reported_rejection: None,
            grant_outcome: None,
            previous_secret: None,
            retired: Vec::new(),
            unknown: serde_json::Map::new(),
            resolved: None,
        }
    }

    /// Returns a connection without a grant. The stored spec of a connection is always empty.
    fn connection() -> Self {
        Self::new(CredentialSpec::Connection(ConnectionGrant::default()), Session::default())
    }

    fn is_connection(&self) -> bool {
        matches!(self.spec, CredentialSpec::Connection(_))
    }

    /// Returns the spec to use. After [`Credentials::resolve`], that of a connection is its app's.
    fn effective_spec(&self) -> &CredentialSpec {
        self.resolved.as_ref().map_or(&self.spec, |resolved| &resolved.spec)
    }

    /// Returns the OAuth2 client of [`Document::effective_spec`], if it is one.
    fn oauth2(&self) -> Option<&OAuth2Spec> {
        self.effective_spec().oauth2()
    }

    /// Returns `true` if the host can get a new access token without a user.
    fn can_refresh(&self) -> bool {
        self.oauth2().is_some_and(|spec| self.session.can_refresh(spec))
    }

    fn state(&self, now: Timestamp) -> CredentialState {
        let has_token = self.session.access_token.as_ref().is_some_and(|token| token.is_valid(now));
        if self.oauth2().is_some() && !has_token && !self.can_refresh() {
            CredentialState::NeedsAuthorization
        } else if self.session.error.is_some() || self.refusal.is_some() {
            CredentialState::Failing
        } else {
            CredentialState::Ready
        }
    }
}

/// The client of a credential, with the variables filled in. It is derived, and never stored.
#[derive(Clone)]
struct Resolved {
    spec: CredentialSpec,
    /// For a connection, the version of the app that it came from.
    app_version: Option<u64>,
    /// For a connection to a form, the app's webhook secrets and the values of its secret fields.
    secrets: Vec<String>,
    /// For a connection to a form, the secrets that the operator has put into its template.
    app_secrets: Vec<String>,
    /// For a connection, the retired secrets of its app.
    app_retired: Vec<RetiredSecret>,
}

/// A grant that a provider has accepted, and that is not stored yet.
#[derive(Clone)]
struct NewGrant {
    session: Session,
    variables: Variables,
    fields: Variables,
    revealed: Revealed,
    /// What the application has said about its account.
    same_account: Option<bool>,
}

/// The credentials of all tenants.
pub struct Credentials {
    resources: Arc<ResourceCache>,
    keyring: Arc<Keyring>,
    clients: TokenClients,
    env: Env,
    runtime: Handle,
    /// Limits concurrent refreshes.
    permits: Arc<FairSemaphore>,
    /// Taken to count an attempt at a form, which may have to wait.
    attempt_turns: Turns,
    /// Cancelled at shutdown, after which no refresh starts.
    stopped: CancellationToken,
    tasks: TaskTracker,
    /// Says whether any pack has flows to run for a connection. The supervisor sets it.
    flow_check: RwLock<Box<FlowCheck>>,
    /// The current destinations, whose settings apply to checks.
    destinations: OnceLock<watch::Receiver<Arc<Destinations>>>,
    /// Starts a search for connections that can learn their accounts.
    learning_due: Notify,
}

impl Credentials {
    pub(crate) fn new(resources: Arc<ResourceCache>, keyring: Arc<Keyring>, clients: TokenClients, env: Env) -> Self {
        let permits = FairSemaphore::new(REFRESHES_MAX, resources.tenants().clone());
        let stopped = CancellationToken::new();
        let tasks = TaskTracker::new();
        let flow_check: RwLock<Box<FlowCheck>> = RwLock::new(Box::new(|_, _| false));
        let destinations = OnceLock::new();
        Self {
            resources,
            keyring,
            clients,
            env,
            runtime: Handle::current(),
            permits,
            attempt_turns: Turns::default(),
            stopped,
            tasks,
            flow_check,
            destinations,
            learning_due: Notify::new(),
        }
    }

    /// Returns the current destinations, unless the host has yet to load them.
    pub(crate) fn destinations(&self) -> Option<Arc<Destinations>> {
        self.destinations.get().map(|current| Arc::clone(&current.borrow()))
    }

    pub(crate) fn exists(&self, id: &CredentialId) -> bool {
        self.resources.get(&id.key()).is_some()
    }

    /// Returns `true` if a tenant's token has defined the credential.
    pub(crate) fn is_tenant_defined(&self, id: &CredentialId) -> bool {
        self.peek(id).is_some_and(|credential| credential.document.is_tenant_defined)
    }

    /// Checks that a tenant may replace or delete a credential, or send it to its own destination.
    ///
    /// An unused name is the tenant's to take, unless that would shadow an operator's shared credential. The name of an
    /// app is the exception, because it is meant for the tenants' connections.
    ///
    /// # Errors
    ///
    /// [`TenantError::Forbidden`] if an operator has set it, or a shared one of its name that is not an app.
    pub fn check_own(&self, id: &CredentialId) -> Result<(), TenantError> {
        let is_own = match self.resources.get(&id.key()) {
            Some(entry) => {
                let document: Document = self.keyring.open(&entry)?;
                document.is_tenant_defined || document.is_connection()
            }
            None => !self.exists(&CredentialId::new(None, id.name.clone())) || self.is_app(&id.name),
        };
        if is_own {
            return Ok(());
        }
        Err(TenantError::Forbidden(format!("credential `{}` is an operator's: choose another name", id.name)))
    }

    /// Returns the signer for one exchange below `base`, if the credential is a key that signs requests.
    pub(crate) fn signer(
        &self,
        name: &CredentialName,
        credential: &ActiveCredential,
        base: &Uri,
    ) -> Result<Option<Arc<AwsSigner>>, TenantError> {
        let Some(aws_key) = &credential.aws else { return Ok(None) };
        match AwsSigner::new(aws_key, base, self.env.clone()) {
            Ok(signer) => Ok(Some(Arc::new(signer))),
            Err(MissingScope { key }) => Err(TenantError::Conflict(format!(
                "credential `{name}` needs a `{key}`, because the destination's host name does not state one: add it \
                 with forebay credential set"
            ))),
        }
    }

    /// Lists the identities of all credentials, or of those with one name. An app's name is also its connections'.
    pub fn ids(&self, name: Option<&CredentialName>, listing: &Listing) -> Vec<CredentialId> {
        self.resources.page(CREDENTIAL_KIND, listing, |entry| {
            let key = &entry.resource.key;
            if name.is_some_and(|name| app_name(key) != name.as_str()) {
                return None;
            }
            CredentialId::of(key)
        })
    }

    /// Describes a credential or an app without its secrets.
    ///
    /// # Errors
    ///
    /// [`TenantError::NotFound`] if there is no such credential, and [`TenantError::Conflict`] for a connection. One
    /// that cannot be decrypted is described as unreadable.
    pub fn status(&self, id: &CredentialId) -> Result<Credential, TenantError> {
        let entry = self.entry(id)?;
        let mut status = Credential {
            name: id.name.clone(),
            tenant: id.tenant.clone(),
            kind: None,
            by_operator: true,
            state: CredentialState::Unreadable,
            error: None,
            account: None,
            api_url: None,
            app: None,
            options: Default::default(),
            authorized_at: None,
            expires_at: None,
            key_id: key_id(&entry),
            changed_at: entry.resource.changed_at,
        };
        let mut document: Document = match self.keyring.open(&entry) {
            Ok(document) => document,
            Err(error) => return Ok(Credential { error: Some(error.to_string()), ..status }),
        };
        if document.is_connection() {
            return Err(id.not_a_credential());
        }
        (status.state, status.error) = self.condition(&entry.resource.key, &mut document);
        // Only a connection has flows, so the phase of any other credential is the revocation of its grant.
        if document.phase.is_some() {
            status.state = CredentialState::Disconnecting;
        }
        status.by_operator = !document.is_tenant_defined;
        status.kind = Some(<&str>::from(&document.spec).to_owned());
        if id.tenant.is_none() {
            status.app = apps::describe(&document.spec);
        }
        status.options = apps::public_keys(&document.spec);
        status.authorized_at = document.authorized_at.map(Timestamp::from_millis);
        status.expires_at = document.session.access_token.and_then(|token| token.expires_at());
        status.account = document.revealed.account;
        status.api_url = document.revealed.api_url;
        Ok(status)
    }

    /// Resolves a document, and returns whether it works and its latest error. It ignores any phase.
    fn condition(&self, key: &ResourceKey, document: &mut Document) -> (CredentialState, Option<String>) {
        if let Err(error) = self.resolve(key, document) {
            return (CredentialState::NeedsAuthorization, Some(error.to_string()));
        }
        // The API has kept rejecting a key or token that only a person can replace.
        if document.session.is_rejected && !document.can_refresh() {
            return (CredentialState::NeedsAuthorization, Some(rejections::error(document).to_owned()));
        }
        (document.state(self.env.now()), document.session.error.clone().or_else(|| document.refusal.clone()))
    }

    /// Returns the means to call a credential's provider, with a deadline that starts now.
    fn caller<'a>(&'a self, key: &'a ResourceKey, document: &Document) -> Caller<'a> {
        // The endpoints of a connection are the operator's.
        let client = if document.is_connection() { &self.clients.operator } else { self.own_client(key) };
        Caller { client, tenant: key.tenant.as_ref(), env: &self.env, deadline: env::deadline(REQUEST_TIMEOUT) }
    }

    /// Returns the HTTP client for the endpoints that the credential `key` itself names.
    fn own_client(&self, key: &ResourceKey) -> &Client {
        if key.tenant.is_none() { &self.clients.operator } else { &self.clients.tenant }
    }

    fn entry(&self, id: &CredentialId) -> Result<Arc<Entry>, TenantError> {
        self.resources.get(&id.key()).ok_or_else(|| not_found(&id.key()))
    }

    /// Atomically changes the latest version of a credential. The document is not [resolved](Credentials::resolve).
    async fn modify(
        &self,
        key: &ResourceKey,
        mut change: impl FnMut(&mut Document) -> Result<(), TenantError>,
    ) -> Result<(), TenantError> {
        self.resources
            .update(key, |entry| {
                let entry = entry.ok_or_else(|| not_found(key))?;
                let mut document: Document = self.keyring.open(entry)?;
                change(&mut document)?;
                self.seal(key, &document).map(Some)
            })
            .await
    }
}

/// Returns the name of a credential, which for a grant is that of its app.
fn app_name(key: &ResourceKey) -> &str {
    key.name.split_once('.').map_or(&key.name, |(app, _)| app)
}

fn invalid(message: impl Into<String>) -> TenantError {
    TenantError::Invalid(message.into())
}

#[cfg(test)]
mod tests {
    mod presets;
}
