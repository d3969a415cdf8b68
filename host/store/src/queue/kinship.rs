//! How a run is related to other runs, and what a new child, successor or replay derives from an existing one. `create`
//! stores the result with the new run.
//!
//! A chain has the ID of its first run. A run's *ancestry* lists the chains above it, for cancellation, and its
//! *lineage* has what the limits on starting children need.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::lineage::{Ancestry, Lineage};
use forebay_core::model::tags::Tags;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{Connection, Query, SqlError, query, row_struct};

use super::lane::LaneIds;

const RELATIVES: &str = "
    SELECT id, ordinal, event_id, state, route_lane_id, source_lane_id, seed_key, accounts, tags, progress, {kinship}
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id";

const SET: &str = "
    UPDATE work_item {index:work_item_id}
    SET chain_id = :chain_id, parent_id = :parent_id, parent_step = :parent_step, lineage = :lineage,
        ancestry = :ancestry, shielded_depth = :shielded_depth, blob_group_id = :blob_group_id
    FROM {batch} WHERE id = :id";

row_struct! {
    /// How a run is related to others. The default is that of a run which begins a family.
    #[derive(Debug, Clone, Default, PartialEq, Eq)]
    pub(crate) struct Kinship {
        /// Its chain, unless it is the first run of that.
        pub(crate) chain_id: Option<WorkItemId>,
        pub(crate) parent_id: Option<WorkItemId>,
        /// The parent's step that waits for it.
        pub(crate) parent_step: Option<u32>,
        pub(crate) lineage: Option<Lineage>,
        pub(crate) ancestry: Option<Ancestry>,
        /// The number of its ancestors, from the root down, for which it is part of a *compensation*: work that a flow
        /// does to clean up, and that must survive its cancellation. Cancelling one of those ancestors reaches this run
        /// only if it is forced.
        pub(crate) shielded_depth: u32,
        /// The runs with which it shares blobs, unless these are the runs and descendants of its own Event. The group
        /// is named by the ID of an Event.
        pub(crate) blob_group_id: Option<EventId>,
    }
}

row_struct! {
    /// An existing run, from which a new one may derive.
    #[derive(Debug, Clone)]
    pub(crate) struct Relative {
        pub(crate) id: WorkItemId,
        pub(crate) ordinal: i64,
        pub(crate) event_id: EventId,
        pub(crate) state: WorkState,
        pub(crate) lanes: LaneIds,
        /// The number of the key from which its random values derive. A replay keeps it, to draw the same values.
        pub(crate) seed_key: u32,
        /// The runs that it causes inherit this.
        pub(crate) accounts: AccountStamp,
        pub(crate) tags: Option<Tags>,
        pub(crate) progress: Option<Bytes>,
        pub(crate) kinship: Kinship,
    }
}

/// How a parent's step has started a child.
#[derive(Debug, Clone)]
pub(crate) struct ChildLink {
    /// The step, if it waits for the child.
    pub(crate) awaiting_step: Option<u32>,
    /// Whether the step is part of a compensation, so that the child survives the cancellation of all its ancestors.
    pub(crate) is_shielded: bool,
    pub(crate) lineage: Lineage,
}

impl Kinship {
    /// Returns the write that gives it to the run `id`.
    pub(crate) fn assign(&self, id: WorkItemId) -> Query {
        let Self { chain_id, parent_id, parent_step, shielded_depth, blob_group_id, .. } = *self;
        let lineage = self.lineage.as_ref().map(Lineage::encode);
        let ancestry = self.ancestry.as_ref().map(Ancestry::encode);
        query!(SET, id, chain_id, parent_id, parent_step, lineage, ancestry, shielded_depth, blob_group_id)
    }

    /// Returns the chains of the run's ancestors, from the root down.
    pub(crate) fn ancestors(&self) -> &[WorkItemId] {
        self.ancestry.as_ref().map_or(&[], Ancestry::chains)
    }
}

impl Relative {
    /// Reads those of the runs that exist, without locking them.
    pub(crate) async fn load(
        connection: &mut Connection<'_>,
        ids: BTreeSet<WorkItemId>,
    ) -> Result<HashMap<WorkItemId, Self>, SqlError> {
        let runs: Vec<Self> = connection.query_all(ids.into_iter().map(|id| query!(RELATIVES, id))).await?;
        Ok(runs.into_iter().map(|run| (run.id, run)).collect())
    }

    /// Returns `true` if it has failed and still blocks its lanes. It keeps their IDs only for that long.
    pub(crate) fn is_dead_head(&self) -> bool {
        self.state == WorkState::Dead && !self.lanes.is_empty()
    }

    /// Returns the ID of its chain.
    pub(crate) fn chain(&self) -> WorkItemId {
        self.kinship.chain_id.unwrap_or(self.id)
    }

    /// Returns the ID of the chain at the root of its family.
    pub(crate) fn family(&self) -> WorkItemId {
        self.kinship.ancestors().first().copied().unwrap_or(self.chain())
    }

    pub(crate) fn lineage(&self) -> Lineage {
        self.kinship.lineage.clone().unwrap_or(Lineage::root(self.id))
    }

    /// Returns the ancestry with which those of all descendants of its chain begin.
    pub(crate) fn child_ancestry(&self) -> Ancestry {
        self.kinship.ancestry.clone().unwrap_or_default().below(self.chain())
    }

    /// Returns the kinship of a child of this run.
    pub(crate) fn child(&self, link: ChildLink) -> Kinship {
        let ancestry = self.child_ancestry();
        Kinship {
            chain_id: None,
            parent_id: Some(self.id),
            parent_step: link.awaiting_step,
            lineage: Some(link.lineage),
            shielded_depth: if link.is_shielded { ancestry.chains().len() as u32 } else { self.kinship.shielded_depth },
            ancestry: Some(ancestry),
            blob_group_id: Some(self.kinship.blob_group_id.unwrap_or(self.event_id)),
        }
    }

    /// Returns the kinship of this run's successor, which has the ID `id`.
    pub(crate) fn successor(&self, id: WorkItemId) -> Kinship {
        Kinship {
            chain_id: Some(self.chain()),
            lineage: self.kinship.lineage.as_ref().map(|lineage| lineage.successor(id)),
            // The successor begins a group of its own. An endless chain would otherwise keep all of its blobs.
            blob_group_id: None,
            ..self.kinship.clone()
        }
    }

    /// Returns the kinship of this run's replay.
    pub(crate) fn replay(&self) -> Kinship {
        Kinship {
            // A run that is done may have a successor, so its replay begins another chain.
            chain_id: if self.state == WorkState::Dead { Some(self.chain()) } else { None },
            // The parent has received this run's outcome already.
            parent_step: None,
            ..self.kinship.clone()
        }
    }
}
