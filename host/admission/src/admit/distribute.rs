//! Stores the events of a request to an app's route: each account's for its tenant, or else parked (APP-15 to APP-19).
//!
//! Invariants:
//! - Accounts succeed or fail separately. If one fails, the others are still stored and the request gets a `503`.
//! - A stranger cannot make that happen to the URL that all accounts share by filling its own room for parked events.
//! - The owner of an account is read after the request has arrived, so a stale cache cannot misdirect events.
//! - An event never overtakes those that its account has parked. It is parked behind them if they cannot be handed over.
//! - An account's events count against the budget of its tenant, or else against that of unknown accounts.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::anomaly::Anomaly;
use forebay_core::model::ids::ReceiptId;
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_core::model::pack::AckResponse;
use forebay_platform::env;
use forebay_store::{AccountEvents, ParkOutcome, ParkRequest};
use futures_util::future::join_all;
use http::request::Parts;
use metrics::counter;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout_at};

use super::{Intake, Outcome};
use crate::answers::Fallback;
use crate::apps::{PackRoutes, webhook_for};
use crate::budget::RequestPermit;
use crate::metrics::PARKING;
use crate::response::{self, Accepted, DedupStatus, Distribution, Rejection};
use crate::routes::RouteEntry;
use crate::verify::SignedDigest;

/// Number of accounts that are stored concurrently. Each needs a permit, so a large batch takes several rounds.
pub(crate) const ACCOUNTS_PER_ROUND: usize = 16;

/// Maximum number of requests that park events at once, and of those that claim a signature. They share the queue of the
/// store's maintenance writes.
pub(super) const WRITES_MAX: usize = 16;

/// Time that a request may spend on handing over its account's parked events, before it is parked behind them.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(1);

/// A verified request to the route of an app.
pub(super) struct AppRequest<'a> {
    pub(super) parts: &'a Parts,
    pub(super) entry: Arc<RouteEntry>,
    /// Monotonic times at which its headers and its body had arrived.
    pub(super) started: Duration,
    pub(super) received: Duration,
    pub(super) deadline: Instant,
}

/// The events of one account, and the permit that covers them.
struct Admitted {
    events: AccountEvents,
    permit: Arc<RequestPermit>,
}

/// What became of an [`Admitted`] that did not fail.
enum Placement {
    Stored(TenantName, Accepted),
    /// The events have yet to be parked.
    Unplaced(Admitted),
}

/// The results of a request so far.
#[derive(Default)]
struct Progress {
    distribution: Distribution,
    last_stored: Option<(TenantName, Accepted)>,
    /// The first failure.
    rejection: Option<Rejection>,
}

impl Progress {
    /// Returns the value of `result`, or records its failure.
    fn check<T>(&mut self, result: Result<T, Rejection>) -> Option<T> {
        if let Err(rejection) = &result {
            self.rejection.get_or_insert(*rejection);
        }
        result.ok()
    }
}

impl Intake {
    pub(super) async fn distribute(
        &self,
        request: AppRequest<'_>,
        mut accounts: Vec<AccountEvents>,
        signed: SignedDigest,
    ) -> Result<Outcome, Rejection> {
        let routes = self.apps.pack_routes(&request.entry).ok_or(Rejection::NoRoute)?;
        let mut progress = Progress::default();
        let claim = self.apps.has_movable_accounts(&routes.app).then(|| accounts_digest(&accounts));
        while !accounts.is_empty() {
            let rest = accounts.split_off(accounts.len().min(ACCOUNTS_PER_ROUND));
            let mut admitted = self.admit_accounts(&routes.app, std::mem::replace(&mut accounts, rest), &mut progress);
            // The permits account for the bodies while the claim waits for the store.
            if let Some(claim) = claim
                && !admitted.is_empty()
                && !self.claim_signature(signed, claim, request.deadline).await?
            {
                // The events now belong to no tenant, so one permit of the unknown accounts has to cover them all.
                admitted = self.admit_accounts(&routes.app, Vec::from_iter(disown(admitted)), &mut progress);
            }
            self.store_accounts(&request, &routes, admitted, &mut progress).await?;
        }
        match (progress, &request.entry.route.response) {
            (Progress { rejection: Some(rejection), .. }, _) => Err(rejection),
            // Such a route has no event list, so this was the only event.
            (Progress { last_stored: Some((tenant, accepted)), .. }, AckResponse::Flow { .. }) => {
                let entry = RouteEntry { tenant: Some(tenant), ..RouteEntry::clone(&request.entry) };
                Ok(Outcome::Accepted(accepted, Arc::new(entry)))
            }
            (Progress { distribution, .. }, _) => Ok(self.acknowledge_distribution(distribution, &request.entry)),
        }
    }

