//! Ways to await several steps, where those of `futures` do not fit.
//!
//! A *step* is an operation that the host carries out for the flow, such as a request or a sleep. Dropping its future
//! gives it up, so it matters when a combinator drops its futures.

use std::collections::BTreeMap;
use std::pin::pin;

use futures_util::future::{Either, select};
use futures_util::stream::{FuturesUnordered, TryStreamExt};

/// Awaits futures concurrently, and returns their results in order or the first error to occur.
///
/// An error drops the other futures, which aborts their requests. [`join_all`](crate::join_all) lets all of them
/// finish.
///
/// Unlike its namesake in `futures`, it never holds an error back while other futures start steps. The host can send a
/// request again only if no step has started since its response, so holding an error back would make
/// [`Response::retry_after`](crate::Response::retry_after) fail.
pub async fn try_join_all<T, E>(futures: impl IntoIterator<Item: Future<Output = Result<T, E>>>) -> Result<Vec<T>, E> {
    let numbered = futures.into_iter().enumerate().map(|(index, future)| async move { Ok((index, future.await?)) });
    let results: BTreeMap<usize, T> = numbered.collect::<FuturesUnordered<_>>().try_collect().await?;
    Ok(results.into_values().collect())
}

/// Returns the output of the future that finishes first, and drops the other.
///
/// That aborts the loser's requests and withdraws its sleeps, waits and calls. To keep a future, pass `&mut future`.
///
/// ```
/// # use std::time::Duration;
/// # use forebay_sdk::{Context, Either, Failure, race};
/// # async fn flow(ctx: &Context) -> Result<(), Failure> {
/// match race(ctx.call::<u32>("count", &"orders"), ctx.sleep(Duration::from_secs(60))).await {
///     Either::Left(count) => ctx.set_result(&count?),
///     Either::Right(slept) => slept.and(Err(Failure::reject("counting took too long"))),
/// }
/// # }
/// ```
pub async fn race<A: Future, B: Future>(left: A, right: B) -> Either<A::Output, B::Output> {
    match select(pin!(left), pin!(right)).await {
        Either::Left((output, _)) => Either::Left(output),
        Either::Right((output, _)) => Either::Right(output),
    }
}
