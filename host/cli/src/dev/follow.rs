//! Prints what the dev host's runs do, as it happens.
//!
//! It polls the admin API, so it also shows children, and runs that were started from another terminal.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use forebay_api::{self as api, RunStatus, SignalState, StepState};
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::signal::CALLBACK_SIGNAL;
use forebay_core::model::step::StepKind;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env;
use tokio::sync::Mutex;

use super::deliver::format_body;
use super::print_line;
use crate::client::Client;
use crate::exit::CliError;
use crate::output::{display_or, format_generation};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of events that are followed at a time, and that are picked up in one poll.
const EVENTS_MAX: usize = 32;

/// Follows the most recent events until their runs have ended.
pub(super) struct Follower {
    client: Arc<Client>,
    /// What a command needs to reach the dev host, with a leading space.
    admin_flag: String,
    /// The events that the last poll listed.
    listed: BTreeSet<EventId>,
    followed: VecDeque<Followed>,
}

struct Followed {
    id: EventId,
    /// The event's run and its code, once they are known. A signal has none.
    run: Option<(WorkItemId, PackName, GenerationNumber)>,
    /// The last line that was printed about each run, and about each of its steps.
    printed: BTreeMap<(WorkItemId, Option<u32>), String>,
}

impl Follower {
    /// Creates a follower that ignores the events that the host already has.
    pub(super) async fn new(client: Arc<Client>, admin_flag: String) -> Result<Self, CliError> {
        let mut follower = Self { client, admin_flag, listed: BTreeSet::new(), followed: VecDeque::new() };
        follower.new_events().await?;
        Ok(follower)
    }

    /// Prints forever, but not while a fixture is being sent.
    pub(super) async fn run(mut self, send_lock: Arc<Mutex<()>>) {
        loop {
            env::sleep(POLL_INTERVAL).await;
            let _guard = send_lock.lock().await;
            // The host is busy or stopping. The next poll catches up.
            let _ = self.poll().await;
        }
    }

    async fn poll(&mut self) -> Result<(), CliError> {
        let new = self.new_events().await?;
        self.followed.extend(new.into_iter().map(|id| Followed { id, run: None, printed: BTreeMap::new() }));
        for Followed { id, .. } in self.followed.drain(..self.followed.len().saturating_sub(EVENTS_MAX)) {
            print_line(&format!("  {id} is no longer followed: see `forebay event show {id}`"));
        }
        for _ in 0..self.followed.len() {
            let Some(mut event) = self.followed.pop_front() else { break };
            let shown = self.show(&mut event).await;
            if let Some((_, pack, generation)) = &event.run {
                self.cancel_outdated(pack, *generation).await;
            }
            if matches!(shown, Ok(false) | Err(CliError::Failed(_) | CliError::Unreachable(_))) {
                self.followed.push_back(event);
            }
        }
        Ok(())
    }

    /// Returns the events that have arrived since the last call, oldest first.
    async fn new_events(&mut self) -> Result<Vec<EventId>, CliError> {
        let page: api::List<api::EventSummary> =
            self.client.get(&format!("/api/v1/events?limit={EVENTS_MAX}")).await?.json()?;
        let known = std::mem::replace(&mut self.listed, page.items.iter().map(|event| event.id).collect());
        Ok(page.items.iter().rev().map(|event| event.id).filter(|id| !known.contains(id)).collect())
    }

    /// Ends the runs of earlier builds. They would block the lane of the new run, or take its signals.
    async fn cancel_outdated(&self, pack: &PackName, generation: GenerationNumber) {
        for Followed { run, .. } in &self.followed {
            let Some((run, ..)) = run.as_ref().filter(|(_, own, older)| own == pack && *older < generation) else {
                continue;
            };
            // This is refused if the run has just ended.
            if self.client.post(&format!("/api/v1/runs/{run}/cancel?force=true")).await.is_ok() {
                print_line(&format!("  {} has replaced the code of {run}", format_generation(pack, generation)));
            }
        }
    }

    /// Prints what is new about an event. Returns `true` if nothing more will happen.
    async fn show(&self, followed: &mut Followed) -> Result<bool, CliError> {
        let id = followed.id;
        let event: api::EventDetail = self.client.get(&format!("/api/v1/events/{id}")).await?.json()?;
        let Some(run) = event.runs.first() else { return Ok(false) };
        followed.run = event.signal.is_none().then(|| (run.id, run.pack.clone(), run.generation));
        let mut print_if_new = |step: Option<u32>, line: String| {
            let is_new = followed.printed.insert((run.id, step), line.clone()).is_none_or(|last| last != line);
            if is_new {
                print_line(&format!("  {id} {line}"));
            }
            is_new
        };
        if let Some(api::Signal { name, state, .. }) = &event.signal {
            let key = event.source_key.as_ref().filter(|_| name.as_str() != CALLBACK_SIGNAL);
            print_if_new(
                None,
                format!("signal {name}{}: {state}", key.map(|key| format!(" {key}")).unwrap_or_default()),
            );
            return Ok(*state != SignalState::Kept);
        }
        for step in &run.steps {
            if format_step(step).is_some_and(|line| print_if_new(Some(step.number), line))
                && let Some(command) = self.command_for(run, step).await?
            {
                print_line(&format!("    to send it: {command}"));
            }
        }
        if let Some(line) = format_status(run) {
            print_if_new(None, line);
        }
        if !run.status.is_terminal() {
            return Ok(false);
        }
        if run.state == WorkState::Dead {
            // Unblock the source for the next try. This is refused if the run blocks nothing.
            let _ = self.client.post(&format!("/api/v1/runs/{}/skip", run.id)).await;
        }
        for message in event.messages.iter().filter(|message| message.step.is_none()) {
            let message = self.client.get(&format!("/api/v1/messages/{}", message.id)).await?.json()?;
            print_line(&format_message(&message));
        }
        Ok(true)
    }

