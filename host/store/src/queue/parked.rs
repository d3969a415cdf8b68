//! Parked events: those that arrived on the route of an app when no tenant could take them.
//!
//! Intake parks an event here if no tenant can take it yet. The *hand-over* later turns it into an ordinary Event of
//! the tenant.
//!
//! An event is also parked if its account has a tenant that cannot take it now, for example because that is disabled or
//! over its quota. The column `tenant` is empty if the account was unknown. Only those events expire.
//!
//! Parked events have tables of their own. As Events of a special tenant, they would need exceptions in every listing,
//! quota and coverage check.
//!
//! Invariants:
//! - Every change first locks one row, so ordinals are in commit order, and the totals per account and app are exact.
//! - One transaction creates an Event and deletes its parked row. Hosts can therefore hand over the same page at once,
//!   or crash at any point.
//! - Nothing is deleted to make room. An event leaves by hand-over, expiry, erasure or an operator's request.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::anomaly::Anomalies;
use forebay_core::model::header::Header;
use forebay_core::model::names::{CredentialName, RouteName, TenantName};
use forebay_core::model::parking::{Amount, Room};
use forebay_core::model::time::Timestamp;
use forebay_sql::{ReadBatch, SqlError, columns, from_row, headers, query, row_struct};
use sha2::{Digest, Sha256};

use super::contention::OnBusy;
use super::enqueue::EncodedWebhook;
use super::materialize::{self, Materialized};
use crate::body::{self, BodyTable, EncodedBody, Part};
use crate::commit::transaction::Transaction;
use crate::commit::transaction::authority::Authority;
use crate::handles::ParkedEvents;
use crate::{EnqueueOutcome, NewEvent, PAGE_ROWS_MAX, Page, PageRequest, StoreError, Webhook};

/// Maximum number of events that are read, handed over or discarded at once.
pub const PARKED_PAGE_MAX: u32 = 256;
/// Size at which a page of events ends.
const PAGE_BYTES_MAX: u64 = 4 << 20;

/// The part of a request to an app's route that belongs to one account.
#[derive(Debug, Clone)]
pub struct AccountEvents {
    /// The account, or empty if the events name none.
    pub account: String,
    /// The request's `content-type`, empty if it had none.
    pub content_type: String,
    /// The headers to store with each event.
    pub headers: Vec<Header>,
    /// Events in payload order.
    pub events: Vec<NewEvent>,
}

/// A request to park the events of some accounts.
#[derive(Debug, Clone)]
pub struct ParkRequest {
    /// The app of the route.
    pub app: CredentialName,
    /// The route on which the request was received.
    pub route: RouteName,
    /// The events of distinct accounts, with the tenants that the accounts belong to.
    pub accounts: Vec<(Option<TenantName>, AccountEvents)>,
    /// What the app's connected accounts had parked when the host last looked. The rest of the app's events count as
    /// those of unknown accounts.
    pub connected: Amount,
    /// Admission time.
    pub now: Timestamp,
}

/// Result of [`ParkedEvents::park`](crate::handles::ParkedEvents::park).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ParkOutcome {
    /// Events that were parked.
    pub parked: usize,
    /// Events that were parked already.
    pub duplicates: usize,
    /// Events of unknown accounts for which there was no room. They are acknowledged anyway. See [`Room::Drop`].
    pub dropped: usize,
    /// Events of a tenant for which there was no room. The provider must send them again. See [`Room::Refuse`].
    pub refused: usize,
}

/// What an account has parked on one route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParkedAccount {
    /// Position in the listing.
    pub id: u64,
    /// The app of the route.
    pub app: CredentialName,
    /// The account, or empty for events that name none.
    pub account: String,
    /// The route.
    pub route: RouteName,
    /// The parked events.
    pub amount: Amount,
    /// When the latest of them arrived.
    pub last_at: Timestamp,
}

/// A parked event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParkedEvent {
    /// Position in the order of arrival.
    pub ordinal: i64,
    /// The route on which it was received.
    pub route: RouteName,
    /// Admission time.
    pub received_at: Timestamp,
    /// The key that its Event will have.
    pub dedup_key: String,
    /// Anomalies that intake found.
    pub anomalies: Anomalies,
    /// The request's `content-type`, empty if it had none.
    pub content_type: String,
    /// The stored headers.
    pub headers: Vec<Header>,
    /// Raw payload.
    pub body: Bytes,
}

