//! Verifies requests to callback URLs (SIG-4).
//!
//! Invariants:
//! - A token is verified before the body is read. Only the store knows the genuine ones, so anyone can cause a lookup. These
//!   take turns at a few read connections, and a flood of them delays only other callbacks.
//! - The token is a credential. It is in no Event, log, span or metric.

use forebay_core::model::signal::CallbackToken;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::work_item::WorkState;
use forebay_platform::listener::Connection;
use forebay_store::{Callback, Store};
use tokio::sync::Semaphore;

use super::recipient::Recipient;
use super::response::Rejection;
use super::routes::RouteTable;

/// Maximum number of tokens that are being looked up.
const LOOKUPS_MAX: usize = 2;

/// Looks up the tokens of callback URLs.
pub(super) struct Callbacks {
    store: Store,
    routes: RouteTable,
    tenants: TenantDirectory,
    lookups: Semaphore,
}

/// A callback URL that accepts a request.
pub(super) struct OpenCallback {
    pub(super) recipient: Recipient,
    /// The largest body that its run can receive.
    pub(super) body_bytes_max: usize,
}

impl Callbacks {
    pub(super) fn new(store: Store, routes: RouteTable, tenants: TenantDirectory) -> Self {
        Self { store, routes, tenants, lookups: Semaphore::new(LOOKUPS_MAX) }
    }

    /// Checks that `token` is genuine and unused, and that its run may still want the request.
    pub(super) async fn verify(
        &self,
        token: &CallbackToken,
        connection: &Connection,
    ) -> Result<OpenCallback, Rejection> {
        let _turn = tokio::select! {
            biased;
            turn = self.lookups.acquire() => turn,
            () = connection.evicted() => return Err(Rejection::ConnectionsFull),
        };
        let callback = self.store.callback(token).await.map_err(|_| Rejection::StoreUnavailable)?;
        let Callback { tenant, pack, generation, state, is_used } = callback.ok_or(Rejection::CallbackUnknown)?;
        if !self.tenants.grants(&tenant, &pack, false) {
            return Err(Rejection::CallbackUnknown);
        }
        if is_used {
            return Err(Rejection::CallbackUsed);
        }
        // A dead run may be replayed, and then finds the signal.
        if state == WorkState::Done {
            return Err(Rejection::CallbackGone);
        }
        if self.tenants.is_disabled(&tenant) {
            return Err(Rejection::TenantDisabled);
        }
        let recipient = Recipient { tenant, pack, generation };
        let body_bytes_max = self.signal_bytes_max(&recipient).await.ok_or(Rejection::StoreUnavailable)?;
        Ok(OpenCallback { recipient, body_bytes_max: usize::try_from(body_bytes_max).unwrap_or(usize::MAX) })
    }

    /// Returns the limit of the run's own generation, which need not be the active one.
    async fn signal_bytes_max(&self, Recipient { tenant, pack, generation }: &Recipient) -> Option<u64> {
        if let Some(active) = self.routes.active_generation(tenant, pack).filter(|active| active.number == *generation)
        {
            return Some(active.manifest.limits.response_bytes);
        }
        let stored = self.store.generation(pack, *generation).await.ok()??;
        Some(forebay_wasm::parse_manifest(&stored.manifest).ok()?.limits.response_bytes)
    }
}
