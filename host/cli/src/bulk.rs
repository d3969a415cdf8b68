//! The bulk forms of `forebay run replay`, `cancel` and `resolve`, and of `message redrive`, `cancel` and `resolve`,
//! which act on everything that matches some filters. A replay here is an operator's: it executes a finished run again.
//!
//! An operation runs its search to the end, sorts the matches into the order in which they were first queued, and
//! submits them to the admin API in batches. The selection is fixed before the first change, so work that fails again
//! is not picked up twice.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal, Write};

use clap::Args;
use forebay_api as api;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::message::{MessageKind, MessageState, Resolution};
use forebay_store::PAGE_ROWS_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::{ApiResponse, Client, HostArguments, Query};
use super::conflict::format_conflict;
use super::exit::CliError;
use super::output::{print_as, sanitize, with_flags_only};
use super::search::{self, MessageFilter, RunFilter, RunSearch, RunSelection};
use crate::output::plural;

/// Maximum number of selected items, each of which takes about 80 bytes of memory.
const TARGETS_MAX: usize = 5_000_000;

#[derive(Debug, Clone, Copy, Args)]
pub(super) struct ReplayOptions {
    /// Run on this generation instead of the active one
    #[arg(long, value_name = "N")]
    generation: Option<u32>,
    /// Send every step again, instead of reusing those that the failed run completed
    #[arg(long)]
    from_start: bool,
    /// Reuse only the steps before the one with this number, and send the others again
    #[arg(long, value_name = "N", conflicts_with = "from_start")]
    from_step: Option<u32>,
    /// Replay even if that repeats an effect, or overwrites what a later run has written
    #[arg(long)]
    allow_repeats: bool,
    /// Keep the recorded result of a request whose headers, query, body or API version have changed
    #[arg(long)]
    same_writes: bool,
    /// Also replay the runs whose chain or ancestor was cancelled
    #[arg(long)]
    include_cancelled: bool,
}

impl ReplayOptions {
    /// Returns the request that creates the replays.
    pub(super) fn query(self) -> Query {
        let query = Query::new("/api/v1/runs/replay").param("generation", self.generation);
        query
            .param("from_start", self.from_start.then_some(true))
            .param("from_step", self.from_step)
            .param("allow_repeats", self.allow_repeats.then_some(true))
            .param("same_writes", self.same_writes.then_some(true))
            .param("include_cancelled", self.include_cancelled.then_some(true))
    }

    /// Asks the host what would become of the replays.
    ///
    /// Every replay is checked like this first. The host would otherwise accept a replay that could repeat a write.
    /// That replay would fail later, with an error that cannot show the requests that differ.
    pub(super) async fn forecast(self, client: &Client, ids: Vec<String>) -> Result<api::Replays, CliError> {
        client.post_json(self.query().param("dry_run", Some(true)).as_str(), &api::Batch { ids }).await?.json()
    }
}

/// Applies a batch operation to a single ID, and fails if that is skipped.
pub(super) async fn apply_one(client: &Client, path: &str, id: impl ToString) -> Result<ApiResponse, CliError> {
    let response = client.post_json(path, &api::Batch { ids: vec![id.to_string()] }).await?;
    check_skipped(response.json()?).map(|()| response)
}

/// Fails if the only ID of a batch was skipped.
pub(super) fn check_skipped(mut result: api::BatchResult) -> Result<(), CliError> {
    match result.skipped.pop().map(|skipped| skipped.error) {
        None => Ok(()),
        Some(error) if error.code == "not_found" => Err(CliError::NotFound(error.message)),
        Some(error) => Err(CliError::Conflict(with_flags_only(&error.message))),
    }
}

/// A bulk operation against one host.
pub(super) struct Bulk {
    client: Client,
    json: bool,
    dry_run: bool,
    /// The decision that accompanies each batch, if the operation resolves.
    resolution: Option<Resolution>,
}

/// The body of a request that applies an operation.
#[derive(Serialize)]
struct Submission {
    ids: Vec<String>,
    #[serde(rename = "as", skip_serializing_if = "Option::is_none")]
    resolution: Option<Resolution>,
}

/// A selected item.
#[derive(Clone)]
struct Target {
    /// The API's sort key, which gives the order in which the items were first queued.
    position: u64,
    id: String,
}

/// A run or an event that a [`RunSelection`] has matched. Filters on an event's type or key need a search of events.
struct Match {
    position: u64,
    /// The latest execution of the run, or the matching ones of the event.
    executions: Vec<WorkItemId>,
    has_ended: bool,
    /// Whether it is behind an earlier run in one of its ordering lanes.
    is_blocked: bool,
}

