//! Reads and validates the fixtures of a pack, for `forebay pack test` and `forebay dev`.
//!
//! A *fixture* is a file `fixtures/NAME.request.json` next to the manifest. It contains a scenario. In the *short
//! form*, the file is just one entry. The [`scenario`] module plays a fixture, and `forebay pack test` compares the
//! result with `NAME.expected.json`.

pub mod scenario;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use forebay_api::fixture::{Entry, Scenario};
use forebay_core::encoding;
use forebay_core::model::header::Header;
use forebay_core::model::pack::{Manifest, Route};
use forebay_core::model::query::QUERY_HEADER;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue};
use serde::de::IgnoredAny;

use crate::memory_host::stubs::{header_list, header_map};

/// Name of the fixtures directory within a pack.
pub const DIR: &str = "fixtures";
/// File name suffix of a request.
pub const REQUEST_SUFFIX: &str = ".request.json";
/// File name suffix of an expected result.
pub const EXPECTED_SUFFIX: &str = ".expected.json";
/// Maximum number of fixtures per pack.
const FIXTURES_MAX: usize = 1_000;
/// Maximum size of a fixture file.
const FIXTURE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// An unsigned webhook request.
#[derive(Debug)]
pub struct Fixture<'m> {
    /// Target route.
    pub route: &'m Route,
    /// Query, without its `?`.
    pub query: String,
    /// Request headers.
    pub headers: HeaderMap,
    /// Request body, exactly as written in the file.
    pub body: Bytes,
}

/// Contents of `NAME.request.json`.
pub struct FixtureFile {
    /// The entries, and what they share.
    pub scenario: Scenario,
    /// Whether the file consists of a single entry.
    pub is_short_form: bool,
}

