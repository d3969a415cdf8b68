//! The phases that a connection passes through while flows run for it, and while its grant is revoked.
//!
//! A *connection* is a tenant's credential for an operator's app at a provider, and its *grant* is the tokens or key
//! that the customer has given. Packs can have `on_connect` flows, which try a new grant and may register webhooks, and
//! `on_disconnect` flows, which clean up. The secrets of those webhooks are the connection's *route secrets*.
//!
//! ```text
//! consent ──▶ connecting ──▶ (no phase) ──▶ disconnecting ──▶ revoking ──▶ removed
//! ```
//!
//! A phase with nothing to do is skipped. The phase is part of the credential's document, so it changes atomically with
//! the grant and the account. `supervisor::connections` runs the flows.
//!
//! The *account* is the customer's identity at the provider, such as a Slack workspace, and only one tenant can have
//! it. A tenant's grants are numbered, and each run records one of those numbers, so that work which began for one
//! account cannot use the grant of another. A new grant is on trial until it is *kept* or *refused*.
//!
//! Invariants:
//! - Phases do not overlap. A consent is refused during one, and disconnecting waits for connecting to end.
//! - A new grant is kept only if all of its flows succeed and their results are accepted.
//! - Until then, only the runs of those flows use it.
//! - A grant that was not kept is not revoked, because that could end the grant of the account's rightful tenant.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use forebay_api::{ConnectionInput, ConnectionStatus, CredentialState};
use forebay_core::model::account::{Account, AppLink};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{CredentialName, SecretName, TenantName};
use forebay_core::model::tenant::TenantState;
use forebay_platform::env;
use forebay_store::{CancelMode, ResourceKey, ResourceOp};
use metrics::counter;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::timeout;

use super::refresh::{self, Session};
use super::revealed::{Refusal, Revealed};
use super::template::Variables;
use super::{CredentialId, Credentials, Document, oauth};
use crate::entry::Entry;
use crate::resources::{CREDENTIAL_KIND, SECRET_KIND};
use crate::secrets::remove_trial_values;
use crate::{Postponement, PostponementReason, TenantError, random_token};

/// Time for which the provider's redirect waits for the flows, and the interval at which it looks at the cache.
const CONNECT_WAIT: Duration = Duration::from_secs(5);
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time after which a request asks again whether the runs of a new grant's flows have been recorded.
const RECORD_WAIT: Duration = Duration::from_millis(100);
/// Time allowed for revoking a grant at the provider, and before that for a running refresh to end.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(5);
const REFRESH_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which a revocation is presumed abandoned.
const REVOKE_LEASE: Duration = Duration::from_secs(15);
/// Interval at which a [`PhaseWatch`] tries the credentials again that it could not decrypt.
const UNREADABLE_RETRY_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) const ENDED_PHASES: &str = "forebay_connection_phases_total";

/// Returns `true` if any flow runs for a connection in a phase of this kind.
pub(super) type FlowCheck = dyn Fn(&CredentialId, PhaseKind) -> bool + Send + Sync;

/// What a phase is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PhaseKind {
    /// The `on_connect` flows run with a new grant.
    Connecting,
    /// The `on_disconnect` flows run.
    Disconnecting,
    /// One host revokes the grant, and then removes the credential.
    Revoking,
}

/// Whether removing a connection waits for flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// The `on_disconnect` flows run first.
    Orderly,
    /// No flow is started, and those that are running are cancelled. An app is removed even if it has connections.
    Forced,
}

/// A connection's phase, with what the supervisor needs to run its flows.
#[derive(Debug, Clone)]
pub struct PendingPhase {
    /// Unique among all phases.
    pub id: String,
    /// What the phase is for.
    pub kind: PhaseKind,
    /// Whether the connection is to be removed, in this phase or right after it.
    pub is_ending: bool,
    /// The runs of its flows, once they are recorded.
    pub runs: Option<Vec<WorkItemId>>,
    /// What ties its runs, and whatever they cause, to the grant that the phase is about.
    pub link: AppLink,
    /// The input of its flows. The supervisor adds the webhook routes of each pack.
    pub input: ConnectionInput,
    /// Monotonic time at which this host last failed to reach the store. The supervisor's time limit for the phase
    /// starts again then, so that an outage does not make the flows fail.
    pub store_failed_at: Duration,
}

