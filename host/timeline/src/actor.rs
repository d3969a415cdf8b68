//! Runs a shard's actor, which is the task that executes [`Shard::run`], on a dedicated thread, and restarts it after a
//! panic.
//!
//! The host that holds a shard's lease keeps its messages in a local index, claims those that are due, and hands them
//! to the publisher.
//!
//! ```text
//!   running ──(panic)──> cleanup ──(backoff)──> running
//!      │                    └─(too many panics)─> withdrawn, or down until the host restarts
//!      └─(stop)─> done
//! ```
//!
//! A panic is a bug triggered by the shard's data. The trigger may be transient or permanent, so restarts are limited
//! and use exponential backoff. When they are used up, a host that shares its database *withdraws*: it records that the
//! shard should be assigned to another host. Exiting the process on a panic would stop the healthy shards too.
//!
//! Invariant: a shard has at most one actor. The replacement starts on the same thread, after the panicked actor has
//! unwound and its tasks have exited. By then the index is closed. The replacement inherits the attempts that are still
//! in flight.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use forebay_api::{FaultRecovery, ShardFault};
use forebay_core::model::failure;
use forebay_core::model::retry::RetryPolicy;
use forebay_platform::env;
use futures_util::FutureExt;
use tokio::sync::watch;

use super::context::ShardContext;
use super::shard::Shard;
#[cfg(test)]
use super::tests::failpoint;

/// Default restart policy for a panicked shard actor.
pub const PANIC_RESTART_POLICY: RetryPolicy =
    RetryPolicy { initial: Duration::from_secs(1), max: Duration::from_secs(60), failures_max: 8 };
/// Uptime after which the panic count resets.
const PANIC_RESET_AFTER: Duration = Duration::from_secs(600);

/// Spawns the shard's thread. The returned channel closes when the thread exits for any reason.
pub(super) fn spawn(shard: Shard) -> std::io::Result<watch::Receiver<()>> {
    let (done_tx, done_rx) = watch::channel(());
    env::spawn_thread(&format!("shard-{}", shard.id.0), env::Driver::Shared, async move {
        let _done_tx = done_tx;
        Actor { shard, panics: 0 }.run().await;
    })?;
    Ok(done_rx)
}

struct Actor {
    shard: Shard,
    /// Number of consecutive panics.
    panics: u32,
}

impl Actor {
    async fn run(mut self) {
        let clock = Arc::clone(&self.shard.ctx.env.clock);
        loop {
            let started_at = clock.monotonic();
            let result = AssertUnwindSafe(self.shard.run()).catch_unwind().await;
            self.shard.status.set_active(false);
            let Err(panic) = result else { return };
            #[cfg(test)]
            // A test is simulating the death of the process, so there must be no cleanup or restart.
            if panic.is::<failpoint::Crash>() {
                return;
            }
            if clock.monotonic().saturating_sub(started_at) >= PANIC_RESET_AFTER {
                self.panics = 0;
            }
            self.panics += 1;
            self.shard.metrics.record_exit("panic");
            self.shard.metrics.reset();
            let should_restart = self.handle_panic(panic_message(&*panic)).await;
            if !should_restart {
                return;
            }
        }
    }

    /// Cleans up after a panic and waits out the backoff. Returns `true` if the actor should restart.
    async fn handle_panic(&mut self, reason: String) -> bool {
        let shard = &self.shard;
        let panics = self.panics;
        let ShardContext { options, env, publisher, stop, .. } = &*shard.ctx;
        // Without an actor, nothing watches whether another host owns the shard, or answers requests to it.
        shard.status.set_remote(false);
        shard.status.set_request_sender(None);
        let number = shard.id.0;
        tracing::error!(shard = number, panics, reason, "shard actor panicked");
        let delay = options.restart_policy.delay_after(panics, &number.to_be_bytes());
        let restart_at = env.now() + delay.unwrap_or_default();
        self.report_fault(
            &reason,
            if delay.is_some() { FaultRecovery::RestartAt(restart_at) } else { FaultRecovery::Down },
        );
        if let Some(lease) = shard.resources.lease() {
            // Take back the claims for which the publisher has not yet begun to record an attempt. Their messages are
            // unchanged, so the shard's next actor or owner claims them again.
            publisher.recall(lease, |_| true);
        }
        // Wait for the actor's tasks, which may keep the index open. A stop must not cut this short, because shutdown
        // guarantees that the index is closed.
        shard.resources.drain().await;
        let Some(delay) = delay else { return self.give_up(reason).await };
        tokio::select! {
            () = env::sleep(delay) => {}
            () = stop.cancelled() => {}
        }
        if stop.is_cancelled() {
            self.release().await;
            return false;
        }
        self.report_fault(&reason, FaultRecovery::Restarted);
        true
    }

    /// Withdraws from the shard if the store is shared. Returns `true` if the actor should keep running.
    async fn give_up(&mut self, reason: String) -> bool {
        let shard = &self.shard;
        if shard.ctx.store.is_shared() && !shard.ctx.stop.is_cancelled() {
            self.report_fault(&reason, FaultRecovery::Withdrawn);
            let message = format!("shard actor panicked {} times: {reason}", self.panics);
            // This waits a limited time for another host to take the shard. The actor then starts afresh, so that this
            // host can own the shard again later.
            if shard.withdraw(shard.resources.lease(), &message).await {
                self.panics = 0;
                return !self.shard.ctx.stop.is_cancelled();
            }
            self.report_fault(&reason, FaultRecovery::Down);
        }
        tracing::error!(
            shard = self.shard.id.0,
            panics = self.panics,
            "shard disabled after repeated panics; restart the host to resume delivery"
        );
        self.release().await;
        false
    }

    async fn release(&self) {
        if let Some(lease) = self.shard.resources.lease() {
            self.shard.release(lease).await;
        }
    }

    fn report_fault(&self, reason: &str, recovery: FaultRecovery) {
        let shard = self.shard.id;
        let panics = self.panics;
        let reason = reason.to_owned();
        *self.shard.status.fault.lock() = Some(ShardFault { shard, panics, reason, recovery });
    }
}

/// Extracts the message from a panic payload, truncated for storage.
fn panic_message(panic: &(dyn Any + Send)) -> String {
    let message = if let Some(message) = panic.downcast_ref::<&str>() {
        (*message).to_owned()
    } else if let Some(message) = panic.downcast_ref::<String>() {
        message.clone()
    } else {
        "non-string panic payload".to_owned()
    };
    failure::truncate_message(message)
}
