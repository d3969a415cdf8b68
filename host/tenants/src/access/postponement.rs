//! Why a request has to wait, and for how long.

use std::time::Duration;

use metrics::counter;

use crate::TenantError;

/// Longest postponement, and thus the delay before a postponed request notices an operator's change.
pub(super) const POSTPONEMENT_MAX: Duration = Duration::from_secs(2);

/// An instruction to postpone a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Postponement {
    /// Time after which to ask again.
    pub retry_in: Duration,
    /// Why the request has to wait.
    pub reason: PostponementReason,
}

/// Cause of a [`Postponement`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum PostponementReason {
    /// A rate limit has no capacity.
    #[error("waiting for the destination's rate limit")]
    RateLimit,
    /// An access token is being fetched.
    #[error("waiting for a new access token")]
    Refresh,
    /// Only the `on_connect` flows may use a new grant. Unlike the other reasons, this does not apply to all requests.
    #[error("the tenant is connecting, and only its connect flows may use the new grant until they have ended")]
    Connecting,
    /// The object store is busy, and the tenant has its share of transfers with the destination.
    #[error("waiting for the host's object store")]
    ObjectStore,
    /// The tenant has no connection or credential. The message says what to do.
    #[error("{0}")]
    #[strum(serialize = "unusable")]
    Missing(String),
    /// The grant has no valid token, and only its user can get another. The message says what to do.
    #[error("{0}")]
    #[strum(serialize = "unusable")]
    Rejected(String),
    /// The credential or binding is unusable for another reason. The message says what to do.
    #[error("{0}")]
    Unusable(String),
}

impl PostponementReason {
    /// Returns `true` if it lasts until somebody fixes the credential or the binding.
    pub fn is_problem(&self) -> bool {
        matches!(self, Self::Missing(_) | Self::Rejected(_) | Self::Unusable(_))
    }
}

impl From<TenantError> for Postponement {
    fn from(error: TenantError) -> Self {
        Self::unusable(error.to_string())
    }
}

impl Postponement {
    /// The `retry_in` of [`PostponementReason::Connecting`].
    pub const CONNECTING_WAIT: Duration = Duration::from_secs(1);

    /// Counts this postponement in the metrics.
    pub fn count(&self) {
        counter!("forebay_requests_held_total", "reason" => <&'static str>::from(&self.reason)).increment(1);
    }

    pub(crate) fn missing(message: String) -> Self {
        Self { retry_in: POSTPONEMENT_MAX, reason: PostponementReason::Missing(message) }
    }

    pub(crate) fn rejected(message: String) -> Self {
        Self { retry_in: POSTPONEMENT_MAX, reason: PostponementReason::Rejected(message) }
    }

    pub(crate) fn unusable(message: String) -> Self {
        Self { retry_in: POSTPONEMENT_MAX, reason: PostponementReason::Unusable(message) }
    }
}