    /// Ties a signed message to the accounts that its request names. Returns `false` if others have used it (APP-21).
    async fn claim_signature(
        &self,
        signed: SignedDigest,
        accounts: [u8; 32],
        deadline: Instant,
    ) -> Result<bool, Rejection> {
        let claim = async {
            let _turn = self.claiming.acquire().await;
            self.store.signatures().claim(signed, accounts, self.env.now()).await
        };
        let result = timeout_at(deadline, claim).await.map_err(|_| Rejection::StoreBusy)?;
        result.map_err(|error| self.store_rejection(&error))
    }

    /// Returns the response that the route declares.
    fn acknowledge_distribution(&self, result: Distribution, entry: &RouteEntry) -> Outcome {
        let response = match &entry.route.response {
            AckResponse::Receipt => response::distributed(result),
            AckResponse::Constant(constant) => response::chosen(constant),
            AckResponse::Flow { fallback, .. } => {
                self.metrics.record_fallback(Fallback::Parked);
                response::chosen(fallback)
            }
        };
        let is_new = result.stored + result.parked + result.dropped > 0;
        let dedup = if is_new { DedupStatus::Stored } else { DedupStatus::Duplicate };
        self.metrics.record_accepted(dedup, response.status());
        Outcome::Answered(response)
    }

    /// Acquires permits without waiting. They only account for memory, so the cached owners are good enough.
    fn admit_accounts(
        &self,
        app: &CredentialName,
        accounts: Vec<AccountEvents>,
        progress: &mut Progress,
    ) -> Vec<Admitted> {
        let mut admitted = Vec::new();
        let mut unknown = Vec::new();
        for events in accounts {
            let Some(tenant) = self.apps.owner(app, &events.account) else {
                unknown.push(events);
                continue;
            };
            match self.budget.admit(&tenant, events.body_bytes()) {
                // A tenant can use up its own share through its other routes.
                Err(Rejection::TenantFull) => unknown.push(events),
                result => {
                    if let Some(permit) = progress.check(result) {
                        admitted.push(Admitted { events, permit: Arc::new(permit) });
                    }
                }
            }
        }
        let bytes = unknown.iter().map(AccountEvents::body_bytes).sum();
        if !unknown.is_empty()
            && let Some(permit) = progress.check(self.budget.admit_unknown(bytes).map(Arc::new))
        {
            admitted.extend(unknown.into_iter().map(|events| Admitted { events, permit: Arc::clone(&permit) }));
        }
        admitted
    }

    /// Stores or parks the events of one round. Fails only if the store cannot be read.
    async fn store_accounts(
        &self,
        request: &AppRequest<'_>,
        routes: &PackRoutes,
        admitted: Vec<Admitted>,
        progress: &mut Progress,
    ) -> Result<(), Rejection> {
        if admitted.is_empty() {
            return Ok(());
        }
        let accounts = Vec::from_iter(admitted.iter().map(|admitted| admitted.events.account.as_str()));
        let reads = async { tokio::try_join!(self.apps.sync(), self.store.parked().accounts(&routes.app, &accounts)) };
        let reads = timeout_at(request.deadline, reads).await.map_err(|_| Rejection::StoreBusy)?;
        let ((), mut parked) = reads.map_err(|error| self.store_rejection(&error))?;
        parked.retain(|parked| routes.get(&parked.route).is_some());

        let mut placements = Vec::new();
        for admitted in admitted {
            let has_parked = parked.iter().any(|parked| parked.account == admitted.events.account);
            placements.push(async move {
                if has_parked && !self.catch_up(routes, &admitted.events.account, request.deadline).await {
                    return Ok(Placement::Unplaced(admitted));
                }
                self.place(request, &routes.app, admitted).await
            });
        }
        let mut unplaced = Vec::new();
        for placement in join_all(placements).await {
            match progress.check(placement) {
                Some(Placement::Stored(tenant, accepted)) => {
                    progress.distribution.stored += accepted.events.len() - accepted.duplicates;
                    progress.distribution.duplicates += accepted.duplicates;
                    progress.last_stored = Some((tenant, accepted));
                }
                Some(Placement::Unplaced(admitted)) => unplaced.push(admitted),
                None => {}
            }
        }
        if !unplaced.is_empty()
            && let Some(outcome) = progress.check(self.park(request, &routes.app, unplaced).await)
        {
            progress.distribution.parked += outcome.parked;
            progress.distribution.duplicates += outcome.duplicates;
            progress.distribution.dropped += outcome.dropped;
            if outcome.refused > 0 {
                progress.rejection.get_or_insert(Rejection::ParkingFull);
            }
        }
        Ok(())
    }

