//! The phases that a connection passes through while flows run for it, and while its grant is revoked.
//!
//! ```text
//! consent ──▶ connecting ──▶ (no phase) ──▶ disconnecting ──▶ revoking ──▶ removed
//! ```
//!
//! A phase with nothing to do is skipped. The phase is part of the credential's document, so it changes atomically with
//! the grant. `supervisor::connections` runs the flows, and [`super::removal`] revokes.
//!
//! Each overlap of phases would do harm. Disconnect flows would unsubscribe with a new grant, a slow host could
//! subscribe after another has unsubscribed, and a late revocation could end the next grant. The children, timers and
//! messages of a disconnect flow can outlast its phase, so they end once there is a later grant. Cancelling them with
//! the phase would also stop their cleanup at other destinations.
//!
//! Invariants:
//! - The phases of a connection do not overlap. A consent is refused during one, and disconnecting waits for connecting
//!   to end.
//! - A new grant is kept only if all of its flows succeed and their results are accepted.
//! - Until then, only the runs of those flows use it.
//! - A grant that was not kept is not revoked, because that could end the grant of the account's rightful tenant.

mod trial;
mod watch;

use std::time::Duration;

use forebay_api::{ConnectionInput, ConnectionStatus, CredentialState};
use forebay_core::model::connection::{ConnectionId, Owner};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::tenant::TenantState;
use metrics::counter;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::watch::PhaseWatch;
use super::refresh::Session;
use super::revealed::{Refusal, Revealed};
use super::template::Variables;
use super::{CredentialId, Credentials, Document};
use crate::{Postponement, PostponementReason, TenantError, random_token};

/// Time after which a request asks again whether the runs of a new grant's flows have been recorded.
const RECORD_WAIT: Duration = Duration::from_millis(100);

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
    /// The owner of its runs, and of whatever they cause. `None` for a credential that is no connection's.
    pub owner: Option<Owner>,
    /// The input of its flows. The supervisor adds the webhook routes of each pack.
    pub input: ConnectionInput,
    /// Monotonic time at which this host last failed to reach the store. The supervisor's time limit for the phase
    /// starts again then, so that an outage does not make the flows fail.
    pub store_failed_at: Duration,
}

/// A phase, as it is stored.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Phase {
    pub(super) id: String,
    pub(super) runs: Option<Vec<WorkItemId>>,
    pub(super) stage: Stage,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Stage {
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
    /// Set by the conversion of format 1, whose connect flows could name the account of the grant that replaces this one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    flows_name_account: bool,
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

/// What [`Credentials::transition`] does with a document.
pub(super) enum Decision {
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
        Self { session, client_id, variables, fields, revealed, refusal, flows_name_account: false }
    }

    pub(super) fn restore(self, document: &mut Document) {
        let Self { session, client_id, variables, fields, revealed, refusal, .. } = self;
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

    pub(super) fn is_in_phase(&self, id: &str) -> bool {
        self.phase.as_ref().is_some_and(|phase| phase.id == id)
    }
}

impl Credentials {
    /// Sets the function that says whether any flow runs for a connection. Until then, none does.
    pub fn set_flow_check(&self, check: impl Fn(&CredentialId, PhaseKind) -> bool + Send + Sync + 'static) {
        *self.flow_check.write() = Box::new(check);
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
        let connection = ConnectionId { app: id.name.clone(), number: document.number.unwrap_or_default() };
        let entry = id.tenant.as_ref().and_then(|tenant| self.connection_entry(tenant, &connection));
        let is_disconnecting = phase.kind() != PhaseKind::Connecting;
        let Revealed { account, api_url, .. } = document.revealed;
        Ok(Some(PendingPhase {
            kind: phase.kind(),
            is_ending: phase.status() == ConnectionStatus::Disconnecting,
            id: phase.id,
            runs: phase.runs,
            owner: entry.map(|entry| Owner { is_disconnecting, ..entry.owner(connection.clone()) }),
            input: ConnectionInput {
                connection,
                name: id.connection.clone(),
                account,
                api_url,
                reconnected,
                revoked,
                ..ConnectionInput::new(id.name.clone())
            },
            store_failed_at: self.resources.failed_at(),
        }))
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
        let mut ended = None;
        self.transition(id, |document| {
            // This runs again after a lost compare-and-swap, and only the last attempt counts.
            ended = None;
            // Another host may have ended the phase.
            let Some(Phase { stage, .. }) = document.phase.take_if(|current| current.id == phase) else {
                return Decision::Keep;
            };
            let Stage::Connecting { previous, then_disconnect } = stage else {
                // The connection is removed even if its disconnect flows have failed.
                let error_code = outcome.as_ref().err().map(<&'static str>::from);
                ended = Some(EndedPhase { name: "disconnecting", error_code });
                return Decision::Remove;
            };
            self.end_trial(id, document, *previous, outcome.as_deref());
            let error_code = document.failure.as_ref().map(<&'static str>::from);
            ended = Some(EndedPhase { name: "connecting", error_code });
            if then_disconnect { self.begin_disconnecting(id, document) } else { Decision::Save }
        })
        .await?;
        if let Some(EndedPhase { name: phase, error_code: code }) = ended {
            if let Some(code) = code {
                tracing::warn!(app = %id.name, tenant = ?id.tenant, phase, code, "the flows of a connection failed");
            }
            counter!(ENDED_PHASES, "phase" => phase, "outcome" => code.unwrap_or("ok")).increment(1);
        }
        Ok(())
    }

    pub(super) fn new_phase(&self, stage: Stage) -> Phase {
        Phase { id: random_token(&self.env), runs: None, stage }
    }
}