/// A phase, as it is stored.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Phase {
    id: String,
    runs: Option<Vec<WorkItemId>>,
    stage: Stage,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Stage {
    Connecting {
        /// The grant to restore if the new one is refused.
        previous: Box<SavedGrant>,
        /// Whether the connection has been asked to disconnect meanwhile.
        then_disconnect: bool,
    },
    Disconnecting,
    Revoking,
}

/// The part of a document that a consent replaces. The default is the lack of a grant.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct SavedGrant {
    session: Session,
    client_id: Option<String>,
    variables: Variables,
    fields: Variables,
    revealed: Revealed,
    refusal: Option<String>,
}

/// How far a consent that has not been refused has come. The name is the `status` that its link returns.
#[derive(Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Progress {
    Connected,
    Pending,
}

/// How a phase has ended, for the log and the metrics.
struct EndedPhase {
    name: &'static str,
    /// The code of the [`Refusal`], if the flows have failed.
    error_code: Option<&'static str>,
}

/// What an attempt to end a phase has found, apart from its [`Decision`].
#[derive(Default)]
struct Conclusion {
    ended: Option<EndedPhase>,
    /// The route secrets of a refused grant, which have to be deleted before the phase can end.
    secrets_to_remove: Option<Vec<SecretName>>,
}

/// What [`Credentials::transition`] does with a document.
enum Decision {
    /// Write nothing, and discard any change to the document.
    Keep,
    /// Store the changed document.
    Save,
    /// Revoke its grant and remove it.
    Remove,
}

impl Phase {
    fn kind(&self) -> PhaseKind {
        match self.stage {
            Stage::Connecting { .. } => PhaseKind::Connecting,
            Stage::Disconnecting => PhaseKind::Disconnecting,
            Stage::Revoking => PhaseKind::Revoking,
        }
    }

    /// Returns the status that the API shows.
    pub(super) fn status(&self) -> ConnectionStatus {
        match self.stage {
            Stage::Connecting { then_disconnect: false, .. } => ConnectionStatus::Connecting,
            Stage::Connecting { .. } | Stage::Disconnecting | Stage::Revoking => ConnectionStatus::Disconnecting,
        }
    }

    pub(super) fn runs(&self) -> &[WorkItemId] {
        self.runs.as_deref().unwrap_or_default()
    }
}

impl SavedGrant {
    pub(super) fn of(document: &Document) -> Self {
        let Document { session, client_id, variables, fields, revealed, refusal, .. } = document.clone();
        Self { session, client_id, variables, fields, revealed, refusal }
    }

    fn restore(self, document: &mut Document) {
        let Self { session, client_id, variables, fields, revealed, refusal } = self;
        *document =
            Document { session, client_id, variables, fields, revealed, refusal, resolved: None, ..document.clone() };
    }
}

impl Document {
    /// Fails during a phase, in which the grant must not be replaced.
    pub(super) fn check_idle(&self) -> Result<(), Refusal> {
        if self.phase.is_some() { Err(Refusal::Busy) } else { Ok(()) }
    }

    /// Fails if the grant has not been accepted yet, unless `run` is one of those that check it.
    pub(super) fn check_user(&self, run: Option<WorkItemId>) -> Result<(), Postponement> {
        let Some(Phase { stage: Stage::Connecting { .. }, runs, .. }) = &self.phase else { return Ok(()) };
        match runs {
            Some(runs) if run.is_some_and(|run| runs.contains(&run)) => Ok(()),
            Some(_) => {
                Err(Postponement { retry_in: Postponement::CONNECTING_WAIT, reason: PostponementReason::Connecting })
            }
            // The runs are not recorded yet, so no request can use the grant. The reason `Refresh` lets the tenant's
            // whole queue for the destination wait, whereas `Connecting` must let the flows' requests pass.
            None => Err(Postponement { retry_in: RECORD_WAIT, reason: PostponementReason::Refresh }),
        }
    }

    /// Stores the result of refreshing the session `id`, and returns `true` if that is the one in use.
    ///
    /// A *session* is the OAuth2 tokens of a grant. If a consent has replaced it during the refresh, the saved copy is
    /// updated instead. A refusal of the new grant would otherwise restore a refresh token that has been used up.
    pub(super) fn replace_session(&mut self, id: &str, next: &Session) -> bool {
        if self.session.id == id {
            self.session = next.clone();
            return true;
        }
        if let Some(Phase { stage: Stage::Connecting { previous, .. }, .. }) = &mut self.phase
            && previous.session.id == id
        {
            previous.session = next.clone();
        }
        false
    }