from_row!(|row| Amount { events: row.get("event_count")?, bytes: row.get("stored_bytes")? });
from_row!(ParkedAccount { id, app, account, route, amount, last_at });
// A large body is stored in several parts. This reads only the first, and `events` fetches the rest.
from_row!(|row| ParkedEvent {
    ordinal,
    route,
    received_at,
    dedup_key,
    anomalies: Anomalies(row.get("anomalies")?),
    content_type,
    headers,
    body: row.read::<Part, _>()?.decode()?,
});

row_struct! {
    /// What deleting an event needs to know about it.
    struct Parked {
        ordinal: i64,
        app: CredentialName,
        account: String,
        route: RouteName,
        body_bytes: u64,
        stored_bytes: u64,
    }
}

/// The stored form of an [`AccountEvents`].
struct EncodedAccount {
    headers: Vec<u8>,
    /// The fingerprint and body of each event.
    events: Vec<([u8; 32], EncodedBody)>,
}

/// What was parked before a request.
struct Earlier {
    /// The last ordinal.
    last: i64,
    /// The total of the request's app.
    total: Amount,
    /// The totals of the request's accounts on its route.
    parked: HashMap<String, Amount>,
    /// Those of the request's fingerprints that are parked.
    known: HashSet<[u8; 32]>,
}

/// The one row that every change locks. Its value is the last ordinal that has been given to a parked event.
const LOCK: &str = "SELECT value FROM mark WHERE name = 'parked' FOR UPDATE";
const SET_LAST: &str = "UPDATE mark SET value = :last WHERE name = 'parked'";

const APPS: &str = "SELECT app, event_count, stored_bytes FROM parked_app";
const APP: &str = "SELECT event_count, stored_bytes FROM parked_app WHERE app = :app";

const ACCOUNTS: &str = "
    SELECT id, app, account, route, event_count, stored_bytes, last_at
    FROM {batch} {join} parked_account {index:PRIMARY} ON app = :app AND account = :account";

const LIST_ACCOUNTS: &str = "
    SELECT id, app, account, route, event_count, stored_bytes, last_at FROM parked_account
    WHERE id > :after AND event_count >= :events_min ORDER BY id LIMIT :limit";

const FINGERPRINTS: &str = "SELECT fingerprint FROM {batch} {join} parked_event ON fingerprint = :fingerprint";

const INSERT: &str = "
    INSERT INTO parked_event (ordinal, app, account, route, tenant, fingerprint, received_at, dedup_key, anomalies,
        body_bytes, stored_bytes, content_type, headers)
    VALUES {batch}";

const ADD_TO_ACCOUNT: &str = "
    INSERT INTO parked_account (app, account, route, id, event_count, stored_bytes, last_at) VALUES {batch}
    ON CONFLICT (app, account, route) DO UPDATE
    SET event_count = parked_account.event_count + excluded.event_count,
        stored_bytes = parked_account.stored_bytes + excluded.stored_bytes, last_at = excluded.last_at";

const ADD_TO_APP: &str = "
    INSERT INTO parked_app (app, event_count, stored_bytes) VALUES {batch} ON CONFLICT (app) DO UPDATE
    SET event_count = parked_app.event_count + excluded.event_count,
        stored_bytes = parked_app.stored_bytes + excluded.stored_bytes";

const OLDEST: &str = "
    SELECT ordinal, stored_bytes FROM parked_event {index:parked_by_account}
    WHERE app = :app AND account = :account AND route = :route AND ordinal > :after
    ORDER BY ordinal LIMIT :limit {union_all}";

/// Selects events with the first part of their bodies. The id of that part is computed from the event's ordinal.
const CONTENTS: &str = "
    SELECT ordinal, route, received_at, dedup_key, anomalies, body_bytes, content_type, headers, codec, bytes
    FROM {batch} {join} parked_event {index:PRIMARY} ON ordinal = :ordinal
    {join} parked_body {index:PRIMARY} ON parked_body.id = ordinal * {body_parts}";

const EXISTING: &str = "
    SELECT ordinal, app, account, route, body_bytes, stored_bytes
    FROM {batch} {join} parked_event {index:PRIMARY} ON ordinal = :ordinal";

