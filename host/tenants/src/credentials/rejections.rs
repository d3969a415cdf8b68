//! Shows in a credential's status that the API keeps rejecting a key, or an access token that cannot be refreshed.
//!
//! No token request would ever reveal that such a grant has ended. A rejection may also concern only one request, so
//! the mark never holds requests, and a success removes it. Each host counts in memory, and writes only to change the
//! mark.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use forebay_api::CredentialSpec;
use forebay_core::http::Verdict;
use forebay_platform::env;
use forebay_store::ResourceKey;

use super::{ActiveCredential, CredentialId, Credentials, Document};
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
        let count = if is_rejected { REJECTIONS_MAX } else { 0 };
        Self { key, count: count.into(), is_saving: false.into() }
    }

    fn is_at_limit(&self) -> bool {
        self.count.load(Ordering::Relaxed) >= REJECTIONS_MAX
    }
}

impl ActiveCredential {
    /// Returns what only a user changes: the keys, and the time of the grant.
    ///
    /// Tokens are left out. A rejection causes a refresh, which must not cause another attempt in turn.
    pub(crate) fn definition(&self) -> (&CredentialSpec, Option<i64>) {
        (self.document.effective_spec(), self.document.authorized_at)
    }

    /// Returns `true` for a key or an OAuth2 token that only a user can replace.
    pub(crate) fn is_unrefreshable(&self) -> bool {
        !self.document.can_refresh()
    }
}

impl Credentials {
    /// Returns a credential unless it is missing, unreadable or reserved for connect flows. Starts no refresh.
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
            Verdict::Throttled(_) | Verdict::Transient(_) | Verdict::Refused | Verdict::Answer => return,
        }
        let is_saved = rejections.is_at_limit() == active.document.session.is_rejected;
        if is_saved || rejections.is_saving.swap(true, Ordering::Relaxed) {
            return;
        }
        let this = Arc::clone(self);
        let active = Arc::clone(active);
        let task = async move { this.save_mark(&active).await };
        env::spawn_on(&self.runtime, "credential rejections", self.tasks.track_future(task));
    }

    /// Stores the mark, unless the grant has been replaced. After a failure, a later response tries again.
    async fn save_mark(&self, active: &ActiveCredential) {
        let rejections = &active.rejections;
        let key = &active.rejections.key;
        let mark = |entry: Option<&Entry>| {
            let Some(entry) = entry else { return Ok(None) };
            let mut document: Document = self.keyring.open(entry)?;
            let is_rejected = rejections.is_at_limit();
            if document.session.id != active.document.session.id || document.session.is_rejected == is_rejected {
                return Ok(None);
            }
            document.session.is_rejected = is_rejected;
            self.seal(key, &document).map(Some)
        };
        if let Err(error) = self.resources.update(key, mark).await {
            tracing::warn!(credential = key.name, %error, "failed to save whether a token is rejected");
            env::sleep(STORE_RETRY_INTERVAL).await;
        }
        rejections.is_saving.store(false, Ordering::Relaxed);
    }
}
