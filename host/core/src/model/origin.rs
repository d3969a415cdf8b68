//! The ways in which a run comes to exist.

use macro_rules_attribute::apply;

use crate::named_enum;

/// What has caused a run.
#[apply(named_enum!)]
pub enum RunOrigin {
    /// A webhook on a tenant's route.
    Route,
    // An app defines how tenants connect to one provider. All tenants share its webhook URL.
    /// A webhook on the route of an app.
    App,
    /// A request to start a flow.
    Api,
    /// The tick of a schedule.
    Schedule,
    /// A named timer.
    Timer,
    /// A step of its parent.
    Child,
    // A flow can continue in a new execution, whose journal of recorded steps starts empty.
    /// A run that has continued as this one.
    Successor,
    /// A customer who connects or disconnects.
    Connection,
    // An operator starts it, usually after a failure.
    /// The replay of a run that had ended.
    Replay,
}
