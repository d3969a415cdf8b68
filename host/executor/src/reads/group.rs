//! Makes the API calls for one group of keys, which share a tenant and a reader.
//!
//! `batcher` forms the groups. The guest encodes each call and decodes its response. If a single key may have failed a
//! call, `bisect` splits the keys, so that the others can still succeed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{PackName, ReaderName, TenantName};
use forebay_core::model::pack::Reader;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env::{self, Env};
use forebay_platform::semaphore::FairSemaphore;
use forebay_wasm::{Deadline, DecodedRecords, ReadContext};
use futures_util::stream::{Stream, unfold};
use metrics::{counter, histogram};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::bisect::{Bisection, SuspectedCause, TimeFraction};
use super::transport::{CallOutcome, ReadCallError, ReadTransport, ReaderCall, check_status};
use crate::flow::Flow;

/// Concurrent calls per reader, which tenants share.
const CONCURRENT_CALLS_MAX: usize = 8;
/// Number of per-reader semaphores at which idle ones are evicted.
const CACHED_SEMAPHORES_MAX: usize = 64;

/// The result for each key: a record, `None` if there is no such record, or a failure.
pub(super) type KeyResults = HashMap<String, Result<Option<Bytes>, Failure>>;

/// Performs one pack's reader calls and limits their concurrency.
pub(crate) struct BatchReader {
    pub(super) transport: Arc<dyn ReadTransport>,
    pub(super) env: Env,
    pub(super) metrics: ReadMetrics,
    tenants: TenantDirectory,
    semaphores: Mutex<HashMap<ReaderName, Arc<FairSemaphore>>>,
}

/// Batch read metrics for one pack.
#[derive(Debug, Clone)]
pub(super) struct ReadMetrics {
    pack: PackName,
}

/// Context shared by all calls for one set of keys.
pub(super) struct ReadGroup<'a> {
    pub(super) flow: &'a dyn Flow,
    pub(super) tenant: &'a TenantName,
    /// The run that reads, if it sets up or removes the tenant's connection to a provider. Only such a run may use
    /// tokens that are not confirmed yet.
    pub(super) connection_run: Option<WorkItemId>,
    /// The stamp of the runs, which decides the connection.
    pub(super) accounts: &'a AccountStamp,
    pub(super) reader: &'a Reader,
    pub(super) context: ReadContext,
    pub(super) deadline: &'a Deadline,
    /// One permit for each event that waits for these reads. Encoding and decoding take one, so that no more guests
    /// compute than these events occupy executor slots.
    pub(super) slots: &'a Semaphore,
}

impl BatchReader {
    pub(crate) fn new(pack: &PackName, transport: Arc<dyn ReadTransport>, tenants: TenantDirectory, env: Env) -> Self {
        Self { transport, env, metrics: ReadMetrics { pack: pack.clone() }, tenants, semaphores: Mutex::default() }
    }

    /// Returns the reader's concurrency limiter. Each reader has its own, so a slow one delays no other.
    fn semaphore(&self, reader: &ReaderName) -> Arc<FairSemaphore> {
        let mut semaphores = self.semaphores.lock();
        if semaphores.len() >= CACHED_SEMAPHORES_MAX {
            semaphores.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        }
        let create = || FairSemaphore::new(CONCURRENT_CALLS_MAX, self.tenants.clone());
        Arc::clone(semaphores.entry(reader.clone()).or_insert_with(create))
    }

