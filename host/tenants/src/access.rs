//! Decides whether a tenant may call a destination now, at which base URL and with which credential.
//!
//! The publisher and the executors call [`Tenants::try_access`] before each request. It combines the destination's
//! settings with the tenant's binding, and returns either an [`Access`] or a [`Postponement`], which says when to ask
//! again. A destination is either shared, or owned by one tenant. If it names an app, the credential is the grant of
//! the [connection](forebay_core::model::connection) that the request is bound to.
//!
//! A tenant can define credentials and destinations of its own through its API token, and is not trusted. Many checks
//! here keep it from sending an operator's secret to a server of its choice, or from redirecting a shared destination.
//!
//! [`Exchange`](crate::Exchange) then uses the [`Access`] to add the credential to each hop, and to [mask](masking) the
//! response.

mod masking;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::http::{Hop, Verdict};
use forebay_core::model::account::{AccountStamp, BindError};
use forebay_core::model::connection::{AccountError, ConnectionEntry, ConnectionId, ConnectionNumber};
use forebay_core::model::destination::{Destination, HttpTarget, Target};
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::message::fold_header;
use forebay_core::model::names::{ConnectionName, CredentialName, DestinationName, TenantName};
use forebay_core::model::pack::Manifest;
use forebay_core::model::tenant::TenantState;
use forebay_core::model::url;
use forebay_platform::outbound::AllowHttp2;
use forebay_platform::secrets::Secret;
use forebay_platform::semaphore::FairSemaphore;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri};
use metrics::counter;

pub(crate) use self::masking::Masking;
use crate::credentials::{ActiveCredential, AwsSigner, CredentialId, Credentials, SignError, SignedBody, rebase};
use crate::rate_limiter::Limits;
use crate::{Binding, TenantError, Tenants, Traffic};

/// Longest postponement, and thus the delay before a postponed request notices an operator's change.
const POSTPONEMENT_MAX: Duration = Duration::from_secs(2);
/// Postponement of a request that has come across a change of its connection.
const CHANGE_WAIT: Duration = Duration::from_millis(50);

/// Permission to send one request, with its base URL and credential. The default adds nothing to the request.
#[derive(Clone, Default)]
pub struct Access {
    /// The base URL for this tenant. `None` means the destination's own.
    url: Option<Uri>,
    credential: Option<Arc<ActiveCredential>>,
    /// Decides which work may use it. `None` unless the tenant has ever connected to the destination's app.
    account: Option<Arc<AccountRule>>,
    signer: Option<Arc<AwsSigner>>,
    /// The secrets that the credential had until recently.
    retired_secrets: Vec<String>,
    /// The webhook secrets that the tenant's flows have registered at the destination. Any response may repeat them.
    route_secrets: Vec<String>,
    /// Whether a tenant has chosen the secrets of the credential for a shared destination. A response that contains one
    /// is then withheld instead of masked (see `must_withhold`).
    pub(crate) has_tenant_secrets: bool,
    /// The destination's idempotency header, if it is shared and a tenant has defined the credential. Such a credential
    /// never sets that header, and replaces none but `authorization`.
    protected_header: Option<HeaderName>,
    /// Whether a `401` should replace the access token.
    is_renewable: bool,
    /// Set if the credential cannot be refreshed, so that its rejections are counted. Nothing else would show that it
    /// has stopped working.
    observer: Option<Arc<Credentials>>,
    /// The tenant's binding for the destination.
    binding: Option<Arc<Binding>>,
    /// The memory for the window buffers that decompressing the response needs, and the tenant whose share of it is
    /// used.
    pub(crate) windows: Option<(Arc<FairSemaphore>, TenantName)>,
}

/// Which work may make a request to an app.
enum AccountRule {
    /// That of this connection, whose grant the request has, unless the connection has ended.
    Connection(ConnectionId, ConnectionEntry),
    /// That which is bound to no connection, because another credential stands in for the tenant's former ones.
    Unbound(CredentialName),
}

impl AccountRule {
    fn check(&self, stamp: &AccountStamp) -> Result<(), AccountError> {
        match self {
            Self::Connection(id, entry) => {
                if let Some(owner) = stamp.owner.as_ref().filter(|owner| owner.connection == *id) {
                    entry.check(owner)?;
                }
                if entry.has_ended() || !stamp.permits(id) { Err(AccountError::Changed) } else { Ok(()) }
            }
            Self::Unbound(app) => stamp.bound(app, None).map_or(Ok(()), |_| Err(AccountError::Changed)),
        }
    }
}