const OF_ACCOUNT: &str = "SELECT ordinal FROM parked_event WHERE app = :app AND account = :account LIMIT :limit";
const OF_UNKNOWN_ACCOUNTS: &str = "SELECT ordinal FROM parked_event WHERE app = :app AND tenant = '' LIMIT :limit";
const OF_TENANT: &str = "SELECT tenant, ordinal FROM parked_event WHERE tenant = :tenant LIMIT :limit {union_all}";
const EXPIRED: &str = "SELECT ordinal FROM parked_event WHERE tenant = '' AND received_at < :before LIMIT :limit";

const DELETE: &str = "DELETE FROM parked_event WHERE ordinal IN {batch}";

const SUBTRACT_FROM_ACCOUNT: &str = "
    UPDATE parked_account SET event_count = event_count - :events, stored_bytes = stored_bytes - :bytes
    WHERE app = :app AND account = :account AND route = :route";
const DELETE_EMPTY_ACCOUNT: &str =
    "DELETE FROM parked_account WHERE app = :app AND account = :account AND route = :route AND event_count = 0";

const SUBTRACT_FROM_APP: &str =
    "UPDATE parked_app SET event_count = event_count - :events, stored_bytes = stored_bytes - :bytes WHERE app = :app";
const DELETE_EMPTY_APP: &str = "DELETE FROM parked_app WHERE app = :app AND event_count = 0";

impl AccountEvents {
    /// Returns the total size of the bodies.
    pub fn body_bytes(&self) -> usize {
        self.events.iter().map(|event| event.body.len()).sum()
    }
}

impl ParkRequest {
    fn encode(&self) -> Vec<EncodedAccount> {
        self.accounts.iter().map(|(_, events)| self.encode_account(events)).collect()
    }

    fn encode_account(&self, AccountEvents { account, headers, events, .. }: &AccountEvents) -> EncodedAccount {
        EncodedAccount {
            headers: headers::encode_compressed(headers),
            events: events.iter().map(|new| (self.fingerprint(account, new), EncodedBody::new(&new.body))).collect(),
        }
    }