    /// Returns `true` if the connection would be without an account if its flows failed, or is without one now.
    fn has_provisional_account(&self) -> bool {
        match &self.phase {
            Some(Phase { stage: Stage::Connecting { previous, .. }, .. }) => previous.revealed.account.is_none(),
            _ => self.revealed.account.is_none(),
        }
    }

    /// Records the runs of the current phase, unless they have been recorded.
    fn record_runs(&mut self, runs: &[WorkItemId]) -> Decision {
        match &mut self.phase {
            Some(phase) if phase.runs.is_none() => {
                phase.runs = Some(runs.to_vec());
                Decision::Save
            }
            _ => Decision::Keep,
        }
    }

    /// Adds a route secret to a connection, unless it has that one.
    fn attach_route_secret(&mut self, name: &SecretName) -> Decision {
        if !self.is_connection() || self.route_secrets.contains(name) {
            return Decision::Keep;
        }
        self.route_secrets.push(name.clone());
        if let Some(account) = &mut self.account {
            // If a grant is on trial, the secret is deleted in case that grant is refused.
            account.add_trial_secret(name);
        }
        Decision::Save
    }

    fn is_in_phase(&self, id: &str) -> bool {
        self.phase.as_ref().is_some_and(|phase| phase.id == id)
    }
}

impl Credentials {
    /// Sets the function that says whether any flow runs for a connection. Until then, none does.
    pub fn set_flow_check(&self, check: impl Fn(&CredentialId, PhaseKind) -> bool + Send + Sync + 'static) {
        *self.flow_check.write() = Box::new(check);
    }

    /// Returns the watch that reports the credentials that are in a phase. A host may have only one.
    pub fn watch_phases(self: &Arc<Self>) -> PhaseWatch {
        PhaseWatch {
            credentials: Arc::clone(self),
            revision: 0,
            backlog: Vec::new(),
            unreadable: BTreeSet::new(),
            retry_at: Duration::ZERO,
        }
    }

    /// Returns the phase of a credential as of the last sync, unless its tenant is being erased.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the credential cannot be decrypted.
    pub fn pending_phase(&self, id: &CredentialId) -> Result<Option<PendingPhase>, TenantError> {
        let key = id.key();
        let tenants = self.resources.tenants();
        let state = id.tenant.as_ref().and_then(|name| tenants.get(name)).map(|tenant| tenant.state);
        if state == Some(TenantState::Deleting) {
            return Ok(None);
        }
        let Some(entry) = self.resources.get(&key) else { return Ok(None) };
        let mut document: Document = self.keyring.open(&entry)?;
        let Some(phase) = document.phase.take() else { return Ok(None) };
        // The flows are told if the grant no longer works, because it does not fit the app or has no usable token.
        let revoked = self.resolve(&key, &mut document).is_err()
            || document.state(self.env.now()) == CredentialState::NeedsAuthorization;
        // `client_id` is stored with each grant, so it shows whether there was an earlier one.
        let reconnected = matches!(&phase.stage, Stage::Connecting { previous, .. } if previous.client_id.is_some());
        let app = id.name.clone();
        let last_grant = document.account.as_ref().map_or(0, Account::last_grant);
        let link = if phase.kind() == PhaseKind::Connecting {
            // The connect flows belong to the new grant, which has not been kept yet.
            AppLink::Grant(app, last_grant)
        } else {
            let first_grant = document.account.as_ref().map_or(0, Account::first_grant);
            AppLink::Disconnection { app, first_grant, last_grant }
        };
        let Revealed { account, api_url } = document.revealed;
        Ok(Some(PendingPhase {
            kind: phase.kind(),
            is_ending: phase.status() == ConnectionStatus::Disconnecting,
            id: phase.id,
            runs: phase.runs,
            link,
            input: ConnectionInput { account, api_url, reconnected, revoked, ..ConnectionInput::new(id.name.clone()) },
            store_failed_at: self.resources.failed_at(),
        }))
    }

    /// Returns `true` if a tenant has a grant for `app` that has been accepted, and has not ended. Schedules that need
    /// the app run only then.
    ///
    /// A key that the API rejects still counts, because only a further request can show that it works again.
    pub fn is_connected(&self, tenant: &TenantName, app: &CredentialName) -> bool {
        let id = CredentialId { tenant: Some(tenant.clone()), name: app.clone() };
        // This bypasses the cache, so that the credentials of all tenants do not stay decrypted in memory.
        let Ok(document) = self.entry(&id).and_then(|entry| self.open(&entry)) else { return false };
        // A key that the tenant has set under the app's name has passed neither the check nor the flows.
        if document.is_tenant_defined && self.is_app(app) {
            return false;
        }
        document.phase.is_none() && document.state(self.env.now()) != CredentialState::NeedsAuthorization
    }

