//! Decides whether a tenant may call a destination now.
//!
//! A destination is either shared, or owned by one tenant. A tenant can define credentials and destinations of its own
//! through its API token, and is not trusted. Many checks here keep it from sending an operator's secret to a server of
//! its choice, or from redirecting a shared destination.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::connection::{ConnectionId, ConnectionNumber};
use forebay_core::model::destination::Destination;
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::tenant::TenantState;

use super::postponement::{POSTPONEMENT_MAX, Postponement, PostponementReason};
use super::selection::{database_credential, effective_url, misused_connection};
use super::{Access, AccountCheck, AccountRule};
use crate::rate_limiter::Limits;
use crate::{Binding, Tenants, Traffic};

/// Postponement of a request that has come across a change of its connection.
const CHANGE_WAIT: Duration = Duration::from_millis(50);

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
        self.obstacle(tenant, connection, destination).map(|reason| reason.to_string())
    }

    /// Like [`Self::problem`], but tells the kinds of problem apart.
    pub fn obstacle(
        &self,
        tenant: &TenantName,
        connection: ConnectionNumber,
        destination: &Destination,
    ) -> Option<PostponementReason> {
        let reason = self.resolve(None, tenant, connection, destination, Traffic::Messages).err()?.reason;
        (reason.is_problem() || reason == PostponementReason::Connecting).then_some(reason)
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
}

fn limits(destination: &Destination, binding: Option<&Binding>) -> Limits {
    let policy = &destination.access;
    let rate_limit = binding.and_then(|binding| binding.rate_limit);
    Limits { tenant: rate_limit.or(policy.rate_limit), total: policy.total_rate_limit }
}
