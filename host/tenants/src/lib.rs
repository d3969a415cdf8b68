//! Runtime configuration per tenant: the tenant itself, its secrets, credentials, destinations, bindings and settings.
//!
//! Each of these is a resource, and every host keeps all resources in a [`ResourceCache`]. Before the publisher or an
//! executor sends a request, [`Tenants::try_access`] decides from memory whether it may. If the request needs a new
//! token or more of its rate limit, a background task fetches that, and the caller gets a [`Postponement`], which says
//! when to ask again. A postponed request therefore takes up none of the capacity for requests in flight, and does not
//! count as a failed attempt.
//!
//! Invariant: a credential leaves this crate only as part of an outgoing request.

mod access;
mod bindings;
pub mod callback_mask;
mod credentials;
mod destinations;
mod encryption_check;
mod entry;
mod erasure;
mod exchange;
mod format_0;
mod hosts;
mod keyring;
mod lifecycle;
mod presets;
mod quotas;
mod rate_limiter;
mod registrants;
mod resources;
mod rosters;
mod schedules;
mod secrets;
mod seed_keys;
mod settings;
#[cfg(any(test, feature = "test-util"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod tokens;
mod turns;
mod write_receipts;

use std::sync::Arc;

use data_encoding::BASE64URL_NOPAD;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env::Env;
use forebay_platform::secrets::Secrets;
use forebay_platform::semaphore::FairSemaphore;
use forebay_store::{Store, StoreError};
use metrics::{counter, describe_counter, describe_gauge};

pub use self::access::{Access, AccountCheck, Postponement, PostponementReason};
pub use self::bindings::{BINDING_KIND, Binding};
#[doc(hidden)]
pub use self::credentials::fuzzing;
pub use self::credentials::{
    Author, Change, CredentialId, Credentials, Data, LinkPage, MASKED_WORD_BYTES_MIN, PendingPhase, PhaseKind,
    PhaseWatch, Removal, SignError, SignedBody, TokenClients, redirect_uri, uses_links,
};
pub use self::destinations::TENANT_KEYS;
pub use self::encryption_check::{EncryptionCheck, check_encryption};
pub use self::exchange::{BodyParts, Exchange, ExchangeError, Judgement, MatchedRule, Reply, ReplyBody};
pub use self::hosts::HostConfiguration;
use self::keyring::Keyring;
pub use self::lifecycle::TenantUpdate;
pub use self::presets::{ApiPreset, PresetError};
use self::rate_limiter::RateLimiter;
pub use self::rate_limiter::Traffic;
pub use self::resources::{Listing, ResourceCache};
pub use self::schedules::{ScheduleChange, ScheduleOverride};
pub use self::secrets::registered::{HandshakeWindow, RouteSecret, Verifier};
pub use self::settings::Settings;
pub use self::tokens::PresentedToken;

/// Failure of an operator's request. Messages contain no secrets.
#[derive(Debug, thiserror::Error)]
pub enum TenantError {
    /// The input is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The caller may not make this change.
    #[error("{0}")]
    Forbidden(String),
    /// The described resource does not exist.
    #[error("{0} not found")]
    NotFound(String),
    /// The request is valid, but the host's keys, a stored document or the provider prevent it.
    #[error("{0}")]
    Conflict(String),
    /// Another tenant has already connected this account at the provider. The account decides which tenant gets the
    /// provider's webhooks, so only one can have it.
    #[error("the account is connected to another tenant, which must disconnect it first")]
    Taken,
    /// The fields of a form have not connected the tenant.
    #[error("{error}")]
    NotConnected {
        /// The error code that a link reports for the same failure.
        reason: &'static str,
        /// What has gone wrong.
        error: Box<TenantError>,
    },
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Memory that the tenants share for the *windows* (history buffers) of the `br` and `zstd` decoders of responses. A
/// tiny response can make a decoder fill megabytes.
const WINDOW_BYTES_MAX: usize = 256 << 20;

/// A host's view of all tenants' runtime configuration. Clones share state.
#[derive(Clone)]
pub struct Tenants {
    resources: Arc<ResourceCache>,
    credentials: Arc<Credentials>,
    limiter: Arc<RateLimiter>,
    keyring: Arc<Keyring>,
    windows: Arc<FairSemaphore>,
}

impl Tenants {
    /// Creates an empty view, which [`ResourceCache::sync`] fills, along with `tenants`. Background tasks run on the
    /// current tokio runtime.
    pub fn new(store: Store, tenants: TenantDirectory, files: Secrets, clients: TokenClients, env: Env) -> Self {
        let keyring = Arc::new(Keyring::new(files, &store, env.clone()));
        let resources = Arc::new(ResourceCache::new(store.clone(), tenants.clone(), Arc::clone(&keyring), env.clone()));
        let credentials =
            Arc::new(Credentials::new(Arc::clone(&resources), Arc::clone(&keyring), clients, env.clone()));
        let windows = FairSemaphore::new(WINDOW_BYTES_MAX, tenants.clone());
        Self { resources, credentials, limiter: Arc::new(RateLimiter::new(store, tenants, env)), keyring, windows }
    }

    /// Returns the copy of the store's resources.
    pub fn resources(&self) -> &Arc<ResourceCache> {
        &self.resources
    }

    /// Returns the store that holds the resources.
    pub fn store(&self) -> &Store {
        &self.resources.store
    }

    /// Returns the stored credentials.
    pub fn credentials(&self) -> &Arc<Credentials> {
        &self.credentials
    }
}

/// Registers the metric descriptions.
pub fn describe() {
    describe_gauge!("forebay_tenants", "Tenants, by state");
    describe_gauge!(quotas::LEVELS, "Tenants that are near their storage quota or over it, by level");
    describe_counter!("forebay_credential_refreshes_total", "OAuth2 token refreshes, by outcome");
    describe_counter!(
        credentials::LINK_OUTCOMES,
        "Links that have ended, and refused requests for their pages, by outcome"
    );
    describe_counter!(credentials::ENDED_PHASES, "Ends of connecting, disconnecting and revoking, by outcome");
    describe_counter!("forebay_requests_held_total", "Times that a request was postponed before sending, by reason");
    // An alert rule reads this series, and Prometheus only sees an increase if it starts at zero.
    counter!("forebay_requests_held_total", "reason" => "unusable").increment(0);
}

/// Returns 256 random bits as 43 URL-safe characters.
fn random_token(env: &Env) -> String {
    let mut bytes = [0; 32];
    env.entropy.fill(&mut bytes);
    BASE64URL_NOPAD.encode(&bytes)
}
