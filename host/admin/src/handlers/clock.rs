//! Shows and accepts clock jumps.
//!
//! The host distrusts the new time while a [jump](forebay_core::clock) is pending. An operator who knows that the new
//! time is right can accept it here.

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::clock::PendingJump;

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::extract::{Deps, Reply};
use crate::operation::{Operation, get, post};
use crate::scope::{Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/clock", "get_clock", show)
            .requires(Role::Monitor, Scope::Host)
            .summary("Returns the time that this host trusts, and the clock jumps that it has not accepted"),
        post("/api/v1/clock/accept", "accept_clock", accept)
            .requires(Role::Operate, Scope::Host)
            .summary("Accepts the pending clock jumps, and returns them")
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
    let jumps = read_clocks(&deps).await?.jumps;
    for jump in &jumps {
        // The guard is this host's record of the pending jumps.
        deps.env.guard.update(|guard| guard.accept(jump.clock, "an operator has said so", deps.env.clock.monotonic()));
    }
    // A jump of the store's clock takes effect with a write, which shifts the stored delays so that they keep their
    // length.
    deps.store.settle_clock_jump().await?;
    Ok(Json(api::Clock { jumps, ..read_clocks(&deps).await? }))
}

/// Reads both clocks, because an idle host may not have noticed a jump yet, or that one was undone.
async fn read_clocks(deps: &AdminDeps) -> Result<api::Clock, ApiError> {
    let mut now = deps.env.now();
    if deps.store.uses_database_clock() {
        now = deps.store.database_time().await?.now.trusted;
    }
    let jumps = deps.env.guard.pending().into_iter().map(|PendingJump { clock, jump_ms, accepted_in }| {
        api::ClockJump { clock, jump_ms, accepted_in_ms: accepted_in.as_millis() as u64 }
    });
    Ok(api::Clock { now, jumps: jumps.collect() })
}
