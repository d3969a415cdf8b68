//! Tells a caller what an erasure of runs would delete and what it would leave, without changing anything.
//!
//! It follows the same links as the erasure itself (see `family`): to a run's later executions, its children, and the
//! signals that it has sent or received. Every search is bounded, and the report says so if one was truncated.

use std::collections::{BTreeMap, BTreeSet};

use forebay_api::{EventSummary, Remnant, RemnantKind, RunErasure, RunStatus, Selection};
use forebay_core::model::event::KeyKind;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::PackName;
use forebay_sql::{Connection, Lock, ReadBatch, SqlError, columns, query};

use super::copies::SIGNAL_PARTIES;
use super::family::{self, Member, Members};
use super::{ErasureSelector, PAGE_ROWS};
use crate::handles::Retention;
use crate::operations::query::events::key_kinds;
use crate::{EventFilter, MessageFilter, PageRequest, StoreError};

/// Number of Events after which a report is truncated.
const EVENTS_MAX: usize = 10_000;
/// Number of remnants of one kind after which a report is truncated.
const REMNANTS_MAX: usize = 100;
/// Number of sources whose other Events are searched.
const SOURCES_MAX: usize = 32;
/// Number of IDs that a [`Selection`] shows.
const EXAMPLES_MAX: usize = 10;

const MESSAGE_COUNT: &str = "SELECT count(*) FROM message WHERE event_id = :id {union_all}";

const BLOB_COUNT: &str =
    "SELECT count(*) FROM stored_blob WHERE work_item_id = :run AND state < {blob_discarded} {union_all}";

const EXISTING_RUN: &str = "SELECT id FROM {batch} {join} work_item {index:work_item_id} ON id = :run";

const SIBLINGS: &str = "SELECT receipt, id FROM {batch} {join} event {index:event_by_receipt} ON receipt = :receipt";

/// Records are data that a pack's runs share, so the host cannot tell whom they concern, and only reports that the pack
/// has some. A deleted record counts too, because its row still has its key.
const ANY_RECORD: &str = "
    SELECT pack FROM scoped_record WHERE tenant = :tenant AND pack = :pack AND change_number IS NOT NULL
    LIMIT 1 {union_all}";

/// Selects the state of a source.
const STATE: &str = "
    SELECT pack, record_key FROM {batch} {join} scoped_record
        ON tenant = :tenant AND pack = :pack AND scope = :scope AND kind = {record_state} AND record_key = :key";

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
        let mut selected = Vec::new();
        let mut summaries = Vec::new();
        let mut after = None;
        loop {
            let (page, found) = self.select(selector, after).await?;
            selected.extend(page.items);
            summaries.extend(found);
            after = page.next;
            if after.is_none() || selected.len() > EVENTS_MAX {
                break;
            }
        }
        let mut report = Report::default();
        let mut pooled = self.store.read_connection().await?;
        let members = report.collect(&mut pooled.connection(), selected).await?;
        report.count(&mut pooled.connection(), &members).await?;
        report.find_journals(&mut pooled.connection(), &members).await?;
        report.find_shared_data(&mut pooled.connection(), &members).await?;
        drop(pooled);
        if let ErasureSelector::Search(filter) = selector {
            report.counts.selected = group(&summaries, filter);
            let erased = BTreeSet::from_iter(members.iter().map(|event| event.identity.id));
            if filter.key.is_some() {
                self.find_same_key(&mut report, filter, &erased).await?;
            } else {
                self.find_untagged(&mut report, filter, &members, &erased).await?;
            }
        }
        Ok(RunErasure { remains: Vec::from_iter(report.remains), ..report.counts })
    }

    /// Adds the Events and messages that have the same key but are not selected. They are on another route, or have it
    /// as another kind of key, for example as their dedup key instead of their source key.
    async fn find_same_key(
        self,
        report: &mut Report,
        EventFilter { tenant, key, .. }: &EventFilter,
        erased: &BTreeSet<EventId>,
    ) -> Result<(), StoreError> {
        let filter = EventFilter { tenant: tenant.clone(), key: key.clone(), ..EventFilter::default() };
        let others = self.search_others(report, &filter, erased).await?;
        report.add(RemnantKind::SameKey, others.iter().map(|event| event.id));
        let filter = MessageFilter { tenant: tenant.clone(), key: key.clone(), ..MessageFilter::default() };
        let page = self.store.queries().list_messages(&filter, PageRequest { after: None, limit: u32::MAX }).await?;
        let others = page.items.iter().filter(|message| message.event_id.is_none_or(|id| !erased.contains(&id)));
        report.add(RemnantKind::Message, others.map(|message| message.id));
        report.counts.truncated |= page.next.is_some();
        Ok(())
    }

    /// Adds the runs that an erasure by tag may miss, because their flows have not got far enough to add the tag.
    async fn find_untagged(
        self,
        report: &mut Report,
        EventFilter { tenant, .. }: &EventFilter,
        members: &[Member],
        erased: &BTreeSet<EventId>,
    ) -> Result<(), StoreError> {
        let of_tenant = EventFilter { tenant: tenant.clone(), ..EventFilter::default() };
        let sources = BTreeSet::from_iter(
            members.iter().filter_map(|event| Some((event.identity.pack.clone(), event.ordering.source_key.clone()?))),
        );
        report.counts.truncated |= sources.len() > SOURCES_MAX;
        let mut same_source = Vec::new();
        for (pack, key) in sources.into_iter().take(SOURCES_MAX) {
            let key_kind = Some(KeyKind::Source);
            let filter = EventFilter { pack: Some(pack), key: Some(key), key_kind, ..of_tenant.clone() };
            let others = self.search_others(report, &filter, erased).await?;
            same_source.extend(others.into_iter().filter(|event| event.tags.is_empty()).map(|event| event.id));
        }
        report.add(RemnantKind::SameSource, same_source);
        for status in [RunStatus::Queued, RunStatus::Running, RunStatus::Waiting, RunStatus::Retrying] {
            let filter = EventFilter { status: Some(status), ..of_tenant.clone() };
            let others = self.search_others(report, &filter, erased).await?;
            let untagged = others.into_iter().filter(|event| event.tags.is_empty());
            report.add(RemnantKind::UntaggedRuns, untagged.map(|event| event.pack));
        }
        Ok(())
    }

    /// Returns the matches on the first page of a search that are not `erased`.
    async fn search_others(
        self,
        report: &mut Report,
        filter: &EventFilter,
        erased: &BTreeSet<EventId>,
    ) -> Result<Vec<EventSummary>, StoreError> {
        let mut page = self.store.queries().list_events(filter, PageRequest { after: None, limit: u32::MAX }).await?;
        report.counts.truncated |= page.next.is_some();
        page.items.retain(|event| !erased.contains(&event.id));
        Ok(page.items)
    }
}