    /// Returns the command that sends the signal for which a step waits, or a request to the URL that it has created.
    async fn command_for(&self, run: &api::Run, step: &api::Step) -> Result<Option<String>, CliError> {
        Ok(match (step.kind, step.state) {
            (StepKind::Wait, StepState::Pending) if step.target != CALLBACK_SIGNAL => {
                let (api::Run { pack, tenant, .. }, key) = (run, shell_word(step.path.as_deref().unwrap_or_default()));
                let tenant = if tenant.as_str() == "default" { String::new() } else { format!(" --tenant {tenant}") };
                Some(format!(
                    "forebay run signal {pack} {} {key} --body '{{}}'{tenant}{}",
                    step.target, self.admin_flag
                ))
            }
            (StepKind::Callback, StepState::Completed) => {
                let path = format!("/api/v1/runs/{}?journal=true&from_step={}", run.id, step.number);
                let detail: api::RunDetail = self.client.get(&path).await?.json()?;
                let url = detail.journal.and_then(|journal| journal.steps.into_iter().next()?.response);
                url.map(|url| format!("curl --json '{{}}' {}", url.body.data))
            }
            _ => None,
        })
    }
}

/// Describes a step, unless it is a request on its first attempt.
fn format_step(step: &api::Step) -> Option<String> {
    let (target, path) = (&step.target, step.path.as_deref().unwrap_or_default());
    let title = match step.kind {
        StepKind::Request if target.is_empty() => format!("{} {path}", display_or(&step.method, "")),
        StepKind::Request => format!("to {target}: {} {path}", display_or(&step.method, "")),
        StepKind::Wait if target == CALLBACK_SIGNAL => "wait for the callback".to_owned(),
        StepKind::Wait => format!("wait for {target} {path}"),
        kind => format!("{kind} {target} {path}"),
    };
    let result = match (step.status, &step.error, &step.waiting) {
        (_, Some(error), _) => error.message.clone(),
        (Some(status), ..) => status.to_string(),
        (.., Some(waiting)) if step.kind == StepKind::Request => waiting.last_error.clone()?,
        (.., Some(_)) if step.kind == StepKind::Call => "waiting".to_owned(),
        (.., Some(waiting)) => format!("waiting until {}", waiting.eligible_at),
        _ => step.state.as_str().replace('_', " "),
    };
    let child = step.child.as_ref().map(|child| format!(" ({})", child.id)).unwrap_or_default();
    Some(format!("step {} {}: {result}{child}", step.number, title.trim_end()))
}

/// Describes how a run has ended, or why it does not go on.
fn format_status(run: &api::Run) -> Option<String> {
    let note = run.note.as_deref().unwrap_or("no note");
    let failure = run.failure.as_ref().map(|failure| failure.to_string().replace('\n', "\n    ")).unwrap_or_default();
    Some(match run.status {
        RunStatus::Succeeded => match (&run.result, run.result_bytes) {
            (Some(result), _) => format!("done: {note}\n    result: {}", format_body(result.to_string().as_bytes())),
            (None, 0) => format!("done: {note}"),
            (None, bytes) => format!("done: {note}\n    result: {bytes} bytes; see `forebay run show {}`", run.id),
        },
        RunStatus::Ignored => format!("ignored: {note}"),
        RunStatus::Failed => format!("dead: {failure}"),
        RunStatus::Retrying => format!("failed, will retry: {failure}"),
        RunStatus::Cancelling | RunStatus::Cancelled => run.status.to_string(),
        RunStatus::Queued if run.state == WorkState::Blocked => "queued behind an earlier run of its source".to_owned(),
        RunStatus::Queued | RunStatus::Running | RunStatus::Waiting => return None,
    })
}

fn format_message(message: &api::MessageDetail) -> String {
    let summary = &message.summary;
    let body = format_body(message.body.data.as_bytes());
    let due = if summary.due_at == summary.created_at { "now".to_owned() } else { format!("at {}", summary.due_at) };
    format!("  -> {} {due}: {body}", summary.destination)
}

/// Quotes `text` for a POSIX shell, if it needs that.
fn shell_word(text: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "_-./:@".contains(character);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_quoted_for_the_shell() {
        assert_eq!(["exp_42", "", "it's $(x)"].map(shell_word), ["exp_42", "''", r"'it'\''s $(x)'"]);
    }
}
