//! Decides which runs a token may *follow*: read with their result, error and progress, although it may not read all.
//!
//! [`followed`] is the only place that does so, for single runs, for lists and for what a response withholds.

use std::collections::{BTreeSet, HashMap};

use forebay_api::RunStatus;
use forebay_core::model::event::CONNECTION_KEY_PREFIX;
use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::lineage::Ancestry;
use forebay_core::model::names::RouteName;
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{Connection, SqlError, columns, query, row_struct};

use super::{RUN, RunStart};
use crate::StoreError;
use crate::handles::Queries;
use crate::operations::query::filter::{Reach, RunFollower};

/// Selects the first WorkItem of the chain of `:id`.
const FIRST: &str = "
    SELECT own.id, own.ancestry, work_item.state, {run_status} AS status, work_item.failure_class, work_item.stuck_steps
    FROM {batch} {join} work_item AS own {index:work_item_id} ON own.id = :id
    {join} work_item {index:work_item_id} ON work_item.id = coalesce(own.chain_id, own.id)";

/// Selects the later ones that have not continued, which are the latest and those that have failed. A chain can have
/// any number of others.
const LATER: &str = "
    SELECT own.id, own.ancestry, work_item.state, {run_status} AS status, work_item.failure_class, work_item.stuck_steps
    FROM {batch} {join} work_item AS own {index:work_item_id} ON own.id = :id
    {join} work_item {index:work_item_chain} ON work_item.chain_id = coalesce(own.chain_id, own.id)
        AND work_item.is_continued = 0";

impl RunFollower {
    /// Returns the flows with which the runs that it follows can begin, or `None` if they can begin in any way.
    pub(super) fn flows(&self) -> Option<BTreeSet<&RouteName>> {
        let mut names = BTreeSet::new();
        for offer in &self.offers {
            names.extend(&offer.schedules);
            names.extend(if self.reach == Reach::Offered { &offer.flows } else { &offer.inner_flows });
        }
        (self.reach != Reach::Notified).then_some(names)
    }

    /// Returns `true` if it follows a run because of how that began.
    fn owns(&self, start: &RunStart) -> bool {
        let is_connection_flow = start.dedup_key.starts_with(CONNECTION_KEY_PREFIX);
        start.is_offered(&self.offers) || (is_connection_flow && self.reach != Reach::Offered)
    }
}

row_struct! {
    /// A WorkItem of the run `id`.
    struct Link {
        id: WorkItemId,
        ancestry: Option<Ancestry>,
        state: WorkState,
        status: RunStatus,
        failure_class: Option<FailureClass>,
        stuck_steps: u32,
    }
}

impl Link {
    /// Returns `true` if it has failed, or has been reported as stuck. A dismissal makes a failed run cancelled.
    fn has_had_trouble(&self) -> bool {
        let is_dismissed = self.status == RunStatus::Cancelled && self.failure_class.is_some();
        self.state == WorkState::Dead || is_dismissed || self.stuck_steps > 0
    }

    fn root(&self) -> Option<WorkItemId> {
        self.ancestry.as_ref()?.chains().first().copied()
    }
}

impl Queries<'_> {
    /// Returns those of `runs` that `follower` may follow. Each is given as the ID of any of its WorkItems.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn followed(
        self,
        follower: &RunFollower,
        runs: &[(WorkItemId, &RunStart)],
    ) -> Result<BTreeSet<WorkItemId>, StoreError> {
        Ok(followed(&mut self.store.read_connection().await?.connection(), follower, runs).await?)
    }
}

/// Costs no query for the runs that the follower could have started.
pub(super) async fn followed(
    connection: &mut Connection<'_>,
    follower: &RunFollower,
    runs: &[(WorkItemId, &RunStart)],
) -> Result<BTreeSet<WorkItemId>, SqlError> {
    let is_notified = follower.reach == Reach::Notified;
    let mut followed = BTreeSet::new();
    let mut others = Vec::new();
    for &(id, start) in runs {
        // The end of every run that was started through the API is notified.
        if follower.owns(start) || (is_notified && start.origin == RunOrigin::Api) {
            followed.insert(id);
        } else {
            others.push(id);
        }
    }
    if others.is_empty() || follower.reach == Reach::Offered {
        return Ok(followed);
    }
    let mut lookups = Vec::from_iter(others.iter().map(|&id| query!(FIRST, id)));
    if is_notified {
        lookups.extend(others.iter().map(|&id| query!(LATER, id)));
    }
    let links: Vec<Link> = connection.query_all(lookups).await?;
    let roots = BTreeSet::from_iter(links.iter().filter_map(Link::root));
    let lookups = Vec::from_iter(roots.into_iter().map(|id| query!(RUN, id)));
    let roots: HashMap<WorkItemId, RunStart> =
        HashMap::from_iter(connection.query(lookups).await?.all(columns!(requested_id, start))?);
    for link in links {
        let root = link.root().and_then(|root| roots.get(&root));
        if root.is_some_and(|root| follower.owns(root)) || (is_notified && link.has_had_trouble()) {
            followed.insert(link.id);
        }
    }
    Ok(followed)
}
