//! The feeds of runs: the values that flows emit, and the responses that they stream.
//!
//! A feed is a list of *entries*, which the commits of its run append. An entry is either an emitted value, or
//! announces the *stream* of a step. The text of a stream is written later by `streams`, while its response arrives.
//! `reader` merges both in order, and `topics` tells it when to look again.
//!
//! A single log of all events would be simpler to read, but every chunk would need a commit to get its place in it.
//!
//! Invariants:
//! - Whoever writes to a feed has locked the WorkItem. Its `input_bytes` include what it has added, so that counts
//!   against the tenant's quota, and is deleted with its journal.
//! - The numbers of a feed's entries increase, and are never less than the time in microseconds. They thus do not repeat
//!   after retention or a rewind, and a cursor whose entry is gone is recognized as stale.
//! - A run that neither emits nor streams causes no statement here.

pub(crate) mod reader;
pub(crate) mod streams;
pub(crate) mod topics;

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::lineage::Ancestry;
use forebay_core::model::names::{FeedName, TenantName};
use forebay_core::model::run_feed::ENTRY_OVERHEAD_BYTES;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Query, ReadBatch, SqlError, columns, query, row_struct};
use metrics::{Unit, describe_counter, describe_gauge};

use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::RunFeeds;

const LAST_NUMBER: &str = "
    SELECT :chain AS chain_id, (SELECT {max}(number) FROM run_feed WHERE chain_id = :chain) AS last_number FROM {batch}";

const STORED_VALUE: &str = "SELECT run_feed.digest FROM {batch} {join} run_feed ON run_feed.digest = :digest";

/// A flow can have a step sent again after it has received the response. Readers who have seen the end of the stream
/// then need a new entry, and the others must skip the old one.
const SUPERSEDE: &str = "UPDATE run_feed SET name = NULL WHERE work_item_id = :run AND step_number = :step";

const INSERT: &str =
    "INSERT INTO run_feed (chain_id, number, work_item_id, name, digest, document, step_number) VALUES {batch}";

const DELETE_ENTRIES: &str = "DELETE FROM run_feed WHERE work_item_id IN {batch}";

const DELETE_CHUNKS: &str = "DELETE FROM run_feed_chunk WHERE work_item_id IN {batch}";

const DELETE_CHUNKS_THROUGH: &str = "DELETE FROM run_feed_chunk WHERE work_item_id = :run AND step_number <= :last";

const OWNER: &str = "SELECT coalesce(chain_id, id) AS run, tenant, ancestry FROM work_item WHERE id = :id";

const HAS_STREAM: &str =
    "SELECT EXISTS (SELECT 1 FROM run_feed WHERE chain_id = :chain AND name = :name AND step_number IS NOT NULL)";

pub(crate) fn describe() {
    describe_gauge!(topics::READERS, "Open feeds of runs");
    describe_counter!(streams::STREAMED_BYTES, Unit::Bytes, "Text of responses that was copied to the feeds of runs");
    describe_counter!(streams::ABANDONED, "Streams that the host has cut short although their responses went on");
}

row_struct! {
    /// The run that a feed belongs to.
    #[derive(Debug, Clone)]
    pub struct FeedOwner {
        /// Its chain.
        pub run: WorkItemId,
        /// Its tenant.
        pub tenant: TenantName,
        /// The runs from which it descends.
        pub ancestry: Option<Ancestry>,
    }
}

impl FeedOwner {
    /// Returns `true` if this is the run `chain`, or one of its descendants.
    pub fn is_within(&self, chain: WorkItemId) -> bool {
        self.run == chain || self.ancestry.as_ref().is_some_and(|ancestry| ancestry.chains().contains(&chain))
    }
}

impl RunFeeds<'_> {
    /// Returns the run of the execution `id`.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn owner(self, id: WorkItemId) -> Result<Option<FeedOwner>, StoreError> {
        self.store.query_optional(query!(OWNER, id)).await
    }

    /// Returns `true` if the run `chain` has started a step with this stream.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn has_stream(self, chain: WorkItemId, name: &FeedName) -> Result<bool, StoreError> {
        self.store.query_one(query!(HAS_STREAM, chain, name)).await
    }
}

/// What one commit of a locked WorkItem adds to its run's feed.
pub(crate) struct Additions {
    chain: WorkItemId,
    run: WorkItemId,
    entries: Vec<(FeedName, Content)>,
    now: Timestamp,
}

