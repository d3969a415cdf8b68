//! Stores the [`WriteGuard`]s, so that all hosts share one bound on the writes that an outage leaves held.
//!
//! A guard is a bucket of lost writes, and has a row in `rate_bucket`. Only a server that has lost a write since its
//! last success has one. Hosts cache the guards together with the gates, and every change takes the lock on the gates'
//! version first.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::lanes::{GuardChange, GuardEvent, GuardId, GuardUpdate, WriteGuard};
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Row, SqlError, corrupt, query};

use super::gates;
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::commit::transaction::authority::retain_existing;
use crate::handles::Destinations;

/// Row limit when reading guards. Exceeds the number of tenant and destination pairs.
const GUARDS_MAX: u32 = 1 << 20;

/// A guard's ID is `!ENDPOINT/SERVER`, which sorts before those of rate limits. These are the bounds of all.
const LOW: &str = "!";
const HIGH: &str = "#";

const RANGE: &str =
    "SELECT id, debt, updated_at FROM rate_bucket WHERE id > :low AND id < :high ORDER BY id LIMIT :limit";

const LOCK: &str = "SELECT id, debt, updated_at FROM {batch} {join} rate_bucket ON id = :id FOR UPDATE OF rate_bucket";

const UPSERT: &str = "
    INSERT INTO rate_bucket (id, debt, updated_at) VALUES {batch}
    ON CONFLICT (id) DO UPDATE SET debt = excluded.debt, updated_at = excluded.updated_at";

const DELETE: &str = "DELETE FROM rate_bucket WHERE id IN {batch}";

const DELETE_BEFORE: &str = "DELETE FROM rate_bucket WHERE id > :low AND id < :high AND updated_at < :before";

impl Destinations<'_> {
    /// Returns the write guards, some of which may have lapsed. [`Destinations::gates_version`] changes with them.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn write_guards(self) -> Result<Vec<(GuardId, WriteGuard)>, StoreError> {
        self.store
            .read_with_timeout("write_guards", async |connection| {
                Ok(connection.query(query!(RANGE, low = LOW, high = HIGH, limit = GUARDS_MAX)).await?.all(decode)?)
            })
            .await
    }

    /// Applies `changes` in order, apart from those of deleted tenants.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the changes may have been committed.
    pub async fn change_write_guards(self, changes: Vec<GuardChange>) -> Result<GuardUpdate, StoreError> {
        self.store.write_urgent("change_write_guards", move |tx| Box::pin(change(tx, changes))).await
    }
}

/// Tells the guards of each endpoint how many of its steps are no longer held.
///
/// A step's row does not show its server, so this applies to all of them.
pub(crate) async fn resolve(
    tx: &mut Transaction<'_>,
    endpoints: BTreeMap<EndpointName, (u32, Timestamp)>,
) -> Result<(), SqlError> {
    let mut changes = Vec::new();
    for (endpoint, (writes, now)) in endpoints {
        let low = format!("{LOW}{endpoint}/");
        let high = format!("{LOW}{endpoint}0");
        let guards = tx.connection.query(query!(RANGE, low, high, limit = GUARDS_MAX)).await?.all(decode)?;
        let closed = guards.into_iter().filter(|(_, guard)| guard.is_closed());
        changes.extend(closed.map(|(id, _)| GuardChange { id, event: GuardEvent::Resolved { writes }, now }));
    }
    if !changes.is_empty() {
        change(tx, changes).await?;
    }
    Ok(())
}

/// Deletes the guards of `tenants`. The caller must have begun a change of the gates.
pub(crate) fn erase(tx: &mut Transaction<'_>, tenants: &[TenantName]) {
    tx.connection.buffer(tenants.iter().map(|tenant| {
        query!(
            DELETE_BEFORE,
            low = format!("{LOW}{tenant}/"),
            high = format!("{LOW}{tenant}0"),
            before = Timestamp::MAX
        )
    }));
}

