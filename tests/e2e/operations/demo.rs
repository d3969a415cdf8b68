//! `forebay demo`: it needs nothing from its surroundings, and leaves nothing behind.

use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context;
use forebay_platform::env;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::support::paths;

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Settings of a user that would each break a host or its client.
const HOSTILE_VARIABLES: [(&str, &str); 9] = [
    ("FOREBAY_ADMIN_TOKEN", "not\na token"),
    ("FOREBAY_ADMIN_URL", "http://127.0.0.1:1"),
    ("FOREBAY_CONFIG", "forebay.toml"),
    ("FOREBAY_DATABASE_URL", "postgres://127.0.0.1:1/none"),
    ("FOREBAY_LOG_LEVEL", "=="),
    ("FOREBAY_TENANTS", "other"),
    ("ALL_PROXY", "http://127.0.0.1:1"),
    ("http_proxy", "http://127.0.0.1:1"),
    ("PATH", ""),
];

struct Demo {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
    /// The demo's `TMPDIR`.
    temporary: TempDir,
    _working_dir: TempDir,
}

impl Demo {
    fn start(args: &[&str]) -> anyhow::Result<Self> {
        let (temporary, working_dir) = (TempDir::new()?, TempDir::new()?);
        std::fs::write(working_dir.path().join("forebay.toml"), "not TOML")?;
        let mut command = Command::new(paths::binary());
        command.arg("demo").args(args).envs(HOSTILE_VARIABLES).env("TMPDIR", temporary.path());
        let mut process = command.current_dir(&working_dir).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let output = BufReader::new(process.stdout.take().context("no stdout")?).lines();
        Ok(Self { process, output, temporary, _working_dir: working_dir })
    }

    /// Reads up to the next line that contains `text`, and returns the rest of that line.
    async fn after(&mut self, text: &str) -> anyhow::Result<String> {
        loop {
            let line = self.output.next_line().await?.with_context(|| format!("the demo did not print `{text}`"))?;
            if let Some((_, rest)) = line.split_once(text) {
                return Ok(rest.to_owned());
            }
        }
    }

    /// Reads up to the next start of a host.
    async fn next_host(&mut self) -> anyhow::Result<Pid> {
        Pid::from_raw(self.after("as process ").await?.parse()?).context("invalid process ID")
    }

    async fn stop(&mut self, signal: Signal) -> anyhow::Result<ExitStatus> {
        let id = self.process.id().and_then(|id| Pid::from_raw(id.cast_signed())).context("the demo has exited")?;
        kill_process(id, signal)?;
        Ok(self.process.wait().await?)
    }
}

fn is_empty(dir: &Path) -> bool {
    dir.read_dir().expect("failed to read the directory").next().is_none()
}

#[tokio::test]
async fn demo_ignores_its_surroundings_and_suggests_commands_that_work() -> anyhow::Result<()> {
    let mut demo = Demo::start(&["--stay"])?;
    demo.after("ctx.wait_for(").await?;
    demo.after("No API was called twice").await?;
    let host = demo.next_host().await?;
    demo.after("Nothing was lost").await?;
    let console = demo.after("its console is at http://").await?;
    let address = console.split('/').next().context("no address")?.parse()?;
    assert_eq!(forebay_testkit::http::get(address, "/console/").await?.status, 200);
    // The console's search finds an order by its number, whether it has been delivered or still waits.
    let token = console.split_once("#token=").context("no token")?.1;
    for search in ["events?key=1000", "runs?waiting_for=1300"] {
        let request = http::Request::get(format!("/api/v1/{search}")).header("host", "localhost");
        let request = request.header("authorization", format!("Bearer {token}")).body(Default::default())?;
        let found = forebay_testkit::http::Connection::open(address).await?.send(request).await?.json()?;
        assert!(found["items"][0].is_object(), "{search}: {found}");
    }
    for _ in 0..2 {
        let args = demo.after(&format!("{} ", paths::binary().display())).await?;
        let output = Command::new(paths::binary()).args(args.split(' ')).output().await?;
        assert!(output.status.success(), "{args}: {output:?}");
    }
    demo.after("Press Ctrl-C").await?;
    assert_eq!(demo.stop(Signal::INT).await?.code(), Some(0));
    assert!(test_kill_process(host).is_err() && is_empty(demo.temporary.path()));
    Ok(())
}

#[tokio::test]
async fn terminated_demo_leaves_nothing_behind() -> anyhow::Result<()> {
    let mut demo = Demo::start(&["--stay"])?;
    let host = demo.next_host().await?;
    demo.stop(Signal::TERM).await?;
    assert!(test_kill_process(host).is_err() && is_empty(demo.temporary.path()));
    Ok(())
}

#[tokio::test]
async fn closed_output_ends_the_demo() -> anyhow::Result<()> {
    let mut demo = Demo::start(&[])?;
    let host = demo.next_host().await?;
    drop(demo.output);
    assert_eq!(demo.process.wait().await?.code(), Some(0));
    assert!(test_kill_process(host).is_err() && is_empty(demo.temporary.path()));
    Ok(())
}

#[tokio::test]
async fn demo_fails_and_cleans_up_if_its_host_dies() -> anyhow::Result<()> {
    let mut demo = Demo::start(&["--stay"])?;
    kill_process(demo.next_host().await?, Signal::KILL)?;
    assert_eq!(demo.process.wait().await?.code(), Some(1));
    assert!(is_empty(demo.temporary.path()));
    Ok(())
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn demo_names_the_limit_if_no_pack_fits_the_address_space() -> anyhow::Result<()> {
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -v 4000000; exec \"$0\" demo"]).arg(paths::binary());
    let output = command.kill_on_drop(true).output().await?;
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("`ulimit -v`"), "{output:?}");
    Ok(())
}

#[tokio::test]
async fn host_cleans_up_if_the_demo_is_killed() -> anyhow::Result<()> {
    let mut demo = Demo::start(&["--stay"])?;
    demo.after("rejected").await?;
    demo.stop(Signal::KILL).await?;
    let deadline = env::deadline(TIMEOUT);
    while !is_empty(demo.temporary.path()) {
        assert!(!env::has_passed(deadline), "the host has not removed its directory");
        env::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
