//! Previews and verifications, which run past events again without side effects.
//!
//! A *preview* runs them with another version of the pack, and shows where the outcomes differ from a baseline. A
//! *verification* runs them with the version that has processed them, and checks that the output is the recorded one.
//! The supervisor does the work. Both are expensive, so except for a single event, they need the permit that also
//! limits uploads of packs.

use axum::Json;
use axum::extract::State;
use forebay_api::{self as api, PREVIEW_EVENTS_MAX};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_store::RowId;
use forebay_supervisor::PreviewBaseline;
use serde::Deserialize;
use utoipa::IntoParams;

use super::packs::{PACK_TIMEOUT, ROLLOUT_ERRORS};
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Count, Deps, JsonBody, PackUpload, Path, Query, Reply};
use crate::operation::{Operation, post};
use crate::redact;
use crate::scope::{Caller, Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        post("/api/v1/packs/{pack}/preview", "preview_pack", preview_generation)
            .requires(Role::Operate, Scope::Host)
            .admits(Role::Deploy)
            .audit_values(&["generation", "last", "against"])
            .timeout(PACK_TIMEOUT)
            .summary("Previews an installed generation on past events without side effects")
            .errors(ROLLOUT_ERRORS),
        post("/api/v1/packs/preview", "preview_pack_file", preview_file)
            .requires(Role::Deploy, Scope::Host)
            .audit_values(&["last", "against"])
            .timeout(PACK_TIMEOUT)
            .summary("Previews a pack file on past events without side effects")
            .errors(ROLLOUT_ERRORS),
        post("/api/v1/events/verify", "verify_events", verify)
            .requires(Role::Operate, Scope::Host)
            .audit_values(&["event", "last", "pack"])
            .timeout(PACK_TIMEOUT)
            .summary("Repeats the completed runs of one event, or of recent ones, without side effects and compares the outputs")
            .errors(&[codes::NOT_FOUND]),
    ]
}

async fn preview_generation(
    State(deps): Deps,
    caller: Caller,
    Path(pack): Path<PackName>,
    JsonBody(request): JsonBody<api::PreviewRequest>,
) -> Reply<api::Preview> {
    let number = request.generation;
    let against = parse_baseline(&request.against)?;
    let supervisor = &deps.services()?.supervisor;
    let permit = supervisor.rollouts().acquire_upload().await?;
    let last = check_last(request.last)?;
    let preview = supervisor.dry_runner().preview_generation(&pack, number, against, last, &permit).await?;
    Ok(Json(redact::preview(&caller, preview)))
}

type EventCount = Count<PREVIEW_EVENTS_MAX, PREVIEW_EVENTS_MAX>;

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PreviewOptions {
    /// Number of most recent events to run.
    #[serde(default)]
    #[param(inline)]
    last: EventCount,
    /// Baseline to compare with: `active` (the default), `recorded` or a generation number.
    against: Option<String>,
}

async fn preview_file(
    State(deps): Deps,
    caller: Caller,
    Query(options): Query<PreviewOptions>,
    upload: PackUpload,
) -> Reply<api::Preview> {
    let against = parse_baseline(options.against.as_deref().unwrap_or("active"))?;
    let supervisor = &deps.services()?.supervisor;
    let permit = supervisor.rollouts().acquire_upload().await?;
    // The file is read only once the permit is held, so that waiting requests do not each buffer one.
    let file = upload.read(&deps, &permit).await?;
    let preview = supervisor.dry_runner().preview_file(file, against, options.last.0, &permit).await?;
    Ok(Json(redact::preview(&caller, preview)))
}

async fn verify(State(deps): Deps, JsonBody(request): JsonBody<api::VerifyRequest>) -> Reply<api::Verification> {
    let supervisor = &deps.services()?.supervisor;
    match request {
        api::VerifyRequest { event: Some(id), last: None, pack: None } => {
            supervisor.dry_runner().verify_event(id).await?.map(Json).ok_or_else(|| deps.not_found(RowId::Event(id)))
        }
        api::VerifyRequest { event: None, last: Some(last), pack } => {
            if let Some(pack) = &pack {
                deps.check_installed(pack).await?;
            }
            // A bulk verification is as expensive as a preview, so they share the same permit.
            let permit = supervisor.rollouts().acquire_upload().await?;
            Ok(Json(supervisor.dry_runner().verify_last(pack, check_last(last)?, &permit).await?))
        }
        _ => Err(ApiError::Unprocessable("specify either `event`, or `last` and optionally `pack`".to_owned())),
    }
}

/// Checks the number of events to preview or verify.
fn check_last(last: u32) -> Result<u32, ApiError> {
    match last {
        1..=PREVIEW_EVENTS_MAX => Ok(last),
        _ => Err(ApiError::Invalid(format!("`last` must be an integer from 1 to {PREVIEW_EVENTS_MAX}"))),
    }
}

/// Parses the generation to compare with. `recorded` stands for the one that was active when each event was stored.
fn parse_baseline(text: &str) -> Result<PreviewBaseline, ApiError> {
    match (text, text.parse()) {
        ("active", _) => Ok(PreviewBaseline::Active),
        ("recorded", _) => Ok(PreviewBaseline::Recorded),
        (_, Ok(number @ 1..)) => Ok(PreviewBaseline::Generation(GenerationNumber(number))),
        _ => Err(ApiError::Unprocessable("`against` must be `active`, `recorded` or a generation number".to_owned())),
    }
}