/// The result of [`Tenants::early_check`].
pub struct AccountCheck(Arc<AccountRule>);

impl AccountCheck {
    /// Returns an access that [refuses](Access::check_account) the work with this `stamp`, if it may never be sent.
    pub fn refusal(&self, stamp: &AccountStamp) -> Option<Access> {
        let is_refused = self.0.check(stamp) == Err(AccountError::Changed);
        is_refused.then(|| Access { account: Some(Arc::clone(&self.0)), ..Access::default() })
    }
}

/// An instruction to postpone a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Postponement {
    /// Time after which to ask again.
    pub retry_in: Duration,
    /// Why the request has to wait.
    pub reason: PostponementReason,
}

/// Cause of a [`Postponement`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum PostponementReason {
    /// A rate limit has no capacity.
    #[error("waiting for the destination's rate limit")]
    RateLimit,
    /// An access token is being fetched.
    #[error("waiting for a new access token")]
    Refresh,
    /// Only the `on_connect` flows may use a new grant. Unlike the other reasons, this does not apply to all requests.
    #[error("the tenant is connecting, and only its connect flows may use the new grant until they have ended")]
    Connecting,
    /// The object store is busy, and the tenant has its share of transfers with the destination.
    #[error("waiting for the host's object store")]
    ObjectStore,
    /// The credential or binding is missing or unusable. The message says what to do.
    #[error("{0}")]
    Unusable(String),
}

/// A message [requires a binding](Access::REQUIRES_BINDING) that its tenant no longer has.
#[derive(Debug, thiserror::Error)]
#[error("the tenant is not bound to this destination: bind it, then redrive the message")]
pub(crate) struct Unbound;

impl From<TenantError> for Postponement {
    fn from(error: TenantError) -> Self {
        Self::unusable(error.to_string())
    }
}

impl Postponement {
    /// The `retry_in` of [`PostponementReason::Connecting`].
    pub const CONNECTING_WAIT: Duration = Duration::from_secs(1);

    /// Counts this postponement in the metrics.
    pub fn count(&self) {
        counter!("forebay_requests_held_total", "reason" => <&'static str>::from(&self.reason)).increment(1);
    }

    pub(crate) fn unusable(message: String) -> Self {
        Self { retry_in: POSTPONEMENT_MAX, reason: PostponementReason::Unusable(message) }
    }
}

impl Tenants {
    /// Grants one request and counts it against the rate limits, or says when to ask again. Never waits for the
    /// network.
    ///
    /// The caller must then [check](Access::check_account) the request's stamp. A connection that has ended gets an
    /// access which always fails that check, and takes nothing from the rate limits.
    ///
    /// `run` is the run whose step or read it is. That only matters while the tenant is connecting, when only the runs
    /// of the connect flows may use the new grant.
    ///
    /// # Errors
    ///
    /// A [`Postponement`] if a rate limit, the credential, the binding, the state of the tenant or a hold on all
    /// delivery prevents the request for now.
    pub fn try_access(
        &self,
        run: Option<WorkItemId>,
        tenant: &TenantName,
        connection: ConnectionNumber,
        destination: &Destination,
        traffic: Traffic,
    ) -> Result<Access, Postponement> {
        let (access, limits) =
            self.resolve(run, tenant, connection, destination, traffic).inspect_err(Postponement::count)?;
        let endpoint = EndpointName { tenant: tenant.clone(), destination: destination.name.clone(), connection };
        if let Err(wait) = self.limiter.try_acquire(endpoint, traffic, limits) {
            let retry_in = wait.min(POSTPONEMENT_MAX);
            let postponement = Postponement { retry_in, reason: PostponementReason::RateLimit };
            postponement.count();
            return Err(postponement);
        }
        Ok(access)
    }

    /// Returns `true` if the store confirms that there is no binding. This host may not have seen a new one yet.
    pub async fn confirm_unbound(&self, tenant: &TenantName, destination: &DestinationName) -> bool {
        self.resources.sync().await.is_ok() && matches!(self.resources.binding(tenant, destination), Ok(None))
    }

    /// Returns the problem with the credential or binding that postpones the requests of `tenant`, if any.
    pub fn problem(
        &self,
        tenant: &TenantName,
        connection: ConnectionNumber,
        destination: &Destination,
    ) -> Option<String> {
        match self.resolve(None, tenant, connection, destination, Traffic::Messages).err()?.reason {
            PostponementReason::Unusable(message) => Some(message),
            reason @ PostponementReason::Connecting => Some(reason.to_string()),
            PostponementReason::RateLimit | PostponementReason::Refresh | PostponementReason::ObjectStore => None,
        }
    }

