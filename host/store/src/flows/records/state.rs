//! Reads and writes the state of a source, which can have a row in each scope that a run sees.
//!
//! A state needs no lock beyond that of its rows, because the runs of a source execute one after another.

use std::collections::BTreeMap;

use bytes::Bytes;
use forebay_core::model::account::Accounts;
use forebay_core::model::connection::StorageScope;
use forebay_core::model::names::TenantName;
use forebay_core::model::record::{Record, RecordId};
use forebay_core::model::time::Timestamp;
use forebay_sql::{Query, ReadHandle, ReadResults, SqlError, query, row_struct};

use super::{LockedRecords, Tracking};
use crate::commit::transaction::Transaction;

/// Returns the tenant's accounts even if there is no state, because they can name further scopes to look in.
const SELECT: &str = "
    SELECT tenant.name AS tenant, tenant.current_accounts, found.pack, found.scope, found.kind, found.record_key,
        found.document, found.expire_at, found.state_number
    FROM {batch} {join} tenant ON tenant.name = :tenant
    LEFT JOIN scoped_record AS found ON found.tenant = tenant.name AND found.pack = :pack AND found.scope = :scope
        AND found.kind = {record_state} AND found.record_key = :key";

row_struct! {
    /// The state that a source has in one scope.
    pub(crate) struct State {
        pub(crate) document: Bytes,
        expire_at: Option<Timestamp>,
        state_number: Option<u64>,
    }
}

impl State {
    pub(crate) fn has_expired(&self, now: Timestamp) -> bool {
        self.expire_at.is_some_and(|expire_at| expire_at <= now)
    }
}

/// Some states, and the accounts that their tenants have now.
#[derive(Default)]
pub(crate) struct LoadedStates {
    states: BTreeMap<RecordId, State>,
    pub(crate) accounts: BTreeMap<TenantName, Accounts>,
}

impl LoadedStates {
    /// Returns the query for one state. Pass its results to [`Self::receive`].
    pub(crate) fn select(RecordId { tenant, pack, scope, key, .. }: &RecordId) -> Query {
        query!(SELECT, tenant, pack, scope, key = key.as_str())
    }

    pub(crate) fn receive(results: &ReadResults, handle: ReadHandle) -> Result<Self, SqlError> {
        let mut loaded = Self::default();
        results.read_with(handle, |row| {
            loaded.accounts.insert(row.get("tenant")?, row.get("current_accounts")?);
            if row.get::<Option<String>>("record_key")?.is_some() {
                loaded.states.insert(row.read()?, row.read()?);
            }
            Ok(())
        })?;
        Ok(loaded)
    }

    /// Returns the latest of the states that `source` has in `scopes`.
    pub(crate) fn latest(&self, source: &RecordId, scopes: &[StorageScope]) -> Option<&State> {
        let found = source.clone().in_scopes(scopes).filter_map(|id| self.states.get_key_value(&id));
        found.max_by_key(|(id, state)| (state.state_number.unwrap_or(0), *id)).map(|(_, state)| state)
    }
}

/// The changes of states in one transaction.
#[derive(Default)]
pub(crate) struct StateChanges(BTreeMap<RecordId, Option<(Record, u64)>>);

impl StateChanges {
    /// Adds a change by a run that sees `scopes`. The source's states in all of them must be `locked`.
    pub(crate) fn add(&mut self, locked: &LockedRecords, id: RecordId, state: Option<Record>, scopes: &[StorageScope]) {
        if let Some(state) = state {
            let latest = locked.with_key(&id).first().map_or(0, |(_, row)| row.rank());
            self.0.insert(locked.target(id, scopes), Some((state, latest + 1)));
        } else {
            self.0.extend(id.in_scopes(scopes).map(|id| (id, None)));
        }
    }

    pub(crate) fn write(self, tx: &mut Transaction<'_>, locked: &LockedRecords) {
        let mut upserts = Vec::new();
        for (id, change) in self.0 {
            if let Some((state, number)) = change {
                let tracking = Tracking { state_number: Some(number), ..Tracking::default() };
                upserts.push(locked.upsert(tx, &id, state, tracking));
            } else {
                locked.remove(tx, &id);
            }
        }
        tx.connection.buffer(upserts);
    }
}
