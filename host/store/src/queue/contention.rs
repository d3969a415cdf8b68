//! Keeps a locked ordering lane from delaying the other requests of a transaction. Adding or finishing a run locks the
//! row of its ordering lane.
//!
//! A group of webhooks or of finished runs touches dozens of lanes, so almost any two groups overlap. If they waited
//! for each other's locks, the whole cluster would commit one group at a time. A group therefore skips locked lanes. It
//! *defers* the requests that need them, commits the rest, and the deferred requests are submitted again.
//!
//! A child run that ends must lock the row of the parent that waits for it, and is deferred in the same way.

use forebay_sql::Engine;

use crate::StoreError;

/// After this many deferrals, a request's transaction waits for its lanes, so that the request cannot starve.
///
/// This must be rare: a waiting group holds its other lanes, which causes more deferrals and so more waiting.
const DEFERRALS_MAX: u32 = 12;

/// A request that may be deferred.
#[derive(Debug, Clone)]
pub(crate) struct Attempt<Q> {
    pub(crate) request: Q,
    deferrals: u32,
}

/// Result of an [`Attempt`].
#[derive(Debug)]
pub(crate) enum Attempted<Q, A> {
    Done(A),
    /// Another transaction holds one of the request's lanes. The request had no effect.
    Deferred(Box<Attempt<Q>>),
}

/// Policy for a lane that another transaction has locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnBusy {
    Wait,
    Skip,
}

impl<Q> Attempt<Q> {
    pub(crate) fn first(request: Q) -> Self {
        Self { request, deferrals: 0 }
    }

    /// Returns an attempt that cannot be deferred again.
    #[cfg(test)]
    pub(crate) fn last(request: Q) -> Self {
        Self { request, deferrals: DEFERRALS_MAX }
    }

    pub(super) fn defer<A>(self) -> Attempted<Q, A> {
        Attempted::Deferred(Box::new(Self { deferrals: self.deferrals + 1, ..self }))
    }
}

impl OnBusy {
    /// Chooses the behaviour for a group. A lone request waits, since it delays no other.
    pub(super) fn for_group<Q>(engine: Engine, group: &[Attempt<Q>]) -> Self {
        let may_defer = group.len() > 1 && group.iter().all(|attempt| attempt.deferrals < DEFERRALS_MAX);
        // SQLite has only one writer, so no lane is ever busy. Some servers, such as TiDB, cannot skip locked rows.
        if may_defer && engine.is_server() && engine.skips_locked() { OnBusy::Skip } else { OnBusy::Wait }
    }
}

/// Submits `request` until it is no longer deferred.
pub(crate) async fn until_done<Q, A, F>(request: Q, submit: impl Fn(Attempt<Q>) -> F) -> Result<A, StoreError>
where
    F: Future<Output = Result<Attempted<Q, A>, StoreError>>,
{
    let mut attempt = Attempt::first(request);
    loop {
        match submit(attempt).await? {
            Attempted::Done(outcome) => return Ok(outcome),
            Attempted::Deferred(next) => attempt = *next,
        }
        metrics::counter!("forebay_store_deferrals_total").increment(1);
    }
}
