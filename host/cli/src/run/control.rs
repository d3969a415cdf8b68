//! `forebay run start`, `signal` and `cancel`.
//!
//! Cancelling a run first lets its flow compensate, unless the cancellation is forced. It also cancels the runs that
//! this one has started, which are its *descendants*.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use forebay_api::{self as api, RunStatus};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{PackName, RouteName, SignalName, TenantName};
use forebay_core::model::source_rules::{Collect, WhenRunning};
use forebay_platform::env::Env;
use serde_json::value::RawValue;

use super::show::format_waiting;
use crate::bulk::{Bulk, note};
use crate::choice::one_of;
use crate::client::{ApiResponse, Client, HostArguments, Query};
use crate::exit::CliError;
use crate::input::{json_text, read};
use crate::output::{sanitize, sanitize_indented};
use crate::search::RunSelection;
use forebay_authoring::duration::parse_delay_ms;

/// Time for which one request waits. It returns early only at the run's end, so this is how late progress can be shown.
const POLL: Duration = Duration::from_secs(1);

pub(super) const START_HELP: &str = r#"The flow must be one of the `flows` in the pack's manifest. With --wait, the command shows the run's progress and what it waits for on standard error, and then prints its result as JSON. The run goes on if the command is interrupted or times out.

Examples:
  forebay run start reports export --input '{"month":"2030-01"}'
  forebay run start reports export --file input.json --wait --timeout 5m
  forebay run start billing sync --tenant acme --source-key cus_7 --idempotency-key sync-7
  forebay run start mail sync --tenant acme --connection work

Exit code 1: the run has failed or was cancelled. Exit code 4: the idempotency key was already used for a different input. Exit code 7: the run has not ended within --timeout."#;

pub(super) const SIGNAL_HELP: &str = r#"The first run of the pack that waits for this name and key receives the signal. If none waits yet, the signal is kept for the runs that begin up to seven days later.

Examples:
  forebay run signal expenses decision exp_42 --body '{"approved":true}'
  forebay run signal expenses decision exp_42 --file decision.json --idempotency-key exp_42

Exit code 4: the idempotency key was already used for a different signal."#;

pub(super) const CANCEL_HELP: &str = "\
The pending and later steps of a cancelled run fail, except those with which its flow compensates. Its unfinished \
descendants are cancelled too, even if the run itself has ended. With filters, this applies to all matching runs.

Examples:
  forebay run cancel run_019a…
  forebay run cancel run_019a… --force
  forebay run cancel --pack reports --flow export --until 2d --dry-run

Exit code 4: a run has already ended.";

#[derive(Debug, Args)]
pub(crate) struct StartArguments {
    /// Pack name
    pack: PackName,
    /// Flow name, or that of a schedule to run now
    flow: RouteName,
    /// The input, as JSON; defaults to null
    #[arg(long, value_name = "JSON")]
    input: Option<String>,
    /// File with the input; `-` reads standard input
    #[arg(long, value_name = "FILE", conflicts_with = "input")]
    file: Option<PathBuf>,
    /// Runs of the pack with the same key execute one at a time, in order
    #[arg(long, value_name = "KEY")]
    source_key: Option<String>,
    /// Give one run the inputs of the starts with this key, for up to this time
    #[arg(long = "collect", value_name = "DURATION", value_parser = parse_delay_ms, requires = "source_key")]
    max_wait_ms: Option<u64>,
    /// Stop collecting once no start has arrived for this time
    #[arg(long = "quiet", value_name = "DURATION", value_parser = parse_delay_ms, requires = "max_wait_ms")]
    quiet_ms: Option<u64>,
    /// Stop collecting at this many starts; defaults to 100
    #[arg(long, value_name = "N", requires = "max_wait_ms")]
    max_events: Option<u32>,
    /// If the key has an unfinished run of the flow: `wait`, `skip` or `replace`
    #[arg(long, value_name = "RULE", value_parser = one_of(WhenRunning::ALL), requires = "source_key")]
    when_running: Option<WhenRunning>,
    /// Wait until the run has ended
    #[arg(long)]
    wait: bool,
    /// Stop waiting after this time
    #[arg(long = "timeout", value_name = "DURATION", value_parser = parse_delay_ms, requires = "wait")]
    timeout_ms: Option<u64>,
    #[command(flatten)]
    common: CommonArguments,
}

