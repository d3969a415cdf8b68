//! The points in a run's life that a caller can wait for. `flows::runs::waiters` does the waiting.

/// Something that a run has done. An end also concerns those who wait for a response, since none will follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Milestone {
    /// It has given the response to its Event's request.
    Responded,
    /// It is done or dead.
    Ended,
}
