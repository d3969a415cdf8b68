//! Polling with a timeout.

use std::fmt::Debug;
use std::time::Duration;

use anyhow::bail;
use forebay_platform::env::{self, Env};

/// Generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Cargo first waits for the builds of other tests in the shared target directory, which can take minutes each.
const BUILD_TIMEOUT: Duration = Duration::from_secs(600);
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Calls `poll` until its value satisfies `condition`, and returns that value. Errors from `poll` are retried.
///
/// # Errors
///
/// Fails on timeout, reporting `description` and the last result of `poll`.
pub(crate) async fn until<T: Debug>(
    description: &str,
    poll: impl AsyncFnMut() -> anyhow::Result<T>,
    condition: impl Fn(&T) -> bool,
) -> anyhow::Result<T> {
    within(TIMEOUT, description, poll, condition).await
}

/// Like [`until`], for what needs a build of a pack first.
///
/// # Errors
///
/// Fails on timeout, reporting `description` and the last result of `poll`.
pub(crate) async fn until_built<T: Debug>(
    description: &str,
    poll: impl AsyncFnMut() -> anyhow::Result<T>,
    condition: impl Fn(&T) -> bool,
) -> anyhow::Result<T> {
    within(BUILD_TIMEOUT, description, poll, condition).await
}

/// Like [`until`], for what a longer timeout of the host would also bring about.
///
/// # Errors
///
/// Fails after `timeout`, reporting `description` and the last result of `poll`.
pub(crate) async fn within<T: Debug>(
    timeout: Duration,
    description: &str,
    mut poll: impl AsyncFnMut() -> anyhow::Result<T>,
    condition: impl Fn(&T) -> bool,
) -> anyhow::Result<T> {
    let clock = Env::system().clock;
    let deadline = clock.monotonic() + timeout;
    let mut pause = PAUSE_MIN;
    loop {
        let value = match poll().await {
            Ok(value) if condition(&value) => return Ok(value),
            other => other,
        };
        if clock.monotonic() > deadline {
            bail!("timed out after {} s waiting for: {description}; last result: {value:?}", timeout.as_secs());
        }
        env::sleep(pause).await;
        // A poll can cost the host more than the work that is awaited, so a long wait polls less often.
        pause = (pause + pause / 8).min(PAUSE_MAX);
    }
}
