//! The recorded I/O of a process, and the model of a power loss.
//!
//! A write is durable once a sync of its file, started after it, has returned. Until then, each of its sectors may or
//! may not reach the disk, independently of all others. Creating, renaming and deleting files is durable at once.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use bytes::{Buf, Bytes};

/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// One recorded call.
#[derive(Debug, Clone)]
pub enum Operation {
    /// The first use of a file.
    Open,
    /// A write of these bytes at this offset.
    Write(usize, Bytes),
    /// A change of the file's length.
    Truncate(usize),
    /// The end of a sync that covers the operations before this index.
    Sync(usize),
    /// A `202` response that is about to be sent.
    Response(Bytes),
    /// A `POST` request that is about to be sent.
    Request(Bytes),
}

/// The recorded calls of one process.
pub struct Trace {
    /// The calls in the order in which they took effect, each with the inode of its file.
    pub operations: Vec<(u64, Operation)>,
    /// The contents of each file before its first operation.
    initial: BTreeMap<u64, Bytes>,
}

impl Trace {
    pub(super) fn parse(mut bytes: Bytes) -> anyhow::Result<Self> {
        let mut trace = Self { operations: Vec::new(), initial: BTreeMap::new() };
        while !bytes.is_empty() {
            let mut field = || bytes.try_get_u64_ne();
            let (kind, inode, position, length) = (field()?, field()?, field()? as usize, field()? as usize);
            ensure!(length <= bytes.len(), "the trace is truncated");
            let data = bytes.split_to(length);
            let operation = match kind {
                0 => {
                    trace.initial.insert(inode, data);
                    Operation::Open
                }
                1 => Operation::Write(position, data),
                2 => Operation::Truncate(position),
                3 => Operation::Sync(position),
                4 => Operation::Response(data),
                5 => Operation::Request(data),
                _ => bail!("unknown record kind {kind}"),
            };
            trace.operations.push((inode, operation));
        }
        Ok(trace)
    }

    /// Returns the contents of a file if the power fails after `count` operations, or `None` if it is not in the trace.
    ///
    /// `survives` decides for each unsynced sector and truncation whether it has reached the disk.
    pub fn contents(&self, inode: u64, count: usize, mut survives: impl FnMut() -> bool) -> Option<Vec<u8>> {
        let mut contents = self.initial.get(&inode)?.to_vec();
        let operations = || self.operations[..count].iter().enumerate().filter(|(_, (file, _))| *file == inode);
        let syncs = operations().filter_map(|(_, (_, operation))| match operation {
            Operation::Sync(covered) => Some(*covered),
            _ => None,
        });
        let synced = syncs.max().unwrap_or(0);
        for (index, (_, operation)) in operations() {
            match operation {
                Operation::Write(offset, data) if index < synced => write(&mut contents, *offset, data),
                Operation::Write(offset, data) => {
                    let (head, rest) = data.split_at(data.len().min(SECTOR_BYTES - offset % SECTOR_BYTES));
                    let mut offset = *offset;
                    for sector in std::iter::once(head).chain(rest.chunks(SECTOR_BYTES)) {
                        if survives() {
                            write(&mut contents, offset, sector);
                        }
                        offset += sector.len();
                    }
                }
                Operation::Truncate(length) if index < synced || survives() => contents.resize(*length, 0),
                _ => {}
            }
        }
        Some(contents)
    }
}

fn write(contents: &mut Vec<u8>, offset: usize, data: &[u8]) {
    contents.resize(contents.len().max(offset), 0);
    let (overwritten, appended) = data.split_at(data.len().min(contents.len() - offset));
    contents[offset..][..overwritten.len()].copy_from_slice(overwritten);
    contents.extend_from_slice(appended);
}
