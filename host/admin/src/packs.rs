//! Handlers for installing, activating, draining and previewing pack generations.

use axum::Json;
use axum::body::to_bytes;
use axum::extract::rejection::BytesRejection;
use axum::extract::{Request, State};
use bytes::Bytes;
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_store::DrainTarget;
use forebay_wasm::PACK_BYTES_MAX;

use super::access::reauthenticate;
use super::error::ApiError;
use super::parameters::{Parameters, PathId, parse_json};
use super::scope::Caller;
use super::{AdminDeps, Stage, wire};
use forebay_supervisor::{PREVIEW_EVENTS_MAX, PreviewBaseline, Supervisor};

pub(super) async fn list(
    State(deps): State<AdminDeps>,
    mut parameters: Parameters,
) -> Result<Json<wire::Packs>, ApiError> {
    let pack: Option<PackName> = parameters.take("pack")?;
    parameters.finish()?;
    let generations = deps.store.list_generations(pack.as_ref()).await?;
    Ok(Json(wire::Packs { items: generations.into_iter().map(wire::Generation::from).collect() }))
}

/// Installs the pack file in the request body.
pub(super) async fn install(
    State(deps): State<AdminDeps>,
    mut parameters: Parameters,
    caller: Caller,
    request: Request,
) -> Result<Json<wire::InstallResponse>, ApiError> {
    let activate = parameters.take("activate")?.unwrap_or(false);
    parameters.finish()?;
    let supervisor = supervisor(&deps)?;
    // Acquire the permit before buffering the body, to bound the memory used by uploads.
    let permit = supervisor.rollouts().try_acquire_upload()?;
    let file = read_upload(&deps, &caller, request).await?;
    let installation = supervisor.rollouts().install(file, &permit).await?;
    drop(permit);
    let switch = match activate {
        true => Some(supervisor.rollouts().activate(&installation.pack, installation.installed.number, None).await?),
        false => None,
    };
    Ok(Json(wire::InstallResponse::new(installation, switch)))
}

pub(super) async fn activate(
    State(deps): State<AdminDeps>,
    PathId(pack): PathId<PackName>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::Activation>, ApiError> {
    let request: wire::Activate = parse_json(body)?;
    let switch = supervisor(&deps)?.rollouts().activate(&pack, GenerationNumber(request.generation), None).await?;
    Ok(Json(switch.into()))
}

pub(super) async fn rollback(
    State(deps): State<AdminDeps>,
    PathId(pack): PathId<PackName>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::Activation>, ApiError> {
    let request: wire::Rollback = match body {
        Ok(body) if body.is_empty() => wire::Rollback::default(),
        body => parse_json(body)?,
    };
    Ok(Json(supervisor(&deps)?.rollouts().rollback(&pack, request.to.map(GenerationNumber)).await?.into()))
}

pub(super) async fn deactivate(
    State(deps): State<AdminDeps>,
    PathId(pack): PathId<PackName>,
) -> Result<Json<wire::Activation>, ApiError> {
    Ok(Json(supervisor(&deps)?.rollouts().deactivate(&pack).await?.into()))
}

pub(super) async fn drain(
    State(deps): State<AdminDeps>,
    PathId(pack): PathId<PackName>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::DrainOutcome>, ApiError> {
    let request: wire::Drain = parse_json(body)?;
    let target = match (request.to, request.dead_letter) {
        (Some(to), false) => DrainTarget::Generation(GenerationNumber(to)),
        (None, true) => DrainTarget::DeadLetter,
        (Some(_), true) | (None, false) => {
            return Err(ApiError::Unprocessable("specify exactly one of `to` and `dead_letter`".to_owned()));
        }
    };
    let result =
        supervisor(&deps)?.rollouts().drain_generation(&pack, GenerationNumber(request.generation), target).await?;
    Ok(Json(result.into()))
}

pub(super) async fn preview_generation(
    State(deps): State<AdminDeps>,
    PathId(pack): PathId<PackName>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::Preview>, ApiError> {
    let request: wire::PreviewRequest = parse_json(body)?;
    let (number, against) = (GenerationNumber(request.generation), parse_baseline(&request.against)?);
    let supervisor = supervisor(&deps)?;
    let permit = supervisor.rollouts().try_acquire_upload()?;
    Ok(Json(
        supervisor
            .previewer()
            .preview_generation(&pack, number, against, check_last(request.last)?, &permit)
            .await?
            .into(),
    ))
}

/// Previews the pack file in the request body.
pub(super) async fn preview_file(
    State(deps): State<AdminDeps>,
    mut parameters: Parameters,
    caller: Caller,
    request: Request,
) -> Result<Json<wire::Preview>, ApiError> {
    let last = parameters.take("last")?.map_or(Ok(PREVIEW_EVENTS_MAX), check_last)?;
    let against: Option<String> = parameters.take("against")?;
    parameters.finish()?;
    let against = parse_baseline(against.as_deref().unwrap_or("active"))?;
    let supervisor = supervisor(&deps)?;
    let permit = supervisor.rollouts().try_acquire_upload()?;
    let file = read_upload(&deps, &caller, request).await?;
    Ok(Json(supervisor.previewer().preview_file(file, against, last, &permit).await?.into()))
}

/// Checks the number of events to preview or verify.
pub(super) fn check_last(last: u32) -> Result<u32, ApiError> {
    match last {
        1..=PREVIEW_EVENTS_MAX => Ok(last),
        _ => Err(ApiError::Invalid(format!("`last` must be an integer from 1 to {PREVIEW_EVENTS_MAX}"))),
    }
}

fn parse_baseline(text: &str) -> Result<PreviewBaseline, ApiError> {
    match (text, text.parse()) {
        ("active", _) => Ok(PreviewBaseline::Active),
        ("recorded", _) => Ok(PreviewBaseline::Recorded),
        (_, Ok(number @ 1..)) => Ok(PreviewBaseline::Generation(GenerationNumber(number))),
        _ => Err(ApiError::Unprocessable("`against` must be `active`, `recorded` or a generation number".to_owned())),
    }
}

/// Returns `404` for a pack that was never installed, since an empty result could be mistaken for success.
pub(super) async fn check_installed(deps: &AdminDeps, pack: &PackName) -> Result<(), ApiError> {
    match deps.store.list_generations(Some(pack)).await?.is_empty() {
        true => Err(ApiError::NotFound { resource: format!("pack `{pack}`") }),
        false => Ok(()),
    }
}

/// Returns the supervisor, or [`ApiError::NotServing`] while the host is starting or stopping.
pub(super) fn supervisor(deps: &AdminDeps) -> Result<Supervisor, ApiError> {
    match &*deps.stage.borrow() {
        Stage::Serving { supervisor, .. } => Ok(supervisor.clone()),
        Stage::Starting | Stage::Stopping => Err(ApiError::NotServing),
    }
}

/// Buffers an uploaded pack file of up to [`PACK_BYTES_MAX`] bytes.
async fn read_upload(deps: &AdminDeps, caller: &Caller, request: Request) -> Result<Bytes, ApiError> {
    let (parts, body) = request.into_parts();
    let file = to_bytes(body, PACK_BYTES_MAX).await.map_err(|error| {
        let too_large =
            std::error::Error::source(&error).is_some_and(|cause| cause.is::<http_body_util::LengthLimitError>());
        if too_large {
            ApiError::TooLarge { bytes_max: PACK_BYTES_MAX }
        } else {
            ApiError::Invalid("the pack file upload was incomplete".to_owned())
        }
    })?;
    reauthenticate(deps, caller, &parts.headers)?;
    Ok(file)
}
