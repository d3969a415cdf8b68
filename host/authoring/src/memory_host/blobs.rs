//! Keeps a fixture's large or stored responses in memory, in place of the object store.
//!
//! A real host stores a response's body as a blob if it is too large for the flow or the flow asks for that, and gives
//! the flow a reference. The flow can read ranges of the blob, or attach them to a later request. A fixture that was
//! *exported* from a real run has only the IDs and sizes of its blobs.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use forebay_core::model::blob::Blob;
use forebay_core::model::ids::BlobId;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GuestLimits;
use forebay_core::model::step::{StepError, StepErrorKind, StepRequest, StepResponse};
use forebay_wasm::{BlobSource, BlobSourceError};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use parking_lot::Mutex;

/// The size and the contents of each blob. An exported run has no contents, unless its author has added them.
#[derive(Default)]
pub(crate) struct MemoryBlobs(Mutex<BTreeMap<BlobId, (u64, Bytes)>>);

impl MemoryBlobs {
    /// Forgets all blobs, so that the IDs of the next ones do not depend on earlier fixtures.
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Returns the body of a request with the contents of its attachments.
    pub(super) fn splice(&self, request: &StepRequest) -> Bytes {
        let blobs = self.0.lock();
        let mut body = request.body.to_vec();
        // From the back, so that the other positions stay valid.
        for range in request.options.attachments.iter().rev() {
            let bytes = range.offset as usize..(range.offset + range.length) as usize;
            let content = blobs.get(&range.blob).and_then(|(_, content)| content.get(bytes)).unwrap_or_default();
            body.splice(range.position as usize..range.position as usize, content.iter().copied());
        }
        body.into()
    }

    /// Checks the attachments of a request, as the host does before sending it.
    pub(super) fn check(&self, request: &StepRequest) -> Result<(), StepError> {
        let checked =
            request.options.attachments.iter().try_for_each(|range| range.resolve(self.get(range.blob)).map(drop));
        checked.map_err(|error| StepError { kind: StepErrorKind::Failed, message: error.to_string() })
    }

    /// Moves the body of a response into a blob if the host would, or if it was `recorded` as one.
    pub(super) fn receive(
        &self,
        request: &StepRequest,
        response: StepResponse,
        recorded: Option<Blob>,
        limits: &GuestLimits,
    ) -> Result<StepResponse, StepError> {
        let size = recorded.map_or(response.body.len() as u64, |blob| blob.size);
        let is_forced = request.options.store && (200..300).contains(&response.status);
        if !is_forced && recorded.is_none() && size <= limits.response_bytes {
            return Ok(response);
        }
        if limits.blob_bytes == 0 || size > limits.blob_bytes {
            let message = "the response exceeds `limits.blob_mib`".to_owned();
            return Err(StepError { kind: StepErrorKind::TooLarge, message });
        }
        let mut blobs = self.0.lock();
        // A new blob gets a counter as its ID, so that a test's output is reproducible.
        let id = recorded.map_or(BlobId::from_bytes((blobs.len() as u128 + 1).to_be_bytes()), |blob| blob.id);
        blobs.insert(id, (size, response.body));
        Ok(StepResponse { body: Bytes::new(), blob: Some(Blob { id, size }), ..response })
    }

    fn get(&self, id: BlobId) -> Option<Blob> {
        self.0.lock().get(&id).map(|&(size, _)| Blob { id, size })
    }
}

/// A flow has read a blob whose contents the fixture does not include.
#[derive(Debug, thiserror::Error)]
#[error("add a body of {size} bytes to the fixture's response with {id}")]
struct MissingContents {
    id: BlobId,
    size: u64,
}

impl BlobSource for MemoryBlobs {
    fn find<'a>(
        &'a self,
        _: &'a TenantName,
        _: &'a PackName,
        id: BlobId,
    ) -> BoxFuture<'a, Result<Option<Blob>, BlobSourceError>> {
        ready(Ok(self.get(id))).boxed()
    }

    fn read(&self, Blob { id, size }: Blob, range: Range<u64>) -> BoxFuture<'_, Result<Bytes, BlobSourceError>> {
        let contents =
            self.0.lock().get(&id).map(|(_, bytes)| bytes.clone()).filter(|bytes| bytes.len() as u64 == size);
        let missing = || BlobSourceError::new(MissingContents { id, size });
        ready(contents.map(|bytes| bytes.slice(range.start as usize..range.end as usize)).ok_or_else(missing)).boxed()
    }
}
