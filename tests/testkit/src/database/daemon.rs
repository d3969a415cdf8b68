//! Server processes and directories that do not outlive the test process, even if it is killed.
//!
//! Each is guarded by a shell that cleans up when its stdin closes. The shell has its own process group, so that it
//! survives Ctrl-C.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use rustix::process::Pid;
use tempfile::TempDir;

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Owner of servers that refuse to run as root.
const NOBODY: u32 = 65_534;

/// A stopped process handles the signal only once it continues.
const STOP_SCRIPT: &str = r#"signal=$1; shift; "$@" & read -r _; kill -s "$signal" $!; kill -s CONT $! 2>&-; wait"#;
/// Retries once, because the server may still have been writing.
const REMOVE_SCRIPT: &str = r#"read -r _; rm -rf "$1" || { sleep 5; rm -rf "$1"; }"#;

/// Its stdout and stderr are the stdin of two guards, which therefore stay open while the given process lives.
const KEEP_SCRIPT: &str = r#"while kill -s 0 "$1" 2>/dev/null; do sleep 0.5; done"#;

/// A guard shell. Dropping it waits for the cleanup.
pub(super) struct ChildProcess(Child);

impl ChildProcess {
    fn spawn(command: &mut Command) -> anyhow::Result<Self> {
        Ok(Self(command.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0).spawn()?))
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // Waiting closes stdin first.
        let _ = self.0.wait();
    }
}

/// The temporary directory of a server, and the user that the server runs as.
pub(super) struct Home {
    pub(super) path: PathBuf,
    /// Additional environment variables of the server.
    pub(super) env: Vec<(&'static str, String)>,
    user: Option<u32>,
    cleanup: ChildProcess,
}

impl Home {
    pub(super) fn new(parent: &Path) -> anyhow::Result<Self> {
        let path = TempDir::with_prefix_in("forebay-database-", parent)?.keep();
        // The superuser needs no password on the socket in here.
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700))?;
        let mut remove = Command::new("sh");
        let cleanup = ChildProcess::spawn(remove.args(["-c", REMOVE_SCRIPT, "sh"]).arg(&path).stderr(Stdio::null()))?;
        Ok(Self { path, env: Vec::new(), user: None, cleanup })
    }

    /// Like [`Home::new`], for a server that refuses to run as root.
    pub(super) fn unprivileged(parent: &Path) -> anyhow::Result<Self> {
        let home = Self { user: rustix::process::geteuid().is_root().then_some(NOBODY), ..Self::new(parent)? };
        std::os::unix::fs::chown(&home.path, home.user, home.user)?;
        Ok(home)
    }

    /// Makes this directory and its `server` last as long as the process `owner`, instead of this one.
    pub(super) fn hand_over(self, mut server: ChildProcess, owner: Pid) -> anyhow::Result<()> {
        let mut cleanup = self.cleanup;
        let mut keeper = Command::new("sh");
        keeper.args(["-c", KEEP_SCRIPT, "sh", &owner.to_string()]).stdin(Stdio::null()).process_group(0);
        keeper.stdout(server.0.stdin.take().context("the server has no guard")?);
        keeper.stderr(cleanup.0.stdin.take().context("the directory has no guard")?);
        keeper.spawn()?;
        // Dropping the guards would wait for their cleanup.
        std::mem::forget((server, cleanup));
        Ok(())
    }

    /// Creates another directory of the same user, next to this one.
    pub(super) fn sibling(&self) -> anyhow::Result<Self> {
        let parent = self.path.parent().context("the directory has no parent")?;
        if self.user.is_some() { Self::unprivileged(parent) } else { Self::new(parent) }
    }

    /// Writes a file that only the server's user can read.
    pub(super) fn write(&self, name: &str, contents: &str) -> anyhow::Result<()> {
        let path = self.path.join(name);
        std::fs::write(&path, contents)?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
        Ok(std::os::unix::fs::chown(&path, self.user, self.user)?)
    }

    /// Runs a program to completion.
    pub(super) fn run(&self, program: &Path, arguments: &[String]) -> anyhow::Result<()> {
        let output = self.command(program).args(arguments).output();
        let output = output.with_context(|| format!("running {}", program.display()))?;
        ensure!(output.status.success(), "{} failed: {}", program.display(), String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// Starts a server and waits until it answers queries at `url`. Dropping the guard sends it `signal`.
    pub(super) fn serve(
        &self,
        program: &Path,
        arguments: &[String],
        signal: &str,
        url: &str,
    ) -> anyhow::Result<ChildProcess> {
        let guard = self.spawn(program, arguments, signal)?;
        if let Err(error) = wait_until(|| super::execute(url, "SELECT 1")) {
            bail!(
                "{} did not start ({error}):\n{}",
                program.display(),
                std::fs::read_to_string(self.path.join("log"))?
            );
        }
        Ok(guard)
    }

    /// Starts a program that writes to the file `log`. Dropping the guard sends it `signal`.
    pub(super) fn spawn(&self, program: &Path, arguments: &[String], signal: &str) -> anyhow::Result<ChildProcess> {
        let mut command = self.command(Path::new("/bin/sh"));
        command.args(["-c", STOP_SCRIPT, "sh", signal]).arg(program).args(arguments);
        ChildProcess::spawn(
            command.stderr(std::fs::File::options().create(true).append(true).open(self.path.join("log"))?),
        )
    }

    /// Reads the process ID in the first line of a file.
    pub(super) fn read_pid(&self, name: &str) -> anyhow::Result<Pid> {
        let text = std::fs::read_to_string(self.path.join(name))?;
        Pid::from_raw(text.lines().next().unwrap_or_default().parse()?).context("invalid process ID")
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        // On startup, MariaDB deletes the temporary tables of all servers that share its temporary directory.
        command.current_dir(&self.path).env("TMPDIR", &self.path).env("LC_ALL", "C").envs(self.env.clone());
        if let Some(user) = self.user {
            command.uid(user).gid(user);
        }
        command
    }
}

/// Repeats `attempt` until it succeeds. Returns its last error if that takes too long.
#[expect(clippy::disallowed_methods, reason = "servers run in real time")]
pub(super) fn wait_until(mut attempt: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(_) if start.elapsed() < WAIT_TIMEOUT => std::thread::sleep(POLL_INTERVAL.max(start.elapsed() / 20)),
            result => return result,
        }
    }
}

/// Searches `PATH` and the directories where Debian installs servers.
pub(super) fn find_binary(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let postgres = versions.map(|version| version.path().join("bin")).filter(|dir| dir.join(name).is_file()).max();
    let dirs = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/usr/local/sbin".into()]).chain(postgres);
    dirs.map(|dir| dir.join(name)).find(|file| file.is_file())
}
