//! Plays `tests/packs/scenarios.json` on a real host and as fixtures. The scripted packs' unit tests play it too.
//!
//! A scenario whose result is `cancelled` is cancelled after its first attempt.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_authoring::fixture::{self, FixtureFile};
use forebay_builder::testing::{example, shared_cache};
use forebay_testkit::receiver::{Receiver, Reply};
use futures_util::future::try_join_all;
use parking_lot::Mutex;

use super::*;

fn scenarios() -> anyhow::Result<BTreeMap<String, Value>> {
    Ok(serde_json::from_slice(&std::fs::read(paths::root().join("tests/packs/scenarios.json"))?)?)
}

fn reply(stub: &Value) -> anyhow::Result<Reply> {
    if let Some(millis) = stub["after_ms"].as_u64() {
        return Ok(Reply::Delayed(Duration::from_millis(millis)));
    }
    let mut headers = ::http::HeaderMap::new();
    for (name, value) in stub["headers"].as_object().into_iter().flatten() {
        headers.insert(name.parse::<::http::HeaderName>()?, id(value)?.parse()?);
    }
    Ok(Reply::Custom { status: stub["status"].to_string().parse()?, headers, body: "".into() })
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_scenarios_hold_on_a_real_host() -> anyhow::Result<()> {
    let scenarios = scenarios()?;
    // Each has a destination of its own, with the default settings, so that no rate limit reaches another.
    let mut apis = Vec::new();
    let mut settings = String::new();
    for (number, scenario) in scenarios.values().enumerate() {
        let paths = Arc::<Mutex<Vec<String>>>::default();
        let (log, stubs) = (Arc::clone(&paths), scenario["responses"].clone());
        let api = Receiver::start(move |request| {
            let mut log = log.lock();
            log.push(request.path);
            reply(&stubs[log.len() - 1]).unwrap_or(Reply::OK)
        })
        .await?;
        settings += &format!("[destinations.api-{number}]\nurl = 'http://{}'\n", api.address);
        apis.push((format!("api-{number}"), paths, api));
    }
    let host = Host::launch(TestEnv::prepare("", &settings).await?, "scripted").await?;
    let names = Value::from_iter(apis.iter().map(|(name, ..)| name.as_str()));
    host.deploy("", |manifest| manifest.replace(r#"["api", "sink"]"#, &names.to_string())).await?;
    let plays = scenarios.iter().zip(&apis).map(async |((name, scenario), (to, paths, _))| {
        let ops = scenario["ops"].to_string().replace(r#""path""#, &format!(r#""to":"{to}","path""#));
        let run = host.begin(serde_json::from_str(&ops)?).await?;
        if scenario["result"] == "cancelled" {
            wait::until("the first attempt arrives", async || Ok(paths.lock().len()), |count| *count > 0).await?;
            host.api(&format!("runs/{run}/cancel"), json!({})).await?;
            host.ended(&run, "cancelled").await?;
        } else {
            assert_eq!(json!(host.results(&run).await?), scenario["result"], "{name}");
        }
        assert_eq!(json!(*paths.lock()), scenario["requests"], "{name}");
        anyhow::Ok(())
    });
    try_join_all(plays).await.map(drop)
}

/// Fixtures run the built pack under its manifest's limits. Its requests are retried, throttled, timed out and
/// cancelled as they are at a destination with the default settings.
#[tokio::test]
async fn shared_scenarios_hold_in_fixtures() -> anyhow::Result<()> {
    let pack = fixture::scenario::load(example("scripted"), &shared_cache()).await?;
    for (name, scenario) in scenarios()? {
        let stubs = scenario["responses"].as_array().into_iter().flatten().map(|stub| {
            // Every delay exceeds its request's timeout. The unit tests give it as a duration.
            if stub["after_ms"].is_u64() { json!({"pending": true}) } else { stub.clone() }
        });
        let responses = json!({"api": Value::from_iter(stubs)});
        let mut entries = vec![json!({"body": {"key": "k", "ops": scenario["ops"]}, "responses": responses})];
        entries.extend((scenario["result"] == "cancelled").then(|| json!({"cancel": 1})));
        let text = json!({"scenario": entries}).to_string();
        let file = FixtureFile { scenario: serde_json::from_str(&text)?, is_short_form: false };
        let transcript = fixture::scenario::play(&pack, &file).await?;
        // There is a stub for each expected attempt, and one more or less would be an error.
        assert_eq!(transcript.error, None, "{name}");
        let run = &serde_json::from_str::<Value>(&transcript.text)?[0]["events"][0];
        let result = if run["cancelled"] == true { json!("cancelled") } else { id(&run["note"])?.parse()? };
        assert_eq!(result, scenario["result"], "{name}");
    }
    Ok(())
}
