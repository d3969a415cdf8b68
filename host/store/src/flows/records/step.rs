//! Carries out a step on shared records, in the transaction that stores the step.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use forebay_core::model::account::{AccountStamp, Accounts};
use forebay_core::model::connection::StorageScope;
use forebay_core::model::ids::MessageId;
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::names::{CredentialName, PackName, TenantName};
use forebay_core::model::record::{
    Reach, Record, RecordCall, RecordId, RecordKind, RecordRange, RecordWrite, decide_writes, read_response,
    round_response,
};
use forebay_core::model::step::StepError;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Query, ReadBatch, SqlError, columns, query};

use super::counters::Counters;
use super::{LockedRecords, Stored, list, select, tombstone_of};
use crate::catalog::accounts;
use crate::catalog::connections::SharedEntries;
use crate::commit::transaction::Transaction;

/// Returns the small values too, before it is known whether the response has room for them. That saves a second lookup.
///
/// Like a listing, this locks no rows. The step's lock on the scopes keeps writers out.
const GET: &str = "
    SELECT tenant, pack, scope, kind, record_key, version, length(document) AS bytes, updated_at, expire_at, state_number,
        change_number, first_number, repeats, seen_round, digest,
        CASE WHEN length(document) <= 1024 THEN document END AS small_value
    FROM {batch} {join} scoped_record {index:PRIMARY}
        ON tenant = :tenant AND pack = :pack AND scope = :scope AND kind = :kind AND record_key = :key";

/// What a step asks of the records of its pack.
pub(crate) struct StepOnRecords<'a> {
    pub(crate) tenant: &'a TenantName,
    pub(crate) pack: &'a PackName,
    pub(crate) accounts: &'a AccountStamp,
    /// The apps that the pack uses. A run of the tenant may be handling the data of any of them.
    pub(crate) pack_apps: &'a [CredentialName],
    /// The step's ID, from which the version of a record that it writes derives.
    pub(crate) message: MessageId,
    pub(crate) call: RecordCall,
    pub(crate) reach: Reach,
    pub(crate) bytes_max: u64,
}