    /// Returns `true` if a connection would lose its account if its flows failed, or has just lost it.
    ///
    /// Intake does not give the account's webhooks to the tenant meanwhile, because they may not be its own.
    pub fn is_account_provisional(&self, id: &CredentialId) -> bool {
        let Some(entry) = self.resources.get(&id.key()) else { return true };
        match self.active(&entry) {
            Ok(active) => active.document.has_provisional_account(),
            // A connection without a grant cannot be loaded for use.
            Err(_) => self.keyring.open::<Document>(&entry).is_ok_and(|document| document.has_provisional_account()),
        }
    }

    /// Records the runs of a phase, unless another host has. Returns `false` if the phase is over.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the credential cannot be decrypted. After [`TenantError::Store`], the change may
    /// have been stored anyway.
    pub async fn record_runs(&self, id: &CredentialId, phase: &str, runs: &[WorkItemId]) -> Result<bool, TenantError> {
        let mut is_current = false;
        let exists = self
            .transition(id, |document| {
                is_current = document.is_in_phase(phase);
                if is_current { document.record_runs(runs) } else { Decision::Keep }
            })
            .await?;
        Ok(exists && is_current)
    }

    /// Ends a phase whose runs have ended, given their results or the description of a failure. Safe to repeat.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the credential cannot be decrypted. After [`TenantError::Store`], the change may
    /// have been stored anyway.
    pub async fn end_phase(
        &self,
        id: &CredentialId,
        phase: &str,
        results: Result<Vec<Value>, String>,
    ) -> Result<(), TenantError> {
        let outcome = results.map_err(Refusal::FlowFailed);
        match self.conclude(id, phase, outcome.as_deref()).await {
            // The store has found that another tenant has the account, so the phase ends with a refusal instead.
            Err(TenantError::Taken) => self.conclude(id, phase, Err(&Refusal::AccountTaken)).await,
            result => result,
        }
    }

    async fn conclude(
        &self,
        id: &CredentialId,
        phase: &str,
        outcome: Result<&[Value], &Refusal>,
    ) -> Result<(), TenantError> {
        // The route secrets that a refused grant has added are deleted before the phase ends. Otherwise, a crash in
        // between would leave them valid for the next account.
        let mut removed = None;
        while let Some(secrets) = self.try_conclude(id, phase, outcome, removed.as_deref()).await? {
            self.remove_route_secrets(&id.key(), secrets.clone()).await?;
            if let Some(tenant) = &id.tenant {
                remove_trial_values(&self.resources, &self.keyring, tenant, phase).await?;
            }
            removed = Some(secrets);
        }
        Ok(())
    }

    /// Ends a phase, unless that refuses a grant whose route secrets have not been `removed`. Then it returns those.
    async fn try_conclude(
        &self,
        id: &CredentialId,
        phase: &str,
        outcome: Result<&[Value], &Refusal>,
        removed: Option<&[SecretName]>,
    ) -> Result<Option<Vec<SecretName>>, TenantError> {
        let mut conclusion = Conclusion::default();
        self.transition(id, |document| {
            // This runs again after a lost compare-and-swap, and only the last attempt counts.
            conclusion = Conclusion::default();
            self.decide_end(id, document, phase, outcome, removed, &mut conclusion)
        })
        .await?;
        if let Some(EndedPhase { name: phase, error_code: code }) = conclusion.ended {
            if let Some(code) = code {
                tracing::warn!(app = %id.name, tenant = ?id.tenant, phase, code, "the flows of a connection failed");
            }
            let outcome = code.unwrap_or("ok");
            counter!(ENDED_PHASES, "phase" => phase, "outcome" => outcome).increment(1);
        }
        Ok(conclusion.secrets_to_remove)
    }

