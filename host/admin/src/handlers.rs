//! The API's operations, in one module per resource.
//!
//! Each module declares its operations in `operations()`, above their handlers. To add one, write the handler and
//! declare it there. Its route, access checks, audit entry and OpenAPI description follow from that.

mod audit;
mod bindings;
mod cancel;
mod catalog;
mod clock;
mod credentials;
mod cutover;
mod destinations;
mod diagnosis;
mod dry_runs;
mod erasure;
mod events;
pub(crate) mod health;
mod lanes;
mod messages;
mod packs;
mod parked;
mod records;
mod rewinds;
mod routes;
mod runs;
mod schedules;
mod secrets;
pub(crate) mod send;
mod settings;
mod shards;
mod start;
mod stats;
mod tenants;
mod tokens;

use std::sync::Arc;

use crate::operation::Operation;

pub(crate) fn operations() -> Arc<[Arc<Operation>]> {
    let resources = [
        audit::operations(),
        bindings::operations(),
        cancel::operations(),
        erasure::operations(),
        catalog::operations(),
        clock::operations(),
        credentials::operations(),
        cutover::operations(),
        destinations::operations(),
        dry_runs::operations(),
        events::operations(),
        health::operations(),
        lanes::operations(),
        messages::operations(),
        packs::operations(),
        parked::operations(),
        rewinds::operations(),
        routes::operations(),
        runs::operations(),
        secrets::operations(),
        send::operations(),
        settings::operations(),
        schedules::operations(),
        shards::operations(),
        start::operations(),
        records::operations(),
        stats::operations(),
        tenants::operations(),
        tokens::operations(),
    ];
    resources.into_iter().flatten().map(Arc::new).collect()
}
