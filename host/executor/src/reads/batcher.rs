//! Collects the keys that a batch of events wants to look up, and distributes the results.
//!
//! The events are those that were claimed together. Their keys are merged, so that each reader makes as few calls to
//! its API as possible.
//!
//! Each event has a [`BatchTicket`], which it either submits a request with or drops. The reads start once every ticket
//! is accounted for, or when none has been for a whole [`LINGER_INTERVAL`].

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{ReaderName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::reading::{Reading, RequestedRead};
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_tenants::Settings;
use forebay_wasm::{Deadline, ReadContext};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::SelectAll;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep_until};

use super::group::{BatchReader, KeyResults, ReadGroup};
use super::transport::ReadTransport;
use crate::flow::Flow;

/// Time without progress after which a batch stops waiting. Bounds the delay that a slow `prepare` causes to others.
///
/// A limit on the whole wait would split batches on a busy machine, and so multiply the calls to the API.
const LINGER_INTERVAL: Duration = Duration::from_millis(50);
/// A batch waits for at most one in this many parts of its first event's remaining time. The reads need the rest.
const LINGER_DIVISOR: u32 = 4;

/// Collects the read requests of one batch.
pub(crate) struct ReadBatcher {
    batch_reader: Arc<BatchReader>,
    runtime: Handle,
    state: Mutex<State>,
}

struct State {
    /// Tickets that have been neither used nor dropped.
    outstanding: usize,
    waiters: Vec<Waiter>,
}

/// One event's membership in a batch. Dropping it declares that the event has no reads.
pub(crate) struct BatchTicket {
    batcher: Arc<ReadBatcher>,
    submitted: bool,
}

/// The reads requested by one event, with their context.
pub(crate) struct EventReads {
    pub(crate) flow: Arc<dyn Flow>,
    /// The version of the pack. Its code encodes the calls, so different versions share none.
    pub(crate) generation: GenerationNumber,
    pub(crate) tenant: TenantName,
    /// Set if the run is that of a flow for connecting the tenant to a provider, or for disconnecting it. Only such
    /// runs may use new tokens that are not confirmed yet, so they share no call with other runs.
    pub(crate) connection_run: Option<WorkItemId>,
    /// Only runs with the same stamp share a call, so that each reads from its own connection.
    pub(crate) accounts: AccountStamp,
    pub(crate) received_at: Timestamp,
    pub(crate) settings: Option<Arc<Settings>>,
    pub(crate) reads: Vec<RequestedRead>,
    pub(crate) deadline: Deadline,
}

struct Waiter {
    request: EventReads,
    reply: oneshot::Sender<EventReadResult>,
}

type EventReadResult = Result<Vec<Reading>, Failure>;

impl ReadBatcher {
    /// Creates a batch of `count` events and returns their tickets.
    pub(crate) fn tickets(batch_reader: &Arc<BatchReader>, runtime: &Handle, count: usize) -> Vec<BatchTicket> {
        let state = Mutex::new(State { outstanding: count, waiters: Vec::new() });
        let batcher = Arc::new(Self { batch_reader: Arc::clone(batch_reader), runtime: runtime.clone(), state });
        let ticket = || BatchTicket { batcher: Arc::clone(&batcher), submitted: false };
        std::iter::repeat_with(ticket).take(count).collect()
    }

    /// Accounts for one ticket, and flushes the batch if it was the last.
    fn submit(self: &Arc<Self>, waiter: Option<Waiter>) {
        let mut state = self.state.lock();
        state.outstanding -= 1;
        let is_first = state.waiters.is_empty() && waiter.is_some();
        state.waiters.extend(waiter);
        if state.outstanding == 0 {
            let waiters = std::mem::take(&mut state.waiters);
            drop(state);
            self.flush(waiters);
        } else if is_first {
            let remaining = state.waiters[0].request.deadline.instant().saturating_duration_since(env::instant());
            let linger = Arc::clone(self).linger(state.outstanding, env::deadline(remaining / LINGER_DIVISOR));
            drop(env::spawn_on(&self.runtime, "executor gathering", linger));
        }
    }

