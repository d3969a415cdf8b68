//! Sends a fixture to the dev host and reports the outcome.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use forebay_api as api;
use forebay_core::model::pack::Manifest;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env::{self, Env};
use forebay_wasm::PackFile;

use super::sign;
use crate::client::{Client, http_client};
use crate::exit::CliError;
use crate::fixture::{self, Fixture, FixtureFile, scenario};

/// Maximum time to wait for an event's outcome.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(30);
/// Maximum number of body characters to print.
const BODY_CHARS_MAX: usize = 400;

/// Sends fixtures to a host.
#[derive(Clone)]
pub(super) struct FixtureSender {
    pub(super) intake: SocketAddr,
    pub(super) client: Arc<Client>,
    pub(super) secrets: PathBuf,
    /// The host's public URL, for signatures that cover it.
    pub(super) public_url: Option<String>,
    pub(super) tenant: String,
    /// Whether fixtures may be simulated instead of sent. False with `--config`.
    pub(super) may_simulate: bool,
    pub(super) env: Env,
}

impl FixtureSender {
    /// Runs a fixture of the pack that was built from `dir` into `built`, and returns a report.
    pub(super) async fn send(
        &self,
        dir: &Path,
        built: &Path,
        name: &str,
        manifest: &Manifest,
    ) -> anyhow::Result<String> {
        let file = fixture::read(&dir.join(fixture::DIR), name)?;
        if self.may_simulate && needs_simulation(&file, manifest)? {
            let flow = scenario::load(PackFile::parse(&std::fs::read(built)?)?, &built.with_extension("cache")).await?;
            return Ok(format!("> {name}: simulated\n{}", scenario::play(&flow, &file).await?.text));
        }
        let mut text = String::new();
        for entry in &file.scenario.scenario {
            text += &match fixture::webhook(entry, manifest)? {
                Some(webhook) => self.send_webhook(name, webhook).await?,
                None => format!("> {name}: skipped an entry; with --config, only webhooks are sent\n"),
            };
        }
        Ok(text)
    }

    /// Signs and sends a webhook, and waits for its events to run.
    async fn send_webhook(&self, name: &str, mut fixture: Fixture<'_>) -> anyhow::Result<String> {
        let now = self.env.now();
        sign::refresh_dedup_key(&mut fixture, now)?;
        let path = format!("/in/{}/{}", self.tenant, fixture.route.path);
        if let Some(secret) = fixture.route.verification.secret() {
            let uri = format!("{}{path}", self.public_url.as_deref().unwrap_or_default());
            sign::sign(&mut fixture, &uri, &self.secrets, &self.read_secret(secret.as_str())?, now)?;
        }
        let url = format!("http://{}{path}", self.intake);
        let response =
            http_client(&url.parse()?, None)?.post(url).headers(fixture.headers).body(fixture.body).send().await?;
        let status = response.status();
        let body = response.bytes().await?;
        let mut text = format!("> {name}: {status}\n");
        if !status.is_success() {
            text.push_str(&format!("  rejected: {}\n", format_body(&body)));
            return Ok(text);
        }
        for event in self.event_ids(&body).await? {
            text.push_str(&self.wait_for_outcome(&event).await?);
        }
        Ok(text)
    }

    fn read_secret(&self, name: &str) -> anyhow::Result<String> {
        let own = self.secrets.join(&self.tenant).join(name);
        let file = if own.exists() { own } else { self.secrets.join(name) };
        let text =
            std::fs::read_to_string(&file).with_context(|| format!("failed to read secret {}", file.display()))?;
        Ok(sign::first_secret(&text)?.to_owned())
    }

    /// Returns the event IDs in an intake response. Falls back to the newest event if the response has none.
    async fn event_ids(&self, body: &[u8]) -> anyhow::Result<Vec<String>> {
        if let Ok(receipt) = serde_json::from_slice::<serde_json::Value>(body)
            && let Some(events) = receipt["events"].as_array()
        {
            return Ok(events.iter().filter_map(|id| id.as_str().map(str::to_owned)).collect());
        }
        let newest: serde_json::Value = self.get_json("/api/v1/events?limit=1").await?;
        Ok(newest["items"][0]["id"].as_str().map(str::to_owned).into_iter().collect())
    }

