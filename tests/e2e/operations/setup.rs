//! `.ci/setup`, with which the targets of the Makefile install the tools that they lack.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use tokio::process::Command;

use crate::support::paths;

/// Stand-ins for the programs of a user who is not root, and whose `gcc` lacks the 32-bit libraries.
const PROGRAMS: [(&str, &str); 7] = [
    ("apt-get", ""),
    ("cargo", ""),
    ("gcc", ""),
    ("id", "echo 1000"),
    ("patch", ""),
    ("rustc", "echo rustc 9.0.0"),
    ("sudo", "echo \"as root: $*\" >&2"),
];

#[tokio::test]
async fn setup_lists_what_is_missing_and_asks_before_it_uses_sudo() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    for (name, script) in PROGRAMS {
        let path = dir.path().join(name);
        fs::write(&path, format!("#!/bin/sh\n{script}\n"))?;
        fs::set_permissions(&path, Permissions::from_mode(0o755))?;
    }
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH")?);
    for (answer, is_allowed) in [("", false), ("n", false), ("y", true)] {
        // `script` provides the terminal.
        let line = format!("echo {answer} | script -qec '.ci/setup native_engine' /dev/null");
        let mut command = Command::new("sh");
        command.arg("-c").arg(line).current_dir(paths::root()).env("PATH", &path).env("XDG_CACHE_HOME", dir.path());
        let output = command.env("SHELL", "/bin/sh").kill_on_drop(true).output().await?;
        let shown = String::from_utf8_lossy(&output.stdout);
        let Some((before, after)) = shown.split_once("[y/N]") else { anyhow::bail!("no question: {output:?}") };
        assert!(before.contains("gcc-multilib (a 32-bit QuickJS)") && !before.contains("as root"), "{shown}");
        assert_eq!(after.contains("as root"), is_allowed, "{shown}");
        assert_eq!(after.contains("--no-install-recommends gcc-multilib"), is_allowed, "{shown}");
        assert_eq!(output.status.success(), is_allowed, "{shown}");
    }
    Ok(())
}
