//! Tells the supervisor which credentials are in a phase, without scanning those that have not changed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use forebay_store::ResourceKey;
use tokio::time::timeout;

use crate::credentials::{CredentialId, Credentials};
use crate::resources::CREDENTIAL_KIND;

/// Interval at which the credentials are tried again that could not be decrypted.
const UNREADABLE_RETRY_INTERVAL: Duration = Duration::from_secs(60);

impl Credentials {
    /// Returns the watch that reports the credentials that are in a phase. A host may have only one.
    pub fn watch_phases(self: &Arc<Self>) -> PhaseWatch {
        PhaseWatch {
            credentials: Arc::clone(self),
            revision: 0,
            backlog: Vec::new(),
            unreadable: BTreeSet::new(),
            retry_at: Duration::ZERO,
        }
    }
}

/// Reports the credentials that are in a phase. It decrypts each version of a credential once, and keeps none.
pub struct PhaseWatch {
    credentials: Arc<Credentials>,
    /// The position up to which the cache's log of changed credentials has been read.
    revision: u64,
    /// The credentials that have changed, and have not been looked at yet.
    backlog: Vec<ResourceKey>,
    /// The credentials that could not be decrypted. The operator may add their key without changing them.
    unreadable: BTreeSet<ResourceKey>,
    /// The monotonic time at which `unreadable` is tried again.
    retry_at: Duration,
}

impl PhaseWatch {
    /// Waits for a credential that has changed and is in a phase. Cancel safe.
    pub async fn next(&mut self) -> CredentialId {
        loop {
            tokio::task::yield_now().await;
            let Some(key) = self.backlog.pop() else {
                self.refill().await;
                continue;
            };
            let Some(id) = CredentialId::of(&key) else { continue };
            match self.credentials.pending_phase(&id) {
                Ok(Some(_)) => return id,
                Ok(None) => {}
                Err(_) => _ = self.unreadable.insert(key),
            }
        }
    }

    async fn refill(&mut self) {
        let resources = &self.credentials.resources;
        let all = || resources.list(CREDENTIAL_KIND).iter().map(|entry| entry.resource.key.clone()).collect();
        // If the log of changes no longer reaches back to `revision`, every credential has to be looked at.
        self.backlog = resources.changed_credentials(&mut self.revision).unwrap_or_else(all);
        let now = self.credentials.env.clock.monotonic();
        if now >= self.retry_at {
            self.backlog.extend(std::mem::take(&mut self.unreadable));
            self.retry_at = now + UNREADABLE_RETRY_INTERVAL;
        }
        if self.backlog.is_empty() {
            _ = timeout(UNREADABLE_RETRY_INTERVAL, resources.credential_changed.notified()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::wakeups::{Sleeper, without_timers};
    use forebay_store::testing::Fixture;
    use serde_json::json;

    use crate::{Author, Change, CredentialId};

    #[tokio::test]
    async fn changed_credential_wakes_the_watch() {
        let fixture = Fixture::new().await;
        let host = crate::testing::tenants(&fixture.store, fixture.directory.path(), &fixture.env).await;
        let id = CredentialId::new(None, "api".parse().unwrap());
        let spec = serde_json::from_value(json!({"type": "bearer", "token": "a-long-secret-token"})).unwrap();
        let mut watch = host.credentials.watch_phases();
        tokio::time::pause();
        let refill = Sleeper::new(watch.refill());
        without_timers(async {
            host.credentials.submit(&id, Change::Replace(&spec), Author::Operator { force: false }).await.unwrap();
            host.resources.sync().await.unwrap();
        })
        .await;
        refill.finish();
    }
}