#[derive(Debug, Args)]
pub(crate) struct SignalArguments {
    /// Pack name
    pack: PackName,
    /// Signal name
    name: SignalName,
    /// The key that the run waits for
    key: String,
    /// Send it to this run only, and fail unless that is waiting for it
    #[arg(long, value_name = "ID")]
    run: Option<WorkItemId>,
    /// End only the wait with this number, of the execution that --run names
    #[arg(long, value_name = "N", requires = "run")]
    step: Option<u32>,
    /// The body, as JSON; defaults to null
    #[arg(long, value_name = "JSON")]
    body: Option<String>,
    /// File with the body; `-` reads standard input
    #[arg(long, value_name = "FILE", conflicts_with = "body")]
    file: Option<PathBuf>,
    #[command(flatten)]
    common: CommonArguments,
}

#[derive(Debug, Args)]
struct CommonArguments {
    /// Tenant; defaults to the token's, or else to `default`
    #[arg(long, value_name = "NAME")]
    tenant: Option<TenantName>,
    /// The name or ID of the connection that it belongs to
    #[arg(long, value_name = "NAME")]
    connection: Option<String>,
    /// Makes the command safe to repeat
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Args)]
pub(crate) struct CancelArguments {
    /// Run ID; omit it to select runs with filters
    #[arg(value_name = "ID", required_unless_present = "filter", conflicts_with = "filter")]
    id: Option<WorkItemId>,
    #[command(flatten)]
    selection: RunSelection,
    /// End the run at once, without letting it compensate
    #[arg(long)]
    force: bool,
    /// Count the matches without changing anything
    #[arg(long, conflicts_with = "id")]
    dry_run: bool,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn start(args: StartArguments) -> Result<(), CliError> {
    let StartArguments {
        pack,
        flow,
        input,
        file,
        source_key,
        max_wait_ms,
        quiet_ms,
        max_events,
        when_running,
        wait,
        timeout_ms,
        common,
    } = args;
    let CommonArguments { tenant, connection, idempotency_key, host } = common;
    let input = json_argument(input, file)?;
    let collect = max_wait_ms.map(|max_wait_ms| Collect { quiet_ms, max_wait_ms, max_events });
    let request = api::StartRun { pack, flow, connection, input, source_key, collect, when_running, idempotency_key };
    let client = Client::new(&host)?;
    let response = client.post_json(Query::new("/api/v1/runs").param("tenant", tenant).as_str(), &request).await?;
    let api::StartedRun { run, duplicate } = response.json()?;
    let started = format!("{} {}", if duplicate { "already started as" } else { "started" }, run.id);
    if !wait {
        return response.print(&host, |_: api::StartedRun| format!("{started}\n"));
    }
    note(&started);
    let (response, run) =
        wait_for_end(&client, run.id, timeout_ms.map_or(Duration::MAX, Duration::from_millis)).await?;
    let result = run.result.as_ref().map(|result| format!("{result}\n"));
    response.print(&host, |_: api::Run| result.unwrap_or_default())?;
    check_outcome(&run)
}

/// Returns the run once it has ended, or `timeout` has passed. Reports each change of its progress and of its wait.
/// If another run collects its input, that one takes its place.
async fn wait_for_end(
    client: &Client,
    mut id: WorkItemId,
    timeout: Duration,
) -> Result<(ApiResponse, api::Run), CliError> {
    let clock = Env::system().clock;
    let deadline = clock.monotonic().saturating_add(timeout);
    let mut shown_progress = None;
    let mut shown_wait = None;
    loop {
        // The host holds the request for this long, so the loop needs no sleep of its own.
        let wait_ms = deadline.saturating_sub(clock.monotonic()).min(POLL).as_millis().max(1);
        let response = client.get(&format!("/api/v1/runs/{id}?wait_ms={wait_ms}")).await?;
        let run: api::Run = response.json()?;
        if let Some(collector) = run.collected_by {
            note(&format!("collected by {collector}"));
            id = collector;
            continue;
        }
        if let Some(progress) = &run.progress
            && run.progress != shown_progress
        {
            note(&sanitize(&format!("progress: {progress}")));
            shown_progress = Some(progress.clone());
        }
        if let Some(waiting) = &run.waiting
            && run.waiting != shown_wait
        {
            note(&sanitize(&format!("waiting: {}", format_waiting(waiting))));
            shown_wait = Some(waiting.clone());
        }
        if run.status.is_terminal() || clock.monotonic() >= deadline {
            return Ok((response, run));
        }
    }
}

fn check_outcome(api::Run { id, status, error, .. }: &api::Run) -> Result<(), CliError> {
    match (status, error) {
        // A flow ignores an event that it has nothing to do for, which is no error.
        (RunStatus::Ignored, _) => {
            note(&format!("{id} was ignored, skipped or superseded: `forebay run show {id}` says why"));
            Ok(())
        }
        (RunStatus::Succeeded, _) => Ok(()),
        (RunStatus::Failed, Some(failure)) => {
            let message = sanitize_indented(&failure.message, 2);
            Err(CliError::Failed(format!("{id} has failed ({}): {message}", failure.class)))
        }
        _ if status.is_terminal() => Err(CliError::Failed(format!("{id} has ended as {status}"))),
        _ => Err(CliError::TimedOut(format!("{id} is still {status}, and goes on: see `forebay run show {id}`"))),
    }
}

pub(super) async fn signal(args: SignalArguments) -> Result<(), CliError> {
    let SignalArguments { pack, name, key, run, step, body, file, common } = args;
    let CommonArguments { tenant, connection, idempotency_key, host } = common;
    let request =
        api::SendSignal { pack, name, key, connection, run, step, body: json_argument(body, file)?, idempotency_key };
    let query = Query::new("/api/v1/signals").param("tenant", tenant);
    Client::new(&host)?.post_json(query.as_str(), &request).await?.print(&host, |sent: api::SentSignal| {
        format!("{} {}\n", if sent.duplicate { "already sent as" } else { "sent" }, sent.event_id)
    })
}

pub(super) async fn cancel(
    CancelArguments { id, selection, force, dry_run, host }: CancelArguments,
) -> Result<(), CliError> {
    let query = |path: String| Query::new(path).param("force", force.then_some(true));
    let Some(id) = id else {
        return Bulk::new(&host, dry_run)?.cancel_runs(selection, &query("/api/v1/runs/cancel".to_owned())).await;
    };
    let response = Client::new(&host)?.post(query(format!("/api/v1/runs/{id}/cancel")).as_str()).await?;
    response.print(&host, |run: api::Run| match run.status {
        RunStatus::Cancelling => format!("cancelling {id}: its flow can compensate. To end it at once, add --force\n"),
        RunStatus::Cancelled => format!("cancelled {id}\n"),
        status => {
            format!("{id} has ended as {status}; its unfinished descendants are cancelled\n")
        }
    })
}

/// Returns the JSON that is given as `text` or in `file`.
fn json_argument(text: Option<String>, file: Option<PathBuf>) -> Result<Option<Box<RawValue>>, CliError> {
    let bytes = match file {
        Some(file) => Some(read(&file)?),
        None => text.map(String::into_bytes),
    };
    let Some(bytes) = bytes else { return Ok(None) };
    let json = json_text(&bytes).and_then(|text| Ok(RawValue::from_string(text)?));
    json.map(Some).map_err(|cause| {
        let is_bare =
            bytes.trim_ascii_start().first().is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'\'');
        let hint = if is_bare { ": a string needs double quotes" } else { "" };
        CliError::Usage(format!("the value is not JSON ({cause}){hint}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from_file(bytes: &[u8]) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        match json_argument(None, Some(file.path().to_owned())) {
            Ok(json) => Ok(json.unwrap().get().to_owned()),
            Err(error) => Err(error.message().to_owned()),
        }
    }

    #[test]
    fn json_file_may_have_a_byte_order_mark() {
        let text = "\u{feff}[\"Zoë\"]\r\n";
        for bytes in [Vec::from(text), Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))] {
            assert_eq!(from_file(&bytes).unwrap(), "[\"Zoë\"]");
        }
    }

    #[test]
    fn invalid_json_is_refused_with_its_real_cause() {
        for (text, cause) in [
            ("{\"a\": 1,\n}", "trailing comma at line 2"),
            ("[1, 2, ]", "trailing comma at line 1"),
            ("{\"a\": 1", "EOF while parsing an object"),
            ("{} {}", "trailing characters"),
            ("", "EOF while parsing a value"),
        ] {
            let message = from_file(text.as_bytes()).unwrap_err();
            assert!(message.contains(cause) && !message.contains("double quotes"), "{message}");
        }
        assert!(from_file(b"approved").unwrap_err().ends_with("a string needs double quotes"));
    }
}