async fn change(tx: &mut Transaction<'_>, mut changes: Vec<GuardChange>) -> Result<GuardUpdate, SqlError> {
    // An attempt can end after its tenant was deleted, and must not leave a row behind then.
    retain_existing(&mut tx.connection, &mut changes, |change| &change.id.endpoint.tenant).await?;
    let mut update = GuardUpdate::default();
    let Some(now) = changes.iter().map(|change| change.now).min() else { return Ok(update) };
    gates::begin_change(tx);
    tx.connection.buffer(query!(DELETE_BEFORE, low = LOW, high = HIGH, before = now - WriteGuard::AGE_MAX));
    let ids = BTreeSet::from_iter(changes.iter().map(|change| change.id.clone()));
    let rows = tx.connection.query(ids.iter().map(|id| query!(LOCK, id = encode(id)))).await?;
    update.guards.extend(rows.all(decode)?);
    changes.into_iter().for_each(|change| update.apply(change));
    let ended = ids.iter().filter(|id| !update.guards.contains_key(id));
    tx.connection.buffer(ended.map(|id| query!(DELETE, id = encode(id))));
    tx.connection.buffer(
        update
            .guards
            .iter()
            .map(|(id, guard)| query!(UPSERT, id = encode(id), debt = guard.losses, updated_at = guard.since)),
    );
    Ok(update)
}

fn encode(id: &GuardId) -> String {
    format!("{LOW}{}/{:x}", id.endpoint, id.server)
}

fn decode(row: &Row) -> Result<(GuardId, WriteGuard), SqlError> {
    let id = parse(&row.get::<String>("id")?).ok_or_else(|| corrupt("write guard", "not three names"))?;
    Ok((id, WriteGuard { losses: row.get("debt")?, since: row.get("updated_at")? }))
}

fn parse(id: &str) -> Option<GuardId> {
    let (endpoint, server) = id.strip_prefix(LOW)?.rsplit_once('/')?;
    Some(GuardId { endpoint: EndpointName::parse(endpoint)?, server: u64::from_str_radix(server, 16).ok()? })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use forebay_testkit::{all_engines, apply};

    use super::*;
    use crate::testing::{START, tenant};
    use crate::tests::start;

    #[apply(all_engines)]
    #[tokio::test]
    async fn guard_grants_each_trial_once_and_ends_with_a_success_its_age_or_its_tenant() {
        let fixture = start().await;
        let destinations = fixture.store.destinations();
        let id = |server| GuardId { endpoint: EndpointName::parse(&format!("{}/api@2", tenant())).unwrap(), server };
        let at = |server, event, now| GuardChange { id: id(server), event, now };
        let stored =
            async || Vec::from_iter(destinations.write_guards().await.unwrap().iter().map(|(id, _)| id.server));
        let lost = GuardEvent::Lost { sent_at: START };
        let version = destinations.gates_version().await.unwrap();
        let changes = [1, 1, 1, 1, 1, 2, u64::MAX].map(|server| at(server, lost, START));
        destinations.change_write_guards(changes.to_vec()).await.unwrap();
        assert_eq!(stored().await, [1, 2, u64::MAX]);
        assert_ne!(destinations.gates_version().await.unwrap(), version);

        let trial = at(1, GuardEvent::Trial { is_early: false }, START + Duration::from_secs(1));
        for granted in [vec![id(1)], Vec::new()] {
            assert_eq!(destinations.change_write_guards(vec![trial.clone()]).await.unwrap().trials, granted);
        }

        destinations.change_write_guards(vec![at(1, GuardEvent::Answered { sent_at: None }, START)]).await.unwrap();
        assert_eq!(stored().await, [2, u64::MAX]);
        destinations.change_write_guards(vec![at(3, lost, START + 2 * WriteGuard::AGE_MAX)]).await.unwrap();
        assert_eq!(stored().await, [3]);
        let erasure = fixture.store.write("erase", |tx| {
            erase(tx, &[tenant()]);
            Box::pin(async { Ok(()) })
        });
        erasure.await.unwrap();
        assert!(stored().await.is_empty());
    }
}