impl StepOnRecords<'_> {
    /// Returns the scopes that the caller must [lock](super::lock).
    pub(crate) fn locks(&self) -> impl Iterator<Item = (&TenantName, &PackName, StorageScope)> {
        let shared = if self.reach == Reach::Visible { self.accounts.lane_scope() } else { StorageScope::Tenant };
        [self.own_scope(), shared].into_iter().map(|scope| (self.tenant, self.pack, scope))
    }

    /// Carries out the call, and returns the step's outcome.
    pub(crate) async fn carry_out(&self, tx: &mut Transaction<'_>, now: Timestamp) -> Result<StepOutcome, SqlError> {
        let (mut household, current) = match self.household(tx).await? {
            Ok(found) => found,
            Err(error) => return Ok(Err(error)),
        };
        // Every run whose records this one could sweep sees this scope.
        let round_scope = household.iter().min().cloned().unwrap_or_default();
        let is_read = matches!(self.call, RecordCall::Get(_) | RecordCall::List(_));
        let mut counters = Counters::new(self.tenant, self.pack, now);
        if !is_read || household.len() > 1 {
            counters.lock(tx, &household).await?;
        }
        if household.len() > 1 {
            household.retain(|scope| counters.has_rows(scope));
        }
        let scopes = if self.reach == Reach::Tenant { &[StorageScope::Tenant][..] } else { &household[..] };
        // A run of the tenant can write in any of these scopes.
        let mut apps = self.pack_apps.to_vec();
        apps.extend(scopes.iter().filter_map(|scope| Some(scope.connection()?.app.clone())));
        if self.accounts.has_outlived_default(&current, &apps) {
            return Ok(Err(StepError::account_changed()));
        }
        match &self.call {
            RecordCall::Get(keys) => {
                let keys = BTreeSet::from_iter(keys);
                let ids = keys.into_iter().flat_map(|key| self.id(key).in_scopes(scopes));
                let selects = Vec::from_iter(ids.map(|id| get(&id)));
                let found: Vec<(RecordId, Stored, Option<Bytes>)> =
                    tx.connection.query(selects).await?.all(columns!(id, summary, small_value))?;
                let values = found.iter().filter_map(|(id, _, value)| Some((id.clone(), value.clone()?))).collect();
                let rows = LockedRecords(found.into_iter().map(|(id, row, _)| (id, row)).collect());
                self.read(tx, rows.latest_of_each_key(), values).await
            }
            RecordCall::List(range) => {
                let rows = self.page(tx, range, scopes).await?;
                self.read(tx, rows.latest_of_each_key(), BTreeMap::new()).await
            }
            RecordCall::Write(writes) => {
                let mut ids = Vec::new();
                for RecordWrite { key, value, version } in writes {
                    let id = self.id(key);
                    // Only a record that is created can replace a tombstone.
                    let must_exist =
                        version.is_some_and(|version| version > 0) && matches!(scopes, [only] if *only == id.scope);
                    if value.is_some() && !must_exist {
                        ids.push(tombstone_of(&id));
                    }
                    ids.extend(id.in_scopes(&household));
                }
                let rows = LockedRecords::load(tx, ids).await?;
                let version_of = |key: &str| rows.latest(&self.id(key), scopes).map(|(_, row)| row.version);
                let (response, changes) = decide_writes(writes.clone(), version_of, self.message, now);
                let changes = changes.into_iter().map(|(key, record)| (rows.target(self.id(&key), scopes), record));
                rows.change(tx, counters, changes, scopes, now);
                Ok(Ok(response))
            }
            RecordCall::BeginRound => {
                let round = counters.begin_round(&round_scope);
                if let Reach::Connection(_) = self.reach {
                    counters.advance(&self.own_scope(), 0);
                }
                counters.save(tx);
                Ok(Ok(round_response(round)))
            }
            RecordCall::Count { range, .. } | RecordCall::Delete { range, .. } => {
                // Their feeds are locked, so the rows cannot change.
                let rows = self.page(tx, range, scopes).await?;
                let latest = rows.latest_of_each_key().into_iter();
                let found =
                    Vec::from_iter(latest.map(|(id, row)| (id.key.clone(), row.tracking.seen_round.unwrap_or(0))));
                let decision = self.call.decide_deletion(&found, counters.last_round, self.bytes_max);
                Ok(decision.map(|(response, keys)| {
                    rows.change(tx, counters, keys.iter().map(|key| (self.id(key), None)), scopes, now);
                    response
                }))
            }
        }
    }

    /// Returns the scopes whose writes are ordered with this step's, and the tenant's accounts if they matter. Returns
    /// the step's error if the connection of the run or of the step may no longer make this call.
    async fn household(
        &self,
        tx: &mut Transaction<'_>,
    ) -> Result<Result<(Vec<StorageScope>, Accounts), StepError>, SqlError> {
        let owner = self.accounts.owner.as_ref();
        let own_scope = self.own_scope();
        let ids = owner.map(|owner| &owner.connection).into_iter().chain(own_scope.connection());
        let mut reads = ReadBatch::default();
        let handle = SharedEntries::lock(&mut reads, ids.map(|id| (self.tenant, id)));
        let entries = SharedEntries::receive(&reads.fetch(&mut tx.connection).await?, handle)?;
        if owner.is_some_and(|owner| !entries.may_continue(self.tenant, owner)) {
            return Ok(Err(StepError::account_changed()));
        }
        // The entry is locked, so a disconnect flow finds every row that has passed this check.
        let entry = own_scope.connection().and_then(|id| entries.get(self.tenant, id));
        if entry.is_some_and(|entry| !entry.accepts_rows(owner)) && self.call.stores_sync_entry() {
            return Ok(Err(StepError::disconnected()));
        }
        // The accounts are read under the lock, so an outdated run cannot write after one of the new account has.
        let needs_accounts = self.reach != Reach::Visible
            || self.accounts.visible_scopes().len() > 1
            || (owner.is_none() && !self.pack_apps.is_empty());
        let current = if needs_accounts { accounts::load(tx, self.tenant).await? } else { Accounts::default() };
        let scopes = match &self.reach {
            Reach::Visible => self.accounts.clone().completed(&current).visible_scopes(),
            Reach::Tenant => current.stamp(None).visible_scopes(),
            Reach::Connection(id) => match entries.get(self.tenant, id) {
                Some(entry) if entry.has_ended() => return Ok(Err(StepError::account_changed())),
                // The host cannot tell a sync's round from the flow's own, so it begins for the tenant too.
                _ if matches!(self.call, RecordCall::BeginRound) => Vec::from_iter(BTreeSet::from_iter(
                    current.stamp(None).visible_scopes().into_iter().chain([own_scope]),
                )),
                Some(entry) => current.stamp(Some(entry.owner(id.clone()))).visible_scopes(),
                None => vec![own_scope],
            },
        };
        Ok(Ok((scopes, current)))
    }

    /// Answers a read with as many of the rows `found` as fit. `values` are those that have been fetched already.
    async fn read(
        &self,
        tx: &mut Transaction<'_>,
        found: Vec<(&RecordId, &Stored)>,
        mut values: BTreeMap<RecordId, Bytes>,
    ) -> Result<StepOutcome, SqlError> {
        let sizes = Vec::from_iter(found.iter().map(|(id, row)| (id.key.clone(), row.bytes)));
        let count = match self.call.count_returned(&sizes, self.bytes_max) {
            Ok(count) => count,
            Err(error) => return Ok(Err(error)),
        };
        let mut records: Vec<(String, Record)> = Vec::new();
        let mut selects = Vec::new();
        for &(id, &Stored { version, updated_at, expire_at, .. }) in &found[..count] {
            match values.remove(id) {
                Some(value) => records.push((id.key.clone(), Record { value, version, updated_at, expire_at })),
                None => selects.push(select(id)),
            }
        }
        let fetched: Vec<(String, Record)> = tx.connection.query(selects).await?.all(columns!(record_key, record))?;
        records.extend(fetched);
        records.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
        let next = (count < sizes.len()).then(|| sizes[count - 1].0.as_str());
        Ok(Ok(read_response(&records, next)))
    }

    /// Returns all rows of the keys in `range`, and some of later keys if there are any.
    async fn page(
        &self,
        tx: &mut Transaction<'_>,
        RecordRange { prefix, after, limit }: &RecordRange,
        scopes: &[StorageScope],
    ) -> Result<LockedRecords, SqlError> {
        let rows = tx.connection.query(list(&self.id(prefix), scopes, after.as_deref(), limit + 1)).await?;
        Ok(LockedRecords::with_prefix(rows.all(columns!(id, summary))?, prefix))
    }

    fn own_scope(&self) -> StorageScope {
        match &self.reach {
            Reach::Visible => self.accounts.scope(),
            Reach::Tenant => StorageScope::Tenant,
            Reach::Connection(id) => StorageScope::Connection(id.clone()),
        }
    }

    fn id(&self, key: &str) -> RecordId {
        let tenant = self.tenant.clone();
        let pack = self.pack.clone();
        RecordId { tenant, pack, kind: RecordKind::Shared, key: key.to_owned(), scope: self.own_scope() }
    }
}

fn get(RecordId { tenant, pack, scope, kind, key }: &RecordId) -> Query {
    query!(GET, tenant, pack, scope, kind = *kind, key = key.as_str())
}
