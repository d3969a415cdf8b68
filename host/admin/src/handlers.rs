//! The API's operations, in one module per resource.
//!
//! Each module declares its operations in `operations()`, above their handlers. To add one, write the handler and
//! declare it there. Its route, access checks, audit entry and OpenAPI description follow from that.

mod applicable;
mod audit;
mod bindings;
mod body;
mod cancel;
mod catalog;
mod clock;
mod connections;
mod credentials;
mod cutover;
mod destinations;
mod diagnosis;
mod dry_runs;
mod erasure;
mod events;
mod executions;
pub(crate) mod health;
mod lanes;
mod messages;
mod packs;
mod parked;
mod records;
mod resolve;
mod rewinds;
mod routes;
pub(crate) mod run_feeds;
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
mod waiting;

use std::sync::Arc;

use crate::operation::Operation;

/// Returns all operations, each with the OpenAPI tag of its module.
pub(crate) fn operations() -> Arc<[Arc<Operation>]> {
    let resources = [
        ("access", audit::operations()),
        ("destinations", bindings::operations()),
        ("runs", cancel::operations()),
        ("runs", erasure::operations()),
        ("access", catalog::operations()),
        ("host", clock::operations()),
        ("connections", connections::operations()),
        ("credentials", credentials::operations()),
        ("packs", cutover::operations()),
        ("destinations", destinations::operations()),
        ("packs", dry_runs::operations()),
        ("events", events::operations()),
        ("runs", executions::operations()),
        ("host", health::operations()),
        ("destinations", lanes::operations()),
        ("messages", messages::operations()),
        ("packs", packs::operations()),
        ("events", parked::operations()),
        ("messages", resolve::message_operations()),
        ("runs", resolve::run_operations()),
        ("host", rewinds::operations()),
        ("events", routes::operations()),
        ("runs", runs::operations()),
        ("runs", run_feeds::operations()),
        ("tenants", secrets::operations()),
        ("messages", send::operations()),
        ("packs", settings::operations()),
        ("packs", schedules::operations()),
        ("host", shards::operations()),
        ("runs", start::operations()),
        ("records", records::operations()),
        ("host", stats::operations()),
        ("tenants", tenants::operations()),
        ("access", tokens::operations()),
    ];
    let mut tagged = Vec::new();
    for (tag, operations) in resources {
        tagged.extend(operations.into_iter().map(|operation| Arc::new(Operation { tag, ..operation })));
    }
    tagged.into()
}
