//! Runs a job's process, times each of its tests, and ends a test that hangs.
//!
//! With one thread, the standard harness prints `test NAME ` before each test and its result afterwards. So the log
//! shows which test is running. The exit status decides whether a test has failed, and the log only says which.

use std::fs::File;
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use forebay_platform::env::{self, Env};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::plan::{Job, Tier, Work};

/// Also the resolution of the tests' times.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct Outcome {
    pub(crate) id: String,
    pub(crate) duration: Duration,
    pub(crate) output: String,
    /// Why the test has failed, if it has.
    pub(crate) failure: Option<String>,
}

/// A process that is killed on drop, with the processes that it has started.
struct Group(Child);

impl Drop for Group {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        let _ = self.0.wait();
    }
}

/// Returns an outcome for each of the job's tests. If one exceeds `limit` or crashes, the rest get a new process.
pub(crate) async fn run(job: &Job<'_>, log: &Path, limit: Duration) -> anyhow::Result<Vec<Outcome>> {
    let ids = job.ids();
    let mut outcomes = Vec::new();
    while outcomes.len() < ids.len() {
        let (command, markers) = match &job.work {
            Work::Tests { binary, names } => {
                let names = &names[outcomes.len()..];
                let mut command = binary.command();
                command.args(["--test-threads=1", "--nocapture", "--exact"]).args(names);
                (command, names.iter().map(|name| format!("test {name} ")).collect())
            }
            Work::Command(script) => (shell(script), vec![String::new()]),
        };
        let process = spawn(command, job, log).with_context(|| format!("starting {}", ids[outcomes.len()]))?;
        outcomes.extend(follow(process, log, &ids[outcomes.len()..], &markers, limit).await?);
    }
    Ok(outcomes)
}

pub(crate) fn shell(script: &str) -> Command {
    let mut command = Command::new("bash");
    command.args(["-euo", "pipefail", "-c", script]);
    command
}

fn spawn(mut command: Command, job: &Job<'_>, log: &Path) -> anyhow::Result<Group> {
    let log = File::create(log)?;
    // The commands of a campaign report their own progress.
    if job.part.tier != Tier::Campaign || matches!(job.work, Work::Tests { .. }) {
        command.stdout(log.try_clone()?).stderr(log);
    }
    command.envs(&job.part.env).env("TEST_NEEDS", job.part.needs.join(","));
    Ok(Group(command.stdin(Stdio::null()).process_group(0).spawn()?))
}

/// Waits for `process`, and returns the outcomes of the tests that it has started, of which there is at least one.
///
/// Each of `markers` appears in the log when its test starts.
async fn follow(
    mut process: Group,
    log: &Path,
    ids: &[String],
    markers: &[String],
    limit: Duration,
) -> anyhow::Result<Vec<Outcome>> {
    let clock = Env::system().clock;
    let mut log = File::open(log)?;
    let mut outcomes: Vec<Outcome> = Vec::new();
    // The output and the start of the test that follows `outcomes`.
    let mut output = String::new();
    let mut started = clock.monotonic();
    let status = loop {
        let status = process.0.try_wait()?;
        let mut bytes = Vec::new();
        log.read_to_end(&mut bytes)?;
        output += &String::from_utf8_lossy(&bytes);
        while let Some(end) = markers.get(outcomes.len() + 1).and_then(|marker| output.find(marker)) {
            let now = clock.monotonic();
            let id = ids[outcomes.len()].clone();
            outcomes.push(Outcome {
                id,
                duration: now - started,
                output: output.drain(..end).collect(),
                failure: None,
            });
            started = now;
        }
        if status.is_some() || clock.monotonic() - started > limit {
            break status;
        }
        env::sleep(POLL_INTERVAL).await;
    };
    let has_finished = output.contains("\ntest result: ");
    let has_started = output.contains(&markers[outcomes.len()]);
    let failure = match status {
        None => Some(format!("still running after {} s, and was ended", limit.as_secs())),
        Some(status) if !status.success() && !has_finished => Some(format!("ended with {status}")),
        Some(_) if !has_started => Some("was not started".to_owned()),
        Some(_) => None,
    };
    outcomes.push(Outcome { id: ids[outcomes.len()].clone(), duration: clock.monotonic() - started, output, failure });
    if !status.is_some_and(|status| status.success()) {
        blame(&mut outcomes);
    }
    Ok(outcomes)
}

/// Marks the tests that have failed in a process that did not succeed. If the log names none, that is the last one.
fn blame(outcomes: &mut [Outcome]) {
    for outcome in outcomes.iter_mut().filter(|outcome| outcome.output.contains("FAILED\n")) {
        outcome.failure.get_or_insert_with(|| "failed".to_owned());
    }
    if let [earlier @ .., last] = outcomes
        && earlier.iter().all(|outcome| outcome.failure.is_none())
    {
        last.failure.get_or_insert_with(|| "failed".to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::binaries::Binary;
    use crate::plan::Part;

    /// Does what its part's `env` says when [`every_test_gets_its_own_verdict`] runs it, and otherwise passes.
    fn misbehave(name: &str) {
        match std::env::var(name).as_deref() {
            Ok("panic") => panic!("as planned"),
            Ok("exit") => std::process::exit(3),
            Ok("hang") => loop {
                std::thread::park();
            },
            _ => {}
        }
    }

    #[test]
    fn first() {
        misbehave("FIRST");
    }

    #[test]
    fn second() {
        misbehave("SECOND");
    }

    #[tokio::test]
    async fn every_test_gets_its_own_verdict() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let executable = std::env::current_exe()?;
        let binary = Binary { name: "self".into(), executable, package_dir: ".".into(), tests: Vec::new() };
        let limit = Duration::from_secs(5);
        for (env, expected) in [
            ("", [None, None]),
            ("FIRST = 'panic'", [Some("failed"), None]),
            ("SECOND = 'panic'", [None, Some("failed")]),
            ("FIRST = 'exit', SECOND = 'panic'", [Some("ended with exit status: 3"), Some("failed")]),
            ("FIRST = 'hang'", [Some("still running after 5 s, and was ended"), None]),
        ] {
            let part: Part = toml::from_str(&format!("name = ''\ntier = 'test'\nabout = ''\nenv = {{ {env} }}"))?;
            let work = Work::Tests { binary: &binary, names: vec!["job::tests::first", "job::tests::second"] };
            let outcomes = run(&Job { part: &part, work }, &directory.path().join("log"), limit).await?;
            assert_eq!(Vec::from_iter(outcomes.iter().map(|outcome| outcome.failure.as_deref())), expected, "{env}");
        }
        Ok(())
    }
}
