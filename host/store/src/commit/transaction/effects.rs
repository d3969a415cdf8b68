//! The work that a transaction has yet to do for runs that affect each other, such as delivering a signal, starting a
//! child or telling a parent that its child has ended.
//!
//! Requests only record such *effects* here. `flows::runs` carries them out afterwards, for the whole group at once.
//! One kind is a *wind-down*: ending the steps that are still outstanding when their run ends or is cancelled.

use std::collections::{BTreeMap, HashMap};

use forebay_core::model::account::AccountStamp;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::journal::Effect;
use forebay_core::model::names::{CredentialName, SignalName, TenantName};
use forebay_core::model::source_rules::WhenRunning;
use forebay_core::model::time::Timestamp;
use forebay_sql::row::Column;
use forebay_sql::{SqlError, Value, columns, corrupt, query};
use strum::FromRepr;

use super::Transaction;
use crate::SignalReceiver;

pub(crate) const LAST_STEPS: &str = "
    SELECT :id AS id, (SELECT {max}(number) FROM step WHERE work_item_id = :id) AS last_step FROM {batch}";

/// The work that a transaction's requests leave to `runs`.
#[derive(Default)]
pub(crate) struct Effects {
    /// The effects of steps, each with its locked run.
    pub(crate) steps: Vec<(WorkItemId, Effect)>,
    /// For each run that has a step on its pack's stored records, the apps that the pack uses. The step is refused if
    /// the tenant has since replaced the account under which the run began.
    pub(crate) pack_apps: HashMap<WorkItemId, Vec<CredentialName>>,
    /// The new runs that have a `collect` or `when_running`, by ordinal.
    pub(crate) arrivals: BTreeMap<i64, WhenRunning>,
    /// Signals whose Events have been inserted.
    pub(crate) signals: Vec<NewSignal>,
    /// Locked runs that have just ended, and that may have a parent or outstanding steps.
    pub(crate) ended: Vec<(WorkItemId, Ending)>,
    /// Runs whose outstanding steps must be ended.
    pub(crate) wind_downs: Vec<WindDown>,
    /// The number of steps that the transaction has copied into the journals of an operator's new replays, which
    /// inherit the steps of the runs that they repeat. Beyond a limit, the copying is left to later transactions.
    pub(crate) copied_steps: u32,
    /// The size of those steps.
    pub(crate) copied_bytes: u64,
    /// The latest time of the requests that added to this. `None` if there is nothing to do.
    now: Option<Timestamp>,
}

/// A signal whose Event is stored, but which has yet to be queued and matched with a wait.
pub(crate) struct NewSignal {
    pub(crate) event_id: EventId,
    pub(crate) ordinal: i64,
    pub(crate) name: SignalName,
    pub(crate) tenant: TenantName,
    /// A digest of the tenant, pack, name and key. The signal can end a wait that has the same address.
    pub(crate) address: [u8; 32],
    pub(crate) sent_by: Option<WorkItemId>,
    pub(crate) receiver: Option<SignalReceiver>,
    /// Its owner decides which runs hear it.
    pub(crate) accounts: AccountStamp,
}

/// Why a run no longer needs its outstanding steps. The order of the variants is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, FromRepr)]
pub(crate) enum Ending {
    /// Its flow has aborted one request, and goes on. That request is the step just before [`WindDown::end_step`].
    Aborted,
    /// Its flow has returned or failed, so it has no outstanding request. Its children go on.
    Finished,
    /// An operator has marked it dead, or it will fail because its journal is full. Its requests are cancelled.
    DeadLettered,
    /// It is being cancelled, and goes on with its *shielded* steps, which are exempt so that it can compensate.
    Cancelled,
    /// It was cancelled by force, which spares no step and also drops the requests in flight.
    Forced,
    /// The descendants of its chain are being cancelled, except for the children that are compensating for a
    /// cancellation.
    DescendantsCancelled,
    /// They are all being cancelled by force.
    DescendantsForced,
}

/// The progress of ending the outstanding steps of one run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WindDown {
    pub(crate) run: WorkItemId,
    pub(crate) cause: Ending,
    /// The first step that has not been visited.
    pub(crate) next_step: u32,
    /// The number of steps that the run had when the wind-down began. Later ones need no visit, because they are either
    /// refused or shielded.
    pub(crate) end_step: u32,
    /// Whether a visited step could not be ended yet, because its request was in flight or its row was locked. The
    /// steps are then visited again after a pause.
    pub(crate) has_skipped: bool,
}

impl WindDown {
    /// Number of steps that one transaction visits.
    pub(crate) const PAGE_STEPS: usize = 1_024;

    /// Makes the transaction end the steps that these locked runs have started so far.
    pub(crate) async fn begin(tx: &mut Transaction<'_>, runs: Vec<(WorkItemId, Ending)>) -> Result<(), SqlError> {
        let rows = tx.connection.query(runs.iter().map(|&(id, _)| query!(LAST_STEPS, id))).await?;
        let last_steps = HashMap::<Option<WorkItemId>, Option<u32>>::from_iter(rows.all(columns!(id, last_step))?);
        for (run, cause) in runs {
            // A run without steps has nothing to wind down.
            let Some(&Some(last_step)) = last_steps.get(&Some(run)) else { continue };
            let end_step = last_step + 1;
            tx.effects.wind_downs.push(WindDown { run, cause, next_step: 0, end_step, has_skipped: false });
        }
        Ok(())
    }
}

impl Effects {
    /// Records that a locked run has ended.
    pub(crate) fn end(&mut self, run: WorkItemId, ending: Ending, now: Timestamp) {
        self.ended.push((run, ending));
        self.touch(now);
    }

    /// Records that a request made at `now` has left something to do.
    ///
    /// The latest time counts. Otherwise a slow request could date a signal before one that an earlier transaction stored.
    pub(crate) fn touch(&mut self, now: Timestamp) {
        self.now = self.now.max(Some(now));
    }

    /// Returns the time at which the effects happen, or `None` if there are none.
    pub(crate) fn now(&self) -> Option<Timestamp> {
        self.now
    }
}

impl From<Ending> for Value {
    fn from(ending: Ending) -> Self {
        Self::from(ending as usize)
    }
}

impl Column for Ending {
    type Stored<'r> = i64;

    fn from_stored(code: i64) -> Result<Self, SqlError> {
        usize::try_from(code).ok().and_then(Self::from_repr).ok_or_else(|| corrupt("ending", code))
    }
}
