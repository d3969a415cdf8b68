//! Stores the events of a verified request to the route of an app.
//!
//! [`Intake::distribute`] stores each account's events for its connection. If that cannot take them yet, they are
//! parked, and handed over later.
//!
//! Which tenant *owns* (has connected) an account is cached on each host, and `Apps::sync` brings that cache up to
//! date.
//!
//! Each account's events become an ordinary webhook, so deduplication, ordering, signals, quotas and forwards need no
//! second implementation. With one transaction for the request, one tenant's busy ordering lane or full share would
//! fail all the others. A request first hands over a page of its account's parked events, because a busy account would
//! never catch up if it always parked behind them.
//!
//! Invariants:
//! - Accounts succeed or fail separately. If one fails, the others are still stored and the request gets a `503`.
//! - A flood of events for unknown accounts cannot fail the request for the others. Those events come last, wait for
//!   nothing that connected accounts need, and are dropped if they exceed their account's share of the room or of the
//!   time to park them. The request still fails if the store fails or stalls, or if an account that would be dropped
//!   turns out to have just been connected.
//! - The owner of an account is read after the request has arrived, so a stale cache cannot misdirect events.
//! - An event never overtakes those that its account has parked. It is parked behind them if they cannot be handed
//!   over.
//! - An account's events count against the budget of its tenant, or else against that of unknown accounts.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::anomaly::Anomaly;
use forebay_core::model::ids::ReceiptId;
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_core::model::pack::AckResponse;
use forebay_platform::env;
use forebay_store::{AccountEvents, ParkOutcome, ParkRequest, Store, StoreError};
use futures_util::future::join_all;
use http::request::Parts;
use metrics::counter;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout_at};

use super::{Intake, Outcome};
use crate::answers::Fallback;
use crate::apps::{PackRoutes, webhook_for};
use crate::budget::{RequestPermit, holder_of};
use crate::metrics::PARKING;
use crate::pages;
use crate::response::{self, Accepted, DedupStatus, Distribution, Rejection};
use crate::routes::RouteEntry;
use crate::verify::SignedDigest;

/// Number of connected accounts that are stored concurrently. Each needs a permit, so a large batch takes several
/// rounds.
const ACCOUNTS_PER_ROUND: usize = 16;

/// Maximum number of concurrent writes of each of three kinds: parking for connected accounts, parking for unknown
/// ones, and claiming a signature. They share the queue of the store's maintenance writes.
pub(super) const WRITES_MAX: usize = 16;

/// Number of events of unknown accounts that are being parked at once. All parking takes one lock, so this is what a
/// connected account's events can find ahead of them.
pub(crate) const UNKNOWN_EVENTS_MAX: usize = 4_096;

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

/// Ties a signed message to the accounts that its request names.
///
/// Some providers name the account in a header that the signature does not cover. Without a claim, anyone who has seen
/// one request could send it again for another account.
#[derive(Clone, Copy)]
struct SignatureClaim {
    signed: SignedDigest,
    /// The [digest](accounts_digest) of the accounts.
    accounts: [u8; 32],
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

    fn add_parked(&mut self, result: Result<ParkOutcome, Rejection>) {
        let Some(outcome) = self.check(result) else { return };
        self.distribution.parked += outcome.parked;
        self.distribution.duplicates += outcome.duplicates;
        self.distribution.dropped += outcome.dropped;
        if outcome.refused > 0 {
            self.rejection.get_or_insert(Rejection::ParkingFull);
        }
    }
}

