//! The [`Flow`] trait: the code of one generation, as the executors call it.
//!
//! It is implemented by loaded guests, and by a native flow that does nothing.
//!
//! A pack with *readers* has data fetched before its flow runs. For each event, `prepare` names the keys that it needs.
//! The host collects the keys of several events, and makes one request for them, which `encode_read` builds and whose
//! response `decode_read` parses. `run` then gets its event's results as `readings`.

use std::sync::Arc;

use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::pack::{Manifest, Reader};
use forebay_core::model::reading::{Reading, RequestedRead};
use forebay_wasm::{
    Deadline, DecodedRecords, Invocation, LoadedGeneration, ReadContext, ReadRequest, ReadResponse, Segment,
};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};

/// The entry points of one generation. The executor drops any call that outlives its deadline.
pub trait Flow: Send + Sync {
    /// Returns the pack's manifest.
    fn manifest(&self) -> &Arc<Manifest>;

    /// Returns the keys to read before `run`.
    ///
    /// # Errors
    ///
    /// Fails if the guest gets no capacity in time, returns an error, traps, exceeds a limit or asks for invalid reads.
    fn prepare<'a>(
        &'a self,
        invocation: Invocation<'a>,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<Vec<RequestedRead>, Failure>>;

    /// Builds the request that looks up `keys`. Only called on flows with readers.
    ///
    /// # Errors
    ///
    /// Fails if the guest gets no capacity in time, returns an error, traps, exceeds a limit or builds an invalid
    /// request.
    fn encode_read<'a>(
        &'a self,
        reader: &'a Reader,
        _keys: &'a [String],
        _context: &'a ReadContext,
        _deadline: Deadline,
    ) -> BoxFuture<'a, Result<ReadRequest, Failure>> {
        ready(Err(no_reader(reader))).boxed()
    }

    /// Decodes the response to a request from [`Self::encode_read`]. Only called on flows with readers.
    ///
    /// # Errors
    ///
    /// Fails if the guest gets no capacity in time, returns an error, traps, exceeds a limit or returns invalid
    /// records.
    fn decode_read<'a>(
        &'a self,
        reader: &'a Reader,
        _keys: &'a [String],
        _response: ReadResponse,
        _context: &'a ReadContext,
        _deadline: Deadline,
    ) -> BoxFuture<'a, Result<DecodedRecords, Failure>> {
        ready(Err(no_reader(reader))).boxed()
    }

    /// Runs the flow until it finishes or first awaits a step. In the latter case, the `Segment` holds the suspended
    /// guest, through which the flow is resumed.
    fn run<'a>(
        &'a self,
        invocation: Invocation<'a>,
        readings: &'a [Reading],
        deadline: Deadline,
    ) -> BoxFuture<'a, Segment>;
}

impl Flow for LoadedGeneration {
    fn manifest(&self) -> &Arc<Manifest> {
        LoadedGeneration::manifest(self)
    }

    fn prepare<'a>(
        &'a self,
        invocation: Invocation<'a>,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<Vec<RequestedRead>, Failure>> {
        LoadedGeneration::prepare(self, invocation, deadline).boxed()
    }

    fn encode_read<'a>(
        &'a self,
        reader: &'a Reader,
        keys: &'a [String],
        context: &'a ReadContext,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<ReadRequest, Failure>> {
        LoadedGeneration::encode_read(self, reader, keys, context, deadline).boxed()
    }

    fn decode_read<'a>(
        &'a self,
        reader: &'a Reader,
        keys: &'a [String],
        response: ReadResponse,
        context: &'a ReadContext,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<DecodedRecords, Failure>> {
        LoadedGeneration::decode_read(self, reader, keys, response, context, deadline).boxed()
    }

    fn run<'a>(
        &'a self,
        invocation: Invocation<'a>,
        readings: &'a [Reading],
        deadline: Deadline,
    ) -> BoxFuture<'a, Segment> {
        LoadedGeneration::run(self, invocation, readings, deadline).boxed()
    }
}

fn no_reader(reader: &Reader) -> Failure {
    Failure::new(FailureClass::Rejected, format!("this flow has no reader `{}`", reader.name))
}
