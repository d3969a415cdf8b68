//! Handlers for listing Delay Shards and creating checkpoints.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use forebay_delivery::timeline::CheckpointOutcome;
use forebay_store::{ShardId, StoreError};

use super::error::ApiError;
use super::lanes::timeline;
use super::parameters::Parameters;
use super::{AdminDeps, wire};

pub(super) async fn list(
    State(deps): State<AdminDeps>,
    parameters: Parameters,
) -> Result<Json<wire::Shards>, ApiError> {
    parameters.finish()?;
    let (snapshots, faults) = match timeline(&deps) {
        Some(timeline) => (timeline.inspect().await, timeline.faults()),
        None => (Vec::new(), Vec::new()),
    };
    let mut faults: BTreeMap<_, _> = faults.into_iter().map(|fault| (fault.shard, fault)).collect();
    let mut local_views: BTreeMap<_, _> = snapshots.into_iter().map(|(view, _)| (view.shard, view)).collect();
    let mut latest_checkpoints = BTreeMap::new();
    for row in deps.store.checkpoints().await? {
        latest_checkpoints.entry(row.shard).or_insert(row);
    }
    let withdrawals = deps.store.withdrawals().await?;
    let shards = deps.store.shards().await?.into_iter().map(|row| {
        let shard_withdrawals = withdrawals.iter().filter(|withdrawal| withdrawal.shard == row.shard).cloned();
        wire::Shard {
            checkpoint: latest_checkpoints.remove(&row.shard).map(wire::Checkpoint::from),
            withdrawals: shard_withdrawals.map(wire::HostWithdrawal::from).collect(),
            fault: faults.remove(&row.shard).map(wire::ShardFaultStatus::from),
            local: local_views.remove(&row.shard).map(wire::LocalShardStatus::from),
            ..wire::Shard::from(row)
        }
    });
    Ok(Json(wire::Shards { items: shards.collect() }))
}

/// Creates a checkpoint of a shard. Fails unless this host owns the shard.
pub(super) async fn checkpoint(
    State(deps): State<AdminDeps>,
    Path(shard): Path<String>,
) -> Result<Json<wire::CheckpointResponse>, ApiError> {
    let shard = shard.parse::<u16>().ok().filter(|shard| *shard < deps.store.shard_count());
    let Some(shard) = shard.map(ShardId) else { return Err(ApiError::NotFound { resource: "shard".to_owned() }) };
    let timeline = timeline(&deps).ok_or(ApiError::NotServing)?;
    let checkpoint = match timeline.checkpoint(shard).await {
        CheckpointOutcome::Created(row) => Some(row.into()),
        CheckpointOutcome::InProgress => None,
        CheckpointOutcome::Failed(reason) => return Err(StoreError::Unavailable(reason).into()),
        CheckpointOutcome::NotOwner => {
            let reason = format!(
                "this host does not own shard {}: send the request to its owner (see `forebay shard list`)",
                shard.0
            );
            return Err(StoreError::Rejected(reason).into());
        }
    };
    Ok(Json(wire::CheckpointResponse { checkpoint }))
}
