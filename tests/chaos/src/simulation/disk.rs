//! The simulated disk. The host uses real files, and this keeps track of how much of them it has synced.
//!
//! SQLite and RocksDB write to a log first, and sync every other file before they rely on it. A power loss therefore
//! cuts each log off somewhere between its last sync and its end.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;

pub(super) const DATABASE: &str = "forebay.sqlite";
const WAL: &str = "forebay.sqlite-wal";

/// The sizes of the headers in SQLite's log: <https://www.sqlite.org/fileformat2.html#walformat>.
const WAL_HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;

pub(super) static DISK: Mutex<Disk> = Mutex::new(Disk {
    data: None,
    durable: WalEnd::EMPTY,
    is_failing: false,
    has_failed: false,
    has_synced: false,
    index_logs: BTreeMap::new(),
});

pub(super) struct Disk {
    /// The data directory of the running host.
    data: Option<PathBuf>,
    /// The end of SQLite's log at its last sync.
    durable: WalEnd,
    /// Makes the next sync of SQLite's log fail.
    pub(super) is_failing: bool,
    /// After a failure, Linux may have dropped the pages, so that a later sync succeeds and proves nothing.
    has_failed: bool,
    /// Set by each sync of SQLite's log that the host may rely on.
    pub(super) has_synced: bool,
    /// The length of each of RocksDB's logs at its last sync.
    index_logs: BTreeMap<PathBuf, u64>,
}

/// What a copy of the database keeps of the writes that were not synced.
pub(super) enum Unsynced<'a> {
    All,
    None,
    Random(&'a mut StdRng),
}

/// A position in SQLite's log. The salt changes whenever the log starts over.
#[derive(Clone, Copy, PartialEq, Eq)]
struct WalEnd {
    salt: [u8; 8],
    offset: u64,
}

impl Disk {
    /// Follows a new host. What its predecessor has left unsynced stays so.
    pub(super) fn mount(&mut self, data: &Path) {
        self.data = Some(data.to_owned());
        self.is_failing = false;
        self.has_failed = false;
        self.index_logs.clear();
    }

    /// Records the sync of a file. Returns `false` if it fails.
    pub(super) fn sync(&mut self, path: PathBuf) -> bool {
        if self.data.as_ref().is_some_and(|data| path == data.join(WAL)) {
            if std::mem::take(&mut self.is_failing) {
                self.has_failed = true;
                return false;
            }
            self.durable = self.wal_end();
            self.has_synced = !self.has_failed;
        } else if is_index_log(&path) {
            let length = fs::metadata(&path).map_or(0, |metadata| metadata.len());
            self.index_logs.insert(path, length);
        }
        true
    }

    /// Returns whether every commit is durable.
    pub(super) fn is_synced(&self) -> bool {
        self.wal_end() == self.durable
    }

    /// Copies the database to the directory `to`.
    pub(super) fn copy_database(&self, to: &Path, unsynced: Unsynced<'_>) -> io::Result<()> {
        let data = self.data.as_ref().expect("a host has been started");
        let end = self.wal_end();
        let durable = if end.salt == self.durable.salt { self.durable.offset.min(end.offset) } else { 0 };
        let length = match unsynced {
            Unsynced::All => end.offset,
            Unsynced::None => durable,
            Unsynced::Random(rng) => rng.random_range(durable..=end.offset),
        };
        for name in [DATABASE, WAL].into_iter().filter(|name| data.join(name).exists()) {
            fs::copy(data.join(name), to.join(name))?;
        }
        File::options().write(true).create(true).truncate(false).open(to.join(WAL))?.set_len(length)
    }

    /// Records that the next host's database was synced as a whole.
    pub(super) fn settle(&mut self, data: &Path) {
        self.mount(data);
        // The search for the end begins at `durable`, which may be beyond the end of this log.
        self.durable = WalEnd::EMPTY;
        self.durable = self.wal_end();
    }

    /// Returns the length to which a power loss cuts the newest log of each index in the directory `timeline`.
    pub(super) fn cut_index_logs(&self, timeline: &Path, rng: &mut StdRng) -> io::Result<Vec<(PathBuf, u64)>> {
        let mut cuts = Vec::new();
        for index in sorted_entries(timeline)?.iter().filter(|path| path.extension().is_none()) {
            let Some(log) = sorted_entries(index)?.into_iter().rfind(|path| is_index_log(path)) else { continue };
            let length = fs::metadata(&log)?.len();
            let synced = self.index_logs.get(&log).map_or(0, |synced| length.min(*synced));
            cuts.push((log, synced + ((length - synced) as f64 * rng.random::<f64>()) as u64));
        }
        Ok(cuts)
    }

    fn wal_end(&self) -> WalEnd {
        let file = self.data.as_ref().and_then(|data| File::open(data.join(WAL)).ok());
        file.and_then(|file| self.durable.advance(&file).ok()).unwrap_or(WalEnd::EMPTY)
    }
}

impl WalEnd {
    const EMPTY: Self = Self { salt: [0; 8], offset: 0 };

    /// Returns the end of `wal`, of which this is an earlier position. Frames with another salt are left over.
    fn advance(self, wal: &File) -> io::Result<Self> {
        let mut header = [0; WAL_HEADER_BYTES];
        wal.read_exact_at(&mut header, 0)?;
        let page_bytes = u32::from_be_bytes(header[8..12].try_into().expect("four bytes"));
        let frame_bytes = FRAME_HEADER_BYTES as u64 + u64::from(page_bytes);
        let salt = header[16..24].try_into().expect("eight bytes");
        let length = wal.metadata()?.len();
        let mut offset = if salt == self.salt { self.offset } else { WAL_HEADER_BYTES as u64 };
        let mut end = offset;
        let mut frame = [0; FRAME_HEADER_BYTES];
        while offset + frame_bytes <= length && wal.read_exact_at(&mut frame, offset).is_ok() && frame[8..16] == salt {
            offset += frame_bytes;
            // Only the last frame of a transaction gives the size of the database.
            if frame[4..8] != [0; 4] {
                end = offset;
            }
        }
        Ok(Self { salt, offset: end })
    }
}

fn is_index_log(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
}

fn sorted_entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    if !directory.is_dir() {
        return Ok(Vec::new());
    }
    let mut paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}
