//! The `forebay` process that builds the pack and runs its flows. All tests of a binary share it.
//!
//! `TestHost` sends it one line of JSON with commands, and gets one line with a report. Errors are plain text, because
//! `TestHost` only panics with them.

use std::env;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use serde_json::Value;

/// An error says why the process is not running.
static PROCESS: LazyLock<Mutex<Result<Process, String>>> = LazyLock::new(|| Mutex::new(Process::start()));

/// It ends when its input is closed, so it does not outlive the tests.
struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
    /// Collects the compiler's messages, which matter only if the build fails.
    messages: Option<JoinHandle<String>>,
}

/// Sends a request, and returns the report or else a message for the test's author.
pub(super) fn call(request: &Value) -> Result<Value, String> {
    let mut state = PROCESS.lock().unwrap_or_else(PoisonError::into_inner);
    let process = state.as_mut().map_err(|error| error.clone())?;
    let Some(report) = process.exchange(request) else {
        _ = process.child.kill();
        let messages = process.messages.take().and_then(|thread| thread.join().ok()).unwrap_or_default();
        let error = format!("`forebay` could not build or run the pack:\n{messages}");
        *state = Err(error.clone());
        return Err(error);
    };
    match report["error"].as_str() {
        Some(error) => Err(error.to_owned()),
        None => Ok(report),
    }
}

impl Process {
    fn start() -> Result<Self, String> {
        // Cargo runs tests in their crate's directory, which `build.path` may put below that of the pack.
        let here = env::current_dir().map_err(|error| error.to_string())?;
        let pack = here.ancestors().find(|dir| dir.join("pack.toml").exists());
        let pack = pack.ok_or_else(|| format!("there is no pack.toml in or above {}", here.display()))?;
        let mut child = Command::new("forebay")
            .args(["pack", "test", "--serve"])
            .arg(pack)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("a `TestHost` needs `forebay` on the PATH: {error}"))?;
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        let mut stderr = child.stderr.take().expect("it is piped");
        let messages = thread::spawn(move || {
            let mut text = String::new();
            _ = stderr.read_to_string(&mut text);
            text
        });
        Ok(Self { child, output, messages: Some(messages) })
    }

    fn exchange(&mut self, request: &Value) -> Option<Value> {
        self.child.stdin.as_mut()?.write_all(format!("{request}\n").as_bytes()).ok()?;
        let mut line = String::new();
        self.output.read_line(&mut line).ok()?;
        serde_json::from_str(&line).ok()
    }
}
