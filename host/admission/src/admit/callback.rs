//! Admits requests to callback URLs.
//!
//! A flow can create a single-use *callback URL*, give it to another service, and wait for the request to it. The URL
//! ends in a secret token, which takes the place of a signature. The request is stored as a signal for the waiting run.
//!
//! Invariants:
//! - A token is verified before the body is read. Only the store knows the genuine ones, so anyone can cause a lookup.
//!   Lookups share a few read connections, so a flood of them delays only other callbacks.
//! - The token is a credential. It is in no Event, log, span or metric.

use std::time::Duration;

use axum::body::Body;
use forebay_core::model::signal::CallbackToken;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env;
use forebay_platform::listener::Connection;
use forebay_store::Callback;
use http::Method;
use http::request::Parts;
use tokio::time::timeout_at;

use super::{Intake, Outcome};
use crate::recipient::Recipient;
use crate::response::{self, DedupStatus, Rejection};

/// Maximum number of tokens that are being looked up.
pub(super) const LOOKUPS_MAX: usize = 2;

impl Intake {
    pub(super) async fn admit_callback(
        &self,
        token: CallbackToken,
        parts: &Parts,
        body: &mut Body,
        connection: &Connection,
        started: Duration,
    ) -> Result<Outcome, Rejection> {
        if !matches!(parts.method, Method::POST | Method::PUT) {
            return Err(Rejection::CallbackMethod);
        }
        let deadline = env::deadline(self.options.deadline);
        let verified = timeout_at(deadline, self.verify_callback(&token, connection)).await;
        let (recipient, bytes_max) = verified.map_err(|_| Rejection::StoreBusy)??;
        // At the connection limit, the listener evicts old connections. This ranks the connection among the
        // authenticated ones, so that strangers cannot easily displace it while its body arrives.
        connection.authenticate(&recipient.tenant);
        let (bytes, _) = match self.receive(body, bytes_max, Some(&recipient.tenant), connection, deadline).await {
            Err(Rejection::TooLarge) => Err(Rejection::CallbackTooLarge),
            result => result,
        }?;
        let body_bytes = bytes.len();
        let received = self.monotonic();
        let webhook = recipient.callback(&token, parts, bytes, &self.env)?;
        let span = self.start_span(parts, &webhook, started, received);
        let accepted = self.accept(webhook, None, body_bytes, span, deadline).await?;
        // Another request may have used the URL since it was verified.
        if accepted.dedup == DedupStatus::Duplicate {
            return Err(Rejection::CallbackUsed);
        }
        let response = response::accepted(&accepted);
        self.metrics.record_accepted(accepted.dedup, response.status());
        Ok(Outcome::Answered(response))
    }

    /// Checks that `token` is genuine and unused, and that its run may still want the request.
    ///
    /// Returns the run's pack, and the largest body that it can receive.
    async fn verify_callback(
        &self,
        token: &CallbackToken,
        connection: &Connection,
    ) -> Result<(Recipient, usize), Rejection> {
        let _slot = tokio::select! {
            biased;
            slot = self.lookups.acquire() => slot,
            () = connection.evicted() => return Err(Rejection::ConnectionsFull),
        };
        let callback = self.store.runs().callback(token).await.map_err(|_| Rejection::StoreUnavailable)?;
        let Callback { tenant, pack, generation, state, is_used } = callback.ok_or(Rejection::CallbackUnknown)?;
        // The tenant may have been deleted, or may no longer use the pack. The last argument says that the pack is not
        // one that only forwards webhooks: those have no code, and so create no callback URLs.
        if !self.options.tenants.grants(&tenant, &pack, false) {
            return Err(Rejection::CallbackUnknown);
        }
        if is_used {
            return Err(Rejection::CallbackUsed);
        }
        // Only a run that has ended without a failure refuses the request. An operator may replay (restart) a failed
        // run, which then finds the signal.
        if state == WorkState::Done {
            return Err(Rejection::CallbackGone);
        }
        if self.options.tenants.is_disabled(&tenant) {
            return Err(Rejection::TenantDisabled);
        }
        let recipient = Recipient { tenant, pack, generation };
        let bytes_max = self.signal_bytes_max(&recipient).await.ok_or(Rejection::StoreUnavailable)?;
        Ok((recipient, self.options.body_bytes_max.min(usize::try_from(bytes_max).unwrap_or(usize::MAX))))
    }

    /// Returns the largest signal that the run can receive, or `None` if the manifest cannot be loaded. The limit is
    /// that of the run's own generation, which need not be the active one.
    async fn signal_bytes_max(&self, Recipient { tenant, pack, generation }: &Recipient) -> Option<u64> {
        if let Some(active) = self.routes.active_generation(tenant, pack).filter(|active| active.number == *generation)
        {
            return Some(active.manifest.limits.response_bytes);
        }
        let stored = self.store.packs().generation(pack, *generation).await.ok()??;
        Some((self.parse_manifest)(&stored.manifest)?.limits.response_bytes)
    }
}