/// What an entry of a scenario does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryKind<'e> {
    /// Sends a webhook.
    Webhook,
    /// Starts a run without a webhook's checks: that of a named timer, or of an event that was exported from a real
    /// host.
    Injected,
    /// Moves the clock by this duration.
    Advance(&'e str),
    /// Fires the schedule of this name.
    Schedule(&'e str),
    /// Starts the flow of this name.
    Flow(&'e str),
    /// Sends the signal of this name.
    Signal(&'e str),
    /// Requests the callback URL with this number. Flows create such URLs to wait for one request each, and they are
    /// numbered from 1 in the order of their creation.
    Callback(usize),
    /// Cancels the runs of the entry with this number, counted from 1.
    Cancel(usize),
}

impl<'e> EntryKind<'e> {
    /// Classifies `entry`.
    ///
    /// # Errors
    ///
    /// Fails if the entry is of several kinds, has a key of another kind, or has an invalid body.
    pub fn of(entry: &'e Entry) -> anyhow::Result<Self> {
        let kinds = [
            (entry.timer.is_some() || entry.stored.is_some()).then_some(Self::Injected),
            entry.advance.as_deref().map(Self::Advance),
            entry.schedule.as_deref().map(Self::Schedule),
            entry.flow.as_deref().map(Self::Flow),
            entry.signal.as_deref().map(Self::Signal),
            entry.callback.map(Self::Callback),
            entry.cancel.map(Self::Cancel),
        ];
        let mut kinds = kinds.into_iter().flatten();
        let kind = kinds.next().unwrap_or(Self::Webhook);
        let has_stray_route = entry.route.is_some() && !matches!(kind, Self::Webhook | Self::Injected);
        let has_stray_body =
            entry.bytes()?.is_some() && matches!(kind, Self::Advance(_) | Self::Schedule(_) | Self::Cancel(_));
        ensure!(
            kinds.next().is_none() && !has_stray_route && !has_stray_body,
            "a webhook, `advance`, `schedule`, `timer`, `flow`, `signal`, `callback` and `cancel` each need an entry of \
             their own"
        );
        ensure!(entry.key.is_none() || matches!(kind, Self::Signal(_)), "only a `signal` has a `key`");
        let starts_runs = matches!(kind, Self::Webhook | Self::Injected | Self::Schedule(_) | Self::Flow(_));
        ensure!(entry.connection.is_none() || starts_runs, "only an entry that starts a run has a `connection`");
        let has_rules = entry.collect.is_some() || entry.when_running.is_some();
        ensure!(!has_rules || matches!(kind, Self::Flow(_)), "only a `flow` has `collect` and `when_running`");
        ensure!(entry.collected.is_none() || entry.stored.is_some(), "only a `stored` event has `collected`");
        ensure!(entry.force.is_none() || matches!(kind, Self::Cancel(_)), "only `cancel` can have `force`");
        Ok(kind)
    }
}

/// Returns the sorted names of the fixtures in `dir`.
///
/// # Errors
///
/// Fails if `dir` cannot be read, or has no fixtures or too many.
pub fn names(dir: &Path) -> anyhow::Result<Vec<String>> {
    let entries = fs::read_dir(dir)
        .with_context(|| format!("{}: expected a directory of NAME{REQUEST_SUFFIX} fixtures", dir.display()))?;
    let mut names = Vec::new();
    for entry in entries {
        let file = entry?.file_name();
        names.extend(file.to_str().and_then(|file| file.strip_suffix(REQUEST_SUFFIX)).map(str::to_owned));
    }
    match names.len() {
        0 => bail!("{} has no fixtures: create NAME{REQUEST_SUFFIX}", dir.display()),
        count if count > FIXTURES_MAX => bail!("{} has {count} fixtures (limit: {FIXTURES_MAX})", dir.display()),
        _ => names.sort(),
    }
    Ok(names)
}

/// Loads the fixture `name`.
///
/// # Errors
///
/// Fails if the file is unreadable, too large or not a valid fixture.
pub fn read(dir: &Path, name: &str) -> anyhow::Result<FixtureFile> {
    let file = dir.join(format!("{name}{REQUEST_SUFFIX}"));
    parse(&read_text(&file)?).with_context(|| file.display().to_string())
}

/// Reads a fixture file, enforcing the size limit. CRLF becomes LF, so that no result depends on the checkout.
///
/// # Errors
///
/// Fails if the file is unreadable, too large or not text.
pub fn read_text(file: &Path) -> anyhow::Result<String> {
    let bytes = fs::metadata(file).with_context(|| file.display().to_string())?.len();
    if bytes > FIXTURE_BYTES_MAX {
        bail!("{} has {bytes} bytes (limit: {FIXTURE_BYTES_MAX})", file.display());
    }
    let content = fs::read(file).with_context(|| file.display().to_string())?;
    let text = encoding::decode(&content).with_context(|| file.display().to_string())?;
    Ok(text.replace("\r\n", "\n"))
}

fn parse(text: &str) -> anyhow::Result<FixtureFile> {
    let is_short_form = !serde_json::from_str::<BTreeMap<String, IgnoredAny>>(text)?.contains_key("scenario");
    let scenario = if is_short_form {
        Scenario { scenario: vec![serde_json::from_str(text)?], ..Scenario::default() }
    } else {
        serde_json::from_str(text)?
    };
    ensure!(!scenario.scenario.is_empty(), "`scenario` is empty");
    Ok(FixtureFile { scenario, is_short_form })
}

/// Returns the request that an entry sends to intake, or `None` if it is not a webhook.
///
/// # Errors
///
/// Fails if the entry is invalid, lacks a body, or does not identify one of the pack's routes.
pub fn webhook<'m>(entry: &Entry, manifest: &'m Manifest) -> anyhow::Result<Option<Fixture<'m>>> {
    if !matches!(EntryKind::of(entry)?, EntryKind::Webhook) {
        return Ok(None);
    }
    ensure!(entry.source.is_none(), "a webhook has no `source`: its route extracts the key");
    let route: &Route = match (&entry.route, &manifest.routes[..]) {
        (_, []) => bail!("the pack has no routes: use `flow`, `schedule` or `advance`"),
        (None, [only]) => only,
        (None, _) => bail!("the pack has several routes: select one with `route`"),
        (Some(name), routes) => routes
            .iter()
            .find(|route| route.path.as_str() == name)
            .with_context(|| format!("pack.toml declares no route `{name}`"))?,
    };
    let mut headers = header_map(entry.headers.as_ref())?;
    if entry.body.is_some() {
        headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static("application/json"));
    }
    let query = entry.query.clone().unwrap_or_default();
    Ok(Some(Fixture {
        route,
        query,
        headers,
        body: entry.bytes()?.context("a webhook needs `body` (JSON) or `body_text`")?,
    }))
}

/// Returns the headers that are stored for an entry that is not a webhook. A host stores an event's query as one of its
/// headers, so this does the same.
fn stored_headers(entry: &Entry) -> anyhow::Result<Vec<Header>> {
    let mut headers = header_list(&header_map(entry.headers.as_ref())?);
    headers.extend(entry.query.clone().map(|query| Header { name: QUERY_HEADER.to_owned(), value: query.into() }));
    Ok(headers)
}