    /// Returns a value that is equal for duplicates. An event with a known key and another payload is parked too, and
    /// the hand-over applies the route's policy for reused keys to it, which decides whether it is a new Event.
    fn fingerprint(&self, account: &str, event: &NewEvent) -> [u8; 32] {
        let source = event.source_key.as_deref().unwrap_or_default();
        let mut hash = Sha256::new();
        for part in [self.app.as_str(), self.route.as_str(), account, &event.dedup_key, source] {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        hash.chain_update(event.payload_digest).finalize().into()
    }
}

impl ParkedEvents<'_> {
    /// Parks events durably. The new events of a connected account are all stored, or none is.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn park(self, request: ParkRequest) -> Result<ParkOutcome, StoreError> {
        let rows = request.accounts.iter().map(|(_, account)| account.events.len()).sum();
        let bytes: usize = request.accounts.iter().map(|(_, account)| account.body_bytes()).sum();
        let encoded = body::offload(bytes, move || Arc::new((request.encode(), request))).await?;
        self.store
            .write_rows("park", rows, move |tx| {
                Box::pin(async move {
                    let (contents, request) = &*encoded;
                    park(tx, request, contents).await
                })
            })
            .await
    }

    /// Returns what each app has parked, if anything.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn apps(self) -> Result<BTreeMap<CredentialName, Amount>, StoreError> {
        Ok(BTreeMap::from_iter(self.store.query(query!(APPS)).await?.all(columns!(app, amount))?))
    }

    /// Returns what `accounts` have parked, on any route.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn accounts(self, app: &CredentialName, accounts: &[&str]) -> Result<Vec<ParkedAccount>, StoreError> {
        self.store.query_all(accounts.iter().map(|&account| query!(ACCOUNTS, app, account))).await
    }

    /// Lists the accounts that have at least `events_min` events parked on a route, oldest first.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn list(self, events_min: u64, page: PageRequest<u64>) -> Result<Page<ParkedAccount, u64>, StoreError> {
        let after = page.after.unwrap_or(0);
        let limit = page.limit.clamp(1, PAGE_ROWS_MAX);
        let items: Vec<ParkedAccount> = self.store.query_all(query!(LIST_ACCOUNTS, after, events_min, limit)).await?;
        Ok(Page { next: items.get(limit as usize - 1).map(|account| account.id), items })
    }

    /// Returns the events that an account has parked on `routes`, oldest first. A short page is not necessarily the last.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn events(
        self,
        app: &CredentialName,
        account: &str,
        routes: &[RouteName],
        page: PageRequest<i64>,
    ) -> Result<Page<ParkedEvent, i64>, StoreError> {
        let after = page.after.unwrap_or(0);
        let limit = page.limit.clamp(1, PARKED_PAGE_MAX) as usize;
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let oldest =
            Vec::from_iter(routes.iter().map(|route| query!(OLDEST, app, account, route, after, limit = limit + 1)));
        let mut sizes: Vec<(i64, u64)> = connection.query(oldest).await?.all(columns!(ordinal, stored_bytes))?;
        sizes.sort_unstable();
        let mut ordinals = Vec::new();
        let mut bytes = 0;
        for &(ordinal, size) in sizes.iter().take(limit) {
            if bytes >= PAGE_BYTES_MAX {
                break;
            }
            ordinals.push(ordinal);
            bytes += size;
        }
        let next = if ordinals.len() < sizes.len() { ordinals.last().copied() } else { None };
        let rows = connection.query(ordinals.into_iter().map(|ordinal| query!(CONTENTS, ordinal))).await?;
        let rows: Vec<(ParkedEvent, u64)> = rows.all(columns!(event, body_bytes))?;
        let mut items = Vec::with_capacity(rows.len());
        for (event, length) in rows {
            let body = BodyTable::Parked.complete(&mut connection, event.ordinal, length, event.body.clone()).await?;
            items.push(ParkedEvent { body, ..event });
        }
        items.sort_unstable_by_key(|event| event.ordinal);
        Ok(Page { items, next })
    }

    /// Replaces parked events, given by their ordinals, with webhooks. Those that are no longer parked are skipped.
    ///
    /// Returns the outcome of each of the others. An event stays parked if its tenant is over its quota or is gone.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). The result of a single webhook is [`StoreError::Rejected`] if its tenant or
    /// generation cannot take it.
    pub async fn hand_over(
        self,
        webhooks: Vec<(i64, Webhook)>,
    ) -> Result<Vec<Result<EnqueueOutcome, StoreError>>, StoreError> {
        let mut encoded = BTreeMap::new();
        for (ordinal, webhook) in webhooks {
            encoded.insert(ordinal, EncodedWebhook::encode(webhook).await?);
        }
        let rows = encoded.len();
        let encoded = Arc::new(encoded);
        self.store.write_rows("hand_over", rows, move |tx| Box::pin(async move { hand_over(tx, &encoded).await })).await
    }

    /// Deletes up to [`PARKED_PAGE_MAX`] events of an account, or else of those that arrived while their account was
    /// unknown. Returns their number.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn discard(self, app: &CredentialName, account: Option<&str>) -> Result<usize, StoreError> {
        let page = match account {
            Some(account) => query!(OF_ACCOUNT, app, account, limit = PARKED_PAGE_MAX),
            None => query!(OF_UNKNOWN_ACCOUNTS, app, limit = PARKED_PAGE_MAX),
        };
        self.delete_parked(self.store.query_all(page).await?).await
    }

    /// Deletes up to `limit` events that arrived for unknown accounts more than `period` ago, and returns
    /// their number.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn purge(self, period: Duration, limit: u32, now: Timestamp) -> Result<usize, StoreError> {
        // This is the earliest time of the host's and the database's clocks, so that a fast one deletes nothing early.
        let before = self.store.retention_time(now).await? - period;
        self.delete_parked(self.store.query_all(query!(EXPIRED, before, limit)).await?).await
    }

    async fn delete_parked(self, ordinals: Vec<i64>) -> Result<usize, StoreError> {
        if ordinals.is_empty() {
            return Ok(0);
        }
        self.store
            .write("delete_parked", move |tx| {
                Box::pin(async move {
                    let events = lock(tx, ordinals).await?;
                    delete(tx, &events);
                    Ok(events.len())
                })
            })
            .await
    }
}

