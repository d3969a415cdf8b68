//! Writes that carry their own code, and so need no request type of their own.
//!
//! Frequent writes have a variant of `Request`, so that the writer can batch their statements. A rare one passes a
//! closure to `Store::write` or `Store::command`, which wrap it in an [`Operation`] or a [`Command`]. The result is
//! boxed as `Any` on its way through the writer, and the caller downcasts it.

use std::any::Any;
use std::sync::Arc;

use forebay_core::model::ids::MessageId;
use forebay_sql::SqlError;
use futures_util::future::BoxFuture;

use super::class::WriteClass;
use crate::commit::transaction::{Results, Transaction};
use crate::delivery::messages::transitions::MessageSet;

/// The result of an [`Operation`] or a [`Command`].
pub(crate) type Output = Box<dyn Any + Send>;

type Pending<'t, A> = BoxFuture<'t, Result<A, SqlError>>;

/// The code of an [`Operation`]. Each attempt of the transaction runs a clone of it.
pub(crate) trait Apply<A>:
    for<'t> FnOnce(&'t mut Transaction<'_>) -> Pending<'t, A> + Clone + Send + Sync + 'static
{
}

impl<A, F> Apply<A> for F where
    F: for<'t> FnOnce(&'t mut Transaction<'_>) -> Pending<'t, A> + Clone + Send + Sync + 'static
{
}

type ErasedApply = dyn for<'t> Fn(&'t mut Transaction<'_>) -> Pending<'t, Output> + Send + Sync;

/// A rare write. It shares a commit with other requests, but no statements.
#[derive(Clone)]
pub(crate) struct Operation {
    /// The name under which failures are tracked.
    pub(super) name: &'static str,
    pub(super) class: WriteClass,
    /// The most rows that it writes. This limits how many requests share its commit, and how many keys it may allocate.
    pub(super) rows: usize,
    apply: Arc<ErasedApply>,
}

impl Operation {
    pub(crate) fn new<A: Send + 'static>(
        name: &'static str,
        class: WriteClass,
        rows: usize,
        apply: impl Apply<A>,
    ) -> Self {
        let apply: Arc<ErasedApply> = Arc::new(move |tx| {
            let output = apply.clone()(tx);
            Box::pin(async move { Ok(Box::new(output.await?) as Output) })
        });
        Self { name, class, rows, apply }
    }
}

/// Runs operations in order.
pub(super) async fn apply(tx: &mut Transaction<'_>, operations: Vec<Operation>) -> Result<Results<Output>, SqlError> {
    let mut results = Vec::with_capacity(operations.len());
    for operation in operations {
        // On a server, `tx.time` panics until a query has fetched the database's time. The closure may call it first.
        tx.load_time().await?;
        results.push(Ok((operation.apply)(tx).await?));
    }
    Ok(results)
}

/// A change to queued messages, such as a cancellation. Any host may make it, whereas sending a message needs the lease
/// on its shard (partition). The messages of all commands are loaded and saved together.
#[derive(Clone)]
pub(crate) struct Command {
    pub(crate) name: &'static str,
    pub(crate) ids: Vec<MessageId>,
    pub(crate) apply: Arc<dyn Fn(&mut MessageSet<'_>) -> Output + Send + Sync>,
}
