//! Large bodies, which stay in the host's object store.
//!
//! A *blob* is a response body that the host has stored instead of passing it to the flow. The flow gets a [`Blob`], a
//! reference that it can slice, send on, or read piece by piece with a [`BlobReader`].

use std::io::{self, BufRead, Cursor, Read, Seek, SeekFrom};
use std::ops::{Bound, RangeBounds};

use serde::{Deserialize, Serialize};

use crate::host::read_blob;

/// The number of bytes that a [`BlobReader`] requests from the host at a time.
const CHUNK_BYTES: u64 = 1 << 20;

/// A reference to a response body in the host's object store, or to a range of it.
///
/// It can be the body of a request, or a part of a [`Multipart`](crate::Multipart) body, without passing through the
/// flow's memory. It is serializable, so it can be given to a child. It is kept as long as the run that received it.
///
/// ```
/// # use forebay_sdk::{Context, Failure};
/// # async fn flow(ctx: &Context) -> Result<(), Failure> {
/// let file = ctx.destination("mail").get("/attachments/7").store().await?.into_body();
/// ctx.destination("drive").put("/files/7").body("application/pdf", file).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    pub(crate) id: String,
    pub(crate) offset: u64,
    pub(crate) size: u64,
}

impl Blob {
    /// Returns the ID of the stored body, which its ranges share.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns a reference to a range of bytes, without reading them. The range is cut off at the end of the blob.
    pub fn range(&self, range: impl RangeBounds<u64>) -> Self {
        let end = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => self.size,
        };
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(previous) => previous.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = end.min(self.size);
        let start = start.min(end);
        Self { id: self.id.clone(), offset: self.offset.saturating_add(start), size: end - start }
    }

    /// Reads all bytes into memory. The run fails if they exceed `limits.memory_mib`, or if the blob does not exist.
    ///
    /// Unlike a request, this is not recorded. If the host runs the flow again, it reads the bytes again.
    pub fn read(&self) -> Vec<u8> {
        if self.size == 0 {
            return Vec::new();
        }
        // No Wasm instance can hold `u32::MAX` bytes, so a larger blob fails the run too.
        let bytes = read_blob(&self.id, self.offset, self.size.try_into().unwrap_or(u32::MAX));
        assert!(bytes.len() as u64 == self.size, "the blob is shorter than its reference says");
        bytes
    }

    /// Returns a reader that keeps at most 1 MiB in memory.
    ///
    /// ```
    /// # use std::io::BufRead;
    /// # let blob = forebay_sdk::testing::blob("id\n1\n2\n");
    /// assert_eq!(blob.reader().lines().skip(1).count(), 2);
    /// ```
    pub fn reader(&self) -> BlobReader {
        BlobReader { blob: self.clone(), chunk_start: 0, chunk: Cursor::default() }
    }
}

/// A buffered, seekable reader of a [`Blob`].
pub struct BlobReader {
    blob: Blob,
    chunk_start: u64,
    /// Its position may be beyond its end after a seek.
    chunk: Cursor<Vec<u8>>,
}

impl BlobReader {
    fn position(&self) -> u64 {
        self.chunk_start + self.chunk.position()
    }
}

impl BufRead for BlobReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.chunk.fill_buf()?.is_empty() {
            self.chunk_start = self.position();
            // Free the old chunk first, so that the new one can reuse its memory.
            self.chunk = Cursor::default();
            self.chunk = Cursor::new(self.blob.range(self.chunk_start..).range(..CHUNK_BYTES).read());
        }
        self.chunk.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.chunk.consume(amount);
    }
}

impl Read for BlobReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.chunk.read(buffer)
    }
}

impl Seek for BlobReader {
    fn seek(&mut self, target: SeekFrom) -> io::Result<u64> {
        let position = match target {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(distance) => self.blob.size.checked_add_signed(distance),
            SeekFrom::Current(distance) => self.position().checked_add_signed(distance),
        };
        let position = position.ok_or(io::ErrorKind::InvalidInput)?;
        if position < self.chunk_start {
            self.chunk_start = position;
            self.chunk = Cursor::default();
        }
        self.chunk.set_position(position - self.chunk_start);
        Ok(position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::blob;

    #[test]
    fn ranges_nest_and_end_with_the_blob() {
        let digits = blob("0123456789");
        assert_eq!(digits.range(2..8).range(1..=2).read(), b"34");
        assert_eq!(digits.range(2..8).range(4..100).read(), b"67");
        assert_eq!(digits.range(20..).size(), 0);
        let copy: Blob = serde_json::from_str(&serde_json::to_string(&digits.range(7..)).unwrap()).unwrap();
        assert_eq!(copy.read(), b"789");
    }

    #[test]
    fn reader_crosses_chunks_and_seeks() {
        let bytes: Vec<u8> = (0..CHUNK_BYTES * 2 + 10).map(|index| (index % 251) as u8).collect();
        let mut reader = blob(bytes.clone()).range(3..).reader();
        let mut all = Vec::new();
        reader.read_to_end(&mut all).unwrap();
        assert!(all == bytes[3..]);

        for target in [SeekFrom::End(-4), SeekFrom::Start(5), SeekFrom::Current(-2), SeekFrom::Start(CHUNK_BYTES + 9)] {
            let position = reader.seek(target).unwrap() as usize;
            let mut four = [0; 4];
            reader.read_exact(&mut four).unwrap();
            assert_eq!(four, all[position..position + 4]);
        }
        assert!(reader.seek(SeekFrom::Current(i64::MIN)).is_err());
        reader.seek(SeekFrom::End(5)).unwrap();
        assert_eq!(reader.read(&mut [0]).unwrap(), 0);
    }
}
