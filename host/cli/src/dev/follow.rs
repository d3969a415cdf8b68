//! Prints what the dev host's runs do, as it happens.
//!
//! It polls the admin API, so it also shows children, and runs that were started from another terminal.
//!
//! It also keeps the loop moving. A run from before an edit keeps its old code, and is cancelled if it is in the way of
//! a newer run. A failed run is skipped if it blocks its ordering lane.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use forebay_api::{self as api, RunStatus, SignalState, StepState};
use forebay_authoring::held_writes::HeldWrites;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::{GenerationNumber, Manifest};
use forebay_core::model::signal::CALLBACK_SIGNAL;
use forebay_core::model::step::{StepCall, StepKind};
use forebay_platform::env;
use http::Method;
use tokio::sync::Mutex;

use super::deliver::format_body;
use super::print_line;
use crate::client::Client;
use crate::exit::CliError;
use crate::output::{display_or, format_generation, sanitize};
use crate::run::{format_ending, format_refusals};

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
    /// Those of the active generations.
    manifests: BTreeMap<PackName, Arc<Manifest>>,
    held_writes: HeldWrites,
}

struct Followed {
    id: EventId,
    /// The event's run, once it is known. A signal has none.
    run: Option<FollowedRun>,
    /// The last line that was printed about each run, and about each of its steps.
    printed: BTreeMap<(WorkItemId, Option<u32>), String>,
}

impl Followed {
    /// Prints a line about a run or one of its steps, unless it repeats the last one. Returns whether it was printed.
    fn print_if_new(&mut self, run: WorkItemId, step: Option<u32>, line: &str) -> bool {
        let is_new = self.printed.insert((run, step), line.to_owned()).is_none_or(|last| last != line);
        if is_new {
            // Further lines are indented, so that they cannot pass for those of another event.
            print_line(&format!("  {} {}", self.id, line.replace('\n', "\n    ")));
        }
        is_new
    }
}

/// What decides whether a run is in the way of a later one.
struct FollowedRun {
    id: WorkItemId,
    pack: PackName,
    generation: GenerationNumber,
    source_key: Option<String>,
    /// Whether it is queued behind an earlier run of its source.
    is_blocked: bool,
    /// The name and key of each signal that it waits for.
    signals: BTreeSet<(String, Option<String>)>,
}

impl FollowedRun {
    fn new(run: &api::Execution, source_key: Option<String>) -> Self {
        // A *signal* ends one wait with the same name and key, so an old run could take one that is meant for a new
        // run. The signal of a callback URL cannot be taken, because that URL belongs to one run. For a wait, `target`
        // is the signal's name and `path` is its key.
        let waits = run.steps.iter().filter(|step| {
            step.kind == StepKind::Wait && step.state == StepState::Pending && step.target != CALLBACK_SIGNAL
        });
        Self {
            id: run.id,
            pack: run.pack.clone(),
            generation: run.generation,
            source_key,
            is_blocked: run.queued_for == Some(api::QueueReason::EarlierRun),
            signals: waits.map(|step| (step.target.clone(), step.path.clone())).collect(),
        }
    }

    /// Returns whether this run has other code than `later`, and blocks it or would take its signals.
    fn obstructs(&self, later: &Self) -> bool {
        self.pack == later.pack
            && self.generation != later.generation
            && ((later.is_blocked && self.source_key == later.source_key) || !self.signals.is_disjoint(&later.signals))
    }
}

/// Prints forever, but not while someone else holds the lock.
pub(super) async fn run(follower: Arc<Mutex<Follower>>) {
    loop {
        env::sleep(POLL_INTERVAL).await;
        // A poll fails if the host is busy or stopping. The next poll catches up.
        let _ = follower.lock().await.poll().await;
    }
}

impl Follower {
    /// Creates a follower. Of the events that the host already has, it follows those whose runs have not ended.
    pub(super) async fn new(client: Arc<Client>, admin_flag: String) -> Result<Self, CliError> {
        let mut follower = Self {
            client,
            admin_flag,
            listed: BTreeSet::new(),
            followed: VecDeque::new(),
            manifests: BTreeMap::new(),
            held_writes: HeldWrites::default(),
        };
        let mut events = follower.new_events().await?;
        events.retain(|event| event.status.is_some_and(|status| !status.is_terminal()));
        follower.follow(&events);
        Ok(follower)
    }

