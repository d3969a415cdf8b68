//! The simulated host on which a pack's unit tests run its flows, through the `TestHost` of either SDK.
//!
//! A client sends a `Request` with commands, and receives a `report` of all that its flows have done. Both are JSON. The
//! commands play entries as a fixture does, so the built pack runs under the executor's and the publisher's own code.
//! The Rust SDK talks to a child process in lines, and the TypeScript SDK uses steps from within its `sandbox`.

mod report;
pub mod sandbox;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Slot;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use forebay_api::fixture::{Entry, Response, Scenario};
use forebay_core::model::connection::StorageScope;
use forebay_core::model::names::{ConnectionName, CredentialName};
use forebay_core::model::time::Timestamp;
use forebay_core::model::url;
use forebay_store::CancelMode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::fixture::EntryKind;
use crate::fixture::scenario::{FIRINGS_MAX, LoadedPack, Player};
use crate::memory_host::{Fired, MemoryHost, RunIndex};

/// The hosts of a pack's unit tests. Each has its own clock, runs and records.
pub struct TestHosts<'a> {
    pack: &'a LoadedPack,
    hosts: BTreeMap<u64, TestHost<'a>>,
}

#[derive(Deserialize)]
struct Request {
    /// A number of the client's choice. Its first use creates the host.
    host: u64,
    /// `None` deletes the host.
    commands: Option<Vec<Command>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Command {
    Setting {
        name: String,
        value: String,
    },
    Connections {
        app: CredentialName,
        names: Vec<ConnectionName>,
    },
    Record {
        key: String,
        json: String,
        connection: Option<String>,
    },
    Respond {
        to: String,
        response: Box<Response>,
    },
    /// Carries out an action after this many milliseconds.
    After(u64, Action),
    /// Lets this many milliseconds pass.
    Advance(u64),
    /// Lets time pass until these runs and their successors have ended.
    Finish(Vec<RunIndex>),
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Action {
    Play(Box<Entry>),
    Cancel { run: RunIndex, force: bool },
}

struct TestHost<'a> {
    player: Player<'a>,
    /// The actions that lie ahead, in the order in which they were given.
    planned: Vec<(Timestamp, Action)>,
    /// The runs that the entries of the current request have created.
    submitted: Range<RunIndex>,
}

impl<'a> TestHosts<'a> {
    /// Creates an empty set of hosts for `pack`.
    pub fn new(pack: &'a LoadedPack) -> Self {
        Self { pack, hosts: BTreeMap::new() }
    }

    /// Carries out a request. Returns one line of JSON, with either the report or an `error` that is the test's fault.
    pub async fn answer(&mut self, request: &[u8]) -> String {
        self.try_answer(request).await.unwrap_or_else(|error| json!({ "error": format!("{error:#}") })).to_string()
    }

    async fn try_answer(&mut self, request: &[u8]) -> anyhow::Result<Value> {
        let Request { host, commands } = serde_json::from_slice(request)?;
        let Some(commands) = commands else {
            self.hosts.remove(&host);
            return Ok(Value::Null);
        };
        let host = match self.hosts.entry(host) {
            Slot::Occupied(slot) => slot.into_mut(),
            Slot::Vacant(slot) => {
                let player = Player::new(self.pack, &Scenario::default())?;
                slot.insert(TestHost { player, planned: Vec::new(), submitted: 0..0 })
            }
        };
        host.submitted = 0..0;
        let mut result = Ok(());
        for command in commands {
            result = host.apply(command).await;
            if result.is_err() {
                break;
            }
        }
        // All hosts share the engine's few instances, so none may keep a waiting guest in memory between requests.
        host.player.host.evict_all();
        result?;
        // Each run that ends is executed again with the recorded outcomes of its steps. A different result means that
        // its flow is not deterministic, which fails the test even if it asserts nothing about that.
        if let Some(difference) = host.player.host.runs.iter().find_map(|run| run.replay_difference.as_ref()) {
            bail!("{difference}");
        }
        Ok(report::report(&host.player.host, host.submitted.clone()))
    }
}

impl TestHost<'_> {
    async fn apply(&mut self, command: Command) -> anyhow::Result<()> {
        let manifest = self.player.manifest;
        let host = &mut self.player.host;
        let now = host.now;
        match command {
            Command::Setting { name, value } => {
                ensure!(manifest.settings.contains_key(&name), "pack.toml has no `{name}` in `[settings]`");
                Arc::make_mut(&mut host.settings).insert(name, value);
            }
            Command::Connections { app, names } => host.stubs.connections.lock().set(app, &names)?,
            Command::Record { key, json, connection } => {
                let owner = connection.map(|selector| host.stubs.connections.lock().select(&selector)).transpose()?;
                let scope = owner.map_or(StorageScope::Tenant, |owner| StorageScope::Connection(owner.connection));
                host.put_record(scope, key, json.into());
            }
            Command::Respond { to, response } => {
                let is_known = url::is_absolute(&to)
                    || manifest.destination_names().any(|name| name.as_str() == to)
                    || manifest.readers.iter().any(|reader| reader.name.as_str() == to)
                    || manifest.all_flows().any(|flow| to.strip_prefix("flow:") == Some(flow.as_str()));
                ensure!(is_known, "`{to}` is neither a URL nor a destination, reader or flow of pack.toml");
                host.stubs.push(&to, &[*response])?;
            }
            Command::After(millis, action) => {
                self.planned.push((now + Duration::from_millis(millis), action));
                // No time passes, but an action without a delay is carried out at once.
                self.advance(now).await?;
            }
            Command::Advance(millis) => self.advance(now + Duration::from_millis(millis)).await?,
            Command::Finish(runs) => {
                for run in runs {
                    self.finish(run).await?;
                }
            }
        }
        Ok(())
    }

