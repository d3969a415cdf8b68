//! `PATCH /api/v1/rewinds`, with which an operator recovers from a rewind.
//!
//! The operator acknowledges a [`Rewind`](forebay_api::Rewind) here, and releases the *hold* on the work that it has
//! brought back, or holds all work in the meantime. `GET /api/v1/stats` shows both.

use axum::Json;
use axum::extract::State;
use forebay_api as api;

use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Reply};
use crate::operation::{Operation, patch};
use crate::scope::{Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        patch("/api/v1/rewinds", "update_rewinds", update)
            .requires(Role::Operate, Scope::Host)
            // A rewind can bring back API tokens that were revoked, so it suspends them. Only an admin may accept them
            // again.
            .option("resume_tokens", Role::Admin, Scope::Host)
            .audit_values(&["held", "acknowledge", "resume_tokens"])
            .summary("Acknowledges a rewind, or holds or releases delivery and flows on all hosts")
            .description("`GET /api/v1/stats` lists the rewinds. Other hosts apply a hold within seconds.")
            .errors(&[codes::NOT_FOUND]),
    ]
}

async fn update(State(deps): Deps, JsonBody(request): JsonBody<api::RewindsUpdate>) -> Reply<api::Rewinds> {
    let rewinds = deps.store.rewinds().update(request, deps.env.now()).await?;
    let rewinds = rewinds.ok_or_else(|| ApiError::NotFound("rewind".to_owned()))?;
    // A host learns of a hold when it refreshes its cached configuration. This one does so before it responds.
    if let Ok(services) = deps.services() {
        services.resources().sync().await?;
    }
    Ok(Json(rewinds))
}