    /// Returns the app whose connection `tenant` needs in order to call `destination`, even if it has none yet.
    pub fn app_of(&self, tenant: &TenantName, destination: &Destination) -> Option<CredentialName> {
        let app = destination.http().and(destination.access.credential.as_ref())?;
        if destination.name.is_owned() {
            return None;
        }
        let has_connected = self.has_connected(tenant, app);
        if !has_connected && (!self.credentials.is_app(app) || self.credentials.has_plain_credential(tenant, app)) {
            return None;
        }
        // Only while a tenant has no grant can a binding or the shared credential take the place of a connection.
        let binding = self.resources.binding(tenant, &destination.name).ok().flatten();
        let has_stand_in =
            redirects(binding.as_deref(), app) || self.may_use_shared(destination, binding.as_deref(), app);
        (!has_stand_in || self.credentials.has_grant(tenant, app)).then(|| app.clone())
    }

    /// Returns the apps that a manifest names, and those of its destinations. One can occur more than once.
    pub fn pack_apps(&self, tenant: &TenantName, manifest: &Manifest) -> Vec<CredentialName> {
        let known = self.credentials.destinations().unwrap_or_default();
        let names = manifest.destination_names().chain(manifest.readers.iter().map(|reader| &reader.destination));
        let apps = names.filter_map(|name| self.app_of(tenant, known.get(name)?));
        manifest.apps().cloned().chain(apps).collect()
    }

    /// Returns the connection with which work that names none calls `destination`, and binds its `stamp` to that.
    ///
    /// # Errors
    ///
    /// [`BindError::Ambiguous`] if the tenant has several.
    pub fn bind(
        &self,
        tenant: &TenantName,
        destination: &Destination,
        stamp: &mut AccountStamp,
    ) -> Result<ConnectionNumber, BindError> {
        let Some(app) = self.app_of(tenant, destination) else { return Ok(ConnectionNumber::FIRST) };
        stamp.bind(&app, None, || self.credentials.roster_for(tenant, &app, None))
    }

    /// Returns the connection with which work that has this `stamp` would call `destination`, without binding it.
    ///
    /// Returns `None` if the destination has no app, or if `selector` or its absence leaves the choice open.
    pub fn connection_of(
        &self,
        tenant: &TenantName,
        destination: &Destination,
        stamp: &AccountStamp,
        selector: Option<&str>,
    ) -> Option<ConnectionNumber> {
        let app = self.app_of(tenant, destination)?;
        if let Some(id) = selector.and_then(|text| text.parse::<ConnectionId>().ok()) {
            return (id.app == app).then_some(id.number);
        }
        let name = selector.map(str::parse::<ConnectionName>).transpose().ok()?;
        stamp.clone().bind(&app, name.as_ref(), || self.credentials.roster_for(tenant, &app, name.as_ref())).ok()
    }

    /// Returns the check of [`Access::check_account`] in advance, if the destination has a rate limit and the
    /// connection may have outdated work. That work would otherwise use up the limit before it is refused.
    pub fn early_check(
        &self,
        tenant: &TenantName,
        number: ConnectionNumber,
        destination: &Destination,
    ) -> Option<AccountCheck> {
        destination.access.credential.as_ref()?;
        let binding = self.resources.binding(tenant, &destination.name).ok()?;
        if limits(destination, binding.as_deref()) == Limits::default() {
            return None;
        }
        let id = ConnectionId { app: self.app_of(tenant, destination)?, number };
        let entry = self.credentials.connection_entry(tenant, &id).filter(|entry| entry.last_grant > 1)?;
        Some(AccountCheck(Arc::new(AccountRule::Connection(id, entry))))
    }

    /// Returns `true` if the tenant has ever had a grant for `app`. The entry of its first connection is never removed.
    fn has_connected(&self, tenant: &TenantName, app: &CredentialName) -> bool {
        let first = ConnectionId { app: app.clone(), number: ConnectionNumber::FIRST };
        self.credentials.connection_entry(tenant, &first).is_some()
    }