    /// Flushes the batch when its `outstanding` tickets have stopped arriving, or at `end`.
    async fn linger(self: Arc<Self>, mut outstanding: usize, end: Instant) {
        loop {
            sleep_until(env::deadline(LINGER_INTERVAL).min(end)).await;
            let earlier = outstanding;
            outstanding = self.state.lock().outstanding;
            if outstanding == earlier || outstanding == 0 || env::has_passed(end) {
                break;
            }
        }
        // Requests that arrive later form a new batch.
        let waiters = std::mem::take(&mut self.state.lock().waiters);
        self.flush(waiters);
    }

    fn flush(self: &Arc<Self>, waiters: Vec<Waiter>) {
        if waiters.is_empty() {
            return;
        }
        let batch_reader = Arc::clone(&self.batch_reader);
        drop(env::spawn_on(&self.runtime, "executor reads", async move { read_batch(&batch_reader, waiters).await }));
    }
}

impl BatchTicket {
    /// Submits the request and waits for its results, at most until its deadline.
    pub(crate) async fn read(mut self, request: EventReads) -> EventReadResult {
        let deadline = request.deadline.clone();
        let (reply, receiver) = oneshot::channel();
        self.submitted = true;
        self.batcher.submit(Some(Waiter { request, reply }));
        match deadline.timeout(Duration::ZERO, receiver).await {
            Some(Ok(reply)) => reply,
            Some(Err(_)) => Err(Failure::new(FailureClass::Host, "internal error while reading for this event")),
            None => {
                let message = "flow deadline exceeded before all reads completed";
                Err(Failure::new(FailureClass::ReadFailed { delay: None }, message))
            }
        }
    }
}

impl Drop for BatchTicket {
    fn drop(&mut self) {
        if !self.submitted {
            self.batcher.submit(None);
        }
    }
}

/// Performs the reads of `events` as one batch and returns one result per event, in order.
///
/// This is for the tests of packs, which have no executors and so no tickets.
pub async fn read_all(
    flow: &Arc<dyn Flow>,
    generation: GenerationNumber,
    settings: Option<Arc<Settings>>,
    events: Vec<(TenantName, Timestamp, Vec<RequestedRead>)>,
    transport: Arc<dyn ReadTransport>,
    env: Env,
    deadline: Deadline,
) -> Vec<EventReadResult> {
    let batch_reader = BatchReader::new(&flow.manifest().name, transport, TenantDirectory::default(), env);
    let mut receivers = Vec::with_capacity(events.len());
    let mut waiters = Vec::with_capacity(events.len());
    for (tenant, received_at, specs) in events {
        let (reply, receiver) = oneshot::channel();
        let flow = Arc::clone(flow);
        waiters.push(Waiter {
            request: EventReads {
                flow,
                generation,
                tenant,
                connection_run: None,
                accounts: AccountStamp::default(),
                received_at,
                settings: settings.clone(),
                reads: specs,
                deadline: deadline.clone(),
            },
            reply,
        });
        receivers.push(receiver);
    }
    read_batch(&batch_reader, waiters).await;
    let on_dropped = |_| Err(Failure::new(FailureClass::Host, "read result was dropped"));
    join_all(receivers).await.into_iter().map(|result| result.unwrap_or_else(on_dropped)).collect()
}

/// Partitions the requests by generation, tenant and accounts, and reads the partitions concurrently.
async fn read_batch(batch_reader: &BatchReader, waiters: Vec<Waiter>) {
    let mut partitions: BTreeMap<_, Vec<Waiter>> = BTreeMap::new();
    for waiter in waiters {
        let request = &waiter.request;
        let partition = (request.generation, request.tenant.clone(), request.connection_run, request.accounts.clone());
        partitions.entry(partition).or_default().push(waiter);
    }
    join_all(partitions.into_values().map(|partition| read_partition(batch_reader, partition))).await;
}

