//! Lets a user's commands find the generated admin token of a host that the same user runs on this machine.
//!
//! The host writes an [`Entry`] to `~/.local/state/forebay/hosts`, and [`token`] looks it up by the address of the admin
//! listener. Neither needs to know the other's working directory.
//!
//! A token must reach only the listener that it belongs to:
//! - An entry counts only while its file is locked, which its host does for as long as it owns the address. So the file
//!   of a killed host does not apply to whoever listens there next, such as a tunnel to another machine.
//! - Its name includes the machine and the network namespace, because containers can share a home directory.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use forebay_core::model::hash::fnv1a;
use tempfile::NamedTempFile;

use crate::secrets::Secret;

/// The announcement of a listener's token, which ends when this is dropped or the process dies.
#[derive(Debug)]
pub struct Entry {
    _file: NamedTempFile,
}

impl Entry {
    /// Announces `token` for `address`, which the caller must have bound, and deletes the entries of dead hosts.
    ///
    /// # Errors
    ///
    /// Fails if the user has no home directory, or the entry cannot be written there.
    pub fn create(address: SocketAddr, token: &Secret) -> io::Result<Self> {
        let directory = directory().ok_or_else(|| io::Error::other("the user has no home directory"))?;
        Self::create_in(&directory, address, token)
    }

    fn create_in(directory: &Path, address: SocketAddr, token: &Secret) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        for path in files(directory, "") {
            if matches!(inspect(&path), Ok(State::Dead)) {
                // Another host may have been faster.
                let _ = fs::remove_file(path);
            }
        }
        let mut file = tempfile::Builder::new().prefix(&prefix(address)).tempfile_in(directory)?;
        file.as_file().try_lock()?;
        file.write_all(token.expose())?;
        Ok(Self { _file: file })
    }
}

/// Returns the token of the host that listens on `address` now, if this user runs it and it has generated its token.
pub fn token(address: SocketAddr) -> Option<String> {
    token_in(&directory()?, address)
}

fn token_in(directory: &Path, address: SocketAddr) -> Option<String> {
    files(directory, &prefix(address)).into_iter().find_map(|path| match inspect(&path) {
        Ok(State::Live { token }) => Some(token),
        Ok(State::Starting | State::Dead) | Err(_) => None,
    })
}

/// The state of the host that has created a file.
enum State {
    /// It has not written the file yet, and may be about to lock it.
    Starting,
    Live {
        token: String,
    },
    Dead,
}

fn inspect(path: &Path) -> io::Result<State> {
    let mut file = File::open(path)?;
    let mut token = String::new();
    if file.read_to_string(&mut token)? == 0 {
        return Ok(State::Starting);
    }
    // The lock is shared, so that two readers do not take each other for the host.
    match file.try_lock_shared() {
        Ok(()) => Ok(State::Dead),
        Err(TryLockError::WouldBlock) => Ok(State::Live { token }),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn directory() -> Option<PathBuf> {
    let configured = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let state = configured.or_else(|| Some(std::env::home_dir()?.join(".local/state")))?;
    Some(state.join("forebay/hosts"))
}

fn files(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let matching = entries.filter(|entry| entry.file_name().as_bytes().starts_with(prefix.as_bytes()));
    matching.map(|entry| entry.path()).collect()
}

/// Returns the start of the names of the entries for `address`.
fn prefix(address: SocketAddr) -> String {
    // Only Linux has these files.
    let mut network = fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    network.extend(fs::read_link("/proc/self/ns/net").unwrap_or_default().as_os_str().as_bytes());
    format!("{address}-{:016x}-", fnv1a(network))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn entry_applies_to_its_address_until_it_is_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let find = |text| token_in(directory.path(), address(text));
        let entry = Entry::create_in(directory.path(), address("127.0.0.1:8081"), &Secret::new(*b"token")).unwrap();
        assert_eq!(find("127.0.0.1:8081").as_deref(), Some("token"));
        for other in ["127.0.0.1:808", "127.0.0.1:8082", "127.0.0.2:8081", "[::1]:8081"] {
            assert_eq!(find(other), None, "{other}");
        }
        drop(entry);
        assert_eq!(find("127.0.0.1:8081"), None);
    }

    #[test]
    fn next_host_deletes_only_the_entries_of_dead_ones() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let create = |text| Entry::create_in(directory, address(text), &Secret::new(*b"token")).unwrap();
        let _live = create("127.0.0.1:1");
        let dead = directory.join(prefix(address("127.0.0.1:2")) + "dead");
        fs::write(&dead, "token").unwrap();
        fs::write(directory.join(prefix(address("127.0.0.1:3")) + "starting"), "").unwrap();
        assert_eq!(token_in(directory, address("127.0.0.1:2")), None);
        assert_eq!(token_in(directory, address("127.0.0.1:3")), None);

        let _next = create("127.0.0.1:4");
        assert!(!dead.exists());
        assert_eq!(files(directory, "").len(), 3);
    }
}