impl From<api::ListedRun> for Match {
    fn from(api::ListedRun { run, position, .. }: api::ListedRun) -> Self {
        Self {
            position,
            executions: vec![run.execution_id],
            has_ended: run.status.is_terminal(),
            is_blocked: run.waiting.is_some_and(|waiting| waiting.reason == api::WaitReason::EarlierRun),
        }
    }
}

impl From<api::EventSummary> for Match {
    fn from(event: api::EventSummary) -> Self {
        Self {
            position: event.position,
            has_ended: event.finished_at.is_some(),
            is_blocked: event.queued_for == Some(api::QueueReason::EarlierRun),
            executions: event.run_ids,
        }
    }
}

/// The result, as printed by `--json`.
#[derive(Default, Serialize)]
struct Report {
    dry_run: bool,
    matched: usize,
    applied: usize,
    /// Number of skipped items by error code.
    skipped: BTreeMap<String, usize>,
    /// The items that were skipped because they belong to a cancelled run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    left_out: Vec<api::Skipped>,
    /// The steps of the first replays that were skipped because they could repeat a write.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    conflicts: Vec<api::StepConflict>,
    /// Number of replays whose flows the host could not run beforehand.
    #[serde(skip_serializing_if = "Option::is_none")]
    unchecked: Option<usize>,
}

impl Report {
    fn skip(&mut self, skipped: Vec<api::Skipped>) {
        for item in skipped {
            let count = self.skipped.entry(item.error.code.clone()).or_default();
            if item.error.code == "run_cancelled" {
                self.left_out.push(item);
            } else if *count == 0 {
                // Show one example of each other error.
                note(&sanitize(&format!("skipped {}: {}", item.id, with_flags_only(&item.error.message))));
            }
            *count += 1;
        }
    }
}

impl Bulk {
    pub(super) fn new(host: &HostArguments, dry_run: bool) -> Result<Self, CliError> {
        Ok(Self { client: Client::for_packs(host)?, json: host.json, dry_run, resolution: None })
    }

    /// Replays the matching runs.
    ///
    /// `resume` is the newest execution that an earlier invocation selected. IDs sort by creation time, so ignoring later ones
    /// excludes the replays that it created, including those whose confirmation it never received.
    pub(super) async fn replay(
        &self,
        mut selection: RunSelection,
        options: ReplayOptions,
        resume: Option<WorkItemId>,
    ) -> Result<(), CliError> {
        if !selection.runs.status.get_or_insert(api::RunStatus::Failed).is_terminal() {
            return Err(CliError::Usage("--status must be that of a run that has ended".to_owned()));
        }
        if options.generation.is_some() && selection.runs.pack.is_none() {
            return Err(CliError::Usage("generations are numbered per pack: add --pack".to_owned()));
        }
        let mut targets = self.select_runs(selection, replay_targets).await?;
        if let Some(newest) = resume.map(|id| id.to_string()) {
            targets.retain(|target| target.id <= newest);
        }
        if !self.dry_run
            && let Some(newest) = targets.iter().map(|target| &target.id).max()
        {
            note(&format!("if this command fails or is interrupted, repeat it with --resume {newest}"));
        }
        let mut report = Report { dry_run: self.dry_run, matched: targets.len(), ..Report::default() };
        // Only the runs that pass the host's check are submitted. See `ReplayOptions::forecast`.
        let mut cleared = Vec::new();
        for (index, batch) in targets.chunks(api::BATCH_IDS_MAX).enumerate() {
            progress(&format!("{} of {} checked", index * api::BATCH_IDS_MAX, targets.len()));
            let ids = Vec::from_iter(batch.iter().map(|target| target.id.clone()));
            let api::Replays { result, replays, conflicts, unchecked } = options.forecast(&self.client, ids).await?;
            // `replays` are those that exist already. A successful run still matches after its replay, because that
            // replay is a run of its own, so it is not counted again.
            report.matched -= replays.len();
            let mut excluded = BTreeSet::from_iter(replays.iter().map(|replay| replay.replay_of.to_string()));
            excluded.extend(result.skipped.iter().map(|skipped| skipped.id.clone()));
            cleared.extend(batch.iter().filter(|target| !excluded.contains(&target.id)).cloned());
            report.skip(result.skipped);
            report.conflicts.extend(conflicts);
            report.conflicts.truncate(api::REPORTED_CONFLICTS_MAX);
            if unchecked > 0 {
                *report.unchecked.get_or_insert(0) += unchecked;
            }
        }
        self.submit(options.query().as_str(), &cleared, report, "runs", "replayed").await
    }

