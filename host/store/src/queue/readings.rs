//! Stores the reads of a successful run, so that it can be re-executed with the same inputs. They are in a separate
//! table because most runs read nothing.
//!
//! `finalize` stores the keys and results of a run's reads as one encoded blob, or only their size if they are too
//! large to keep.

use bytes::Bytes;
use forebay_core::model::names::ReaderName;
use forebay_core::model::reading::{Reading, RecordedReads};
use forebay_sql::{FromRow, Query, Row, SqlError, corrupt, query};

/// Format version, stored in the first byte.
const VERSION: u8 = 1;
/// Sentinel length for a key that has no record.
const NO_RECORD: u32 = u32::MAX;

const INSERT: &str = "INSERT INTO work_item_read (ordinal, total, bytes, records) VALUES {batch}";

/// Returns the size of the keys and records that are stored, which counts against the tenant's quota. A *record* here
/// is the value that a lookup has found.
pub(super) fn bytes(reads: &RecordedReads) -> usize {
    let RecordedReads::Retained(entries) = reads else { return 0 };
    entries.iter().map(|entry| entry.key.len() + entry.value.as_ref().map_or(0, Bytes::len)).sum()
}

/// Returns the query that stores the reads of the WorkItem `ordinal`.
pub(super) fn insert(ordinal: i64, reads: RecordedReads) -> Query {
    let (total, bytes, records) = match reads {
        // An empty blob is unambiguous, because an encoded list always has a version byte.
        RecordedReads::TooLarge { count, bytes } => (u64::from(count), bytes, Vec::new()),
        RecordedReads::Retained(entries) => {
            let records = encode(&entries);
            (entries.len() as u64, records.len() as u64, records)
        }
    };
    query!(INSERT, ordinal, total, bytes, records)
}

/// The marker of [`FromRow`] for a type of another crate. The orphan rule allows the impl only with a local parameter.
pub(crate) enum Local {}

/// All three columns are NULL if the run read nothing.
impl FromRow<Local> for RecordedReads {
    fn from_row(row: &Row) -> Result<Self, SqlError> {
        let Some(blob) = row.get::<Option<Bytes>>("records")? else { return Ok(Self::NONE) };
        if blob.is_empty() {
            return Ok(Self::TooLarge { count: row.get("total")?, bytes: row.get("bytes")? });
        }
        let entries = decode(&blob).ok_or_else(|| corrupt("read log", format_args!("{} bytes", blob.len())))?;
        Ok(Self::Retained(entries))
    }
}

/// Encodes the version, then for each read the lengths of reader, key and record (little-endian `u32`) followed by
/// their bytes.
fn encode(entries: &[Reading]) -> Vec<u8> {
    let mut blob = vec![VERSION];
    for entry in entries {
        blob.extend_from_slice(&encode_length(entry.reader.as_str().len()));
        blob.extend_from_slice(&encode_length(entry.key.len()));
        match &entry.value {
            None => blob.extend_from_slice(&NO_RECORD.to_le_bytes()),
            Some(value) => blob.extend_from_slice(&encode_length(value.len())),
        }
        blob.extend_from_slice(entry.reader.as_str().as_bytes());
        blob.extend_from_slice(entry.key.as_bytes());
        blob.extend_from_slice(entry.value.as_deref().unwrap_or_default());
    }
    blob
}

fn encode_length(bytes: usize) -> [u8; 4] {
    u32::try_from(bytes).expect("recorded reads are limited to far less than 4 GiB").to_le_bytes()
}

fn decode(blob: &Bytes) -> Option<Vec<Reading>> {
    let (version, mut rest) = blob.split_first()?;
    if *version != VERSION {
        return None;
    }
    let mut entries = Vec::new();
    while !rest.is_empty() {
        let (reader_length, tail) = length(rest)?;
        let (key_length, tail) = length(tail)?;
        let (value_length, tail) = length(tail)?;
        let (reader, tail) = tail.split_at_checked(usize::try_from(reader_length).ok()?)?;
        let (key, tail) = tail.split_at_checked(usize::try_from(key_length).ok()?)?;
        let value_bytes = if value_length == NO_RECORD { 0 } else { usize::try_from(value_length).ok()? };
        let (value, tail) = tail.split_at_checked(value_bytes)?;
        entries.push(Reading {
            reader: std::str::from_utf8(reader).ok()?.parse::<ReaderName>().ok()?,
            key: std::str::from_utf8(key).ok()?.to_owned(),
            value: (value_length != NO_RECORD).then(|| blob.slice_ref(value)),
        });
        rest = tail;
    }
    Some(entries)
}

fn length(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    Some((u32::from_le_bytes(*length), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &str, value: Option<&'static [u8]>) -> Reading {
        Reading { reader: "contacts".parse().unwrap(), key: key.to_owned(), value: value.map(Bytes::from_static) }
    }

    #[test]
    fn recorded_reads_round_trip() {
        for entries in [vec![], vec![entry("a", None), entry("", Some(b"")), entry("\u{e9}", Some(b"\x00\xff"))]] {
            assert_eq!(decode(&encode(&entries).into()), Some(entries));
        }
        let blob = encode(&[entry("a", Some(b"value"))]);
        assert_eq!(decode(&Bytes::copy_from_slice(&blob[..blob.len() - 1])), None);
        assert_eq!(decode(&Bytes::new()), None);
        assert_eq!(decode(&Bytes::from_static(&[9])), None);
    }
}