    /// Makes all checks of [`Self::try_access`] except for the rate limits, which it returns.
    fn resolve(
        &self,
        run: Option<WorkItemId>,
        tenant: &TenantName,
        connection: ConnectionNumber,
        destination: &Destination,
        traffic: Traffic,
    ) -> Result<(Access, Limits), Postponement> {
        self.check_sender(tenant, destination, traffic)?;
        let policy = &destination.access;
        let bound = self.resources.binding(tenant, &destination.name)?;
        let binding = bound.as_deref();
        let limits = limits(destination, binding);
        let windows = Some((Arc::clone(&self.windows), tenant.clone()));
        // This is a SQL database. All tenants reach it at the operator's URL and with the operator's login.
        let Some(target) = destination.http() else {
            if binding.is_some_and(|binding| binding.url.is_some() || binding.credential.is_some()) {
                return Err(Postponement::unusable(
                    "a binding to a database can only have a `rate_limit`: bind it again".to_owned(),
                ));
            }
            self.database_account(destination)?;
            let credential = database_credential(destination).and_then(|id| self.credentials.peek(&id));
            return Ok((Access { credential, binding: bound, ..Access::default() }, limits));
        };
        let connection = self.app_of(tenant, destination).map(|app| ConnectionId { app, number: connection });
        let entry = connection.as_ref().and_then(|id| self.credentials.connection_entry(tenant, id));
        if let (Some(id), Some(entry)) = (&connection, &entry)
            && entry.has_ended()
        {
            let account = Some(Arc::new(AccountRule::Connection(id.clone(), entry.clone())));
            return Ok((Access { account, ..Access::default() }, Limits::default()));
        }
        if bound.is_none() && self.resources.awaits_binding(tenant, &destination.name) {
            return Err(Postponement::unusable(format!(
                "the tenant's binding was removed while messages were pending: run forebay destination bind {} \
                 --tenant {tenant}, with `--url` or `--credential` unless they are to use the destination's own",
                destination.name
            )));
        }
        self.check_signing_secret(destination)?;
        let route_secrets = self.registered_secrets(tenant, connection.as_ref(), &destination.name);
        let Some(id) = self.credential_id(tenant, connection.as_ref(), destination, binding)? else {
            let url = Some(effective_url(target, binding, None));
            return Ok((Access { url, route_secrets, binding: bound, windows, ..Access::default() }, limits));
        };
        let credential = self.credentials.try_use(&id)?;
        let account = match connection {
            // The connection may have changed since its entry was read, and its name may even have passed to another.
            Some(id)
                if credential.connection() != Some(&id) || self.credentials.connection_entry(tenant, &id) != entry =>
            {
                return Err(Postponement { retry_in: CHANGE_WAIT, reason: PostponementReason::Refresh });
            }
            Some(id) => entry.map(|entry| AccountRule::Connection(id, entry)),
            None => policy.credential.clone().filter(|app| self.has_connected(tenant, app)).map(AccountRule::Unbound),
        };
        credential.check_user(run)?;
        // A connection's token is for the operator's app, so it goes only to a shared destination that names it.
        if credential.is_connection() && (destination.name.is_owned() || policy.credential.as_ref() != Some(&id.name)) {
            return Err(misused_connection(&id.name));
        }
        // The destination itself names a credential that an operator has set. If a tenant owns the destination and has
        // chosen that name, it would receive the operator's secret at its own server.
        if !credential.is_tenant_defined() && binding.is_none_or(|own| own.credential.is_none()) {
            self.check_named_by_operator(&destination.name, "credential", id.name.as_str())?;
        }
        // A credential can change the base URL. One that a tenant has defined must not redirect a shared destination
        // that way. A binding's URL is an operator's choice, and takes precedence.
        if credential.has_tenant_url() && !destination.name.is_owned() && binding.is_none_or(|own| own.url.is_none()) {
            return Err(Postponement::unusable(format!(
                "credential `{}` has an `api_url` or `query_param`, or a template's `path` or `query`, which only an \
                 operator may set for a shared destination",
                id.name
            )));
        }
        let url = effective_url(target, binding, credential.api_url.as_ref());
        let is_renewable = self.credentials.is_renewable(&credential);
        let observer = if credential.is_unrefreshable() { Some(Arc::clone(&self.credentials)) } else { None };
        let has_tenant_secrets = credential.has_tenant_secrets() && !destination.name.is_owned();
        let is_restricted = credential.is_tenant_defined() && !destination.name.is_owned();
        let mut access = Access::with_credential(&self.credentials, &id.name, credential, url)?;
        access.account = account.map(Arc::new);
        access.protected_header = is_restricted.then(|| target.idempotency_header.clone());
        Ok((
            Access { route_secrets, has_tenant_secrets, is_renewable, observer, binding: bound, windows, ..access },
            limits,
        ))
    }

