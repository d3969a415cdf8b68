//! Limits how many keys a tenant can try at the provider of a form (an app whose customers connect by entering a key).
//! The host tries each key from its own address, so the provider would hold the host responsible for guessing.
//!
//! An attempt is counted in the store before the provider is asked, so neither concurrent requests nor several hosts
//! exceed the limit. An attempt that connects the tenant is given back, so one that finds none left waits for those that
//! are under way.

use std::time::Duration;

use forebay_platform::env;
use forebay_store::{ResourceKey, ResourceOp};
use serde::{Deserialize, Serialize};

use super::LinkError;
use crate::credentials::forms::FormError;
use crate::credentials::{CredentialId, Credentials};
use crate::entry::Entry;

/// How often the form of one link can be submitted. More would let its holder guess keys from the host's address.
pub(super) const ATTEMPTS_MAX: u32 = 8;

/// The kind of the resources that hold the counts. There is one for each tenant and app.
pub(super) const ATTEMPTS_KIND: &str = "attempts";

/// Time after which the counts start again.
const PERIOD: Duration = Duration::from_secs(600);
/// Attempts of all links together. A link allows `ATTEMPTS_MAX` attempts. That alone is no limit, because a tenant's
/// API token can create any number of links.
const LINK_ATTEMPTS_MAX: u32 = 4 * ATTEMPTS_MAX;
/// Time for which an attempt waits for those that are under way, which is longer than they can take.
const WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How the fields of a form have arrived. Each has its own count, so that the holder of a link cannot block the API.
#[derive(Clone, Copy)]
pub(super) enum Channel {
    Api,
    Link,
}

/// What becomes of an attempt that has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Returned,
    Counted,
}

#[derive(Serialize, Deserialize)]
struct Attempts {
    /// The start of the period, as Unix time in milliseconds.
    since: i64,
    api: u32,
    link: u32,
    /// How many of them are under way.
    #[serde(default)]
    open: u32,
}

impl Attempts {
    fn count(&mut self, channel: Channel) -> &mut u32 {
        match channel {
            Channel::Api => &mut self.api,
            Channel::Link => &mut self.link,
        }
    }

    fn save(&self) -> ResourceOp {
        ResourceOp::Set(serde_json::json!(self).to_string())
    }
}

fn key(id: &CredentialId) -> ResourceKey {
    ResourceKey::new(ATTEMPTS_KIND, id.tenant.as_ref(), id.name.as_str())
}

impl Credentials {
    /// Counts an attempt, or fails if none is left.
    pub(super) async fn take_attempt(&self, id: &CredentialId, channel: Channel) -> Result<(), LinkError> {
        let count_max = match channel {
            Channel::Api => ATTEMPTS_MAX,
            Channel::Link => LINK_ATTEMPTS_MAX,
        };
        let _turn = self.attempt_turns.take(id.tenant.as_ref()).await;
        let deadline = env::deadline(WAIT_MAX);
        loop {
            let mut is_taken = false;
            let decide = |entry: Option<&Entry>| {
                let mut attempts = self.current_attempts(entry);
                is_taken = *attempts.count(channel) < count_max;
                if is_taken {
                    *attempts.count(channel) += 1;
                    attempts.open += 1;
                    return Ok(Some(attempts.save()));
                }
                // The attempts of a host that has stopped never end.
                let is_recent = entry.is_some_and(|entry| self.resources.unchanged_for(entry) < WAIT_MAX);
                let may_wait = attempts.open > 0 && is_recent && !env::has_passed(deadline);
                if may_wait { Ok(None) } else { Err(LinkError::Form(FormError::TooManyAttempts)) }
            };
            self.resources.try_update(&key(id), decide).await?;
            if is_taken {
                return Ok(());
            }
            env::sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends an attempt. If the store fails, it stays counted until its period ends.
    pub(super) async fn end_attempt(&self, id: &CredentialId, channel: Channel, verdict: Verdict) {
        _ = self.resources.update(&key(id), |entry| Ok(self.after_attempt(entry, channel, verdict))).await;
    }

    /// Returns the operation that ends one attempt in the stored counts. Counts of zero are not stored.
    fn after_attempt(&self, entry: Option<&Entry>, channel: Channel, verdict: Verdict) -> Option<ResourceOp> {
        let mut attempts = self.current_attempts(entry);
        attempts.open = attempts.open.saturating_sub(1);
        let count = attempts.count(channel);
        *count = count.saturating_sub(u32::from(verdict == Verdict::Returned));
        if attempts.api + attempts.link == 0 { entry.map(|_| ResourceOp::Purge) } else { Some(attempts.save()) }
    }

    fn current_attempts(&self, entry: Option<&Entry>) -> Attempts {
        let now = self.env.now().as_millis();
        // A period that began while the clock was far ahead has ended too.
        let is_current = |attempts: &Attempts| Duration::from_millis(now.abs_diff(attempts.since)) < PERIOD;
        let stored = entry.and_then(|entry| entry.parse().ok()).filter(is_current);
        stored.unwrap_or(Attempts { since: now, api: 0, link: 0, open: 0 })
    }
}
