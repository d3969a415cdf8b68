//! The checksums of a backup, which are in pages after the end of its database.
//!
//! SQLite takes the number of pages from the file's header, and ignores any others. The backup therefore stays one
//! plain SQLite file. If it is used as a store, those pages mean nothing, and SQLite overwrites them in time.
//!
//! ```text
//!   database │ ID and SHA-256 of each blob, zeros │ MAGIC, number of blobs, zeros, SHA-256 of all that precedes it
//! ```
//!
//! A backup of an earlier release, or a store that a restore has set aside, has no checksums. One that has them is
//! recognized in two independent ways, by [`MAGIC`] and by its length, so that no changed byte can hide them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use forebay_core::model::ids::BlobId;
use sha2::{Digest as _, Sha256};

/// Starts the last page. No page of a database starts with this byte.
const MAGIC: &[u8; 24] = b"Forebay backup checksums";

const DIGEST_BYTES: usize = 32;
const ENTRY_BYTES: usize = 16 + DIGEST_BYTES;
const PAGE_BYTES_MAX: u64 = 1 << 16;
const BUFFER_BYTES: usize = 256 << 10;

pub(super) type Digest = [u8; DIGEST_BYTES];
pub(super) type BlobDigests = BTreeMap<BlobId, Digest>;

/// What is needed of the [header](https://www.sqlite.org/fileformat.html#the_database_header) of a SQLite file.
struct Header {
    page_bytes: usize,
    /// `None` for a store that a host has used. It is in WAL mode, which a backup never is, and which takes two bytes.
    database_bytes: Option<u64>,
}

impl Header {
    fn read(file: &File) -> io::Result<Self> {
        let mut header = [0; 32];
        file.read_exact_at(&mut header, 0)?;
        let page_bytes = match u16::from_be_bytes([header[16], header[17]]) {
            1 => 1 << 16,
            bytes @ 512.. => usize::from(bytes),
            _ => return Err(mismatch()),
        };
        let pages = u32::from_be_bytes([header[28], header[29], header[30], header[31]]);
        Ok(Self {
            page_bytes,
            database_bytes: (header[18..20] != [2, 2]).then_some(u64::from(pages) * page_bytes as u64),
        })
    }
}

/// Appends the checksums to the closed database at `path`, and syncs it.
pub(super) fn append(path: &Path, blobs: &BlobDigests) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let page_bytes = Header::read(&file)?.page_bytes;
    let mut pages = Vec::new();
    for (id, digest) in blobs {
        pages.extend_from_slice(id.as_bytes());
        pages.extend_from_slice(digest);
    }
    let last_page = pages.len().next_multiple_of(page_bytes);
    pages.resize(last_page, 0);
    pages.extend_from_slice(MAGIC);
    pages.extend_from_slice(&(blobs.len() as u64).to_be_bytes());
    pages.resize(last_page + page_bytes - DIGEST_BYTES, 0);
    let digest = digest_of((&file).chain(&pages[..]))?;
    pages.extend_from_slice(&digest);
    file.write_all_at(&pages, file.metadata()?.len())?;
    file.sync_all()
}

/// Verifies the backup at `path` if it has checksums, and returns those of its blobs.
pub(super) fn verify(path: &Path) -> io::Result<BlobDigests> {
    let file = File::open(path)?;
    let Header { page_bytes, database_bytes } = Header::read(&file)?;
    let Some(database_bytes) = database_bytes else { return Ok(BlobDigests::new()) };
    let length = file.metadata()?.len();
    let last_page = length.checked_sub(page_bytes as u64).ok_or_else(mismatch)?;
    let mut page = vec![0; page_bytes];
    file.read_exact_at(&mut page, last_page)?;
    if !page.starts_with(MAGIC) && database_bytes >= length {
        return Ok(BlobDigests::new());
    }
    if !page.ends_with(&digest_of((&file).take(length - DIGEST_BYTES as u64))?) {
        return Err(mismatch());
    }
    let count = page[MAGIC.len()..].first_chunk().copied().map_or(0, u64::from_be_bytes);
    let entry_bytes = count.checked_mul(ENTRY_BYTES as u64).filter(|bytes| *bytes <= last_page).ok_or_else(mismatch)?;
    let mut entries = vec![0; entry_bytes as usize];
    file.read_exact_at(&mut entries, last_page.saturating_sub(entry_bytes.next_multiple_of(page_bytes as u64)))?;
    let parse = |entry: &[u8]| Some((BlobId::from_bytes(*entry.first_chunk()?), *entry.last_chunk()?));
    Ok(entries.chunks(ENTRY_BYTES).filter_map(parse).collect())
}

/// Returns `true` if the file at `path` ends with a checksum that it does not match. Its header may be damaged, so this
/// tries every page size.
pub(super) fn is_damaged(path: &Path) -> io::Result<bool> {
    // Opening a pipe would block.
    if !path.is_file() {
        return Ok(false);
    }
    let file = File::open(path)?;
    if Header::read(&file).is_ok_and(|header| header.database_bytes.is_none()) {
        return Ok(false);
    }
    let length = file.metadata()?.len();
    let mut end = vec![0; length.min(PAGE_BYTES_MAX) as usize];
    let start = length - end.len() as u64;
    file.read_exact_at(&mut end, start)?;
    let has_checksum = (0..=PAGE_BYTES_MAX.ilog2())
        .filter_map(|exponent| end.len().checked_sub(1 << exponent))
        .any(|last_page| end[last_page..].starts_with(MAGIC));
    Ok(has_checksum && !end.ends_with(&digest_of((&file).take(length - DIGEST_BYTES as u64))?))
}

/// Removes what is left of the checksums from a store that began as a backup, and has just been taken out of WAL mode.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let Header { page_bytes, database_bytes } = Header::read(&file)?;
    let mut start = [0; MAGIC.len()];
    file.read_exact_at(&mut start, file.metadata()?.len().saturating_sub(page_bytes as u64))?;
    match database_bytes {
        Some(bytes) if start == *MAGIC => file.set_len(bytes),
        Some(_) | None => Ok(()),
    }
}

/// Returns the digest of a file, or `None` if it does not exist.
pub(super) fn of_file(path: &Path) -> io::Result<Option<Digest>> {
    match File::open(path) {
        Ok(file) => digest_of(file).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

pub(super) fn mismatch() -> io::Error {
    let message = "does not match the backup's checksum, so it has been changed or damaged: copy it again, or use \
                   another backup";
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn digest_of(mut reader: impl Read) -> io::Result<Digest> {
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match reader.read(&mut buffer)? {
            0 => return Ok(hasher.finalize().into()),
            length => hasher.update(&buffer[..length]),
        }
    }
}