/// Takes the lock, and reads what decides about the events of `request`.
async fn lock_for_parking(
    tx: &mut Transaction<'_>,
    request: &ParkRequest,
    encoded: &[EncodedAccount],
) -> Result<Earlier, SqlError> {
    let app = &request.app;
    let mut reads = ReadBatch::default();
    let last = reads.add(query!(LOCK));
    let total = reads.add(query!(APP, app));
    let parked =
        reads.add(request.accounts.iter().map(|(_, new)| query!(ACCOUNTS, app, account = new.account.as_str())));
    let fingerprints = encoded.iter().flat_map(|account| &account.events).map(|(fingerprint, _)| *fingerprint);
    let known = reads.add(fingerprints.map(|fingerprint| query!(FINGERPRINTS, fingerprint)));
    let results = reads.fetch(&mut tx.connection).await?;
    let last: i64 = results.read(last)?.pop().ok_or_else(SqlError::no_row)?;
    let total: Amount = results.read(total)?.pop().unwrap_or_default();
    let on_route = results.read::<ParkedAccount, _>(parked)?.into_iter().filter(|parked| parked.route == request.route);
    let parked: HashMap<String, Amount> = on_route.map(|parked| (parked.account, parked.amount)).collect();
    let known: HashSet<[u8; 32]> = HashSet::from_iter(results.read(known)?);
    Ok(Earlier { last, total, parked, known })
}

async fn park(
    tx: &mut Transaction<'_>,
    request: &ParkRequest,
    encoded: &[EncodedAccount],
) -> Result<ParkOutcome, SqlError> {
    let app = &request.app;
    let route = &request.route;
    let now = request.now;
    let Earlier { mut last, total, parked, mut known } = lock_for_parking(tx, request, encoded).await?;
    let unknown = total.saturating_sub(request.connected);
    // Nothing would ever erase or expire the events of a tenant that has been deleted since the request was admitted.
    // They are therefore parked like those of an unknown account.
    let tenants = request.accounts.iter().filter_map(|(tenant, _)| tenant.clone()).collect();
    let existing = Authority::load(&mut tx.connection, tenants, HashSet::new()).await?;

    let mut outcome = ParkOutcome::default();
    let mut added = Amount::default();
    let mut rows = Vec::new();
    let mut bodies = Vec::new();
    let mut counters = Vec::new();
    for ((tenant, new), encoded) in request.accounts.iter().zip(encoded) {
        let tenant = tenant.as_ref().filter(|tenant| existing.check_tenant(tenant).is_ok());
        let earlier = parked.get(&new.account).copied().unwrap_or_default();
        let header_bytes: usize = new.headers.iter().map(|header| header.name.len() + header.value.len()).sum();
        let account = new.account.as_str();
        // If the account's row is new, the ordinal of its first event becomes its position in the listing.
        let id = last + 1;
        let mut amount = Amount::default();
        for (event, (fingerprint, body)) in new.events.iter().zip(&encoded.events) {
            let stored_bytes = (event.body.len() + header_bytes) as u64;
            let room = match tenant {
                // This ignores what the request adds, so the account's events are all stored or none.
                Some(_) => Room::for_connected(earlier, total),
                None => Room::for_unknown(stored_bytes, earlier + amount, unknown + added + amount),
            };
            let skipped = match room {
                _ if !known.insert(*fingerprint) => Some(&mut outcome.duplicates),
                Room::Available => None,
                Room::Drop => Some(&mut outcome.dropped),
                Room::Refuse => Some(&mut outcome.refused),
            };
            if let Some(count) = skipped {
                *count += 1;
                continue;
            }
            last += 1;
            amount += Amount { events: 1, bytes: stored_bytes };
            bodies.push((last, body.clone()));
            rows.push(query!(
                INSERT,
                ordinal = last,
                app,
                account,
                route,
                tenant = tenant.map_or("", TenantName::as_str),
                fingerprint = *fingerprint,
                received_at = now,
                dedup_key = event.dedup_key.as_str(),
                anomalies = event.anomalies.0,
                body_bytes = event.body.len(),
                stored_bytes,
                content_type = new.content_type.as_str(),
                headers = encoded.headers.as_slice()
            ));
        }
        if amount.events > 0 {
            let Amount { events: event_count, bytes: stored_bytes } = amount;
            counters.push(query!(ADD_TO_ACCOUNT, app, account, route, id, event_count, stored_bytes, last_at = now));
            added += amount;
        }
    }
    outcome.parked = rows.len();
    if outcome.parked > 0 {
        tx.connection.buffer(rows);
        BodyTable::Parked.insert(&mut tx.connection, bodies);
        tx.connection.buffer(counters);
        tx.connection.buffer(query!(ADD_TO_APP, app, event_count = added.events, stored_bytes = added.bytes));
        tx.connection.buffer(query!(SET_LAST, last));
    }
    Ok(outcome)
}

