//! Checks that the tenant and the pack generation of a new row still exist.
//!
//! A request is validated against a host's cached configuration, which may be out of date by the time it commits.
//! Writes such as `queue::materialize` therefore check again inside their transaction, against the `tenant` and
//! `generation` rows, which are the *authority*.
//!
//! Before retention deletes a generation, it *closes* it to new work.
//!
//! A lock on those rows would allow only one intake transaction per pack at a time on an engine without shared locks,
//! and on PostgreSQL it would write to them.

use std::collections::{HashMap, HashSet};

use forebay_core::model::account::Accounts;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, Engine, ReadBatch, ReadHandle, ReadResults, SqlError, columns, query, sorted};

use crate::error::StoreError;

const TENANTS: &str =
    "SELECT name, created_at, current_accounts FROM {batch} {join} tenant ON name = :name AND deleted_at IS NULL";

const GENERATIONS: &str = "
    SELECT pack, number, closed_at IS NULL AS is_open FROM {batch} {join} generation ON pack = :pack AND number = :number";

type GenerationKey = (PackName, GenerationNumber);

/// Tenants and generations known to exist.
///
/// They are cached only by SQLite's single writer, which sees every change. On a server they are read with the
/// transaction's first query. They are not locked: a tenant is erased, and a closed generation deleted, only after such
/// transactions have ended. An activation need not wait for webhooks either: a generation is served for as long as it has
/// unfinished work, whenever that work commits.
#[derive(Default)]
pub(crate) struct Authority {
    tenants: HashMap<TenantName, KnownTenant>,
    /// The value is `true` if the generation is open to new work.
    generations: HashMap<GenerationKey, bool>,
}

struct KnownTenant {
    created_at: Timestamp,
    /// Its identities at providers. New work records them, so that it cannot use an account that replaces one later.
    accounts: Accounts,
}

impl Authority {
    /// Adds the query for `generations` to `reads`. Pass its results to [`Self::receive_generations`].
    pub(crate) fn look_up_generations(
        &mut self,
        engine: Engine,
        reads: &mut ReadBatch,
        mut generations: HashSet<GenerationKey>,
    ) -> ReadHandle {
        if engine.is_server() {
            self.forget_generations();
        }
        generations.retain(|key| !self.generations.contains_key(key));
        reads.add(sorted(generations).iter().map(|&(ref pack, number)| query!(GENERATIONS, pack, number)))
    }

    pub(crate) fn receive_generations(&mut self, results: &ReadResults, handle: ReadHandle) -> Result<(), SqlError> {
        for (pack, number, is_open) in results.read_with(handle, columns!(pack, number, is_open))? {
            self.generations.insert((pack, number), is_open);
        }
        Ok(())
    }

    /// Evicts the generations, of which this transaction closes, opens or deletes some.
    pub(crate) fn forget_generations(&mut self) {
        self.generations.clear();
    }

    /// Checks that a generation takes new work.
    pub(crate) fn check_open(&self, pack: &PackName, number: GenerationNumber) -> Result<(), StoreError> {
        if self.generations.get(&(pack.clone(), number)) != Some(&true) {
            return Err(StoreError::Rejected(format!("generation {number} of pack `{pack}` is closed")));
        }
        Ok(())
    }

    /// Adds the query for `tenants` to `reads`. Pass its results to [`Self::receive`].
    pub(crate) fn look_up<'a>(
        &mut self,
        engine: Engine,
        reads: &mut ReadBatch,
        tenants: impl Iterator<Item = &'a TenantName>,
    ) -> ReadHandle {
        if engine.is_server() {
            self.tenants.clear();
        }
        let unknown = tenants.filter(|tenant| !self.tenants.contains_key(*tenant)).collect();
        reads.add(sorted(unknown).into_iter().map(|name| query!(TENANTS, name)))
    }

    pub(crate) fn receive(&mut self, results: &ReadResults, handle: ReadHandle) -> Result<(), SqlError> {
        for (name, created_at, accounts) in results.read_with(handle, columns!(name, created_at, current_accounts))? {
            self.tenants.insert(name, KnownTenant { created_at, accounts });
        }
        Ok(())
    }

    /// Evicts a tenant that this transaction deletes, or whose accounts it changes.
    pub(crate) fn forget(&mut self, tenant: &TenantName) {
        self.tenants.remove(tenant);
    }

    /// Returns when a tenant that has passed [`Self::check_tenant`] was created. The time tells it from an erased
    /// tenant that had the same name.
    pub(crate) fn created_at(&self, tenant: &TenantName) -> Timestamp {
        self.tenants[tenant].created_at
    }

    /// Returns the accounts of a tenant that has passed [`Self::check_tenant`].
    pub(crate) fn accounts(&self, tenant: &TenantName) -> &Accounts {
        &self.tenants[tenant].accounts
    }

    pub(crate) fn check_tenant(&self, tenant: &TenantName) -> Result<(), StoreError> {
        if self.tenants.contains_key(tenant) {
            Ok(())
        } else {
            Err(StoreError::Rejected(format!("tenant `{tenant}` not found")))
        }
    }

    pub(crate) async fn load(
        connection: &mut Connection<'_>,
        tenants: HashSet<TenantName>,
        generations: HashSet<(PackName, GenerationNumber)>,
    ) -> Result<Self, SqlError> {
        let mut reads = ReadBatch::default();
        let mut authority = Self::default();
        let tenants = authority.look_up(connection.engine(), &mut reads, tenants.iter());
        let generations = authority.look_up_generations(connection.engine(), &mut reads, generations);
        let results = reads.fetch(connection).await?;
        authority.receive(&results, tenants)?;
        authority.receive_generations(&results, generations)?;
        Ok(authority)
    }

    /// Checks that the tenant and the generation exist. The generation may be closed, which `check_open` refuses.
    pub(crate) fn check(
        &self,
        tenant: &TenantName,
        pack: &PackName,
        generation: GenerationNumber,
    ) -> Result<(), StoreError> {
        self.check_tenant(tenant)?;
        if !self.generations.contains_key(&(pack.clone(), generation)) {
            return Err(StoreError::Rejected(format!("pack `{pack}` has no generation {generation}")));
        }
        Ok(())
    }
}

/// Drops the rows whose tenant was deleted, for writes that may happen long after the tenant was last checked.
///
/// A [notifier](TenantName::notifier) has no row in `tenant`. It counts as existing while its real tenant does.
pub(crate) async fn retain_existing<T>(
    connection: &mut Connection<'_>,
    rows: &mut Vec<T>,
    tenant: fn(&T) -> &TenantName,
) -> Result<(), SqlError> {
    let names = rows.iter().map(|row| tenant(row).real_tenant()).collect();
    let existing = Authority::load(connection, names, HashSet::new()).await?.tenants;
    rows.retain(|row| existing.contains_key(&tenant(row).real_tenant()));
    Ok(())
}
