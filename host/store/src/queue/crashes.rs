//! Finds the run that keeps killing its host, without blaming the runs beside it.
//!
//! `claiming` passes the candidates of every claim through here. Taking over an expired lease counts as a crash of that
//! run, and any commit of the run resets the count. The first crashes count against every run that the host was
//! executing. From [`SUSPECT_CRASHES`] on, a run is a *suspect*. Suspects are leased one at a time, so the innocent
//! ones finish, and further crashes count only against the cause. Its executor eventually fails it.
//!
//! An outage of the database makes every lease expire. So no crash is counted if the claiming host has seen an outage
//! since that lease was last renewed. Nor is the count reset, so outages only delay the verdict. A run that brings down
//! the database itself looks innocent, and an operator has to cancel it.

use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{SUSPECT_CRASHES, WorkState};
use forebay_sql::{SqlError, query};

use super::candidate::Candidate;
use super::claim::LeaseGrant;
use crate::commit::transaction::Transaction;

/// Time after which a suspect that had to wait for another is looked at again.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The suspects of all packs count, because they share their hosts.
///
/// The counters supply the packs and generations that have leased runs, so that only those ranges of the claim index
/// are read. The `sort_key` of a leased run is the expiry of its lease.
const HAS_LEASED_SUSPECT: &str = "
    SELECT EXISTS (
        SELECT 1 FROM (
            SELECT pack AS scope_pack, generation AS scope_generation FROM work_item_counter
            WHERE state = {processing} GROUP BY pack, generation) AS scope
        {join} work_item {indexed_by:work_item_claim} ON pack = scope_pack AND generation = scope_generation
        WHERE work_type IN ({any_work_type}) AND state IN ({claimable}) AND state = {processing} AND sort_key >= :now
            AND crashes >= :suspect)";

const POSTPONE: &str = "
    UPDATE work_item {index:PRIMARY} SET state = {delayed}, sort_key = :due_at, lease_token = NULL, crashes = :crashes
    FROM {batch} WHERE ordinal = :ordinal AND state = :state AND epoch = :epoch";

/// Counts the crashes of a claim's locked candidates, postpones the suspects that must wait, and returns the others.
pub(super) async fn isolate(
    tx: &mut Transaction<'_>,
    mut candidates: Vec<Candidate>,
    grant: LeaseGrant,
) -> Result<Vec<Candidate>, SqlError> {
    for candidate in &mut candidates {
        if candidate.state == WorkState::Processing && !expired_in_outage(tx, candidate, grant) {
            candidate.crashes += 1;
        }
    }
    let mut suspects = Vec::from_iter(candidates.extract_if(.., |candidate| candidate.crashes >= SUSPECT_CRASHES));
    if suspects.is_empty() {
        return Ok(candidates);
    }
    // Leases are compared with `time.lease`, and delays are computed from `time.now`. They differ only after a shared
    // database's clock has jumped: leases follow it at once, while delays ignore the jump until it has been accepted.
    let time = tx.time(grant.now);
    let select = query!(HAS_LEASED_SUSPECT, now = time.lease, suspect = SUSPECT_CRASHES);
    let has_leased_suspect: bool = tx.connection.query_one(select).await?;
    if !has_leased_suspect {
        // No suspect is executing, so one may start. The one with the fewest crashes is the least likely cause.
        suspects.sort_by_key(|suspect| suspect.crashes);
        candidates.push(suspects.remove(0));
    }
    for suspect in &suspects {
        tx.count_work_item(&suspect.scope, Some(suspect.state), WorkState::Delayed);
        tx.work_changed = true;
    }
    tx.connection.buffer_exact(suspects.into_iter().map(|Candidate { ordinal, state, epoch, crashes, .. }| {
        query!(POSTPONE, ordinal, state, epoch, crashes, due_at = time.now + RETRY_AFTER)
    }));
    Ok(candidates)
}

/// Returns `true` if the database has been away since the last renewal of the candidate's expired lease.
fn expired_in_outage(tx: &Transaction<'_>, candidate: &Candidate, grant: LeaseGrant) -> bool {
    // `sort_key` is the expiry of the lease, so its last renewal was one lease duration before that.
    let expired_for = tx.time(grant.now).lease.since(Timestamp::from_millis(candidate.sort_key));
    tx.outages.as_ref().is_some_and(|outages| outages.any_within(expired_for + grant.lease_duration))
}
