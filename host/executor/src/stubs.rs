//! Stand-ins for tests and benchmarks. Unlike `testing`, they do not need the store's fault injection.

use std::sync::Arc;

use forebay_core::model::failure::Failure;
use forebay_core::model::pack::Manifest;
use forebay_core::model::reading::{Reading, RequestedRead};
use forebay_wasm::{Deadline, FlowOutput, Invocation, ReadResponse, RunOutcome, Segment};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use tokio::time::Instant;

use super::{CallOutcome, Flow, ReadCallError, ReadTransport, ReaderCall};

/// A native flow that accepts every event and emits nothing. `forebay-bench drain` uses it to measure queue overhead.
pub struct NoopFlow {
    manifest: Arc<Manifest>,
}

impl NoopFlow {
    /// Creates a no-op flow with the given manifest.
    pub fn new(manifest: Arc<Manifest>) -> Self {
        Self { manifest }
    }
}

impl Flow for NoopFlow {
    fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    fn prepare<'a>(&'a self, _: Invocation<'a>, _: Deadline) -> BoxFuture<'a, Result<Vec<RequestedRead>, Failure>> {
        ready(Ok(Vec::new())).boxed()
    }

    fn run<'a>(&'a self, _: Invocation<'a>, _: &'a [Reading], _: Deadline) -> BoxFuture<'a, Segment> {
        ready(Ok(RunOutcome::Completed(FlowOutput::EMPTY)).into()).boxed()
    }
}

/// A transport that rejects every call, for flows without readers.
pub struct DisabledTransport;

impl ReadTransport for DisabledTransport {
    fn call<'a>(&'a self, call: ReaderCall<'a>, _: Instant) -> BoxFuture<'a, Result<ReadResponse, ReadCallError>> {
        ready(Err(ReadCallError::permanent(CallOutcome::Denied, call.reader, "reader calls are disabled"))).boxed()
    }
}
