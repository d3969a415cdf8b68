//! Sends a fixture to the host of `forebay dev`.
//!
//! A plain webhook, flow or signal goes to the real host. A fixture that needs canned responses, fresh state or a
//! simulated clock is played in memory instead, as by `forebay pack test`, unless the author has chosen real
//! destinations.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use forebay_api as api;
use forebay_api::fixture::Entry;
use forebay_core::encoding;
use forebay_core::model::pack::{AckResponse, ConnectionFlows, Manifest, Route};
use forebay_platform::env::Env;
use forebay_tenants::Credentials;
use forebay_wasm::PackFile;
use serde::Serialize;

use crate::client::{Client, Query, http_client};
use forebay_authoring::dev::sign;
use forebay_authoring::fixture::{self, EntryKind, Fixture, FixtureFile, scenario};

/// Maximum number of body characters to print.
const BODY_CHARS_MAX: usize = 400;

/// Sends fixtures to a host.
#[derive(Clone)]
pub(super) struct FixtureSender {
    pub(super) intake: SocketAddr,
    pub(super) client: Arc<Client>,
    pub(super) secrets: PathBuf,
    /// The host's compilation cache, which spares a simulation its own compilation.
    pub(super) cache_dir: PathBuf,
    pub(super) credentials: Arc<Credentials>,
    /// The host's public URL, for signatures that cover it.
    pub(super) public_url: Option<String>,
    pub(super) tenant: String,
    /// Whether fixtures may be simulated instead of sent. False with `--destination` or `--config`.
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
            let flow = scenario::load(PackFile::parse(&std::fs::read(built)?)?, &self.cache_dir).await?;
            return Ok(format!("> {name}: simulated\n{}", scenario::play(&flow, &file).await?.text));
        }
        let mut text = String::new();
        for entry in &file.scenario.scenario {
            let report = match (fixture::webhook(entry, manifest)?, EntryKind::of(entry)?) {
                (Some(webhook), _) => self.send_webhook(webhook).await?,
                (None, EntryKind::Flow(flow)) if is_connection_flow(manifest, flow) => {
                    format!("skipped `{flow}`, which runs on `forebay connection link` or `delete`")
                }
                (None, EntryKind::Flow(flow)) => self.start(flow, entry, manifest).await?,
                (None, EntryKind::Signal(signal)) => self.signal(signal, entry, manifest).await?,
                (None, _) => "skipped an entry; only webhooks, flows and signals are sent to a real host".to_owned(),
            };
            text += &format!("> {name}: {report}\n");
        }
        Ok(text)
    }

    async fn start(&self, flow: &str, entry: &Entry, manifest: &Manifest) -> anyhow::Result<String> {
        let pack = manifest.name.clone();
        let flow = flow.parse()?;
        let source_key = entry.source.clone();
        let request = api::StartRun {
            pack,
            flow,
            connection: entry.connection.clone(),
            input: entry.body.clone(),
            source_key,
            collect: entry.collect,
            when_running: entry.when_running,
            idempotency_key: None,
        };
        self.post("/api/v1/runs", &request).await.map(|()| "started".to_owned())
    }

    async fn signal(&self, name: &str, entry: &Entry, manifest: &Manifest) -> anyhow::Result<String> {
        let pack = manifest.name.clone();
        let name = name.parse()?;
        let key = entry.key.clone().unwrap_or_default();
        let request = api::SendSignal {
            pack,
            name,
            key,
            connection: None,
            run: None,
            step: None,
            body: entry.body.clone(),
            idempotency_key: None,
        };
        self.post("/api/v1/signals", &request).await.map(|()| "sent".to_owned())
    }

    async fn post(&self, path: &str, request: &impl Serialize) -> anyhow::Result<()> {
        let query = Query::new(path).param("tenant", Some(&self.tenant));
        let response = self.client.post_json(query.as_str(), request).await;
        response.map(drop).map_err(|error| anyhow::anyhow!("{}", error.message()))
    }

    /// Signs and sends a webhook, and describes the answer.
    async fn send_webhook(&self, mut fixture: Fixture<'_>) -> anyhow::Result<String> {
        let now = self.env.now();
        // The host would otherwise take every further send of the fixture for a duplicate, and start no run.
        sign::refresh_dedup_key(&mut fixture, now)?;
        // An *app* is a provider to which tenants connect their accounts. All tenants share its route, so the URL names
        // none.
        let tenant = if fixture.route.app.is_some() { String::new() } else { format!("{}/", self.tenant) };
        let path = format!("/in/{tenant}{}", fixture.route.path);
        if let Some(secret) = fixture.route.verification.secret() {
            let uri =
                format!("{}{}", self.public_url.as_deref().unwrap_or_default(), with_query(&path, &fixture.query));
            let secret = self.secret(fixture.route, secret.as_str())?;
            sign::sign(&mut fixture, &uri, &self.secrets, &secret, now)?;
        }
        let url = format!("http://{}{}", self.intake, with_query(&path, &fixture.query));
        let response =
            http_client(&url.parse()?, None)?.post(url).headers(fixture.headers).body(fixture.body).send().await?;
        let status = response.status();
        let body = response.bytes().await?;
        // A route answers with the host's own receipt, a constant, or a response of its flow. An app's event is parked
        // if no tenant can take it, as when none has connected its account.
        Ok(match fixture.route.response {
            AckResponse::Receipt if has_parked(&body) => format!("{status}\n  parked: see `forebay event parked`"),
            AckResponse::Receipt if status.is_success() => status.to_string(),
            AckResponse::Receipt => format!("{status}\n  rejected: {}", format_body(&body)),
            AckResponse::Constant(_) | AckResponse::Flow { .. } => {
                format!("{status}\n  answer: {}", format_body(&body))
            }
        })
    }

    /// Returns the secret that the host verifies the route's requests with.
    fn secret(&self, route: &Route, name: &str) -> anyhow::Result<String> {
        // An app's secret is stored with the app. Any other is a file, and the tenant's own takes precedence.
        if let Some(app) = &route.app {
            return Ok(String::from_utf8(self.credentials.webhook_secrets(&app.name)?[0].expose().to_vec())?);
        }
        let own = self.secrets.join(&self.tenant).join(name);
        let file = if own.exists() { own } else { self.secrets.join(name) };
        let context = || format!("failed to read secret {}", file.display());
        let bytes = std::fs::read(&file).with_context(context)?;
        let text = encoding::decode(&bytes).with_context(context)?;
        Ok(sign::first_secret(&text)?.to_owned())
    }
}