impl Intake {
    /// Stores or parks the events of each account, and returns the response to the whole request.
    pub(super) async fn distribute(
        &self,
        request: AppRequest<'_>,
        accounts: Vec<AccountEvents>,
        signed: SignedDigest,
    ) -> Result<Outcome, Rejection> {
        // A pack can have several routes for one app. An account's events stay in order across all of them.
        let routes = self.apps.pack_routes(&request.entry).ok_or(Rejection::NoRoute)?;
        let mut progress = Progress::default();
        // An account is movable if a request could name another one and keep its signature, as when it is named in an
        // unsigned header.
        let claim = if self.apps.has_movable_accounts(&routes.app) {
            Some(SignatureClaim { signed, accounts: accounts_digest(&accounts) })
        } else {
            None
        };
        // Permits only account for memory, so the cached owners are good enough to choose them.
        let mut connected = Vec::new();
        let mut unknown = Vec::new();
        for events in accounts {
            match self.apps.owner(&routes.app, &events.account) {
                Some(tenant) => connected.push((tenant, events)),
                None => unknown.push(events),
            }
        }
        while !connected.is_empty() {
            let mut admitted = Vec::new();
            for (tenant, events) in connected.drain(..connected.len().min(ACCOUNTS_PER_ROUND)) {
                let bytes = self.permit_bytes(events.body_bytes(), events.events.len());
                if let Some(permit) = progress.check(self.budget.admit_connected(&tenant, bytes)) {
                    admitted.push(Admitted { events, permit: Arc::new(permit) });
                }
            }
            // The permits account for the bodies while the claim waits for the store. The claim is idempotent, so each
            // round can repeat it. A round without permits skips it, and has nothing to store.
            if admitted.is_empty() || self.claim_signature(claim, request.deadline).await? {
                self.store_accounts(&request, &routes, admitted, &mut progress).await?;
            } else {
                // The signature was first used for other accounts, so these events must reach no tenant.
                unknown.extend(disown(admitted.into_iter().map(|admitted| admitted.events)));
            }
        }
        for page in pages::of_accounts(unknown) {
            self.store_unknown(&request, &routes, page, claim, &mut progress).await?;
            // The provider will send the request again, and later pages must not overtake this one.
            if progress.rejection.is_some() {
                break;
            }
        }
        if let Some(rejection) = progress.rejection {
            return Err(rejection);
        }
        // If the route responds with its flow's result, the caller must go on to wait for that run. Such a route
        // accepts no batches, so the last event was the only one.
        if matches!(request.entry.route.response, AckResponse::Flow { .. })
            && let Some((tenant, accepted)) = progress.last_stored
        {
            let entry = RouteEntry { tenant: Some(tenant), ..RouteEntry::clone(&request.entry) };
            return Ok(Outcome::Accepted(accepted, Arc::new(entry)));
        }
        Ok(self.acknowledge_distribution(progress.distribution, &request.entry))
    }

    /// Stores `claim`, if the route needs one. Returns `false` if the message has been used for other accounts.
    async fn claim_signature(&self, claim: Option<SignatureClaim>, deadline: Instant) -> Result<bool, Rejection> {
        let Some(SignatureClaim { signed, accounts }) = claim else { return Ok(true) };
        self.claim(signed, accounts, deadline).await
    }

    /// Returns the response that the route declares.
    fn acknowledge_distribution(&self, result: Distribution, entry: &RouteEntry) -> Outcome {
        let response = match &entry.route.response {
            AckResponse::Receipt => response::distributed(result),
            AckResponse::Constant(constant) => response::chosen(constant),
            AckResponse::Flow { fallback, .. } => {
                // No run exists that could respond, so the caller gets the route's constant fallback response.
                self.metrics.record_fallback(Fallback::Parked);
                response::chosen(fallback)
            }
        };
        let is_new = result.stored + result.parked + result.dropped > 0;
        let dedup = if is_new { DedupStatus::Stored } else { DedupStatus::Duplicate };
        self.metrics.record_accepted(dedup, response.status());
        Outcome::Answered(response)
    }

    /// Stores, parks or drops the events of the accounts that had no owner in the cache.
    ///
    /// Each page of them takes one round, so that their number cannot outlast the request's deadline.
    async fn store_unknown(
        &self,
        request: &AppRequest<'_>,
        routes: &PackRoutes,
        accounts: Vec<AccountEvents>,
        claim: Option<SignatureClaim>,
        progress: &mut Progress,
    ) -> Result<(), Rejection> {
        let mut admitted = self.admit_unknown(request, &routes.app, accounts, progress).await?;
        if !admitted.is_empty() && !self.claim_signature(claim, request.deadline).await? {
            let disowned = Vec::from_iter(disown(admitted.into_iter().map(|admitted| admitted.events)));
            admitted = self.admit_unknown(request, &routes.app, disowned, progress).await?;
        }
        self.store_accounts(request, routes, admitted, progress).await
    }

    /// Takes a permit for each unknown account, and drops the events of those that have used up their share.
    async fn admit_unknown(
        &self,
        request: &AppRequest<'_>,
        app: &CredentialName,
        accounts: Vec<AccountEvents>,
        progress: &mut Progress,
    ) -> Result<Vec<Admitted>, Rejection> {
        let count = accounts.len();
        let mut admitted = Vec::new();
        let mut excess = Vec::new();
        for events in accounts {
            match self.budget.admit_unknown(&holder_of(app, &events.account), count, events.body_bytes()) {
                Ok(permit) => admitted.push(Admitted { events, permit: Arc::new(permit) }),
                Err(_) => excess.push(events),
            }
        }
        if !excess.is_empty() {
            self.drop_unknown(request, app, excess, progress).await?;
        }
        Ok(admitted)
    }