    /// Redrives the matching failed messages.
    pub(super) async fn redrive(&self, mut filter: MessageFilter, operation: &Query) -> Result<(), CliError> {
        if *filter.state.get_or_insert(MessageState::Dead) != MessageState::Dead {
            return Err(CliError::Usage("--state must be failed for this command".to_owned()));
        }
        let mut targets = self.select_messages(filter, |message| [message_target(&message)]).await?;
        let mut report = Report { dry_run: self.dry_run, matched: targets.len(), ..Report::default() };
        if self.dry_run {
            // Only the host knows which messages it would skip, so a dry run asks it without changing anything.
            let forecast = operation.clone().param("dry_run", Some(true));
            for batch in std::mem::take(&mut targets).chunks(api::BATCH_IDS_MAX) {
                let ids = batch.iter().map(|target| target.id.clone()).collect();
                let response = self.client.post_json(forecast.as_str(), &api::Batch { ids }).await?;
                let api::BatchResult { skipped, .. } = response.json()?;
                targets.extend(batch.iter().filter(|target| skipped.iter().all(|item| item.id != target.id)).cloned());
                report.skip(skipped);
            }
        }
        self.submit(operation.as_str(), &targets, report, "messages", "redriven").await
    }

    /// Cancels the matching unfinished messages. It is too late for those that are in flight or uncertain. They are
    /// reported as skipped, and a dry run does not count them.
    pub(super) async fn cancel(&self, filter: MessageFilter) -> Result<(), CliError> {
        if !matches!(filter.state, None | Some(MessageState::Scheduled | MessageState::RetryWait)) {
            return Err(CliError::Usage("--state must be scheduled or retrying for this command".to_owned()));
        }
        // A run's sleep or timeout is stored as a message too. Cancelling that would leave the run waiting.
        if filter.kind == Some(MessageKind::Timer) {
            return Err(CliError::Usage(
                "the timer of a step cannot be cancelled: use `forebay run cancel`".to_owned(),
            ));
        }
        // The states are filtered here, because one search per state would miss a message that changes state in
        // between.
        let targets = self.select_messages(filter, |message| cancel_target(&message, self.dry_run)).await?;
        self.apply("/api/v1/messages/cancel", &targets, "messages", "cancelled").await
    }

    /// Resolves the matching uncertain messages.
    pub(super) async fn resolve_messages(
        mut self,
        mut filter: MessageFilter,
        resolution: Resolution,
    ) -> Result<(), CliError> {
        if *filter.state.get_or_insert(MessageState::Uncertain) != MessageState::Uncertain {
            return Err(CliError::Usage("--state must be uncertain for this command".to_owned()));
        }
        self.resolution = Some(resolution);
        let targets = self.select_messages(filter, |message| [message_target(&message)]).await?;
        self.apply("/api/v1/messages/resolve", &targets, "messages", "resolved").await
    }

    /// Resolves the held steps of the matching runs.
    pub(super) async fn resolve_runs(mut self, mut filter: RunFilter, resolution: Resolution) -> Result<(), CliError> {
        // Every run with a held step is stuck, and that filter has an index.
        filter.stuck = true;
        self.resolution = Some(resolution);
        let if_held = |api::ListedRun { run, position, .. }: api::ListedRun| {
            let is_held = run.waiting.is_some_and(|waiting| waiting.reason == api::WaitReason::Uncertain);
            is_held.then(|| Target { position, id: run.id.to_string() })
        };
        let targets = self.select(filter.into_query(), None, if_held).await?;
        self.apply("/api/v1/runs/resolve", &targets, "runs", "resolved").await
    }

    /// Cancels the matching runs, with their descendants.
    pub(super) async fn cancel_runs(&self, selection: RunSelection, operation: &Query) -> Result<(), CliError> {
        if selection.runs.status.is_some_and(api::RunStatus::is_terminal) {
            return Err(CliError::Usage("--status must be that of a run that has not ended".to_owned()));
        }
        let mut ended = Vec::new();
        let targets = self.select_runs(selection, |found| split_for_cancel(found, &mut ended)).await?;
        let result = self.apply(operation.as_str(), &targets, "runs", "cancelled").await;
        // Unless the cancellation is forced, a flow may execute again to undo (compensate) what it has done.
        if !self.dry_run && !targets.is_empty() {
            note(
                "a run that is `cancelling` may still compensate or succeed: see `forebay run list --status cancelling`",
            );
        }
        // A conflict only means that some runs were skipped.
        if matches!(result, Ok(()) | Err(CliError::Conflict(_))) && !ended.is_empty() {
            self.cancel_families(&ended, operation).await?;
        }
        result
    }