    /// Checks that `tenant` may use `destination` at all, and may send now.
    fn check_sender(
        &self,
        tenant: &TenantName,
        destination: &Destination,
        traffic: Traffic,
    ) -> Result<(), Postponement> {
        if !destination.name.is_usable_by(tenant) {
            return Err(Postponement::unusable(format!(
                "destination `{}` belongs to another tenant",
                destination.name
            )));
        }
        // An operator can hold all delivery after the database has lost commits or been restored, since messages could
        // then be sent twice. That and an inactive tenant stop only messages and steps. A postponed read would make its
        // flow fail.
        if traffic == Traffic::Messages && self.resources.tenants().is_on_hold() {
            return Err(Postponement::unusable("delivery is held: run forebay rewind --release".to_owned()));
        }
        if traffic == Traffic::Messages
            && let Some(state) = self.resources.tenants().get(tenant).map(|tenant| tenant.state)
            && state != TenantState::Active
        {
            return Err(Postponement::unusable(format!("tenant `{tenant}` is in the state `{state}`")));
        }
        Ok(())
    }

    /// Checks that a tenant's destination signs with an operator's secret only if an operator has named that there.
    ///
    /// # Errors
    ///
    /// A [`Postponement`] if the tenant has named the secret, and an operator has stored it since.
    pub fn check_signing_secret(&self, destination: &Destination) -> Result<(), Postponement> {
        if let Some(owner) = destination.name.owner()
            && let Some(name) = destination.signing_secret()
            && self.check_own_secret(&owner, name).is_err()
        {
            return self.check_named_by_operator(&destination.name, "secret", name.as_str());
        }
        Ok(())
    }

    /// Fails if a tenant's destination refers to an operator's credential or secret by the tenant's choice.
    fn check_named_by_operator(
        &self,
        destination: &DestinationName,
        key: &str,
        name: &str,
    ) -> Result<(), Postponement> {
        if !destination.is_owned() || self.resources.is_set_by_operator(destination, key, name) {
            return Ok(());
        }
        Err(Postponement::unusable(format!(
            "{key} `{name}` is an operator's, but the tenant has named it: choose another, or have an operator unset \
             the destination's `{key}` and set it again"
        )))
    }

    /// Returns the user name and password with which the host logs in to a SQL destination, if it has a credential.
    ///
    /// # Errors
    ///
    /// Fails unless that is a shared credential of the type `basic`. A tenant's own is never used.
    pub fn database_account(&self, destination: &Destination) -> Result<Option<(String, String)>, Postponement> {
        let Some(id) = database_credential(destination) else { return Ok(None) };
        let name = &id.name;
        let account = self.credentials.try_use(&id)?.account();
        account.map(Some).ok_or_else(|| {
            Postponement::unusable(format!(
                "a database needs a user and a password: run forebay credential set {name} --shared basic"
            ))
        })
    }

    /// Returns a number that identifies how a request was authenticated, or `None` if the host has no encryption key.
    ///
    /// It covers the endpoint, the credential, the signing `secrets`, and the URL, which may contain a key.
    /// It is the same on every host, and does not change when a token is refreshed.
    ///
    /// It is stored with a message whose authentication was rejected. Once the next request would have another
    /// fingerprint, someone has replaced the credential, and the message is retried without waiting for its backoff.
    pub fn fingerprint(
        &self,
        tenant: &TenantName,
        connection: ConnectionNumber,
        destination: &Destination,
        access: &Access,
        secrets: &[Secret],
    ) -> Option<u64> {
        let url = match &destination.target {
            Target::Http(target) => effective_url(target, access.binding.as_deref(), None).to_string(),
            Target::Sql(target) => target.url.clone(),
        };
        let credential = access.credential.as_deref().map(ActiveCredential::definition);
        let secrets = Vec::from_iter(secrets.iter().map(Secret::expose));
        let name = &destination.name;
        let name = connection.unless_first().map_or_else(|| name.to_string(), |number| format!("{name}@{number}"));
        self.keyring.fingerprint(&(tenant.as_str(), name, url, credential, secrets))
    }

    /// Returns the [fingerprint](Self::fingerprint) of the next request, or `None` if its credential is not available.
    pub fn next_fingerprint(
        &self,
        tenant: &TenantName,
        connection: ConnectionNumber,
        destination: &Destination,
        secrets: &[Secret],
    ) -> Option<u64> {
        let binding = self.resources.binding(tenant, &destination.name).ok()?;
        let id = match &destination.target {
            Target::Http(_) => self.next_credential(tenant, connection, destination, binding.as_deref()).ok()?,
            Target::Sql(_) => database_credential(destination),
        };
        let credential = match id {
            Some(id) => Some(self.credentials.peek(&id)?),
            None => None,
        };
        self.fingerprint(tenant, connection, destination, &Access { credential, binding, ..Access::default() }, secrets)
    }

