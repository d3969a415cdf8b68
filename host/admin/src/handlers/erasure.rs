//! Erases the runs of one person (ERA-1 to ERA-4).

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use forebay_api as api;
use forebay_platform::env;
use forebay_store::ErasureSelector;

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
            .audit_values(&["tenant", "id", "dry_run"])
            .timeout(PACK_TIMEOUT)
            .summary("Irrevocably cancels and deletes runs, with everything that derives from them")
            .description(
                "That is their events, chains, descendants, replays, timers and signals, with bodies, journals, logs, \
                 messages and blobs. The request waits for up to 20 seconds, and the erasure goes on after it. It is \
                 idempotent, so repeat it until `complete` is true.",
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
    if !request.dry_run && deps.store.tenants().directory().is_on_hold() {
        return Err(ApiError::new(
            codes::CONFLICT,
            "nothing is deleted while all work is on hold: see `forebay rewind`",
        ));
    }
    let retention = deps.store.retention();
    let mut report = retention.describe_erasure(&selector).await?;
    if !request.dry_run {
        retention.begin_erasure(&selector).await?;
    }
    let deadline = env::deadline(WAIT_MAX);
    loop {
        report.complete = !retention.is_erasing(tenant).await?;
        if report.complete || request.dry_run || env::has_passed(deadline) {
            let audit = AuditDetails(vec![("events", report.events.to_string()), ("runs", report.runs.to_string())]);
            return Ok((Extension(audit), Json(report)).into_response());
        }
        env::sleep(POLL_INTERVAL).await;
    }
}

fn selector(api::EraseRuns { tenant, id, key, tag, dry_run: _ }: api::EraseRuns) -> Result<ErasureSelector, ApiError> {
    let problem = match (tenant, id, key, tag) {
        (tenant, Some(id), None, None) => return Ok(ErasureSelector::Run(tenant, id)),
        (_, None, Some(text), None) | (_, None, None, Some(text)) if text.is_empty() || text.contains('\0') => {
            "the key or tag must not be empty or contain NUL"
        }
        (Some(tenant), None, Some(key), None) => return Ok(ErasureSelector::Key(tenant, key)),
        (Some(tenant), None, None, Some(tag)) => return Ok(ErasureSelector::Tag(tenant, tag)),
        (None, None, Some(_), None) | (None, None, None, Some(_)) => "`key` and `tag` need a `tenant`",
        _ => "specify exactly one of `id`, `key` and `tag`",
    };
    Err(ApiError::Unprocessable(problem.to_owned()))
}
