//! Watches the simulated host, and checks after every poll of a task that it keeps its concurrency limits, and that it
//! has acknowledged or sent nothing whose cause is not yet on the disk.
//!
//! It sees the host as a `tracing` subscriber and as a reader of its database. The host opens a span wherever it uses a
//! limited resource, so no check relies on a limiter's own counters.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use super::database::{Database, Durable};
use super::disk::DISK;
use super::faults::TARGETS;
use super::limits::{self, Usage};
use super::machine::{Machine, WRITER, current_task};
use super::probes::{FORBIDDEN, RARE};
use super::scenario::Limits;
use crate::driver::Driver;
use crate::history::{Entry, FamilyRequest, Receipt};

const SPANS: [&str; 3] = ["webhook", "guest", "attempt"];

/// The tasks that call a guest for something other than a run: for a batch read, and to check a replay or a drain.
const OTHER_GUEST_CALLERS: [&str; 4] = ["executor gathering", "executor reads", "generation loader", "rehearsal"];

pub(super) struct Monitor {
    machine: &'static Machine,
    driver: Arc<Driver>,
    limits: Limits,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The position in the history up to which it has been checked.
    position: usize,
    database: Database,
    durable: Durable,
    /// The open spans.
    usages: BTreeMap<u64, Usage>,
    last_span: u64,
    probes: BTreeMap<&'static str, usize>,
    sightings: BTreeMap<&'static str, usize>,
    /// The attempts that have begun, less those that have arrived.
    attempts_under_way: usize,
}

impl Monitor {
    pub(super) fn new(machine: &'static Machine, driver: Arc<Driver>, limits: Limits) -> Arc<Self> {
        Arc::new(Self { machine, driver, limits, state: Mutex::default() })
    }

    /// Follows a host that is about to start on the directory `data`.
    pub(super) fn follow(&self, data: &Path) {
        self.state.lock().database = Database::at(data);
    }

    /// Forgets what was durable, because the database is being replaced by an older one.
    pub(super) fn rewind(&self) {
        self.state.lock().durable = Durable::default();
    }

    pub(super) fn with_database<T>(&self, read: impl FnOnce(&mut Database) -> T) -> T {
        read(&mut self.state.lock().database)
    }

    pub(super) fn report_malfunction(&self, description: String) {
        self.driver.history.record(Entry::Malfunction(description));
    }

    /// Returns how often each rare branch was reached.
    pub(super) fn probes(&self) -> BTreeMap<String, usize> {
        let state = self.state.lock();
        RARE.map(|probe| (probe.to_owned(), state.probes.get(probe).copied().unwrap_or(0))).into()
    }

    /// Returns how often it has seen each span that the checks rely on, and each task that the faults aim at.
    pub(super) fn sightings(&self) -> BTreeMap<String, usize> {
        let state = self.state.lock();
        let names = SPANS.into_iter().chain(TARGETS);
        names.map(|name| (name.to_owned(), state.sightings.get(name).copied().unwrap_or(0))).collect()
    }

    /// Checks what a poll of `task` has done. Returns `false` if the history now has a violation.
    pub(super) fn check(&self, task: &str) -> bool {
        let mut state = self.state.lock();
        if let Some(target) = TARGETS.into_iter().find(|target| task.starts_with(target)) {
            *state.sightings.entry(target).or_default() += 1;
        }
        if let Err(error) = self.check_database(task, &mut state) {
            self.report_malfunction(format!("failed to read the database: {error}"));
        }
        let history = &self.driver.history;
        if history.position() == state.position {
            return true;
        }
        while history.position() > state.position {
            let entry = history.since(state.position)[0].entry.clone();
            state.position += 1;
            // These would displace the events that explain a long wait.
            if matches!(entry, Entry::Waited {}) {
                continue;
            }
            let line = serde_json::to_string(&entry).expect("entries are serializable");
            self.machine.trace.record(self.machine.elapsed(), &line, "");
            if let Some(description) = self.premature(&entry, &mut state) {
                history.record(Entry::NotDurable(description));
            }
        }
        !self.driver.has_failed()
    }