    /// Applies the `outcome` of the flows of `phase` to a document, and notes in `conclusion` what has happened.
    fn decide_end(
        &self,
        id: &CredentialId,
        document: &mut Document,
        phase: &str,
        outcome: Result<&[Value], &Refusal>,
        removed: Option<&[SecretName]>,
        conclusion: &mut Conclusion,
    ) -> Decision {
        let Some(Phase { stage, .. }) = document.phase.take_if(|current| current.id == phase) else {
            // Another host has ended the phase.
            return Decision::Keep;
        };
        let Stage::Connecting { previous, then_disconnect } = stage else {
            // The connection is removed even if its disconnect flows have failed.
            let error_code = outcome.err().map(<&'static str>::from);
            conclusion.ended = Some(EndedPhase { name: "disconnecting", error_code });
            return Decision::Remove;
        };
        let failure = match outcome {
            Ok(results) => self.accept(id, document, &previous, results).err(),
            Err(refusal) => Some(refusal.clone()),
        };
        document.failure = failure;
        if document.failure.is_some() {
            let secrets = document.account.as_ref().map_or(&[][..], Account::trial_secrets);
            if Some(secrets) != removed {
                conclusion.secrets_to_remove = Some(secrets.to_vec());
                return Decision::Keep;
            }
            document.route_secrets.retain(|name| !secrets.contains(name));
            previous.restore(document);
            document.refuse_grant();
        } else {
            document.keep_grant(id.name.as_str());
        }
        let error_code = document.failure.as_ref().map(<&'static str>::from);
        conclusion.ended = Some(EndedPhase { name: "connecting", error_code });
        if then_disconnect { self.begin_disconnecting(id, document) } else { Decision::Save }
    }

    /// Checks the account and API URL that the connect flows have returned, and adds them to the document.
    fn accept(
        &self,
        id: &CredentialId,
        document: &mut Document,
        previous: &SavedGrant,
        results: &[Value],
    ) -> Result<(), Refusal> {
        let revealed = Revealed {
            account: agreed(results, "account").map_err(Refusal::InvalidAccount)?,
            api_url: agreed(results, "api_url").map_err(Refusal::InvalidApiUrl)?,
        };
        // Some providers issue a refresh token only at the first consent. Now that the flows have shown that the
        // account is the same, the earlier token can be kept if the new grant has none.
        if revealed.account.is_some() && revealed.account == previous.revealed.account && !previous.session.is_revoked {
            let token = &mut document.session.refresh_token;
            *token = token.take().or_else(|| previous.session.refresh_token.clone());
        }
        let (app, _) = self.app(id.name.as_str()).map_err(|error| Refusal::FlowFailed(error.to_string()))?;
        self.reveal(&id.key(), app.keys(), document, revealed)
    }

    /// Makes a connection that has just been given a grant run its flows, if it has any. It must be idle.
    pub(super) fn begin_connecting(&self, id: &CredentialId, document: &mut Document, previous: SavedGrant) {
        if document.is_connection() && (self.flow_check.read())(id, PhaseKind::Connecting) {
            // If the app's client ID has changed, the earlier grant no longer works and its account has been released,
            // so there is nothing to restore.
            let previous = if previous.client_id == document.client_id { previous } else { SavedGrant::default() };
            let stage = Stage::Connecting { previous: Box::new(previous), then_disconnect: false };
            document.phase = Some(self.new_phase(stage));
        } else {
            document.keep_grant(id.name.as_str());
        }
    }

    /// Waits a few seconds for a connection to finish connecting. This host's own changes reach its cache at once.
    pub(super) async fn wait_until_connected(&self, id: &CredentialId) -> Result<Progress, Refusal> {
        timeout(CONNECT_WAIT, self.poll_connecting(id)).await.unwrap_or(Ok(Progress::Pending))
    }

    /// Polls the cache until the connection is no longer connecting. If it is gone or is disconnecting, there is no
    /// result to report, so it counts as pending.
    async fn poll_connecting(&self, id: &CredentialId) -> Result<Progress, Refusal> {
        loop {
            let Ok(document) = self.entry(id).and_then(|entry| self.keyring.open::<Document>(&entry)) else {
                return Ok(Progress::Pending);
            };
            match document.phase.map(|phase| phase.status()) {
                None => return document.failure.map_or(Ok(Progress::Connected), Err),
                Some(ConnectionStatus::Connecting) => env::sleep(CONNECT_POLL_INTERVAL).await,
                Some(_) => return Ok(Progress::Pending),
            }
        }
    }

    /// Removes a credential, and revokes its grant. A connection that has flows to run only starts to disconnect.
    ///
    /// # Errors
    ///
    /// [`TenantError::NotFound`] if there is no such credential, and [`TenantError::Conflict`] for the orderly removal
    /// of an app that has connections. After [`TenantError::Store`], the removal may have begun anyway. A provider's
    /// failure to revoke the grant is not an error.
    pub async fn remove(&self, id: &CredentialId, removal: Removal) -> Result<(), TenantError> {
        self.resources.sync().await?;
        // Without its plaintext, a credential can be neither used by flows nor revoked, so it is just deleted.
        if self.keyring.open::<Document>(&*self.entry(id)?).is_err() {
            return self.resources.purge(&id.key()).await;
        }
        if removal == Removal::Orderly && id.tenant.is_none() && self.is_app(&id.name) && self.has_connections(&id.name)
        {
            let message = format!("app `{}` has connections: disconnect them first, or force its removal", id.name);
            return Err(TenantError::Conflict(message));
        }
        self.transition(id, |document| self.begin_removal(id, document, removal)).await.map(drop)
    }

    /// Decides how a removal starts, which depends on the phase that the credential is in.
    fn begin_removal(&self, id: &CredentialId, document: &mut Document, removal: Removal) -> Decision {
        match (document.phase.as_mut().map(|phase| &mut phase.stage), removal) {
            (None, Removal::Orderly) => self.begin_disconnecting(id, document),
            (Some(Stage::Connecting { then_disconnect, .. }), Removal::Orderly) => {
                *then_disconnect = true;
                Decision::Save
            }
            (Some(Stage::Connecting { previous, .. }), Removal::Forced) => {
                // The new grant has not been kept, so it is the previous one that gets revoked.
                std::mem::take(previous).restore(document);
                document.refuse_grant();
                Decision::Remove
            }
            (Some(Stage::Disconnecting), Removal::Orderly) | (Some(Stage::Revoking), _) => Decision::Keep,
            (None | Some(Stage::Disconnecting), Removal::Forced) => Decision::Remove,
        }
    }

    fn begin_disconnecting(&self, id: &CredentialId, document: &mut Document) -> Decision {
        let has_connected = document.is_connection() && document.client_id.is_some();
        if has_connected && (self.flow_check.read())(id, PhaseKind::Disconnecting) {
            document.phase = Some(self.new_phase(Stage::Disconnecting));
            return Decision::Save;
        }
        Decision::Remove
    }

    /// Takes over from a host that has not finished revoking a grant in time.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the credential cannot be decrypted. After [`TenantError::Store`], the grant may
    /// have been revoked anyway.
    pub async fn resume_revoking(&self, id: &CredentialId) -> Result<(), TenantError> {
        if !self.is_abandoned(id) {
            return Ok(());
        }
        // The check is repeated on the latest version, in case another host has just taken over.
        self.transition(id, |document| match &document.phase {
            Some(Phase { stage: Stage::Revoking, .. }) if self.is_abandoned(id) => Decision::Remove,
            _ => Decision::Keep,
        })
        .await
        .map(drop)
    }

    /// Returns `true` if the credential has not changed for [`REVOKE_LEASE`].
    fn is_abandoned(&self, id: &CredentialId) -> bool {
        self.entry(id).is_ok_and(|entry| self.resources.unchanged_for(&entry) >= REVOKE_LEASE)
    }

    /// Atomically applies `decide` to the latest version of a credential. Returns `false` if there is none.
    ///
    /// Some providers revoke all grants of a customer at once, so a late revocation could end the next one. Therefore
    /// a removal first stores [`Stage::Revoking`]. Only the host that has stored it revokes the grant, and no new
    /// consent is accepted until that host has finished.
    async fn transition(
        &self,
        id: &CredentialId,
        mut decide: impl FnMut(&mut Document) -> Decision,
    ) -> Result<bool, TenantError> {
        let key = id.key();
        let mut exists = false;
        let mut marked = None;
        let apply = |entry: Option<&Entry>| {
            // This runs again after a lost compare-and-swap, and only the last attempt counts.
            exists = entry.is_some();
            marked = None;
            let Some(entry) = entry else { return Ok(None) };
            let mut document: Document = self.keyring.open(entry)?;
            match decide(&mut document) {
                Decision::Keep => return Ok(None),
                Decision::Save => {}
                Decision::Remove => {
                    let runs = document.phase.take().and_then(|phase| phase.runs);
                    // `Stage::Revoking` is skipped if there is no run to cancel, no secret to delete and no token to
                    // revoke.
                    let needs_cleanup = runs.is_some() || !document.route_secrets.is_empty();
                    if !needs_cleanup && !self.prepare_revocation(&key, &mut document) {
                        return Ok(Some(ResourceOp::Purge));
                    }
                    document.phase = Some(Phase { runs, ..self.new_phase(Stage::Revoking) });
                    marked = Some(document.clone());
                }
            }
            self.seal(&key, &document).map(Some)
        };
        self.resources.update(&key, apply).await?;
        // An operator's *hold* stops all outgoing work, for example after the database has been restored. The
        // credential then stays in `Stage::Revoking`, and `resume_revoking` continues after the release.
        if let Some(document) = marked
            && !self.resources.tenants().is_on_hold()
        {
            self.revoke_and_purge(&key, document).await?;
        }
        Ok(exists)
    }

    /// Resolves the document, and returns `true` if it has tokens and a way to revoke them.
    fn prepare_revocation(&self, key: &ResourceKey, document: &mut Document) -> bool {
        (document.session.refresh_token.is_some() || document.session.access_token.is_some())
            && self.resolve(key, document).is_ok()
            && document.oauth2().is_some_and(|client| client.revoke_url.is_some())
    }

    /// Cancels the runs of a credential in [`Stage::Revoking`], deletes its route secrets, revokes its grant at the
    /// provider, and finally deletes the credential.
    async fn revoke_and_purge(&self, key: &ResourceKey, mut document: Document) -> Result<(), TenantError> {
        let Some(Phase { id, runs, .. }) = document.phase.take() else { return Ok(()) };
        if let Some(runs) = runs {
            self.resources.store.runs().cancel(runs, CancelMode::Force, self.env.now()).await?;
        }
        self.remove_route_secrets(key, document.route_secrets.clone()).await?;
        if document.session.phase == refresh::Phase::Refreshing
            && let Ok(Some(session)) = timeout(REVOKE_TIMEOUT, self.refreshed_session(key, &id)).await
        {
            document.session = session;
        }
        if self.prepare_revocation(key, &mut document)
            && let Some(client) = document.oauth2()
        {
            let access = document.session.access_token.as_ref().map(|token| token.value.as_str());
            let refresh = document.session.refresh_token.as_deref();
            let revocation = oauth::revoke(self.caller(key, &document), client, access, refresh);
            let error = match timeout(REVOKE_TIMEOUT, revocation).await {
                Ok(result) => result.err().map(|error| error.to_string()),
                Err(_) => Some("the provider did not respond in time".to_owned()),
            };
            if let Some(error) = &error {
                tracing::warn!(name = key.name, tenant = ?key.tenant, error, "failed to revoke a grant");
            }
            let outcome = if error.is_some() { "failed" } else { "ok" };
            counter!(ENDED_PHASES, "phase" => "revoking", "outcome" => outcome).increment(1);
        }
        self.resources
            .update(key, |entry| {
                let Some(entry) = entry else { return Ok(None) };
                let current: Document = self.keyring.open(entry)?;
                // If another host has taken over meanwhile, the phase has another ID, and that host deletes it.
                Ok(if current.is_in_phase(&id) { Some(ResourceOp::Purge) } else { None })
            })
            .await
    }

    /// Makes a route's secret end with the credential `id`, if that is a connection. Returns the ID of its phase
    /// if it is trying out a grant that may be another account's.
    ///
    /// # Errors
    ///
    /// Fails if the store does.
    pub async fn attach_route_secret(
        &self,
        id: &CredentialId,
        name: &SecretName,
    ) -> Result<Option<String>, TenantError> {
        let mut trial = None;
        self.transition(id, |document| {
            // The transition may be repeated with a newer document, so this is set every time.
            trial = if document.account.as_ref().is_some_and(Account::has_provisional_grant) {
                document.phase.as_ref().map(|phase| phase.id.clone())
            } else {
                None
            };
            document.attach_route_secret(name)
        })
        .await?;
        Ok(trial)
    }

    /// Deletes the route secrets `names`, except those that another connection of the tenant also has. The disconnected
    /// account knows these secrets, and could otherwise send webhooks in the name of the next account.
    async fn remove_route_secrets(&self, key: &ResourceKey, mut names: Vec<SecretName>) -> Result<(), TenantError> {
        let Some(tenant) = &key.tenant else { return Ok(()) };
        for entry in self.resources.list_in(CREDENTIAL_KIND, tenant) {
            if entry.resource.key != *key
                && let Ok(other) = self.keyring.open::<Document>(&entry)
            {
                names.retain(|name| !other.route_secrets.contains(name));
            }
        }
        for name in names {
            let secret = ResourceKey::new(SECRET_KIND, Some(tenant), name.as_str());
            self.resources.update(&secret, |entry| Ok(entry.map(|_| ResourceOp::Purge))).await?;
        }
        Ok(())
    }

    /// Waits for the refresh that is running during `phase`, because it may replace the token that is to be revoked.
    async fn refreshed_session(&self, key: &ResourceKey, phase: &str) -> Option<Session> {
        loop {
            self.resources.sync().await.ok()?;
            let document = self.keyring.open::<Document>(&*self.resources.get(key)?).ok()?;
            if document.session.phase != refresh::Phase::Refreshing {
                return document.is_in_phase(phase).then_some(document.session);
            }
            env::sleep(REFRESH_POLL_INTERVAL).await;
        }
    }

    fn new_phase(&self, stage: Stage) -> Phase {
        Phase { id: random_token(&self.env), runs: None, stage }
    }
}

/// Returns the value of `key` on which the flows' results agree, if any has one. Providers often use integers as IDs.
///
/// The error is the text of a [`Refusal`], which is stored, and follows "the account" or "the API URL".
fn agreed(results: &[Value], key: &str) -> Result<Option<String>, String> {
    let mut values = BTreeSet::new();
    for value in results.iter().filter_map(|result| result.get(key)) {
        let text = match value {
            Value::Null => continue,
            Value::String(text) => text.clone(),
            Value::Number(number) if !number.is_f64() => number.to_string(),
            _ => return Err("that a flow returns must be a string or an integer".to_owned()),
        };
        values.insert(text);
    }
    if values.len() > 1 {
        return Err("differs between the flows of two packs".to_owned());
    }
    Ok(values.pop_first())
}

/// Reports the credentials that are in a phase. It decrypts each version of a credential once, and keeps none.
pub struct PhaseWatch {
    credentials: Arc<Credentials>,
    /// The position up to which the cache's log of changed credentials has been read.
    revision: u64,
    /// The credentials that have changed, and have not been looked at yet.
    backlog: Vec<ResourceKey>,
    /// The credentials that could not be decrypted. The operator may add their key without changing them.
    unreadable: BTreeSet<ResourceKey>,
    /// The monotonic time at which `unreadable` is tried again.
    retry_at: Duration,
}

impl PhaseWatch {
    /// Waits for a credential that has changed and is in a phase. Cancel safe.
    pub async fn next(&mut self) -> CredentialId {
        loop {
            tokio::task::yield_now().await;
            let Some(key) = self.backlog.pop() else {
                self.refill().await;
                continue;
            };
            let Ok(name) = key.name.parse() else { continue };
            let id = CredentialId { tenant: key.tenant.clone(), name };
            match self.credentials.pending_phase(&id) {
                Ok(Some(_)) => return id,
                Ok(None) => {}
                Err(_) => _ = self.unreadable.insert(key),
            }
        }
    }

    async fn refill(&mut self) {
        let resources = &self.credentials.resources;
        let all = || resources.list(CREDENTIAL_KIND).iter().map(|entry| entry.resource.key.clone()).collect();
        // If the log of changes no longer reaches back to `revision`, every credential has to be looked at.
        self.backlog = resources.changed_credentials(&mut self.revision).unwrap_or_else(all);
        let now = self.credentials.env.clock.monotonic();
        if now >= self.retry_at {
            self.backlog.extend(std::mem::take(&mut self.unreadable));
            self.retry_at = now + UNREADABLE_RETRY_INTERVAL;
        }
        if self.backlog.is_empty() {
            _ = timeout(UNREADABLE_RETRY_INTERVAL, resources.credential_changed.notified()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::wakeups::{Sleeper, without_timers};
    use forebay_store::testing::Fixture;
    use serde_json::json;

    use crate::{Author, Change, CredentialId};

    #[tokio::test]
    async fn changed_credential_wakes_the_watch() {
        let fixture = Fixture::new().await;
        let host = crate::testing::tenants(&fixture.store, fixture.directory.path(), &fixture.env).await;
        let id = CredentialId { tenant: None, name: "api".parse().unwrap() };
        let spec = serde_json::from_value(json!({"type": "bearer", "token": "a-long-secret-token"})).unwrap();
        let mut watch = host.credentials.watch_phases();
        tokio::time::pause();
        let refill = Sleeper::new(watch.refill());
        without_timers(async {
            host.credentials.submit(&id, Change::Replace(&spec), Author::Operator { force: false }).await.unwrap();
            host.resources.sync().await.unwrap();
        })
        .await;
        refill.finish();
    }
}
