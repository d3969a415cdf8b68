//! Keeps packs that share a target directory from getting each other's code.
//!
//! Cargo writes all modules with the same name to one file. It considers a crate up to date even if another crate has
//! overwritten that file since. So a lock file for each name says which crate was compiled last, and counts the changes
//! of crate. The count becomes a compiler flag, which makes Cargo compile again after each change.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The right to compile and read the module with one name. Dropping it lets the next build begin.
pub(crate) struct ModuleLock {
    _file: File,
    changes: u64,
}

impl ModuleLock {
    /// Waits for other builds of a module called `name`. `crate_hash` tells this crate apart from theirs.
    pub(crate) fn acquire(target_directory: &Path, name: &str, crate_hash: u64) -> io::Result<Self> {
        fs::create_dir_all(target_directory)?;
        let path = target_directory.join(format!("module-{name}.lock"));
        let mut file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        file.lock()?;
        let mut record = String::new();
        file.read_to_string(&mut record)?;
        let (last_crate, changes) = record.split_once(' ').unwrap_or_default();
        let mut changes: u64 = changes.parse().unwrap_or_default();
        let this_crate = format!("{crate_hash:016x}");
        if last_crate != this_crate {
            changes = changes.wrapping_add(1);
            // A record never gets shorter, so one write replaces it.
            file.write_all_at(format!("{this_crate} {changes}").as_bytes(), 0)?;
        }
        Ok(Self { _file: file, changes })
    }

    /// Returns the compiler flag that carries the count, for the pack's own crate. It does not affect the module.
    pub(crate) fn flag(&self) -> String {
        format!("--cfg=forebay_build=\"{}\"", self.changes)
    }
}
