//! Adapters, which perform a delivery attempt for one kind of destination.
//!
//! An adapter only returns the result. It records nothing and is unaware of lanes.
//!
//! An `Aborted` result means that nothing was sent, and costs the message none of its retries.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination::{DEFAULT_DEADLINE, Destination};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{SecretName, TenantName};
use forebay_core::model::step::Registration;
use forebay_platform::secrets::{Secret, SecretError, Secrets};
use forebay_store::Payload;
use forebay_tenants::{Access, AccountCheck, Postponement, TenantError, Tenants, Traffic};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::attempt_result::{AttemptReport, AttemptResult};
use super::http::{HttpAdapter, timeout_of};
use super::message::ClaimedMessage;
use super::permits::ConnectionPermit;
use super::registration::Registrar;
use super::send_deadline::SendDeadline;
use super::sign::{InvalidSecret, Signer};

/// The error of a write that was stored as exactly-once, while its destination cannot keep that promise.
pub const CAPABILITY_LOST: &str =
    "the write must apply exactly once, but the destination no longer keeps receipts: restore its `receipt_days`";

/// Delivers messages to one destination.
pub(super) trait Adapter: Send + Sync {
    /// Returns `true` if attempts need the message's payload.
    fn needs_payload(&self) -> bool;

    /// Obtains the credential and rate limit capacity for one attempt, before it is admitted.
    ///
    /// `run` is the run whose step the message is, if that has been looked up. It matters while a tenant is connecting
    /// an account, because only the runs that check the new credential may use it until they have ended.
    fn try_access(&self, _message: &ClaimedMessage, _run: Option<WorkItemId>) -> Result<Access, Postponement> {
        Ok(Access::default())
    }

    /// Returns the adapter itself, if it is that of an HTTP destination.
    fn as_http(&self) -> Option<&HttpDestination> {
        None
    }

    /// See [`Tenants::early_check`].
    fn early_check(&self, _message: &ClaimedMessage) -> Option<AccountCheck> {
        None
    }

    /// Returns the time within which an attempt with this payload must be answered.
    fn timeout(&self, _payload: Option<&Payload>) -> Duration {
        DEFAULT_DEADLINE
    }

    /// Returns `true` if the destination keeps receipts.
    fn keeps_receipts(&self) -> bool {
        false
    }

    /// Makes one attempt to deliver an admitted message. Must not start sending after `send_deadline`.
    ///
    /// `payload` is `None` if the adapter does not need it or it could not be loaded. A claim has a `connection` if
    /// its destination limits them.
    fn attempt<'a>(
        &'a self,
        message: &'a ClaimedMessage,
        access: &'a Access,
        connection: Option<ConnectionPermit>,
        payload: Option<Payload>,
        send_deadline: &'a SendDeadline,
    ) -> BoxFuture<'a, AttemptReport>;

    /// Returns the fingerprint of the credential that the tenant's next attempt would use, if that is known.
    ///
    /// A *fingerprint* is a keyed hash of how a request is authenticated. A rejected message stores it, and is retried
    /// without waiting for its backoff once the fingerprint has changed.
    fn next_fingerprint(&self, _tenant: &TenantName, _connection: ConnectionNumber) -> Option<u64> {
        None
    }

    /// Returns the local configuration problem, such as a missing secret, that prevents all attempts for the tenant.
    fn config_error(&self, _tenant: &TenantName, _connection: ConnectionNumber) -> Option<String> {
        None
    }
}

/// Adapter for one HTTP destination.
pub(super) struct HttpDestination {
    pub(super) http: Arc<HttpAdapter>,
    pub(super) secrets: Secrets,
    pub(super) tenants: Tenants,
    pub(super) destination: Arc<Destination>,
}

impl Adapter for HttpDestination {
    fn needs_payload(&self) -> bool {
        true
    }

    fn try_access(&self, message: &ClaimedMessage, run: Option<WorkItemId>) -> Result<Access, Postponement> {
        let tenant = &message.tenant;
        // Large bodies go through the object store, so a tenant's requests are postponed while it has its share of a
        // busy one. This comes first, because access counts against the rate limit.
        if let Some(blobs) = &self.http.blobs {
            blobs.load.admit(tenant, &self.destination.name).inspect_err(Postponement::count)?;
        }
        self.tenants.try_access(run, tenant, message.connection, &self.destination, Traffic::Messages)
    }