    /// Reads `keys`, which must fit into one call.
    ///
    /// Results are yielded as they resolve, so they are not held back by a later call that hangs.
    pub(super) fn read<'a>(
        &'a self,
        group: ReadGroup<'a>,
        keys: Vec<String>,
    ) -> impl Stream<Item = KeyResults> + Send + 'a {
        unfold((group, Bisection::new(keys)), move |(group, mut bisection)| async move {
            while let Some(keys) = bisection.next() {
                let results = match self.call(&group, &keys, &bisection).await {
                    Ok(decoded) => {
                        bisection.record_success();
                        results_by_key(keys, decoded, group.reader)
                    }
                    Err(mut error) => {
                        // Without time for further calls, splitting the keys is pointless, so all of them fail.
                        let cause = if group.deadline.has_passed() { SuspectedCause::Systemic } else { error.cause };
                        let failed_keys = bisection.record_failure(keys, cause);
                        // A violation, such as a guest that runs out of memory, normally fails a run for good. But
                        // which keys share a call depends on load, so each of several keys may yet succeed in another
                        // batch.
                        if failed_keys.len() > 1 && error.failure.class.is_violation() {
                            error.failure.class = FailureClass::Retry { delay: None };
                        }
                        failed_keys.into_iter().map(|key| (key, Err(error.failure.clone()))).collect()
                    }
                };
                if !results.is_empty() {
                    return Some((results, (group, bisection)));
                }
            }
            None
        })
    }

    /// Encodes, sends and decodes one call, and records its metrics.
    async fn call(
        &self,
        group: &ReadGroup<'_>,
        keys: &[String],
        bisection: &Bisection,
    ) -> Result<DecodedRecords, ReadCallError> {
        let started_at = self.env.clock.monotonic();
        let result = self.exchange(group, keys, bisection).await;
        let outcome = result.as_ref().map_or_else(|error| error.outcome, |_| CallOutcome::Success);
        let elapsed = self.env.clock.monotonic().saturating_sub(started_at);
        self.metrics.record_call(&group.reader.name, outcome, keys.len(), elapsed);
        if let Ok(decoded) = &result
            && decoded.unrequested > 0
        {
            self.metrics.record_unrequested(&group.reader.name, decoded.unrequested);
        }
        result
    }

    async fn exchange(
        &self,
        group: &ReadGroup<'_>,
        keys: &[String],
        bisection: &Bisection,
    ) -> Result<DecodedRecords, ReadCallError> {
        let ReadGroup { flow, tenant, connection_run, accounts, reader, ref context, deadline, slots } = *group;
        let guest_error = |function| move |failure| ReadCallError::guest(reader, function, failure);
        let request = {
            let _slot = slots.acquire().await;
            flow.encode_read(reader, keys, context, deadline.clone()).await.map_err(guest_error("encode-read"))?
        };
        let semaphore = self.semaphore(&reader.name);
        let timeout_error =
            || ReadCallError::transient(CallOutcome::TimedOut, reader, None, "timed out waiting for a call permit");
        let permit = deadline.timeout(Duration::ZERO, semaphore.acquire(Some(tenant), 1)).await;
        let _permit = permit.ok_or_else(timeout_error)?;
        let call = ReaderCall { tenant, connection_run, accounts, reader, request };
        // The call gets only a part of the remaining time, so that its keys can still be split if it hangs.
        let TimeFraction { numerator, denominator } = bisection.time_fraction(keys.len());
        let response =
            self.transport.call(call, env::partial_deadline(deadline.instant(), numerator, denominator)).await?;
        check_status(reader, response.status, &response.headers, self.env.now())?;
        let _slot = slots.acquire().await;
        flow.decode_read(reader, keys, response, context, deadline.clone()).await.map_err(guest_error("decode-read"))
    }
}

/// Maps each requested key to its result in the decoded response.
fn results_by_key(keys: Vec<String>, mut decoded: DecodedRecords, reader: &Reader) -> KeyResults {
    let mut results = KeyResults::with_capacity(keys.len());
    for key in keys {
        let record = if decoded.ambiguous.contains(&key) {
            let message = format!("reader `{}`, in decode-read: returned more than one record for a key", reader.name);
            Err(Failure::new(FailureClass::BadOutput, message))
        } else {
            Ok(decoded.records.remove(&key))
        };
        results.insert(key, record);
    }
    results
}

impl ReadMetrics {
    fn labels(&self, reader: &ReaderName) -> [(&'static str, String); 2] {
        [("pack", self.pack.to_string()), ("reader", reader.to_string())]
    }

    fn record_call(&self, reader: &ReaderName, outcome: CallOutcome, keys: usize, elapsed: Duration) {
        let [pack, name] = self.labels(reader);
        let labels = [pack, name, ("outcome", <&str>::from(outcome).to_owned())];
        counter!("forebay_read_calls_total", &labels).increment(1);
        counter!("forebay_read_keys_total", &self.labels(reader)).increment(keys as u64);
        histogram!("forebay_read_seconds", &self.labels(reader)).record(elapsed);
    }

    /// Counts keys that were deduplicated within a batch.
    pub(super) fn record_merged(&self, reader: &ReaderName, keys: usize) {
        counter!("forebay_read_keys_merged_total", &self.labels(reader)).increment(keys as u64);
    }

    fn record_unrequested(&self, reader: &ReaderName, records: usize) {
        counter!("forebay_read_records_unrequested_total", &self.labels(reader)).increment(records as u64);
    }
}