    async fn advance(&mut self, until: Timestamp) -> anyhow::Result<()> {
        let mut timers = 0;
        while self.process_next(until, &mut timers).await? {}
        self.player.host.now = self.player.host.now.max(until);
        Ok(())
    }

    /// Lets time pass until a run and its successors have ended. Fails if they never would.
    async fn finish(&mut self, mut index: RunIndex) -> anyhow::Result<()> {
        ensure!(index < self.player.host.run_count(), "there is no run {index}");
        let mut timers = 0;
        loop {
            let host = &self.player.host;
            while let Some(successor) = host.runs[index].family.successor {
                index = successor;
            }
            if host.runs[index].has_ended() {
                return Ok(());
            }
            let Some(due_at) = host.next_due().into_iter().chain(self.next_action().map(|(at, _)| at)).min() else {
                match host.unstubbed_request().and_then(|operation| Some((operation.target(), operation.request()?))) {
                    Some((to, request)) => {
                        bail!(
                            "`{} {}` to `{to}` has no response left; each retry needs one too{}",
                            request.method,
                            request.path,
                            host.database_hint()
                        )
                    }
                    None => bail!("the run cannot end: {}", host.runs[index].describe_wait()),
                }
            };
            self.process_next(due_at, &mut timers).await?;
        }
    }

    /// Carries out the next step, timer or planned action that is due by `until`, and returns whether there was one.
    /// `timers` counts the named timers that have fired, to stop a flow that sets them without end.
    async fn process_next(&mut self, until: Timestamp, timers: &mut usize) -> anyhow::Result<bool> {
        let action = self.next_action().filter(|(at, _)| *at <= until);
        let host = &mut self.player.host;
        // Steps and timers that are due by the next action go before it.
        match (host.fire_next(action.map_or(until, |(at, _)| at)).await, action) {
            (Some(Fired::Step), _) => {}
            (Some(Fired::Timer), _) => *timers += 1,
            (None, Some((at, index))) => {
                host.now = host.now.max(at);
                let (_, action) = self.planned.remove(index);
                self.act(action).await?;
            }
            (None, None) => return Ok(false),
        }
        ensure!(*timers <= FIRINGS_MAX, "more than {FIRINGS_MAX} timers are due");
        let successors_max = MemoryHost::SUCCESSORS_MAX;
        ensure!(
            !self.player.host.is_endless(),
            "runs have had more than {successors_max} successors: cancel the chain"
        );
        Ok(true)
    }

    /// Returns the time and the index of the next action. A request to a callback URL waits until that exists.
    fn next_action(&self) -> Option<(Timestamp, usize)> {
        let callbacks = self.player.host.callbacks().len();
        let mut next: Option<(Timestamp, usize)> = None;
        for (index, (at, action)) in self.planned.iter().enumerate() {
            let is_possible = match action {
                Action::Play(entry) => entry.callback.is_none_or(|number| number <= callbacks),
                Action::Cancel { .. } => true,
            };
            if is_possible && next.is_none_or(|(earliest, _)| *at < earliest) {
                next = Some((*at, index));
            }
        }
        next
    }

    async fn act(&mut self, action: Action) -> anyhow::Result<()> {
        match action {
            Action::Play(mut entry) => {
                // A webhook may omit its route if the pack has only one. Routes that turn webhooks into signals do not
                // count, because tests send their signals directly.
                let routes = Vec::from_iter(self.player.manifest.routes.iter().filter(|route| route.signal.is_none()));
                if let (EntryKind::Webhook, [only]) = (EntryKind::of(&entry)?, &routes[..]) {
                    entry.route.get_or_insert_with(|| only.path.to_string());
                }
                let submitted = self.player.play(&entry).await?.submitted;
                if !submitted.is_empty() {
                    self.submitted = submitted;
                }
            }
            Action::Cancel { run, force } => {
                let host = &mut self.player.host;
                ensure!(run < host.run_count(), "there is no run to cancel");
                host.cancel(run, if force { CancelMode::Force } else { CancelMode::Compensate });
                host.settle().await;
            }
        }
        Ok(())
    }
}
