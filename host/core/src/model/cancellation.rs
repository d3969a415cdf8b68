//! The progress of a run's cancellation.
//!
//! A cancellation is first a request, so that the flow can undo its work with *shielded* steps, which are still carried
//! out.
//!
//! A run that has not started, or is cancelled by force, goes straight to `Completed`. One that finishes its work before it
//! notices the request stays `Requested`, and has succeeded.

use macro_rules_attribute::apply;

use crate::named_enum;

/// How far the cancellation of a run has come.
#[apply(named_enum!)]
#[derive(Default)]
pub enum Cancellation {
    /// The run was not cancelled.
    #[default]
    None,
    /// Each step that the flow starts ends as cancelled, without an effect, unless it is shielded.
    Requested,
    /// The run has ended because it was cancelled.
    Completed,
}
