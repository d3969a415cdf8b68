//! The ways in which a run comes to exist.

use macro_rules_attribute::apply;

use crate::named_enum;

/// What has caused a run.
#[apply(named_enum!)]
pub enum RunOrigin {
    /// A webhook on a tenant's route.
    Route,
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
    /// A run that has continued as this one.
    Successor,
    /// A customer who connects or disconnects.
    Connection,
    /// The replay of a run that had ended.
    Replay,
}
