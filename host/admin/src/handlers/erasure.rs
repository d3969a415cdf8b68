//! `POST /api/v1/runs/erase`, which deletes the runs of one person and everything that derives from them.
//!
//! The request selects the runs by an ID, a key or a tag. The handler only records the erasure in the store. A
//! background task carries it out, and the handler polls for a while so that it can usually report completion.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use forebay_api as api;
use forebay_core::model::event::KeyKind;
use forebay_platform::env;
use forebay_store::{ErasureSelector, EventFilter};

use super::packs::PACK_TIMEOUT;
use crate::audit::AuditDetails;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody};
use crate::operation::{JsonContent as _, Operation, post};

/// Time for which a request waits for the erasure to complete. Proxies commonly give up after a minute.
const WAIT_MAX: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn operations() -> Vec<Operation> {
    vec![
        post("/api/v1/runs/erase", "erase_runs", erase)
            // The key or tag may itself identify the person.
            .audit_values(&["tenant", "id", "key_kind", "route", "pack", "dry_run"])
            .timeout(PACK_TIMEOUT)
            .summary("Irrevocably cancels and deletes runs, with everything that derives from them")
            .description(
                "That is their events, chains, descendants, replays, timers, signals and the events that they have \
                 superseded, with bodies, journals, logs, messages and blobs. The request waits for up to 20 seconds, \
                 and the erasure goes on after it. It is idempotent, so repeat it until `complete` is true.",
            )
            .response(StatusCode::OK, api::RunErasure::content())
            .errors(&[codes::NOT_FOUND, codes::CONFLICT, codes::REJECTED]),
    ]
}

async fn erase(State(deps): Deps, JsonBody(request): JsonBody<api::EraseRuns>) -> Result<Response, ApiError> {
    let selector = selector(request.clone())?;
    let tenant = request.tenant.as_ref();
    let services = deps.synced_services().await?;
    if let Some(tenant) = tenant {
        // A misspelt name must not look like a person without data.
        services.check_tenant(tenant)?;
    }
    // An operator puts all work on hold to examine a database that has lost commits. No erasure advances meanwhile.
    if !request.dry_run && deps.store.tenants().directory().is_on_hold() {
        return Err(ApiError::new(
            codes::CONFLICT,
            "nothing is deleted while all work is on hold: see `forebay rewind`",
        ));
    }
    let retention = deps.store.retention();
    let mut report = retention.describe_erasure(&selector).await?;
    if !request.dry_run {
        // Packs name their flows and signals independently, so the same key and route can mean different people in two.
        if request.key.is_some() && report.selected.len() > 1 {
            let message = "the key and route match in several packs, which a dry run lists: add `pack` (--pack)";
            return Err(ApiError::Unprocessable(message.to_owned()));
        }
        retention.begin_erasure(&selector).await?;
    }
    let deadline = env::deadline(WAIT_MAX);
    loop {
        // This waits for all erasures in the tenant, or in every tenant if none is named, and not only for this one.
        report.complete = !retention.is_erasing(tenant).await?;
        if report.complete || request.dry_run || env::has_passed(deadline) {
            let audit = AuditDetails(vec![("events", report.events.to_string()), ("runs", report.runs.to_string())]);
            return Ok((Extension(audit), Json(report)).into_response());
        }
        env::sleep(POLL_INTERVAL).await;
    }
}

/// Validates the combination of fields, and returns what they select.
fn selector(request: api::EraseRuns) -> Result<ErasureSelector, ApiError> {
    let api::EraseRuns { tenant, id, key, key_kind, route, pack, tag, dry_run } = request;
    if [id.is_some(), key.is_some(), tag.is_some()].into_iter().filter(|is_set| *is_set).count() != 1 {
        return refuse("specify exactly one of `id`, `key` and `tag`");
    }
    if key.is_none() && (key_kind.is_some() || route.is_some() || pack.is_some()) {
        return refuse("`key_kind`, `route` and `pack` apply only to a `key`");
    }
    if let Some(id) = id {
        return Ok(ErasureSelector::Run(tenant, id));
    }
    if key.as_ref().or(tag.as_ref()).is_some_and(|text| text.is_empty() || text.contains('\0')) {
        return refuse("the key or tag must not be empty or contain NUL");
    }
    if tenant.is_none() {
        return refuse("`key` and `tag` need a `tenant`");
    }
    if key_kind.is_some_and(|kind| !KeyKind::OF_EVENTS.contains(&kind)) {
        return refuse("`key_kind` must be `source`, `dedup` or `idempotency`");
    }
    // Even a single match may be somebody else's, as when the request is repeated after the intended runs are gone.
    if key.is_some() && !dry_run && (key_kind.is_none() || route.is_none()) {
        return refuse(
            "the same key can stand for unrelated things: add `key_kind` (--key-kind) and `route` (--route), which a \
             dry run lists",
        );
    }
    let filter = EventFilter { tenant, key, key_kind, route, pack, tag, ..EventFilter::default() };
    Ok(ErasureSelector::Search(Box::new(filter)))
}

fn refuse(problem: &str) -> Result<ErasureSelector, ApiError> {
    Err(ApiError::Unprocessable(problem.to_owned()))
}
