//! Rare writes, which gain nothing from batching and so need no request type of their own.

use std::any::Any;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use crate::transaction::{Results, Transaction};

/// Number of ordinals of each kind that an operation may allocate.
pub(super) const ROWS_MAX: usize = 256;

/// Applies a request within a transaction. It runs again if the transaction is retried.
pub(crate) type Apply<Q, A> = for<'t> fn(&'t mut Transaction<'_>, Q) -> BoxFuture<'t, Result<A, sqlx::Error>>;

/// The result of an [`Operation`].
pub(crate) type Output = Box<dyn Any + Send>;

/// A request together with its [`Apply`] function.
pub(crate) type Operation =
    Arc<dyn for<'t> Fn(&'t mut Transaction<'_>) -> BoxFuture<'t, Result<Output, sqlx::Error>> + Send + Sync>;

pub(crate) fn new<Q: Clone + Send + Sync + 'static, A: Send + 'static>(request: Q, apply: Apply<Q, A>) -> Operation {
    Arc::new(move |tx| {
        let output = apply(tx, request.clone());
        Box::pin(async move { Ok(Box::new(output.await?) as Output) })
    })
}

pub(super) async fn apply(
    tx: &mut Transaction<'_>,
    operations: Vec<Operation>,
) -> Result<Results<Output>, sqlx::Error> {
    let mut results = Vec::with_capacity(operations.len());
    for operation in operations {
        tx.load_time().await?;
        results.push(Ok(operation(tx).await?));
    }
    Ok(results)
}
