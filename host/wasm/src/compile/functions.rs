//! Reuses the machine code of the JavaScript engine, which is the same in every JavaScript pack.
//!
//! Cranelift looks up each function by a SHA-256 digest of its intermediate representation and of the compiler's
//! settings, so the code is the same with and without this cache. One file holds the functions of one build of the
//! engine. It starts with a digest of the rest, and is ignored if that does not match.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes};
use data_encoding::HEXLOWER;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use wasmtime::CacheStore;

use crate::origin::Origin;
use crate::outline::Outline;

/// Maximum size of the functions in one file.
const BYTES_MAX: usize = 32 * 1024 * 1024;

/// Extension of the files.
pub(super) const EXTENSION: &str = "functions";

type Key = [u8; 32];

/// The compiled functions that one compilation can reuse, and those that it has used.
#[derive(Debug)]
pub(super) struct FunctionCache {
    file: PathBuf,
    stored: BTreeMap<Key, Bytes>,
    used: Mutex<Used>,
}

#[derive(Debug, Default)]
struct Used {
    functions: BTreeMap<Key, Bytes>,
    reused_bytes: usize,
    compiled_bytes: usize,
}

impl FunctionCache {
    /// Opens the cache of the JavaScript engine in a component, if it has one.
    pub(super) fn open(directory: &Path, outline: &Outline<'_>) -> Option<Self> {
        if outline.origin != Origin::QuickJs {
            return None;
        }
        // The component's largest code section is that of the engine, so its digest identifies the engine's build.
        let file = directory.join(HEXLOWER.encode(&Sha256::digest(outline.main_code))).with_extension(EXTENSION);
        let stored = std::fs::read(&file).ok().and_then(|bytes| decode(bytes.into())).unwrap_or_default();
        Some(Self { file, stored, used: Mutex::default() })
    }

    /// Replaces the file with the functions of this compilation, unless the file already had most of their code.
    pub(super) fn save(&self) -> io::Result<()> {
        let used = self.used.lock();
        if used.compiled_bytes <= used.reused_bytes {
            return Ok(());
        }
        let mut entries = Vec::new();
        for (key, code) in &used.functions {
            entries.extend_from_slice(key);
            entries.extend_from_slice(&(code.len() as u64).to_le_bytes());
            entries.extend_from_slice(code);
        }
        let directory = self.file.parent().unwrap_or(Path::new("."));
        std::fs::create_dir_all(directory)?;
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(&Sha256::digest(&entries))?;
        file.write_all(&entries)?;
        file.persist(&self.file)?;
        Ok(())
    }
}

fn decode(mut bytes: Bytes) -> Option<BTreeMap<Key, Bytes>> {
    let mut digest = [0; 32];
    bytes.try_copy_to_slice(&mut digest).ok()?;
    if digest != <[u8; 32]>::from(Sha256::digest(&bytes)) {
        return None;
    }
    let mut functions = BTreeMap::new();
    while !bytes.is_empty() {
        let mut key = Key::default();
        bytes.try_copy_to_slice(&mut key).ok()?;
        let length = usize::try_from(bytes.try_get_u64_le().ok()?).ok().filter(|length| *length <= bytes.len())?;
        functions.insert(key, bytes.split_to(length));
    }
    Some(functions)
}

impl CacheStore for FunctionCache {
    fn get(&self, key: &[u8]) -> Option<Cow<'_, [u8]>> {
        let (key, code) = self.stored.get_key_value(key)?;
        let mut used = self.used.lock();
        if used.functions.insert(*key, code.clone()).is_none() {
            used.reused_bytes += code.len();
        }
        Some(Cow::Borrowed(code))
    }

    fn insert(&self, key: &[u8], code: Vec<u8>) -> bool {
        let Ok(key) = Key::try_from(key) else { return false };
        let mut used = self.used.lock();
        if used.reused_bytes + used.compiled_bytes + code.len() > BYTES_MAX {
            return false;
        }
        used.compiled_bytes += code.len();
        used.functions.insert(key, code.into());
        true
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use crate::compile::compile_here;
    use crate::engine::Threads;
    use crate::tests::hostile::{NOOP_GUEST, WatGuest};

    #[test]
    fn cached_functions_give_the_same_code() {
        let directory = tempfile::tempdir().unwrap();
        let compile =
            |extra, cache| compile_here(&WatGuest { extra, ..NOOP_GUEST }.component(), cache, Threads::One).unwrap().0;
        let files = || Vec::from_iter(fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().path()));
        compile("", Some(directory.path()));
        assert!(files().is_empty(), "only the JavaScript engine is cached");

        let first = r#"(export "componentize_qjs_runtime" (global $free)) (data (i32.const 0) "one")"#;
        let second = r#"(export "componentize_qjs_runtime" (global $free)) (data (i32.const 0) "two")"#;
        compile(first, Some(directory.path()));
        let [file] = &files()[..] else { panic!("{:?}", files()) };
        let inode = || std::os::unix::fs::MetadataExt::ino(&fs::metadata(file).unwrap());
        let (written, contents) = (inode(), fs::read(file).unwrap());
        assert_eq!(compile(second, Some(directory.path())), compile(second, None));
        assert_eq!((files().len(), inode()), (1, written), "the functions were reused");

        let mut corrupt = contents.clone();
        *corrupt.last_mut().unwrap() ^= 1;
        fs::write(file, corrupt).unwrap();
        assert_eq!(compile(first, Some(directory.path())), compile(first, None));
        assert_eq!(fs::read(file).unwrap(), contents);
    }
}
