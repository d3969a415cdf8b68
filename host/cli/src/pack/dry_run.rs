//! Dry-runs a fixture's events as one batch, serving reads from its canned responses.
//!
//! Reads go through the host's real batching, splitting and response classification.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use anyhow::Context;
use forebay_core::model::event::Event;
use forebay_core::model::failure::Failure;
use forebay_core::model::reading::Reading;
use forebay_inbound::execute::{CallOutcome, Flow, ReadCallError, ReadTransport, ReaderCall, read_all};
use forebay_platform::env::{self, Env};
use forebay_wasm::{DryRunStep, Invocation, LoadedGeneration, Outcome, PendingDryRun, ReadResponse};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use http::{HeaderName, HeaderValue};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;

use crate::fixture::RecordedResponse;

/// An HTTP request made by one of the pack's readers.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct RecordedCall {
    reader: String,
    request: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    headers: Vec<String>,
    #[serde(skip_serializing_if = "serde_json::Value::is_null")]
    body: serde_json::Value,
}

/// A [`ReadTransport`] that returns each reader's canned responses in order and records the requests.
pub(super) struct RecordedProvider {
    responses: Mutex<BTreeMap<String, VecDeque<ReadResponse>>>,
    calls: Mutex<Vec<RecordedCall>>,
}

impl RecordedProvider {
    pub(super) fn new(responses: BTreeMap<String, Vec<RecordedResponse>>) -> anyhow::Result<Self> {
        let mut by_reader = BTreeMap::new();
        for (reader, responses) in responses {
            let responses =
                responses.into_iter().map(RecordedResponse::into_response).collect::<anyhow::Result<VecDeque<_>>>();
            by_reader.insert(reader.clone(), responses.with_context(|| format!("invalid responses for `{reader}`"))?);
        }
        Ok(Self { responses: Mutex::new(by_reader), calls: Mutex::default() })
    }

    fn respond(&self, call: &ReaderCall<'_>) -> Result<ReadResponse, ReadCallError> {
        let request = &call.request;
        let header = |(name, value): (&HeaderName, &HeaderValue)| {
            format!("{name}: {}", String::from_utf8_lossy(value.as_bytes()))
        };
        let body = match serde_json::from_slice(&request.body) {
            Ok(json) => json,
            Err(_) if request.body.is_empty() => serde_json::Value::Null,
            Err(_) => String::from_utf8_lossy(&request.body).into(),
        };
        self.calls.lock().push(RecordedCall {
            reader: call.reader.name.to_string(),
            request: match &request.host {
                Some(host) => format!("{} https://{host}{}", request.method, request.path),
                None => format!("{} {}", request.method, request.path),
            },
            headers: request.headers.iter().map(header).collect(),
            body,
        });
        let mut responses = self.responses.lock();
        let next = responses.get_mut(call.reader.name.as_str()).and_then(VecDeque::pop_front);
        let response = next.ok_or_else(|| {
            ReadCallError::permanent(CallOutcome::Denied, call.reader, "the fixture has no response for this call")
        })?;
        if response.body.len() as u64 > call.reader.response_bytes_max {
            return Err(ReadCallError::too_large(call.reader));
        }
        Ok(response)
    }
}

impl ReadTransport for RecordedProvider {
    fn call<'a>(&'a self, call: ReaderCall<'a>, _: Instant) -> BoxFuture<'a, Result<ReadResponse, ReadCallError>> {
        ready(self.respond(&call)).boxed()
    }
}

/// Runs `events` as one batch. Returns the reader requests and each event's outcome.
pub(super) async fn run_batch(
    generation: &Arc<LoadedGeneration>,
    events: &[Event],
    provider: RecordedProvider,
) -> (Vec<RecordedCall>, Vec<Outcome>) {
    let deadline = || env::deadline(generation.manifest().limits.deadline);
    let mut prepared = Vec::with_capacity(events.len());
    let mut requests = Vec::new();
    for event in events {
        let step = generation.start_dry_run(Invocation::new(event, 1), deadline()).await;
        if let DryRunStep::Pending(PendingDryRun { reads, .. }) = &step {
            requests.push((event.namespace.clone(), event.received_at, reads.clone()));
        }
        prepared.push(step);
    }
    let provider = Arc::new(provider);
    let flow: Arc<dyn Flow> = Arc::clone(generation) as Arc<dyn Flow>;
    let transport = Arc::clone(&provider) as Arc<dyn ReadTransport>;
    let results = read_all(&flow, generation.number(), requests, transport, Env::system(), deadline()).await;
    let mut readings = results.into_iter();
    let mut outcomes = Vec::with_capacity(events.len());
    for (event, step) in events.iter().zip(prepared) {
        outcomes.push(match step {
            DryRunStep::Finished(dry_run) => dry_run.outcome,
            DryRunStep::Pending(pending) => {
                let readings: Result<Vec<Reading>, Failure> = readings.next().unwrap_or(Ok(Vec::new()));
                generation.finish_dry_run(Invocation::new(event, 1), pending, readings, deadline()).await.outcome
            }
        });
    }
    let calls = std::mem::take(&mut *provider.calls.lock());
    (calls, outcomes)
}