    /// Hands over a page of an account's parked events. Returns `true` if none remain.
    ///
    /// Otherwise the events of a busy account would keep being parked behind each other.
    async fn catch_up(&self, routes: &PackRoutes, account: &str, deadline: Instant) -> bool {
        let deadline = deadline.min(env::deadline(CATCH_UP_TIME_MAX));
        let page = timeout_at(deadline, self.apps.hand_over(routes, account)).await;
        page.is_ok_and(|page| page.is_ok_and(|page| page.is_complete))
    }

    /// Stores an account's events if its tenant can take them.
    async fn place(
        &self,
        request: &AppRequest<'_>,
        app: &CredentialName,
        admitted: Admitted,
    ) -> Result<Placement, Rejection> {
        let Ok(tenant) = self.apps.recipient(app, &request.entry.pack, &admitted.events.account) else {
            return Ok(Placement::Unplaced(admitted));
        };
        let now = self.env.now();
        let receipt_id = ReceiptId::new(now, self.env.id_entropy());
        let mut webhook = webhook_for(&request.entry, tenant.clone(), receipt_id, now, admitted.events.clone());
        // The IDs date from the request's arrival, and would list its events before any that were handed over since.
        for event in &mut webhook.events {
            event.id = event.id.with_time(now);
            event.work_item_id = event.work_item_id.with_time(now);
        }
        let span = self.start_span(request.parts, &webhook, request.started, request.received);
        match self.store_webhook(webhook, Arc::clone(&admitted.permit), span, request.deadline).await {
            Ok(accepted) => Ok(Placement::Stored(tenant, accepted)),
            // A rejection would fail the request for all accounts because of one tenant's quota.
            Err(Rejection::QuotaExceeded) => Ok(Placement::Unplaced(admitted)),
            Err(rejection) => Err(rejection),
        }
    }

    /// Parks events in a separate task, which holds their permits until the store responds.
    async fn park(
        &self,
        request: &AppRequest<'_>,
        app: &CredentialName,
        unplaced: Vec<Admitted>,
    ) -> Result<ParkOutcome, Rejection> {
        let turn = timeout_at(request.deadline, Arc::clone(&self.parking).acquire_owned()).await;
        let turn = turn.map_err(|_| Rejection::ParkingBusy)?;
        let mut accounts = Vec::with_capacity(unplaced.len());
        let mut permits = Vec::with_capacity(unplaced.len());
        for Admitted { events, permit } in unplaced {
            accounts.push((self.apps.owner(app, &events.account), events));
            permits.push(permit);
        }
        let route = &request.entry.route;
        let app = app.clone();
        let now = self.env.now();
        let parking = ParkRequest { app, route: route.path.clone(), accounts, now };
        let store = self.store.clone();
        let unfinished = self.unfinished.token();
        let task = env::spawn("intake park", async move {
            let result = store.parked().park(parking).await;
            drop((turn, permits, unfinished));
            result
        });
        let joined = timeout_at(request.deadline, task).await.map_err(|_| Rejection::CommitTimeout)?;
        let outcome = joined.map_err(|_| Rejection::StoreUnknown)?.map_err(|error| self.store_rejection(&error))?;
        counter!(PARKING, "outcome" => "parked").increment(outcome.parked as u64);
        counter!(PARKING, "outcome" => "dropped").increment(outcome.dropped as u64);
        counter!(PARKING, "outcome" => "refused").increment(outcome.refused as u64);
        Ok(outcome)
    }
}

/// Identifies the accounts that a request names.
fn accounts_digest(accounts: &[AccountEvents]) -> [u8; 32] {
    let mut hash = Sha256::new();
    for events in accounts {
        hash.update(Sha256::digest(&events.account));
    }
    hash.finalize().into()
}

/// Takes the events of a reused signature from their accounts, so that they are parked and never run.
///
/// They are not rejected, because a provider may send the same body for two accounts, and would keep retrying.
fn disown(admitted: Vec<Admitted>) -> Option<AccountEvents> {
    let mut accounts = admitted.into_iter().map(|admitted| admitted.events);
    let mut merged = accounts.next()?;
    merged.events.extend(accounts.flat_map(|account| account.events));
    merged.account.clear();
    for event in &mut merged.events {
        event.anomalies = event.anomalies.iter().chain([Anomaly::SignatureReused]).collect();
    }
    Some(merged)
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_parts_matter;

    use super::*;

    #[test]
    fn digest_depends_on_each_account() {
        let events = |account: &str| AccountEvents {
            account: account.to_owned(),
            content_type: String::new(),
            headers: Vec::new(),
            events: Vec::new(),
        };
        assert_parts_matter(|accounts: [&str; 2]| accounts_digest(&accounts.map(events)));
    }
}
