//! The archive and the npm packages of `make dist`. `make test-packages` goes further, with a release build
//! and a registry.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;

use anyhow::Context;
use forebay_testkit::needs;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::support::paths;
use crate::support::programs::run;

/// Stands in for the binary, because a debug build is slow to compress and may not be self-contained. With `shell` as
/// its first argument, it runs the others with `sh` instead.
const STAND_IN: &str = r#"
#include <string.h>
#include <unistd.h>
int main(int count, char **arguments) {
    return count > 1 && !strcmp(arguments[1], "shell") ? execv("/bin/sh", arguments + 1) : execv(BINARY, arguments);
}
"#;

const LAUNCHER: &str = "prefix/bin/forebay";
const PLATFORM_PACKAGE: &str = "prefix/lib/node_modules/forebay-*-*";

/// Runs a bash script, in which `package BINARY DIRECTORY` is what `make dist` runs.
async fn bash(dir: &Path, script: &str) -> anyhow::Result<String> {
    let script = format!(r#"set -e; package() {{ node "$ROOT/host/deploy/dist/package.mjs" "$@"; }}; {script}"#);
    let mut command = Command::new("bash");
    // Otherwise a commit during the test would change the archive.
    command.env("SOURCE_DATE_EPOCH", "1000000000");
    run(command.args(["-c", &script]).env("ROOT", paths::root()).env("BINARY", paths::binary()).current_dir(dir)).await
}

async fn assert_fails(dir: &Path, script: &str, message: &str) {
    let output = bash(dir, &format!("! ({script}) 2>&1")).await;
    assert!(output.as_ref().is_ok_and(|output| output.contains(message)), "{script}: {output:?}");
}

async fn compile_stand_in(dir: &Path, flags: &str) -> anyhow::Result<()> {
    fs::write(dir.join("stand-in.c"), STAND_IN)?;
    bash(dir, &format!(r#"cc -o stand-in -DBINARY="\"$BINARY\"" stand-in.c {flags}"#)).await.map(drop)
}

#[tokio::test]
#[ignore = "needs node"]
async fn binary_that_other_systems_cannot_run_is_refused() -> anyhow::Result<()> {
    needs::program("node", "node")?;
    let dir = tempfile::tempdir()?;
    compile_stand_in(dir.path(), "").await?;
    assert_fails(dir.path(), "GLIBC_MAX=2.1 package stand-in dist", "but GLIBC_MAX is 2.1").await;
    compile_stand_in(dir.path(), "-Wl,--no-as-needed -lstdc++").await?;
    assert_fails(dir.path(), "package stand-in dist", "it needs libstdc++.so").await;
    Ok(())
}

/// One test covers all packages, because building them takes several seconds.
#[tokio::test]
#[ignore = "needs node programs"]
async fn packages_are_reproducible_and_work() -> anyhow::Result<()> {
    needs::program("node", "npm")?;
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    compile_stand_in(dir, "").await?;
    bash(dir, "package stand-in dist; umask 077; package stand-in again; diff --recursive dist again").await?;
    assert_eq!(bash(dir, "cd dist; sha256sum --check SHA256SUMS").await?.lines().count(), 4);
    check_archive(dir).await?;

    // As in the tutorial. Without `./`, npm would take each path for a repository on GitHub.
    bash(dir, "npm install --global --offline --prefix prefix --cache cache ./dist/*.tgz").await?;
    let import =
        r#"cd prefix/lib; node --input-type=module --eval 'import "forebay-sdk"; import "forebay-sdk/testing"'"#;
    bash(dir, import).await?;
    check_launcher_is_transparent(dir).await?;
    check_launcher_explains_failures(dir).await;
    Ok(())
}

async fn check_archive(dir: &Path) -> anyhow::Result<()> {
    bash(dir, "tar --extract --file dist/*.tar.gz --strip-components 1; bin/forebay --version").await?;
    let notices = fs::read_to_string(dir.join("share/forebay/THIRD-PARTY-NOTICES"))?;
    for expected in ["\nwasmtime ", "rocksdb/LICENSE.leveldb", "The LevelDB Authors", "\nwit-bindgen "] {
        assert!(notices.contains(expected), "{expected}");
    }
    for unexpected in ["\nproptest ", "\nbindgen ", "GNU GENERAL PUBLIC LICENSE"] {
        assert!(!notices.contains(unexpected), "{unexpected}");
    }

    let bash = "source share/bash-completion/completions/forebay; COMP_WORDS=(forebay rest) COMP_CWORD=1; \
                _forebay forebay rest forebay; echo $COMPREPLY";
    let fish = "source share/fish/vendor_completions.d/forebay.fish; complete --do-complete 'forebay rest'";
    let zsh = "fpath=(share/zsh/site-functions); autoload +X _forebay && functions _forebay";
    for (name, script) in [("bash", bash), ("fish", fish), ("zsh", zsh)] {
        let shell = needs::program("programs", name)?;
        assert!(run(Command::new(shell).args(["-c", script]).current_dir(dir)).await?.contains("restore"), "{name}");
    }
    Ok(())
}

async fn check_launcher_is_transparent(dir: &Path) -> anyhow::Result<()> {
    // Yarn starts the launcher with Node.js.
    for launcher in [LAUNCHER.to_owned(), format!("node {LAUNCHER}")] {
        let script = r#"shell -c 'printf "[%s]" "$@" "$(cat)"; exit 42' sh 'a b' '' '*' || echo " $?""#;
        assert_eq!(bash(dir, &format!("echo input | {launcher} {script}")).await?, "[a b][][*][input] 42\n");
    }

    let start = async |command: &mut Command| {
        command.args(["shell", "-c", "echo $$; read line"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn()?;
        let line = BufReader::new(child.stdout.take().unwrap()).lines().next_line().await?;
        let binary_pid: u32 = line.context("the binary did not start")?.parse()?;
        anyhow::Ok((child, binary_pid))
    };
    let (launcher, binary_pid) = start(&mut Command::new(dir.join(LAUNCHER))).await?;
    assert_eq!(launcher.id(), Some(binary_pid), "SIGKILL must reach the host");

    let (mut node, _) = start(Command::new("node").arg(dir.join(LAUNCHER))).await?;
    // `wait` would close it, and so end the binary without the signal.
    let _stdin = node.stdin.take();
    kill_process(Pid::from_raw(node.id().unwrap().try_into()?).unwrap(), Signal::TERM)?;
    assert_eq!(node.wait().await?.signal(), Some(Signal::TERM.as_raw()));
    Ok(())
}

async fn check_launcher_explains_failures(dir: &Path) {
    let header = |fields| format!("process.report.getReport = () => ({{ header: {{ {fields} }} }})");
    let systems = [
        (r#"Object.defineProperty(process, "arch", { value: "s390x" })"#.to_owned(), "no binary for linux-s390x"),
        (header(""), "musl"),
        (header(r#"glibcVersionRuntime: "2.1""#), "or newer, but this system has 2.1"),
    ];
    for (disguise, message) in systems {
        let script = format!("echo '{disguise}' >disguise.js; NODE_OPTIONS='--require ./disguise.js' {LAUNCHER} -V");
        assert_fails(dir, &script, message).await;
    }
    let downgrade = format!(r#"sed -i '/"version"/s/: .*/: "0.0.1",/' {PLATFORM_PACKAGE}/package.json"#);
    assert_fails(dir, &format!("{downgrade}; {LAUNCHER} -V"), "is 0.0.1").await;
    assert_fails(dir, &format!("rm -r {PLATFORM_PACKAGE}; {LAUNCHER} -V"), "--omit=optional").await;
}