    /// Waits for the event's first success or failure, and formats it with the emitted messages.
    async fn wait_for_outcome(&self, event: &str) -> anyhow::Result<String> {
        let deadline = self.env.clock.monotonic() + OUTCOME_TIMEOUT;
        loop {
            let detail: api::EventDetail = self.get_json(&format!("/api/v1/events/{event}")).await?;
            if let Some(item) = detail.runs.first()
                && (item.state.is_terminal()
                    || item.failure.is_some()
                    || item.steps.iter().any(|step| last_error(step).is_some()))
            {
                let mut text = format!("  {event} {}\n", format_outcome(item));
                text.extend(item.steps.iter().map(format_step));
                text.push_str(&crate::run::format_omitted_steps(item));
                if item.state == WorkState::Dead {
                    // Unblock the source for the next try. This is refused if the item blocks nothing.
                    let _ = self.client.post(&format!("/api/v1/runs/{}/skip", item.id)).await;
                }
                for message in detail.messages.iter().filter(|message| message.step.is_none()) {
                    let message: api::MessageDetail =
                        self.get_json(&format!("/api/v1/messages/{}", message.id)).await?;
                    text.push_str(&format_message(&message));
                }
                return Ok(text);
            }
            if self.env.clock.monotonic() > deadline {
                bail!(
                    "{event} did not finish within {} s: see `forebay event show {event}`",
                    OUTCOME_TIMEOUT.as_secs()
                );
            }
            env::sleep(POLL_INTERVAL).await;
        }
    }

    async fn get_json<T: serde::de::DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let to_anyhow = |error: CliError| anyhow::anyhow!("{}", error.message());
        self.client.get(path).await.map_err(to_anyhow)?.json().map_err(to_anyhow)
    }
}

/// Returns `true` if the fixture needs fresh state, a simulated clock or stubbed destinations to be repeatable.
fn needs_simulation(file: &FixtureFile, manifest: &Manifest) -> anyhow::Result<bool> {
    let entry = &file.scenario.scenario[0];
    Ok(!file.is_short_form
        || manifest.state.is_some()
        || entry.records.is_some()
        || entry.responses.is_some()
        || fixture::webhook(entry, manifest)?.is_none())
}

fn last_error(step: &api::Step) -> Option<&str> {
    step.waiting.as_ref()?.last_error.as_deref()
}

fn format_step(step: &api::Step) -> String {
    let error = step.error.as_ref().map(|error| error.message.as_str()).or(last_error(step)).unwrap_or("waiting");
    let result = step.status.map_or_else(|| error.to_owned(), |status| status.to_string());
    let (method, path) =
        (step.method.as_deref().unwrap_or(step.kind.as_str()), step.path.as_deref().unwrap_or_default());
    format!("  step {} to {}: {method} {path}: {result}\n", step.number, step.target)
}

fn format_outcome(item: &api::Run) -> String {
    let note = item.note.as_deref().unwrap_or("no note");
    match (&item.failure, item.ignored) {
        (Some(failure), _) => {
            let status = if item.state == WorkState::Dead { "dead" } else { "failed, will retry" };
            format!("{status}: {}: {}", failure.class, failure.message.replace('\n', "\n    "))
        }
        (None, true) => format!("ignored: {note}"),
        (None, false) => format!("{}: {note}", item.state),
    }
}

fn format_message(message: &api::MessageDetail) -> String {
    let summary = &message.summary;
    let body = format_body(message.body.data.as_bytes());
    let due = if summary.due_at == summary.created_at { "now".to_owned() } else { format!("at {}", summary.due_at) };
    format!("  -> {} {due}: {body}\n", summary.destination)
}

fn format_body(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body).replace('\n', " ");
    if text.chars().count() > BODY_CHARS_MAX {
        return text.chars().take(BODY_CHARS_MAX).chain(['…']).collect();
    }
    text
}
