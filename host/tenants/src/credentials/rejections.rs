//! Notices that an API keeps rejecting a key, or an access token that cannot be refreshed.
//!
//! No token request would ever reveal that such a credential has stopped working. Each host therefore counts the
//! API's rejections in memory, and after [`REJECTIONS_MAX`] in a row stores the *mark*
//! [`is_rejected`](super::refresh::Session::is_rejected), which the credential's status shows. A rejection may concern
//! only one request, so the mark never postpones requests, and a success removes it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use forebay_api::CredentialSpec;
use forebay_core::http::Verdict;
use forebay_platform::env;
use forebay_store::{ResourceKey, ResourceOp};

use super::{ActiveCredential, CredentialId, Credentials, Document};
use crate::TenantError;
use crate::entry::Entry;
use crate::resources::STORE_RETRY_INTERVAL;

/// Number of rejections without a success between them, after which a token is marked.
const REJECTIONS_MAX: u32 = 3;

/// Returns the error in the status of a marked credential.
pub(super) fn error(document: &Document) -> &'static str {
    if document.oauth2().is_some() {
        "the API keeps rejecting the access token, which cannot be refreshed: connect again"
    } else if document.is_connection() {
        "the API keeps rejecting the key: connect again"
    } else {
        "the API keeps rejecting the key: replace it with forebay credential set"
    }
}

/// The rejections that this host has seen for one version of a credential.
pub(super) struct Rejections {
    key: ResourceKey,
    count: AtomicU32,
    is_saving: AtomicBool,
}

impl Rejections {
    pub(super) fn new(key: ResourceKey, is_rejected: bool) -> Self {
        // A stored mark starts at the limit, so that only a success removes it, and a further rejection does not.
        let count = if is_rejected { REJECTIONS_MAX } else { 0 };
        Self { key, count: count.into(), is_saving: false.into() }
    }

    fn is_at_limit(&self) -> bool {
        self.count.load(Ordering::Relaxed) >= REJECTIONS_MAX
    }
}

impl ActiveCredential {
    /// Returns what only a user changes: the keys, and the time of the grant. A rejected message stores a digest of
    /// this, and is retried at once when it changes.
    ///
    /// Tokens are left out. A rejection causes a refresh, which must not look like a new credential to retry with.
    pub(crate) fn definition(&self) -> (&CredentialSpec, Option<i64>) {
        (self.document.effective_spec(), self.document.authorized_at)
    }

    /// Returns `true` if the API has rejected it so often in a row that it is marked.
    pub(crate) fn is_rejected(&self) -> bool {
        self.rejections.is_at_limit()
    }

    /// Returns `true` for a key or an OAuth2 token that only a user can replace.
    pub(crate) fn is_unrefreshable(&self) -> bool {
        !self.document.can_refresh()
    }
}

impl Credentials {
    /// Returns a credential unless it is missing, unreadable, or so new that only the `on_connect` flows which try it
    /// may use it. Starts no refresh.
    pub(crate) fn peek(&self, id: &CredentialId) -> Option<Arc<ActiveCredential>> {
        let entry = self.resources.get(&id.key())?;
        self.active(&entry).ok().filter(|active| active.check_user(None).is_ok())
    }

    /// Counts a response to a token that [cannot be refreshed](ActiveCredential::is_unrefreshable). Never waits.
    pub(crate) fn count_response(self: &Arc<Self>, active: &Arc<ActiveCredential>, verdict: Verdict) {
        let rejections = &active.rejections;
        match verdict {
            Verdict::Success => rejections.count.store(0, Ordering::Relaxed),
            Verdict::Unauthorized(_) => _ = rejections.count.fetch_add(1, Ordering::Relaxed),
            Verdict::Throttled(_)
            | Verdict::Transient(_)
            | Verdict::Uncertain(_)
            | Verdict::Refused
            | Verdict::Answer => return,
        }
        let must_save = active.document.session.may_mark(rejections.is_at_limit(), self.env.now());
        if !must_save || rejections.is_saving.swap(true, Ordering::Relaxed) {
            return;
        }
        let this = Arc::clone(self);
        let active = Arc::clone(active);
        let task = async move { this.save_mark(&active).await };
        env::spawn_on(&self.runtime, "credential rejections", self.tasks.track_future(task));
    }

    /// Notifies the application that a connection has no token left, unless that has been done. Never waits.
    pub(super) fn report_expiry(self: &Arc<Self>, active: &Arc<ActiveCredential>) {
        let document = &active.document;
        // During a *phase*, the connection is being set up or removed, and only the result of that is reported.
        let is_due = document.reported_rejection.is_none() && document.phase.is_none();
        if !is_due || active.rejections.is_saving.swap(true, Ordering::Relaxed) {
            return;
        }
        let this = Arc::clone(self);
        let active = Arc::clone(active);
        let task = async move {
            let key = &active.rejections.key;
            if let Err(error) = this.report_change(key).await {
                tracing::warn!(app = key.name, %error, "failed to report that a connection has expired");
                env::sleep(STORE_RETRY_INTERVAL).await;
            }
            active.rejections.is_saving.store(false, Ordering::Relaxed);
        };
        env::spawn_on(&self.runtime, "connection expiry", self.tasks.track_future(task));
    }

    /// Returns the write that brings the mark of `entry` in line with the count of `active`, if one is needed.
    fn mark_operation(
        &self,
        active: &ActiveCredential,
        entry: Option<&Entry>,
    ) -> Result<Option<ResourceOp>, TenantError> {
        let Some(entry) = entry else { return Ok(None) };
        let mut document: Document = self.keyring.open(entry)?;
        let is_rejected = active.rejections.is_at_limit();
        let now = self.env.now();
        if document.session.id != active.document.session.id || !document.session.may_mark(is_rejected, now) {
            return Ok(None);
        }
        document.session.mark(is_rejected, now);
        self.seal(&active.rejections.key, &document).map(Some)
    }

    /// Stores the mark, unless the grant has been replaced. After a failure, a later response tries again.
    async fn save_mark(&self, active: &ActiveCredential) {
        let rejections = &active.rejections;
        let key = &active.rejections.key;
        if let Err(error) = self.resources.update(key, |entry| self.mark_operation(active, entry)).await {
            tracing::warn!(name = key.name, %error, "failed to save whether a token is rejected");
            env::sleep(STORE_RETRY_INTERVAL).await;
        }
        rejections.is_saving.store(false, Ordering::Relaxed);
    }
}
