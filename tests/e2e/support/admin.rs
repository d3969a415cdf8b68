//! Test client for the admin API.

use std::net::SocketAddr;

use anyhow::{Context, ensure};
use forebay_testkit::http::{self, HttpResponse};
use serde_json::Value;

use crate::support::wait;

const PAGE_SIZE: usize = 500;

/// A client of the admin API.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AdminClient {
    /// Address of the admin listener.
    pub(crate) address: SocketAddr,
}

impl AdminClient {
    /// Sends a GET request and parses the JSON response. Fails unless the status is 2xx.
    pub(crate) async fn get(&self, path: &str) -> anyhow::Result<Value> {
        let response = http::get(self.address, path).await?;
        ensure!(response.status.is_success(), "{path}: {}: {:?}", response.status, response.body);
        response.json()
    }

    /// Sends a POST request and returns the response, whatever its status.
    pub(crate) async fn post(&self, path: &str, body: Value) -> anyhow::Result<HttpResponse> {
        http::post(self.address, path, &body).await
    }

    /// Uploads a pack file with these query parameters, and returns the response, whatever its status.
    pub(crate) async fn install(&self, file: &[u8], parameters: &str) -> anyhow::Result<HttpResponse> {
        let request = ::http::Request::post(format!("/api/v1/packs?{parameters}")).header("host", "localhost");
        let request = request.header("content-type", "application/octet-stream").body(file.to_vec().into())?;
        http::Connection::open(self.address).await?.send(request).await
    }

    /// Installs a pack file, approves its statements and activates it. Returns the activation.
    pub(crate) async fn deploy(&self, file: &[u8]) -> anyhow::Result<Value> {
        let installed = self.install(file, "activate=false").await?.json()?;
        let pack = installed["pack"].as_str().with_context(|| installed.to_string())?;
        let request =
            serde_json::json!({"generation": installed["generation"], "approve": installed["unapproved"]["digest"]});
        let response = self.post(&format!("/api/v1/packs/{pack}/activate"), request).await?;
        ensure!(response.status.is_success(), "{response:?}");
        response.json()
    }

    /// Fetches `/api/v1/stats`.
    pub(crate) async fn stats(&self) -> anyhow::Result<Value> {
        self.get("/api/v1/stats").await
    }

    /// Fetches an event with its work items and messages.
    pub(crate) async fn event(&self, id: &str) -> anyhow::Result<Value> {
        self.get(&format!("/api/v1/events/{id}")).await
    }

    /// Lists all events, newest first.
    pub(crate) async fn events(&self) -> anyhow::Result<Vec<Value>> {
        self.list_all("/api/v1/events", "").await
    }

    /// Lists all messages, newest first.
    pub(crate) async fn messages(&self) -> anyhow::Result<Vec<Value>> {
        self.list_all("/api/v1/messages", "").await
    }

    /// Lists all scheduled messages, newest first.
    pub(crate) async fn scheduled_messages(&self) -> anyhow::Result<Vec<Value>> {
        self.list_all("/api/v1/messages", "&state=scheduled").await
    }

    /// Waits until a metric reaches `at_least`. `name` includes the labels.
    pub(crate) async fn wait_for_metric(&self, name: &str, at_least: f64) -> anyhow::Result<()> {
        wait::until(name, async || Ok(self.metric(name).await?.unwrap_or(0.0)), |value| *value >= at_least).await?;
        Ok(())
    }

    /// Returns the value of a metric, or `None` if it is absent. `name` includes the labels.
    pub(crate) async fn metric(&self, name: &str) -> anyhow::Result<Option<f64>> {
        let metrics = http::get(self.address, "/metrics").await?;
        let text = String::from_utf8(metrics.body.to_vec())?;
        Ok(text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()))
    }

    /// Returns the values of all series of the metric `name` whose labels contain `labels`.
    pub(crate) async fn series(&self, name: &str, labels: &str) -> anyhow::Result<Vec<f64>> {
        let metrics = http::get(self.address, "/metrics").await?;
        let mut values = Vec::new();
        for line in std::str::from_utf8(&metrics.body)?.lines() {
            if let Some((series, value)) = line.rsplit_once(' ')
                && series.split('{').next() == Some(name)
                && series.contains(labels)
            {
                values.push(value.parse()?);
            }
        }
        Ok(values)
    }

    /// Lists the items of all pages. Each parameter in `filter` starts with `&`.
    pub(crate) async fn list_all(&self, path: &str, filter: &str) -> anyhow::Result<Vec<Value>> {
        let mut items = Vec::new();
        let mut after = String::new();
        loop {
            let page = self.get(&format!("{path}?limit={PAGE_SIZE}{filter}{after}")).await?;
            items.extend(page["items"].as_array().context("page has no `items`")?.iter().cloned());
            match page["next"].as_str() {
                Some(next) => after = format!("&after={next}"),
                None => return Ok(items),
            }
        }
    }
}

/// Returns the number of rows of `kind` in `state` from a stats response. Panics if the field is missing.
pub(crate) fn count(stats: &Value, kind: &str, state: &str) -> u64 {
    stats[kind][state].as_u64().unwrap_or_else(|| panic!("no {kind}.{state} in {stats}"))
}

/// Returns `true` if all runs have ended and all messages and requests are terminal or scheduled.
pub(crate) fn is_idle(stats: &Value) -> bool {
    let work = ["queued", "running", "waiting", "retrying"].map(|status| count(stats, "runs", status));
    // Earlier releases have neither of these counts.
    let timer_runs = stats["timer_runs"].as_object().into_iter().flat_map(|counts| counts.values());
    let others = timer_runs.chain([&stats["runs"]["cancelling"]]).filter_map(Value::as_u64);
    let active = |kind| ["publishing", "retrying", "uncertain"].map(|state| count(stats, kind, state));
    work.into_iter().chain(others).chain(active("messages")).chain(active("requests")).all(|count| count == 0)
}
