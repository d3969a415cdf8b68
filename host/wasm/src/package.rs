//! The `.fpk` pack format: a zstd-compressed tar of the manifest, the component and their digests.
//!
//! Encoding is reproducible. Parsing uses bounded memory regardless of the sizes that the archive declares.

use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use forebay_toml_schema::{Report, to_toml};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::check::COMPONENT_BYTES_MAX;
use super::manifest::{self, MANIFEST_BYTES_MAX, parse_manifest};
use super::{LoadError, PackFile};

const MANIFEST_NAME: &str = "pack.toml";
const COMPONENT_NAME: &str = "component.wasm";
const DIGESTS_NAME: &str = "digests";

/// Maximum size of a pack file.
pub const PACK_BYTES_MAX: usize = COMPONENT_BYTES_MAX + MANIFEST_BYTES_MAX;
/// Enough for two lines in `sha256sum` format.
const DIGESTS_BYTES_MAX: usize = 1_024;
/// Maximum decompressed size, including tar headers and padding.
const UNPACKED_BYTES_MAX: usize = COMPONENT_BYTES_MAX + MANIFEST_BYTES_MAX + 64 * 1024;
/// Limits the decompressor's buffer to 16 MiB. Files written at [`COMPRESSION_LEVEL`] need 2 MiB.
const WINDOW_LOG_MAX: u32 = 24;
/// Level 9 saves a sixth of the size, but takes four times as long, which shows in `forebay dev`.
const COMPRESSION_LEVEL: i32 = 3;