    /// Cancels the successors and descendants of runs that have ended. Most have none, so skipping them is no error.
    async fn cancel_families(&self, ended: &[WorkItemId], operation: &Query) -> Result<(), CliError> {
        let mut report = Report::default();
        if !self.dry_run {
            for (index, batch) in ended.chunks(api::BATCH_IDS_MAX).enumerate() {
                progress(&format!("{} of {} ended runs checked", index * api::BATCH_IDS_MAX, ended.len()));
                let batch = api::Batch { ids: batch.iter().map(ToString::to_string).collect() };
                let mut result: api::BatchResult = self.client.post_json(operation.as_str(), &batch).await?.json()?;
                result.skipped.retain(|item| !matches!(item.error.code.as_str(), "already_ended" | "not_found"));
                report.skip(result.skipped);
            }
        }
        let verb = if self.dry_run { "would be" } else { "are" };
        let refused: usize = report.skipped.values().sum();
        let runs = plural(ended.len() - refused, "ended run");
        note(&format!("any unfinished successors and descendants of {runs} {verb} cancelled too"));
        if refused == 0 {
            Ok(())
        } else {
            Err(CliError::Conflict(format!("skipped: {}", plural(refused, "ended run"))))
        }
    }

    async fn select_runs<I: IntoIterator<Item = Target>>(
        &self,
        selection: RunSelection,
        mut to_targets: impl FnMut(Match) -> I,
    ) -> Result<Vec<Target>, CliError> {
        self.check_key(selection.missing_for_key())?;
        let place: Option<fn(&api::EventSummary) -> String> =
            if selection.key.is_some() { Some(event_place) } else { None };
        match selection.into_search() {
            RunSearch::Runs(query) => self.select(query, None, |run: api::ListedRun| to_targets(run.into())).await,
            RunSearch::Events(query) => {
                self.select(query, place, |event: api::EventSummary| to_targets(event.into())).await
            }
        }
    }

    async fn select_messages<I: IntoIterator<Item = Target>>(
        &self,
        filter: MessageFilter,
        to_targets: impl FnMut(api::MessageSummary) -> I,
    ) -> Result<Vec<Target>, CliError> {
        self.check_key(filter.missing_for_key())?;
        let place: Option<fn(&api::MessageSummary) -> String> =
            if filter.key.is_some() { Some(message_place) } else { None };
        self.select(filter.into_query(), place, to_targets).await
    }

    /// Refuses to change anything by a key alone, because the same key, such as `42`, can identify an order in one flow
    /// and a customer in another. `missing` names the options that would make it unambiguous.
    fn check_key(&self, missing: Option<&str>) -> Result<(), CliError> {
        match missing {
            Some(options) if !self.dry_run => Err(CliError::Usage(format!(
                "the same key can stand for unrelated things: add {options}, or --dry-run to see where it matches"
            ))),
            _ => Ok(()),
        }
    }

    /// Lists where a key has matched in a dry run. Otherwise, fails unless that is in only one tenant and pack.
    fn check_places(&self, places: &BTreeMap<String, usize>) -> Result<(), CliError> {
        if !self.dry_run && places.len() <= 1 {
            return Ok(());
        }
        for (place, count) in places {
            note(&format!("{count} with {place}"));
        }
        if self.dry_run {
            return Ok(());
        }
        Err(CliError::Usage("the key matches in several places: add the options of one".to_owned()))
    }

    /// Returns all matches of a search, in the order in which they were first queued. For a search by key, `place`
    /// tells where a match is.
    async fn select<T: DeserializeOwned, I: IntoIterator<Item = Target>>(
        &self,
        query: Query,
        place: Option<fn(&T) -> String>,
        mut to_targets: impl FnMut(T) -> I,
    ) -> Result<Vec<Target>, CliError> {
        let mut targets = Vec::new();
        let mut places = BTreeMap::<String, usize>::new();
        let mut after = None;
        loop {
            let page = search::page(&self.client, &query, after, PAGE_ROWS_MAX as usize).await?;
            if let Some(place) = place {
                for item in &page.items {
                    *places.entry(place(item)).or_default() += 1;
                }
            }
            targets.extend(page.items.into_iter().flat_map(&mut to_targets));
            if targets.len() > TARGETS_MAX {
                return Err(CliError::Usage(format!(
                    "more than {TARGETS_MAX} matches: start with the oldest, using --until"
                )));
            }
            after = page.next;
            if after.is_none() {
                self.check_places(&places)?;
                // The list is newest first. After reversing it, the stable sort puts the older of two equal positions
                // first.
                targets.reverse();
                targets.sort_by_key(|target| target.position);
                return Ok(targets);
            }
            progress(&format!("searching: {} found", targets.len()));
        }
    }

