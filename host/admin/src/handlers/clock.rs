//! The steps of clocks that a host has not accepted yet (TL-14).

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::clock::PendingStep;

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::extract::{Deps, Reply};
use crate::operation::{Operation, get, post};
use crate::scope::{Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/clock", "get_clock", show)
            .requires(Role::Monitor, Scope::Host)
            .summary("Returns the time that this host trusts, and the steps of clocks that it has not accepted"),
        post("/api/v1/clock/accept", "accept_clock", accept)
            .requires(Role::Operate, Scope::Host)
            .summary("Accepts the pending steps of clocks, and returns them")
            .description(
                "Delays keep their length, and named times go by the new time. Other hosts follow within \
                 seconds for the database's clock, but not for their own.",
            ),
    ]
}

async fn show(State(deps): Deps) -> Reply<api::Clock> {
    Ok(Json(read_clocks(&deps).await?))
}

async fn accept(State(deps): Deps) -> Reply<api::Clock> {
    let steps = read_clocks(&deps).await?.steps;
    for step in &steps {
        deps.env.guard.update(|steps| steps.accept(step.clock, "an operator has said so", deps.env.clock.monotonic()));
    }
    deps.store.settle_clock_step().await?;
    Ok(Json(api::Clock { steps, ..read_clocks(&deps).await? }))
}

/// Reads both clocks, because an idle host may not have noticed a step yet, or that one was undone.
async fn read_clocks(deps: &AdminDeps) -> Result<api::Clock, ApiError> {
    let mut now = deps.env.now();
    if deps.store.uses_database_clock() {
        now = deps.store.database_time().await?.now.trusted;
    }
    let steps = deps.env.guard.pending().into_iter().map(|PendingStep { clock, step_ms, accepted_in }| {
        api::ClockStep { clock, step_ms, accepted_in_ms: accepted_in.as_millis() as u64 }
    });
    Ok(api::Clock { now, steps: steps.collect() })
}
