//! The durable timeline, message publishing, and the object store that both use.

pub mod blobs;
pub mod destinations;
pub mod objects;
pub mod publish;
pub mod timeline;

use forebay_rocksdb_unity as _;
