//! Numbers the changes and the rounds of a pack's shared records.
//!
//! Each scope has its own counters, so connections that see nothing of each other share no row. A writer continues from
//! the highest numbers among the scopes that it sees, which orders its write after all of theirs.
//!
//! Invariant: a scope's records change only under the lock on its counters, so its numbers become visible in order.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::model::connection::StorageScope;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_sql::{Query, SqlError, query, row_struct};

use crate::commit::transaction::Transaction;

const LOCK: &str = "
    SELECT scope, created_at, last_number, pruned_number, last_round, split_into
    FROM {batch} {join} scoped_feed {index:PRIMARY} ON tenant = :tenant AND scope = :scope AND pack = :pack
    FOR UPDATE OF scoped_feed";

const SAVE: &str = "
    INSERT INTO scoped_feed (tenant, scope, pack, created_at, last_number, pruned_number, last_round) VALUES {batch}
    ON CONFLICT (tenant, scope, pack) DO UPDATE SET last_number = excluded.last_number, last_round = excluded.last_round";

row_struct! {
    /// The counters of one scope.
    pub(super) struct ChangeFeed {
        pub(super) scope: StorageScope,
        pub(super) created_at: Timestamp,
        /// It is 0 until the scope has had a shared record.
        pub(super) last_number: u64,
        /// The highest number of a tombstone that has been pruned.
        pub(super) pruned_number: u64,
        last_round: u64,
        /// If it is part of a feed from before there were scopes, the number of parts.
        pub(super) split_into: u32,
    }
}

/// Returns the queries that lock the [`ChangeFeed`]s of `scopes`, in the order that every transaction uses.
pub(super) fn select(tenant: &TenantName, pack: &PackName, scopes: &[StorageScope]) -> Vec<Query> {
    BTreeSet::from_iter(scopes).into_iter().map(|scope| query!(LOCK, tenant, scope, pack)).collect()
}

/// The counters of the scopes that one writer sees.
pub(super) struct Counters<'a> {
    tenant: &'a TenantName,
    pack: &'a PackName,
    now: Timestamp,
    /// The last number and round of each scope.
    scopes: BTreeMap<StorageScope, (u64, u64)>,
    changed: BTreeSet<StorageScope>,
    pub(super) last_number: u64,
    pub(super) last_round: u64,
}

impl<'a> Counters<'a> {
    pub(super) fn new(tenant: &'a TenantName, pack: &'a PackName, now: Timestamp) -> Self {
        Self { tenant, pack, now, scopes: BTreeMap::new(), changed: BTreeSet::new(), last_number: 0, last_round: 0 }
    }

    /// Locks and adds those of `scopes`.
    pub(super) async fn lock(&mut self, tx: &mut Transaction<'_>, scopes: &[StorageScope]) -> Result<(), SqlError> {
        let feeds: Vec<ChangeFeed> = tx.connection.query_all(select(self.tenant, self.pack, scopes)).await?;
        for ChangeFeed { scope, last_number, last_round, .. } in feeds {
            self.last_number = self.last_number.max(last_number);
            self.last_round = self.last_round.max(last_round);
            self.scopes.insert(scope, (last_number, last_round));
        }
        Ok(())
    }

    /// Returns `false` if `scope` has never had a shared record.
    pub(super) fn has_rows(&self, scope: &StorageScope) -> bool {
        self.scopes.get(scope).is_some_and(|(last_number, _)| *last_number > 0)
    }

    /// Notes that a row of `scope` has this change `number` and the latest round.
    pub(super) fn advance(&mut self, scope: &StorageScope, number: u64) {
        self.last_number = self.last_number.max(number);
        let old = self.scopes.get(scope).copied().unwrap_or_default();
        let new = (old.0.max(number), self.last_round);
        if new != old {
            self.scopes.insert(scope.clone(), new);
            self.changed.insert(scope.clone());
        }
    }

    /// Begins a round, of which every later writer learns that sees `scope`, or any scope that has records.
    pub(super) fn begin_round(&mut self, scope: &StorageScope) -> u64 {
        self.last_round += 1;
        for scope in Vec::from_iter(self.scopes.keys().chain([scope]).cloned()) {
            self.advance(&scope, 0);
        }
        self.last_round
    }

    pub(super) fn save(self, tx: &mut Transaction<'_>) {
        let Self { tenant, pack, now: created_at, scopes, changed, .. } = self;
        tx.connection.buffer(changed.iter().map(|scope| {
            let (last_number, last_round) = scopes[scope];
            query!(SAVE, tenant, scope, pack, created_at, last_number, pruned_number = 0_u64, last_round)
        }));
    }
}
