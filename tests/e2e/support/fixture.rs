//! Loads the fixtures of packs as webhook requests.

use std::collections::BTreeMap;

use anyhow::Context;
use bytes::Bytes;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::support::paths;

/// A webhook request and its expected result.
#[derive(Debug)]
pub(crate) struct Fixture {
    /// File name without the `.request.json` suffix.
    pub(crate) name: String,
    /// Route name, or `None` if the pack has only one route.
    pub(crate) route: Option<String>,
    /// Request headers, excluding the signature.
    pub(crate) headers: BTreeMap<String, String>,
    /// Raw request body.
    pub(crate) body: Bytes,
    /// Contents of the `.expected.json` file: a rejection or the resulting events.
    pub(crate) expected: Value,
}

/// Loads the single-request fixtures of a pack, sorted by name.
pub(crate) fn load_all(pack: &str) -> anyhow::Result<Vec<Fixture>> {
    let dir = paths::fixtures(pack);
    let mut fixtures = Vec::new();
    for entry in std::fs::read_dir(&dir).with_context(|| dir.display().to_string())? {
        let path = entry?.path();
        let file = path.file_name().and_then(|name| name.to_str()).context("file name is not UTF-8")?;
        let Some(name) = file.strip_suffix(".request.json") else { continue };
        let request = std::fs::read(&path)?;
        if serde_json::from_slice::<Value>(&request)?.get("scenario").is_some() {
            continue;
        }
        let expected = std::fs::read(dir.join(format!("{name}.expected.json")))?;
        fixtures.push(parse(name, &request, &expected).with_context(|| path.display().to_string())?);
    }
    anyhow::ensure!(!fixtures.is_empty(), "{} has no fixture of a single request", dir.display());
    fixtures.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(fixtures)
}

fn parse(name: &str, request: &[u8], expected: &[u8]) -> anyhow::Result<Fixture> {
    let fields: BTreeMap<String, Box<RawValue>> = serde_json::from_slice(request)?;
    let field = |field: &str| fields.get(field).map(|value| value.get());
    let body = match (field("body"), field("body_text")) {
        (Some(json), None) => Bytes::from(json.to_owned()),
        (None, text) => Bytes::from(serde_json::from_str::<String>(text.context("fixture has no body")?)?),
        (Some(_), Some(_)) => anyhow::bail!("fixture has both `body` and `body_text`"),
    };
    let mut headers: BTreeMap<String, String> = field("headers").map_or(Ok(BTreeMap::new()), serde_json::from_str)?;
    headers.entry("content-type".to_owned()).or_insert_with(|| "application/json".to_owned());
    Ok(Fixture {
        name: name.to_owned(),
        route: field("route").map(serde_json::from_str).transpose()?,
        headers,
        body,
        expected: serde_json::from_slice(expected)?,
    })
}
