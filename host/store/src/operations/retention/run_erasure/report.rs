//! Tells what an erasure would delete, and what it would leave (ERA-4). It follows the same links as the erasure itself.

use std::collections::BTreeSet;

use forebay_api::{Remnant, RemnantKind, RunErasure};
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::PackName;
use forebay_sql::{Connection, Lock, ReadBatch, SqlError, columns, query};

use super::family::{self, Member, Members};
use super::{ErasureSelector, PAGE_ROWS};
use crate::handles::Retention;
use crate::{MessageFilter, PageRequest, StoreError};

/// Number of Events after which a report is truncated.
const EVENTS_MAX: usize = 10_000;
/// Number of remnants of one kind after which it is.
const REMNANTS_MAX: usize = 100;

const MESSAGE_COUNT: &str = "SELECT count(*) FROM message WHERE event_id = :id {union_all}";

const BLOB_COUNT: &str =
    "SELECT count(*) FROM stored_blob WHERE work_item_id = :run AND state < {blob_discarded} {union_all}";

const EXISTING_RUN: &str = "SELECT id FROM {batch} {join} work_item {index:work_item_id} ON id = :run";

const SIGNAL_PARTIES: &str = "SELECT sent_by, consumed_by FROM {batch} {join} signal_event ON event_id = :id";

const SIBLINGS: &str = "SELECT receipt, id FROM {batch} {join} event {index:event_by_receipt} ON receipt = :receipt";

const ANY_RECORD: &str = "
    SELECT pack FROM pack_record WHERE tenant = :tenant AND pack = :pack AND kind IN ({record_shared}, {record_deleted})
    LIMIT 1 {union_all}";

const STATE: &str = "
    SELECT pack, record_key FROM {batch} {join} pack_record
        ON tenant = :tenant AND pack = :pack AND kind = {record_state} AND record_key = :key";

#[derive(Default)]
struct Report {
    counts: RunErasure,
    remains: BTreeSet<Remnant>,
}

impl Retention<'_> {
    /// Returns what the erasure of the selected runs would cover now, without changing anything.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn describe_erasure(self, selector: &ErasureSelector) -> Result<RunErasure, StoreError> {
        let mut page = self.select(selector, None).await?;
        let mut selected = page.items;
        while page.next.is_some() && selected.len() <= EVENTS_MAX {
            page = self.select(selector, page.next).await?;
            selected.append(&mut page.items);
        }
        let mut report = Report::default();
        let mut pooled = self.store.read_connection().await?;
        let members = report.collect(&mut pooled.connection(), selected).await?;
        report.count(&mut pooled.connection(), &members).await?;
        report.find_journals(&mut pooled.connection(), &members).await?;
        report.find_shared_data(&mut pooled.connection(), &members).await?;
        drop(pooled);
        if let ErasureSelector::Key(tenant, key) = selector.clone() {
            let filter = MessageFilter { tenant: Some(tenant), key: Some(key), ..MessageFilter::default() };
            let page = PageRequest { after: None, limit: u32::MAX };
            let page = self.store.queries().list_messages(&filter, page).await?;
            let erased = BTreeSet::from_iter(members.iter().map(|event| event.identity.id));
            let others = page.items.iter().filter(|message| message.event_id.is_none_or(|id| !erased.contains(&id)));
            report.add(RemnantKind::Message, others.map(|message| message.id));
            report.counts.truncated |= page.next.is_some();
        }
        Ok(RunErasure { remains: Vec::from_iter(report.remains), ..report.counts })
    }
}

impl Report {
    fn add(&mut self, kind: RemnantKind, subjects: impl IntoIterator<Item = impl ToString>) {
        let subjects = BTreeSet::from_iter(subjects.into_iter().map(|subject| subject.to_string()));
        self.counts.truncated |= subjects.len() > REMNANTS_MAX;
        self.remains.extend(subjects.into_iter().take(REMNANTS_MAX).map(|subject| Remnant { kind, subject }));
    }

    /// Returns the `pending` Events that have runs, and all that derive from them.
    async fn collect(
        &mut self,
        connection: &mut Connection<'_>,
        mut pending: Vec<EventId>,
    ) -> Result<Vec<Member>, SqlError> {
        let mut seen_events = BTreeSet::from_iter(pending.clone());
        let mut seen_chains = BTreeSet::new();
        let mut all = Vec::new();
        while !pending.is_empty() && all.len() < EVENTS_MAX {
            let page = pending.split_off(pending.len().saturating_sub(8 * PAGE_ROWS));
            let members = Members::load(connection, page, Lock::None).await?;
            let mut chains = Vec::from_iter(members.derived_chains());
            chains.retain(|chain| seen_chains.insert(chain.chain_id));
            for chains in chains.chunks(PAGE_ROWS) {
                if seen_events.len() > EVENTS_MAX {
                    break;
                }
                let found = family::events_of(connection, chains, EVENTS_MAX).await?;
                pending.extend(found.into_values().flatten().filter(|id| seen_events.insert(*id)));
            }
            all.extend(members.events);
        }
        self.counts.truncated = seen_events.len() >= EVENTS_MAX;
        self.add(
            RemnantKind::LegacyEvent,
            all.extract_if(.., |event| event.runs.is_empty()).map(|event| event.identity.id),
        );
        Ok(all)
    }