    /// Takes note of a pack's new generation, and says which runs do not get its code.
    pub(super) fn activate(&mut self, manifest: Arc<Manifest>, active: GenerationNumber) {
        let pack = &manifest.name;
        for Followed { id, run, .. } in &self.followed {
            if let Some(run) = run.as_ref().filter(|run| run.pack == *pack && run.generation != active) {
                print_line(&format!("  {id} goes on with {}", format_generation(pack, run.generation)));
            }
        }
        self.manifests.insert(pack.clone(), manifest);
    }

    fn follow(&mut self, events: &[api::EventSummary]) {
        self.followed.extend(events.iter().map(|event| Followed { id: event.id, run: None, printed: BTreeMap::new() }));
    }

    async fn poll(&mut self) -> Result<(), CliError> {
        let new = self.new_events().await?;
        self.follow(&new);
        for Followed { id, .. } in self.followed.drain(..self.followed.len().saturating_sub(EVENTS_MAX)) {
            print_line(&format!("  {id} is no longer followed: see `forebay event show {id}`"));
        }
        for _ in 0..self.followed.len() {
            let Some(mut event) = self.followed.pop_front() else { break };
            let shown = self.show(&mut event).await;
            // Keep following an event that is unfinished, or whose request may succeed next time.
            if matches!(shown, Ok(false) | Err(CliError::Failed(_) | CliError::Unreachable(_))) {
                self.followed.push_back(event);
            }
        }
        self.cancel_obstacles().await;
        Ok(())
    }

    /// Returns the events that have arrived since the last call, oldest first.
    async fn new_events(&mut self) -> Result<Vec<api::EventSummary>, CliError> {
        let page: api::List<api::EventSummary> =
            self.client.get(&format!("/api/v1/events?limit={EVENTS_MAX}")).await?.json()?;
        let listed = page.items.iter().map(|event| event.id).collect();
        let new = page.items.into_iter().rev().filter(|event| !self.listed.contains(&event.id)).collect();
        self.listed = listed;
        Ok(new)
    }

    /// Ends the runs of earlier builds that are in the way of a later run.
    async fn cancel_obstacles(&self) {
        let runs = Vec::from_iter(self.followed.iter().filter_map(|event| event.run.as_ref()));
        for (index, run) in runs.iter().enumerate() {
            let Some(later) = runs[index + 1..].iter().find(|later| run.obstructs(later)) else { continue };
            // This is refused if the run has just ended.
            if self.client.post(&format!("/api/v1/runs/{}/cancel?force=true", run.id)).await.is_ok() {
                let code = format_generation(&later.pack, later.generation);
                print_line(&format!("  cancelled {}, which is in the way of {} on {code}", run.id, later.id));
            }
        }
    }

    /// Prints what is new about an event. Returns `true` if nothing more will happen.
    async fn show(&mut self, followed: &mut Followed) -> Result<bool, CliError> {
        let id = followed.id;
        let event: api::EventDetail = self.client.get(&format!("/api/v1/events/{id}")).await?.json()?;
        let Some(run) = event.runs.first() else { return Ok(false) };
        followed.run = event.signal.is_none().then(|| FollowedRun::new(run, event.source_key.clone()));
        // An event that is a signal starts no flow, and its run is only a placeholder. It is followed for as long as it
        // is kept for a run that may yet wait for it.
        if let Some(api::Signal { name, state, .. }) = &event.signal {
            let key = if name.as_str() == CALLBACK_SIGNAL { None } else { event.source_key.as_ref() };
            let key = key.map(|key| format!(" {key}")).unwrap_or_default();
            followed.print_if_new(run.id, None, &format!("signal {name}{key}: {state}"));
            return Ok(*state != SignalState::Kept);
        }
        for step in &run.steps {
            let Some(line) = format_step(step) else { continue };
            if !followed.print_if_new(run.id, Some(step.number), &line) {
                continue;
            }
            if let Some(command) = self.command_for(run, step).await? {
                print_line(&format!("    to send it: {}", sanitize(&command)));
            }
            if let Some(note) = self.note_for(run, step).await? {
                print_line(&format!("    note: {}", sanitize(&note)));
            }
        }
        if let Some(line) = format_status(run) {
            followed.print_if_new(run.id, None, &line);
        }
        if !run.status.is_terminal() {
            return Ok(false);
        }
        if run.status == RunStatus::Failed {
            // Unblock the source for the next try. This is refused if the run blocks nothing.
            let _ = self.client.post(&format!("/api/v1/runs/{}/skip", run.id)).await;
        }
        // The messages that carry steps have already been printed as steps.
        for message in event.messages.iter().filter(|message| message.step.is_none()) {
            let message = self.client.get(&format!("/api/v1/messages/{}", message.id)).await?.json()?;
            print_line(&format_message(&message));
        }
        Ok(true)
    }

