//! Lets guests read blobs.
//!
//! The `wasm` crate does not depend on the publisher, so startup gives it this implementation of [`BlobSource`].

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use forebay_core::model::blob::Blob;
use forebay_core::model::ids::BlobId;
use forebay_core::model::names::{PackName, TenantName};
use forebay_publisher::blobs::Blobs;
use forebay_wasm::{BlobSource, BlobSourceError};
use futures_util::future::BoxFuture;

pub(super) struct StoredBlobs(pub(super) Arc<Blobs>);

impl BlobSource for StoredBlobs {
    fn find<'a>(
        &'a self,
        tenant: &'a TenantName,
        pack: &'a PackName,
        id: BlobId,
    ) -> BoxFuture<'a, Result<Option<Blob>, BlobSourceError>> {
        Box::pin(async move { self.0.find(tenant, pack, id).await.map_err(BlobSourceError::new) })
    }

    fn read(&self, blob: Blob, range: Range<u64>) -> BoxFuture<'_, Result<Bytes, BlobSourceError>> {
        Box::pin(async move { self.0.read(blob, range).await.map_err(BlobSourceError::new) })
    }
}