    /// Drops events that have got no permit, once it is certain that their accounts are unknown. They are still
    /// acknowledged, because a `503` would fail the request for the connected accounts too.
    async fn drop_unknown(
        &self,
        request: &AppRequest<'_>,
        app: &CredentialName,
        accounts: Vec<AccountEvents>,
        progress: &mut Progress,
    ) -> Result<(), Rejection> {
        // Without a permit, the bodies must not wait for the store.
        let counts = Vec::from_iter(accounts.into_iter().map(|events| (events.account, events.events.len())));
        let synced = timeout_at(request.deadline, self.apps.sync()).await.map_err(|_| Rejection::StoreBusy)?;
        synced.map_err(|error| self.store_rejection(&error))?;
        if counts.iter().any(|(account, _)| self.apps.owner(app, account).is_some()) {
            // The account has just been connected on another host. The provider's retry finds it in the cache.
            return Err(Rejection::ParkingBusy);
        }
        let dropped = counts.iter().map(|(_, events)| events).sum();
        self.apps.record_dropped(app, dropped);
        progress.distribution.dropped += dropped;
        Ok(())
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
        let ((), parked) = reads.map_err(|error| self.store_rejection(&error))?;
        // Only the events that were parked on this pack's routes have to stay ahead of the new ones.
        let parked = parked.into_iter().filter(|parked| routes.get(&parked.route).is_some());
        let parked: HashSet<String> = parked.map(|parked| parked.account).collect();

        let mut placements = Vec::new();
        for admitted in admitted {
            let has_parked = parked.contains(&admitted.events.account);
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
        let (connected, unknown): (Vec<_>, Vec<_>) =
            unplaced.into_iter().partition(|admitted| self.apps.owner(&routes.app, &admitted.events.account).is_some());
        let (refused, connected): (Vec<_>, Vec<_>) = connected.into_iter().partition(|admitted| {
            self.apps.is_tenant_full(&routes.app, &request.entry.route.path, &admitted.events.account)
        });
        let refused: usize = refused.iter().map(|admitted| admitted.events.events.len()).sum();
        if refused > 0 {
            counter!(PARKING, "outcome" => "refused").increment(refused as u64);
            progress.rejection.get_or_insert(Rejection::ParkingFull);
        }
        if !connected.is_empty() {
            progress.add_parked(self.park_connected(request, &routes.app, connected).await);
        }
        if !unknown.is_empty() {
            progress.add_parked(self.park_unknown(request, &routes.app, unknown).await);
        }
        Ok(())
    }

    /// Hands over a page of an account's parked events. Returns `true` if none remain.
    ///
    /// A background task hands them over too. But if only that did, a busy account might never catch up, because each
    /// new event would be parked behind those that remain.
    async fn catch_up(&self, routes: &PackRoutes, account: &str, deadline: Instant) -> bool {
        let deadline = deadline.min(env::deadline(CATCH_UP_TIME_MAX));
        let page = timeout_at(deadline, self.apps.hand_over(routes, account)).await;
        matches!(page, Ok(Ok(page)) if page.is_complete)
    }

    /// Stores an account's events if its tenant can take them.
    async fn place(
        &self,
        request: &AppRequest<'_>,
        app: &CredentialName,
        admitted: Admitted,
    ) -> Result<Placement, Rejection> {
        // Even an account with an owner may have no recipient, for example if the tenant is disabled or does not use
        // the pack.
        let Ok((tenant, owner)) = self.apps.recipient(app, &request.entry.pack, &admitted.events.account) else {
            return Ok(Placement::Unplaced(admitted));
        };
        let now = self.env.now();
        let receipt_id = ReceiptId::new(now, self.env.id_entropy());
        let mut webhook = webhook_for(&request.entry, tenant.clone(), receipt_id, now, admitted.events.clone());
        webhook.owner = Some(owner);
        // Events are listed in the order of their IDs, which date from the request's arrival. With a new time, they
        // come after the parked events that have been handed over since. Deduplication goes by key, and is not
        // affected.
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

    /// Parks the events of connected accounts. They are never dropped: if there is no time, the request fails.
    async fn park_connected(
        &self,
        request: &AppRequest<'_>,
        app: &CredentialName,
        unplaced: Vec<Admitted>,
    ) -> Result<ParkOutcome, Rejection> {
        let Ok(Ok(slot)) = timeout_at(request.deadline, Arc::clone(&self.parking).acquire_owned()).await else {
            return Err(Rejection::ParkingBusy);
        };
        self.park(request, app, unplaced, slot).await
    }

    /// Parks the events of unknown accounts, or drops them if a flood keeps their turn from coming in time.
    async fn park_unknown(
        &self,
        request: &AppRequest<'_>,
        app: &CredentialName,
        unplaced: Vec<Admitted>,
    ) -> Result<ParkOutcome, Rejection> {
        let events: usize = unplaced.iter().map(|admitted| admitted.events.events.len()).sum();
        // The minimum weight keeps the number of concurrent writes within `WRITES_MAX`.
        let weight = events.max(UNKNOWN_EVENTS_MAX / WRITES_MAX) as u64;
        // The request is one write, so it takes the turn of its quietest account, which must not wait behind a flood.
        let holders = unplaced.iter().map(|admitted| holder_of(app, &admitted.events.account));
        let holder = holders.min_by_key(|holder| self.budget.held_by_unknown(holder));
        // The other half of the request's time is left for the commit.
        let deadline = request.deadline - self.options.deadline / 2;
        let Ok(slot) = timeout_at(deadline, self.parking_unknown.acquire(holder.as_ref(), weight)).await else {
            let began_at = request.deadline - self.options.deadline;
            if self.parked_at.lock().is_none_or(|parked_at| parked_at < began_at) {
                return Err(Rejection::StoreBusy);
            }
            self.apps.record_dropped(app, events);
            return Ok(ParkOutcome { dropped: events, ..ParkOutcome::default() });
        };
        self.park(request, app, unplaced, slot).await
    }

    /// Parks events in a separate task, which holds their permits until the store responds.
    async fn park(
        &self,
        request: &AppRequest<'_>,
        app: &CredentialName,
        unplaced: Vec<Admitted>,
        slot: impl Send + 'static,
    ) -> Result<ParkOutcome, Rejection> {
        let (accounts, permits): (Vec<_>, Vec<_>) =
            unplaced.into_iter().map(|Admitted { events, permit }| (events, permit)).unzip();
        let now = self.env.now();
        let connected = self.apps.connected_amount(app);
        let mut parkings = Vec::new();
        for page in pages::of_accounts(accounts) {
            // The owner decides what happens at a bound on parked events: the store drops those of an unknown account,
            // and refuses those of a connected one, so that the provider retries.
            let accounts = page.into_iter().map(|events| (self.apps.owner(app, &events.account), events)).collect();
            let route = request.entry.route.path.clone();
            parkings.push(ParkRequest { app: app.clone(), route, accounts, connected, now });
        }
        let store = self.store.clone();
        // Shutdown waits for this token, and so for the write.
        let unfinished = self.unfinished.token();
        let task = env::spawn("intake park", async move {
            let result = park_in_order(&store, parkings).await;
            drop((slot, permits, unfinished));
            result
        });
        let joined = timeout_at(request.deadline, task).await.map_err(|_| Rejection::CommitTimeout)?;
        let outcome = joined.map_err(|_| Rejection::StoreUnknown)?.map_err(|error| self.store_rejection(&error))?;
        *self.parked_at.lock() = Some(env::instant());
        counter!(PARKING, "outcome" => "parked").increment(outcome.parked as u64);
        self.apps.record_dropped(app, outcome.dropped);
        counter!(PARKING, "outcome" => "refused").increment(outcome.refused as u64);
        Ok(outcome)
    }
}

/// Parks the pages of a request, up to the first one with an event that is refused.
async fn park_in_order(store: &Store, pages: Vec<ParkRequest>) -> Result<ParkOutcome, StoreError> {
    let mut total = ParkOutcome::default();
    for page in pages {
        let ParkOutcome { parked, duplicates, dropped, refused } = store.parked().park(page).await?;
        total.parked += parked;
        total.duplicates += duplicates;
        total.dropped += dropped;
        total.refused += refused;
        if refused > 0 {
            break;
        }
    }
    Ok(total)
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
fn disown(mut accounts: impl Iterator<Item = AccountEvents>) -> Option<AccountEvents> {
    let mut merged = accounts.next()?;
    merged.events.extend(accounts.flat_map(|account| account.events));
    // Events with an empty account are never handed to a tenant.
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
