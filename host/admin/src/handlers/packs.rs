//! Packs: their generations, rollouts and queues.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_inbound::execute::SERVED_WORK_TYPES;
use forebay_store::{DrainTarget, PEEK_ROWS_MAX, PeekRequest};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::error::ApiError;
use crate::error_codes::{self as codes, Code};
use crate::extract::{Count, Deps, JsonBody, PackUpload, Path, Query, Reply};
use crate::operation::{Operation, get, post};
use crate::scope::{Role, Scope};
use crate::wire;

/// Timeout for requests that upload, compile, run or drain packs.
pub(super) const PACK_TIMEOUT: Duration = Duration::from_secs(300);
pub(super) const ROLLOUT_ERRORS: &[Code] = &[codes::NOT_FOUND, codes::PACK_REJECTED, codes::CONFLICT];

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/packs", "list_packs", list)
            .requires(Role::Read, Scope::Host)
            .summary("Lists pack generations, newest first"),
        post("/api/v1/packs", "install_pack", install)
            .audit_values(&["activate"])
            .timeout(PACK_TIMEOUT)
            .summary("Installs a pack file as a generation")
            .errors(ROLLOUT_ERRORS),
        post("/api/v1/packs/{pack}/activate", "activate_pack", activate)
            .audit_values(&["generation"])
            .timeout(PACK_TIMEOUT)
            .summary("Activates a generation")
            .description("New events use this generation. Existing events finish on the generation that admitted them.")
            .errors(ROLLOUT_ERRORS),
        post("/api/v1/packs/{pack}/rollback", "rollback_pack", rollback)
            .audit_values(&["to"])
            .timeout(PACK_TIMEOUT)
            .summary("Rolls back to an earlier generation")
            .errors(ROLLOUT_ERRORS),
        post("/api/v1/packs/{pack}/deactivate", "deactivate_pack", deactivate)
            .timeout(PACK_TIMEOUT)
            .summary("Deactivates a pack and closes its routes")
            .errors(ROLLOUT_ERRORS),
        post("/api/v1/packs/{pack}/drain", "drain_pack", drain)
            .audit_values(&["generation", "to", "dead_letter"])
            .timeout(PACK_TIMEOUT)
            .summary("Moves a generation's unfinished runs to another generation, or dead-letters them")
            .errors(ROLLOUT_ERRORS),
        get("/api/v1/packs/{pack}/queue", "peek_queue", peek)
            .requires(Role::Read, Scope::Host)
            .summary("Returns the runs at the head of a pack's queue and explains their status"),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Filter {
    /// Filter by pack.
    pack: Option<PackName>,
}

async fn list(State(deps): Deps, Query(Filter { pack }): Query<Filter>) -> Reply<wire::Packs> {
    let generations = deps.store.list_generations(pack.as_ref()).await?;
    Ok(Json(wire::Packs { items: generations.into_iter().map(wire::Generation::from).collect() }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct InstallOptions {
    /// Activate the generation after installing it.
    #[serde(default)]
    activate: bool,
}

async fn install(
    State(deps): Deps,
    Query(InstallOptions { activate }): Query<InstallOptions>,
    upload: PackUpload,
) -> Reply<wire::InstallResponse> {
    let supervisor = &deps.services()?.supervisor;
    let permit = supervisor.rollouts().try_acquire_upload()?;
    let file = upload.read(&deps, &permit).await?;
    let installation = supervisor.rollouts().install(file, &permit).await?;
    drop(permit);
    let switch = match activate {
        true => Some(supervisor.rollouts().activate(&installation.pack, installation.installed.number, None).await?),
        false => None,
    };
    Ok(Json(wire::InstallResponse::new(installation, switch)))
}

async fn activate(
    State(deps): Deps,
    Path(pack): Path<PackName>,
    JsonBody(request): JsonBody<wire::Activate>,
) -> Reply<wire::Activation> {
    let switch =
        deps.services()?.supervisor.rollouts().activate(&pack, GenerationNumber(request.generation), None).await?;
    Ok(Json(switch.into()))
}

async fn rollback(
    State(deps): Deps,
    Path(pack): Path<PackName>,
    JsonBody(request): JsonBody<wire::Rollback>,
) -> Reply<wire::Activation> {
    Ok(Json(deps.services()?.supervisor.rollouts().rollback(&pack, request.to.map(GenerationNumber)).await?.into()))
}

async fn deactivate(State(deps): Deps, Path(pack): Path<PackName>) -> Reply<wire::Activation> {
    Ok(Json(deps.services()?.supervisor.rollouts().deactivate(&pack).await?.into()))
}

async fn drain(
    State(deps): Deps,
    Path(pack): Path<PackName>,
    JsonBody(request): JsonBody<wire::Drain>,
) -> Reply<wire::DrainOutcome> {
    let target = match (request.to, request.dead_letter) {
        (Some(to), false) => DrainTarget::Generation(GenerationNumber(to)),
        (None, true) => DrainTarget::DeadLetter,
        (Some(_), true) | (None, false) => {
            return Err(ApiError::Unprocessable("specify exactly one of `to` and `dead_letter`".to_owned()));
        }
    };
    let result = deps
        .services()?
        .supervisor
        .rollouts()
        .drain_generation(&pack, GenerationNumber(request.generation), target)
        .await?;
    Ok(Json(result.into()))
}

type QueueLimit = Count<20, PEEK_ROWS_MAX>;

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PeekOptions {
    /// Maximum number of runs.
    #[serde(default)]
    #[param(inline)]
    limit: QueueLimit,
}

async fn peek(State(deps): Deps, Path(pack): Path<PackName>, Query(options): Query<PeekOptions>) -> Reply<wire::Queue> {
    deps.check_installed(&pack).await?;
    let loaded = deps.services().map(|services| services.supervisor.loaded_generations(&pack)).unwrap_or_default();
    let work_types = SERVED_WORK_TYPES.to_vec();
    let request = PeekRequest { pack, work_types, rows_max: options.limit.0, now: deps.env.now() };
    Ok(Json(wire::Queue::new(deps.store.peek(&request).await?, &loaded)))
}
