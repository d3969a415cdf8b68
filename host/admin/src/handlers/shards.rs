//! Listing Delay Shards, and creating their checkpoints.
//!
//! The list combines the shards' rows in the database with what this host knows about those that it owns.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_store::{ShardId, StoreError};
use forebay_timeline::CheckpointOutcome;
use serde::Deserialize;
use utoipa::IntoParams;

use crate::error::ApiError;
use crate::extract::{Deps, Path, Query, Reply};
use crate::operation::{Operation, get, post};
use crate::scope::{Role, Scope};

const GAPS_LISTED_MAX: u32 = 100;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/shards", "list_shards", list)
            .requires(Role::Monitor, Scope::Host)
            .summary("Lists the Delay Shards with their owners, progress and checkpoints"),
        post("/api/v1/shards/{shard}/checkpoint", "checkpoint_shard", checkpoint)
            .requires(Role::Operate, Scope::Host)
            .summary("Creates a checkpoint of a shard")
            .description("Must be sent to the host that owns the shard. Other hosts reject the request."),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ListOptions {
    /// Include the longest waits of ready lanes for service during this many hours. Records are kept for seven days.
    #[param(maximum = 65535)]
    gap_hours: Option<u16>,
}

async fn list(State(deps): Deps, Query(options): Query<ListOptions>) -> Reply<api::Shards> {
    let (snapshots, faults) = match deps.services() {
        Ok(services) => (services.timeline.inspect().await, services.timeline.faults()),
        Err(_) => (Vec::new(), Vec::new()),
    };
    let mut faults: BTreeMap<_, _> = faults.into_iter().map(|fault| (fault.shard, fault)).collect();
    let mut local_views: BTreeMap<_, _> = snapshots.into_iter().map(|(view, _)| (view.shard, view)).collect();
    let mut latest_checkpoints = BTreeMap::new();
    // The checkpoints of a shard come newest first.
    for row in deps.store.shards().checkpoints().await? {
        latest_checkpoints.entry(row.shard).or_insert(row);
    }
    // A host that has failed to open a shard *withdraws* from owning it for a while.
    let withdrawals = deps.store.shards().withdrawals().await?;
    let shards = deps.store.shards().list().await?.into_iter().map(|row| {
        let shard_withdrawals = withdrawals.iter().filter(|withdrawal| withdrawal.shard == row.shard).cloned();
        api::Shard {
            shard: row.shard,
            owner: row.owner,
            epoch: row.epoch,
            lease_until: row.lease_until,
            last_seq: row.last_seq,
            checkpoint: latest_checkpoints.remove(&row.shard).map(api::Checkpoint::from),
            withdrawals: shard_withdrawals.collect(),
            fault: faults.remove(&row.shard),
            local: local_views.remove(&row.shard),
        }
    });
    let items = shards.collect();
    let gaps = match options.gap_hours.map(|hours| deps.env.now() - Duration::from_hours(hours.into())) {
        Some(since) => Some(deps.services()?.timeline.service_gaps(since, GAPS_LISTED_MAX).await?),
        None => None,
    };
    Ok(Json(api::Shards { items, gaps }))
}

async fn checkpoint(State(deps): Deps, Path(shard): Path<u32>) -> Reply<api::CheckpointResponse> {
    let shard = u16::try_from(shard).ok().filter(|shard| *shard < deps.store.shard_count());
    let Some(shard) = shard.map(ShardId) else { return Err(ApiError::NotFound("shard".to_owned())) };
    let checkpoint = match deps.services()?.timeline.checkpoint(shard).await {
        CheckpointOutcome::Created(row) => Some(row.into()),
        CheckpointOutcome::InProgress => None,
        CheckpointOutcome::Failed(reason) => return Err(StoreError::Unavailable(reason.to_string()).into()),
        CheckpointOutcome::NotOwner => {
            let reason = format!(
                "this host does not own shard {}: send the request to its owner (see `forebay status shards`)",
                shard.0
            );
            return Err(StoreError::Rejected(reason).into());
        }
    };
    Ok(Json(api::CheckpointResponse { checkpoint }))
}