    /// Returns the command that sends the signal for which a step waits, or a request to the URL that it has created.
    async fn command_for(&self, run: &api::Execution, step: &api::Step) -> Result<Option<String>, CliError> {
        Ok(match (step.kind, step.state) {
            (StepKind::Wait, StepState::Pending) if step.target != CALLBACK_SIGNAL => {
                let api::Execution { pack, tenant, .. } = run;
                let key = shell_word(step.path.as_deref().unwrap_or_default());
                let tenant = if tenant.as_str() == "default" { String::new() } else { format!(" --tenant {tenant}") };
                Some(format!(
                    "forebay run signal {pack} {} {key} --body '{{}}'{tenant}{}",
                    step.target, self.admin_flag
                ))
            }
            (StepKind::Callback, StepState::Completed) => {
                // The URL is the step's recorded response, which only the journal has.
                let url = self.journal_step(run, step).await?.and_then(|step| step.response);
                url.map(|url| format!("curl --json '{{}}' {}", url.body.data))
            }
            _ => None,
        })
    }

    /// Returns a note if the step is a new kind of write that the host would hold after an unknown outcome.
    async fn note_for(&mut self, run: &api::Execution, step: &api::Step) -> Result<Option<String>, CliError> {
        let method = step.method.as_ref().and_then(|method| method.parse::<Method>().ok());
        let Some(method) = method.filter(|method| !method.is_idempotent()) else { return Ok(None) };
        let Some(request) = self.journal_step(run, step).await? else { return Ok(None) };
        let Some(manifest) = self.manifests.get(&run.pack) else { return Ok(None) };
        let mut call = StepCall { method, path: request.path.unwrap_or_default(), ..StepCall::default() };
        call.options.is_idempotent = request.idempotent;
        call.tag.report_uncertain = request.report_uncertain;
        Ok(self.held_writes.observe(manifest, &request.target, &call, request.body.data.as_bytes()))
    }

    async fn journal_step(&self, run: &api::Execution, step: &api::Step) -> Result<Option<api::JournalStep>, CliError> {
        let path = format!("/api/v1/executions/{}?journal=true&from_step={}", run.id, step.number);
        let detail: api::ExecutionDetail = self.client.get(&path).await?.json()?;
        Ok(detail.journal.and_then(|journal| journal.steps.into_iter().next()))
    }
}

/// Describes a step, unless it is a request on its first attempt.
fn format_step(step: &api::Step) -> Option<String> {
    let target = &step.target;
    let path = step.path.as_deref().unwrap_or_default();
    let title = match step.kind {
        StepKind::Request if target.is_empty() => format!("{} {path}", display_or(&step.method, "")),
        StepKind::Request => format!("to {target}: {} {path}", display_or(&step.method, "")),
        StepKind::Wait if target == CALLBACK_SIGNAL => "wait for the callback".to_owned(),
        StepKind::Wait => format!("wait for {target} {path}"),
        kind => format!("{kind} {target} {path}"),
    };
    let result = match (step.status, format_ending(step), &step.waiting) {
        (_, Some(ending), _) => ending,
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
fn format_status(run: &api::Execution) -> Option<String> {
    let note = run.note.as_ref().map(|note| format!(": {note}")).unwrap_or_default();
    let failure = run.failure.as_ref().map(ToString::to_string).unwrap_or_default();
    Some(match run.status {
        RunStatus::Succeeded => match (&run.result, run.result_bytes) {
            // The flow has handed over to a new execution with an empty journal, so there is no result yet.
            _ if run.continued_as.is_some() => format!("continued as a new execution{note}"),
            (Some(result), _) => format!("succeeded{note}\nresult: {}", format_body(result.to_string().as_bytes())),
            (None, 0) => format!("succeeded{note}"),
            (None, bytes) => format!("succeeded{note}\nresult: {bytes} bytes; see `forebay run show {}`", run.id),
        },
        RunStatus::Ignored => format!("ignored{note}"),
        RunStatus::Failed => format!("failed: {failure}"),
        // Without a failure of its own, the run waits for a request whose step has been printed with its error.
        RunStatus::Retrying => format!("retrying: {}", run.failure.as_ref()?),
        RunStatus::Cancelling => run.status.to_string(),
        RunStatus::Cancelled => {
            format_refusals(run).map_or("cancelled".to_owned(), |text| format!("cancelled; {text}"))
        }
        RunStatus::Queued if run.queued_for == Some(api::QueueReason::EarlierRun) => {
            "queued behind an earlier run of its source".to_owned()
        }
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