    fn as_http(&self) -> Option<&HttpDestination> {
        Some(self)
    }

    fn early_check(&self, message: &ClaimedMessage) -> Option<AccountCheck> {
        self.tenants.early_check(&message.tenant, message.connection, &self.destination)
    }

    fn timeout(&self, payload: Option<&Payload>) -> Duration {
        payload.map_or(self.destination.deadline, |payload| timeout_of(payload, &self.destination))
    }

    fn attempt<'a>(
        &'a self,
        message: &'a ClaimedMessage,
        access: &'a Access,
        _: Option<ConnectionPermit>,
        payload: Option<Payload>,
        send_deadline: &'a SendDeadline,
    ) -> BoxFuture<'a, AttemptReport> {
        let Self { http, tenants, destination, .. } = self;
        let tenant = &message.tenant;
        async move {
            let Some(payload) = payload else {
                return AttemptResult::Aborted("failed to load the message body".to_owned()).into();
            };
            if let Err(error) = access.check_account(&payload.accounts) {
                return AttemptReport::for_wrong_account(error, &payload);
            }
            // A message that a tenant has sent to a shared destination with its own token is deliverable only while the
            // tenant has a binding for that destination. Without one, the call below fails the message for
            // good, so that decision must not rest on a stale copy.
            if !access.is_bound()
                && payload.headers.iter().any(|header| header.name == Access::REQUIRES_BINDING)
                && !Box::pin(tenants.confirm_unbound(tenant, &destination.name)).await
            {
                return AttemptResult::Aborted("this host had not loaded the tenant's binding yet".to_owned()).into();
            }
            // Notes which credential was rejected, so that replacing it retries the message early.
            let marked = move |mut report: AttemptReport, secrets: &[Secret]| {
                if report.may_blame_credential(access) {
                    report.rejected_with =
                        tenants.fingerprint(tenant, message.connection, destination, access, secrets);
                }
                report
            };
            let secrets = match self.secrets_for(tenant, access) {
                Ok(secrets) => secrets,
                // Never fall back to sending unsigned.
                Err(error) => return marked(AttemptResult::Misconfigured(error.to_string()).into(), &[]),
            };
            // A tenant must not sign with an operator's secret just by naming it in its own destination. An
            // operator may have stored one under that name since access was granted, so this is checked again.
            if let Err(hold) = tenants.check_signing_secret(destination) {
                return AttemptResult::Aborted(hold.reason.to_string()).into();
            }
            let Some(registration) = payload.step.as_ref().and_then(|call| call.options.registers.clone()) else {
                let report = http.call(destination, tenant, access, &secrets, payload, send_deadline).await;
                return marked(report, &secrets);
            };
            // This step subscribes one of the host's webhook routes at a provider, and its flow must not see the
            // route's secret. The registrar puts the secret into the request, or takes it out of the response.
            // The future is boxed, so that other attempts do not carry its state.
            let report = Box::pin(async {
                let mut access = access.clone();
                let mut payload = payload;
                let prepared = async {
                    let Registration { secret, pointer, expects_handshake } = *registration;
                    let secret =
                        tenants.begin_registration(tenant, access.connection(), &secret, &destination.name).await?;
                    let mut registrar = Registrar { tenants, secret, pointer, window: None };
                    registrar.prepare(&mut payload, &mut access).await?;
                    if expects_handshake {
                        registrar.window = Some(tenants.open_handshake(&registrar.secret).await?);
                    }
                    Ok::<_, TenantError>(registrar)
                };
                let registrar = match prepared.await {
                    Ok(registrar) => registrar,
                    Err(error) => {
                        let reason = format!("the route has no secret: {error}");
                        return AttemptReport::waiting(reason, payload.failed_attempts);
                    }
                };
                registrar
                    .conclude(http.call(destination, tenant, &access, &secrets, payload, send_deadline).await)
                    .await
            })
            .await;
            marked(report, &secrets)
        }
        .boxed()
    }

    fn next_fingerprint(&self, tenant: &TenantName, connection: ConnectionNumber) -> Option<u64> {
        let secrets = signing_secrets(&self.destination, tenant, self.receiver(tenant), &self.secrets).ok()?;
        self.tenants.next_fingerprint(tenant, connection, &self.destination, &secrets)
    }

    fn config_error(&self, tenant: &TenantName, connection: ConnectionNumber) -> Option<String> {
        self.tenants.problem(tenant, connection, &self.destination).or_else(|| {
            let checked = check_secret_for(&self.destination, tenant, self.receiver(tenant), &self.secrets);
            checked.err().map(|error| error.to_string())
        })
    }
}

