//! Reads the body of a response that goes to a flow.
//!
//! The body normally stays in memory. If it is large, or the step asks for that, it is streamed to the object store as
//! a *blob*, which the flow reads in ranges. `step` calls [`read_body`] during the attempt.

use bytes::Bytes;
use forebay_core::model::blob::Blob;
use forebay_core::model::step::StepCall;
use forebay_platform::outbound::BodyError;
use forebay_store::BlobOrigin;
use forebay_tenants::{Reply, ReplyBody};
use futures_util::stream;

use super::attempt::{Attempt, SMALL_RESPONSE_BYTES};
use crate::blobs::{NewBlob, Unavailable, WriteError};

/// The reason why a flow does not get a body.
pub(super) enum ReadError {
    /// The body exceeds the limit that is named.
    TooLarge(String),
    Body(BodyError),
    TimedOut,
    /// The host could not store it.
    Unavailable(Unavailable),
}

/// Reads the whole body. Returns its blob, or `None` if it is in the buffer of `reply`.
pub(super) async fn read_body(
    attempt: &Attempt<'_>,
    call: &StepCall,
    reply: &mut Reply<'_>,
) -> Result<Option<Blob>, ReadError> {
    // The step can ask for a blob whatever the size. That applies only to a successful response.
    let is_forced = call.options.store && reply.status.is_success();
    let is_large = reply.body.remaining_bytes().is_some_and(|bytes| bytes > call.response_bytes_max);
    if !is_forced && !is_large {
        // The first bytes need no permit. Only a body that turns out to be larger waits for a share of the host's
        // memory for responses. If it exceeds the pack's limit too, it becomes a blob after all.
        fill(attempt, &mut reply.body, SMALL_RESPONSE_BYTES.min(call.response_bytes_max)).await?;
        attempt.reserve_response(&mut reply.body, call.response_bytes_max).await;
        if fill(attempt, &mut reply.body, call.response_bytes_max).await? {
            return Ok(None);
        }
    }
    // Boxed, so that other attempts do not carry its state.
    Box::pin(store(attempt, call, &mut reply.body)).await.map(Some)
}

/// Buffers the body until it ends or exceeds `bytes_max`, and returns `true` if all of it fits.
async fn fill(attempt: &Attempt<'_>, body: &mut ReplyBody<'_>, bytes_max: u64) -> Result<bool, ReadError> {
    attempt.fill(body, bytes_max).await.map_err(|_| ReadError::TimedOut)?.map_err(ReadError::Body)
}

/// Streams the body into a blob, starting with the part that is already buffered.
async fn store(attempt: &Attempt<'_>, call: &StepCall, body: &mut ReplyBody<'_>) -> Result<Blob, ReadError> {
    let Attempt { blobs, payload, timer, .. } = attempt;
    // Without an object store, or if the step is allowed no blob, the body is simply too large.
    let (blobs, run) = match (*blobs, payload.work_item_id) {
        (Some(blobs), Some(run)) if call.blob_bytes_max > 0 => (blobs, run),
        _ => return Err(ReadError::TooLarge(call.describe_size_limit())),
    };
    // While the object store is overloaded, this count postpones the tenant's further requests to this destination.
    let _transfer = blobs.load.begin_transfer(attempt.identity.tenant, &attempt.destination.name);
    let new = NewBlob {
        tenant: attempt.identity.tenant,
        origin: BlobOrigin {
            run,
            step: call.tag.number,
            message: payload.id,
            failed_attempts: payload.failed_attempts,
        },
        expected_bytes: body.remaining_bytes(),
        bytes_max: call.blob_bytes_max,
        inline_bytes_max: call.response_bytes_max,
        // If storing fails, only a request without side effects can be sent again.
        is_repeatable: call.method.is_safe(),
        // An attempt that waited longer for the object store might be taken for lost, and its request repeated.
        wait_until: timer.patient_until,
    };
    // The timer runs only while the writer waits for a chunk.
    let chunks = stream::try_unfold((body, timer.pause()), |(body, pause)| async move {
        drop(pause);
        // `chunk` holds back some bytes, to find secrets that span two chunks. Buffering enough of them first keeps the
        // wait for the network under the attempt's timer.
        fill(attempt, body, body.lookahead_bytes()).await?;
        let chunk: Option<Bytes> = body.chunk().await.map_err(ReadError::Body)?;
        // Give back the memory that `read_body` has reserved. The writer has its own bound on memory, and a download
        // can take long.
        drop(attempt.response_permit.lock().take());
        Ok(chunk.map(|chunk| (chunk, (body, timer.pause()))))
    });
    blobs.write(new, chunks).await.map_err(|error| match error {
        WriteError::Source(error) => error,
        WriteError::OverLimit => ReadError::TooLarge(call.describe_size_limit()),
        WriteError::OverQuota => ReadError::TooLarge(
            "what is left of the tenant's storage quota: raise it with `forebay tenant set --quota-mib`".to_owned(),
        ),
        WriteError::Unavailable(cause) => ReadError::Unavailable(cause),
    })
}
