//! Checkpoint manifests, which identify a checkpoint and list the name, size and digest of each file.

use forebay_store::ShardId;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Manifest format version. Other versions are rejected.
pub(super) const FORMAT: u32 = 2;
/// Size limit when downloading a manifest.
pub(super) const MANIFEST_BYTES_MAX: u64 = 16 << 20;
/// File name length limit, above anything that RocksDB generates.
const NAME_BYTES_MAX: usize = 64;

/// A checkpoint's manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Manifest {
    pub(super) format: u32,
    /// The ID of the SQL database in hexadecimal, without the prefix of the location. It keeps a host from restoring a
    /// checkpoint of another database.
    pub(super) store: String,
    pub(super) shard: ShardId,
    /// The period of ownership of the shard in which the checkpoint was made.
    pub(super) epoch: u64,
    /// Counts the checkpoints within that epoch.
    pub(super) number: u64,
    /// Position up to which the index had applied the shard's feed of changed message rows. It is a lower bound,
    /// because it is read just before the snapshot is taken.
    pub(super) applied: u64,
    /// Format version of the index itself. A host restores only its own version.
    pub(super) index_version: u8,
    pub(super) files: Vec<ManifestFile>,
}

/// An index file listed in a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ManifestFile {
    pub(super) name: String,
    pub(super) bytes: u64,
    /// Hexadecimal digest of the contents, which also names the object.
    pub(super) sha256: String,
    /// Epoch under which the file was uploaded, which is part of its path. It is earlier than the manifest's if the
    /// file is reused from a previous owner's checkpoint.
    pub(super) epoch: u64,
}

impl Manifest {
    /// Returns the total size of all files.
    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Serializes the manifest as JSON.
    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("manifest serialization is infallible")
    }

    /// Parses a manifest. Returns `None` if it is invalid or belongs to another store.
    pub(super) fn decode(bytes: &[u8], store: &str) -> Option<Self> {
        let manifest: Self = serde_json::from_slice(bytes).ok()?;
        // The digest becomes part of a path too.
        let is_safe = |file: &ManifestFile| is_safe_file_name(&file.name) && is_safe_file_name(&file.sha256);
        let is_valid = manifest.format == FORMAT && manifest.store == store && manifest.files.iter().all(is_safe);
        is_valid.then_some(manifest)
    }
}

/// Returns the SHA-256 digest of `bytes`.
pub(super) fn digest(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}

/// Returns `true` for a plain file name that cannot escape the index directory.
fn is_safe_file_name(name: &str) -> bool {
    !name.starts_with('.')
        && (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(name: &str) -> Manifest {
        let file = ManifestFile { name: name.to_owned(), bytes: 7, sha256: "09".repeat(32), epoch: 2 };
        Manifest {
            format: FORMAT,
            store: "ours".to_owned(),
            shard: ShardId(3),
            epoch: 4,
            number: 1,
            applied: 70,
            index_version: 2,
            files: vec![file],
        }
    }

    #[test]
    fn round_trips_and_rejects_foreign_manifests() {
        let original = manifest("000012.sst");
        assert_eq!(Manifest::decode(&original.encode(), "ours"), Some(original.clone()));
        assert_eq!(Manifest::decode(&original.encode(), "theirs"), None);
        assert_eq!(Manifest::decode(b"{}", "ours"), None);
        let newer = String::from_utf8(original.encode()).unwrap().replace("\"format\":2", "\"format\":3");
        assert_eq!(Manifest::decode(newer.as_bytes(), "ours"), None);
    }

    #[test]
    fn rejects_unsafe_file_names() {
        for name in ["", "..", "../CURRENT", "a/b", ".hidden", "/etc/passwd", "a\\b", "ä"] {
            assert_eq!(Manifest::decode(&manifest(name).encode(), "ours"), None, "{name}");
            let mut bad_digest = manifest("000012.sst");
            bad_digest.files[0].sha256 = name.to_owned();
            assert_eq!(Manifest::decode(&bad_digest.encode(), "ours"), None, "{name}");
        }
    }
}
