//! Makes a running guest yield often, and traps it once its deadline has passed.
//!
//! A yield only returns to `cores`, which shares the CPU among guests and decides whether this one's turn, its *time
//! slice*, is over. A guest yields in two cases:
//!
//! - The guest has used [`FUEL_PER_YIELD`]. Wasmtime charges bulk operations by their size, so that covers all of the
//!   guest's own work. Wasmtime's epoch interruption would do the same, but would instrument every loop a second time.
//! - It calls the host, and has not yielded for that reason within [`CHECK_INTERVAL`]. A host function can take long for
//!   little fuel, and one that charges fuel makes wasmtime begin its count again.
//!
//! Wasmtime runs the call hook before a yield for fuel too, so the hook is where both kinds of loop meet their deadline.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use forebay_platform::env;
use futures_util::future::BoxFuture;
use wasmtime::{CallHook, CallHookHandler, Store, StoreHookState, Trap};

use super::cores::yield_once;
use super::deadline::Deadline;
use super::imports::CallState;

/// About 0.1 ms of computation. A loop that misses the CPU's caches in every round takes a few milliseconds.
const FUEL_PER_YIELD: u64 = 250_000;
const CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// Makes the guest of `store` preemptible.
pub(super) fn enable(store: &mut Store<CallState>) -> wasmtime::Result<()> {
    store.call_hook_async(Checkpoint);
    store.fuel_async_yield_interval(Some(FUEL_PER_YIELD))
}

struct Checkpoint;

impl CallHookHandler<CallState> for Checkpoint {
    /// This is what `async_trait` would generate, except that it allocates only for a check. Wasmtime calls it twice for
    /// each call between host and guest, including one for every string and list that it copies into the guest.
    fn handle_call_event<'hook, 'store, 'future>(
        &'hook self,
        store: StoreHookState<'store, CallState>,
        event: CallHook,
    ) -> BoxFuture<'future, wasmtime::Result<()>>
    where
        'hook: 'future,
        'store: 'future,
    {
        if matches!(event, CallHook::CallingHost) && env::instant() >= store.data().checked_at + CHECK_INTERVAL {
            return Box::pin(check(store));
        }
        // Unlike `ready`, this future has no size.
        Box::pin(poll_fn(|_| Poll::Ready(Ok(()))))
    }
}

/// Traps if the deadline has passed, and otherwise yields.
async fn check(mut store: StoreHookState<'_, CallState>) -> wasmtime::Result<()> {
    let state = store.data_mut();
    // Every call sets its deadline before any guest code runs. A guest without one is stopped, to be safe.
    if state.deadline.as_ref().is_none_or(Deadline::has_passed) {
        // Unlike dropping the call, a trap produces a backtrace.
        return Err(Trap::Interrupt.into());
    }
    yield_once().await;
    state.checked_at = env::instant();
    Ok(())
}