    /// Returns the base URL at which `tenant` reaches `destination`, unless its binding is unusable.
    pub fn base_url(
        &self,
        tenant: &TenantName,
        connection: ConnectionNumber,
        destination: &Destination,
    ) -> Option<Uri> {
        let binding = self.resources.binding(tenant, &destination.name).ok()?;
        let id = self.next_credential(tenant, connection, destination, binding.as_deref()).ok().flatten();
        let api_url = id.and_then(|id| self.credentials.api_url(&id));
        Some(effective_url(destination.http()?, binding.as_deref(), api_url.as_ref()))
    }

    /// Like [`Self::credential_id`], for a connection's number.
    fn next_credential(
        &self,
        tenant: &TenantName,
        number: ConnectionNumber,
        destination: &Destination,
        binding: Option<&Binding>,
    ) -> Result<Option<CredentialId>, Postponement> {
        let connection = self.app_of(tenant, destination).map(|app| ConnectionId { app, number });
        self.credential_id(tenant, connection.as_ref(), destination, binding)
    }

    /// Returns the credential that `tenant` sends to `destination`: the grant of `connection` if it needs one, or else
    /// one that may not exist.
    fn credential_id(
        &self,
        tenant: &TenantName,
        connection: Option<&ConnectionId>,
        destination: &Destination,
        binding: Option<&Binding>,
    ) -> Result<Option<CredentialId>, Postponement> {
        let bound_name = binding.and_then(|binding| binding.credential.as_ref());
        let Some(name) = bound_name.or(destination.access.credential.as_ref()) else { return Ok(None) };
        let own = match connection {
            Some(id) => self.credentials.grant_id(tenant, id).ok_or_else(|| self.not_connected(tenant, id))?,
            None => CredentialId::new(Some(tenant.clone()), name.clone()),
        };
        // A server that the tenant chose would get the app's token, and could name any account.
        if connection.is_some_and(|id| redirects(binding, &id.app)) && self.credentials.is_connection(&own) {
            return Err(misused_connection(&own.name));
        }
        if own.name != *name {
            return Ok(Some(CredentialId::new(Some(tenant.clone()), name.clone())));
        }
        // Only an operator can put another credential in the place of a shared one, even if the tenant's is older.
        let is_shared = self.may_use_shared(destination, binding, name)
            && (!self.credentials.exists(&own) || self.credentials.is_tenant_defined(&own));
        Ok(Some(if is_shared { CredentialId::new(None, name.clone()) } else { own }))
    }

    /// Returns `true` if there is a shared credential `name`, which a tenant with this `binding` may use.
    fn may_use_shared(&self, destination: &Destination, binding: Option<&Binding>, name: &CredentialName) -> bool {
        // A binding must neither choose among the shared credentials nor redirect one to its own server.
        destination.access.allow_shared_credential
            && binding.is_none_or(|binding| binding.url.is_none() && binding.credential.is_none())
            && self.credentials.exists(&CredentialId::new(None, name.clone()))
    }

    fn not_connected(&self, tenant: &TenantName, id: &ConnectionId) -> Postponement {
        let app = &id.app;
        let name = self.credentials.connection_entry(tenant, id).map(|entry| entry.name);
        let option =
            name.filter(|name| !name.is_default()).map(|name| format!(" --connection {name}")).unwrap_or_default();
        Postponement::unusable(format!(
            "the tenant is not connected to `{app}`: run forebay connection link {app} --tenant {tenant}{option}"
        ))
    }
}

/// Returns `true` if `binding` sends a destination's requests elsewhere, or without its credential `name`.
fn redirects(binding: Option<&Binding>, name: &CredentialName) -> bool {
    binding.is_some_and(|own| own.url.is_some() || own.credential.as_ref().is_some_and(|bound| bound != name))
}

fn limits(destination: &Destination, binding: Option<&Binding>) -> Limits {
    let policy = &destination.access;
    let rate_limit = binding.and_then(|binding| binding.rate_limit);
    Limits { tenant: rate_limit.or(policy.rate_limit), total: policy.total_rate_limit }
}

fn database_credential(destination: &Destination) -> Option<CredentialId> {
    Some(CredentialId::new(None, destination.access.credential.clone()?))
}

/// Returns the base URL: the binding's, or else the `api_url` that the provider has named, or else the destination's.
fn effective_url(destination: &HttpTarget, binding: Option<&Binding>, api_url: Option<&Uri>) -> Uri {
    if let Some(bound) = binding.and_then(|binding| binding.url.as_ref()) {
        return bound.clone();
    }
    match api_url {
        Some(api_url) => rebase(&destination.url, api_url),
        None => destination.url.clone(),
    }
}

fn misused_connection(name: &CredentialName) -> Postponement {
    Postponement::unusable(format!(
        "connection `{name}` only works with a shared destination that has `credential={name}`, and without a binding \
         that sets a URL or another credential"
    ))
}

impl Access {
    /// Header that marks a message as deliverable only while its tenant has a binding. It is never sent.
    ///
    /// A tenant's token may send to a shared destination only through a binding. Its messages get this header, so that
    /// removing the binding also stops those that are still queued.
    pub const REQUIRES_BINDING: &str = "forebay-requires-binding";

