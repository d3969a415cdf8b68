//! The points in a run's life that a caller can wait for, such as an HTTP request that is answered with the run's
//! response.
//!
//! A transaction lists the milestones that it reaches. Once it is durable, the writer passes them to
//! `flows::runs::waiters`, which wakes the callers, and to `flows::run_feed::topics`.

/// Something that a run has done. An end also concerns those who wait for a response, since none will follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Milestone {
    /// It has news for the readers of its feed. This milestone names the run's chain.
    Reported,
    /// It has given the response to its Event's request.
    Responded,
    /// It is done or dead.
    Ended,
}