    fn check_database(&self, task: &str, state: &mut State) -> sqlx::Result<()> {
        let mut disk = DISK.lock();
        // If the same poll has committed more after its sync, nothing relies on that sync, and another will follow.
        let is_newly_synced = std::mem::take(&mut disk.has_synced) && disk.is_synced();
        drop(disk);
        if is_newly_synced {
            state.database.add_to(&mut state.durable)?;
        }
        if let Some(budget) = self.limits.drain_budget
            && task == WRITER
            && let Some((pack, rows)) = state.database.most_processing_rows()?.filter(|(_, rows)| *rows > budget)
        {
            let description = format!("{rows} rows of {pack} are processing, with a drain budget of {budget}");
            self.driver.history.record(Entry::OverLimit(description));
        }
        Ok(())
    }

    /// Describes an acknowledgement or a request whose cause is not known to be durable.
    fn premature(&self, entry: &Entry, state: &mut State) -> Option<String> {
        let durable = &state.durable;
        match entry {
            Entry::Acknowledged(id) => {
                let row = self.driver.rows.lock()[id].clone();
                (!durable.rows.contains(&row)).then(|| format!("{id} was acknowledged before {row} was synced"))
            }
            Entry::Read { events } => {
                let event = events.iter().find(|event| !durable.claimed_events.contains(*event))?;
                Some(format!("a batch read for {event} arrived before its claim was synced"))
            }
            Entry::Received(Receipt { key, .. }) | Entry::FamilyRequest(FamilyRequest { key, .. })
                if state.attempts_under_way == 0 =>
            {
                Some(format!("{key} was sent outside the span `attempt`, which is where that is checked"))
            }
            Entry::Received(_) | Entry::FamilyRequest(_) => {
                state.attempts_under_way -= 1;
                None
            }
            _ => None,
        }
    }

    /// Checks a use of a resource that has just begun.
    fn begin(
        &self,
        state: &mut State,
        name: &'static str,
        mut fields: BTreeMap<&'static str, String>,
    ) -> Option<Usage> {
        let mut field = |name| fields.remove(name).unwrap_or_default();
        let tenant = field("tenant");
        *state.sightings.entry(name).or_default() += 1;
        match name {
            "webhook" => Some(Usage::Webhook { tenant }),
            "guest" if current_task().is_some_and(|task| OTHER_GUEST_CALLERS.contains(&&*task)) => None,
            "guest" => Some(Usage::Guest { tenant, pack: field("pack"), is_bulk: field("class") == "Bulk" }),
            "attempt" => {
                state.attempts_under_way += 1;
                let attempt = (field("message_id"), field("attempt").parse().expect("an attempt has a number"));
                if !state.durable.attempts.contains(&attempt) {
                    let (message, number) = attempt;
                    let description = format!("attempt {number} of {message} began before it was synced");
                    self.driver.history.record(Entry::NotDurable(description));
                }
                Some(Usage::Attempt { tenant, destination: field("destination") })
            }
            _ => None,
        }
    }
}

impl Subscriber for Monitor {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // The other spans are for logs and traces.
        metadata.target().starts_with("forebay") && (!metadata.is_span() || SPANS.contains(&metadata.name()))
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let mut fields = Fields::default();
        span.record(&mut fields);
        let mut state = self.state.lock();
        state.last_span += 1;
        let id = state.last_span;
        if let Some(usage) = self.begin(&mut state, span.metadata().name(), fields.0) {
            state.usages.insert(id, usage.clone());
            if let Err(description) = limits::check(&self.limits, &usage, state.usages.values()) {
                self.driver.history.record(Entry::OverLimit(description));
            }
        }
        Id::from_u64(id)
    }

    fn try_close(&self, span: Id) -> bool {
        self.state.lock().usages.remove(&span.into_u64());
        true
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let message = fields.0.remove("message").unwrap_or_default();
        let mut details = String::new();
        for (name, value) in fields.0 {
            write!(details, " {name}={value}").expect("a string accepts everything");
        }
        self.machine.trace.record(self.machine.elapsed(), &message, &details);
        if let Some(probe) = RARE.into_iter().find(|probe| message.starts_with(probe)) {
            *self.state.lock().probes.entry(probe).or_default() += 1;
        }
        if FORBIDDEN.iter().any(|forbidden| message.starts_with(forbidden)) {
            self.report_malfunction(format!("the host logged: {message}{details}"));
        }
    }

    fn record(&self, _span: &Id, _values: &Record<'_>) {}

    fn record_follows_from(&self, _span: &Id, _follows: &Id) {}

    fn enter(&self, _span: &Id) {}

    fn exit(&self, _span: &Id) {}
}

/// The fields of a span or an event, as text.
#[derive(Default)]
struct Fields(BTreeMap<&'static str, String>);

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name(), value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.insert(field.name(), format!("{value:?}"));
    }
}