enum Content {
    Value { digest: [u8; 32], json: Bytes },
    Stream { step: u32 },
}

impl Additions {
    /// Returns the entries for `changes` in the order in which the flow has caused them, unless there are none.
    pub(crate) fn of(
        chain: WorkItemId,
        run: WorkItemId,
        event: EventId,
        changes: &FlowChanges,
        now: Timestamp,
    ) -> Option<Self> {
        let mut placed = Vec::new();
        for emitted in &changes.emitted {
            let content = Content::Value { digest: emitted.digest(chain, event), json: emitted.value.clone() };
            placed.push((emitted.steps_started, emitted.name.clone(), content));
        }
        for step in changes.journal.iter().flat_map(|update| &update.steps).filter(|step| !step.inherited) {
            if let Some(name) = step.operation.request().and_then(|request| request.options.stream.clone()) {
                placed.push((step.number, name, Content::Stream { step: step.number }));
            }
        }
        // The sort is stable, so a value stays ahead of the step that was started next.
        placed.sort_by_key(|(steps_started, ..)| *steps_started);
        let entries = Vec::from_iter(placed.into_iter().map(|(_, name, content)| (name, content)));
        (!entries.is_empty()).then_some(Self { chain, run, entries, now })
    }
}

/// Appends entries, except for the values that their feeds already have. Returns the size that each WorkItem has gained.
pub(crate) async fn append(
    tx: &mut Transaction<'_>,
    additions: Vec<Additions>,
) -> Result<HashMap<WorkItemId, u64>, SqlError> {
    let mut reads = ReadBatch::default();
    let last_numbers = reads.add(additions.iter().map(|added| query!(LAST_NUMBER, chain = added.chain)));
    let contents = additions.iter().flat_map(|added| &added.entries);
    let stored = reads.add(contents.filter_map(|(_, content)| match *content {
        Content::Value { digest, .. } => Some(query!(STORED_VALUE, digest)),
        Content::Stream { .. } => None,
    }));
    let results = reads.fetch(&mut tx.connection).await?;
    let last_numbers = results.read_with(last_numbers, columns!(chain_id, last_number))?;
    let last_numbers = HashMap::<Option<WorkItemId>, Option<i64>>::from_iter(last_numbers);
    let stored: Vec<[u8; 32]> = results.read(stored)?;
    let stored = HashSet::<[u8; 32]>::from_iter(stored);

    let mut sizes = HashMap::new();
    let mut inserts = Vec::new();
    for Additions { chain, run, entries, now } in additions {
        let last = last_numbers.get(&Some(chain)).copied().flatten();
        let mut number = last.unwrap_or(0).max(now.as_millis() * 1_000);
        for (name, content) in entries {
            let (digest, document, step_number) = match content {
                Content::Value { digest, .. } if stored.contains(&digest) => continue,
                Content::Value { digest, json } => (Some(digest), Some(json), None),
                Content::Stream { step } => {
                    // A feed that was empty has nothing to supersede.
                    tx.connection.buffer(last.map(|_| query!(SUPERSEDE, run, step)));
                    (None, None, Some(step))
                }
            };
            number += 1;
            *sizes.entry(run).or_default() += ENTRY_OVERHEAD_BYTES + document.as_ref().map_or(0, Bytes::len) as u64;
            let name = &name;
            inserts.push(query!(
                INSERT,
                chain_id = chain,
                number,
                work_item_id = run,
                name,
                digest,
                document,
                step_number
            ));
        }
    }
    tx.connection.buffer(inserts);
    Ok(sizes)
}

/// Returns the write that deletes a WorkItem's entries. Nothing reads or adds to the text of its streams afterwards.
pub(crate) fn delete_entries(work_item_id: WorkItemId) -> Query {
    query!(DELETE_ENTRIES, work_item_id)
}

/// Returns the write that deletes the text of all of a WorkItem's streams.
pub(crate) fn delete_text(work_item_id: WorkItemId) -> Query {
    query!(DELETE_CHUNKS, work_item_id)
}

/// Like [`delete_text`], for the steps up to `last`.
pub(crate) fn delete_text_through(run: WorkItemId, last: u32) -> Query {
    query!(DELETE_CHUNKS_THROUGH, run, last)
}
