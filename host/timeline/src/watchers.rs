//! Supervises the tasks that keep shared watch channels up to date.
//!
//! A watch channel retains its last value, so a dead watcher would otherwise go unnoticed. A watcher that panics is
//! restarted, and its value is stale during the restart delay. After repeated panics its channel is closed, which stops
//! the shards.

use std::time::Duration;

use forebay_platform::env;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Spawns `task` to update a channel that starts at `initial`, restarting it after a panic until `stop` is cancelled.
pub(super) fn spawn_watcher<T, F>(
    name: &'static str,
    initial: T,
    stop: &CancellationToken,
    task: impl Fn(watch::Sender<T>, CancellationToken) -> F + Send + Sync + 'static,
) -> watch::Receiver<T>
where
    T: Send + Sync + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let (sender, receiver) = watch::channel(initial);
    env::spawn("timeline watcher", supervise(name, sender, stop.clone(), env::RESTART_DELAY, task));
    receiver
}

async fn supervise<T, F>(
    name: &'static str,
    sender: watch::Sender<T>,
    stop: CancellationToken,
    restart_delay: Duration,
    task: impl Fn(watch::Sender<T>, CancellationToken) -> F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    if let Err(error) = env::restart_on_panic(name, restart_delay, &stop, || task(sender.clone(), stop.clone())).await {
        tracing::error!(task = name, %error, "timeline watcher disabled; shards will stop using its last value");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use forebay_platform::env::PANICS_MAX;

    use super::*;

    /// Spawns a watcher that panics `times` times and then publishes a value.
    fn spawn_panicking(times: u32) -> (watch::Receiver<u32>, Arc<AtomicU32>) {
        let (sender, receiver) = watch::channel(0);
        let starts = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&starts);
        let stop = CancellationToken::new();
        let task = move |sender: watch::Sender<u32>, _| {
            let number = counter.fetch_add(1, Ordering::SeqCst);
            async move {
                assert!(number >= times, "injected watcher panic");
                sender.send_replace(number);
                std::future::pending::<()>().await;
            }
        };
        env::spawn("test supervisor", supervise("panicking watcher", sender, stop, Duration::ZERO, task));
        (receiver, starts)
    }

    #[tokio::test]
    async fn watcher_restarts_after_panic() {
        let (mut receiver, _) = spawn_panicking(PANICS_MAX - 1);
        receiver.changed().await.unwrap();
        assert_eq!(*receiver.borrow(), PANICS_MAX - 1);
    }

    #[tokio::test]
    async fn repeated_panics_close_the_channel() {
        let (mut receiver, starts) = spawn_panicking(u32::MAX);
        assert!(receiver.changed().await.is_err(), "channel should be closed");
        assert_eq!(starts.load(Ordering::SeqCst), PANICS_MAX);
    }
}