/// Groups the matches of `filter` by their route, and by the kind in which they have its key.
fn group(events: &[EventSummary], filter: &EventFilter) -> Vec<Selection> {
    let mut groups = BTreeMap::<_, Vec<EventId>>::new();
    for event in events {
        let kinds = match &filter.key {
            Some(key) => Vec::from_iter(key_kinds(event, key, filter.key_kind).into_iter().map(Some)),
            None => vec![None],
        };
        for kind in kinds {
            groups.entry((event.pack.clone(), event.route.clone(), kind)).or_default().push(event.id);
        }
    }
    let mut selections = Vec::new();
    for ((pack, route, key_kind), mut event_ids) in groups {
        let events = event_ids.len() as u64;
        event_ids.truncate(EXAMPLES_MAX);
        selections.push(Selection { pack, route, key_kind, events, event_ids });
    }
    selections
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
        // An Event without a run belongs to a legacy worker. The erasure works on runs, and so leaves it.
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
        for Member { identity, ordering, accounts, .. } in members {
            packs.insert((&identity.tenant, &identity.pack));
            if let Some(key) = ordering.source_key.as_deref() {
                let scopes = accounts.visible_scopes().into_iter();
                sources.extend(scopes.map(|scope| (&identity.tenant, &identity.pack, scope, key)));
            }
        }
        let receipts = BTreeSet::from_iter(members.iter().map(|event| event.receipt));
        let mut reads = ReadBatch::default();
        let records = reads.add(packs.into_iter().map(|(tenant, pack)| query!(ANY_RECORD, tenant, pack)));
        let states = reads.add(
            sources.into_iter().map(|(tenant, pack, scope, key)| query!(STATE, tenant, pack, scope = &scope, key)),
        );
        let siblings = reads.add(receipts.into_iter().map(|receipt| query!(SIBLINGS, receipt)));
        // Parked events wait at an app's shared webhook URL until a tenant can take them. They have neither source keys
        // nor tags yet, so every app that has some is reported.
        let apps = reads.add(query!("SELECT app FROM parked_app WHERE event_count > 0"));
        let results = reads.fetch(connection).await?;
        self.add(RemnantKind::Records, results.read::<PackName, _>(records)?);
        self.add(RemnantKind::ParkedEvents, results.read::<String, _>(apps)?);
        let states: Vec<(PackName, String)> = results.read_with(states, columns!(pack, record_key))?;
        self.add(RemnantKind::State, states.into_iter().map(|(pack, key)| format!("{pack}/{key}")));
        let erased = BTreeSet::from_iter(members.iter().map(|event| event.identity.id));
        // A webhook with several Events keeps its receipt while any of them remains. One of those is named for each
        // receipt.
        let mut siblings: Vec<(i64, EventId)> = results.read_with(siblings, columns!(receipt, id))?;
        siblings.retain(|(_, id)| !erased.contains(id));
        siblings.sort_unstable();
        siblings.dedup_by_key(|(receipt, _)| *receipt);
        self.add(RemnantKind::Batch, siblings.into_iter().map(|(_, id)| id));
        Ok(())
    }
}