    /// Returns the permission to send `credential` below `base`.
    pub(crate) fn with_credential(
        credentials: &Credentials,
        name: &CredentialName,
        credential: Arc<ActiveCredential>,
        base: Uri,
    ) -> Result<Self, Postponement> {
        // As part of the base URL, a secret is protected like the operator's own path and parameters.
        let url = url::join(&base, &credential.rendered.url_suffix).map_err(|_| {
            Postponement::unusable(
                "the credential's `query_param` or `query` cannot be added: remove it from the destination's URL"
                    .to_owned(),
            )
        })?;
        let signer = credentials.signer(name, &credential, &url)?;
        let retired_secrets = credentials.retired_secrets(&credential);
        Ok(Self { url: Some(url), credential: Some(credential), signer, retired_secrets, ..Self::default() })
    }

    /// Checks that the run or message with this `stamp` may use the credential.
    ///
    /// # Errors
    ///
    /// See [`AccountError`].
    pub fn check_account(&self, stamp: &AccountStamp) -> Result<(), AccountError> {
        self.account.as_ref().map_or(Ok(()), |rule| rule.check(stamp))
    }

    /// Returns the connection whose grant this is.
    pub fn connection(&self) -> Option<&ConnectionId> {
        self.credential.as_ref()?.connection()
    }

    /// Builds the request for a hop. Below the base URL, it has the credential's client certificate, and may use
    /// HTTP/2. A hop that `is_outside` has left the base URL, and must carry no part of the credential.
    pub fn request<B>(&self, target: &HttpTarget, hop: Hop, headers: HeaderMap, body: B) -> Request<B> {
        let is_outside = hop.is_outside;
        let mut request = hop.into_request(headers, body);
        if !is_outside && let Some(identity) = self.credential.as_ref().and_then(|own| own.rendered.identity.clone()) {
            request.extensions_mut().insert(identity);
        }
        if !is_outside && target.http2 {
            request.extensions_mut().insert(AllowHttp2);
        }
        request
    }

    /// Returns `true` if the tenant has a binding for the destination.
    pub fn is_bound(&self) -> bool {
        self.binding.is_some()
    }

    /// Returns `true` if the tenant's binding has chosen the base URL.
    pub fn has_bound_url(&self) -> bool {
        self.binding.as_ref().is_some_and(|binding| binding.url.is_some())
    }

    /// Returns `true` if the host adds a credential to the requests below the base URL.
    pub fn has_credential(&self) -> bool {
        self.credential.is_some() || self.signer.is_some()
    }

    /// Returns `true` if the credential has a client certificate.
    pub fn has_certificate(&self) -> bool {
        self.credential.as_ref().is_some_and(|credential| credential.rendered.identity.is_some())
    }

    /// Returns `true` if `run` is a connect or disconnect flow, and uses a key that a customer has entered. A `401` is
    /// then its result, which no retry would change.
    pub fn is_tried_by(&self, run: WorkItemId) -> bool {
        self.credential.as_ref().is_some_and(|credential| credential.is_tried_by(run))
    }

    /// Returns `true` if a disconnect flow has caused the work with this `stamp`, and the grant cannot be refreshed. That
    /// work may use no later grant, so no retry would change a `401`.
    pub fn is_last_grant_for(&self, stamp: &AccountStamp) -> bool {
        let is_disconnecting = stamp
            .owner
            .as_ref()
            .is_some_and(|owner| owner.is_disconnecting && self.connection() == Some(&owner.connection));
        is_disconnecting && self.credential.as_deref().is_some_and(ActiveCredential::is_unrefreshable)
    }

    /// Returns the tenant's base URL for `destination`.
    pub fn base_url<'a>(&'a self, destination: &'a HttpTarget) -> &'a Uri {
        self.url.as_ref().unwrap_or(&destination.url)
    }