/// Reads for one generation and tenant. Each event gets its reply as soon as its own keys are resolved.
async fn read_partition(batch_reader: &BatchReader, partition: Vec<Waiter>) {
    let Some(first) = partition.first() else { return };
    let flow = Arc::clone(&first.request.flow);
    let tenant = first.request.tenant.clone();
    let connection_run = first.request.connection_run;
    let accounts = first.request.accounts.clone();
    // The guest that encodes and decodes the calls works for all of these events. It sees the time of the newest, may
    // take until the last deadline, and computes in the executor slots that the events occupy while they wait.
    let now = partition.iter().map(|waiter| waiter.request.received_at).max().unwrap_or_default();
    let deadline = Deadline::last_of(partition.iter().map(|waiter| &waiter.request.deadline));
    let slots = Semaphore::new(partition.len());
    let context = ReadContext { tenant: tenant.clone(), now, settings: first.request.settings.clone() };
    let manifest = Arc::clone(flow.manifest());
    let mut pending = PendingReads::default();
    partition.into_iter().for_each(|waiter| pending.add(waiter));
    let mut calls = SelectAll::new();
    for (name, ReaderKeys { keys, merged }) in std::mem::take(&mut pending.unread) {
        batch_reader.metrics.record_merged(&name, merged);
        let Some(reader) = manifest.reader(name.as_str()) else {
            let message = format!("the manifest has no reader `{name}`");
            let unknown = |key: String| (key, Err(Failure::new(FailureClass::BadOutput, message.clone())));
            pending.resolve(&name, keys.into_iter().map(unknown).collect());
            continue;
        };
        for keys in keys.chunks(reader.keys_max.max(1) as usize) {
            let group = ReadGroup {
                flow: flow.as_ref(),
                tenant: &tenant,
                connection_run,
                accounts: &accounts,
                reader,
                context: context.clone(),
                deadline: &deadline,
                slots: &slots,
            };
            let name = name.clone();
            calls.push(batch_reader.read(group, keys.to_vec()).map(move |results| (name.clone(), results)).boxed());
        }
    }
    while let Some((reader, results)) = calls.next().await {
        pending.resolve(&reader, results);
    }
}

/// Tracks the keys that each event is still waiting for.
#[derive(Default)]
struct PendingReads {
    events: Vec<PendingEvent>,
    /// The keys for which no call has been started.
    unread: BTreeMap<ReaderName, ReaderKeys>,
    /// Indices into `events`, by reader and requested key.
    requesters: HashMap<(ReaderName, String), Vec<usize>>,
    resolved: HashMap<(ReaderName, String), Result<Option<Bytes>, Failure>>,
}

struct PendingEvent {
    waiter: Option<Waiter>,
    missing: usize,
}

#[derive(Default)]
struct ReaderKeys {
    /// The distinct keys, in order of first request.
    keys: Vec<String>,
    /// The number of further requests for them.
    merged: usize,
}

impl PendingReads {
    fn add(&mut self, waiter: Waiter) {
        let index = self.events.len();
        let mut missing = 0;
        for read in &waiter.request.reads {
            missing += read.keys.len();
            let unread = self.unread.entry(read.reader.clone()).or_default();
            for key in &read.keys {
                let requesters = self.requesters.entry((read.reader.clone(), key.clone())).or_default();
                if requesters.is_empty() {
                    unread.keys.push(key.clone());
                } else {
                    unread.merged += 1;
                }
                requesters.push(index);
            }
        }
        self.events.push(PendingEvent { waiter: Some(waiter), missing });
        self.reply_if_complete(index);
    }

    /// Stores the results and replies to events whose keys are now all resolved.
    fn resolve(&mut self, reader: &ReaderName, results: KeyResults) {
        for (key, record) in results {
            let key = (reader.clone(), key);
            let indices = self.requesters.remove(&key).unwrap_or_default();
            self.resolved.insert(key, record);
            for index in indices {
                self.events[index].missing -= 1;
                self.reply_if_complete(index);
            }
        }
    }

    fn reply_if_complete(&mut self, index: usize) {
        if self.events[index].missing > 0 {
            return;
        }
        let Some(Waiter { request, reply }) = self.events[index].waiter.take() else { return };
        // The receiver is gone if the event lost its lease.
        let _ = reply.send(self.readings(&request.reads));
    }

    /// Returns the records for `reads`, whose keys are all resolved, or the first failure among them.
    fn readings(&self, reads: &[RequestedRead]) -> EventReadResult {
        let mut readings = Vec::new();
        for read in reads {
            for key in &read.keys {
                let value = self.resolved[&(read.reader.clone(), key.clone())].clone()?;
                readings.push(Reading { reader: read.reader.clone(), key: key.clone(), value });
            }
        }
        Ok(readings)
    }
}