fn with_query(path: &str, query: &str) -> String {
    if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") }
}

/// Returns `true` if the fixture needs fresh state, a simulated clock or stubbed destinations to be repeatable, or an
/// app and a connection, which a fresh host lacks.
fn needs_simulation(file: &FixtureFile, manifest: &Manifest) -> anyhow::Result<bool> {
    let entry = &file.scenario.scenario[0];
    // The short form is a single entry, and the other is a scenario of several. `readings` and `responses` are canned
    // answers to the flow's reads and requests.
    Ok(!file.is_short_form
        || manifest.state.is_some()
        || fixture::webhook(entry, manifest)?.is_some_and(|webhook| webhook.route.app.is_some())
        || matches!(EntryKind::of(entry)?, EntryKind::Flow(flow) if is_connection_flow(manifest, flow))
        || entry.connection.is_some()
        || entry.readings.is_some()
        || entry.responses.is_some()
        || !matches!(EntryKind::of(entry)?, EntryKind::Webhook | EntryKind::Flow(_) | EntryKind::Signal(_)))
}

/// Returns `true` if `flow` runs when a tenant connects or disconnects an account, so that only the host can start it.
fn is_connection_flow(manifest: &Manifest, flow: &str) -> bool {
    manifest.connections.iter().flat_map(ConnectionFlows::names).any(|name| name.as_str() == flow)
}

/// Returns `true` if `body` is the response of an app's route that has parked an event.
fn has_parked(body: &[u8]) -> bool {
    serde_json::from_slice::<serde_json::Value>(body).is_ok_and(|counts| counts["parked"].as_u64() > Some(0))
}

/// Formats the beginning of a body as one line.
pub(super) fn format_body(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body).replace('\n', " ");
    if text.chars().count() > BODY_CHARS_MAX {
        return text.chars().take(BODY_CHARS_MAX).chain(['…']).collect();
    }
    text
}