    /// Removes [`Self::REQUIRES_BINDING`], and fails if it was there although the binding is gone.
    pub(crate) fn check_binding(&self, headers: &mut HeaderMap) -> Result<(), Unbound> {
        if headers.remove(Self::REQUIRES_BINDING).is_some() && !self.is_bound() {
            return Err(Unbound);
        }
        Ok(())
    }

    /// Returns `true` if there is a credential, and a server could take the header `name` for it. Names are
    /// compared in their folded form, because some servers do not tell `-`, `_` and `.` apart.
    pub fn is_credential_header(&self, name: &HeaderName) -> bool {
        if self.signer.is_some() {
            return AwsSigner::is_signature_header(name);
        }
        self.headers().iter().any(|(own, _)| {
            let folded = fold_header(name.as_str());
            folded == "authorization" || folded == fold_header(own.as_str())
        })
    }

    /// Adds the credential to a request's headers, in place of any placeholder, such as the dummy key that a flow has
    /// given to a provider's SDK.
    pub(crate) fn authenticate(&self, headers: &mut HeaderMap) {
        if self.headers().is_empty() {
            return;
        }
        if let Some(protected) = &self.protected_header {
            // A tenant has chosen these headers. Apart from `authorization`, they must not replace the operator's.
            for (name, value) in self.headers() {
                let folded = fold_header(name.as_str());
                let is_taken = headers.keys().chain([protected]).any(|other| fold_header(other.as_str()) == folded);
                if folded == "authorization" || !is_taken {
                    headers.insert(name.clone(), value.clone());
                }
            }
            return;
        }
        while let Some(placeholder) = headers.keys().find(|name| self.is_credential_header(name)).cloned() {
            headers.remove(placeholder);
        }
        headers.extend(self.headers().iter().cloned());
    }

    /// Signs a hop if the credential is an AWS key, which may re-encode the hop's URL. The caller must not change the
    /// request afterwards.
    ///
    /// # Errors
    ///
    /// [`SignError`] if the request can never be signed. Do not retry.
    pub fn sign(&self, hop: &mut Hop, headers: &mut HeaderMap, body: SignedBody<'_>) -> Result<(), SignError> {
        match self.signer_for(hop) {
            Some(signer) => signer.sign(hop, headers, body),
            None => Ok(()),
        }
    }

    /// Returns `true` if [`Self::sign`] adds a signature to `hop`.
    pub fn signs(&self, hop: &Hop) -> bool {
        self.signer_for(hop).is_some()
    }

    /// Returns `true` if a streamed body has to be read in advance, because [`Self::sign`] needs its digest.
    pub fn needs_digest(&self, hop: &Hop) -> bool {
        self.signer_for(hop).is_some_and(AwsSigner::needs_digest)
    }

    fn signer_for(&self, hop: &Hop) -> Option<&AwsSigner> {
        if hop.is_outside { None } else { self.signer.as_deref() }
    }

    fn headers(&self) -> &[(HeaderName, HeaderValue)] {
        self.credential.as_ref().map_or(&[], |credential| &credential.rendered.headers)
    }

    /// Reports the response to a request with the credential. Returns `true` if it causes a new access token.
    pub(crate) fn report(&self, verdict: Verdict) -> bool {
        if let Some(observer) = &self.observer
            && let Some(credential) = &self.credential
        {
            observer.count_response(credential, verdict);
        }
        let renews = self.is_renewable && matches!(verdict, Verdict::Unauthorized(_));
        if renews && let Some(credential) = &self.credential {
            credential.reject();
        }
        renews
    }

    /// Converts an absolute `target` to a path below the base URL, if a `template` credential has appended a secret to
    /// the base URL's path.
    ///
    /// A flow never sees that secret. It knows the base URL either without the appended part, or with that part masked,
    /// as in a link to the next page. Both spellings are therefore accepted, as well as the real one.
    pub(crate) fn below_template(&self, target: &str) -> Option<String> {
        let suffix = self.credential.as_ref()?.rendered.url_suffix.split('?').next()?;
        if suffix.is_empty() {
            return None;
        }
        let base = self.url.as_ref()?;
        let target = url::parse(target).ok()?;
        let masked = self.mask(Bytes::copy_from_slice(base.path().as_bytes()));
        let query = base.query().map(|query| format!("?{query}")).unwrap_or_default();
        let paths = [base.path(), str::from_utf8(&masked).ok()?, base.path().strip_suffix(suffix)?];
        paths.into_iter().find_map(|path| {
            url::relative_to(&url::parse(&format!("{}{path}{query}", url::origin(base))).ok()?, &target)
        })
    }
}
