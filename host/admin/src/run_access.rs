//! What the roles `send` and `application` may do with runs, which they cannot all read.
//!
//! `send` *follows* the runs that it could have started, now or when they began: it reads them with their result, error
//! and progress. An application, which has `connect` too, also follows the connect and disconnect flows, the
//! descendants of all these, and whatever it is notified of. Both control only the runs of offered flows.
//!
//! Nothing here confines a caller to its tenants. The operation's scope does that.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::PackName;
use forebay_store::{Reach, RowId, RunFollower, RunStart};

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::scope::{Caller, Role};

/// Describes the runs of `pack`, or of all packs, that `caller` follows. Returns `None` if there are none.
pub(crate) async fn follower(
    deps: &AdminDeps,
    caller: &Caller,
    pack: Option<&PackName>,
) -> Result<Option<RunFollower>, ApiError> {
    if !caller.has_role(Role::Send) {
        return Ok(None);
    }
    let reach = if caller.has_role(Role::Connect) { Reach::Notified } else { Reach::Offered };
    Ok(Some(RunFollower { offers: deps.services()?.supervisor.offers(pack).await?, reach }))
}

/// Returns `true` if `caller` follows the run of the execution `id`.
pub(crate) async fn follows(deps: &AdminDeps, caller: &Caller, id: WorkItemId) -> Result<bool, ApiError> {
    let start = find_start(deps, id).await?;
    let Some(follower) = follower(deps, caller, Some(&start.pack)).await? else { return Ok(false) };
    Ok(deps.store.queries().followed(&follower, &[(id, &start)]).await?.contains(&id))
}

/// Returns `true` if `caller` follows the run of the execution `id`, and all of its descendants.
pub(crate) async fn follows_family(deps: &AdminDeps, caller: &Caller, id: WorkItemId) -> Result<bool, ApiError> {
    let start = find_start(deps, id).await?;
    match follower(deps, caller, Some(&start.pack)).await? {
        Some(RunFollower { offers, reach: Reach::Families | Reach::Notified }) => {
            let follower = RunFollower { offers, reach: Reach::Families };
            Ok(deps.store.queries().followed(&follower, &[(id, &start)]).await?.contains(&id))
        }
        _ => Ok(false),
    }
}

/// Returns `true` if the role `send` suffices to cancel or resolve the run of the execution `id`.
///
/// The run of a schedule belongs to the pack, even if an application has requested it.
pub(crate) async fn is_controlled_by_starter(deps: &AdminDeps, id: WorkItemId) -> Result<bool, ApiError> {
    let start = find_start(deps, id).await?;
    Ok(start.is_offered_flow(&deps.services()?.supervisor.offers(Some(&start.pack)).await?))
}

async fn find_start(deps: &AdminDeps, id: WorkItemId) -> Result<RunStart, ApiError> {
    deps.store.queries().run_start(id).await?.ok_or_else(|| deps.not_found(RowId::WorkItem(id)))
}