    async fn apply(&self, path: &str, targets: &[Target], noun: &str, verb: &str) -> Result<(), CliError> {
        let report = Report { dry_run: self.dry_run, matched: targets.len(), ..Report::default() };
        self.submit(path, targets, report, noun, verb).await
    }

    /// Applies an operation to `targets`, which are the matches that `report` does not count as skipped yet.
    async fn submit(
        &self,
        path: &str,
        targets: &[Target],
        mut report: Report,
        noun: &str,
        verb: &str,
    ) -> Result<(), CliError> {
        let matched = report.matched;
        if !self.dry_run {
            for batch in targets.chunks(api::BATCH_IDS_MAX) {
                progress(&format!("{} of {matched} {verb}", report.applied));
                let ids = batch.iter().map(|target| target.id.clone()).collect();
                let batch = Submission { ids, resolution: self.resolution };
                let response = self.client.post_json(path, &batch).await.inspect_err(|_| {
                    note(&format!("stopped after {} of {matched}", report.applied));
                })?;
                let result: api::BatchResult = response.json()?;
                report.applied += result.applied;
                report.skip(result.skipped);
            }
        }
        let counts = Vec::from_iter(report.skipped.iter().map(|(code, count)| format!("{count} {code}"))).join(", ");
        let mut text: String = report.conflicts.iter().map(|conflict| format_conflict(conflict) + "\n").collect();
        for api::Skipped { id, error } in &report.left_out {
            text += &(sanitize(&format!("left out {id}: {}", with_flags_only(&error.message))) + "\n");
        }
        text += &match (self.dry_run, counts.is_empty()) {
            (true, true) => format!("{matched} {noun} would be {verb}\n"),
            (true, false) => format!("{} of {matched} {noun} would be {verb}; skipped: {counts}\n", targets.len()),
            (false, _) => format!("{} of {matched} {noun} {verb}\n", report.applied),
        };
        if let Some(unchecked) = report.unchecked {
            text += &format!("{unchecked} could not be checked beforehand, and will stop rather than repeat a write\n");
        }
        print_as(self.json, &report, &text)?;
        if self.dry_run || counts.is_empty() { Ok(()) } else { Err(CliError::Conflict(format!("skipped: {counts}"))) }
    }
}

/// Returns the executions of a match, newest first like the list that they come from.
fn replay_targets(Match { position, mut executions, .. }: Match) -> impl Iterator<Item = Target> {
    executions.sort_unstable_by(|a, b| b.cmp(a));
    executions.into_iter().map(move |id| Target { position, id: id.to_string() })
}

/// Selects a message if a bulk cancellation applies to it. A dry run counts only those that are sure to be cancelled.
fn cancel_target(message: &api::MessageSummary, dry_run: bool) -> Option<Target> {
    let is_selected = if dry_run { message.state.is_pending() } else { !message.state.is_terminal() };
    (is_selected && message.kind != MessageKind::Timer).then(|| message_target(message))
}

/// Returns the executions of a match to cancel. If its run has ended, they go into `ended` instead.
fn split_for_cancel(found: Match, ended: &mut Vec<WorkItemId>) -> Vec<Target> {
    let Match { position, executions, has_ended, is_blocked } = found;
    // A run that has ended may still have unfinished children or a successor. That is possible even if it shows no
    // steps, because retention deletes those early.
    if has_ended {
        ended.extend(executions);
        return Vec::new();
    }
    // Blocked runs go first. They would otherwise start as soon as the heads of their ordering lanes are cancelled.
    let position = if is_blocked { 0 } else { position };
    executions.into_iter().map(|id| Target { position, id: id.to_string() }).collect()
}

/// Returns the options that narrow a search by key to where `event` is.
fn event_place(event: &api::EventSummary) -> String {
    format!("--tenant {} --pack {} --flow {}", event.tenant, event.pack, event.route)
}

/// Returns the options that narrow a search by key to where `message` is.
fn message_place(message: &api::MessageSummary) -> String {
    format!("--tenant {} --destination {}", message.tenant, message.destination)
}

fn message_target(message: &api::MessageSummary) -> Target {
    Target { position: message.position, id: message.id.to_string() }
}

/// Prints a line on standard error. A failure to do so must not stop the operation.
pub(super) fn note(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Like [`note`], but on a terminal the next line overwrites this one.
pub(super) fn progress(text: &str) {
    let end = if io::stderr().is_terminal() { "\x1b[K\r" } else { "\n" };
    let _ = write!(io::stderr(), "{text}{end}");
}