impl HttpDestination {
    /// Returns the secrets that sign a request with this `access`.
    pub(super) fn secrets_for(&self, tenant: &TenantName, access: &Access) -> Result<Arc<[Secret]>, SecretError> {
        let receiver = if access.has_bound_url() { Receiver::Bound } else { Receiver::Configured };
        signing_secrets(&self.destination, tenant, receiver, &self.secrets)
    }

    fn receiver(&self, tenant: &TenantName) -> Receiver {
        match self.tenants.resources().binding(tenant, &self.destination.name) {
            Ok(Some(binding)) if binding.url.is_some() => Receiver::Bound,
            Ok(_) | Err(_) => Receiver::Configured,
        }
    }
}

/// The server that verifies the signatures of a tenant's requests.
#[derive(Clone, Copy)]
enum Receiver {
    /// The one at the destination's URL.
    Configured,
    /// The tenant's own, which its binding names.
    Bound,
}

/// Returns the secrets that sign the requests of `tenant`. There are none if the destination names no secret.
fn signing_secrets(
    destination: &Destination,
    tenant: &TenantName,
    receiver: Receiver,
    secrets: &Secrets,
) -> Result<Arc<[Secret]>, SecretError> {
    let Some(name) = destination.signing_secret() else { return Ok(Arc::default()) };
    match receiver {
        // An *owned* destination is one that belongs to a tenant. The tenant chooses the secret's name, so only secrets
        // that are stored for it count, and not the operator's files.
        _ if destination.name.is_owned() => secrets.get_stored(tenant, name),
        // Whoever can verify a signature can also forge one, so this server must not need the secret of other tenants.
        Receiver::Bound => secrets.get_own(tenant, name),
        Receiver::Configured => secrets.get(tenant, name),
    }
}

/// The reason why a tenant's requests to a destination cannot be signed.
#[derive(Debug, thiserror::Error)]
pub enum SigningSecretError {
    /// The secret is missing or unreadable.
    #[error(transparent)]
    Lookup(#[from] SecretError),
    /// The secret is not a valid signing key.
    #[error("secret `{name}` for tenant `{tenant}`: {}", InvalidSecret)]
    Invalid {
        /// Name of the secret.
        name: SecretName,
        /// The tenant for which it was looked up.
        tenant: TenantName,
    },
}

/// Checks that `tenant` has a valid signing secret for `destination`, if the destination requires one.
///
/// # Errors
///
/// Fails if the secret is missing, unreadable or not a valid signing key.
pub fn check_secret(
    destination: &Destination,
    tenant: &TenantName,
    secrets: &Secrets,
) -> Result<(), SigningSecretError> {
    check_secret_for(destination, tenant, Receiver::Configured, secrets)
}

fn check_secret_for(
    destination: &Destination,
    tenant: &TenantName,
    receiver: Receiver,
    secrets: &Secrets,
) -> Result<(), SigningSecretError> {
    let Some(name) = destination.signing_secret() else { return Ok(()) };
    let keys = signing_secrets(destination, tenant, receiver, secrets)?;
    match Signer::new(&keys, "", 0) {
        Ok(_) => Ok(()),
        Err(InvalidSecret) => Err(SigningSecretError::Invalid { name: name.clone(), tenant: tenant.clone() }),
    }
}

/// Adapter for timers, which are stored as messages so that they can be delayed, paused and cancelled like any other. A
/// timer either ends a flow's wait, or is an *action*, which starts a new run when it is due.
///
/// It performs no I/O. The transaction that records the result also queues the action's run, or ends the step whose
/// timer this is, so the outcome is never uncertain.
pub(super) struct TimerAdapter;

impl Adapter for TimerAdapter {
    fn needs_payload(&self) -> bool {
        false
    }

    fn attempt<'a>(
        &'a self,
        message: &'a ClaimedMessage,
        _: &'a Access,
        _: Option<ConnectionPermit>,
        _: Option<Payload>,
        _: &'a SendDeadline,
    ) -> BoxFuture<'a, AttemptReport> {
        let is_timer = message.destination.is_timer();
        let result = if is_timer {
            AttemptResult::HandedOff
        } else {
            AttemptResult::Aborted("message is not a timer".to_owned())
        };
        async move { result.into() }.boxed()
    }
}