async fn hand_over(
    tx: &mut Transaction<'_>,
    webhooks: &BTreeMap<i64, EncodedWebhook>,
) -> Result<Vec<Result<EnqueueOutcome, StoreError>>, SqlError> {
    let events = lock(tx, webhooks.keys().copied().collect()).await?;
    let group = Vec::from_iter(events.iter().map(|event| &webhooks[&event.ordinal]));
    let results = materialize::apply(tx, &group, OnBusy::Wait).await?;
    let mut outcomes = Vec::new();
    let mut taken = Vec::new();
    for (event, result) in events.into_iter().zip(results) {
        match result {
            Ok(Materialized::Done(outcome)) => {
                if matches!(outcome, EnqueueOutcome::Stored { .. } | EnqueueOutcome::Duplicate { .. }) {
                    taken.push(event);
                }
                outcomes.push(Ok(outcome));
            }
            // This does not occur, because `OnBusy::Wait` waits for locks.
            Ok(Materialized::LaneBusy) => {}
            Err(error) => outcomes.push(Err(error)),
        }
    }
    delete(tx, &taken);
    Ok(outcomes)
}

/// Deletes up to `limit` events of each of `tenants`, and returns the tenant of each.
pub(crate) async fn erase(
    tx: &mut Transaction<'_>,
    tenants: Vec<TenantName>,
    limit: usize,
) -> Result<Vec<TenantName>, SqlError> {
    let rows = tx.connection.query(tenants.iter().map(|tenant| query!(OF_TENANT, tenant, limit))).await?;
    let rows: Vec<(TenantName, i64)> = rows.all(columns!(tenant, ordinal))?;
    let (owners, ordinals): (Vec<_>, Vec<_>) = rows.into_iter().unzip();
    if !ordinals.is_empty() {
        let events = lock(tx, ordinals).await?;
        delete(tx, &events);
    }
    Ok(owners)
}

/// Takes the lock, and returns those of the events that are still parked, in order.
async fn lock(tx: &mut Transaction<'_>, ordinals: Vec<i64>) -> Result<Vec<Parked>, SqlError> {
    let mut reads = ReadBatch::default();
    reads.add(query!(LOCK));
    let existing = reads.add(ordinals.into_iter().map(|ordinal| query!(EXISTING, ordinal)));
    let mut events: Vec<Parked> = reads.fetch(&mut tx.connection).await?.read(existing)?;
    events.sort_unstable_by_key(|event| event.ordinal);
    Ok(events)
}

/// Deletes events that [`lock`] has returned.
fn delete(tx: &mut Transaction<'_>, events: &[Parked]) {
    let connection = &mut tx.connection;
    connection.buffer_exact(events.iter().map(|event| query!(DELETE, ordinal = event.ordinal)));
    BodyTable::Parked.delete(connection, events.iter().map(|event| (event.ordinal, event.body_bytes)).collect());
    let mut amounts: BTreeMap<_, Amount> = BTreeMap::new();
    for Parked { app, account, route, stored_bytes, .. } in events {
        *amounts.entry((app, account.as_str(), route)).or_default() += Amount { events: 1, bytes: *stored_bytes };
    }
    for (&(app, account, route), &Amount { events, bytes }) in &amounts {
        connection.buffer(query!(SUBTRACT_FROM_ACCOUNT, app, account, route, events, bytes));
        connection.buffer(query!(DELETE_EMPTY_ACCOUNT, app, account, route));
        connection.buffer(query!(SUBTRACT_FROM_APP, app, events, bytes));
    }
    let apps = BTreeSet::from_iter(events.iter().map(|event| &event.app));
    connection.buffer(apps.into_iter().map(|app| query!(DELETE_EMPTY_APP, app)));
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_parts_matter;

    use super::*;
    use crate::testing::Fixture;

    #[tokio::test]
    async fn fingerprint_covers_all_that_tells_events_apart() {
        let fixture = Fixture::new().await;
        assert_parts_matter(|[app, route, account, key, source, body]| {
            let request = ParkRequest {
                app: app.parse().unwrap(),
                route: route.parse().unwrap(),
                accounts: Vec::new(),
                connected: Amount::default(),
                now: fixture.now(),
            };
            request.fingerprint(account, &fixture.event(key, Some(source), body))
        });
    }
}