const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// Reads a pack file, rejecting it up front if it exceeds [`PACK_BYTES_MAX`].
///
/// # Errors
///
/// Fails if the file cannot be read or is too large.
pub fn read_pack_file(file: &Path) -> Result<Vec<u8>, LoadError> {
    let io_error = |error: std::io::Error| LoadError(error.to_string());
    let reader = std::fs::File::open(file).map_err(io_error)?;
    let size = reader.metadata().map_err(io_error)?.len();
    if size > PACK_BYTES_MAX as u64 {
        return Err(too_large(size));
    }
    let mut bytes = Vec::new();
    // Bound the read as well: the reported size may be wrong, or the file may have grown.
    reader.take(PACK_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(io_error)?;
    if bytes.len() > PACK_BYTES_MAX { Err(too_large(bytes.len() as u64)) } else { Ok(bytes) }
}

impl PackFile {
    /// Parses an `.fpk` file and verifies its digests.
    ///
    /// # Errors
    ///
    /// Fails if the archive is corrupt, an entry is missing, repeated, unexpected or too large, a digest does not
    /// match, or the manifest is invalid. The component is not validated.
    pub fn parse(bytes: &[u8]) -> Result<Self, LoadError> {
        check_file_type(bytes)?;
        // Require exactly one zstd frame. An installed version of a pack is identified by the digest of its file, so
        // trailing data would make the same content count as another version. A truncated file with padding could also
        // appear complete.
        if zstd::zstd_safe::find_frame_compressed_size(bytes) != Ok(bytes.len()) {
            return Err(corrupt(io::Error::other("truncated or followed by trailing data")));
        }
        let mut archive = open_archive(bytes)?;
        let mut manifest = None;
        let mut component = None;
        let mut digests = None;
        // Use raw mode because `tar` otherwise reads extension records of any size into memory.
        for entry in archive.entries().map_err(corrupt)?.raw(true) {
            let mut entry = entry.map_err(corrupt)?;
            let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            let (slot, bytes_max) = match name.as_str() {
                MANIFEST_NAME => (&mut manifest, MANIFEST_BYTES_MAX),
                COMPONENT_NAME => (&mut component, COMPONENT_BYTES_MAX),
                DIGESTS_NAME => (&mut digests, DIGESTS_BYTES_MAX),
                _ => return Err(LoadError(format!("pack file contains an unexpected entry `{name:.80}`"))),
            };
            if slot.is_some() || !entry.header().entry_type().is_file() {
                return Err(LoadError(format!("pack file entry `{name}` is a duplicate or not a regular file")));
            }
            let size = entry.header().size().map_err(corrupt)?;
            if size > bytes_max as u64 {
                return Err(LoadError(format!(
                    "pack file entry `{name}` is too large: {size} bytes (maximum {bytes_max})"
                )));
            }
            let mut content = Vec::with_capacity(size as usize);
            entry.read_to_end(&mut content).map_err(corrupt)?;
            *slot = Some(content);
        }
        let missing =
            |name: &str| LoadError(format!("the pack file has no `{name}`: build it with `forebay pack build`"));
        let manifest = manifest.ok_or_else(|| missing(MANIFEST_NAME))?;
        let component = component.ok_or_else(|| missing(COMPONENT_NAME))?;
        if digests.ok_or_else(|| missing(DIGESTS_NAME))? != digest_list(&manifest, &component).into_bytes() {
            return Err(LoadError("the pack file is corrupt: digest mismatch".to_owned()));
        }
        let manifest_text = String::from_utf8(manifest)
            .map_err(|_| LoadError("the pack file's `pack.toml` is not UTF-8".to_owned()))?;
        Ok(Self {
            manifest: parse_manifest(&manifest_text)?,
            manifest_text,
            component: Bytes::from(component),
            digest: Sha256::digest(bytes).into(),
        })
    }

    /// Builds a pack without a component from a `document` with the keys of `pack.toml`. Returns `None` after adding
    /// its problems to `report`.
    ///
    /// This is for the `[forward.NAME]` tables of the host's configuration, which define packs that only forward their
    /// events.
    pub fn from_document(document: &Value, report: &mut Report) -> Option<Self> {
        let manifest = manifest::from_document(document.clone(), report)?.manifest;
        manifest::check_dedup_keys(document.clone(), report);
        if !report.is_ok() {
            return None;
        }
        let manifest_text = to_toml(document);
        let file = Self::encode(&manifest_text, &[]).map_err(|error| report.push(error.0)).ok()?;
        Some(Self { manifest, manifest_text, component: Bytes::new(), digest: Sha256::digest(file).into() })
    }

    /// Encodes a manifest and a component as an `.fpk` file.
    ///
    /// # Errors
    ///
    /// Fails only if archiving or compression does. Neither input is validated.
    pub fn encode(manifest_text: &str, component: &[u8]) -> Result<Vec<u8>, LoadError> {
        let manifest = manifest_text.as_bytes();
        let digests = digest_list(manifest, component);
        let mut archive = tar::Builder::new(Vec::new());
        let result = append(&mut archive, MANIFEST_NAME, manifest)
            .and_then(|()| append(&mut archive, COMPONENT_NAME, component))
            .and_then(|()| append(&mut archive, DIGESTS_NAME, digests.as_bytes()))
            .and_then(|()| archive.into_inner())
            .and_then(|tar| zstd::bulk::compress(&tar, COMPRESSION_LEVEL));
        result.map_err(|error| LoadError(format!("failed to encode pack file: {error}")))
    }
}

fn check_file_type(bytes: &[u8]) -> Result<(), LoadError> {
    let description = match bytes {
        [] => "is empty",
        _ if bytes.len() > PACK_BYTES_MAX => return Err(too_large(bytes.len() as u64)),
        _ if bytes.starts_with(&ZSTD_MAGIC) => return Ok(()),
        _ if bytes.starts_with(b"PK\x03\x04") => "is a zip file",
        _ if bytes.starts_with(&[0x1f, 0x8b]) => "is a gzip file",
        _ if bytes.starts_with(b"\0asm") => "is WebAssembly without a manifest",
        _ if bytes.is_ascii() => "is text",
        _ => "has an unknown format",
    };
    Err(LoadError(format!("not a pack file: it {description}. Create one with `forebay pack build DIR`")))
}

/// Returns the error for a file that exceeds [`PACK_BYTES_MAX`].
fn too_large(bytes: u64) -> LoadError {
    LoadError(format!(
        "pack file is too large: {bytes} bytes (maximum {PACK_BYTES_MAX}). Fetch large data with a reader instead of \
         embedding it in the component"
    ))
}

fn open_archive(bytes: &[u8]) -> Result<tar::Archive<impl Read>, LoadError> {
    let mut decoder = zstd::stream::read::Decoder::with_buffer(bytes).map_err(corrupt)?;
    decoder.window_log_max(WINDOW_LOG_MAX).map_err(corrupt)?;
    Ok(tar::Archive::new(decoder.take(UNPACKED_BYTES_MAX as u64)))
}

fn corrupt(error: io::Error) -> LoadError {
    LoadError(format!("the pack file is corrupt: {error}. Copy or rebuild it with `forebay pack build`"))
}

/// Formats the digests like `sha256sum`, one line per file.
fn digest_list(manifest: &[u8], component: &[u8]) -> String {
    let line = |name: &str, content: &[u8]| format!("{}  {name}\n", HEXLOWER.encode(&Sha256::digest(content)));
    line(MANIFEST_NAME, manifest) + &line(COMPONENT_NAME, component)
}

/// Appends a file with fixed metadata, to keep the archive reproducible.
fn append(archive: &mut tar::Builder<Vec<u8>>, name: &str, content: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_ustar();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_mode(0o644);
    header.set_mtime(0);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(content.len() as u64);
    archive.append_data(&mut header, name, content)
}