    async fn count(&mut self, connection: &mut Connection<'_>, members: &[Member]) -> Result<(), SqlError> {
        let runs = Vec::from_iter(members.iter().flat_map(|event| &event.runs).filter(|run| !run.is_signal));
        self.counts.events = members.len() as u64;
        self.counts.runs = runs.len() as u64;
        self.counts.unfinished_runs = runs.iter().filter(|run| !run.state.is_terminal()).count() as u64;
        let mut reads = ReadBatch::default();
        let messages = reads.add(members.iter().map(|event| query!(MESSAGE_COUNT, id = event.identity.id)));
        let blobs = reads.add(runs.iter().filter(|run| run.has_steps).map(|run| query!(BLOB_COUNT, run = run.id)));
        let results = reads.fetch(connection).await?;
        self.counts.messages = results.read::<u64, _>(messages)?.iter().sum();
        self.counts.blobs = results.read::<u64, _>(blobs)?.iter().sum();
        Ok(())
    }

    /// Adds the other runs that have exchanged data with those of `members`.
    async fn find_journals(&mut self, connection: &mut Connection<'_>, members: &[Member]) -> Result<(), SqlError> {
        let runs = Vec::from_iter(members.iter().flat_map(|event| &event.runs));
        let erased = BTreeSet::from_iter(runs.iter().map(|run| run.id));
        let parents = BTreeSet::from_iter(runs.iter().filter_map(|run| run.parent_id));
        let lookups = Vec::from_iter(members.iter().map(|event| query!(SIGNAL_PARTIES, id = event.identity.id)));
        let parties: Vec<(Option<WorkItemId>, Option<WorkItemId>)> =
            connection.query(lookups).await?.all(columns!(sent_by, consumed_by))?;
        let parties =
            BTreeSet::from_iter(parties.into_iter().flat_map(|(sender, receiver)| [sender, receiver]).flatten());
        for (kind, ids) in [(RemnantKind::ParentJournal, parents), (RemnantKind::SignalJournal, parties)] {
            let lookups = Vec::from_iter(ids.difference(&erased).map(|&run| query!(EXISTING_RUN, run)));
            self.add(kind, connection.query_all::<WorkItemId, _>(lookups).await?);
        }
        Ok(())
    }

    /// Adds what belongs to no single run.
    async fn find_shared_data(&mut self, connection: &mut Connection<'_>, members: &[Member]) -> Result<(), SqlError> {
        let mut packs = BTreeSet::new();
        let mut sources = BTreeSet::new();
        for Member { identity, ordering, .. } in members {
            packs.insert((&identity.tenant, &identity.pack));
            sources.extend(ordering.source_key.as_deref().map(|key| (&identity.tenant, &identity.pack, key)));
        }
        let receipts = BTreeSet::from_iter(members.iter().map(|event| event.receipt));
        let mut reads = ReadBatch::default();
        let records = reads.add(packs.into_iter().map(|(tenant, pack)| query!(ANY_RECORD, tenant, pack)));
        let states = reads.add(sources.into_iter().map(|(tenant, pack, key)| query!(STATE, tenant, pack, key)));
        let siblings = reads.add(receipts.into_iter().map(|receipt| query!(SIBLINGS, receipt)));
        let apps = reads.add(query!("SELECT app FROM parked_app WHERE event_count > 0"));
        let results = reads.fetch(connection).await?;
        self.add(RemnantKind::Records, results.read::<PackName, _>(records)?);
        self.add(RemnantKind::ParkedEvents, results.read::<String, _>(apps)?);
        let states: Vec<(PackName, String)> = results.read_with(states, columns!(pack, record_key))?;
        self.add(RemnantKind::State, states.into_iter().map(|(pack, key)| format!("{pack}/{key}")));
        let erased = BTreeSet::from_iter(members.iter().map(|event| event.identity.id));
        let mut siblings: Vec<(i64, EventId)> = results.read_with(siblings, columns!(receipt, id))?;
        siblings.retain(|(_, id)| !erased.contains(id));
        siblings.sort_unstable();
        siblings.dedup_by_key(|(receipt, _)| *receipt);
        self.add(RemnantKind::Batch, siblings.into_iter().map(|(_, id)| id));
        Ok(())
    }
}
