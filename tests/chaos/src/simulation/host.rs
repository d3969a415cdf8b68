//! Starts the host on the simulated machine, and ends it in the ways that a process can end.
//!
//! A *process* here is a group of tasks inside the test. After a kill, the next one gets a new data directory with the
//! files that would have survived, for example only part of the unsynced writes after a power loss.

use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use forebay_server::{App, Config, LaunchOptions, Sources};
use forebay_store::Store;
use forebay_testkit::deployment::{DESTINATION_SECRET, GITHUB_SECRET};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use tokio_util::sync::CancellationToken;

use super::disk::{DISK, Unsynced};
use super::machine::Process;
use super::monitor::Monitor;
use super::paths;
use crate::driver::Listeners;

/// The directory of the indexes, in the data directory.
const TIMELINE: &str = "timeline";
/// The file by which a stopped host notices a rewind, in the data directory.
const WITNESS: &str = "witness";
const CREDENTIALS_KEY: &str = "the-credentials-key-of-the-simulated-host";

pub(super) struct Host {
    pub(super) process: Arc<Process>,
    /// Set while the host serves.
    pub(super) store: Arc<Mutex<Option<Store>>>,
    config: Config,
    root: PathBuf,
    /// Each start has a data directory of its own. The threads of a killed host's libraries may still use the old one.
    starts: usize,
    terminate: CancellationToken,
    exited: CancellationToken,
}

/// What the next start finds on the disk.
pub(super) enum Aftermath<'a> {
    /// Everything that was written.
    Intact,
    /// The same without the indexes.
    IndexLost,
    /// What was synced, and some of the rest.
    PowerLost(&'a mut StdRng),
    /// The database in this directory, beside the newer indexes.
    Restored(&'a Path),
}

impl Host {
    /// Prepares the files of a host in the directory `root`.
    pub(super) fn create(root: &Path, configuration: &str) -> anyhow::Result<Self> {
        let file = root.join("forebay.toml");
        fs::write(&file, configuration)?;
        let config = Config::load(&Sources { file: Some(&file), ..Sources::default() })?;
        create_directory(&root.join("secrets"))?;
        let secrets =
            [("github", GITHUB_SECRET), ("notifications", DESTINATION_SECRET), ("credentials.key", CREDENTIALS_KEY)];
        for (name, secret) in secrets {
            let mut file =
                File::options().write(true).create_new(true).mode(0o600).open(root.join("secrets").join(name))?;
            file.write_all(secret.as_bytes())?;
        }
        let host = Self {
            process: Arc::default(),
            store: Arc::default(),
            config,
            root: root.to_owned(),
            starts: 0,
            terminate: CancellationToken::new(),
            exited: CancellationToken::new(),
        };
        create_directory(&host.data())?;
        Ok(host)
    }

    pub(super) fn listeners(&self) -> Listeners {
        Listeners { intake: self.config.intake.listen, admin: self.config.admin.listen }
    }

    /// Starts a process, which does what `forebay serve` does.
    pub(super) fn start(&mut self, monitor: &Arc<Monitor>) -> anyhow::Result<()> {
        let data = self.data();
        symlink(paths::compiled_packs(), data.join("cache"))?;
        DISK.lock().mount(&data);
        monitor.follow(&data);
        let launch = LaunchOptions { data, secrets: Some(self.root.join("secrets")), packs: paths::packs().into() };
        self.terminate = CancellationToken::new();
        self.exited = CancellationToken::new();
        let config = self.config.clone();
        let store = Arc::clone(&self.store);
        let terminate = self.terminate.clone();
        let exited = self.exited.clone().drop_guard();
        let monitor = Arc::clone(monitor);
        self.process = Process::start(async move {
            let _exited = exited;
            let timeout = config.shutdown.timeout;
            let running = match terminate.run_until_cancelled(App::start(config, launch)).await {
                Some(Ok(running)) => running,
                Some(Err(error)) => return monitor.report_malfunction(format!("the host did not start: {error}")),
                None => return,
            };
            *store.lock() = Some(running.store().clone());
            if let Some(running) = running.serve_until(terminate.cancelled()).await {
                // A fault may well use up the time.
                let _ = running.shutdown(timeout).await;
            }
        });
        Ok(())
    }

    /// Asks the process to stop, as SIGTERM does, and waits until it would exit.
    pub(super) async fn terminate(&self) {
        self.terminate.cancel();
        self.exited.cancelled().await;
    }

    /// Ends the process at once, and prepares the data directory of the next.
    pub(super) async fn kill(&mut self, aftermath: Aftermath<'_>) -> anyhow::Result<()> {
        self.process.pause();
        let old = self.data();
        self.starts += 1;
        let new = self.data();
        let keeps_index = !matches!(aftermath, Aftermath::IndexLost);
        let mut cuts = Vec::new();
        if let Aftermath::Restored(copy) = aftermath {
            fs::rename(copy, &new)?;
            DISK.lock().settle(&new);
        } else if let Aftermath::PowerLost(rng) = aftermath {
            create_directory(&new)?;
            let mut disk = DISK.lock();
            disk.copy_database(&new, Unsynced::Random(rng))?;
            cuts = disk.cut_index_logs(&old.join(TIMELINE), rng)?;
            disk.settle(&new);
        } else {
            create_directory(&new)?;
            let mut disk = DISK.lock();
            disk.copy_database(&new, Unsynced::All)?;
            disk.mount(&new);
        }
        if old.join(WITNESS).exists() {
            fs::copy(old.join(WITNESS), new.join(WITNESS))?;
        }
        // SQLite then does not bother to checkpoint when the last connection closes.
        let _ = fs::remove_file(old.join(super::disk::DATABASE));
        *self.store.lock() = None;
        self.process.kill().await;
        // Closing an index writes nothing that it has not logged, so it need not be copied beforehand.
        for (log, length) in cuts.into_iter().filter(|(log, _)| log.exists()) {
            File::options().write(true).open(log)?.set_len(length)?;
        }
        if keeps_index && old.join(TIMELINE).exists() {
            fs::rename(old.join(TIMELINE), new.join(TIMELINE))?;
        }
        // The new directory stands for the old one, so it must not count as a copy, which would delete no blobs.
        for store in fs::read_dir(self.root.join("objects/blobs")).into_iter().flatten() {
            let _ = fs::remove_file(store?.path().join("owner"));
        }
        // SQLite's threads may be deleting their files too.
        let _ = fs::remove_dir_all(old);
        Ok(())
    }

    /// Copies what is durable of the database, and returns the directory of the copy.
    pub(super) fn back_up(&self) -> anyhow::Result<PathBuf> {
        let copy = self.root.join("backup");
        let _ = fs::remove_dir_all(&copy);
        create_directory(&copy)?;
        DISK.lock().copy_database(&copy, Unsynced::None)?;
        Ok(copy)
    }

    fn data(&self) -> PathBuf {
        self.root.join(format!("data-{}", self.starts))
    }
}

fn create_directory(path: &Path) -> std::io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)
}
